/* Upsampling along one side, and its gradient. Defined in mpitrain/ops/upsample.py. A task is some pixels of x. */

typedef struct {
    Argument x, y, linear;
} Upsample;

/* Return how far a copy lies from the centre of its pixel; 0 if it is not interpolated. */
INLINE float copy_offset(const Upsample *p, Size copy) {
    return p->linear.integer ? (copy + 0.5) / p->y.shape[2] - 0.5 : 0;
}

/* Return the pixel that lies one step forwards or backwards; at the end of a side, the pixel itself. */
INLINE Size neighbour_of(Size pixel, Size place, Size side, bool forwards) {
    return forwards ? pixel + (place + 1 < side) : pixel - (place > 0);
}

static void upsample_work(const void *job, Size start, Size stop, void *scratch) {
    const Upsample *p = job;
    Size side = p->y.shape[1], factor = p->y.shape[2], run = p->y.shape[3];
    for (Size pixel = start; pixel < stop; pixel++) {
        const float *own = p->x.floats + pixel * run;
        for (Size copy = 0, place = pixel % side; copy < factor; copy++) {
            float offset = copy_offset(p, copy), share = fabsf(offset),
                  *to = p->y.floats + (pixel * factor + copy) * run;
            const float *other = p->x.floats + neighbour_of(pixel, place, side, offset > 0) * run;
            FOR_VECTORS(c, n, run, {
                Vector x = load(own + c, n);
                store(to + c, share && other != own ? x + (load(other + c, n) - x) * share : x, n);
            });
        }
    }
}

/* Here `y` is the gradient of the result, and `x` gets that of the input. */
static void upsample_gradient_work(const void *job, Size start, Size stop, void *scratch) {
    const Upsample *p = job;
    Size side = p->y.shape[1], factor = p->y.shape[2], run = p->y.shape[3];
    for (Size pixel = start; pixel < stop; pixel++) {
        float *to = p->x.floats + pixel * run;
        for (Size copy = 0, place = pixel % side; copy < factor; copy++) {
            float offset = copy_offset(p, copy), share = fabsf(offset);
            const float *own = p->y.floats + (pixel * factor + copy) * run;
            /* The copy gives a share to one neighbour, and this pixel gets one from the other neighbour's copy. */
            Size giver = neighbour_of(pixel, place, side, offset < 0);
            float kept = neighbour_of(pixel, place, side, offset > 0) == pixel ? 1 : 1 - share;
            const float *other = p->y.floats + (giver * factor + copy) * run;
            FOR_VECTORS(c, n, run, {
                Vector sum = load(own + c, n) * kept;
                if (share && giver != pixel) sum += load(other + c, n) * share;
                store(to + c, copy ? load(to + c, n) + sum : sum, n);
            });
        }
    }
}

static const char *run_upsample(const Upsample *p, Work *work) {
    const Size *shape = p->y.shape;
    if (shape[2] < 1) return "expected a factor of 1 or more";
    return run_tasks(work, p, shape[0] * shape[1], grain_of(shape[2] * shape[3]), 0);
}

static const char *upsample(const void *arguments) { return run_upsample(arguments, upsample_work); }
static const char *upsample_gradient(const void *arguments) { return run_upsample(arguments, upsample_gradient_work); }

static const Kernel UPSAMPLE = {
    "upsample",
    upsample,
    {{"x", FLOATS | CUT, "bsr"}, {"y", FLOATS | CUT | WRITTEN, "bsfr"}, {"linear", INTEGER}},
    in_pieces};

static const Kernel UPSAMPLE_GRADIENT = {
    "upsample_gradient",
    upsample_gradient,
    {{"dx", FLOAT32 | WRITTEN, "bsr"}, {"dy", FLOAT32, "bsfr"}, {"linear", INTEGER}}};
