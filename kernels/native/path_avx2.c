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
#define LOAD_HALVES(from) _mm256_cvtepu16_epi32(_mm_loadu_si128((const __m128i *)(from)))
#define STORE_HALVES(to, x)                                                                                            \
    _mm_storeu_si128((__m128i *)(to), _mm_packus_epi32(_mm256_castsi256_si128((__m256i)(x)),                           \
                                                       _mm256_extracti128_si256((__m256i)(x), 1)))
#define UPPER_HALVES(a, b)                                                                                             \
    _mm256_permute4x64_epi64(_mm256_packus_epi32((__m256i)((a) >> 16), (__m256i)((b) >> 16)), 0xD8)
#define HAS_NAN(a, b) _mm256_movemask_ps(_mm256_cmp_ps(a, b, _CMP_UNORD_Q))

#include "path.h"
#endif
