/* Convolutions in which each lane has a group of its own: depthwise ones, and those of many small groups. Called by
   mpitrain/ops/compiled_convolution.py.

   A tap is a place (i, j) of the window, and an input k of a group. The last axis of all arrays numbers the groups:

       y[pixel, g] = bias[g] + the sum over all taps of images[under (i, j), k, g] * weight[i, j, k, g]

   So little is computed for each number that a copy with a border would take a third of the time. Instead the pixels of
   a row go in runs: those whose windows lie inside share one list of taps, and each other one has its own. */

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

/* For the gradient, `y` is that of the result, and `weight` gets the sums in float64. */
typedef struct {
    Argument images, weight, y, stride_down, stride_across, dilation_down, dilation_across;
    Border border;
    Argument bias;
} Depthwise;

#define WINDOW_PARAMETERS                                                                                              \
    {"stride_down", INTEGER}, {"stride_across", INTEGER}, {"dilation_down", INTEGER}, {"dilation_across", INTEGER},    \
        BORDER_PARAMETERS

/* Where a tap lies in the images, and in the weight. */
typedef struct {
    Size pixel, weight;
} Tap;

enum { TAPS = 9 }; /* of a gradient at a time: they share each vector of dy */

/* Some `pixels` of the result in a row, from `y` on. The windows of the next lie `step` further. */
typedef struct {
    float *y;
    Size pixels, step, count;
    const Tap *taps; /* `count` of the first pixel, without those in zeros; then `TAPS` that may be read */
} Run;

/* Return the run that begins at the pixel `x` of a row. */
static Run run_at(const Depthwise *p, Size row, Size x, Tap *taps) {
    const Size *shape = p->images.shape, *kernel = p->weight.shape;
    Size groups = shape[4], stride = p->stride_across.integer, count = 0;
    Size top = row % p->y.shape[1] * p->stride_down.integer - p->border.top.integer;
    Size left = x * stride - p->border.left.integer, right = left + (kernel[1] - 1) * p->dilation_across.integer;
    for (Size i = 0; i < kernel[0]; i++) {
        Size down = source_of(top + i * p->dilation_down.integer, shape[1], p->border.mode_down.integer);
        for (Size j = 0; j < kernel[1] && down >= 0; j++) {
            Size across = source_of(left + j * p->dilation_across.integer, shape[2], p->border.mode_across.integer);
            Size pixel = (row / p->y.shape[1] * shape[1] + down) * shape[2] + across, place = i * kernel[1] + j;
            for (Size k = 0; k < shape[3] && across >= 0; k++)
                taps[count++] = (Tap){(pixel * shape[3] + k) * groups, (place * shape[3] + k) * groups};
        }
    }
    for (Size spare = count; count && spare < count + TAPS; spare++) taps[spare] = taps[0];
    Size pixels = left >= 0 && right < shape[2] ? smaller(1 + (shape[2] - 1 - right) / stride, p->y.shape[2] - x) : 1;
    return (Run){row_at(&p->y, row) + x * p->y.strides[2], pixels, stride * shape[3] * groups, count, taps};
}

/* Some pixels from `x` on, and some vectors of groups from `g` on, each of `n`. Each sum waits for its last addition,
   so there should be eight. */
INLINE void depthwise_block(const Depthwise *p, Run run, Size x, Size g, Size n, int pixels, int vectors) {
    const float *images = p->images.floats + x * run.step + g, *weights = p->weight.floats + g;
    Vector sums[4][4];
    for (int v = 0; v < vectors; v++)
        for (int i = 0; i < pixels; i++)
            sums[i][v] = p->bias.floats ? load(p->bias.floats + g + v * LANES, n) : splat(0);
    for (const Tap *tap = run.taps; tap < run.taps + run.count; tap++) {
        for (int v = 0; v < vectors; v++) {
            Vector weight = load(weights + tap->weight + v * LANES, n);
            for (int i = 0; i < pixels; i++)
                sums[i][v] = multiply_add(load(images + tap->pixel + i * run.step + v * LANES, n), weight, sums[i][v]);
        }
    }
    for (int i = 0; i < pixels; i++)
        for (int v = 0; v < vectors; v++) store(run.y + (x + i) * p->y.strides[2] + g + v * LANES, sums[i][v], n);
}

INLINE void depthwise_pixels(const Depthwise *p, Run run, Size x, int pixels, int vectors) {
    Size groups = p->y.shape[3], first = 0;
    for (; first + vectors * LANES <= groups; first += vectors * LANES)
        depthwise_block(p, run, x, first, LANES, pixels, vectors);
    FOR_VECTORS(g, n, groups - first, { depthwise_block(p, run, x, first + g, n, pixels, 1); });
}

static void depthwise_work(const void *job, Size start, Size stop, void *scratch) {
    const Depthwise *p = job;
    for (Size row = start; row < stop; row++) {
        for (Size first = 0; first < p->y.shape[2];) {
            Run run = run_at(p, row, first, scratch);
            Size x = 0;
            for (; x + 4 <= run.pixels; x += 4) depthwise_pixels(p, run, x, 4, 2);
            for (; x < run.pixels; x++) depthwise_pixels(p, run, x, 1, 4);
            first += run.pixels;
        }
    }
}

static void depthwise_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const Depthwise *p = ((const PartialSums *)job)->given;
    float *totals = part_of(job, start);
    for (Size row = start; row < stop; row++) {
        for (Size first = 0; first < p->y.shape[2];) {
            Run run = run_at(p, row, first, scratch);
            FOR_VECTORS(g, n, p->y.shape[3], {
                for (Size at = 0; at < run.count; at += TAPS) {
                    const Tap *taps = run.taps + at;
                    Vector sums[TAPS] = {0};
                    for (Size x = 0; x < run.pixels; x++) {
                        const float *images = p->images.floats + x * run.step + g;
                        Vector slope = load(run.y + x * p->y.strides[2] + g, n);
                        for (int i = 0; i < TAPS; i++)
                            sums[i] = multiply_add(load(images + taps[i].pixel, n), slope, sums[i]);
                    }
                    for (int i = 0; i < TAPS; i++) {
                        float *total = totals + taps[i].weight + g;
                        if (at + i < run.count) store(total, load(total, n) + sums[i], n);
                    }
                }
            });
            first += run.pixels;
        }
    }
}

/* Return what is wrong with the arguments, or NULL. */
static const char *check_depthwise(const Depthwise *p) {
    int64_t numbers[] = {p->stride_down.integer,     p->stride_across.integer, p->dilation_down.integer,
                         p->dilation_across.integer, p->border.top.integer,    p->border.left.integer};
    for (int i = 0; i < 6; i++)
        if (numbers[i] < (i < 4 ? 1 : INT32_MIN) || numbers[i] > INT32_MAX)
            return "a number of the window is out of range";
    return last_axis_has_gaps(&p->y) ? "the channels have gaps" : NULL;
}

INLINE size_t bytes_of_taps(const Depthwise *p) {
    return (p->weight.shape[0] * p->weight.shape[1] * p->weight.shape[2] + TAPS) * sizeof(Tap);
}

static const char *depthwise(const void *arguments) {
    const Depthwise *p = arguments;
    const Size *shape = p->y.shape;
    const char *fault = check_depthwise(p);
    return fault ? fault
                 : run_tasks(depthwise_work, p, shape[0] * shape[1], grain_of(shape[2] * shape[3]), bytes_of_taps(p));
}

static const Kernel DEPTHWISE = {"depthwise",
                                 depthwise,
                                 {{"images", FLOAT32, "bhwkg"},
                                  {"weight", FLOAT32, "ijkg"},
                                  {"y", FLOAT32 | STRIDED | WRITTEN, "byxg"},
                                  WINDOW_PARAMETERS,
                                  {"bias", FLOAT32 | OPTIONAL, "g"}}};

static const char *depthwise_weight_gradient(const void *arguments) {
    const Depthwise *p = arguments;
    Size rows = p->y.shape[0] * p->y.shape[1], grain = grain_of_sums(rows, p->y.shape[2] * p->y.shape[3]);
    const char *fault = check_depthwise(p);
    return fault ? fault : sum_with_scratch(depthwise_gradient_work, p, rows, grain, &p->weight, bytes_of_taps(p));
}

static const Kernel DEPTHWISE_WEIGHT_GRADIENT = {"depthwise_weight_gradient",
                                                 depthwise_weight_gradient,
                                                 {{"images", FLOAT32, "bhwkg"},
                                                  {"sums", FLOAT64 | WRITTEN, "ijkg"},
                                                  {"dy", FLOAT32 | STRIDED, "byxg"},
                                                  WINDOW_PARAMETERS}};
