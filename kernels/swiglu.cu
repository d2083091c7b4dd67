// y = f(gate) value for rows x = (gate, value), and the gradient of x. See its NumPy twin mpitrain/ops/swiglu.py.
//
// A thread keeps to its columns of both halves and goes down the rows. It takes 16 bytes at a time where rows and
// arrays lie on such boundaries (`packed`). Without dy, `out` gets the result; with it, the gradient of x.

#include "entry.cuh"
#include "numbers.cuh"
#include "group.cuh"
#include "functions.cuh"
#include "activations.cuh"

template <typename F, typename T, int length>
__device__ void swiglu(const T *x, const T *dy, T *out, long long rows, long long width) {
    using Numbers = Group<T, length>;
    const long long column = (blockIdx.x * (long long)blockDim.x + threadIdx.x) * length;
    if (column >= width)
        return;
    for (long long row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += gridDim.y * blockDim.y) {
        const long long in_y = row * width + column, in_x = in_y + row * width;
        Numbers gates = *(const Numbers *)(x + in_x), values = *(const Numbers *)(x + in_x + width);
        const Numbers given = dy ? *(const Numbers *)(dy + in_y) : values;
        for (int k = 0; k < length; ++k) {
            wide<T> slope = 0;
            const wide<T> factor = widen(given.numbers[k]), open = F::forward(widen(gates[k]), slope);
            gates[k] = narrow<T>(factor * widen(values[k]) * slope);
            values[k] = narrow<T>(factor * open);
        }
        if (dy)
            *(Numbers *)(out + in_x) = gates;
        *(Numbers *)(out + (dy ? in_x + width : in_y)) = values;
    }
}

template <typename F, typename T>
__device__ void gated(const T *x, const T *dy, T *out, int packed, long long rows, long long width) {
    if (packed)
        swiglu<F, T, Pack<T>::length>(x, dy, out, rows, width);
    else
        swiglu<F, T, 1>(x, dy, out, rows, width);
}

// The number of the activation is its place in the table of mpitrain/ops/bias_activation.py.
#define KERNEL(NAME, T)                                                                                    \
    ENTRY(swiglu_##NAME)(const T *x, const T *dy, T *out, int activation, int packed,                      \
                         long long rows, long long width) {                                                \
        switch (activation) {                                                                              \
        case 2: gated<Gelu>(x, dy, out, packed, rows, width); break;                                       \
        case 3: gated<Silu>(x, dy, out, packed, rows, width); break;                                       \
        case 6: gated<ExactGelu>(x, dy, out, packed, rows, width); break;                                  \
        }                                                                                                  \
    }

KERNEL(float32, float)
KERNEL(float64, double)
KERNEL(float16, __half)
KERNEL(bfloat16, __nv_bfloat16)
