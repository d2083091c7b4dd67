/* The kernels for x86-64 with AVX-512: 32 registers of 16 numbers.

   The tests define AVX512_AS_AVX2 to run this source, with its 16 lanes, on processors without AVX-512. */
#include "executor.h"

#ifdef __x86_64__
#include <immintrin.h>

#define KERNELS avx512_kernels
#define ARITHMETIC avx512_arithmetic
#define LANES 16
#define TILE_VECTORS 4

#ifdef AVX512_AS_AVX2
#define TARGET "avx2,fma"
#else
#define TARGET "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma"
#define FUSED_MULTIPLY_ADD _mm512_fmadd_ps
#define FIRST_LANES(n) ((1u << larger(0, smaller(n, LANES))) - 1)
#define LOAD_FIRST(from, n) _mm512_maskz_loadu_ps(FIRST_LANES(n), from)
#define STORE_FIRST(to, x, n) _mm512_mask_storeu_ps(to, FIRST_LANES(n), x)
#define LOAD_HALVES(from) _mm512_cvtepu16_epi32(_mm256_loadu_si256((const __m256i *)(from)))
#define STORE_HALVES(to, x) _mm256_storeu_si256((__m256i *)(to), _mm512_cvtepi32_epi16((__m512i)(x)))
#define LOAD_FIRST_HALVES(from, n) _mm512_cvtepu16_epi32(_mm256_maskz_loadu_epi16(FIRST_LANES(n), from))
#define STORE_FIRST_HALVES(to, x, n) _mm512_mask_cvtepi32_storeu_epi16(to, FIRST_LANES(n), (__m512i)(x))
#define UPPER_HALVES(a, b)                                                                                             \
    _mm512_permutex2var_epi16((__m512i)(a), (__m512i)(lane_numbers() * 0x40004 + 0x30001), (__m512i)(b))
#define HAS_NAN(a, b) _mm512_cmp_ps_mask(a, b, _CMP_UNORD_Q)
#endif

#include "path.h"
#endif
