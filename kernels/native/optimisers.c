/* The steps of the optimisers, each in one pass (LAMB: two). Their formulas are in mpitrain/optim/.

   Every operation is the one that NumPy does there, in the same order, and none is fused. So all paths, all numbers of
   threads and NumPy give the same bits, and replicas on unlike processors stay identical. A call steps a part of the
   vector that has one decay and one rate. */

/* All steps have these arguments. An optimiser that keeps one vector has no `second`. */
typedef struct {
    Argument values, gradients, copy, scale, first, second, numbers, sums;
} Step;

#define STEP_PARAMETERS(second, sums)                                                                                  \
    {                                                                                                                  \
        {"values", FLOAT32 | WRITTEN, "n"}, {"gradients", FLOAT32 | HALVES, "n"},                                      \
            {"copy", HALVES | WRITTEN | OPTIONAL, "n"}, {"scale", NUMBER}, {"first", FLOAT32 | WRITTEN, "n"},          \
            {"second", FLOAT32 | WRITTEN | second, "n"}, {"numbers", FLOAT32, "k"},                                    \
            {"sums", FLOAT64 | WRITTEN | sums, "ts"},                                                                  \
    }

/* Up to PIECE elements of all vectors. */
typedef struct {
    float *values, *first, *second;
    const void *gradients; /* float32, or bfloat16 if `half` */
    bool half;
    uint16_t *copy; /* of the values in bfloat16, or NULL */
    const float *numbers;
    float scale;
    Size count;
    double (*squares)[NORM_COLUMNS];
} Piece;

typedef struct {
    const Step *step;
    void (*formula)(Piece);
} StepJob;

static void step_work(const void *job, Size start, Size stop, void *scratch) {
    const Step *p = ((const StepJob *)job)->step;
    float buffer[PIECE];
    double squares[2][NORM_COLUMNS];
    if (p->sums.data) memset(squares, 0, sizeof squares);
    for (Size at = start; at < stop; at += PIECE) {
        Piece piece = {.values = p->values.floats + at,
                       .first = p->first.floats + at,
                       .numbers = p->numbers.floats,
                       .scale = p->scale.number,
                       .count = smaller(PIECE, stop - at),
                       .squares = squares};
        piece.second = p->second.floats ? p->second.floats + at : NULL;
        piece.half = p->gradients.type == BFLOAT16;
        piece.gradients = piece.half ? number_at(&p->gradients, at) : widen(&p->gradients, at, piece.count, buffer);
        piece.copy = p->copy.type == BFLOAT16 ? p->copy.halves + at : NULL;
        ((const StepJob *)job)->formula(piece);
        if (p->copy.type == FLOAT16) narrow(piece.values, &p->copy, at, piece.count);
    }
    for (int i = 0; p->sums.data && i < 2; i++) p->sums.doubles[2 * (start / NORM_TILE) + i] = fold_columns(squares[i]);
}

static const char *run_step(const Step *p, void (*formula)(Piece), Size numbers) {
    if (p->numbers.size != numbers) return "expected another count of numbers";
    if (p->sums.data && (p->sums.shape[0] != divide_up(p->values.size, NORM_TILE) || p->sums.shape[1] != 2))
        return "expected two sums for each tile";
    return run_tasks(step_work, &(StepJob){p, formula}, p->values.size, NORM_TILE, 0);
}

/* What keeps states that decay from becoming subnormal. See the same names in mpitrain/ops/flat.py. */
INLINE Vector drop_tiny(Vector x) { return unless_below(x, 0x1p-100f); }

INLINE Vector hold_tiny(Vector x, Vector unless) {
    Integers is_held = (minus_absolute(x) > splat(-0x1p-120f)) & (x != splat(0)) & (unless == splat(0));
    return where(is_held, (Vector)(((Words)x & 0x80000000u) | (Words)splat(0x1p-120f)), x);
}

INLINE void put_values(Piece p, Size i, Size n, Vector values) {
    store(p.values + i, values, n);
    if (p.copy) store_bfloat16(p.copy + i, values, n);
}

/* Return scale * gradient + decay * value. */
INLINE Vector slope_of(Piece p, Size i, Size n, float decay) {
    Vector slope = load_as(p.half, p.gradients, i, n) * p.scale;
    return decay ? slope + load(p.values + i, n) * decay : slope;
}

static void sgd_formula(Piece p) {
    float decay = p.numbers[0], rate = p.numbers[1], momentum = p.numbers[2], nesterov = p.numbers[3];
    FOR_VECTORS(i, n, p.count, {
        Vector slope = slope_of(p, i, n, decay), velocity = drop_tiny(load(p.first + i, n) * momentum + slope);
        store(p.first + i, velocity, n);
        put_values(p, i, n, load(p.values + i, n) - (nesterov ? slope + velocity * momentum : velocity) * rate);
    });
}

static void lars_formula(Piece p) {
    float decay = p.numbers[0], rate = p.numbers[1], momentum = p.numbers[2];
    FOR_VECTORS(i, n, p.count, {
        Vector velocity = drop_tiny(load(p.first + i, n) * momentum + slope_of(p, i, n, decay) * rate);
        store(p.first + i, velocity, n);
        put_values(p, i, n, load(p.values + i, n) - velocity);
    });
}

static void adagrad_formula(Piece p) {
    float decay = p.numbers[0], rate = p.numbers[1], floor = p.numbers[2];
    FOR_VECTORS(i, n, p.count, {
        Vector slope = slope_of(p, i, n, decay), total = load(p.first + i, n) + slope * slope;
        store(p.first + i, total, n);
        Vector value = load(p.values + i, n) - slope / (square_root(total) + floor) * rate;
        put_values(p, i, n, decay ? drop_tiny(value) : value);
    });
}

/* What two running means keep of themselves, and take of a gradient. */
typedef struct {
    float keep1, take1, keep2, take2;
} Shares;

INLINE Shares shares_at(const float *numbers) { return (Shares){numbers[0], numbers[1], numbers[2], numbers[3]}; }

static void lion_formula(Piece p) {
    float shrink = p.numbers[0], rate = p.numbers[1];
    Shares shares = shares_at(p.numbers + 2);
    FOR_VECTORS(i, n, p.count, {
        Vector slope = slope_of(p, i, n, 0), mean = load(p.first + i, n);
        Vector blend = mean * shares.keep1 + slope * shares.take1;
        Vector sign = where(blend > splat(0), splat(1), where(blend < splat(0), splat(-1), blend + 0.0f));
        put_values(p, i, n, load(p.values + i, n) * shrink - sign * rate);
        store(p.first + i, hold_tiny(mean * shares.keep2 + slope * shares.take2, splat(0)), n);
    });
}

/* Move Adam's moments by a step, and return mean / (sqrt(square) + floor). */
INLINE Vector move_moments(Piece p, Size i, Size n, Vector slope, Shares shares, float floor) {
    Vector mean = drop_tiny(load(p.first + i, n) * shares.keep1 + slope * shares.take1);
    Vector square = hold_tiny(load(p.second + i, n) * shares.keep2 + slope * slope * shares.take2, mean);
    store(p.first + i, mean, n);
    store(p.second + i, square, n);
    return mean / (square_root(square) + floor);
}

static void adam_formula(Piece p) {
    float decay = p.numbers[0], shrink = p.numbers[1], rate = p.numbers[2], floor = p.numbers[3];
    Shares shares = shares_at(p.numbers + 4);
    FOR_VECTORS(i, n, p.count, {
        Vector direction = move_moments(p, i, n, slope_of(p, i, n, decay), shares, floor);
        put_values(p, i, n, load(p.values + i, n) * shrink - direction * rate);
    });
}

static void lamb_moments_formula(Piece p) {
    float decay = p.numbers[0], correction = p.numbers[1], floor = p.numbers[2], moves[PIECE];
    Shares shares = shares_at(p.numbers + 3);
    FOR_VECTORS(i, n, p.count, {
        Vector move = move_moments(p, i, n, slope_of(p, i, n, 0), shares, floor) * correction;
        store(moves + i, decay ? move + load(p.values + i, n) * decay : move, LANES);
    });
    add_squares(p.values, p.count, p.squares[0]);
    add_squares(moves, p.count, p.squares[1]);
}

static void lamb_formula(Piece p) {
    float decay = p.numbers[0], correction = p.numbers[1], floor = p.numbers[2], rate = p.numbers[3];
    FOR_VECTORS(i, n, p.count, {
        Vector value = load(p.values + i, n);
        Vector move = load(p.first + i, n) / (square_root(load(p.second + i, n)) + floor) * correction;
        put_values(p, i, n, value - (decay ? move + value * decay : move) * rate);
    });
}

/* Here the "values" are the average, and the "gradients" the values that it follows. */
static void average_formula(Piece p) {
    float take = p.numbers[0];
    FOR_VECTORS(i, n, p.count, {
        Vector average = load(p.values + i, n);
        put_values(p, i, n, drop_tiny(average + (load_as(p.half, p.gradients, i, n) - average) * take));
    });
}

/* values = keep * values + scale * gradients, for any two vectors. */
static void add_scaled_formula(Piece p) {
    float keep = p.numbers[0];
    FOR_VECTORS(i, n, p.count, { put_values(p, i, n, load(p.values + i, n) * keep + slope_of(p, i, n, 0)); });
}

static const char *sgd(const void *step) { return run_step(step, sgd_formula, 4); }
static const char *lars(const void *step) { return run_step(step, lars_formula, 3); }
static const char *adagrad(const void *step) { return run_step(step, adagrad_formula, 3); }
static const char *lion(const void *step) { return run_step(step, lion_formula, 6); }
static const char *adam(const void *step) { return run_step(step, adam_formula, 8); }
static const char *lamb_moments(const void *step) { return run_step(step, lamb_moments_formula, 7); }
static const char *lamb(const void *step) { return run_step(step, lamb_formula, 4); }
static const char *average(const void *step) { return run_step(step, average_formula, 1); }
static const char *add_scaled(const void *step) { return run_step(step, add_scaled_formula, 1); }

static const Kernel SGD = {"sgd", sgd, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
static const Kernel LARS = {"lars", lars, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
static const Kernel ADAGRAD = {"adagrad", adagrad, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
static const Kernel LION = {"lion", lion, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
static const Kernel ADAM = {"adam", adam, STEP_PARAMETERS(0, OPTIONAL)};
static const Kernel LAMB_MOMENTS = {"lamb_moments", lamb_moments, STEP_PARAMETERS(0, 0)};
static const Kernel LAMB = {"lamb", lamb, STEP_PARAMETERS(0, OPTIONAL)};
static const Kernel AVERAGE = {"average", average, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
static const Kernel ADD_SCALED = {"add_scaled", add_scaled, STEP_PARAMETERS(OPTIONAL, OPTIONAL)};
