// Rotary positions, in place: pair i of each head at position p is turned by the angle p frequencies[i] (Su et al.
// 2021, equation 34). A thread turns one pair of all heads at its position: the angle, in double precision since float
// would lose a thousandth of a turn at position 10,000, is computed once for all of them.
//
// Row r of `rows` starts at x + r * stride and stands at position start + r % length. For packed samples,
// origins[r] takes the place of r there.
// The first `pairs` pairs are turned and multiplied by `factor`; the others stay.
// The NumPy twin is mpitrain/ops/rotary.py.

#include "entry.cuh"
#include "group.cuh"
#include "numbers.cuh"

template <typename T>
__device__ void rotate(T *x, const int *origins, long long rows, int length, int heads, int width, long long stride,
                       const double *frequencies, int pairs, double factor, int back, long long start) {
    const long long threads = gridDim.x * (long long)blockDim.x;
    for (long long i = blockIdx.x * (long long)blockDim.x + threadIdx.x; i < rows * pairs; i += threads) {
        const long long row = i / pairs;
        const int pair = i % pairs;
        const double angle = (start + (origins ? origins[row] : row) % length) * frequencies[pair];
        const wide<T> cosine = factor * cos(angle), sine = (back ? -factor : factor) * sin(angle);
        T *numbers = x + row * stride + 2 * pair;
        const bool is_aligned = (unsigned long long)numbers % sizeof(Group<T, 2>) == 0;
        for (int head = 0; head < heads; ++head, numbers += width) {
            const Group<T, 2> given = is_aligned ? *(Group<T, 2> *)numbers : Group<T, 2>{numbers[0], numbers[1]};
            const wide<T> a = widen(given[0]), b = widen(given[1]);
            const Group<T, 2> turned{narrow<T>(a * cosine - b * sine), narrow<T>(a * sine + b * cosine)};
            if (is_aligned) {
                *(Group<T, 2> *)numbers = turned;
            } else {
                numbers[0] = turned[0];
                numbers[1] = turned[1];
            }
        }
    }
}

#define ROTARY(DTYPE, T)                                                                                           \
    ENTRY(rotary_##DTYPE)(T *x, const int *origins, long long rows, int length, int heads, int width,              \
                          long long stride, const double *frequencies, int pairs,                                  \
                          double factor, int back, long long start) {                                              \
        rotate(x, origins, rows, length, heads, width, stride, frequencies, pairs, factor, back, start);           \
    }

ROTARY(float32, float)
ROTARY(float64, double)
ROTARY(float16, __half)
ROTARY(bfloat16, __nv_bfloat16)
