/* Vectors of LANES numbers, in the compiler's vector types.

   All is compiled with -ffp-contract=off: a * b + c rounds twice, as in NumPy, and has the same bits on every path.
   Only multiply_add may round once. Every function here passes NaN on, so that a run that diverges is noticed. */

typedef float Vector __attribute__((vector_size(4 * LANES)));
typedef int32_t Integers __attribute__((vector_size(4 * LANES))); /* comparisons give -1 for true, 0 for false */
typedef uint32_t Words __attribute__((vector_size(4 * LANES)));
typedef float Four __attribute__((vector_size(16), aligned(4), may_alias));

/* Loop over `count` numbers, a vector at a time: `n` of them from `i` on. The body is compiled for whole vectors, and
   once more for the rest. */
#define FOR_VECTORS(i, n, count, ...)                                                                                  \
    do {                                                                                                               \
        Size i = 0, n = LANES, end_ = (count);                                                                         \
        for (; i + LANES <= end_; i += LANES) __VA_ARGS__                                                              \
        if ((n = end_ - i) > 0) __VA_ARGS__                                                                            \
    } while (0)

/* Convert a vector to another type, lane by lane. */
#if defined(__clang__) || __GNUC__ >= 9
#define CONVERTED __builtin_convertvector
#else
#define CONVERTED(vector, Type)                                                                                        \
    ({                                                                                                                 \
        __typeof__(vector) from_ = (vector);                                                                           \
        Type to_;                                                                                                      \
        PRAGMA(GCC unroll 1)                                                                                           \
        for (int lane_ = 0; lane_ < LANES; lane_++) to_[lane_] = from_[lane_];                                         \
        to_;                                                                                                           \
    })
#endif

INLINE Vector splat(float x) { return x - (Vector){0}; }

static __attribute__((noinline, unused)) void copy_few(void *to, const void *from, Size count) {
    for (Size i = 0; i < smaller(count, LANES); i++) memcpy((char *)to + 4 * i, (const char *)from + 4 * i, 4);
}

/* Return `n` numbers; the other lanes are 0. */
INLINE Vector load(const float *from, Size n) {
    if (n == LANES) {
        Vector whole;
        memcpy(&whole, from, sizeof whole);
        return whole;
    }
#ifdef LOAD_FIRST
    return LOAD_FIRST(from, n);
#else
    Vector part = {0};
    copy_few(&part, from, n);
    return part;
#endif
}

INLINE void store(float *to, Vector x, Size n) {
    if (n == LANES) {
        memcpy(to, &x, sizeof x);
    } else {
#ifdef STORE_FIRST
        STORE_FIRST(to, x, n);
#else
        Vector part = x;
        copy_few(to, &part, n);
#endif
    }
}

/* Prefetch the number that lies `distance` after this one. That may be beyond the end of its array. */
INLINE void prefetch_beyond(const float *number, Size distance) {
    __builtin_prefetch((const void *)((uintptr_t)number + distance * sizeof(float)));
}

INLINE Integers lane_numbers(void) {
    static const int32_t NUMBERS[] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
    Integers numbers;
    memcpy(&numbers, NUMBERS, sizeof numbers);
    return numbers;
}

INLINE Vector where(Integers condition, Vector yes, Vector no) {
    return (Vector)((condition & (Integers)yes) | (~condition & (Integers)no));
}

/* Return the first `n` lanes of x, and `rest` in the others. */
INLINE Vector first_lanes(Vector x, Size n, float rest) {
    return n == LANES ? x : where(lane_numbers() < (int32_t)n, x, splat(rest));
}

INLINE Vector at_least(Vector x, Vector floor) { return where(x < floor, floor, x); }

INLINE Vector multiply_add(Vector a, Vector b, Vector c) {
#ifdef FUSED_MULTIPLY_ADD
    return FUSED_MULTIPLY_ADD(a, b, c);
#else
    return a * b + c;
#endif
}

INLINE Vector square_root(Vector x) {
    for (int lane = 0; lane < LANES; lane++) x[lane] = sqrtf(x[lane]);
    return x;
}

INLINE float sum_of_lanes(Vector x) {
    Four parts[LANES / 4];
    memcpy(parts, &x, sizeof x);
    for (int part = 1; part < LANES / 4; part++) parts[0] += parts[part];
    return (parts[0][0] + parts[0][2]) + (parts[0][1] + parts[0][3]);
}

/* Cutoffs of exp(x). Below the first, the result would be subnormal. The second is for gates and the weights of a
   softmax: see mpitrain/ops/exponential.py. */
enum { UNDERFLOW_CUTOFF = -87, WEIGHT_CUTOFF = -32 };

/* Split exp(x), for x <= 0, into power * (1 + rest), where power is a power of 2.

   With x = n ln 2 + r and |r| <= ln 2 / 2, rest is the polynomial of degree 6 that is closest to exp(r) - 1: its
   relative error is 1.3e-8, less than that of rounding. Below x = cutoff, both are 0. */
INLINE Vector split_exponential(Vector x, float cutoff, Vector *power) {
    Vector rounder = splat(0x1.8p23f + 127); /* leaves n + 127, the exponent's bits, at the end of the sum */
    Integers vanishes = x < splat(cutoff);
    Vector shifted = multiply_add(x, splat(1.44269504f), rounder), n = shifted - rounder;
    Vector r = multiply_add(n, splat(-0.693145752f), x); /* the first 16 bits of ln 2: the product is exact */
    r = multiply_add(n, splat(-1.42860682e-6f), r);
    Vector series = multiply_add(r, splat(0.00138825097f), splat(0.00836658012f));
    series = multiply_add(r, series, splat(0.0416672006f));
    series = multiply_add(r, series, splat(0.166665435f));
    series = multiply_add(r, series, splat(0.49999997f));
    *power = (Vector)((Integers)((Words)shifted << 23) & ~vanishes);
    return (Vector)((Integers)multiply_add(r * r, series, r) & ~vanishes);
}

/* Return exp(x), for x <= 0, and 0 below the cutoff. */
INLINE Vector exponential(Vector x, float cutoff) {
    Vector power, rest = split_exponential(x, cutoff, &power);
    return multiply_add(power, rest, power);
}

INLINE Vector minus_absolute(Vector x) { return (Vector)((Words)x | 0x80000000u); }

/* Return x, and a 0 of its sign where it is smaller than `least`. */
INLINE Vector unless_below(Vector x, float least) {
    return (Vector)((Words)x & ~((Words)(minus_absolute(x) > splat(-least)) >> 1));
}

INLINE Vector sigmoid(Vector x, float cutoff) {
    Vector small = exponential(minus_absolute(x), cutoff);
    return where(x < splat(0), small, splat(1)) / (1.0f + small);
}

/* By exp(-2 |x|) - 1, which keeps the digits of a small x. */
INLINE Vector hyperbolic_tangent(Vector x) {
    Vector power, rest = split_exponential(minus_absolute(x + x), UNDERFLOW_CUTOFF, &power);
    Vector below_one = multiply_add(power, rest, power - 1.0f);
    Vector negative = minus_absolute(below_one / (2.0f + below_one));
    return (Vector)((Words)negative ^ (~(Words)x & 0x80000000u));
}
