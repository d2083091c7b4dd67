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

/* out[image, top + y, left + x] = images[image, y, x], and the padding around it. `out` may be any band of its rows.
   Images of bfloat16 may become float32 on the way. */
typedef struct {
    Argument images, out;
    Border border;
} Pad;

/* Copy `count` numbers of the images, from number `from` on. */
INLINE void copy_pixels(const Pad *p, Size from, Size count, Size to) {
    if (p->images.type == FLOAT32) {
        FOR_VECTORS(i, n, count, { store(p->out.floats + to + i, load(p->images.floats + from + i, n), n); });
    } else if (p->out.type == FLOAT32) {
        widen_bfloat16(p->images.halves + from, count, p->out.floats + to);
    } else {
        memcpy(p->out.halves + to, p->images.halves + from, count * sizeof(uint16_t));
    }
}

/* Fill the pixels from `start` to `stop` of the padded row at `to`, which lie beside the image's row at `from`. */
static void pad_pixels(const Pad *p, Size from, Size to, Size start, Size stop) {
    Size channels = p->out.shape[3];
    for (Size x = start; x < stop; x++) {
        Size source = source_of(x - p->border.left.integer, p->images.shape[2], p->border.mode_across.integer);
        if (source < 0) {
            memset(number_at(&p->out, to + x * channels), 0, channels * bytes_of_number(&p->out));
        } else {
            copy_pixels(p, from + source * channels, channels, to + x * channels);
        }
    }
}

static void pad_work(const void *job, Size start, Size stop, void *scratch) {
    const Pad *p = job;
    Size height = p->images.shape[1], channels = p->out.shape[3], left = p->border.left.integer;
    Size within = p->images.shape[2] * channels, length = p->out.shape[2] * channels;
    for (Size row = start; row < stop; row++) {
        Size image = row / p->out.shape[1], to = row * length;
        Size y = source_of(row % p->out.shape[1] - p->border.top.integer, height, p->border.mode_down.integer);
        if (y < 0) {
            memset(number_at(&p->out, to), 0, length * bytes_of_number(&p->out));
            continue;
        }
        Size from = (image * height + y) * within;
        copy_pixels(p, from, within, to + left * channels);
        pad_pixels(p, from, to, 0, left);
        pad_pixels(p, from, to, left + p->images.shape[2], p->out.shape[2]);
    }
}

static const char *pad(const void *arguments) {
    const Pad *p = arguments;
    const Size *inner = p->images.shape, *outer = p->out.shape;
    int64_t left = p->border.left.integer;
    if (left < 0 || left > outer[2] - inner[2]) return "the images do not fit";
    if (p->images.type == FLOAT32 && p->out.type != FLOAT32) return "expected out as wide as the images";
    return run_tasks(pad_work, p, outer[0] * outer[1], grain_of(outer[2] * outer[3]), 0);
}

static const Kernel PAD = {
    "pad", pad, {{"images", FACTORS, "bhwc"}, {"out", FACTORS | WRITTEN, "byxc"}, BORDER_PARAMETERS}};

/* Return the first number of a row of pixels, or of windows, of an array (batch, height, ...). */
INLINE float *row_at(const Argument *array, Size row) {
    return array->floats + row / array->shape[1] * array->strides[0] + row % array->shape[1] * array->strides[1];
}
