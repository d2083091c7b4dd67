/* The one register tile. Products, convolutions and attention are loops around it.

   It holds TILE_ROWS x TILE_COLUMNS sums in registers. For each k it loads a row of b as vectors, and multiplies it by
   one number of each row of a:

       c[i][j] = sum over k of a[i][offsets[k]] * b[k][j]

   So a may lie anywhere: its rows are pointers and its columns a table. That is how a convolution reads the windows of
   an image where they are. A sum runs in the order of k, so its bits do not depend on the tile's size or place. */

enum { TILE_ROWS = 6, TILE_COLUMNS = TILE_VECTORS * LANES };

/* A few rows of a product, and any number of columns. */
typedef struct {
    int rows; /* at most TILE_ROWS */
    Size depth, columns;
    const float *a[TILE_ROWS];
    const Size *offsets;
    bool packed;    /* a[i][offsets[k]] is a[0][k * TILE_ROWS + i] */
    const float *b; /* panels of TILE_COLUMNS columns; the last may be read to the end of a vector */
    Size panel_step;
    float *c[TILE_ROWS];
    bool add;          /* to what c holds */
    const float *bias; /* added to each row, or NULL; it may be read like b */
    bool unfused;      /* round each product: the same bits on every path */
    Ahead *ahead;
} Strip;

/* Return multiply_add(a, b, sum), in the register of the sum. Left to choose, gcc spills sums in an unrolled loop. */
INLINE Vector accumulate(Vector a, Vector b, Vector sum) {
#if defined(__x86_64__) && defined(FUSED_MULTIPLY_ADD)
    __asm__("vfmadd231ps %2, %1, %0" : "+v"(sum) : "v"(a), "v"(b));
    return sum;
#else
    return multiply_add(a, b, sum);
#endif
}

INLINE void tile_step(Vector sums[TILE_ROWS][TILE_VECTORS], const float *a[TILE_ROWS], Size offset, const float *b,
                      int rows, int vectors, bool fused) {
    Vector row[TILE_VECTORS];
#pragma GCC unroll 4
    for (int j = 0; j < vectors; j++) row[j] = load(b + j * LANES, LANES);
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        Vector number = splat(a[i][offset]);
#pragma GCC unroll 4
        for (int j = 0; j < vectors; j++)
            sums[i][j] = fused ? accumulate(number, row[j], sums[i][j]) : number * row[j] + sums[i][j];
    }
}

/* Whether a tile may fuse a product with its sum. A PACKED one does, and needs no table to find its a. */
enum { FUSED, UNFUSED, PACKED };

/* `rows`, `vectors` and `kind` are constants wherever this is called, so that the sums stay in registers. */
INLINE void tile(const Strip *strip, Size column, const float *b, float *const *c, int rows, int vectors, int kind) {
    Vector sums[TILE_ROWS][TILE_VECTORS];
    bool fused = kind != UNFUSED;
    const float *a[TILE_ROWS];
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        a[i] = kind == PACKED ? strip->a[0] + i : strip->a[i];
        __builtin_prefetch(c[i] + vectors * LANES - 1, 1);
        if (sizeof(Vector) == CACHE_LINE) /* then a row of the tile has several lines */
            for (int j = 0; j < vectors; j++) __builtin_prefetch(c[i] + j * LANES, 0, 2);
#pragma GCC unroll 4
        for (int j = 0; j < vectors; j++) sums[i][j] = splat(0);
    }
    const Size *offsets = strip->offsets;
    Size depth = strip->depth, k = 0;
    Ahead *ahead = strip->ahead;
    Size pairs = smaller(smaller(ahead->pairs, (ahead->count - ahead->next) / 2), depth / 4);
    const uintptr_t *line = ahead->lines + ahead->next, *last_line = line + 2 * pairs;
    ahead->next += 2 * pairs;
#pragma GCC unroll 1
    for (Size stop = depth - depth % 4; k < stop; k += 4) {
        if (line < last_line) {
            __builtin_prefetch((const void *)*line++, 0, 2);
            if (8 * pairs > depth) __builtin_prefetch((const void *)*line++, 0, 2);
        }
#pragma GCC unroll 4
        for (int step = 0; step < 4; step++, b += TILE_COLUMNS)
            tile_step(sums, a, kind == PACKED ? (k + step) * TILE_ROWS : offsets[k + step], b, rows, vectors, fused);
    }
#pragma GCC unroll 1
    for (; k < depth; k++, b += TILE_COLUMNS)
        tile_step(sums, a, kind == PACKED ? k * TILE_ROWS : offsets[k], b, rows, vectors, fused);
    if (strip->bias) {
#pragma GCC unroll 4
        for (int j = 0; j < vectors; j++) {
            Vector bias = load(strip->bias + column + j * LANES, LANES);
#pragma GCC unroll 6
            for (int i = 0; i < rows; i++) sums[i][j] += bias;
        }
    }
    bool add = strip->add;
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        float *to = c[i];
#pragma GCC unroll 4
        for (int j = 0; j < vectors; j++, to += LANES)
            store(to, add ? load(to, LANES) + sums[i][j] : sums[i][j], LANES);
    }
}

typedef void Tile(const Strip *strip, Size column, const float *b, float *const *c);

#define DEFINE_TILE(rows, vectors, kind)                                                                               \
    static void tile_##rows##_##vectors##_##kind(const Strip *strip, Size column, const float *b, float *const *c) {   \
        tile(strip, column, b, c, rows, smaller(vectors, TILE_VECTORS), kind);                                         \
    }
#define NAME_TILE(rows, vectors, kind) tile_##rows##_##vectors##_##kind,
#if TILE_VECTORS == 2
#define EACH_WIDTH(apply, rows, kind) apply(rows, 1, kind) apply(rows, 2, kind)
#else
#define EACH_WIDTH(apply, rows, kind)                                                                                  \
    apply(rows, 1, kind) apply(rows, 2, kind) apply(rows, 3, kind) apply(rows, 4, kind)
#endif
#define EACH_TILE(apply)                                                                                               \
    EACH_WIDTH(apply, 2, FUSED)                                                                                        \
    EACH_WIDTH(apply, 4, FUSED) EACH_WIDTH(apply, 6, FUSED) EACH_WIDTH(apply, 6, UNFUSED) EACH_WIDTH(apply, 6, PACKED)

EACH_TILE(DEFINE_TILE)
static Tile *const TILES[] = {EACH_TILE(NAME_TILE)};

INLINE void copy_row(float *to, const Vector *from, Size count) {
#ifdef STORE_FIRST
    for (Size j = 0; j < count; j += LANES) STORE_FIRST(to + j, *from++, count - j);
#else
    memcpy(to, from, count * sizeof(float));
#endif
}

/* Compute a strip, tile by tile. What a tile has beyond the strip's rows and columns goes to a spare place. */
static void multiply_strip(Strip *strip) {
    Vector spare[TILE_ROWS][TILE_VECTORS];
    int rows = strip->rows;
    Tile *const *tiles = TILES + TILE_VECTORS * (strip->unfused                       ? 3
                                                 : strip->packed && rows == TILE_ROWS ? 4
                                                                                      : (rows - 1) / 2);
    for (int i = rows; i < TILE_ROWS; i++) strip->a[i] = strip->a[0];
    const float *b = strip->b;
    if (rows == TILE_ROWS && strip->columns && strip->columns <= TILE_COLUMNS && strip->columns % LANES == 0) {
        tiles[strip->columns / LANES - 1](strip, 0, b, strip->c); /* a narrow layer would feel the loops below */
        return;
    }
    for (Size column = 0; column < strip->columns; column += TILE_COLUMNS, b += strip->panel_step) {
        Size columns = smaller(TILE_COLUMNS, strip->columns - column);
        bool ragged = columns % LANES;
        float *c[TILE_ROWS];
        for (int i = 0; i < TILE_ROWS; i++) {
            c[i] = i < rows && !ragged ? strip->c[i] + column : (float *)spare[i];
            if (!strip->add || (i < rows && !ragged)) continue;
            memset(spare[i], 0, sizeof spare[i]);
            if (i < rows) memcpy(spare[i], strip->c[i] + column, columns * sizeof(float));
        }
        tiles[(columns - 1) / LANES](strip, column, b, c);
        for (int i = 0; ragged && i < rows; i++) copy_row(strip->c[i] + column, spare[i], columns);
    }
}

INLINE Size panel_size(Size depth) { return depth * TILE_COLUMNS; }

/* A matrix in panels, as pack_panels leaves it. */
typedef struct {
    float *numbers;
    Size rows;
} Panels;

/* A matrix as the tile reads its a: number (i, k) is at i * row_step + offsets[k]. */
typedef struct {
    const float *numbers;
    Size row_step;
    const Size *offsets;
} Indexed;

/* c = a b, or c += a b; a is rows x depth, and b is depth x columns. */
static void multiply(Indexed a, Size rows, Size depth, Panels b, Size columns, float *c, Size c_step, bool add,
                     Ahead *ahead) {
    enum { AT_ONCE = 256 }; /* rows of b, which stay in the cache for all strips */
    Strip strip = {.columns = columns, .panel_step = panel_size(b.rows), .ahead = ahead};
    for (Size k = 0; k < depth; k += AT_ONCE) {
        strip.depth = smaller(AT_ONCE, depth - k);
        strip.offsets = a.offsets + k;
        strip.b = b.numbers + k * TILE_COLUMNS;
        strip.add = add || k > 0;
        for (Size row = 0; row < rows; row += TILE_ROWS) {
            strip.rows = smaller(TILE_ROWS, rows - row);
            for (int i = 0; i < strip.rows; i++) {
                strip.a[i] = a.numbers + (row + i) * a.row_step;
                strip.c[i] = c + (row + i) * c_step;
            }
            multiply_strip(&strip);
        }
    }
}

/* to = the sum of `parts` rows that lie `step` apart, in their order; or to += that. */
static void add_parts(const float *from, Size parts, Size step, Size count, float *to, bool add) {
    FOR_VECTORS(j, n, count, {
        Vector sum = add ? load(to + j, n) : splat(0);
        for (Size part = 0; part < parts; part++) sum += load(from + part * step + j, n);
        store(to + j, sum, n);
    });
}
