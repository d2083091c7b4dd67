/* Copies of factors in the layouts that the tile of tile.h reads: the right one in panels, the left one in strips.

   Factors of bfloat16 become float32 on the way. */

#ifdef __clang__
#define SHUFFLE __builtin_shufflevector
#else
#define SHUFFLE(a, b, ...) __builtin_shuffle(a, b, (int __attribute__((vector_size(16)))){__VA_ARGS__})
#endif

INLINE void transpose_four(const float *from, Size from_step, float *to, Size to_step) {
    Four a = *(Four *)from, b = *(Four *)(from + from_step);
    Four c = *(Four *)(from + 2 * from_step), d = *(Four *)(from + 3 * from_step);
    Four ab_low = SHUFFLE(a, b, 0, 4, 1, 5), ab_high = SHUFFLE(a, b, 2, 6, 3, 7);
    Four cd_low = SHUFFLE(c, d, 0, 4, 1, 5), cd_high = SHUFFLE(c, d, 2, 6, 3, 7);
    *(Four *)to = SHUFFLE(ab_low, cd_low, 0, 1, 4, 5);
    *(Four *)(to + to_step) = SHUFFLE(ab_low, cd_low, 2, 3, 6, 7);
    *(Four *)(to + 2 * to_step) = SHUFFLE(ab_high, cd_high, 0, 1, 4, 5);
    *(Four *)(to + 3 * to_step) = SHUFFLE(ab_high, cd_high, 2, 3, 6, 7);
}

INLINE bool are_four_in_a_row(const Size *at) { return at[1] == at[0] + 1 && at[2] == at[0] + 2 && at[3] == at[0] + 3; }

/* Return how many of `count` offsets, at least one, are adjacent to the first. */
INLINE Size adjacent_run(const Size *offsets, Size count) {
    Size run = 1;
    while (run < count && offsets[run] == offsets[0] + run) run++;
    return run;
}

#if LANES == 16
#include "square.h"

/* Copy 16 contiguous columns of at least 16 numbers into a panel, square by square. The last two may overlap. */
static void pack_sixteen_columns(const float *b, Size depth, Size step, float *panel) {
    for (Size k = 0; k < depth; k += 16) {
        k = smaller(k, depth - 16);
        Vector square[16];
        for (int j = 0; j < 16; j++) {
            square[j] = load(b + j * step + k, LANES);
            __builtin_prefetch((const void *)((uintptr_t)(b + j * step + k) + step * sizeof(Vector)), 0, 2);
        }
        transpose_square(square);
        for (int i = 0; i < 16; i++) store(panel + (k + i) * TILE_COLUMNS, square[i], LANES);
    }
}

/* Do the same for columns of at least 32 numbers of bfloat16. They are transposed in pairs. */
static void pack_sixteen_of_bfloat16(const uint16_t *b, Size depth, Size step, float *panel) {
    for (Size k = 0; k < depth; k += 32) {
        k = smaller(k, depth - 32);
        Vector square[16];
        for (int j = 0; j < 16; j++) {
            memcpy(square + j, b + j * step + k, sizeof *square);
            __builtin_prefetch((const void *)((uintptr_t)(b + j * step + k) + 16 * step * sizeof *b), 0, 2);
        }
        transpose_square(square);
        for (int i = 0; i < 16; i++) {
            store(panel + (k + 2 * i) * TILE_COLUMNS, (Vector)((Words)square[i] << 16), LANES);
            store(panel + (k + 2 * i + 1) * TILE_COLUMNS, (Vector)((Words)square[i] & 0xFFFF0000u), LANES);
        }
    }
}
#endif

INLINE Size column_in_panels(Size j, Size depth) { return j / TILE_COLUMNS * panel_size(depth) + j % TILE_COLUMNS; }

/* Copy b[offsets[k] + j * step] into panels of depth x TILE_COLUMNS. Zeros fill the last vector of each row. */
static void pack_panels(const float *b, const Size *offsets, Size depth, Size step, Size columns, float *panels) {
    if (step == 1) {
        for (Size k = 0; k < depth; k++) {
            const float *from = b + offsets[k], *later = b + offsets[smaller(k + 4, depth - 1)];
            float *to = panels + k * TILE_COLUMNS;
            Size j = 0;
            for (; j + TILE_COLUMNS <= columns; j += TILE_COLUMNS, to += panel_size(depth)) {
                for (int i = 0; i < TILE_COLUMNS; i += CACHE_LINE / sizeof(float)) __builtin_prefetch(later + j + i);
                for (int i = 0; i < TILE_COLUMNS; i += LANES) store(to + i, load(from + j + i, LANES), LANES);
            }
            FOR_VECTORS(i, n, columns - j, { store(to + i, load(from + j + i, n), LANES); });
        }
        return;
    }
    Size j = 0;
#if LANES == 16
    Size run = adjacent_run(offsets, depth);
    for (; run == depth && depth >= 16 && j + 16 <= columns; j += 16)
        pack_sixteen_columns(b + offsets[0] + j * step, depth, step, panels + column_in_panels(j, depth));
#endif
    for (; j < round_up(columns, LANES); j += 4) {
        float *to = panels + column_in_panels(j, depth);
        for (Size k = 0; k < depth;) {
            const Size *at = offsets + k;
            if (j + 4 <= columns && k + 4 <= depth && are_four_in_a_row(at)) {
                __builtin_prefetch(b + at[0] + smaller(j + 4 + k / 4 % 4, columns - 1) * step);
                transpose_four(b + at[0] + j * step, step, to + k * TILE_COLUMNS, TILE_COLUMNS);
                k += 4;
            } else {
                for (int i = 0; i < 4; i++) to[k * TILE_COLUMNS + i] = j + i < columns ? b[at[0] + (j + i) * step] : 0;
                k++;
            }
        }
    }
}

typedef uint32_t FourWords __attribute__((vector_size(16)));

/* Copy 8 adjacent numbers of each of 4 columns into 8 rows of a panel. They are transposed in pairs. */
INLINE void transpose_bfloat16(const uint16_t *from, Size step, float *to) {
    Four pairs[4];
    FourWords rows[4];
    for (int i = 0; i < 4; i++) memcpy(pairs + i, from + i * step, sizeof *pairs);
    transpose_four((float *)pairs, 4, (float *)rows, 4);
    int low = __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__; /* which of a pair is in the low bits */
    for (int i = 0; i < 4; i++) {
        *(Four *)(to + (2 * i + low) * TILE_COLUMNS) = (Four)(rows[i] << 16);
        *(Four *)(to + (2 * i + 1 - low) * TILE_COLUMNS) = (Four)(rows[i] & 0xFFFF0000u);
    }
}

/* Do what pack_panels does, for a b of bfloat16. */
static void pack_bfloat16(const uint16_t *b, const Size *offsets, Size depth, Size step, Size columns, float *panels) {
    if (step == 1) {
        for (Size k = 0; k < depth; k++) {
            const uint16_t *from = b + offsets[k], *later = b + offsets[smaller(k + 8, depth - 1)];
            float *to = panels + k * TILE_COLUMNS;
            Size j = 0;
            for (; j + TILE_COLUMNS <= columns; j += TILE_COLUMNS, to += panel_size(depth)) {
                for (int i = 0; i < TILE_COLUMNS; i += CACHE_LINE / sizeof *b) __builtin_prefetch(later + j + i);
                for (int i = 0; i < TILE_COLUMNS; i += LANES) store(to + i, load_bfloat16(from + j + i, LANES), LANES);
            }
            FOR_VECTORS(i, n, columns - j, { store(to + i, load_bfloat16(from + j + i, n), LANES); });
        }
        return;
    }
    Size adjacent = adjacent_run(offsets, depth), j = 0;
#if LANES == 16
    for (; adjacent == depth && depth >= 32 && j + 16 <= columns; j += 16)
        pack_sixteen_of_bfloat16(b + offsets[0] + j * step, depth, step, panels + column_in_panels(j, depth));
#endif
    for (; j < round_up(columns, LANES); j += 4) {
        float *to = panels + column_in_panels(j, depth);
        Size k = 0;
        for (; j + 4 <= columns && k + 8 <= adjacent; k += 8) {
            __builtin_prefetch(b + offsets[k] + smaller(j + 8 + k / 8 % 4, columns - 1) * step);
            transpose_bfloat16(b + offsets[k] + j * step, step, to + k * TILE_COLUMNS);
        }
        for (; k < depth; k++)
            for (int i = 0; i < 4; i++)
                to[k * TILE_COLUMNS + i] =
                    j + i < columns ? float_of((uint32_t)b[offsets[k] + (j + i) * step] << 16) : 0;
    }
}

/* Pack a block of an array of float32 or bfloat16, whose offsets count from its number `base`. */
static void pack_panels_of(const Argument *b, Size base, const Size *offsets, Size depth, Size step, Size columns,
                           float *panels) {
    if (b->type == BFLOAT16) {
        pack_bfloat16(b->halves + base, offsets, depth, step, columns, panels);
    } else {
        pack_panels(b->floats + base, offsets, depth, step, columns, panels);
    }
}

/* Copy four numbers of each of the six rows of a strip, column after column. */
INLINE void transpose_strip(const float *a, const Size *rows, float *strip) {
    Four low[3], high[3], *to = (Four *)strip;
    for (int i = 0; i < 3; i++) {
        Four even = *(Four *)(a + rows[2 * i]), odd = *(Four *)(a + rows[2 * i + 1]);
        low[i] = SHUFFLE(even, odd, 0, 4, 1, 5);
        high[i] = SHUFFLE(even, odd, 2, 6, 3, 7);
    }
    to[0] = SHUFFLE(low[0], low[1], 0, 1, 4, 5);
    to[1] = SHUFFLE(low[2], low[0], 0, 1, 6, 7);
    to[2] = SHUFFLE(low[1], low[2], 2, 3, 6, 7);
    to[3] = SHUFFLE(high[0], high[1], 0, 1, 4, 5);
    to[4] = SHUFFLE(high[2], high[0], 0, 1, 6, 7);
    to[5] = SHUFFLE(high[1], high[2], 2, 3, 6, 7);
}

/* Copy a[rows[i] + offsets[k]] into strips of depth x TILE_ROWS. */
static void pack_strips(const float *a, const Size *rows, Size count, const Size *offsets, Size depth, float *strips) {
    bool in_fours = true;
    for (Size k = 0; in_fours && k + 4 <= depth; k += 4) in_fours = are_four_in_a_row(offsets + k);
    for (Size first = 0, run; first < count; first += run, strips += run * depth) {
        run = adjacent_run(rows + first, count - first);
        run -= run % TILE_ROWS; /* whole strips whose rows are adjacent */
        for (Size k = 0; k < depth && run; k++) {
            const float *from = a + rows[first] + offsets[k], *end = from + run;
            const float *later = a + rows[first] + offsets[smaller(k + 8, depth - 1)];
            for (Size i = 0; i < run; i += CACHE_LINE / sizeof(float)) __builtin_prefetch(later + i);
            __builtin_prefetch(later + run - 1);
            for (float *to = strips + k * TILE_ROWS; from < end; from += TILE_ROWS, to += depth * TILE_ROWS)
                memcpy(to, from, TILE_ROWS * sizeof(float));
        }
        if (run) continue;
        run = smaller(TILE_ROWS, count - first);
        Size done = in_fours && run == TILE_ROWS ? depth - depth % 4 : 0;
        for (Size k = 0; k < done; k += 4) transpose_strip(a + offsets[k], rows + first, strips + k * TILE_ROWS);
        for (Size i = 0; i < run; i++)
            for (Size k = done; k < depth; k++) strips[k * TILE_ROWS + i] = a[rows[first + i] + offsets[k]];
    }
}

/* Copy a[outer[i] + inner[j]] of bfloat16 to to[i * step + j]. */
static void widen_block(const uint16_t *a, const Size *outer, Size outers, const Size *inner, Size inners, float *to,
                        Size step) {
    for (Size first = 0, run; first < inners; first += run) {
        run = adjacent_run(inner + first, inners - first);
        for (Size i = 0; i < outers; i++) widen_bfloat16(a + outer[i] + inner[first], run, to + i * step + first);
    }
}
