/* Sums and softmaxes of many short rows, where NumPy would start a loop for each. Defined in mpitrain/ops/rows.py.

   A row may be shorter than a vector. So the exponentials of many rows are taken together, as one run of numbers. */

INLINE float sum_of_row(const float *x, Size count) {
    enum { RUN = 1024 }; /* numbers that are summed in float32 */
    double total = 0;
    Size j = 0;
    while (j + LANES <= count) {
        Vector lanes = {0};
        for (Size end = smaller(j + RUN, count); j + LANES <= end; j += LANES) lanes += load(x + j, LANES);
        total += sum_of_lanes(lanes);
    }
    for (; j < count; j++) total += x[j];
    return total;
}

/* Return the largest number of a row, or 0 if all are -inf. */
INLINE float top_of_row(const float *x, Size count) {
    Size j = count < 2 * LANES ? 0 : count - count % LANES;
    float top = j ? largest_of(x, j) : -INFINITY;
    for (; j < count; j++) top = x[j] > top ? x[j] : top;
    return top == -INFINITY ? 0 : top;
}

INLINE void exponentiate(const float *x, Size count, float *y) {
    FOR_VECTORS(i, n, count, { store(y + i, exponential(load(x + i, n), UNDERFLOW_CUTOFF), n); });
}

/* out[o, i] = the sum over s of x[o, s, i] */
typedef struct {
    Argument x, out;
} MiddleSums;

static void middle_sums_work(const void *job, Size start, Size stop, void *scratch) {
    const MiddleSums *p = job;
    Size count = p->x.shape[1], inner = p->x.shape[2];
    for (Size outer = start; outer < stop; outer++) {
        const float *restrict x = p->x.floats + outer * count * inner;
        float *restrict out = p->out.floats + outer * inner;
        if (inner == 1) {
            *out = sum_of_row(x, count);
            continue;
        }
        for (Size i = 0; i < inner; i++) out[i] = 0;
        for (Size s = 0; s < count; s++)
            for (Size i = 0; i < inner; i++) out[i] += x[s * inner + i];
    }
}

static const char *middle_sums(const void *arguments) {
    const Size *shape = ((const MiddleSums *)arguments)->x.shape;
    return run_tasks(middle_sums_work, arguments, shape[0], grain_of(shape[1] * shape[2]), 0);
}

static const Kernel MIDDLE_SUMS = {
    "middle_sums", middle_sums, {{"x", FLOATS | CUT, "osi"}, {"out", FLOATS | CUT | WRITTEN, "oi"}}, in_pieces};

/* With `dy`, `x` is the result of the forward, and `out` gets the gradient of its input. */
typedef struct {
    Argument x, dy, out, is_log;
} Softmax;

INLINE Size rows_in_cache(Size width) { return larger(1, 2048 / larger(width, 1)); }

static void softmax_rows(const float *restrict x, Size rows, Size width, bool is_log, float *restrict y,
                         float *restrict powers) {
    for (Size at = 0; at < rows * width; at += width) {
        float top = top_of_row(x + at, width);
        for (Size j = at; j < at + width; j++) y[j] = x[j] - top;
    }
    exponentiate(y, rows * width, powers);
    for (Size at = 0; at < rows * width; at += width) {
        float sum = sum_of_row(powers + at, width);
        if (sum == 0) sum = 1;
        if (is_log) {
            float logarithm = logf(sum);
            for (Size j = at; j < at + width; j++) y[j] -= logarithm;
        } else {
            for (Size j = at; j < at + width; j++) y[j] = powers[j] / sum;
        }
    }
}

static void softmax_rows_back(const float *restrict y, const float *restrict dy, Size rows, Size width, bool is_log,
                              float *restrict dx) {
    if (is_log) exponentiate(y, rows * width, dx);
    for (Size j = 0; !is_log && j < rows * width; j++) dx[j] = y[j] * dy[j];
    for (Size at = 0; at < rows * width; at += width) {
        float sum = sum_of_row((is_log ? dy : dx) + at, width);
        if (is_log) {
            for (Size j = at; j < at + width; j++) dx[j] = dy[j] - dx[j] * sum;
        } else {
            for (Size j = at; j < at + width; j++) dx[j] = y[j] * (dy[j] - sum);
        }
    }
}

static void softmax_work(const void *job, Size start, Size stop, void *scratch) {
    const Softmax *p = job;
    for (Size width = p->x.shape[1], rows; start < stop; start += rows) {
        const float *x = p->x.floats + start * width;
        float *out = p->out.floats + start * width;
        rows = smaller(rows_in_cache(width), stop - start);
        if (p->dy.floats) {
            softmax_rows_back(x, p->dy.floats + start * width, rows, width, p->is_log.integer, out);
        } else {
            softmax_rows(x, rows, width, p->is_log.integer, out, scratch);
        }
    }
}

static const char *softmax(const void *arguments) {
    const Size *shape = ((const Softmax *)arguments)->x.shape;
    size_t scratch = rows_in_cache(shape[1]) * shape[1] * sizeof(float);
    return run_tasks(softmax_work, arguments, shape[0], grain_of(shape[1]), scratch);
}

static const Kernel SOFTMAX = {"softmax",
                               softmax,
                               {{"x", FLOATS | CUT, "rw"},
                                {"dy", FLOATS | CUT | OPTIONAL, "rw"},
                                {"out", FLOATS | CUT | WRITTEN, "rw"},
                                {"is_log", INTEGER}},
                               in_pieces};
