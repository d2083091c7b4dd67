/* Rotary positions for bfloat16, in place. Defined in mpitrain/ops/rotary.py.

   The two numbers of a word are a complex number. It is multiplied by cosine + i sine. */

typedef struct {
    Argument rows, cosines, sines;
} Rotary;

static void rotary_work(const void *job, Size start, Size stop, void *scratch) {
    const Rotary *p = job;
    Size length = p->rows.shape[1], pairs = p->cosines.shape[1];
    const int real_shift = __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__ ? 0 : 16;
    for (Size row = start; row < stop; row++) {
        uint16_t *x = p->rows.halves + row / length * p->rows.strides[0] + row % length * p->rows.strides[1];
        const float *cosines = p->cosines.floats + row % length * pairs,
                    *sines = p->sines.floats + row % length * pairs;
        FOR_VECTORS(j, n, pairs, {
            Words words = {0};
            memcpy(&words, x + 2 * j, n * sizeof(uint32_t));
            Vector real = (Vector)(words << real_shift & 0xFFFF0000u);
            Vector imaginary = (Vector)(words << (16 - real_shift) & 0xFFFF0000u);
            Vector cosine = load(cosines + j, n), sine = load(sines + j, n);
            words = nearest_bfloat16(real * cosine - imaginary * sine) << (16 - real_shift) |
                    nearest_bfloat16(real * sine + imaginary * cosine) << real_shift;
            memcpy(x + 2 * j, &words, n * sizeof(uint32_t));
        });
    }
}

static const char *rotary(const void *arguments) {
    const Rotary *p = arguments;
    const Size *shape = p->rows.shape;
    if (last_axis_has_gaps(&p->rows) || shape[2] != 2 * p->cosines.shape[1]) return "expected an angle for each pair";
    return run_tasks(rotary_work, p, shape[0] * shape[1], grain_of(shape[2]), 0);
}

static const Kernel ROTARY = {
    "rotary",
    rotary,
    {{"rows", BFLOAT16 | STRIDED | WRITTEN, "blw"}, {"cosines", FLOAT32, "lp"}, {"sines", FLOAT32, "lp"}}};
