/* Sums and factors for each column of a matrix: batch norm (mpitrain/ops/batch_norm.py), and the gradient of a bias. */

/* Sums of columns that tasks compute side by side, each into its own part. */
typedef struct {
    const void *given;
    Size grain, tasks, width; /* width: sums of a part */
    float *parts;
} PartialSums;

INLINE float *part_of(const PartialSums *job, Size start) {
    return job->parts + start / job->grain * round_up(job->width, CACHE_LINE / sizeof(float));
}

/* Run `work` on all rows; it adds to its part_of(). Then write the totals of the parts into `sums`, float64. */
static const char *sum_with_scratch(Work *work, const void *given, Size rows, Size grain, const Argument *sums,
                                    size_t scratch) {
    PartialSums job = {given, grain, divide_up(rows, grain), sums->size};
    job.parts = calloc(job.tasks * (job.width + CACHE_LINE) + 1, sizeof(float));
    if (!job.parts) return OUT_OF_MEMORY;
    const char *fault = run_tasks(work, &job, rows, grain, scratch);
    for (Size j = 0; j < job.width; j++) sums->doubles[j] = 0;
    for (Size start = 0; start < rows; start += grain) {
        const float *part = part_of(&job, start);
        for (Size j = 0; j < job.width; j++) sums->doubles[j] += part[j];
    }
    free(job.parts);
    return fault;
}

static const char *sum_over_rows(Work *work, const void *given, Size rows, Size grain, const Argument *sums) {
    return sum_with_scratch(work, given, rows, grain, sums, 0);
}

/* Without `centre`: the sums of x. With it: the sums of d = x - centre and of d * d, or of dy and of dy * d. */
typedef struct {
    Argument x, centre, dy, sums;
} ColumnSums;

INLINE void sum_rows(bool half, const void *x, const float *centre, const void *dy, Size rows, Size width,
                     float *sums) {
    FOR_VECTORS(j, n, width, {
        Vector first = {0}, second = {0}, middle = centre ? load(centre + j, n) : splat(0);
        for (Size at = j; at < rows * width; at += width) {
            Vector deviation = load_as(half, x, at, n) - middle, factor = dy ? load_as(half, dy, at, n) : deviation;
            if (half) __builtin_prefetch((const void *)((uintptr_t)x + 2 * (at + rows * width)));
            if (half && dy) __builtin_prefetch((const void *)((uintptr_t)dy + 2 * (at + rows * width)));
            first += factor;
            second = multiply_add(factor, deviation, second);
        }
        store(sums + j, load(sums + j, n) + first, n);
        if (centre) store(sums + width + j, load(sums + width + j, n) + second, n);
    });
}

/* Rows that are shorter than a vector are taken LANES at a time, as one row. Write `count` vectors for such a row. */
static void repeat_columns(const float *vectors, Size count, Size width, float *repeated) {
    for (Size i = 0; i < count * LANES; i++)
        memcpy(repeated + i * width, vectors + i / LANES * width, width * sizeof(float));
}

INLINE void add_long_rows(bool half, const char *x, const float *centre, const char *dy, Size row, Size rows,
                          Size width, float *sums) {
    Size at_once = width <= 64 && half ? 32 : 8; /* rows that are summed in registers */
    for (; row < rows; row += at_once) {
        Size count = smaller(at_once, rows - row), at = row * width * (half ? 2 : 4);
        if (!centre) {
            sum_rows(half, x + at, NULL, NULL, count, width, sums);
        } else if (!dy) {
            sum_rows(half, x + at, centre, NULL, count, width, sums);
        } else {
            sum_rows(half, x + at, centre, dy + at, count, width, sums);
        }
    }
}

/* Add to the `sums` of the columns. x and dy are bfloat16 if `half`. */
static void add_rows(bool half, const void *x, const float *centre, const void *dy, Size rows, Size width,
                     float *sums) {
    Size row = 0;
    if (width && width < LANES && rows >= 4 * LANES) {
        float centres[LANES * LANES], wide[2 * LANES * LANES] = {0};
        if (centre) repeat_columns(centre, 1, width, centres);
        add_rows(half, x, centre ? centres : NULL, dy, rows / LANES, LANES * width, wide);
        for (Size i = 0; i < (centre ? 2 : 1) * LANES; i++)
            for (Size j = 0; j < width; j++) sums[i / LANES * width + j] += wide[i * width + j];
        row = rows - rows % LANES;
    }
    half ? add_long_rows(true, x, centre, dy, row, rows, width, sums)
         : add_long_rows(false, x, centre, dy, row, rows, width, sums);
}

static void column_sums_work(const void *job, Size start, Size stop, void *scratch) {
    const ColumnSums *p = ((const PartialSums *)job)->given;
    Size width = p->x.shape[1], at = start * width;
    const void *dy = p->dy.data ? number_at(&p->dy, at) : NULL;
    add_rows(p->x.type == BFLOAT16, number_at(&p->x, at), p->centre.floats, dy, stop - start, width,
             part_of(job, start));
}

static const char *column_sums(const void *arguments) {
    const ColumnSums *p = arguments;
    Size rows = p->x.shape[0], width = p->x.shape[1];
    if (p->sums.shape[0] != (p->centre.floats ? 2 : 1)) return "expected two rows of sums with a centre, else one";
    return sum_over_rows(column_sums_work, p, rows, grain_of_sums(rows, width), &p->sums);
}

static const Kernel COLUMN_SUMS = {"column_sums",
                                   column_sums,
                                   {{"x", FLOATS | CUT, "rw"},
                                    {"centre", FLOAT32 | OPTIONAL, "w"},
                                    {"dy", FLOATS | CUT | OPTIONAL, "rw"},
                                    {"sums", FLOAT64 | SUMMED_UP | WRITTEN, "sw"}},
                                   in_pieces_unless_bfloat16};

/* out = factors[0] + factors[1] * x, and + factors[2] * dy if there is one. */
typedef struct {
    Argument x, dy, factors, out;
} ScaleColumns;

INLINE void scale_long_rows(bool half, const void *x, const void *dy, const float *factors, Size row, Size rows,
                            Size width, void *out) {
    for (Size at = row * width; at < rows * width; at += width) {
        FOR_VECTORS(j, n, width, {
            Vector sum = load_as(half, x, at + j, n) * load(factors + width + j, n) + load(factors + j, n);
            if (dy) sum += load_as(half, dy, at + j, n) * load(factors + 2 * width + j, n);
            store_as(half, out, at + j, sum, n);
        });
    }
}

/* x, dy and out are bfloat16 if `half`. */
static void scale_rows(bool half, const void *x, const void *dy, const float *factors, Size rows, Size width,
                       void *out) {
    Size row = 0;
    if (width && width < LANES && rows >= 4 * LANES) {
        float repeated[3 * LANES * LANES];
        repeat_columns(factors, dy ? 3 : 2, width, repeated);
        scale_rows(half, x, dy, repeated, rows / LANES, LANES * width, out);
        row = rows - rows % LANES;
    }
    half ? scale_long_rows(true, x, dy, factors, row, rows, width, out)
         : scale_long_rows(false, x, dy, factors, row, rows, width, out);
}

static void scale_columns_work(const void *job, Size start, Size stop, void *scratch) {
    const ScaleColumns *p = job;
    Size width = p->x.shape[1], at = start * width;
    const void *dy = p->dy.data ? number_at(&p->dy, at) : NULL;
    scale_rows(p->x.type == BFLOAT16, number_at(&p->x, at), dy, p->factors.floats, stop - start, width,
               number_at(&p->out, at));
}

static const char *scale_columns(const void *arguments) {
    const ScaleColumns *p = arguments;
    if (p->factors.shape[0] != (p->dy.floats ? 3 : 2)) return "expected three rows of factors with dy, else two";
    return run_tasks(scale_columns_work, p, p->x.shape[0], grain_of(p->x.shape[1]), 0);
}

static const Kernel SCALE_COLUMNS = {"scale_columns",
                                     scale_columns,
                                     {{"x", FLOATS | CUT, "rw"},
                                      {"dy", FLOATS | CUT | OPTIONAL, "rw"},
                                      {"factors", FLOAT32, "fw"},
                                      {"out", FLOATS | CUT | WRITTEN, "rw"}},
                                     in_pieces_unless_bfloat16};
