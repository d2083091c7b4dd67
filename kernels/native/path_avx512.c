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
#endif

#include "path.h"
#endif
