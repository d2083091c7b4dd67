/* The kernels for any processor, in vectors of 4 numbers: NEON on aarch64, SSE2 on x86-64. */
#include "executor.h"

#define KERNELS portable_kernels
#define ARITHMETIC portable_arithmetic
#define LANES 4

#ifdef __aarch64__
#include <arm_neon.h>
#define TILE_VECTORS 4
#define FUSED_MULTIPLY_ADD(a, b, c) vfmaq_f32(c, a, b)
#else
#ifdef __x86_64__
#include <emmintrin.h>
#endif
#define TILE_VECTORS 2
#endif

#include "path.h"
