/* What convolutions need besides matmul.c: a border around images.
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
