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

/* out[b, y, x, c] = bias[c] + sum over i and j of windows[b, y, x, i, j, c] * weight[i, j, c] */
typedef struct {
    Argument windows, weight, bias, out;
} Depthwise;

/* Several pixels at once: each sum waits for its last addition. */
INLINE void depthwise_pixels(const Depthwise *p, const float *windows, float *out, int pixels) {
    const Size *shape = p->windows.shape, *steps = p->windows.strides;
    FOR_VECTORS(c, n, shape[5], {
        Vector sums[4];
        for (int x = 0; x < pixels; x++) sums[x] = p->bias.floats ? load(p->bias.floats + c, n) : splat(0);
        for (Size i = 0; i < shape[3]; i++) {
            for (Size j = 0; j < shape[4]; j++) {
                Vector weight = load(p->weight.floats + (i * shape[4] + j) * shape[5] + c, n);
                const float *place = windows + i * steps[3] + j * steps[4] + c;
                for (int x = 0; x < pixels; x++) sums[x] = multiply_add(load(place + x * steps[2], n), weight, sums[x]);
            }
        }
        for (int x = 0; x < pixels; x++) store(out + x * p->out.strides[2] + c, sums[x], n);
    });
}

static void depthwise_work(const void *job, Size start, Size stop, void *scratch) {
    const Depthwise *p = job;
    Size width = p->out.shape[2], window_step = p->windows.strides[2], out_step = p->out.strides[2];
    for (Size row = start; row < stop; row++) {
        const float *windows = row_at(&p->windows, row);
        float *out = row_at(&p->out, row);
        Size x = 0;
        for (; x + 4 <= width; x += 4) depthwise_pixels(p, windows + x * window_step, out + x * out_step, 4);
        for (; x < width; x++) depthwise_pixels(p, windows + x * window_step, out + x * out_step, 1);
    }
}

static const char *depthwise(const void *arguments) {
    const Depthwise *p = arguments;
    const Size *shape = p->out.shape;
    if (last_axis_has_gaps(&p->windows) || last_axis_has_gaps(&p->out)) return "the channels have gaps";
    return run_tasks(depthwise_work, p, shape[0] * shape[1], grain_of(shape[2] * shape[3]), 0);
}

static const Kernel DEPTHWISE = {"depthwise",
                                 depthwise,
                                 {{"windows", FLOAT32 | STRIDED, "byxijc"},
                                  {"weight", FLOAT32, "ijc"},
                                  {"bias", FLOAT32 | OPTIONAL, "c"},
                                  {"out", FLOAT32 | STRIDED | WRITTEN, "byxc"}}};

/* sums[i, j, c] = sum over b, y and x of windows[b, y, x, i, j, c] * dy[b, y, x, c] */
typedef struct {
    Argument windows, dy, sums;
} DepthwiseGradient;

static void depthwise_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const DepthwiseGradient *p = ((const PartialSums *)job)->given;
    const Size *shape = p->windows.shape, *steps = p->windows.strides;
    Size width = shape[2], channels = shape[5];
    for (Size row = start; row < stop; row++) {
        const float *windows = row_at(&p->windows, row), *dy = p->dy.floats + row * width * channels;
        float *sums = part_of(job, start);
        for (Size place = 0; place < shape[3] * shape[4]; place++, sums += channels) {
            const float *seen = windows + place / shape[4] * steps[3] + place % shape[4] * steps[4];
            FOR_VECTORS(c, n, channels, {
                Vector sum = {0};
                for (Size x = 0; x < width; x++)
                    sum = multiply_add(load(seen + x * steps[2] + c, n), load(dy + x * channels + c, n), sum);
                store(sums + c, load(sums + c, n) + sum, n);
            });
        }
    }
}

static const char *depthwise_weight_gradient(const void *arguments) {
    const DepthwiseGradient *p = arguments;
    const Size *shape = p->dy.shape;
    if (last_axis_has_gaps(&p->windows)) return "the channels have gaps";
    Size rows = shape[0] * shape[1];
    return sum_over_rows(depthwise_gradient_work, p, rows, grain_of_sums(rows, shape[2] * shape[3]), &p->sums);
}

static const Kernel DEPTHWISE_WEIGHT_GRADIENT = {
    "depthwise_weight_gradient",
    depthwise_weight_gradient,
    {{"windows", FLOAT32 | STRIDED, "byxijc"}, {"dy", FLOAT32, "byxc"}, {"sums", FLOAT64 | WRITTEN, "ijc"}}};
