// Two accelerators for PyTorch whose memory is the host's. They count the copies that a GPU would wait for.
#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

extern "C" {
int64_t copies, copied_bytes; // between the host and a device
int64_t allocated_bytes[2];   // ever, on each device
}

namespace {

using at::Tensor;
template <class T> using Maybe = std::optional<T>;

constexpr auto KIND = c10::DeviceType::PrivateUse1;
const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1);
thread_local c10::DeviceIndex selected = 0;
thread_local bool is_in_kernel = false; // its copies are only how we compute

struct Selection final : c10::impl::NoOpDeviceGuardImpl<KIND> {
    c10::DeviceIndex deviceCount() const noexcept override { return 2; }
    c10::Device getDevice() const override { return c10::Device(KIND, selected); }
    void setDevice(c10::Device device) const override { uncheckedSetDevice(device); }
    void uncheckedSetDevice(c10::Device device) const noexcept override {
        selected = device.has_index() ? device.index() : selected;
    }
    c10::Device exchangeDevice(c10::Device device) const override {
        const c10::Device before = getDevice();
        uncheckedSetDevice(device);
        return before;
    }
    c10::Stream getStream(c10::Device device) const noexcept override {
        return c10::Stream(c10::Stream::DEFAULT, device);
    }
    c10::Stream exchangeStream(c10::Stream stream) const noexcept override { return stream; }
};

struct Presence final : at::PrivateUse1HooksInterface {
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
};

struct CountingAllocator final : c10::Allocator {
    c10::DataPtr allocate(size_t nbytes) override {
        allocated_bytes[selected] += nbytes;
        void *memory = std::aligned_alloc(64, (nbytes + 64) / 64 * 64);
        return c10::DataPtr(memory, memory, std::free, c10::Device(KIND, selected));
    }
    void copy_data(void *target, const void *source, size_t nbytes) const override {
        default_copy_data(target, source, nbytes);
    }
} allocator;

// Return a tensor of the CPU over the same memory.
Tensor on_cpu(const Tensor &tensor) {
    if (tensor.is_cpu()) return tensor;
    return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), at::dtype(tensor.scalar_type()));
}

void note_copy(const Tensor &tensor) {
    copies += !is_in_kernel;
    copied_bytes += is_in_kernel ? 0 : tensor.nbytes();
}

Tensor make(at::IntArrayRef shape, Maybe<at::ScalarType> type, Maybe<at::Layout>, Maybe<at::Device> device, Maybe<bool>,
            Maybe<at::MemoryFormat> format) {
    const c10::OptionalDeviceGuard guard(device);
    return at::detail::empty_generic(shape, &allocator, KEYS, c10::dtype_or_default(type), format);
}

Tensor make_strided(at::IntArrayRef shape, at::IntArrayRef strides, Maybe<at::ScalarType> type, Maybe<at::Layout>,
                    Maybe<at::Device> device, Maybe<bool>) {
    const c10::OptionalDeviceGuard guard(device);
    return at::detail::empty_strided_generic(shape, strides, &allocator, KEYS, c10::dtype_or_default(type));
}

const Tensor &set_shape(const Tensor &tensor, at::IntArrayRef shape, Maybe<at::MemoryFormat>) {
    if (tensor.sizes() != shape) {
        c10::TensorImpl *inner = tensor.unsafeGetTensorImpl();
        inner->set_storage_keep_dtype(at::empty(shape, tensor.options()).storage());
        inner->set_sizes_contiguous(shape);
    }
    return tensor;
}

Tensor transfer(const Tensor &source, const Tensor &target, bool) {
    if (source.is_cpu() || target.is_cpu()) note_copy(source);
    on_cpu(target).copy_(on_cpu(source));
    return target;
}

Tensor copy_resized(const Tensor &source, const Tensor &target) {
    return transfer(source, set_shape(target, source.sizes(), std::nullopt), false);
}

at::Scalar item(const Tensor &tensor) {
    note_copy(tensor);
    return on_cpu(tensor).item();
}

// Its schema does not say that it writes the statistics, so the fallback would not copy them back.
std::tuple<Tensor, Tensor, Tensor> batch_norm(const Tensor &x, const Maybe<Tensor> &weight, const Maybe<Tensor> &bias,
                                              const Maybe<Tensor> &mean, const Maybe<Tensor> &variance,
                                              bool is_training, double momentum, double epsilon) {
    const auto results = at::native_batch_norm(on_cpu(x), on_cpu(*weight), on_cpu(*bias), on_cpu(*mean),
                                               on_cpu(*variance), is_training, momentum, epsilon);
    const auto back = [&](const Tensor &result) {
        Tensor moved = at::empty(result.sizes(), x.options());
        on_cpu(moved).copy_(result);
        return moved;
    };
    return {back(std::get<0>(results)), back(std::get<1>(results)), back(std::get<2>(results))};
}

void compute_on_cpu(const c10::OperatorHandle &operation, torch::jit::Stack *stack) {
    const bool before = std::exchange(is_in_kernel, true);
    at::native::cpu_fallback(operation, stack);
    is_in_kernel = before;
}

} // namespace

C10_REGISTER_GUARD_IMPL(PrivateUse1, Selection);

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
    library.fallback(torch::CppFunction::makeFromBoxedFunction<&compute_on_cpu>());
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
    c10::SetAllocator(KIND, &allocator);
    at::RegisterPrivateUse1HooksInterface(new Presence);
    library.impl("empty.memory_format", make);
    library.impl("empty_strided", make_strided);
    library.impl("resize_", set_shape);
    library.impl("_copy_from", transfer);
    library.impl("_copy_from_and_resize", copy_resized);
    library.impl("_local_scalar_dense", item);
    library.impl("native_batch_norm", batch_norm);
    library.impl("view", at::native::view);
    library.impl("as_strided", at::native::as_strided_tensorimpl);
    library.impl("_reshape_alias", at::native::_reshape_alias);
}
