/* An activation of x + bias, and the gradient through it. Defined in mpitrain/ops/bias_activation.py. */

INLINE void activate_by(int activation, bool half, const void *x, const float *bias, void *y, void *slopes,
                        Size count) {
    FOR_VECTORS(i, n, count, {
        Vector z = load_as(half, x, i, n), slope = {0};
        store_as(half, y, i, activation_of(bias ? z + load(bias + i, n) : z, activation, &slope), n);
        if (slopes) store_as(half, slopes, i, slope, n);
    });
}

/* y = f(x + bias) for one row. `bias` and `slopes` may be NULL, and y may be x. */
static void activate(int activation, const float *x, const float *bias, float *y, float *slopes, Size count) {
    if (activation == IDENTITY) activate_by(IDENTITY, false, x, bias, y, NULL, count);
    if (activation == RELU) activate_by(RELU, false, x, bias, y, NULL, count);
    if (activation == GELU) activate_by(GELU, false, x, bias, y, slopes, count);
    if (activation == SILU) activate_by(SILU, false, x, bias, y, slopes, count);
    if (activation == TANH) activate_by(TANH, false, x, bias, y, NULL, count);
    if (activation == SIGMOID) activate_by(SIGMOID, false, x, bias, y, NULL, count);
    if (activation == GELU_EXACT) activate_by(GELU_EXACT, false, x, bias, y, slopes, count);
}

static bool is_activation(int64_t number) { return IDENTITY <= number && number <= GELU_EXACT; }

typedef struct {
    Argument x, bias, y, slope, activation;
} BiasActivation;

static void bias_activation_work(const void *job, Size start, Size stop, void *scratch) {
    const BiasActivation *p = job;
    Size width = p->bias.floats ? p->bias.size : p->x.size;
    for (Size count; start < stop; start += count) {
        count = smaller(stop - start, width - start % width);
        const float *bias = p->bias.floats ? p->bias.floats + start % width : NULL;
        if (p->x.type == BFLOAT16) {
            activate_by(RELU, true, p->x.halves + start, bias, p->y.halves + start, NULL, count);
        } else {
            activate(p->activation.integer, p->x.floats + start, bias, p->y.floats + start,
                     p->slope.floats ? p->slope.floats + start : NULL, count);
        }
    }
}

static const char *bias_activation(const void *arguments) {
    const BiasActivation *p = arguments;
    if (!is_activation(p->activation.integer)) return "unknown activation";
    return run_tasks(bias_activation_work, p, p->x.size, GRAIN, 0);
}

/* Only ReLU reads bfloat16 itself. Beside the arithmetic of the others, pieces cost little. */
static const char *call_bias_activation(const Kernel *kernel, const Argument *arguments) {
    bool is_relu = ((const BiasActivation *)arguments)->activation.integer == RELU;
    return (is_relu ? in_pieces_unless_bfloat16 : in_pieces)(kernel, arguments);
}

static const Kernel BIAS_ACTIVATION = {"bias_activation",
                                       bias_activation,
                                       {{"x", FLOATS | CUT, "rw"},
                                        {"bias", FLOATS | OPTIONAL, "w"},
                                        {"y", FLOATS | CUT | WRITTEN, "rw"},
                                        {"slope", FLOATS | CUT | WRITTEN | OPTIONAL, "rw"},
                                        {"activation", INTEGER}},
                                       call_bias_activation};

typedef struct {
    Argument kept, dy, dx, activation;
} ActivationBackward;

INLINE void multiply_by_slopes(bool half, const ActivationBackward *p, Size start, Size stop) {
    const void *kept = number_at(&p->kept, start), *dy = number_at(&p->dy, start);
    void *dx = number_at(&p->dx, start);
    int activation = p->activation.integer;
    FOR_VECTORS(i, n, stop - start, {
        Vector y = load_as(half, kept, i, n), slope = y; /* GELU and SiLU have kept the slope itself */
        if (activation == IDENTITY) slope = splat(1);
        if (activation == TANH) slope = 1.0f - y * y;
        if (activation == SIGMOID) slope = y - y * y;
        Vector given =
            load_as(half, dy, i, n); /* ReLU chooses: a product with 0 would make NaN of an infinite gradient */
        store_as(half, dx, i, activation == RELU ? where(y <= splat(0), splat(0), given) : given * slope, n);
    });
}

static void activation_backward_work(const void *job, Size start, Size stop, void *scratch) {
    const ActivationBackward *p = job;
    BY_TYPE(p->dy, multiply_by_slopes, p, start, stop);
}

static const char *activation_backward(const void *arguments) {
    const ActivationBackward *p = arguments;
    if (!is_activation(p->activation.integer)) return "unknown activation";
    return run_tasks(activation_backward_work, p, p->dy.size, GRAIN, 0);
}

static const Kernel ACTIVATION_BACKWARD = {"activation_backward",
                                           activation_backward,
                                           {{"kept", FLOATS | CUT, "n"},
                                            {"dy", FLOATS | CUT, "n"},
                                            {"dx", FLOATS | CUT | WRITTEN, "n"},
                                            {"activation", INTEGER}},
                                           in_pieces_unless_bfloat16};

/* out = x where signs > 0, else slope * x: the leaky ReLU of x, or the gradient x through one that has given `signs`.
 */
typedef struct {
    Argument signs, x, out, slope;
} LeakyRelu;

static void leaky_relu_work(const void *job, Size start, Size stop, void *scratch) {
    const LeakyRelu *p = job;
    const float *signs = p->signs.floats + start, *x = p->x.floats + start, slope = p->slope.number;
    float *out = p->out.floats + start;
    FOR_VECTORS(i, n, stop - start, {
        Vector given = load(x + i, n);
        store(out + i, where(load(signs + i, n) > splat(0), given, given * slope), n);
    });
}

static const char *leaky_relu(const void *arguments) {
    return run_tasks(leaky_relu_work, arguments, ((const LeakyRelu *)arguments)->out.size, GRAIN, 0);
}

static const Kernel LEAKY_RELU = {
    "leaky_relu",
    leaky_relu,
    {{"signs", FLOATS | CUT, "n"}, {"x", FLOATS | CUT, "n"}, {"out", FLOATS | CUT | WRITTEN, "n"}, {"slope", NUMBER}},
    in_pieces};

/* x = erfc(x) in float64, which NumPy lacks. */
static void erfc_work(const void *job, Size start, Size stop, void *scratch) {
    double *x = ((const Argument *)job)->doubles;
    for (Size i = start; i < stop; i++) x[i] = erfc(x[i]);
}

static const char *erfc_in_place(const void *arguments) {
    return run_tasks(erfc_work, arguments, ((const Argument *)arguments)->size, GRAIN / 16, 0);
}

static const Kernel ERFC = {"erfc", erfc_in_place, {{"x", FLOAT64 | WRITTEN}}};

typedef struct {
    Argument a, b, out;
} Add;

INLINE void add_numbers(bool half, const void *a, const void *b, void *out, Size count) {
    FOR_VECTORS(i, n, count, { store_as(half, out, i, load_as(half, a, i, n) + load_as(half, b, i, n), n); });
}

static void add_work(const void *job, Size start, Size stop, void *scratch) {
    const Add *p = job;
    BY_TYPE(p->out, add_numbers, number_at(&p->a, start), number_at(&p->b, start), number_at(&p->out, start),
            stop - start);
}

static const char *add(const void *arguments) {
    return run_tasks(add_work, arguments, ((const Add *)arguments)->out.size, GRAIN, 0);
}

static const Kernel ADD = {"add",
                           add,
                           {{"a", FLOATS | CUT, "n"}, {"b", FLOATS | CUT, "n"}, {"out", FLOATS | CUT | WRITTEN, "n"}},
                           in_pieces_unless_bfloat16};
