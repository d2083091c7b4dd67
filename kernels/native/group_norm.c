/* Group norm, a sample at a time, by the passes of columns.c. Defined in mpitrain/nn/layers/group_norm.py.

   `moments` has for each sample the mean and the scale of each channel, which are those of its group. */

typedef struct {
    Argument x, dy, gain, bias, out, moments, sums, groups, eps;
} GroupNorm;

/* The scratch of a task: for each channel two totals, two partial sums, and three factors. */
typedef struct {
    double *totals;
    float *sums, *factors;
} OfChannels;

INLINE OfChannels of_channels(void *scratch, Size width) {
    return (OfChannels){scratch, (float *)scratch + 4 * width, (float *)scratch + 6 * width};
}

/* Write the two sums of `add_rows` for a whole sample into `totals`. */
INLINE void sum_sample(const float *x, const float *centre, const float *dy, Size rows, Size width, float *sums,
                       double *totals) {
    enum { IN_FLOAT32 = 256 }; /* rows */
    memset(totals, 0, 2 * width * sizeof(double));
    for (Size first = 0; first < rows; first += IN_FLOAT32) {
        memset(sums, 0, 2 * width * sizeof(float));
        Size at = first * width;
        add_rows(false, x + at, centre, dy ? dy + at : NULL, smaller(IN_FLOAT32, rows - first), width, sums);
        for (Size j = 0; j < 2 * width; j++) totals[j] += sums[j];
    }
}

static void group_norm_work(const void *job, Size start, Size stop, void *scratch) {
    const GroupNorm *p = job;
    Size rows = p->x.shape[1], width = p->x.shape[2], size = width / p->groups.integer, few = smaller(rows, 16);
    OfChannels own = of_channels(scratch, width);
    double each = 1.0 / (rows * size);
    for (Size sample = start; sample < stop; sample++) {
        const float *x = p->x.floats + sample * rows * width;
        double *means = p->moments.doubles + sample * 2 * width, *scales = means + width;
        float *shifts = own.factors + 2 * width; /* the mean of a few rows: squares of the rest do not cancel */
        memset(shifts, 0, width * sizeof(float));
        add_rows(false, x, NULL, NULL, few, width, shifts);
        for (Size j = 0; j < width; j++) shifts[j] /= few;
        sum_sample(x, shifts, NULL, rows, width, own.sums, own.totals);
        for (Size first = 0; first < width; first += size) {
            double mean = 0, squares = 0;
            for (Size j = first; j < first + size; j++) mean += own.totals[j] + (double)rows * shifts[j];
            mean *= each;
            for (Size j = first; j < first + size; j++) {
                double apart = shifts[j] - mean;
                squares += own.totals[width + j] + apart * (2 * own.totals[j] + rows * apart);
            }
            double scale = 1 / sqrt((squares < 0 ? 0 : squares) * each + p->eps.number);
            for (Size j = first; j < first + size; j++) means[j] = mean, scales[j] = scale;
        }
        for (Size j = 0; j < width; j++) {
            double factor = p->gain.floats[j] * scales[j];
            own.factors[j] = p->bias.floats[j] - means[j] * factor;
            own.factors[width + j] = factor;
        }
        scale_rows(false, x, NULL, own.factors, rows, width, p->out.floats + sample * rows * width);
    }
}

/* sums: for each sample those of dy and of dy * xhat. */
static void group_norm_sums_work(const void *job, Size start, Size stop, void *scratch) {
    const GroupNorm *p = job;
    Size rows = p->x.shape[1], width = p->x.shape[2];
    OfChannels own = of_channels(scratch, width);
    for (Size sample = start, at = start * rows * width; sample < stop; sample++, at += rows * width) {
        const double *means = p->moments.doubles + sample * 2 * width;
        double *sums = p->sums.doubles + sample * 2 * width;
        for (Size j = 0; j < width; j++) own.factors[j] = means[j];
        sum_sample(p->x.floats + at, own.factors, p->dy.floats + at, rows, width, own.sums, sums);
        for (Size j = 0; j < width; j++) sums[width + j] *= means[width + j];
    }
}

static void group_norm_backward_work(const void *job, Size start, Size stop, void *scratch) {
    const GroupNorm *p = job;
    Size rows = p->x.shape[1], width = p->x.shape[2], size = width / p->groups.integer;
    float *factors = of_channels(scratch, width).factors, *gain = p->gain.floats;
    double each = 1.0 / (rows * size);
    for (Size sample = start, at = start * rows * width; sample < stop; sample++, at += rows * width) {
        const double *means = p->moments.doubles + sample * 2 * width, *sums = p->sums.doubles + sample * 2 * width;
        for (Size first = 0; first < width; first += size) {
            double shift = 0, stretch = 0, scale = means[width + first];
            for (Size j = first; j < first + size; j++)
                shift += gain[j] * sums[j], stretch += gain[j] * sums[width + j];
            double by_x = -scale * scale * stretch * each, constant = -scale * shift * each - means[first] * by_x;
            for (Size j = first; j < first + size; j++)
                factors[j] = constant, factors[width + j] = by_x, factors[2 * width + j] = gain[j] * scale;
        }
        scale_rows(false, p->x.floats + at, p->dy.floats + at, factors, rows, width, p->out.floats + at);
    }
}

static const char *run_group_norm(Work *work, GroupNorm p) {
    Size width = p.x.shape[2];
    if (p.moments.shape[1] != 2) return "expected two moments";
    if (!p.x.size || p.groups.integer < 1 || width % p.groups.integer) return "expected samples, and whole groups";
    return run_tasks(work, &p, p.x.shape[0], grain_of(p.x.shape[1] * width), 9 * width * sizeof(float));
}

static const char *group_norm(const void *arguments) {
    const Argument *a = arguments;
    GroupNorm p = {.x = a[0], .gain = a[1], .bias = a[2], .out = a[3], .moments = a[4], .groups = a[5], .eps = a[6]};
    return run_group_norm(group_norm_work, p);
}

static const char *group_norm_sums(const void *arguments) {
    const Argument *a = arguments;
    GroupNorm p = {.x = a[0], .dy = a[1], .moments = a[2], .sums = a[3], .groups = {.integer = 1}};
    return run_group_norm(group_norm_sums_work, p);
}

static const char *group_norm_backward(const void *arguments) {
    const Argument *a = arguments;
    GroupNorm p = {.x = a[0], .dy = a[1], .moments = a[2], .sums = a[3], .gain = a[4], .out = a[5], .groups = a[6]};
    return run_group_norm(group_norm_backward_work, p);
}

static const Kernel GROUP_NORM = {"group_norm",
                                  group_norm,
                                  {{"x", FLOATS | CUT, "brw"},
                                   {"gain", FLOAT32, "w"},
                                   {"bias", FLOAT32, "w"},
                                   {"y", FLOATS | CUT | WRITTEN, "brw"},
                                   {"moments", FLOAT64 | CUT | WRITTEN, "bsw"},
                                   {"groups", INTEGER},
                                   {"eps", NUMBER}},
                                  in_pieces};

static const Kernel GROUP_NORM_SUMS = {"group_norm_sums",
                                       group_norm_sums,
                                       {{"x", FLOATS | CUT, "brw"},
                                        {"dy", FLOATS | CUT, "brw"},
                                        {"moments", FLOAT64 | CUT, "bsw"},
                                        {"sums", FLOAT64 | CUT | WRITTEN, "bsw"}},
                                       in_pieces};

static const Kernel GROUP_NORM_BACKWARD = {"group_norm_backward",
                                           group_norm_backward,
                                           {{"x", FLOATS | CUT, "brw"},
                                            {"dy", FLOATS | CUT, "brw"},
                                            {"moments", FLOAT64 | CUT, "bsw"},
                                            {"sums", FLOAT64 | CUT, "bsw"},
                                            {"gain", FLOAT32, "w"},
                                            {"dx", FLOATS | CUT | WRITTEN, "brw"},
                                            {"groups", INTEGER}},
                                           in_pieces};
