/* SiLU of the first half of each row times its second half, and the gradient. Defined in mpitrain/ops/swiglu.py. */

/* Without dy, `out` gets the result; with it, the gradient of x. */
typedef struct {
    Argument x, dy, out;
} Swiglu;

static void swiglu_work(const void *job, Size start, Size stop, void *scratch) {
    const Swiglu *p = job;
    Size width = p->x.shape[1] / 2;
    for (Size row = start; row < stop; row++) {
        const float *gate = p->x.floats + 2 * row * width, *value = gate + width;
        float *out = p->out.floats + row * p->out.shape[1];
        Vector slope;
        if (!p->dy.floats) {
            FOR_VECTORS(j, n, width,
                        { store(out + j, activation_of(load(gate + j, n), SILU, &slope) * load(value + j, n), n); });
            continue;
        }
        const float *dy = p->dy.floats + row * width;
        FOR_VECTORS(j, n, width, {
            Vector silu = activation_of(load(gate + j, n), SILU, &slope), given = load(dy + j, n);
            store(out + j, given * load(value + j, n) * slope, n);
            store(out + width + j, given * silu, n);
        });
    }
}

static const char *swiglu(const void *arguments) {
    const Swiglu *p = arguments;
    Size width = p->x.shape[1];
    if (width != 2 * (p->dy.floats ? p->dy.shape[1] : p->out.shape[1])) return "expected x twice as wide as the result";
    if (p->dy.floats && p->out.shape[1] != width) return "expected a gradient as wide as x";
    return run_tasks(swiglu_work, p, p->x.shape[0], grain_of(width), 0);
}

static const Kernel SWIGLU = {
    "swiglu", swiglu, {{"x", FLOAT32, "rw"}, {"dy", FLOAT32 | OPTIONAL, "rh"}, {"out", FLOAT32 | WRITTEN, "ro"}}};
