/* Scaled dot-product attention, forward and backward. Defined in mpitrain/ops/attention.py.

   A task is one head of one sample. It packs the keys and values once, and takes the queries a block at a time. The
   scores of a block have a row for each key and a column for each query, so that the softmax runs down the lanes. */

enum { QUERIES = TILE_COLUMNS < 32 ? 32 : TILE_COLUMNS };

typedef struct {
    Argument q, k, v, y, logsumexp, mask, scale, causal;
    Argument dy, dq, dk, dv; /* of the backward only */
} Attention;

/* One head: its sizes, and where its work lies in the scratch. */
typedef struct {
    Size sample, head, queries, keys, width;
    Size *by_one, *by_block, *in_panels, *listed; /* offsets: k, k * QUERIES, of column k in k and v; spare */
    Panels k, v, block;
    float *scores, *slopes, *dk, *dv;
    Ahead *ahead;
    bool backward;
} Head;

/* Give each array of a head its place, from `scratch` on. Return how many bytes they take. */
static size_t lay_out(Head *h, const Attention *p, char *scratch, bool backward) {
    h->backward = backward;
    h->queries = p->q.shape[1];
    h->keys = h->k.rows = h->v.rows = p->k.shape[1];
    h->width = p->q.shape[3];
    Size wide = round_up(h->width, TILE_COLUMNS), longest = larger(larger(h->keys, wide), QUERIES), used = 0;
#define PLACE(array, count)                                                                                            \
    (array = (void *)((uintptr_t)scratch + used), used += round_up((count) * sizeof *array, CACHE_LINE))
    PLACE(h->ahead, 1);
    PLACE(h->by_one, longest);
    PLACE(h->by_block, longest);
    PLACE(h->in_panels, longest);
    PLACE(h->listed, longest);
    PLACE(h->k.numbers, h->keys * wide);
    PLACE(h->v.numbers, h->keys * wide);
    PLACE(h->block.numbers, QUERIES * wide);
    PLACE(h->scores, h->keys * QUERIES);
    PLACE(h->slopes, backward * h->keys * QUERIES);
    PLACE(h->dk, backward * h->keys * h->width);
    PLACE(h->dv, backward * h->keys * h->width);
#undef PLACE
    return used;
}

/* Return this head's vector at a position of an array (batch, positions, heads, width). */
INLINE float *vector_at(const Argument *array, const Head *h, Size position) {
    return array->floats + h->sample * array->strides[0] + position * array->strides[1] + h->head * array->strides[2];
}

/* Pack the vectors of `count` positions as the rows of a matrix. */
static Panels pack_rows(const Head *h, const Argument *array, Size first, Size count, float *to) {
    for (Size i = 0; i < count; i++) h->listed[i] = i * array->strides[1];
    pack_panels(vector_at(array, h, first), h->listed, count, 1, h->width, to);
    return (Panels){to, count};
}

/* The same as its columns. */
static Panels pack_columns(const Head *h, const Argument *array, Size first, Size count) {
    pack_panels(vector_at(array, h, first), h->by_one, h->width, array->strides[1], count, h->block.numbers);
    return (Panels){h->block.numbers, h->width};
}

static Head open_head(const Attention *p, Size number, void *scratch, bool backward) {
    Head h = {.sample = number / p->q.shape[2], .head = number % p->q.shape[2]};
    lay_out(&h, p, scratch, backward);
    for (Size k = 0; k < larger(larger(h.keys, h.width), QUERIES); k++) {
        h.by_one[k] = k;
        h.by_block[k] = k * QUERIES;
        h.in_panels[k] = k / TILE_COLUMNS * panel_size(h.keys) + k % TILE_COLUMNS;
    }
    pack_rows(&h, &p->k, 0, h.keys, h.k.numbers);
    pack_rows(&h, &p->v, 0, h.keys, h.v.numbers);
    return h;
}

/* While a block of queries is computed, prefetch as large a share of the next head's rows: they lie far apart. */
static void look_at_next_head(const Attention *p, const Head *h, Size number, Size first, Size count) {
    const Argument *arrays[] = {&p->q, &p->k, &p->v, &p->y, &p->dy, &p->dq, &p->dk, &p->dv};
    Head next = {.sample = (number + 1) / p->q.shape[2] % p->q.shape[0], .head = (number + 1) % p->q.shape[2]};
    h->ahead->next = h->ahead->count = 0;
    h->ahead->pairs = 4;
    for (int i = 0; i < (h->backward ? 8 : 4); i++) {
        Size length = arrays[i]->shape[1];
        for (Size at = first * length / h->queries; at < (first + count) * length / h->queries; at++)
            look_ahead(h->ahead, vector_at(arrays[i], &next, at), h->width);
    }
}

/* Compute the scores of `count` queries, not scaled yet. Return how many keys they see. */
static Size score(const Attention *p, const Head *h, Size first, Size count) {
    Size seen = p->causal.integer ? first + count + h->keys - h->queries : h->keys;
    Indexed keys = {h->k.numbers, TILE_COLUMNS, h->in_panels};
    multiply(keys, seen, h->width, pack_columns(h, &p->q, first, count), round_up(count, LANES), h->scores, QUERIES,
             false, h->ahead);
    return seen;
}

/* Return a vector of the scores of a key, scaled, and -inf for the queries that do not see it. */
INLINE Vector visible_scores(const Attention *p, const Head *h, Size first, Size key, Size column) {
    if (p->mask.bytes && !p->mask.bytes[h->sample * h->keys + key]) return splat(-INFINITY);
    Vector scores = load(h->scores + key * QUERIES + column, LANES) * (float)p->scale.number;
    Size blind = p->causal.integer ? key - (h->keys - h->queries) - first - column : 0; /* the first lanes */
    return blind > 0 ? where(lane_numbers() < (int32_t)blind, splat(-INFINITY), scores) : scores;
}

static void attention_work(const void *job, Size number, Size stop, void *scratch) {
    const Attention *p = job;
    Head h = open_head(p, number, scratch, false);
    for (Size first = 0; first < h.queries; first += QUERIES) {
        Size count = smaller(QUERIES, h.queries - first);
        look_at_next_head(p, &h, number, first, count);
        Size seen = score(p, &h, first, count);
        float largests[QUERIES], totals[QUERIES];
        for (Size column = 0; column < count; column += LANES) {
            Vector largest = splat(-FLT_MAX), total = {0}; /* not -inf: that less itself would be NaN */
            float *scores = h.scores + column;
            for (Size key = 0; key < seen; key++) {
                Vector visible = visible_scores(p, &h, first, key, column);
                store(scores + key * QUERIES, visible, LANES);
                largest = at_least(largest, visible);
            }
            for (Size key = 0; key < seen; key++) {
                Vector power = exponential(load(scores + key * QUERIES, LANES) - largest);
                store(scores + key * QUERIES, power, LANES);
                total += power;
            }
            store(largests + column, largest, LANES);
            store(totals + column, where(total == splat(0), splat(INFINITY), total), LANES);
        }
        Indexed powers = {h.scores, 1, h.by_block};
        multiply(powers, count, seen, h.v, h.width, vector_at(&p->y, &h, first), p->y.strides[1], false, h.ahead);
        for (Size i = 0; i < count; i++) {
            float *y = vector_at(&p->y, &h, first + i), share = 1 / totals[i];
            FOR_VECTORS(j, n, h.width, { store(y + j, load(y + j, n) * share, n); });
            p->logsumexp.floats[number * h.queries + first + i] = largests[i] + logf(totals[i]);
        }
    }
}

static void attention_backward_work(const void *job, Size number, Size stop, void *scratch) {
    const Attention *p = job;
    Head h = open_head(p, number, scratch, true);
    /* The last block sees all keys, so it comes first: it overwrites dk and dv, and the others add. */
    for (Size first = (h.queries - 1) / QUERIES * QUERIES; first >= 0; first -= QUERIES) {
        Size count = smaller(QUERIES, h.queries - first);
        look_at_next_head(p, &h, number, first, count);
        Size seen = score(p, &h, first, count);
        bool adds = first + count < h.queries;
        Indexed values = {h.v.numbers, TILE_COLUMNS, h.in_panels};
        Panels dy = pack_columns(&h, &p->dy, first, count);
        multiply(values, seen, h.width, dy, round_up(count, LANES), h.slopes, QUERIES, false, h.ahead);
        float deltas[QUERIES] = {0};
        for (Size i = 0; i < count; i++) {
            const float *y = vector_at(&p->y, &h, first + i), *slope = vector_at(&p->dy, &h, first + i);
            Vector sum = {0};
            FOR_VECTORS(j, n, h.width, { sum = multiply_add(load(y + j, n), load(slope + j, n), sum); });
            deltas[i] = sum_of_lanes(sum);
        }
        for (Size column = 0; column < count; column += LANES) {
            Size n = smaller(LANES, count - column);
            Vector logsumexp = load(p->logsumexp.floats + number * h.queries + first + column, n);
            Vector delta = load(deltas + column, LANES), scale = splat(p->scale.number);
            for (Size key = 0, at = column; key < seen; key++, at += QUERIES) {
                Vector chance = exponential(visible_scores(p, &h, first, key, column) - logsumexp);
                store(h.scores + at, chance, LANES);
                store(h.slopes + at, (load(h.slopes + at, LANES) - delta) * scale * chance, LANES);
            }
        }
        Indexed chances = {h.scores, QUERIES, h.by_one}, slopes = {h.slopes, QUERIES, h.by_one};
        multiply(chances, seen, count, pack_rows(&h, &p->dy, first, count, h.block.numbers), h.width, h.dv, h.width,
                 adds, h.ahead);
        multiply(slopes, seen, count, pack_rows(&h, &p->q, first, count, h.block.numbers), h.width, h.dk, h.width, adds,
                 h.ahead);
        Indexed by_query = {h.slopes, 1, h.by_block};
        multiply(by_query, count, seen, h.k, h.width, vector_at(&p->dq, &h, first), p->dq.strides[1], false, h.ahead);
    }
    for (Size key = 0; key < h.keys; key++) {
        memcpy(vector_at(&p->dk, &h, key), h.dk + key * h.width, h.width * sizeof(float));
        memcpy(vector_at(&p->dv, &h, key), h.dv + key * h.width, h.width * sizeof(float));
    }
}

static const char *run_attention(const Attention *p, bool backward) {
    const Argument *arrays[] = {&p->q, &p->k, &p->v, &p->y, &p->dy, &p->dq, &p->dk, &p->dv};
    for (int i = 0; i < (backward ? 8 : 4); i++)
        if (last_axis_has_gaps(arrays[i])) return "the numbers of a head have gaps";
    if (!p->q.size || !p->k.size) return "expected queries and keys";
    if (p->causal.integer && p->k.shape[1] < p->q.shape[1]) return "causal: expected as many keys as queries, or more";
    Head h;
    Work *work = backward ? attention_backward_work : attention_work;
    return run_tasks(work, p, p->q.shape[0] * p->q.shape[2], 1, lay_out(&h, p, NULL, backward));
}

static const char *attention(const void *arguments) { return run_attention(arguments, false); }
static const char *attention_backward(const void *arguments) { return run_attention(arguments, true); }

#define ATTENTION_PARAMETERS(results)                                                                                  \
    {"q", FLOAT32 | STRIDED, "bqhw"}, {"k", FLOAT32 | STRIDED, "bkhw"}, {"v", FLOAT32 | STRIDED, "bkhw"},              \
        {"y", FLOAT32 | STRIDED | results, "bqhw"}, {"logsumexp", FLOAT32 | results, "bhq"},                           \
        {"mask", BYTES | OPTIONAL, "bk"}, {"scale", NUMBER}, {                                                         \
        "causal", INTEGER                                                                                              \
    }

static const Kernel ATTENTION = {"attention", attention, {ATTENTION_PARAMETERS(WRITTEN)}};

static const Kernel ATTENTION_BACKWARD = {"attention_backward",
                                          attention_backward,
                                          {ATTENTION_PARAMETERS(0),
                                           {"dy", FLOAT32 | STRIDED, "bqhw"},
                                           {"dq", FLOAT32 | STRIDED | WRITTEN, "bqhw"},
                                           {"dk", FLOAT32 | STRIDED | WRITTEN, "bkhw"},
                                           {"dv", FLOAT32 | STRIDED | WRITTEN, "bkhw"}}};
