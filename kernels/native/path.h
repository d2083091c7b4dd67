/* All kernels, for one path. The file that includes this one defines

   KERNELS              the name of their list
   ARITHMETIC           the name of the executor's arithmetic
   LANES                how many numbers of float32 a vector has
   TILE_VECTORS         how many vectors wide the register tile is: 2 with 16 registers, 4 with 32
   TARGET               the instruction sets, if the compiler's default is not enough
   FUSED_MULTIPLY_ADD   a * b + c with one rounding, if the processor has it
   LOAD_FIRST           the first n numbers at an address as a vector, if one instruction can load them
   STORE_FIRST          the same for a store
   LOAD_HALVES          LANES numbers of 16 bits at an address as words, if the compiler would not find the best way
   STORE_HALVES         the lower halves of words, likewise
   LOAD_FIRST_HALVES    these two for the first n numbers, if the processor can do that
   STORE_FIRST_HALVES
   UPPER_HALVES         the upper halves of two vectors of words as one vector
   HAS_NAN              whether either of two vectors has one; it comes with UPPER_HALVES */

#include "bfloat16.h"

#if defined(TARGET) && defined(__clang__)
PRAGMA(clang attribute push(__attribute__((target(TARGET))), apply_to = function))
#elif defined(TARGET)
PRAGMA(GCC target(TARGET))
#endif

#include "vector.h"
#include "tile.h"

#include "activations.h"

#include "cast.c"
#include "packing.c"
#include "pieces.c"

#include "bias_activation.c"
#include "dropout.c"
#include "norm.c"

#include "arithmetic.c"
#include "attention.c"
#include "columns.c"
#include "convolution.c"
#include "cross_entropy.c"
#include "depthwise.c"
#include "embedding.c"
#include "group_norm.c"
#include "last_query.c"
#include "layer_norm.c"
#include "matmul.c"
#include "matvec.c"
#include "max_pool.c"
#include "optimisers.c"
#include "panels.c"
#include "recurrent.c"
#include "rotary.c"
#include "rows.c"
#include "softplus.c"
#include "sparse_matmul.c"
#include "swiglu.c"
#include "thin_convolution.c"
#include "upsample.c"
#include "winograd.c"
#include "winograd_volumes.c"

#if LANES >= 8
#include "quantise.c"

#include "integer_matmul.c"
#endif

const Kernel *const KERNELS[] = {
    &ACTIVATION_BACKWARD,
    &ADAGRAD,
    &ADAM,
    &ADD,
    &ADD_SCALED,
    &ATTENTION,
    &ATTENTION_BACKWARD,
    &AVERAGE,
    &BIAS_ACTIVATION,
    &CAST,
    &COLUMN_DOTS,
    &COLUMN_SUMS,
    &CROSS_ENTROPY,
    &DEPTHWISE,
    &DEPTHWISE_WEIGHT_GRADIENT,
    &DROPOUT,
    &DROPOUT_MASK,
    &ERFC,
    &GROUP_NORM,
    &GROUP_NORM_BACKWARD,
    &GROUP_NORM_SUMS,
    &LAMB,
    &LAMB_MOMENTS,
    &LARS,
    &LAST_QUERY,
    &LAYER_NORM,
    &LAYER_NORM_BACKWARD,
    &LEAKY_RELU,
    &LION,
    &MATMUL,
    &MAX_POOL,
    &MAX_POOL_GRADIENT,
    &MIDDLE_SUMS,
    &PAD,
    &PANEL_PRODUCT,
    &RANDOM_WORDS,
    &RECURRENCE,
    &RECURRENCE_BACK,
    &ROTARY,
    &ROW_DOTS,
    &SCALE_COLUMNS,
    &SCATTER_ADD,
    &SGD,
    &SOFTMAX,
    &SOFTPLUS,
    &SPARSE_MATMUL,
    &SQUARE_BINS,
    &SUM_OF_SQUARES,
    &SWIGLU,
    &THIN_CONVOLUTION,
    &THIN_WEIGHT_GRADIENT,
    &TO_PANELS,
    &TRANSPOSE,
    &UPSAMPLE,
    &UPSAMPLE_GRADIENT,
    &WINOGRAD,
    &WINOGRAD_VOLUMES,
    &WINOGRAD_VOLUMES_WEIGHT_GRADIENT,
    &WINOGRAD_WEIGHT_GRADIENT,
#if LANES >= 8
    &INTEGER_MATMUL,
#endif
    NULL,
};

#if defined(TARGET) && defined(__clang__)
#pragma clang attribute pop
#endif
