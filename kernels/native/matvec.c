/* A matrix times a vector, in one pass over the matrix: the tile would copy it first, and take three times as long.
   Called by mpitrain/ops/matmul.py. */

typedef struct {
    Argument matrix, vector, out;
} Matvec;

/* out = matrix @ vector */
INLINE void dot_rows(bool half, const Matvec *p, Size start, Size stop) {
    Size width = p->vector.size;
    const float *vector = p->vector.floats;
    for (Size row = start; row < stop; row++) {
        const void *x = number_at(&p->matrix, row * width);
        Vector sum = {0}, other = {0};
        FOR_VECTORS(j, n, width, { /* two sums in turn: each waits for its last addition */
                                   Vector next = multiply_add(load_as(half, x, j, n), load(vector + j, n), other);
                                   other = sum;
                                   sum = next;
        });
        p->out.doubles[row] = sum_of_lanes(sum + other);
    }
}

static void row_dots_work(const void *job, Size start, Size stop, void *scratch) {
    const Matvec *p = job;
    BY_TYPE(p->matrix, dot_rows, p, start, stop);
}

static const char *row_dots(const void *arguments) {
    const Matvec *p = arguments;
    return run_tasks(row_dots_work, p, p->out.size, grain_of(p->vector.size), 0);
}

static const Kernel ROW_DOTS = {
    "row_dots", row_dots, {{"matrix", FACTORS, "rw"}, {"vector", FLOAT32, "w"}, {"out", FLOAT64 | WRITTEN, "r"}}};

/* out = vector @ matrix */
static void column_dots_work(const void *job, Size start, Size stop, void *scratch) {
    const Matvec *p = ((const PartialSums *)job)->given;
    Size width = p->out.size;
    float *sums = part_of(job, start);
    bool half = p->matrix.type == BFLOAT16;
    for (Size row = start; row < stop; row++) {
        const void *x = number_at(&p->matrix, row * width);
        Vector factor = splat(p->vector.floats[row]);
        FOR_VECTORS(j, n, width,
                    { store(sums + j, multiply_add(load_as(half, x, j, n), factor, load(sums + j, n)), n); });
    }
}

static const char *column_dots(const void *arguments) {
    const Matvec *p = arguments;
    return sum_over_rows(column_dots_work, p, p->vector.size, grain_of_sums(p->vector.size, p->out.size), &p->out);
}

static const Kernel COLUMN_DOTS = {
    "column_dots", column_dots, {{"matrix", FACTORS, "rw"}, {"vector", FLOAT32, "r"}, {"out", FLOAT64 | WRITTEN, "w"}}};
