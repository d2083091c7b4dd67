/* log(1 + exp(x)) of each number. Defined in mpitrain/ops/softplus.py. */

typedef struct {
    Argument x, y;
} Softplus;

/* Return log(1 + u), for u from 0 to 1: that is 2 artanh(s) with s = u / (2 + u), whose series has odd powers. */
INLINE Vector log_of_one_plus(Vector u) {
    Vector s = u / (2.0f + u), square = where(s < splat(1e-9f), splat(0), s) * s, series = splat(2.0f / 15);
    for (int power = 13; power > 0; power -= 2) series = multiply_add(square, series, splat(2.0f / power));
    return s * series;
}

static void softplus_work(const void *job, Size start, Size stop, void *scratch) {
    const Softplus *p = job;
    FOR_VECTORS(i, n, stop - start, {
        Vector x = load(p->x.floats + start + i, n), small = exponential(minus_absolute(x), UNDERFLOW_CUTOFF);
        store(p->y.floats + start + i, at_least(x, splat(0)) + log_of_one_plus(small), n);
    });
}

static const char *softplus(const void *arguments) {
    const Softplus *p = arguments;
    return run_tasks(softplus_work, p, p->x.size, grain_of(1), 0);
}

static const Kernel SOFTPLUS = {"softplus", softplus, {{"x", FLOAT32, "n"}, {"y", FLOAT32 | WRITTEN, "n"}}};
