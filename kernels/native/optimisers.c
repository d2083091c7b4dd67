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
    void (*run)(const Piece *);
    Size numbers;
} Formula;

/* Do `count` elements of a step, from the element `at` on. */
INLINE void step_piece(const Placed *call, Size at, Size count, double (*squares)[NORM_COLUMNS], float *buffer) {
    const Step *p = call->arguments;
    Piece piece = {.values = p->values.floats + at,
                   .first = p->first.floats + at,
                   .numbers = p->numbers.floats,
                   .scale = p->scale.number,
                   .count = count,
                   .squares = squares};
    piece.second = p->second.floats ? p->second.floats + at : NULL;
    piece.half = p->gradients.type == BFLOAT16;
    piece.gradients = piece.half ? number_at(&p->gradients, at) : widen(&p->gradients, at, count, buffer);
    piece.copy = p->copy.type == BFLOAT16 ? p->copy.halves + at : NULL;
    ((const Formula *)call->kernel->formula)->run(&piece);
    if (p->copy.type == FLOAT16) narrow(piece.values, &p->copy, at, count);
}

typedef struct {
    const Placed *calls;
    Size count, length;
} StepJob;

enum { TURN = 512, CACHED = 1 << 18 }; /* elements: of a step's turn; and of vectors that stay in the caches */

/* Prefetch the next turn of a step's vectors. The processor does not foresee what several steps read in turns. */
INLINE void prefetch_turn(const Step *p, Size at, Size count) {
    for (Size i = at; i < at + count; i += CACHE_LINE / sizeof(float)) {
        prefetch_beyond(p->values.floats + i, TURN);
        prefetch_beyond(number_at(&p->gradients, i), TURN * bytes_of_number(&p->gradients) / sizeof(float));
        if (p->first.floats != p->values.floats) prefetch_beyond(p->first.floats + i, TURN);
        if (p->second.floats) prefetch_beyond(p->second.floats + i, TURN);
    }
}

static void step_work(const void *given, Size start, Size stop, void *scratch) {
    const StepJob *job = given;
    float buffer[PIECE];
    double squares[2][NORM_COLUMNS], *sums = ((const Step *)job->calls->arguments)->sums.doubles;
    if (sums) memset(squares, 0, sizeof squares);
    const Placed *calls[job->count];
    Size count = 0;
    for (const Placed *call = job->calls; call < job->calls + job->count; call++)
        if (call->start < stop && call->start + ((const Step *)call->arguments)->values.size > start)
            calls[count++] = call;
    bool prefetches = job->count > 1 && job->length > CACHED;
    for (Size at = start, length = prefetches ? TURN : PIECE; at < stop; at += length)
        for (Size i = 0; i < count; i++) {
            const Step *p = calls[i]->arguments;
            Size first = larger(at - calls[i]->start, 0);
            Size last = smaller(smaller(at + length, stop) - calls[i]->start, p->values.size);
            if (first >= last) continue;
            if (prefetches) prefetch_turn(p, first, last - first);
            step_piece(calls[i], first, last - first, squares, buffer);
        }
    for (int i = 0; sums && i < 2; i++) sums[2 * (start / NORM_TILE) + i] = fold_columns(squares[i]);
}

static const char *run_steps(const Placed *calls, Size count, Size length) {
    for (const Placed *call = calls; call < calls + count; call++) {
        const Step *p = call->arguments;
        if (p->numbers.size != ((const Formula *)call->kernel->formula)->numbers)
            return "expected another count of numbers";
        if (p->sums.data && (count > 1 || call->start)) return "expected no sums in a shared pass";
        if (p->sums.data && (p->sums.shape[0] != divide_up(length, NORM_TILE) || p->sums.shape[1] != 2))
            return "expected two sums for each tile";
    }
    return run_tasks(step_work, &(StepJob){calls, count, length}, length, NORM_TILE, 0);
}

static const char *run_step(const Kernel *kernel, const Argument *arguments) {
    return run_steps(&(Placed){kernel, arguments, 0}, 1, arguments->size);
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

static void sgd_formula(const Piece *piece) {
    Piece p = *piece;
    float decay = p.numbers[0], rate = p.numbers[1], momentum = p.numbers[2], nesterov = p.numbers[3];
    FOR_VECTORS(i, n, p.count, {
        Vector slope = slope_of(p, i, n, decay), velocity = drop_tiny(load(p.first + i, n) * momentum + slope);
        store(p.first + i, velocity, n);
        put_values(p, i, n, load(p.values + i, n) - (nesterov ? slope + velocity * momentum : velocity) * rate);
    });
}

static void lars_formula(const Piece *piece) {
    Piece p = *piece;
    float decay = p.numbers[0], rate = p.numbers[1], momentum = p.numbers[2];
    FOR_VECTORS(i, n, p.count, {
        Vector velocity = drop_tiny(load(p.first + i, n) * momentum + slope_of(p, i, n, decay) * rate);
        store(p.first + i, velocity, n);
        put_values(p, i, n, load(p.values + i, n) - velocity);
    });
}

static void adagrad_formula(const Piece *piece) {
    Piece p = *piece;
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

static void lion_formula(const Piece *piece) {
    Piece p = *piece;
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

static void adam_formula(const Piece *piece) {
    Piece p = *piece;
    float decay = p.numbers[0], shrink = p.numbers[1], rate = p.numbers[2], floor = p.numbers[3];
    Shares shares = shares_at(p.numbers + 4);
    FOR_VECTORS(i, n, p.count, {
        Vector direction = move_moments(p, i, n, slope_of(p, i, n, decay), shares, floor);
        put_values(p, i, n, load(p.values + i, n) * shrink - direction * rate);
    });
}

static void lamb_moments_formula(const Piece *piece) {
    Piece p = *piece;
    float decay = p.numbers[0], correction = p.numbers[1], floor = p.numbers[2], moves[PIECE];
    Shares shares = shares_at(p.numbers + 3);
    FOR_VECTORS(i, n, p.count, {
        Vector move = move_moments(p, i, n, slope_of(p, i, n, 0), shares, floor) * correction;
        store(moves + i, decay ? move + load(p.values + i, n) * decay : move, LANES);
    });
    add_squares(p.values, p.count, p.squares[0]);
    add_squares(moves, p.count, p.squares[1]);
}

static void lamb_formula(const Piece *piece) {
    Piece p = *piece;
    float decay = p.numbers[0], correction = p.numbers[1], floor = p.numbers[2], rate = p.numbers[3];
    FOR_VECTORS(i, n, p.count, {
        Vector value = load(p.values + i, n);
        Vector move = load(p.first + i, n) / (square_root(load(p.second + i, n)) + floor) * correction;
        put_values(p, i, n, value - (decay ? move + value * decay : move) * rate);
    });
}

/* Here the "values" are the average, and the "gradients" the values that it follows. */
static void average_formula(const Piece *piece) {
    Piece p = *piece;
    float take = p.numbers[0];
    FOR_VECTORS(i, n, p.count, {
        Vector average = load(p.values + i, n);
        put_values(p, i, n, drop_tiny(average + (load_as(p.half, p.gradients, i, n) - average) * take));
    });
}

/* values = keep * values + scale * gradients, for any two vectors. */
static void add_scaled_formula(const Piece *piece) {
    Piece p = *piece;
    float keep = p.numbers[0];
    FOR_VECTORS(i, n, p.count, { put_values(p, i, n, load(p.values + i, n) * keep + slope_of(p, i, n, 0)); });
}

#define STEP_KERNEL(name, numbers, second, sums)                                                                       \
    { #name, NULL, STEP_PARAMETERS(second, sums), run_step, &(const Formula){name##_formula, numbers }, run_steps }

static const Kernel SGD = STEP_KERNEL(sgd, 4, OPTIONAL, OPTIONAL);
static const Kernel LARS = STEP_KERNEL(lars, 3, OPTIONAL, OPTIONAL);
static const Kernel ADAGRAD = STEP_KERNEL(adagrad, 3, OPTIONAL, OPTIONAL);
static const Kernel LION = STEP_KERNEL(lion, 6, OPTIONAL, OPTIONAL);
static const Kernel ADAM = STEP_KERNEL(adam, 8, 0, OPTIONAL);
static const Kernel LAMB_MOMENTS = STEP_KERNEL(lamb_moments, 7, 0, 0);
static const Kernel LAMB = STEP_KERNEL(lamb, 4, 0, OPTIONAL);
static const Kernel AVERAGE = STEP_KERNEL(average, 1, OPTIONAL, OPTIONAL);
static const Kernel ADD_SCALED = STEP_KERNEL(add_scaled, 1, OPTIONAL, OPTIONAL);
