/* The sum of the squares of a vector, in the order that mpitrain/ops/norm.py defines, and so with the same bits. */

enum { NORM_TILE = 1 << 16, NORM_COLUMNS = 256 };
enum { PIECE = 4 * NORM_COLUMNS }; /* elements that are widened at a time */

/* Add the squares of whole rows, or of a tile's last numbers, to their columns. In float64 the squares are exact. */
static void add_squares(const float *x, Size count, double *restrict sums) {
    for (Size first = 0; first < count; first += NORM_COLUMNS) {
        const float *row = x + first;
        for (int j = 0; j < NORM_COLUMNS; j += 16) prefetch_beyond(row + j, 512);
        for (Size j = 0; j < smaller(NORM_COLUMNS, count - first); j++) sums[j] += (double)row[j] * row[j];
    }
}

static double fold_columns(double *sums) {
    for (int half = NORM_COLUMNS / 2; half; half /= 2)
        for (int j = 0; j < half; j++) sums[j] += sums[j + half];
    return sums[0];
}

typedef struct {
    Argument vector, sums;
} SumOfSquares;

static void sum_of_squares_work(const void *job, Size start, Size stop, void *scratch) {
    const SumOfSquares *p = job;
    double sums[NORM_COLUMNS] = {0};
    float buffer[NORM_COLUMNS];
    bool half = p->vector.type & HALVES;
    for (Size at = start, count; at < stop; at += count) {
        count = smaller(half ? NORM_COLUMNS : PIECE, stop - at);
        for (int j = 0; half && j < NORM_COLUMNS / 2; j += 16) prefetch_beyond(number_at(&p->vector, at), 512 + j);
        add_squares(widen(&p->vector, at, count, buffer), count, sums);
    }
    p->sums.doubles[start / NORM_TILE] = fold_columns(sums);
}

static const char *sum_of_squares(const void *arguments) {
    const SumOfSquares *p = arguments;
    if (p->sums.size != divide_up(p->vector.size, NORM_TILE)) return "expected a sum for each tile";
    return run_tasks(sum_of_squares_work, p, p->vector.size, NORM_TILE, 0);
}

static const Kernel SUM_OF_SQUARES = {
    "sum_of_squares", sum_of_squares, {{"vector", FLOAT32 | HALVES, "n"}, {"sums", FLOAT64 | WRITTEN, "t"}}};

/* The squares of a vector as whole numbers, summed by exponent. Defined by `square_bins` in mpitrain/ops/norm.py. */

enum {
    EXPONENTS = 256,
    TABLES = 4
}; /* neighbours often have one exponent: in one table they would wait for each other */

typedef struct {
    Argument vector, bins;
} SquareBins;

static void square_bins_work(const void *job, Size start, Size stop, void *scratch) {
    const SquareBins *p = job;
    int64_t tables[TABLES][EXPONENTS] = {{0}}, *bins = p->bins.integers + start / NORM_TILE * EXPONENTS;
    float buffer[PIECE];
    uint32_t squares[PIECE], exponents[PIECE];
    for (Size at = start; at < stop; at += PIECE) {
        Size count = smaller(PIECE, stop - at);
        const float *x = widen(&p->vector, at, count, buffer);
        for (Size j = 0; j < count; j++) {
            uint32_t bits;
            memcpy(&bits, x + j, sizeof bits);
            exponents[j] = bits >> 23 & 0xFF;
            uint32_t mantissa = (bits & 0x7FFFFF) | (exponents[j] ? 0x800000 : 0);
            squares[j] = (uint64_t)mantissa * mantissa >> 20;
        }
#pragma GCC unroll 4
        for (Size j = 0; j < count; j++) tables[j & (TABLES - 1)][exponents[j]] += squares[j];
    }
    for (int e = 0; e < EXPONENTS; e++) bins[e] = tables[0][e] + tables[1][e] + tables[2][e] + tables[3][e];
}

static const char *square_bins(const void *arguments) {
    const SquareBins *p = arguments;
    if (p->bins.size != divide_up(p->vector.size, NORM_TILE) * EXPONENTS) return "expected 256 bins for each tile";
    return run_tasks(square_bins_work, p, p->vector.size, NORM_TILE, 0);
}

static const Kernel SQUARE_BINS = {
    "square_bins", square_bins, {{"vector", FLOAT32 | HALVES, "n"}, {"bins", INT64 | WRITTEN, "b"}}};
