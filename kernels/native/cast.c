/* Between float32 and the half types: to nearest, ties to even. Defined in mpitrain/ops/cast.py.

   These are plain loops without branches, which the compiler turns into vector code. */

INLINE uint32_t bits_of(float x) {
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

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

/* Return `count` numbers of an array as float32: where they are, or in `buffer` if they are of a half type. */
static const float *widen(const Argument *array, Size start, Size count, float *restrict buffer) {
    if (array->type == FLOAT32) return array->floats + start;
    const uint16_t *halves = array->halves + start;
    if (array->type == FLOAT16) {
        for (Size i = 0; i < count; i++) buffer[i] = from_float16(halves[i]);
    } else {
        for (Size i = 0; i < count; i++) buffer[i] = float_of((uint32_t)halves[i] << 16);
    }
    return buffer;
}

/* Round `count` numbers into an array of a half type. */
static void narrow(const float *numbers, const Argument *array, Size start, Size count) {
    uint16_t *restrict halves = array->halves + start;
    if (array->type == FLOAT16) {
        for (Size i = 0; i < count; i++) halves[i] = to_float16(numbers[i]);
    } else {
        for (Size i = 0; i < count; i++) halves[i] = to_bfloat16(numbers[i]);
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
