/* Max pooling and its gradient, a few images to a task. Defined in mpitrain/ops/max_pool.py.

   The winners of a row of windows wait in the scratch as 32-bit integers, which lie in vectors as the numbers do. */

typedef struct {
    Argument images, pooled, winners, window; /* window: kernel, stride and padding, each down and across */
} MaxPool;

/* The places of a window along one axis that lie inside the image, and the pixel of place 0. */
typedef struct {
    Size first, end, origin;
} Places;

INLINE Places places_of(const MaxPool *p, int axis, Size window) {
    const int64_t *numbers = p->window.integers + axis;
    Size origin = window * numbers[2] - numbers[4];
    return (Places){larger(0, -origin), smaller(numbers[0], p->images.shape[1 + axis] - origin), origin};
}

static void max_pool_work(const void *job, Size start, Size stop, void *scratch) {
    const MaxPool *p = job;
    Size width = p->images.shape[2], channels = p->images.shape[3], kernel = p->window.integers[1];
    Size rows = p->pooled.shape[1], length = p->pooled.shape[2] * channels;
    for (Size row = start * rows; row < stop * rows; row++) {
        const float *image = p->images.floats + row / rows * p->images.shape[1] * width * channels;
        float *pooled = p->pooled.floats + row * length;
        Places down = places_of(p, 0, row % rows);
        for (Size x = 0; x < p->pooled.shape[2]; x++) {
            Places across = places_of(p, 1, x);
            FOR_VECTORS(c, n, channels, {
                Vector largest = splat(-INFINITY), winner = {0};
                for (Size i = down.first; i < down.end; i++) {
                    for (Size j = across.first; j < across.end; j++) {
                        Vector seen = load(image + ((down.origin + i) * width + across.origin + j) * channels + c, n);
                        Integers wins = seen > largest;
                        winner = where(wins, (Vector)((Integers){0} + (int32_t)(i * kernel + j)), winner);
                        largest = where(wins | (seen != seen), seen, largest);
                    }
                }
                store(pooled + x * channels + c, largest, n);
                store((float *)scratch + x * channels + c, winner, LANES);
            });
        }
        uint8_t *restrict winners = p->winners.bytes + row * length;
        for (Size i = 0; i < length; i++) winners[i] = ((const int32_t *)scratch)[i];
    }
}

/* Here `pooled` is the gradient of the result, and `images` gets that of the input. */
static void max_pool_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const MaxPool *p = job;
    const int64_t *window = p->window.integers;
    Size height = p->images.shape[1], width = p->images.shape[2], channels = p->images.shape[3], kernel = window[1];
    Size rows = p->pooled.shape[1], length = p->pooled.shape[2] * channels;
    bool once = true; /* each pixel lies in exactly one window */
    for (int axis = 0; axis < 2; axis++)
        once &= window[axis] == window[2 + axis] && !window[4 + axis] &&
                p->pooled.shape[1 + axis] * window[axis] == p->images.shape[1 + axis];
    for (Size number = start; number < stop; number++) {
        float *image = p->images.floats + number * height * width * channels;
        if (!once) memset(image, 0, height * width * channels * sizeof(float));
        for (Size y = 0; y < rows; y++) {
            const float *pooled = p->pooled.floats + (number * rows + y) * length;
            const uint8_t *restrict winners = p->winners.bytes + (number * rows + y) * length;
            for (Size i = 0; i < length; i++) ((int32_t *)scratch)[i] = winners[i];
            Places down = places_of(p, 0, y);
            for (Size i = down.first; i < down.end; i++) {
                for (Size x = 0; x < p->pooled.shape[2]; x++) {
                    Places across = places_of(p, 1, x);
                    for (Size j = across.first; j < across.end; j++) {
                        float *pixel = image + ((down.origin + i) * width + across.origin + j) * channels;
                        FOR_VECTORS(c, n, channels, {
                            Integers winner = (Integers)load((const float *)scratch + x * channels + c, n);
                            Vector slope = load(pooled + x * channels + c, n);
                            slope = where(winner == (int32_t)(i * kernel + j), slope, splat(0));
                            store(pixel + c, once ? slope : load(pixel + c, n) + slope, n);
                        });
                    }
                }
            }
        }
    }
}

static const char *run_max_pool(const MaxPool *p, Work *work) {
    if (p->window.size != 6) return "expected six numbers of the window";
    for (int i = 0; i < 6; i++)
        if (p->window.integers[i] < 0 || p->window.integers[i] > INT32_MAX)
            return "a number of the window is out of range";
    const Size *shape = p->images.shape;
    size_t scratch = (p->pooled.shape[2] * shape[3] + LANES) * sizeof(int32_t);
    return run_tasks(work, p, shape[0], grain_of(shape[1] * shape[2] * shape[3]), scratch);
}

static const char *max_pool(const void *arguments) { return run_max_pool(arguments, max_pool_work); }
static const char *max_pool_gradient(const void *arguments) { return run_max_pool(arguments, max_pool_gradient_work); }

static const Kernel MAX_POOL = {"max_pool",
                                max_pool,
                                {{"x", FLOATS | CUT, "bhwc"},
                                 {"y", FLOATS | CUT | WRITTEN, "byxc"},
                                 {"winners", BYTES | CUT | WRITTEN, "byxc"},
                                 {"window", INT64, "n"}},
                                in_pieces};

static const Kernel MAX_POOL_GRADIENT = {"max_pool_gradient",
                                         max_pool_gradient,
                                         {{"dx", FLOATS | CUT | WRITTEN, "bhwc"},
                                          {"dy", FLOATS | CUT, "byxc"},
                                          {"winners", BYTES | CUT, "byxc"},
                                          {"window", INT64, "n"}},
                                         in_pieces};
