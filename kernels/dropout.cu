// Dropout by counting: 8 numbers of a sample are dropped or kept by the 128 bits that Philox makes of their place. See
// the NumPy twin mpitrain/ops/dropout.py for what is counted, and mpitrain/ops/dropout.py for Philox4x32-10 (Salmon et
// al. 2011).
//
// Forward and backward are the same kernel: drawing again is cheaper here than reading a mask. A thread takes 8
// numbers, 16 bytes at a time where rows and arrays lie on such boundaries (`packed`).

#include "entry.cuh"
#include "numbers.cuh"
#include "philox.cuh"

constexpr int BLOCK = 8;  // numbers that one counter serves

// `counters` has the step, and then the number of each sample. A row is a sample, unless samples are packed: then it is
// position origins[row] % length of sample origins[row] / length, and may begin in the midst of a block.
template <typename T>
__device__ void dropout(const T *x, const long long *counters, T *out, unsigned int level, unsigned int key0,
                        unsigned int key1, wide<T> scale, int packed, long long rows, long long width,
                        unsigned int first_block, const int *origins, int length) {
    const unsigned int step = counters[0];
    const long long blocks = (width + BLOCK - 1) / BLOCK + (origins && width % BLOCK);
    const long long threads = gridDim.x * (long long)blockDim.x;
    for (long long i = blockIdx.x * (long long)blockDim.x + threadIdx.x; i < rows * blocks; i += threads) {
        const long long row = i / blocks, block = i - row * blocks;
        const long long before = origins ? origins[row] % length * width : 0;  // numbers of the same sample
        const long long column = block * BLOCK - before % BLOCK, start = row * width + column;
        const unsigned long long sample = counters[1 + (origins ? origins[row] / length : row)];
        const unsigned int place = first_block + (unsigned int)(before / BLOCK + block);
        const auto in_row = [&](int k) { return column + k >= 0 && column + k < width; };
        const Words words = philox({{place, (unsigned int)sample, (unsigned int)(sample >> 32), step}}, key0, key1);
        const auto kept = [&](int k) { return (words.word[k / 2] >> 16 * (k % 2) & 0xffffu) >= level; };
        const auto taken = [&](T number, int k) { return kept(k) ? narrow<T>(widen(number) * scale) : narrow<T>(0); };
        if (packed) {
#pragma unroll
            for (int first = 0; first < BLOCK; first += Pack<T>::length) {
                if (in_row(first)) {
                    const long long at = (unsigned long long)(start + first) / Pack<T>::length;
                    Pack<T> pack = ((const Pack<T> *)x)[at];
#pragma unroll
                    for (int k = 0; k < Pack<T>::length; ++k)
                        pack.numbers[k] = taken(pack.numbers[k], first + k);
                    ((Pack<T> *)out)[at] = pack;  // by the address of a number, NVRTC 13 stores them one by one
                }
            }
        } else {
#pragma unroll
            for (int k = 0; k < BLOCK; ++k)
                if (in_row(k))
                    out[start + k] = taken(x[start + k], k);
        }
    }
}

#define KERNEL(NAME, T)                                                                                               \
    ENTRY(dropout_##NAME)(const T *x, const long long *counters, T *out, unsigned int level, unsigned int key0,       \
                          unsigned int key1, wide<T> scale, int packed, long long rows, long long width,              \
                          unsigned int first_block, const int *origins, int length) {                                 \
        dropout(x, counters, out, level, key0, key1, scale, packed, rows, width, first_block, origins, length);       \
    }

KERNEL(float32, float)
KERNEL(float64, double)
KERNEL(float16, __half)
KERNEL(bfloat16, __nv_bfloat16)
