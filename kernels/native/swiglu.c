/* f(first half of each row) times its second half, and the gradient. Defined in mpitrain/ops/swiglu.py. */

/* Without dy, `out` gets the result; with it, the gradient of x. */
typedef struct {
    Argument x, dy, out, activation;
} Swiglu;

INLINE void swiglu_by(bool half, int activation, const Swiglu *p, Size start, Size stop) {
    Size width = p->x.shape[1] / 2;
    for (Size row = start; row < stop; row++) {
        const void *gate = number_at(&p->x, 2 * row * width), *value = number_at(&p->x, (2 * row + 1) * width);
        void *out = number_at(&p->out, row * p->out.shape[1]);
        Vector slope;
        if (!p->dy.floats) {
            FOR_VECTORS(j, n, width, {
                store_as(half, out, j,
                         activation_of(load_as(half, gate, j, n), activation, &slope) * load_as(half, value, j, n), n);
            });
            continue;
        }
        const void *dy = number_at(&p->dy, row * width);
        FOR_VECTORS(j, n, width, {
            Vector open = activation_of(load_as(half, gate, j, n), activation, &slope), given = load_as(half, dy, j, n);
            store_as(half, out, j, given * load_as(half, value, j, n) * slope, n);
            store_as(half, out, width + j, given * open, n);
        });
    }
}

static void swiglu_work(const void *job, Size start, Size stop, void *scratch) {
    const Swiglu *p = job;
    if (p->activation.integer == SILU) BY_TYPE(p->x, swiglu_by, SILU, p, start, stop);
    if (p->activation.integer == GELU) swiglu_by(false, GELU, p, start, stop);
    if (p->activation.integer == GELU_EXACT) swiglu_by(false, GELU_EXACT, p, start, stop);
}

static const char *swiglu(const void *arguments) {
    const Swiglu *p = arguments;
    Size width = p->x.shape[1];
    if (width != 2 * (p->dy.floats ? p->dy.shape[1] : p->out.shape[1])) return "expected x twice as wide as the result";
    if (p->dy.floats && p->out.shape[1] != width) return "expected a gradient as wide as x";
    int64_t activation = p->activation.integer;
    if (activation != SILU && activation != GELU && activation != GELU_EXACT) return "expected SiLU or a GELU";
    return run_tasks(swiglu_work, p, p->x.shape[0], grain_of(width), 0);
}

/* Beside the arithmetic of a GELU, pieces cost little. */
static const char *call_swiglu(const Kernel *kernel, const Argument *arguments) {
    bool is_silu = ((const Swiglu *)arguments)->activation.integer == SILU;
    return (is_silu ? in_pieces_unless_bfloat16 : in_pieces)(kernel, arguments);
}

static const Kernel SWIGLU = {"swiglu",
                              swiglu,
                              {{"x", FLOATS | CUT, "rw"},
                               {"dy", FLOATS | CUT | OPTIONAL, "rh"},
                               {"out", FLOATS | CUT | WRITTEN, "ro"},
                               {"activation", INTEGER}},
                              call_swiglu};
