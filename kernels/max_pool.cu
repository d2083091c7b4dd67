// Max pooling: the largest number of each window and the number of its place, and the gradient's way back to it.
//
// The NumPy twin is mpitrain/ops/max_pool.py. Threads lie along channels (x), N of them each, and along windows or
// pixels (y). With ties the first place wins. The backward gathers: a pixel asks the few windows that see it whether it
// was their largest, so there are no atomics, and the same input gives the same bits.

#include "entry.cuh"
#include "group.cuh"
#include "numbers.cuh"
#include "window.cuh"

template <typename T, int N>
__device__ void max_pool(const T *x, T *y, unsigned char *winner, Window window, unsigned count) {
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = window.channels / N;
    if (unit >= units)
        return;
    for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < count; row += gridDim.y * blockDim.y) {
        const Place at(row, window.windows_down, window.windows_across);
        wide<T> largest[N];
        int numbers[N] = {};
        for (int k = 0; k < N; ++k)
            largest[k] = -infinity();
        for (int a = 0, place = 0; a < window.kernel_down; ++a)
            for (int b = 0; b < window.kernel_across; ++b, ++place) {
                const long long pixel = pixel_of(window, at, a, b);
                if (pixel < 0)
                    continue;
                const Group<T, N> group = ((const Group<T, N> *)x)[pixel * units + unit];
                for (int k = 0; k < N; ++k) {
                    const wide<T> found = widen(group[k]);
                    numbers[k] = found > largest[k] ? place : numbers[k];
                    largest[k] = found > largest[k] || found != found ? found : largest[k];  // NaN stays, as in NumPy
                }
            }
        Group<T, N> results;
        Group<unsigned char, N> winners;
        for (int k = 0; k < N; ++k) {
            results[k] = narrow<T>(largest[k]);
            winners[k] = numbers[k];
        }
        ((Group<T, N> *)y)[(long long)row * units + unit] = results;
        ((Group<unsigned char, N> *)winner)[(long long)row * units + unit] = winners;
    }
}

// Along one axis, call visit(window, place) for each window that has a pixel in one of its places, by rising places.
// `position` counts from the start of the padding.
template <typename Visit>
__device__ __forceinline__ void each_window(int position, int kernel, int stride, int dilation, int windows,
                                            Visit visit) {
    int window = min(position / stride, windows - 1);
#pragma unroll 1
    for (int offset = position - window * stride; window >= 0 && offset <= (kernel - 1) * dilation; offset += stride) {
        if (dilation == 1)
            visit(window, offset);
        else if (offset % dilation == 0)
            visit(window, offset / dilation);
        --window;
    }
}

template <typename T, int N>
__device__ void max_pool_gradient(const T *dy, const unsigned char *winner, T *dx, Window w, unsigned count) {
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = w.channels / N;
    if (unit >= units)
        return;
    for (unsigned pixel = blockIdx.y * blockDim.y + threadIdx.y; pixel < count; pixel += gridDim.y * blockDim.y) {
        const Place at(pixel, w.height, w.width);
        const int down = at.down + w.padding_down, across = at.across + w.padding_across;
        wide<T> sums[N] = {};
        each_window(down, w.kernel_down, w.stride_down, w.dilation_down, w.windows_down, [&](int i, int a) {
            each_window(across, w.kernel_across, w.stride_across, w.dilation_across, w.windows_across, [&](int j, int b) {
                const long long row = ((long long)at.image * w.windows_down + i) * w.windows_across + j;
                const Group<unsigned char, N> winners = ((const Group<unsigned char, N> *)winner)[row * units + unit];
                const Group<T, N> slopes = ((const Group<T, N> *)dy)[row * units + unit];
                for (int k = 0; k < N; ++k)
                    sums[k] += winners[k] == a * w.kernel_across + b ? widen(slopes[k]) : 0;
            });
        });
        Group<T, N> totals;
        for (int k = 0; k < N; ++k)
            totals[k] = narrow<T>(sums[k]);
        ((Group<T, N> *)dx)[(long long)pixel * units + unit] = totals;
    }
}

// `count` is the number of windows, or of pixels, in the batch; `packed` says that units of 16 bytes fit.
#define KERNELS(T, NAME)                                                                                               \
    ENTRY(max_pool_##NAME)(const T *x, T *y, unsigned char *winner, WINDOW_NUMBERS, unsigned count, int packed) {      \
        EITHER(T, max_pool, x, y, winner, WINDOW, count);                                                              \
    }                                                                                                                  \
    ENTRY(max_pool_gradient_##NAME)(const T *dy, const unsigned char *winner, T *dx, WINDOW_NUMBERS, unsigned count,   \
                                    int packed) {                                                                      \
        EITHER(T, max_pool_gradient, dy, winner, dx, WINDOW, count);                                                   \
    }

KERNELS(float, float32)
KERNELS(double, float64)
KERNELS(__half, float16)
KERNELS(__nv_bfloat16, bfloat16)
