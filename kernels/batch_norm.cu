// Batch normalisation of (rows, width) by columns: sums, moments, the result, and the same for the gradient.
//
// The NumPy twin is mpitrain/ops/batch_norm.py. Threads lie along columns (x) and along rows (y), so that neighbours
// read neighbours; where the width and addresses allow it a thread takes 16 bytes at a time. Numbers of a thread and of
// a block are summed in float32 (float64 for float64), after a mean of some rows was taken off; what blocks have is
// added in float64, in a fixed order: no atomics, so the same input gives the same bits.

#include "entry.cuh"
#include "group.cuh"
#include "numbers.cuh"

constexpr int SAMPLE = 8;      // rows whose mean is taken off
constexpr int THREADS = 256;   // of a block, x times y; y is a power of two
constexpr int WIDEST = 64;     // x at most

// Add up each of the `sums` over the rows of a block. The threads y == 0 get the totals.
template <typename W, int kinds, int length>
__device__ void over_rows(W (&sums)[kinds][length]) {
    __shared__ W passed[kinds * length][THREADS];
    const int thread = threadIdx.y * blockDim.x + threadIdx.x;
    for (int half = blockDim.y / 2; half; half /= 2) {
        if (threadIdx.y >= half && threadIdx.y < 2 * half)
            for (int k = 0; k < kinds * length; ++k)
                passed[k][thread] = sums[k / length][k % length];
        __syncthreads();
        if (threadIdx.y < half)
            for (int k = 0; k < kinds * length; ++k)
                sums[k / length][k % length] += passed[k][thread + half * blockDim.x];
    }
}

using Numbers = Group<double, 4>;  // of one column; as many of them as a table has kinds

// Some `kinds` of numbers for each column of a block, in shared memory. Over the rows, a thread has `length` columns;
// but what is computed in float64 is computed once, by one thread for each column. This passes it from one to the other.
template <typename W, int kinds, int length>
struct Table {
    W numbers[kinds][length][WIDEST + 128 / sizeof(W) / length];  // padded, so that neither way has bank conflicts

    // Call visit(column of the block, column of all) once for each column of this block.
    template <typename Visit>
    __device__ static void each(int width, Visit visit) {
        const int first = blockIdx.x * blockDim.x * length, count = min(int(blockDim.x * length), width - first);
        for (int column = threadIdx.y * blockDim.x + threadIdx.x; column < count; column += THREADS)
            visit(column, first + column);
    }

    // Give each thread the numbers of its columns, as compute(column) returns them. All threads of a block call this.
    template <typename Compute>
    __device__ static void spread(W (&own)[kinds][length], int width, Compute compute) {
        __shared__ Table table;
        each(width, [&](int place, int column) {
            const Numbers computed = compute(column);
            for (int kind = 0; kind < kinds; ++kind)
                table.numbers[kind][place % length][place / length] = computed[kind];
        });
        __syncthreads();
        if ((blockIdx.x * blockDim.x + threadIdx.x) * length < width)
            for (int k = 0; k < kinds * length; ++k)
                own[k / length][k % length] = table.numbers[k / length][k % length][threadIdx.x];
    }

    // The other way: call finish(column, numbers) with those of the threads y == 0. All threads of a block call this.
    template <typename Finish>
    __device__ static void collect(const W (&own)[kinds][length], int width, Finish finish) {
        __shared__ Table table;
        if (threadIdx.y == 0)
            for (int k = 0; k < kinds * length; ++k)
                table.numbers[k / length][k % length][threadIdx.x] = own[k / length][k % length];
        __syncthreads();
        each(width, [&](int place, int column) {
            Numbers found = {};
            for (int kind = 0; kind < kinds; ++kind)
                found[kind] = table.numbers[kind][place % length][place / length];
            finish(column, found);
        });
    }
};

// parts[blockIdx.y]: of the block's rows the sums of x and of x^2, each (width,).
template <typename T, int length>
__device__ void column_sums(const T *x, double *parts, unsigned rows, int width) {
    using Unit = Group<T, length>;
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = width / length;
    const unsigned stride = gridDim.y * blockDim.y, sampled = rows < SAMPLE ? rows : SAMPLE;
    wide<T> shift[length] = {}, sums[2][length] = {};
    if (unit < units) {
        const Unit *const column = (const Unit *)x + unit;
        const wide<T> share = wide<T>(1) / sampled;
        for (unsigned row = 0; row < sampled; ++row) {
            const Unit found = column[(long long)row * units];
            for (int k = 0; k < length; ++k)
                shift[k] += widen(found[k]) * share;
        }
        for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += stride) {
            const Unit found = column[(long long)row * units];
            for (int k = 0; k < length; ++k) {
                const wide<T> deviation = widen(found[k]) - shift[k];
                sums[0][k] += deviation;
                sums[1][k] += deviation * deviation;
            }
        }
    }
    over_rows(sums);
    wide<T> all[3][length];
    for (int k = 0; k < length; ++k) {
        all[0][k] = sums[0][k];
        all[1][k] = sums[1][k];
        all[2][k] = shift[k];
    }
    Table<wide<T>, 3, length>::collect(all, width, [&](int column, Numbers of) {
        const unsigned before = blockIdx.y * blockDim.y, left = rows % stride;
        const double count = rows / stride * blockDim.y + (left < before ? 0 : min(left - before, blockDim.y));
        const double sum = of[0], squares = of[1], taken = of[2];
        parts[2ll * blockIdx.y * width + column] = sum + count * taken;
        parts[2ll * blockIdx.y * width + width + column] = squares + taken * (2 * sum + count * taken);
    });
}

// The same for dy and dy * xhat.
template <typename T, int length>
__device__ void slope_sums(const T *x, const T *dy, const double *mean, const double *scale, double *parts,
                           unsigned rows, int width) {
    using Unit = Group<T, length>;
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = width / length;
    wide<T> middle[1][length], sums[2][length] = {};
    Table<wide<T>, 1, length>::spread(middle, width, [&](int column) { return Numbers{mean[column]}; });
    if (unit < units)
        for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += gridDim.y * blockDim.y) {
            const Unit found = ((const Unit *)x)[(long long)row * units + unit];
            const Unit slopes = ((const Unit *)dy)[(long long)row * units + unit];
            for (int k = 0; k < length; ++k) {
                const wide<T> slope = widen(slopes[k]);
                sums[0][k] += slope;
                sums[1][k] += slope * (widen(found[k]) - middle[0][k]);
            }
        }
    over_rows(sums);
    Table<wide<T>, 2, length>::collect(sums, width, [&](int column, Numbers of) {
        parts[2ll * blockIdx.y * width + column] = of[0];
        parts[2ll * blockIdx.y * width + width + column] = of[1] * scale[column];
    });
}

// Write the sums of the columns of `parts`, (count, width), into `totals`, from `first` on. If that is 1, the number of
// `rows` comes before them. Threads lie along columns (x) and along parts (y).
ENTRY(add_parts)(const double *parts, double *totals, int count, int width, int first, unsigned rows) {
    const int column = blockIdx.x * blockDim.x + threadIdx.x;
    double sum[1][1] = {};
    if (column < width)
#pragma unroll 4  // so that several loads are on their way at once
        for (int part = threadIdx.y; part < count; part += blockDim.y)
            sum[0][0] += parts[(long long)part * width + column];
    over_rows(sum);
    if (threadIdx.y == 0 && column < width)
        totals[first + column] = sum[0][0];
    if (threadIdx.y == 0 && column < first)
        totals[0] = rows;
}

// The sums of dy and of dy * xhat become the gradients of bias and gain, or are added to them.
template <typename T>
__device__ void store_sums(const double *sums, T *bias, T *gain, int adds_bias, int adds_gain, int width) {
    const int column = blockIdx.x * blockDim.x + threadIdx.x;
    if (column < width) {
        bias[column] = narrow<T>(sums[column] + (adds_bias ? widen(bias[column]) : 0));
        gain[column] = narrow<T>(sums[width + column] + (adds_gain ? widen(gain[column]) : 0));
    }
}

// From (rows, sums of x, sums of x^2): mean, 1 / sqrt(variance + epsilon), and the running moments moved, if given.
ENTRY(moments)(const double *sums, double *mean, double *scale, float *running_mean,
               float *running_variance, double epsilon, double momentum, int width) {
    const int column = blockIdx.x * blockDim.x + threadIdx.x;
    if (column >= width)
        return;
    const double rows = sums[0] > 1 ? sums[0] : 1;
    const double middle = sums[1 + column] / rows, square = sums[1 + width + column] / rows - middle * middle;
    const double variance = square > 0 ? square : 0;
    mean[column] = middle;
    scale[column] = 1 / sqrt(variance + epsilon);
    if (running_mean && sums[0] > 0) {
        const double sample = variance * (rows / (rows > 2 ? rows - 1 : 1));
        running_mean[column] += momentum * (middle - running_mean[column]);
        running_variance[column] += momentum * (sample - running_variance[column]);
    }
}

// y = factor * x + constant
template <typename T, int length>
__device__ void normalise(const T *x, T *y, const double *mean, const double *scale, const T *gain, const T *bias,
                          unsigned rows, int width) {
    using Unit = Group<T, length>;
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = width / length;
    wide<T> terms[2][length];
    Table<wide<T>, 2, length>::spread(terms, width, [&](int column) {
        const double factor = widen(gain[column]) * scale[column];
        return Numbers{factor, widen(bias[column]) - mean[column] * factor};
    });
    if (unit >= units)
        return;
    const wide<T> *const factor = terms[0], *const constant = terms[1];
    for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += gridDim.y * blockDim.y) {
        const Unit found = ((const Unit *)x)[(long long)row * units + unit];
        Unit result;
        for (int k = 0; k < length; ++k)
            result[k] = narrow<T>(factor[k] * widen(found[k]) + constant[k]);
        ((Unit *)y)[(long long)row * units + unit] = result;
    }
}

// dx = by_dy * dy + by_x * x + constant, where the moments are of `count` rows; without a count they are constants.
template <typename T, int length>
__device__ void gradient(const T *x, const T *dy, T *dx, const double *mean, const double *scale, const T *gain,
                         const double *sums, const double *count, unsigned rows, int width) {
    using Unit = Group<T, length>;
    const int unit = blockIdx.x * blockDim.x + threadIdx.x, units = width / length;
    wide<T> terms[3][length];
    Table<wide<T>, 3, length>::spread(terms, width, [&](int column) {
        const double share = !count ? 0 : 1 / (*count > 1 ? *count : 1);
        const double factor = widen(gain[column]) * scale[column];
        const double stretch = -factor * scale[column] * sums[width + column] * share;
        return Numbers{factor, stretch, -factor * sums[column] * share - mean[column] * stretch};
    });
    if (unit >= units)
        return;
    const wide<T> *const by_dy = terms[0], *const by_x = terms[1], *const constant = terms[2];
    for (unsigned row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += gridDim.y * blockDim.y) {
        const long long at = (long long)row * units + unit;
        const Unit found = ((const Unit *)x)[at], slopes = ((const Unit *)dy)[at];
        Unit result;
        for (int k = 0; k < length; ++k)
            result[k] = narrow<T>(by_dy[k] * widen(slopes[k]) + (by_x[k] * widen(found[k]) + constant[k]));
        ((Unit *)dx)[at] = result;
    }
}

// `packed` says that units of 16 bytes fit.
#define KERNELS(T, NAME)                                                                                               \
    ENTRY(column_sums_##NAME)(const T *x, double *parts, unsigned rows, int width, int packed) {                       \
        EITHER(T, column_sums, x, parts, rows, width);                                                                 \
    }                                                                                                                  \
    ENTRY(slope_sums_##NAME)(const T *x, const T *dy, const double *mean, const double *scale,                         \
                             double *parts, unsigned rows, int width, int packed) {                                    \
        EITHER(T, slope_sums, x, dy, mean, scale, parts, rows, width);                                                 \
    }                                                                                                                  \
    ENTRY(normalise_##NAME)(const T *x, T *y, const double *mean, const double *scale,                                 \
                            const T *gain, const T *bias, unsigned rows, int width, int packed) {                      \
        EITHER(T, normalise, x, y, mean, scale, gain, bias, rows, width);                                              \
    }                                                                                                                  \
    ENTRY(gradient_##NAME)(const T *x, const T *dy, T *dx, const double *mean,                                         \
                           const double *scale, const T *gain, const double *sums,                                     \
                           const double *count, unsigned rows, int width, int packed) {                                \
        EITHER(T, gradient, x, dy, dx, mean, scale, gain, sums, count, rows, width);                                   \
    }                                                                                                                  \
    ENTRY(store_sums_##NAME)(const double *sums, T *bias, T *gain, int adds_bias, int adds_gain, int width) {          \
        store_sums(sums, bias, gain, adds_bias, adds_gain, width);                                                     \
    }

KERNELS(float, float32)
KERNELS(double, float64)
KERNELS(__half, float16)
KERNELS(__nv_bfloat16, bfloat16)
