/* Layer norm and, without a mean, RMS norm. A row is read from memory once. Defined in mpitrain/ops/normalise.py. */

typedef struct {
    Argument x, gain, bias, y, mean, rstd, eps;
} LayerNorm;

INLINE void normalise_rows(bool half, const LayerNorm *p, Size start, Size stop) {
    Size width = p->gain.size;
    const float *gain = p->gain.floats, *bias = p->bias.floats;
    for (Size row = start; row < stop; row++) {
        const void *x = number_at(&p->x, row * width);
        void *y = number_at(&p->y, row * width);
        float mean = 0;
        Vector sum = {0}, squares = {0};
        if (p->mean.floats) {
            FOR_VECTORS(j, n, width, { sum += load_as(half, x, j, n); });
            mean = p->mean.floats[row] = sum_of_lanes(sum) / width;
        }
        FOR_VECTORS(j, n, width, {
            Vector deviation = first_lanes(load_as(half, x, j, n) - mean, n, 0);
            squares += deviation * deviation;
        });
        float rstd = p->rstd.floats[row] = 1 / sqrtf(sum_of_lanes(squares) / width + (float)p->eps.number);
        FOR_VECTORS(j, n, width, {
            Vector normal = (load_as(half, x, j, n) - mean) * rstd;
            store_as(half, y, j, multiply_add(normal, load(gain + j, n), bias ? load(bias + j, n) : splat(0)), n);
        });
    }
}

static void layer_norm_work(const void *job, Size start, Size stop, void *scratch) {
    const LayerNorm *p = job;
    BY_TYPE(p->x, normalise_rows, p, start, stop);
}

static const char *layer_norm(const void *arguments) {
    const LayerNorm *p = arguments;
    return run_tasks(layer_norm_work, p, p->rstd.size, grain_of(p->gain.size), 0);
}

static const Kernel LAYER_NORM = {"layer_norm",
                                  layer_norm,
                                  {{"x", FLOATS | CUT, "rw"},
                                   {"gain", FLOATS, "w"},
                                   {"bias", FLOATS | OPTIONAL, "w"},
                                   {"y", FLOATS | CUT | WRITTEN, "rw"},
                                   {"mean", FLOAT32 | CUT | WRITTEN | OPTIONAL, "r"},
                                   {"rstd", FLOAT32 | CUT | WRITTEN, "r"},
                                   {"eps", NUMBER}},
                                  in_pieces_unless_bfloat16};

typedef struct {
    Argument x, mean, rstd, gain, dy, dx, sums; /* sums: the gradients of gain and bias */
} LayerNormBackward;

INLINE void normalise_rows_back(bool half, const LayerNormBackward *p, Size start, Size stop, float *dgain) {
    Size width = p->gain.size;
    const float *gain = p->gain.floats;
    float *dbias = dgain + width;
    for (Size row = start; row < stop; row++) {
        const void *x = number_at(&p->x, row * width), *dy = number_at(&p->dy, row * width);
        float mean = p->mean.floats ? p->mean.floats[row] : 0, rstd = p->rstd.floats[row];
        Vector sum = {0}, products = {0};
        FOR_VECTORS(j, n, width, {
            Vector normal = first_lanes((load_as(half, x, j, n) - mean) * rstd, n, 0), slope = load_as(half, dy, j, n);
            store(dgain + j, multiply_add(slope, normal, load(dgain + j, n)), n);
            store(dbias + j, load(dbias + j, n) + slope, n);
            slope *= load(gain + j, n);
            sum += slope;
            products += slope * normal;
        });
        if (!p->dx.floats) continue;
        void *dx = number_at(&p->dx, row * width);
        float shift = p->mean.floats ? sum_of_lanes(sum) / width : 0, share = sum_of_lanes(products) / width;
        FOR_VECTORS(j, n, width, {
            Vector normal = (load_as(half, x, j, n) - mean) * rstd;
            store_as(half, dx, j, (load_as(half, dy, j, n) * load(gain + j, n) - shift - normal * share) * rstd, n);
        });
    }
}

static void layer_norm_backward_work(const void *job, Size start, Size stop, void *scratch) {
    const LayerNormBackward *p = ((const PartialSums *)job)->given;
    BY_TYPE(p->x, normalise_rows_back, p, start, stop, part_of(job, start));
}

static const char *layer_norm_backward(const void *arguments) {
    const LayerNormBackward *p = arguments;
    if (p->sums.shape[0] != 2) return "expected two rows of sums";
    Size rows = p->rstd.size;
    return sum_over_rows(layer_norm_backward_work, p, rows, grain_of_sums(rows, p->gain.size), &p->sums);
}

static const Kernel LAYER_NORM_BACKWARD = {"layer_norm_backward",
                                           layer_norm_backward,
                                           {{"x", FLOATS | CUT, "rw"},
                                            {"mean", FLOAT32 | CUT | OPTIONAL, "r"},
                                            {"rstd", FLOAT32 | CUT, "r"},
                                            {"gain", FLOATS, "w"},
                                            {"dy", FLOATS | CUT, "rw"},
                                            {"dx", FLOATS | CUT | WRITTEN | OPTIONAL, "rw"},
                                            {"sums", FLOAT64 | SUMMED_UP | WRITTEN, "sw"}},
                                           in_pieces_unless_bfloat16};
