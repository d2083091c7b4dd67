/* The tiles for bfloat16 on AMX and on AVX-512 BF16, and the packing that both share. bfloat16.h has the layout.

   setup.py defines WITHOUT_TILES if the compiler or the assembler lacks these instructions. */
#define _DEFAULT_SOURCE

#include "bfloat16.h"

#if defined(PLAIN_INSTRUCTIONS) || (defined(__x86_64__) && defined(__linux__) && !defined(WITHOUT_TILES))

#ifndef PLAIN_INSTRUCTIONS
#include <cpuid.h>
#include <immintrin.h>
#include <sys/syscall.h>
#include <unistd.h>
#define TARGET "avx512f,avx512bw,avx512dq,avx512vl,avx512bf16,amx-tile,amx-bf16,avx2,fma"
#define FUSED_MULTIPLY_ADD _mm512_fmadd_ps
#define FIRST_LANES(n) ((1u << larger(0, smaller(n, LANES))) - 1)
#define LOAD_FIRST(from, n) _mm512_maskz_loadu_ps(FIRST_LANES(n), from)
#define STORE_FIRST(to, x, n) _mm512_mask_storeu_ps(to, FIRST_LANES(n), x)
#endif

#if defined(TARGET) && defined(__clang__)
PRAGMA(clang attribute push(__attribute__((target(TARGET))), apply_to = function))
#elif defined(TARGET)
PRAGMA(GCC push_options)
PRAGMA(GCC target(TARGET))
#endif

#define LANES 16
#include "vector.h"

#include "activations.h"
#include "bfloat16_instructions.h"
#include "square.h"

/* Packing. It reads 32 numbers at a time, along the depth or across the lines, wherever they are adjacent. */

/* Where up to 32 numbers lie: number i of those that mask r names is at starts[r] + i. */
typedef struct {
    int count;
    uint32_t masks[32];
    Size starts[32];
} Stretches;

INLINE bool are_adjacent(const Size *offsets, Size count) {
    Size differences = 0;
    for (Size i = 0; i < count; i++) differences |= offsets[i] - i - offsets[0];
    return !differences;
}

INLINE void find_stretches(const Size *offsets, Size count, bool adjacent, Stretches *found) {
    count = smaller(count, 32);
    found->count = 0;
    adjacent = adjacent || are_adjacent(offsets, count);
    for (Size first = 0, end; first < count; first = end) {
        for (end = adjacent ? count : first + 1; end < count && offsets[end] == offsets[end - 1] + 1;) end++;
        found->masks[found->count] = (UINT64_C(1) << end) - (UINT64_C(1) << first);
        found->starts[found->count++] = offsets[first] - first;
    }
}

/* Return the numbers of some stretches, counted from `base`. The other lanes are 0. Prefetch `ahead` numbers on. */
INLINE Run load_run(const void *numbers, int type, Size base, const Stretches *stretches, int count, Size ahead) {
    Run halves = {0};
    Vector first = {0}, second = {0};
    for (int i = 0; i < count; i++) {
        uintptr_t from = (uintptr_t)numbers + (base + stretches->starts[i]) * (type == BFLOAT16 ? 2 : 4);
        if (type == BFLOAT16) {
            if (ahead) __builtin_prefetch((const void *)(from + 2 * ahead));
            halves = load_halves(halves, stretches->masks[i], (const uint16_t *)from);
        } else {
            first = load_floats(first, stretches->masks[i], (const float *)from);
            second = load_floats(second, stretches->masks[i] >> 16, (const float *)(from + sizeof first));
        }
    }
    return type == BFLOAT16 ? halves : round_floats(first, second);
}

static __attribute__((noinline)) void transpose_in_place(uint32_t words[SQUARE][SQUARE]) {
    Vector square[SQUARE];
#pragma GCC unroll 16
    for (int i = 0; i < SQUARE; i++) memcpy(square + i, words[i], sizeof *square);
    transpose_square(square);
#pragma GCC unroll 16
    for (int i = 0; i < SQUARE; i++) memcpy(words[i], square + i, sizeof *square);
}

/* Fill a step in the left factor's layout, from `count` stretches of the depth. */
INLINE void fill_along(Lines from, int type, Size line, const Stretches *stretches, int count, PackedStep *to) {
    Size lines = smaller(from.lines - line, STEP_LINES);
    for (Size i = 0; i < lines; i++) {
        Run run = load_run(from.numbers, type, from.line_offsets[line + i], stretches, count, 2 * STEP_DEPTH);
        memcpy((Run *)to + i, &run, sizeof run);
    }
}

#define FOUR_PAIRS(i) i, 32 + i, i + 1, 33 + i, i + 2, 34 + i, i + 3, 35 + i
#define SIXTEEN_PAIRS(i) FOUR_PAIRS(i), FOUR_PAIRS(i + 4), FOUR_PAIRS(i + 8), FOUR_PAIRS(i + 12)
#ifdef __clang__
#define INTERLEAVED(even, odd, first) __builtin_shufflevector(even, odd, SIXTEEN_PAIRS(first))
#else
#define INTERLEAVED(even, odd, first) __builtin_shuffle(even, odd, (Run){SIXTEEN_PAIRS(first)})
#endif

/* Fill a step in the right factor's layout, from `count` stretches of its lines. */
INLINE void fill_across(Lines from, int type, Size k, const Stretches *stretches, int count, PackedStep *to) {
    for (int word = 0; word < SQUARE; word++, k += 2) {
        Run even = {0}, odd = {0};
        Size ahead = from.lines > STEP_LINES ? 2 * STEP_LINES : 0;
        if (k < from.depth) even = load_run(from.numbers, type, from.depth_offsets[k], stretches, count, ahead);
        if (k + 1 < from.depth) odd = load_run(from.numbers, type, from.depth_offsets[k + 1], stretches, count, ahead);
        Run first = INTERLEAVED(even, odd, 0), second = INTERLEAVED(even, odd, 16);
        memcpy(to->squares[0][word], &first, sizeof first);
        memcpy(to->squares[1][word], &second, sizeof second);
    }
}

INLINE void fill_step(Lines from, int type, bool along, Size line, Size k, const Stretches *stretches, int count,
                      PackedStep *to) {
    along ? fill_along(from, type, line, stretches, count, to) : fill_across(from, type, k, stretches, count, to);
}

static Packed pack(const Lines *given, bool is_right, PackedStep *packed) {
    Lines from = *given;
    bool along = from.depth > 1 && from.depth_offsets[1] == from.depth_offsets[0] + 1;
    bool adjacent = along ? are_adjacent(from.depth_offsets, from.depth) : are_adjacent(from.line_offsets, from.lines);
    Size steps = steps_in(from.depth), groups = divide_up(from.lines, STEP_LINES);
    for (Size outer = 0; outer < (along ? groups : steps); outer++) { /* in the order of memory */
        for (Size inner = 0; inner < (along ? steps : groups); inner++) {
            Size group = along ? outer : inner, step = along ? inner : outer;
            Size line = group * STEP_LINES, k = step * STEP_DEPTH;
            PackedStep *to = packed + group * steps + step;
            Stretches stretches;
            if (along) find_stretches(from.depth_offsets + k, from.depth - k, adjacent, &stretches);
            if (!along) find_stretches(from.line_offsets + line, from.lines - line, adjacent, &stretches);
            if (stretches.count > 1) {
                fill_step(from, from.type, along, line, k, &stretches, stretches.count, to);
            } else if (from.type == BFLOAT16) {
                fill_step(from, BFLOAT16, along, line, k, &stretches, 1, to);
            } else {
                fill_step(from, FLOAT32, along, line, k, &stretches, 1, to);
            }
            if (along != is_right) continue;
            transpose_in_place(to->squares[0]);
            if (line + SQUARE < from.lines) transpose_in_place(to->squares[1]);
        }
    }
    return (Packed){packed, steps};
}

/* Results. The sums of up to 32 x 32 of them wait in the first-level cache, and become results row by row. */

typedef struct {
    _Alignas(CACHE_LINE) float sums[STEP_LINES][STEP_LINES];
    Size row, column, rows, columns; /* their place in the product */
    Size done;                       /* rows */
} Waiting;

INLINE void wait_for_results(Waiting *waiting, const TileProduct *p, Size row, Size rows, Size column) {
    waiting->row = row;
    waiting->column = column;
    waiting->rows = smaller(rows, p->rows - row);
    waiting->columns = smaller(STEP_LINES, p->columns - column);
    waiting->done = 0;
}

/* Read `count` numbers of an array into two vectors. */
INLINE void load_results(const Argument *array, Size at, Size count, Vector *x) {
    if (array->type == BFLOAT16) {
        Run zeros = {0}, run = load_halves(zeros, (UINT64_C(1) << count) - 1, array->halves + at);
        x[0] = (Vector)INTERLEAVED(zeros, run, 0);
        x[1] = (Vector)INTERLEAVED(zeros, run, 16);
    } else {
        for (int j = 0; j < 2; j++) x[j] = load(array->floats + at + j * LANES, smaller(count - j * LANES, LANES));
    }
}

INLINE void store_results(bool half, void *numbers, Size at, Size count, const Vector *x) {
    if (half) {
        store_halves((uint16_t *)numbers + at, (UINT64_C(1) << count) - 1, round_floats(x[0], x[1]));
    } else {
        for (int j = 0; j < 2; j++) store((float *)numbers + at + j * LANES, x[j], smaller(count - j * LANES, LANES));
    }
}

/* `is_usual` says that the results are bfloat16, and are not added. */
INLINE void finish_by(int activation, bool is_usual, const Results *r, Waiting *waiting, Size end) {
    Size column = waiting->column, count = waiting->columns;
    const Size *offsets = r->offsets + waiting->row;
    bool half = is_usual || r->out->type == BFLOAT16;
    void *out = r->out->data, *slope = has_slope(activation) ? r->slope->data : NULL;
    Vector bias[2] = {0};
    if (r->bias) memcpy(bias, r->bias + column, sizeof bias);
    for (Size i = waiting->done; i < end; i++) {
        Vector z[2], old[2] = {0}, slopes[2] = {0};
        memcpy(z, waiting->sums[i], sizeof z);
        if (!is_usual && r->add) load_results(r->out, offsets[i] + column, count, old);
#pragma GCC unroll 2
        for (int j = 0; j < 2; j++)
            z[j] = activation_of((is_usual ? z[j] : z[j] + old[j]) + bias[j], activation, slopes + j);
        store_results(half, out, offsets[i] + column, count, z);
        if (slope)
            store_results(half, slope, r->slope_start + (waiting->row + i) * r->slope_step + column, count, slopes);
    }
    waiting->done = end;
}

/* Turn so many more rows of the sums into results. */
static __attribute__((noinline)) void finish(const Results *r, Waiting *waiting, Size rows) {
    Size end = smaller(waiting->done + rows, waiting->rows);
    int kind = r->out->type == BFLOAT16 && !r->add ? r->activation : -1;
    switch (kind) {
    case IDENTITY:
        return finish_by(IDENTITY, true, r, waiting, end);
    case RELU:
        return finish_by(RELU, true, r, waiting, end);
    case GELU:
        return finish_by(GELU, true, r, waiting, end);
    case GELU_EXACT:
        return finish_by(GELU_EXACT, true, r, waiting, end);
    default:
        return finish_by(r->activation, false, r, waiting, end);
    }
}

/* AVX-512 BF16. The sums of 8 rows and 2 vectors, or of 16 rows and one, stay in registers. */

INLINE void vector_tile(const TileProduct *p, Size row, Size column, int rows, int vectors, Waiting *waiting) {
    const PackedStep *a = p->left.first + row / STEP_LINES * p->left.steps;
    const PackedStep *b = p->right.first + column / STEP_LINES * p->right.steps;
    float *c = p->c + row * p->c_step + column;
    Vector sums[SQUARE];
#pragma GCC unroll 16
    for (int n = 0; n < SQUARE; n++)
        sums[n] = p->add ? load(c + n / vectors * p->c_step + n % vectors * LANES, LANES) : splat(0);
    for (Size left = divide_up(p->depth, 2); left > 0; left -= SQUARE, a++, b++) {
        const uint32_t(*lines)[SQUARE] = a->squares[row / SQUARE % 2] + row % SQUARE;
        prefetch_stripes(p->ahead, divide_up(p->ahead->pairs, 2)); /* four such tiles make a step */
#pragma GCC unroll 2
        for (Size word = 0; word < smaller(left, SQUARE); word++) {
            Words columns[2];
#pragma GCC unroll 2
            for (int j = 0; j < vectors; j++) memcpy(columns + j, b->squares[j][word], sizeof *columns);
#pragma GCC unroll 16
            for (int n = 0; n < SQUARE; n++)
                sums[n] = add_pair_products(sums[n], lines[n / vectors][word] + (Words){0}, columns[n % vectors]);
        }
    }
    float *to = p->results ? waiting->sums[0] : c;
    Size step = p->results ? STEP_LINES : p->c_step;
#pragma GCC unroll 16
    for (int n = 0; n < SQUARE; n++) store(to + n / vectors * step + n % vectors * LANES, sums[n], LANES);
    if (!p->results) return;
    wait_for_results(waiting, p, row, rows, column);
    finish(p->results, waiting, rows);
}

static void multiply_on_vectors(const TileProduct *p) {
    Waiting waiting;
    if (p->results && p->columns <= SQUARE)
        memset(waiting.sums, 0, sizeof waiting.sums / 2); /* no subnormal leftovers */
    for (Size first = 0; first < p->rows; first += STEP_LINES) {
        for (Size column = 0; column < p->columns; column += STEP_LINES) {
            Size end = smaller(first + STEP_LINES, p->rows);
            if (column + SQUARE < p->columns) {
                for (Size row = first; row < end; row += 8) vector_tile(p, row, column, 8, 2, &waiting);
            } else {
                for (Size row = first; row < end; row += 16) vector_tile(p, row, column, 16, 1, &waiting);
            }
        }
    }
}

/* AMX. Tiles 0 to 3 hold 2 x 2 squares of sums, 4 and 5 a step of the left factor, 6 and 7 one of the right. */

static void begin_amx(void) {
    static const TileShapes SHAPES = {1, .bytes = {64, 64, 64, 64, 64, 64, 64, 64},
                                      .rows = {16, 16, 16, 16, 16, 16, 16, 16}};
    shape_tiles(&SHAPES);
}

static void end_amx(void) { RELEASE_TILES(); }

/* gcc does not know that the tiles' instructions read and write memory. */
INLINE void order_memory(void) { __asm__ volatile("" ::: "memory"); }

/* A right factor of more steps than these is streamed, which leaves the first-level cache to the left one. */
enum { CACHED_STEPS = 8 };

#define FETCH_TILE(tile, streams, from, stride)                                                                        \
    do {                                                                                                               \
        if (streams) STREAM_TILE(tile, from, stride);                                                                  \
        if (!(streams)) LOAD_TILE(tile, from, stride);                                                                 \
    } while (0)

/* `tall` and `wide` say whether there is a second square of rows, and of columns. While the tiles multiply, the vector
   units finish the sums that are `waiting` from the call before. */
INLINE void amx_tile(const TileProduct *p, Size row, Size column, bool tall, bool wide, bool streams,
                     Waiting *waiting) {
    Size steps = steps_in(p->depth), row_step = p->left.row_step, lines = 2 * p->ahead->pairs;
    const char *a = (const char *)p->left.first +
                    (row_step ? row * row_step : row / STEP_LINES * p->left.steps * (Size)sizeof(PackedStep));
    Size a_stride = row_step ? row_step : CACHE_LINE, a_step = row_step ? CACHE_LINE : sizeof(PackedStep);
    const PackedStep *b = p->right.first + column / STEP_LINES * p->right.steps, *end = b + steps;
    float *c = p->c + row * p->c_step + column;
    Size step = p->c_step, rows_at_once = steps >= STEP_LINES ? 1 : steps >= 16 ? 2 : steps >= 8 ? 4 : 8;
    ZERO_TILE(0);
    ZERO_TILE(1);
    ZERO_TILE(2);
    ZERO_TILE(3);
    if (p->add) LOAD_TILE(0, c, 4 * step);
    if (p->add && wide) LOAD_TILE(1, c + SQUARE, 4 * step);
    if (p->add && tall) LOAD_TILE(2, c + SQUARE * step, 4 * step);
    if (p->add && tall && wide) LOAD_TILE(3, c + SQUARE * step + SQUARE, 4 * step);
    for (; b < end; a += a_step, b++) {
        LOAD_TILE(4, a, a_stride);
        FETCH_TILE(6, streams, b->squares[0], CACHE_LINE);
        MULTIPLY_TILES(0, 4, 6);
        if (wide) FETCH_TILE(7, streams, b->squares[1], CACHE_LINE);
        if (wide) MULTIPLY_TILES(1, 4, 7);
        if (tall) LOAD_TILE(5, a + SQUARE * a_stride, a_stride);
        if (tall) MULTIPLY_TILES(2, 5, 6);
        if (tall && wide) MULTIPLY_TILES(3, 5, 7);
        prefetch_stripes(p->ahead, lines);
        if (waiting->done < waiting->rows) finish(p->results, waiting, rows_at_once);
    }
    if (waiting->done < waiting->rows) finish(p->results, waiting, STEP_LINES);
    if (p->results) {
        c = waiting->sums[0];
        step = STEP_LINES;
        wait_for_results(waiting, p, row, STEP_LINES, column);
    }
    order_memory();
    STORE_TILE(0, c, 4 * step);
    if (wide) STORE_TILE(1, c + SQUARE, 4 * step);
    if (tall) STORE_TILE(2, c + SQUARE * step, 4 * step);
    if (tall && wide) STORE_TILE(3, c + SQUARE * step + SQUARE, 4 * step);
    order_memory();
}

static void multiply_on_amx(const TileProduct *p) {
    Waiting waiting;
    waiting.done = waiting.rows = 0;
    if (p->results && p->columns <= SQUARE) memset(waiting.sums, 0, sizeof waiting.sums); /* no subnormal leftovers */
    bool right_is_cached = packed_steps(p->columns, p->depth) <= CACHED_STEPS;
    order_memory();
    for (Size row = 0; row < p->rows; row += STEP_LINES) {
        for (Size column = 0; column < p->columns; column += STEP_LINES) {
            bool tall = row + SQUARE < p->rows, wide = column + SQUARE < p->columns;
            if (!tall || !wide || right_is_cached) {
                amx_tile(p, row, column, tall, wide, false, &waiting);
            } else {
                amx_tile(p, row, column, true, true, true, &waiting);
            }
        }
    }
    if (waiting.done < waiting.rows) finish(p->results, &waiting, STEP_LINES);
}

#if defined(TARGET) && defined(__clang__)
#pragma clang attribute pop
#elif defined(TARGET)
PRAGMA(GCC pop_options)
#endif

static void nothing(void) {}

/* Processors with AMX have a second-level cache of 2 MiB, and Zen 4 and 5 one of 1 MiB. */
const Tiles AMX_TILES = {"amx", 320 << 10, 1536, true, pack, multiply_on_amx, begin_amx, end_amx};
const Tiles VECTOR_TILES = {"avx512_bf16", 192 << 10, 768, false, pack, multiply_on_vectors, nothing, nothing};

#ifndef PLAIN_INSTRUCTIONS

const Tiles *const *available_tiles(void) {
    static const Tiles *const ALL[] = {&AMX_TILES, &VECTOR_TILES, NULL};
    enum { AVX512_BF16 = 1 << 5, AMX_BF16_AND_TILE = 1 << 22 | 1 << 24 };
    unsigned subleaves = 0, of_vectors = 0, of_amx = 0, unused;
    __get_cpuid_count(7, 0, &subleaves, &unused, &unused, &of_amx);
    if (subleaves) __get_cpuid_count(7, 1, &of_vectors, &unused, &unused, &unused);
    if (!(of_vectors & AVX512_BF16)) return ALL + 2;
    return (of_amx & AMX_BF16_AND_TILE) == AMX_BF16_AND_TILE ? ALL : ALL + 1;
}

/* On Intel's cores one VDPBF16PS takes as long as four multiply-adds of float32, and does the work of two. */
bool tiles_gain(const Tiles *tiles) { return tiles == &AMX_TILES || !__builtin_cpu_is("intel"); }

/* Linux refuses if it is older than 5.16, or if a thread has a signal stack that the tiles would overflow. */
bool request_tiles(const Tiles *tiles) {
    enum { REQUEST_PERMISSION = 0x1023, TILE_DATA = 18 };
    return tiles != &AMX_TILES || syscall(SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA) == 0;
}

#endif
#else

const Tiles *const *available_tiles(void) {
    static const Tiles *const NONE[] = {NULL};
    return NONE;
}

bool tiles_gain(const Tiles *tiles) { return false; }
bool request_tiles(const Tiles *tiles) { return false; }

#endif
