// Layer and RMS normalisation of the rows of a matrix. A row is read once, into registers, so that first its mean and
// then the squares of its distances from it cost no more traffic than one pass.
//
//     y = (x - mean) rstd gain + bias,  rstd = 1 / sqrt(mean((x - mean)^2) + eps)         RMS norm: the mean is NULL, 0
//     dx = rstd (s - mean(s) - h mean(s h)),  h = (x - mean) rstd,  s = dy gain           RMS norm: without mean(s)
//     dgain = sum over rows of dy h,  dbias = sum over rows of dy
//
// A warp takes a short row, a block a longer one; what of it exceeds the registers is read again.
// Where all rows lie on 16-byte boundaries a thread reads 16 bytes at a time.
//
// The sums over rows come in two stages, each in one order, so that they have the same bits every time: blocks of rows,
// then the blocks. The NumPy twin is mpitrain/ops/normalise.py.
//
// Rows may come in groups with gaps between them, as the heads of queries do. dx may be dy itself.

#include "entry.cuh"
#include "numbers.cuh"
#include "rows.cuh"
#include "warp.cuh"

constexpr int MOST_THREADS = 512;  // of a block: 128 registers each

// The rows of an input and of a result. `group` rows lie side by side, and the strides lead from a group to the next.
struct Rows {
    long long count;
    int width, group, x_stride, y_stride;

    __device__ long long at(long long row, int stride) const {
        return group == 1 ? row * stride : row / group * stride + row % group * width;
    }
    __device__ long long x(long long row) const { return at(row, x_stride); }
    __device__ long long y(long long row) const { return at(row, y_stride); }  // also of dy and dx
};

template <typename T, int N, bool BLOCK>
__device__ void forward(const T *x, const T *gain, const T *bias, T *y, wide<T> *mean, wide<T> *rstd, wide<T> eps,
                        Rows rows) {
    using W = wide<T>;
    const long long row = Team<BLOCK>::row();
    if (row >= rows.count)
        return;  // whole warps, or nobody
    const int width = rows.width;
    y += rows.y(row);
    Part<T, N, BLOCK, 1> part{{x + rows.x(row)}, width / N};
    part.keep();
    W middle = 0;
    if (mean) {
        part.each([&](const auto &numbers, int) {
            for (int n = 0; n < N; ++n)
                middle += numbers.of[0][n];
        });
        middle = Team<BLOCK>::sum(middle) / width;
    }
    W squares = 0;
    part.each([&](const auto &numbers, int) {
        for (int n = 0; n < N; ++n)
            squares += (numbers.of[0][n] - middle) * (numbers.of[0][n] - middle);
    });
    const W scale = W(1) / sqrt(Team<BLOCK>::sum(squares) / width + eps);
    part.each([&](const auto &numbers, int first) {
        const Group<T, N> gains = fetch<T, N>(gain, first);
        W result[N];
        for (int n = 0; n < N; ++n)
            result[n] = (numbers.of[0][n] - middle) * scale * widen(gains.numbers[n]);
        if (bias) {
            const Group<T, N> biases = fetch<T, N>(bias, first);
            for (int n = 0; n < N; ++n)
                result[n] += widen(biases.numbers[n]);
        }
        store<T, N>(y, first, result);
    });
    if (Team<BLOCK>::thread() == 0) {
        if (mean)
            mean[row] = middle;
        rstd[row] = scale;
    }
}

template <typename T, int N, bool BLOCK>
__device__ void backward(const T *x, const wide<T> *mean, const wide<T> *rstd, const T *gain, const T *dy, T *dx,
                         Rows rows) {
    using W = wide<T>;
    const long long row = Team<BLOCK>::row();
    if (row >= rows.count)
        return;
    const int width = rows.width;
    dx += rows.y(row);
    Part<T, N, BLOCK, 2> part{{x + rows.x(row), dy + rows.y(row)}, width / N};
    part.keep();
    const W middle = mean ? mean[row] : W(0), scale = rstd[row];
    W sum = 0, product = 0;
    part.each([&](const auto &numbers, int first) {
        const Group<T, N> gains = fetch<T, N>(gain, first);
        for (int n = 0; n < N; ++n) {
            const W s = numbers.of[1][n] * widen(gains.numbers[n]);
            sum += s;
            product += s * ((numbers.of[0][n] - middle) * scale);
        }
    });
    sum = mean ? Team<BLOCK>::sum(sum) / width : W(0);
    product = Team<BLOCK>::sum(product) / width;
    part.each([&](const auto &numbers, int first) {
        const Group<T, N> gains = fetch<T, N>(gain, first);
        W result[N];
        for (int n = 0; n < N; ++n) {
            const W h = (numbers.of[0][n] - middle) * scale;
            result[n] = scale * (numbers.of[1][n] * widen(gains.numbers[n]) - sum - h * product);
        }
        store<T, N>(dx, first, result);
    });
}

// The first stage of the sums over rows: block (c, b) sums the columns of its 32 groups over every `gridDim.y`-th part of
// the rows, its warps taking turns, and leaves two rows of `partial` (blocks, 2, width): dgain, dbias.
template <typename T, int N>
__device__ void sums(const T *x, const wide<T> *mean, const wide<T> *rstd, const T *dy, wide<T> *partial, Rows rows) {
    using W = wide<T>;
    constexpr int WARPS = 8;
    __shared__ W of_warp[WARPS][2][N][32 + 128 / sizeof(W) / N];  // padded: no bank conflicts by lanes or by columns
    const int lane = threadIdx.x % 32, warp = threadIdx.x / 32, first = (blockIdx.x * 32 + lane) * N;
    const int width = rows.width;
    const long long share = (rows.count + gridDim.y - 1) / gridDim.y, begin = blockIdx.y * share;
    const long long end = begin + share < rows.count ? begin + share : rows.count;
    W gains[N] = {}, biases[N] = {};
    if (first < width) {
#pragma unroll 4  // so that several rows are on their way at once
        for (long long row = begin + warp; row < end; row += WARPS) {
            const Group<T, N> numbers = fetch<T, N>(x + rows.x(row), first), slopes = fetch<T, N>(dy + rows.y(row), first);
            const W middle = mean ? mean[row] : W(0), scale = rstd[row];
#pragma unroll
            for (int n = 0; n < N; ++n) {
                const W slope = widen(slopes.numbers[n]);
                gains[n] += slope * ((widen(numbers.numbers[n]) - middle) * scale);
                biases[n] += slope;
            }
        }
    }
    for (int n = 0; n < N; ++n) {
        of_warp[warp][0][n][lane] = gains[n];
        of_warp[warp][1][n][lane] = biases[n];
    }
    __syncthreads();
    for (int which = threadIdx.x; which < 2 * 32 * N; which += blockDim.x) {
        const int kind = which / (32 * N), column = which % (32 * N);
        const int at = blockIdx.x * 32 * N + column;
        W total = 0;
        for (int other = 0; other < WARPS; ++other)
            total += of_warp[other][kind][column % N][column / N];
        if (at < width)
            partial[(blockIdx.y * 2ll + kind) * width + at] = total;
    }
}

// The second stage: a thread for each number of dgain (y = 0) and of dbias (y = 1), either of which may be NULL.
template <typename T>
__device__ void join(const wide<T> *partial, T *gradient, bool adds, int blocks, int width) {
    const int column = blockIdx.x * blockDim.x + threadIdx.x;
    if (!gradient || column >= width)
        return;
    wide<T> total = 0;
    for (int block = 0; block < blocks; ++block)
        total += partial[(block * 2ll + blockIdx.y) * width + column];
    gradient[column] = narrow<T>(adds ? widen(gradient[column]) + total : total);
}

template <typename T>
__device__ bool in_packs(Rows rows, const T *a, const T *b, const T *c, const T *d) {
    const bool whole = (rows.width | rows.x_stride | rows.y_stride) % Pack<T>::length == 0;
    return whole && aligned(a) && aligned(b) && aligned(c) && aligned(d);
}

// Which of the four ways a row goes, all threads alike.
#define EACH_WAY(T, packs, function, ...)                                                                          \
    const bool by_block = threads_of_row > 32;                                                                     \
    if ((packs) && by_block)                                                                                       \
        function<T, Pack<T>::length, true>(__VA_ARGS__);                                                           \
    else if (packs)                                                                                                \
        function<T, Pack<T>::length, false>(__VA_ARGS__);                                                          \
    else if (by_block)                                                                                             \
        function<T, 1, true>(__VA_ARGS__);                                                                         \
    else                                                                                                           \
        function<T, 1, false>(__VA_ARGS__);

#define ROW_PARAMETERS long long count, int width, int group, int x_stride, int y_stride

#define LAYER_NORM(DTYPE, T)                                                                                       \
    ENTRY(layer_norm_forward_##DTYPE, __launch_bounds__(MOST_THREADS))(                                            \
        const T *x, const T *gain, const T *bias, T *y, wide<T> *mean, wide<T> *rstd, wide<T> eps, ROW_PARAMETERS, \
        int threads_of_row) {                                                                                      \
        const Rows rows{count, width, group, x_stride, y_stride};                                                  \
        EACH_WAY(T, in_packs(rows, x, y, gain, bias), forward, x, gain, bias, y, mean, rstd, eps, rows)            \
    }                                                                                                              \
    ENTRY(layer_norm_backward_##DTYPE, __launch_bounds__(MOST_THREADS))(                                           \
        const T *x, const wide<T> *mean, const wide<T> *rstd, const T *gain, const T *dy, T *dx, ROW_PARAMETERS,   \
        int threads_of_row) {                                                                                      \
        const Rows rows{count, width, group, x_stride, y_stride};                                                  \
        EACH_WAY(T, in_packs(rows, x, dy, dx, gain), backward, x, mean, rstd, gain, dy, dx, rows)                  \
    }                                                                                                              \
    ENTRY(layer_norm_sums_##DTYPE, __launch_bounds__(256))(                                                        \
        const T *x, const wide<T> *mean, const wide<T> *rstd, const T *dy, wide<T> *partial, ROW_PARAMETERS,       \
        int packs) {                                                                                               \
        const Rows rows{count, width, group, x_stride, y_stride};                                                  \
        if (packs)                                                                                                 \
            sums<T, Pack<T>::length>(x, mean, rstd, dy, partial, rows);                                            \
        else                                                                                                       \
            sums<T, 1>(x, mean, rstd, dy, partial, rows);                                                          \
    }                                                                                                              \
    ENTRY(layer_norm_join_##DTYPE)(                                                                                \
        const wide<T> *partial, T *dgain, T *dbias, int adds_gain, int adds_bias, int blocks, int width) {         \
        join(partial, blockIdx.y ? dbias : dgain, blockIdx.y ? adds_bias : adds_gain, blocks, width);              \
    }

LAYER_NORM(float32, float)
LAYER_NORM(float64, double)
LAYER_NORM(float16, __half)
LAYER_NORM(bfloat16, __nv_bfloat16)
