// Direct convolution, for groups of few channels: no matrix is laid out, every number sums its own window.
//
//     y[n, window, o] = sum over places p and channels c of o's group of x[n, pixel of p, c] * weight[p, c, o]
//
// The NumPy twin is mpitrain/ops/convolution.py. Threads lie along channels (x) and along windows or pixels (y). Each number
// is written once, by one thread; the weight's gradient is summed by blocks, each over a fixed part of the windows, and
// the caller adds their parts: no atomics, so the same input gives the same bits.

#include "entry.cuh"
#include "numbers.cuh"
#include "window.cuh"

template <typename T>
__device__ void direct(const T *x, const T *weight, T *y, Window window, int inputs, int outputs, unsigned count) {
    const int o = blockIdx.x * blockDim.x + threadIdx.x;
    if (o >= outputs)
        return;
    const int of_group = outputs / (window.channels / inputs), first = o / of_group * inputs;
    for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < count; row += gridDim.y * blockDim.y) {
        const Place at(row, window.windows_down, window.windows_across);
        wide<T> sum = 0;
        for (int a = 0; a < window.kernel_down; ++a) {
            for (int b = 0; b < window.kernel_across; ++b) {
                const long long pixel = pixel_of(window, at, a, b);
                if (pixel < 0)
                    continue;
                const T *const seen = x + pixel * window.channels + first;
                const T *const kernel = weight + (a * window.kernel_across + b) * inputs * outputs + o;
                for (int c = 0; c < inputs; ++c)
                    sum += widen(seen[c]) * widen(kernel[c * outputs]);
            }
        }
        y[(long long)row * outputs + o] = narrow<T>(sum);
    }
}

template <typename T>
__device__ void direct_input_gradient(const T *dy, const T *weight, T *dx, Window window, int inputs, int outputs,
                                      unsigned count) {
    const int channel = blockIdx.x * blockDim.x + threadIdx.x;
    if (channel >= window.channels)
        return;
    const int of_group = outputs / (window.channels / inputs), group = channel / inputs, c = channel - group * inputs;
    for (unsigned pixel = blockIdx.y * blockDim.y + threadIdx.y; pixel < count; pixel += gridDim.y * blockDim.y) {
        const Place at(pixel, window.height, window.width);
        wide<T> sum = 0;
        for (int a = 0; a < window.kernel_down; ++a) {
            const int i = window_of(at.down, a, window.stride_down, window.padding_down, window.dilation_down,
                                    window.windows_down);
            for (int b = 0; i >= 0 && b < window.kernel_across; ++b) {
                const int j = window_of(at.across, b, window.stride_across, window.padding_across,
                                        window.dilation_across, window.windows_across);
                if (j < 0)
                    continue;
                const long long row = ((long long)at.image * window.windows_down + i) * window.windows_across + j;
                const T *const slopes = dy + row * outputs;
                const T *const kernel = weight + ((a * window.kernel_across + b) * inputs + c) * outputs;
                for (int o = group * of_group; o < (group + 1) * of_group; ++o)
                    sum += widen(slopes[o]) * widen(kernel[o]);
            }
        }
        dx[(long long)pixel * window.channels + channel] = narrow<T>(sum);
    }
}

// parts[blockIdx.y, place and channel of the group, o]: the block's windows are those of its threads y, which shared
// memory joins, 32 results wide and 8 threads deep. The grid's x counts weights and columns of 32 results, since a large
// window has more weights than y or z can count.
template <typename T>
__device__ void direct_weight_gradient(const T *x, const T *dy, wide<T> *parts, Window window, int inputs, int outputs,
                                       unsigned count) {
    __shared__ wide<T> sums[8][32];
    const int columns = (outputs + 31) / 32, weights = gridDim.x / columns, weight = blockIdx.x / columns;
    const int o = blockIdx.x % columns * 32 + threadIdx.x, place = weight / inputs, c = weight - place * inputs;
    const int of_group = outputs / (window.channels / inputs), channel = o / of_group * inputs + c;
    const int a = place / window.kernel_across, b = place - a * window.kernel_across;
    wide<T> sum = 0;
    for (unsigned row = blockIdx.y * 8 + threadIdx.y; o < outputs && row < count; row += gridDim.y * 8) {
        const Place at(row, window.windows_down, window.windows_across);
        const long long pixel = pixel_of(window, at, a, b);
        if (pixel >= 0)
            sum += widen(x[pixel * window.channels + channel]) * widen(dy[(long long)row * outputs + o]);
    }
    sums[threadIdx.y][threadIdx.x] = sum;
    __syncthreads();
    if (threadIdx.y == 0 && o < outputs) {
        for (int other = 1; other < 8; ++other)
            sum += sums[other][threadIdx.x];
        parts[((long long)blockIdx.y * weights + weight) * outputs + o] = sum;
    }
}

// `inputs` are those of a group, `outputs` all; `count` is the number of windows, or of pixels, in the batch.
#define KERNELS(T, NAME)                                                                                               \
    ENTRY(direct_##NAME)(const T *x, const T *weight, T *y, WINDOW_NUMBERS, int inputs,                                \
                         int outputs, unsigned count) {                                                                \
        direct<T>(x, weight, y, WINDOW, inputs, outputs, count);                                                       \
    }                                                                                                                  \
    ENTRY(direct_input_gradient_##NAME)(const T *dy, const T *weight, T *dx, WINDOW_NUMBERS,                           \
                                        int inputs, int outputs, unsigned count) {                                     \
        direct_input_gradient<T>(dy, weight, dx, WINDOW, inputs, outputs, count);                                      \
    }                                                                                                                  \
    ENTRY(direct_weight_gradient_##NAME)(const T *x, const T *dy, wide<T> *parts, WINDOW_NUMBERS,                      \
                                         int inputs, int outputs, unsigned count) {                                    \
        direct_weight_gradient<T>(x, dy, parts, WINDOW, inputs, outputs, count);                                       \
    }

KERNELS(float, float32)
KERNELS(double, float64)
KERNELS(__half, float16)
KERNELS(__nv_bfloat16, bfloat16)
