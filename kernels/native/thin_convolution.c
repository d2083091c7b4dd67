/* Convolutions with at most four outputs, and the gradient of their weight. Called by
   mpitrain/ops/compiled_convolution.py.

   The tile of matmul.c has the outputs in its lanes, and so would leave most of them empty. Here the lanes hold the
   inputs. `outputs` is a constant wherever an INLINE function takes it, so that the sums stay in registers. */

enum { THIN = 4, THIN_PIXELS = 4, THIN_PLACES = 3 }; /* outputs at most; pixels and places of a window at a time */

/* Return the sum of the lanes of each of four vectors. */
INLINE Four sums_of_lanes(const Vector *x) {
    Four folded[4];
    for (int i = 0; i < 4; i++) {
        Four parts[LANES / 4];
        memcpy(parts, x + i, sizeof parts);
        for (int count = LANES / 8; count; count /= 2)
            for (int part = 0; part < count; part++) parts[part] += parts[count + part];
        folded[i] = parts[0];
    }
    Four first = SHUFFLE(folded[0], folded[1], 0, 4, 1, 5) + SHUFFLE(folded[0], folded[1], 2, 6, 3, 7);
    Four second = SHUFFLE(folded[2], folded[3], 0, 4, 1, 5) + SHUFFLE(folded[2], folded[3], 2, 6, 3, 7);
    return SHUFFLE(first, second, 0, 1, 4, 5) + SHUFFLE(first, second, 2, 3, 6, 7);
}

/* out[b, y, x, k] = bias[k] + sum over i, j and c of windows[b, y, x, i, j, c] * weight[i, j, k, c] */
typedef struct {
    Argument windows, weight, bias, out;
} Thin;

INLINE void thin_pixels(const Thin *p, const float *windows, float *out, Four bias, int pixels, int outputs) {
    const Size *shape = p->windows.shape, *steps = p->windows.strides;
    Size channels = shape[5], step = steps[2];
    Vector sums[THIN_PIXELS][THIN] = {0};
    FOR_VECTORS(c, n, channels, {
        const float *weight = p->weight.floats + c;
        for (Size i = 0; i < shape[3]; i++) {
            const float *place = windows + i * steps[3] + c;
            for (Size j = 0; j < shape[4]; j++, place += steps[4], weight += outputs * channels) {
                for (int x = 0; x < pixels; x++) {
                    Vector seen = load(place + x * step, n);
                    for (int k = 0; k < outputs; k++)
                        sums[x][k] = multiply_add(seen, load(weight + k * channels, n), sums[x][k]);
                }
            }
        }
    });
#pragma GCC unroll 4
    for (int x = 0; x < pixels; x++) {
        Four totals = sums_of_lanes(sums[x]) + bias;
        for (int k = 0; k < outputs; k++) out[x * p->out.strides[2] + k] = totals[k];
    }
}

INLINE void thin_row(const Thin *p, Size row, int outputs) {
    Size width = p->out.shape[2], window_step = p->windows.strides[2], out_step = p->out.strides[2], x = 0;
    const float *windows = row_at(&p->windows, row);
    float *out = row_at(&p->out, row);
    Four bias = {0};
    for (int k = 0; k < outputs && p->bias.floats; k++) bias[k] = p->bias.floats[k];
    for (; x + THIN_PIXELS <= width; x += THIN_PIXELS)
        thin_pixels(p, windows + x * window_step, out + x * out_step, bias, THIN_PIXELS, outputs);
    for (; x < width; x++) thin_pixels(p, windows + x * window_step, out + x * out_step, bias, 1, outputs);
}

static void thin_work(const void *job, Size start, Size stop, void *scratch) {
    const Thin *p = job;
    for (Size row = start, outputs = p->out.shape[3]; row < stop; row++) {
        if (outputs == 1) thin_row(p, row, 1);
        if (outputs == 2) thin_row(p, row, 2);
        if (outputs == 3) thin_row(p, row, 3);
        if (outputs == 4) thin_row(p, row, 4);
    }
}

static const char *thin_convolution(const void *arguments) {
    const Thin *p = arguments;
    const Size *shape = p->windows.shape;
    if (p->out.shape[3] > THIN) return "expected at most 4 outputs";
    if (last_axis_has_gaps(&p->windows) || last_axis_has_gaps(&p->out)) return "the channels have gaps";
    return run_tasks(thin_work, p, shape[0] * shape[1], grain_of(shape[2] * shape[5]), 0);
}

static const Kernel THIN_CONVOLUTION = {"thin_convolution",
                                        thin_convolution,
                                        {{"windows", FLOAT32 | STRIDED, "byxijc"},
                                         {"weight", FLOAT32, "ijkc"},
                                         {"bias", FLOAT32 | OPTIONAL, "k"},
                                         {"out", FLOAT32 | STRIDED | WRITTEN, "byxk"}}};

/* sums[i, j, k, c] = sum over b, y and x of windows[b, y, x, i, j, c] * dy[b, y, x, k] */
typedef struct {
    Argument windows, dy, sums;
} ThinGradient;

INLINE void thin_gradient_row(const ThinGradient *p, Size row, float *totals, int outputs) {
    const Size *shape = p->windows.shape, *steps = p->windows.strides;
    Size width = shape[2], channels = shape[5], step = steps[2], places = shape[3] * shape[4], down = 0, across = 0;
    const float *windows = row_at(&p->windows, row), *dy = p->dy.floats + row * width * outputs;
    for (Size first = 0; first < places; first += THIN_PLACES, totals += THIN_PLACES * outputs * channels) {
        const float *seen[THIN_PLACES];
        for (int i = 0; i < THIN_PLACES; i++) { /* beyond the last place, place 0 is computed and dropped */
            seen[i] = first + i < places ? windows + down * steps[3] + across * steps[4] : windows;
            if (++across == shape[4]) across = 0, down++;
        }
        FOR_VECTORS(c, n, channels, {
            Vector sums[THIN_PLACES][THIN] = {0};
            for (Size x = 0; x < width; x++)
                for (int i = 0; i < THIN_PLACES; i++)
                    for (int k = 0; k < outputs; k++)
                        sums[i][k] =
                            multiply_add(load(seen[i] + x * step + c, n), splat(dy[x * outputs + k]), sums[i][k]);
            for (int i = 0; i < THIN_PLACES; i++) {
                for (int k = 0; k < outputs; k++) {
                    Size at = (i * outputs + k) * channels + c;
                    if (first + i < places) store(totals + at, load(totals + at, n) + sums[i][k], n);
                }
            }
        });
    }
}

static void thin_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const ThinGradient *p = ((const PartialSums *)job)->given;
    float *totals = part_of(job, start);
    for (Size row = start, outputs = p->dy.shape[3]; row < stop; row++) {
        if (outputs == 1) thin_gradient_row(p, row, totals, 1);
        if (outputs == 2) thin_gradient_row(p, row, totals, 2);
        if (outputs == 3) thin_gradient_row(p, row, totals, 3);
        if (outputs == 4) thin_gradient_row(p, row, totals, 4);
    }
}

static const char *thin_weight_gradient(const void *arguments) {
    const ThinGradient *p = arguments;
    const Size *shape = p->windows.shape;
    if (p->dy.shape[3] > THIN) return "expected at most 4 outputs";
    if (last_axis_has_gaps(&p->windows)) return "the channels have gaps";
    return sum_over_rows(thin_gradient_work, p, shape[0] * shape[1], grain_of(shape[2] * shape[5]), &p->sums);
}

static const Kernel THIN_WEIGHT_GRADIENT = {
    "thin_weight_gradient",
    thin_weight_gradient,
    {{"windows", FLOAT32 | STRIDED, "byxijc"}, {"dy", FLOAT32, "byxk"}, {"sums", FLOAT64 | WRITTEN, "ijkc"}}};
