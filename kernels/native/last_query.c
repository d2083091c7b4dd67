/* The attention of one query that sees all keys, as in generation. Defined in mpitrain/ops/attention.py.

   Query head h uses head h mod their number of keys and values, which are read where the cache has them. */

typedef struct {
    Argument q, k, v, y, scale, cap;
} LastQuery;

static void last_query_work(const void *job, Size start, Size stop, void *scratch) {
    const LastQuery *p = job;
    Size keys = p->k.shape[0], width = p->q.shape[1], stride = p->k.shape[1] * width;
    float *weights = scratch, scale = p->scale.number, cap = p->cap.number;
    for (Size head = start; head < stop; head++) {
        const float *q = p->q.floats + head * width;
        const float *k = p->k.floats + head * width % stride, *v = p->v.floats + head * width % stride;
        float largest = -INFINITY;
        for (Size key = 0; key < keys; key++) {
            Vector sum = {0};
            FOR_VECTORS(j, n, width, { sum = multiply_add(load(q + j, n), load(k + key * stride + j, n), sum); });
            float score = scale * sum_of_lanes(sum);
            weights[key] = cap ? cap * tanhf(score / cap) : score;
            largest = weights[key] > largest ? weights[key] : largest;
        }
        Vector total = {0};
        FOR_VECTORS(key, n, keys, {
            Vector power = first_lanes(exponential(load(weights + key, n) - largest, WEIGHT_CUTOFF), n, 0);
            store(weights + key, power, n);
            total += power;
        });
        FOR_VECTORS(j, n, width, {
            Vector sum = {0}, other = {0}; /* two sums in turn: each waits for its last addition */
            for (Size key = 0; key < keys; key++) {
                Vector next = multiply_add(splat(weights[key]), load(v + key * stride + j, n), other);
                other = sum;
                sum = next;
            }
            store(p->y.floats + head * width + j, (sum + other) / sum_of_lanes(total), n);
        });
    }
}

static const char *last_query(const void *arguments) {
    const LastQuery *p = arguments;
    Size keys = p->k.shape[0];
    if (!p->k.size) return "expected keys";
    return run_tasks(last_query_work, p, p->q.shape[0], grain_of(keys * p->q.shape[1]), keys * sizeof(float));
}

static const Kernel LAST_QUERY = {"last_query",
                                  last_query,
                                  {{"q", FLOAT32, "hw"},
                                   {"k", FLOAT32, "kgw"},
                                   {"v", FLOAT32, "kgw"},
                                   {"y", FLOAT32 | WRITTEN, "hw"},
                                   {"scale", NUMBER},
                                   {"cap", NUMBER}}};
