/* Between float32 and the half types: to nearest, ties to even. Defined in mpitrain/ops/cast.py.

   Those of float16 are plain loops without branches, which the compiler turns into vector code. */

INLINE uint32_t pick(bool condition, uint32_t yes, uint32_t no) { return no ^ ((yes ^ no) & -(uint32_t)condition); }

enum { FLOAT32_INFINITY = 0x7F800000, EXPONENT_SHIFT = (127 - 15) << 23 /* from float16's bias to float32's */ };

INLINE float from_float16(uint32_t half) {
    int32_t magnitude = half & 0x7FFF;
    uint32_t normal = (magnitude << 13) + EXPONENT_SHIFT;
    normal = pick(magnitude >= 0x7C00, normal | FLOAT32_INFINITY, normal);
    return float_of((half & 0x8000) << 16 | pick(magnitude < 0x400, bits_of(magnitude * 0x1p-24f), normal));
}

INLINE uint16_t to_float16(float x) {
    int32_t magnitude = bits_of(x) & 0x7FFFFFFF;
    uint32_t normal = ((uint32_t)magnitude - EXPONENT_SHIFT + 0xFFF + (magnitude >> 13 & 1)) >> 13;
    /* The last bit of 0.5 is worth 2^-24, as that of a subnormal float16: the addition does the rounding. */
    uint32_t subnormal = bits_of(float_of(magnitude) + 0.5f) - bits_of(0.5f);
    uint32_t half = pick(magnitude < (int32_t)bits_of(0x1p-14f), subnormal, normal);
    half = pick(magnitude >= (int32_t)bits_of(0x1p16f), 0x7C00, half);
    return (bits_of(x) >> 16 & 0x8000) | pick(magnitude > FLOAT32_INFINITY, 0x7E00, half);
}

INLINE uint16_t to_bfloat16(float x) {
    uint32_t bits = bits_of(x), rounded = bits + 0x7FFF + (bits >> 16 & 1);
    return pick((int32_t)(bits & 0x7FFFFFFF) > FLOAT32_INFINITY, (bits & 0x80000000) | 0x7FC00000, rounded) >> 16;
}

typedef uint16_t Halves __attribute__((vector_size(2 * LANES)));

#ifndef LOAD_HALVES
#define LOAD_HALVES(from) CONVERTED(*(Halves *)memcpy(&(Halves){0}, from, sizeof(Halves)), Words)
#define STORE_HALVES(to, x) memcpy(to, (Halves[]){CONVERTED(x, Halves)}, sizeof(Halves))
#endif

#ifndef LOAD_FIRST_HALVES
#define LOAD_FIRST_HALVES load_few_halves
#define STORE_FIRST_HALVES store_few_halves

static __attribute__((noinline)) Words load_few_halves(const uint16_t *from, Size n) {
    Words words = {0};
    for (Size i = 0; i < smaller(n, LANES); i++) words[i] = from[i];
    return words;
}

static __attribute__((noinline)) void store_few_halves(uint16_t *to, Words words, Size n) {
    for (Size i = 0; i < smaller(n, LANES); i++) to[i] = words[i];
}
#endif

/* Return `n` numbers of bfloat16 as float32; the other lanes are 0. */
INLINE Vector load_bfloat16(const uint16_t *from, Size n) {
    return (Vector)((n == LANES ? (Words)LOAD_HALVES(from) : (Words)LOAD_FIRST_HALVES(from, n)) << 16);
}

/* Return words whose upper halves are the nearest numbers of bfloat16. A NaN may become anything. */
INLINE Words rounded_words(Vector x) { return (Words)x + 0x7FFF + ((Words)x >> 16 & 1); }

/* Return the nearest numbers of bfloat16, one in each word. */
INLINE Words nearest_bfloat16(Vector x) {
    Vector quiet_nan = (Vector)(((Words)x & 0x80000000u) | 0x7FC00000);
    return (Words)where(x != x, quiet_nan, (Vector)rounded_words(x)) >> 16;
}

INLINE void store_bfloat16(uint16_t *to, Vector x, Size n) {
    Words words = nearest_bfloat16(x);
    if (n == LANES) {
        STORE_HALVES(to, words);
    } else {
        STORE_FIRST_HALVES(to, words, n);
    }
}

/* Return `n` numbers from number `at` on, of float32, or of bfloat16 if `half`. */
INLINE Vector load_as(bool half, const void *numbers, Size at, Size n) {
    return half ? load_bfloat16((const uint16_t *)numbers + at, n) : load((const float *)numbers + at, n);
}

INLINE void store_as(bool half, void *numbers, Size at, Vector x, Size n) {
    half ? store_bfloat16((uint16_t *)numbers + at, x, n) : store((float *)numbers + at, x, n);
}

INLINE void widen_bfloat16(const uint16_t *from, Size count, float *to) {
    FOR_VECTORS(i, n, count, { store(to + i, load_bfloat16(from + i, n), n); });
}

/* Round x + addend to bfloat16. `addend` may be NULL. */
INLINE void narrow_to_bfloat16(const float *x, const float *addend, Size count, uint16_t *to) {
    Size done = 0;
#ifdef UPPER_HALVES
    for (; done + 2 * LANES <= count; done += 2 * LANES) {
        Vector first = load(x + done, LANES), second = load(x + done + LANES, LANES);
        if (addend) first += load(addend + done, LANES);
        if (addend) second += load(addend + done + LANES, LANES);
        if (HAS_NAN(first, second)) break;
        store((float *)(to + done), (Vector)UPPER_HALVES(rounded_words(first), rounded_words(second)), LANES);
    }
#endif
    FOR_VECTORS(j, n, count - done, {
        Size i = done + j;
        store_bfloat16(to + i, addend ? load(x + i, n) + load(addend + i, n) : load(x + i, n), n);
    });
}

/* Return `count` numbers of an array as float32: where they are, or in `buffer` if they are of a half type. */
static const float *widen(const Argument *array, Size start, Size count, float *restrict buffer) {
    if (array->type == FLOAT32) return array->floats + start;
    const uint16_t *halves = array->halves + start;
    if (array->type == FLOAT16) {
        for (Size i = 0; i < count; i++) buffer[i] = from_float16(halves[i]);
    } else {
        widen_bfloat16(halves, count, buffer);
    }
    return buffer;
}

/* Write `count` numbers into an array, rounded if it is of a half type. */
static void narrow(const float *numbers, const Argument *array, Size start, Size count) {
    if (array->type == FLOAT32) {
        memcpy(array->floats + start, numbers, count * sizeof(float));
    } else if (array->type == FLOAT16) {
        uint16_t *restrict halves = array->halves + start;
        for (Size i = 0; i < count; i++) halves[i] = to_float16(numbers[i]);
    } else {
        narrow_to_bfloat16(numbers, NULL, count, array->halves + start);
    }
}

typedef struct {
    Argument x, out;
} Cast;

static void cast_work(const void *job, Size start, Size stop, void *scratch) {
    const Cast *p = job;
    if (p->x.type == FLOAT32) {
        narrow(p->x.floats + start, &p->out, start, stop - start);
    } else {
        widen(&p->x, start, stop - start, p->out.floats + start);
    }
}

static const char *cast(const void *arguments) {
    const Cast *p = arguments;
    if ((p->x.type == FLOAT32) == (p->out.type == FLOAT32)) return "expected float32 and a half type";
    return run_tasks(cast_work, p, p->x.size, GRAIN, 0);
}

static const Kernel CAST = {"cast", cast, {{"x", FLOAT32 | HALVES, "n"}, {"out", FLOAT32 | HALVES | WRITTEN, "n"}}};
