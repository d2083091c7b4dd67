/* What convolutions need besides matmul.c: a border around images, and the depthwise case, which has no matrix.
   Called by mpitrain/ops/compiled_convolution.py. */

enum { ZEROS, PERIODIC, REFLECT }; /* what padding holds, in the order of the Python table */

/* Return the pixel that a position shows, on an axis of `side` pixels and its padding; -1 for a zero. */
INLINE Size source_of(Size position, Size side, int64_t mode) {
    if (position >= 0 && position < side) return position;
    if (mode == ZEROS || side == 0) return -1;
    Size period = mode == PERIODIC || side == 1 ? side : 2 * side - 2;
    if (position < 0) position += period;
    if (position >= period) position -= period;
    if (position < 0 || position >= period) position = (position % period + period) % period; /* slow, and rare */
    return position < side ? position : period - position;
}

/* Where pixel (0, 0) of the images lies in their padded form, and what the padding holds. */
typedef struct {
    Argument top, left, mode_down, mode_across;
} Border;

#define BORDER_PARAMETERS                                                                                              \
    {"top", INTEGER}, {"left", INTEGER}, {"mode_down", INTEGER}, { "mode_across", INTEGER }

/* out[image, top + y, left + x] = images[image, y, x], and the padding around it. `out` may be any band of its rows. */
typedef struct {
    Argument images, out;
    Border border;
} Pad;

/* Fill the pixels from `start` to `stop` of a padded row, which lie beside the image's row `from`. */
static void pad_pixels(const Pad *p, const float *from, float *to, Size start, Size stop) {
    Size channels = p->out.shape[3];
    for (Size x = start; x < stop; x++) {
        Size source = source_of(x - p->border.left.integer, p->images.shape[2], p->border.mode_across.integer);
        if (source < 0) {
            memset(to + x * channels, 0, channels * sizeof(float));
        } else {
            memcpy(to + x * channels, from + source * channels, channels * sizeof(float));
        }
    }
}

static void pad_work(const void *job, Size start, Size stop, void *scratch) {
    const Pad *p = job;
    Size height = p->images.shape[1], channels = p->out.shape[3], left = p->border.left.integer;
    Size within = p->images.shape[2] * channels, length = p->out.shape[2] * channels;
    for (Size row = start; row < stop; row++) {
        Size image = row / p->out.shape[1];
        Size y = source_of(row % p->out.shape[1] - p->border.top.integer, height, p->border.mode_down.integer);
        float *to = p->out.floats + row * length;
        if (y < 0) {
            memset(to, 0, length * sizeof(float));
            continue;
        }
        const float *from = p->images.floats + (image * height + y) * within;
        FOR_VECTORS(i, n, within, { store(to + left * channels + i, load(from + i, n), n); });
        pad_pixels(p, from, to, 0, left);
        pad_pixels(p, from, to, left + p->images.shape[2], p->out.shape[2]);
    }
}

static const char *pad(const void *arguments) {
    const Pad *p = arguments;
    const Size *inner = p->images.shape, *outer = p->out.shape;
    int64_t left = p->border.left.integer;
    if (left < 0 || left > outer[2] - inner[2]) return "the images do not fit";
    return run_tasks(pad_work, p, outer[0] * outer[1], grain_of(outer[2] * outer[3]), 0);
}

static const Kernel PAD = {
    "pad", pad, {{"images", FLOAT32, "bhwc"}, {"out", FLOAT32 | WRITTEN, "byxc"}, BORDER_PARAMETERS}};

/* Return the first number of a row of pixels, or of windows, of an array (batch, height, ...). */
INLINE float *row_at(const Argument *array, Size row) {
    return array->floats + row / array->shape[1] * array->strides[0] + row % array->shape[1] * array->strides[1];
}

/* out[n, b, a] = x[n, a, b]: the channels of each pixel in another order. */
static void transpose_work(const void *job, Size start, Size stop, void *scratch) {
    const Argument *x = job, *out = x + 1;
    Size rows = x->shape[1], columns = x->shape[2];
    for (Size at = start * rows * columns; at < stop * rows * columns; at += rows * columns) {
        const float *restrict from = x->floats + at;
        float *restrict to = out->floats + at;
        if (rows % 4 == 0 && columns % 4 == 0) {
            for (Size i = 0; i < rows; i += 4)
                for (Size j = 0; j < columns; j += 4)
                    transpose_four(from + i * columns + j, columns, to + j * rows + i, rows);
        } else if (rows < columns) {
            for (Size i = 0; i < rows; i++)
                for (Size j = 0; j < columns; j++) to[j * rows + i] = from[i * columns + j];
        } else {
            for (Size j = 0; j < columns; j++)
                for (Size i = 0; i < rows; i++) to[j * rows + i] = from[i * columns + j];
        }
    }
}

static const char *transpose(const void *arguments) {
    const Size *shape = ((const Argument *)arguments)->shape;
    return run_tasks(transpose_work, arguments, shape[0], grain_of(shape[1] * shape[2]), 0);
}

static const Kernel TRANSPOSE = {"transpose", transpose, {{"x", FLOAT32, "nab"}, {"out", FLOAT32 | WRITTEN, "nba"}}};

/* A tap is a place (i, j) of the window and an input k of a group. The last axis of all arrays numbers the groups. */
INLINE Size tap_count(const Argument *windows) { return windows->shape[3] * windows->shape[4] * windows->shape[5]; }

/* Return where each tap lies in a window, and then `spare` times where the first does. NULL: out of memory. */
static Size *tap_offsets(const Argument *windows, Size spare) {
    const Size *shape = windows->shape, *steps = windows->strides;
    Size *offsets = calloc(tap_count(windows) + spare + 1, sizeof(Size)), *next = offsets;
    for (Size i = 0; offsets && i < shape[3]; i++)
        for (Size j = 0; j < shape[4]; j++)
            for (Size k = 0; k < shape[5]; k++) *next++ = i * steps[3] + j * steps[4] + k * steps[5];
    return offsets;
}

/* out[b, y, x, c] = bias[c] + sum over i, j and k of windows[b, y, x, i, j, k, c] * weight[i, j, k, c] */
typedef struct {
    Argument windows, weight, bias, out;
} Depthwise;

typedef struct {
    const void *given;
    const Size *offsets;
} TapJob;

/* Some pixels, and some vectors of channels from `c` on; the last has `n`. Each sum waits for its last addition, so
   there should be eight. */
INLINE void depthwise_block(const TapJob *job, const float *windows, float *out, Size c, Size n, int pixels,
                            int vectors) {
    const Depthwise *p = job->given;
    Size channels = p->out.shape[3], step = p->windows.strides[2], taps = tap_count(&p->windows);
    const float *weights = p->weight.floats + c;
    Vector sums[4][4];
    for (int v = 0; v < vectors; v++)
        for (int x = 0; x < pixels; x++)
            sums[x][v] = p->bias.floats ? load(p->bias.floats + c + v * LANES, n) : splat(0);
    for (Size tap = 0; tap < taps; tap++, weights += channels) {
        const float *place = windows + job->offsets[tap] + c;
        for (int v = 0; v < vectors; v++) {
            Vector weight = load(weights + v * LANES, n);
            for (int x = 0; x < pixels; x++)
                sums[x][v] = multiply_add(load(place + x * step + v * LANES, n), weight, sums[x][v]);
        }
    }
    for (int x = 0; x < pixels; x++)
        for (int v = 0; v < vectors; v++) store(out + x * p->out.strides[2] + c + v * LANES, sums[x][v], n);
}

INLINE void depthwise_pixels(const TapJob *job, const float *windows, float *out, int pixels, int vectors) {
    Size channels = ((const Depthwise *)job->given)->out.shape[3], first = 0;
    for (; first + vectors * LANES <= channels; first += vectors * LANES)
        depthwise_block(job, windows, out, first, LANES, pixels, vectors);
    FOR_VECTORS(c, n, channels - first, { depthwise_block(job, windows, out, first + c, n, pixels, 1); });
}

static void depthwise_work(const void *job, Size start, Size stop, void *scratch) {
    const Depthwise *p = ((const TapJob *)job)->given;
    Size width = p->out.shape[2], window_step = p->windows.strides[2], out_step = p->out.strides[2];
    for (Size row = start; row < stop; row++) {
        const float *windows = row_at(&p->windows, row);
        float *out = row_at(&p->out, row);
        Size x = 0;
        for (; x + 4 <= width; x += 4) depthwise_pixels(job, windows + x * window_step, out + x * out_step, 4, 2);
        for (; x < width; x++) depthwise_pixels(job, windows + x * window_step, out + x * out_step, 1, 4);
    }
}

static const char *depthwise(const void *arguments) {
    const Depthwise *p = arguments;
    const Size *shape = p->out.shape;
    if (last_axis_has_gaps(&p->windows) || last_axis_has_gaps(&p->out)) return "the channels have gaps";
    Size *offsets = tap_offsets(&p->windows, 0), grain = grain_of(shape[2] * shape[3]);
    if (!offsets) return OUT_OF_MEMORY;
    const char *fault = run_tasks(depthwise_work, &(TapJob){p, offsets}, shape[0] * shape[1], grain, 0);
    free(offsets);
    return fault;
}

static const Kernel DEPTHWISE = {"depthwise",
                                 depthwise,
                                 {{"windows", FLOAT32 | STRIDED, "byxijkc"},
                                  {"weight", FLOAT32, "ijkc"},
                                  {"bias", FLOAT32 | OPTIONAL, "c"},
                                  {"out", FLOAT32 | STRIDED | WRITTEN, "byxc"}}};

/* sums[i, j, k, c] = sum over b, y and x of windows[b, y, x, i, j, k, c] * dy[b, y, x, c] */
typedef struct {
    Argument windows, dy, sums;
} DepthwiseGradient;

enum { TAPS = 9 }; /* at a time: they share each vector of dy. Beyond the last tap, the first is computed and dropped */

static void depthwise_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const TapJob *own = ((const PartialSums *)job)->given;
    const DepthwiseGradient *p = own->given;
    Size width = p->dy.shape[2], channels = p->dy.shape[3], taps = tap_count(&p->windows);
    Size window_step = p->windows.strides[2], dy_step = p->dy.strides[2];
    for (Size row = start; row < stop; row++) {
        const float *windows = row_at(&p->windows, row), *dy = row_at(&p->dy, row);
        FOR_VECTORS(c, n, channels, {
            for (Size first = 0; first < taps; first += TAPS) {
                Vector sums[TAPS] = {0};
                for (Size x = 0; x < width; x++) {
                    const float *window = windows + x * window_step + c;
                    Vector slope = load(dy + x * dy_step + c, n);
                    for (int i = 0; i < TAPS; i++)
                        sums[i] = multiply_add(load(window + own->offsets[first + i], n), slope, sums[i]);
                }
                float *totals = part_of(job, start) + first * channels + c;
                for (int i = 0; i < TAPS; i++)
                    if (first + i < taps) store(totals + i * channels, load(totals + i * channels, n) + sums[i], n);
            }
        });
    }
}

static const char *depthwise_weight_gradient(const void *arguments) {
    const DepthwiseGradient *p = arguments;
    const Size *shape = p->dy.shape;
    if (last_axis_has_gaps(&p->windows) || last_axis_has_gaps(&p->dy)) return "the channels have gaps";
    Size *offsets = tap_offsets(&p->windows, TAPS), rows = shape[0] * shape[1];
    if (!offsets) return OUT_OF_MEMORY;
    Size grain = grain_of_sums(rows, shape[2] * shape[3]);
    const char *fault = sum_over_rows(depthwise_gradient_work, &(TapJob){p, offsets}, rows, grain, &p->sums);
    free(offsets);
    return fault;
}

static const Kernel DEPTHWISE_WEIGHT_GRADIENT = {"depthwise_weight_gradient",
                                                 depthwise_weight_gradient,
                                                 {{"windows", FLOAT32 | STRIDED, "byxijkc"},
                                                  {"dy", FLOAT32 | STRIDED, "byxc"},
                                                  {"sums", FLOAT64 | WRITTEN, "ijkc"}}};
