/* The kernels for x86-64 with AVX2 and FMA: 16 registers of 8 numbers. */
#include "executor.h"

#ifdef __x86_64__
#include <immintrin.h>

#define KERNELS avx2_kernels
#define ARITHMETIC avx2_arithmetic
#define TARGET "avx2,fma"
#define LANES 8
#define TILE_VECTORS 2
#define FUSED_MULTIPLY_ADD _mm256_fmadd_ps
#define LOAD_FIRST(from, n) _mm256_maskload_ps(from, (__m256i)((Integers){0, 1, 2, 3, 4, 5, 6, 7} < (int32_t)(n)))

#include "path.h"
#endif
