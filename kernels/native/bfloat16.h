/* Tiles that multiply bfloat16 in hardware: what matmul.c and attention.c see of bfloat16_tiles.c.

   A line is a row of the left factor or a column of the right one. Numbers 2 k and 2 k + 1 of a line share word k. A
   packed factor is cut into groups of 32 lines, and each group into steps of 32 numbers. A step has a square of
   16 x 16 words for each half of its lines:

       left    squares[half][line][word]
       right   squares[half][word][line]

   Zeros fill the last step. Lines beyond the last have any numbers, and so have their results. */
#pragma once

#include "ahead.h"

enum { STEP_LINES = 32, STEP_DEPTH = 32, SQUARE = 16 };

typedef struct {
    _Alignas(CACHE_LINE) uint32_t squares[2][SQUARE][SQUARE];
} PackedStep;

INLINE Size steps_in(Size depth) { return divide_up(depth, STEP_DEPTH); }
INLINE Size packed_steps(Size lines, Size depth) { return divide_up(lines, STEP_LINES) * steps_in(depth); }

/* A factor before it is packed. Number k of line i is numbers[line_offsets[i] + depth_offsets[k]]. */
typedef struct {
    const void *numbers;
    int type; /* BFLOAT16, or FLOAT32, which is rounded */
    Size lines, depth;
    const Size *line_offsets, *depth_offsets;
} Lines;

/* A packed factor. Its groups are `steps` apart. With a `row_step` in bytes, a left factor is not packed, but a matrix
   of whole squares as it is: see `Tiles.reads_rows`. */
typedef struct {
    PackedStep *first;
    Size steps, row_step;
} Packed;

/* Where complete sums go: out = f(sums + bias), after out is added to them if `add`. Row i of the product begins at
   number offsets[i] of `out`, and at number slope_start + i * slope_step of the `slope`. */
typedef struct {
    const Argument *out, *slope; /* of one type; the slope's data may be NULL */
    const Size *offsets;
    Size slope_start, slope_step;
    const float *bias; /* or NULL; it is read to the end of a group */
    int activation;
    bool add;
} Results;

/* Compute left right, plus c if `add`. That goes to the `results`, or if they are NULL, to c. The rows and columns of
   c are read and written up to multiples of SQUARE. */
typedef struct {
    Packed left, right;
    Size rows, depth, columns;
    float *c;
    Size c_step;
    bool add;
    Ahead *ahead;
    const Results *results;
} TileProduct;

/* A thread calls `begin` before it multiplies, and `end` before its task ends. A sum runs down the depth in order, so
   its bits do not depend on its place. */
typedef struct {
    const char *name;
    Size cached;     /* numbers of a right factor that the second-level cache holds beside the rest */
    Size deepest;    /* of a block of the factors */
    bool reads_rows; /* of a left factor that is not packed */
    Packed (*pack)(const Lines *lines, bool is_right, PackedStep *to);
    void (*multiply)(const TileProduct *product);
    void (*begin)(void), (*end)(void);
} Tiles;

/* Return the tiles that this processor has and the compiler has built, best first, and then NULL. */
const Tiles *const *available_tiles(void);

/* Return whether these tiles are faster here than multiply-adds of float32. */
bool tiles_gain(const Tiles *tiles);

/* Ask Linux for the registers that these tiles need. Return whether the process may use them. */
bool request_tiles(const Tiles *tiles);
