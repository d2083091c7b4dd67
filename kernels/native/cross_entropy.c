/* Softmax and cross-entropy, with the gradient, which may overwrite the logits. Defined in
   mpitrain/ops/cross_entropy.py. A row with a negative label counts for nothing. */

typedef struct {
    Argument logits, labels, gradient, losses, right, scale, smoothing;
} CrossEntropy;

static float largest_of(const float *x, Size count) {
    Vector lanes = splat(-INFINITY);
    FOR_VECTORS(j, n, count, { lanes = at_least(lanes, first_lanes(load(x + j, n), n, -INFINITY)); });
    float largest = lanes[0];
    for (int lane = 1; lane < LANES; lane++) largest = lanes[lane] > largest ? lanes[lane] : largest;
    return largest;
}

static void cross_entropy_work(const void *job, Size start, Size stop, void *scratch) {
    enum { RUN = 1024 }; /* classes that are summed in float32 */
    const CrossEntropy *p = job;
    Size classes = p->logits.shape[1];
    double scale = p->scale.number, smoothing = p->smoothing.number;
    for (Size row = start; row < stop; row++) {
        const float *logits = p->logits.floats + row * classes;
        float *gradient = p->gradient.floats + row * classes;
        int64_t label = p->labels.integers[row];
        if (label < 0) {
            memset(gradient, 0, classes * sizeof(float));
            p->losses.doubles[row] = p->right.bytes[row] = 0;
            continue;
        }
        float largest = largest_of(logits, classes), own = logits[label] - largest;
        bool right = own == 0;
        for (Size j = 0; right && j < label; j++) right = logits[j] != largest;
        double total = 0, shifted_total = 0;
        for (Size first = 0; first < classes; first += RUN) {
            Vector powers = {0}, shifted_sum = {0};
            FOR_VECTORS(j, n, smaller(RUN, classes - first), {
                Vector shifted = first_lanes(load(logits + first + j, n) - largest, n, 0);
                Vector power = exponential(shifted, WEIGHT_CUTOFF);
                store(gradient + first + j, power, n);
                powers += first_lanes(power, n, 0);
                shifted_sum += shifted;
            });
            total += sum_of_lanes(powers);
            shifted_total += sum_of_lanes(shifted_sum);
        }
        float factor = scale / total, spread = scale * smoothing / classes;
        FOR_VECTORS(j, n, classes, { store(gradient + j, load(gradient + j, n) * factor - spread, n); });
        gradient[label] -= (float)(scale * (1 - smoothing));
        double smoothed = smoothing ? smoothing / classes * shifted_total : 0; /* a logit may be -inf */
        p->losses.doubles[row] = logf(total) - (1 - smoothing) * own - smoothed;
        p->right.bytes[row] = right;
    }
}

static const char *cross_entropy(const void *arguments) {
    const CrossEntropy *p = arguments;
    for (Size row = 0; row < p->labels.size; row++)
        if (p->labels.integers[row] >= p->logits.shape[1]) return "a label is no class";
    return run_tasks(cross_entropy_work, p, p->labels.size, grain_of(p->logits.shape[1]), 0);
}

static const Kernel CROSS_ENTROPY = {"cross_entropy",
                                     cross_entropy,
                                     {{"logits", FLOATS | CUT, "rc"},
                                      {"labels", INT64 | CUT, "r"},
                                      {"gradient", FLOATS | CUT | WRITTEN, "rc"},
                                      {"losses", FLOAT64 | CUT | WRITTEN, "r"},
                                      {"right", BYTES | CUT | WRITTEN, "r"},
                                      {"scale", NUMBER},
                                      {"smoothing", NUMBER}},
                                     in_pieces};
