/* Scaled dot-product attention, forward and backward. Defined in mpitrain/ops/attention.py.

   A task is one head of one sample. It packs the keys and values once, and takes the queries a block at a time. The
   scores of a block have a row for each key and a column for each query, so that the softmax runs down the lanes.
   The loops are compiled twice: those that are not `varied` know nothing of windows, caps and dropout. */

enum { QUERIES = TILE_COLUMNS < 32 ? 32 : TILE_COLUMNS };

/* The elements of `draws`. */
enum { DRAW_LEVEL, DRAW_KEY0, DRAW_KEY1, DRAW_STEP, FIRST_QUERY, FIRST_KEY, DRAWS };

typedef struct {
    Argument q, k, v, y, logsumexp, mask, scale;
    Argument low, high;             /* query i sees key j if low <= j - i <= high */
    Argument cap;                   /* 0: none */
    Argument samples, heads, draws; /* of dropout; all None without it */
    Argument dy, dq, dk, dv;        /* of the backward only */
} Attention;

/* One head: its sizes, and where its work lies in the scratch. */
typedef struct {
    Size sample, head, queries, keys, width;
    Size *by_one, *by_block, *in_panels, *listed; /* offsets: k, k * QUERIES, of column k in k and v; spare */
    Panels k, v, block;
    float *scores, *slopes, *dk, *dv;
    int32_t *kept; /* of dropout: (groups of 8 keys, QUERIES), a bit for each key */
    Ahead *ahead;
    Size begin, seen; /* the keys that the block of queries sees: the first, and how many */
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
    PLACE(h->kept, p->draws.data ? (h->keys / 8 + 2) * QUERIES : 0);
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

/* Return the rows of packed keys or values from the first that is seen. */
INLINE Panels seen_rows(const Head *h, Panels all) { return (Panels){all.numbers + h->begin * TILE_COLUMNS, all.rows}; }

/* Draw which weights of a block of queries are kept; see WeightDropout in mpitrain/ops/dropout.py. */
static void draw_kept(const Attention *p, const Head *h, Size first) {
    const int64_t *draws = p->draws.integers;
    uint64_t sample = p->samples.integers[h->sample];
    uint32_t key0 = draws[DRAW_KEY0] + p->heads.integers[h->head], key1 = draws[DRAW_KEY1] + (sample >> 32);
    uint32_t level = draws[DRAW_LEVEL], step = draws[DRAW_STEP], query = draws[FIRST_QUERY] + first;
    Size start = draws[FIRST_KEY] + h->begin;
    int32_t *restrict kept = h->kept;
    for (uint32_t i = 0, count = divide_up(start % 8 + h->seen, 8) * QUERIES, group = start / 8; i < count; i++) {
        uint32_t words[4] = {group + i / QUERIES, sample, query + i % QUERIES, step};
        philox(words, key0, key1);
        kept[i] = kept_byte(words, level);
    }
}

/* Return 0 or the dropout's scale for a vector of weights in a row of the scores. */
INLINE Vector dropout_factors(const Attention *p, const Head *h, Size row, Size column, float scale) {
    size_t place = (size_t)(p->draws.integers[FIRST_KEY] + h->begin) % 8 + row;
    Integers kept;
    memcpy(&kept, h->kept + place / 8 * QUERIES + column, sizeof kept);
    return where((kept & 1 << place % 8) != 0, splat(scale), splat(0));
}

/* Return the factor of the weights that dropout keeps, or 0 if there is no dropout. */
INLINE float dropout_scale(const Attention *p) {
    return p->draws.data ? 65536.0 / (65536 - p->draws.integers[DRAW_LEVEL]) : 0;
}

/* Find the keys that `count` queries see, at least one, and compute their scores, not scaled yet. */
static void score(const Attention *p, Head *h, Size first, Size count) {
    h->begin = smaller(larger(0, first + p->low.integer), h->keys - 1);
    h->seen = larger(1, smaller(first + count + p->high.integer, h->keys) - h->begin);
    Indexed keys = {seen_rows(h, h->k).numbers, TILE_COLUMNS, h->in_panels};
    multiply(keys, h->seen, h->width, pack_columns(h, &p->q, first, count), round_up(count, LANES), h->scores, QUERIES,
             false, h->ahead);
    if (p->draws.data) draw_kept(p, h, first);
}

/* Return a vector of a row of the scores, scaled and capped, and -inf for the queries that do not see its key.
   With a cap, `derivative` is multiplied by the cap's. */
INLINE Vector visible_scores(const Attention *p, const Head *h, Size first, Size row, Size column, bool varied,
                             Vector *derivative) {
    Size key = h->begin + row, offset = key - first - column; /* from the query of the first lane */
    if (p->mask.bytes && !p->mask.bytes[h->sample * h->keys + key]) return splat(-INFINITY);
    Vector scores = load(h->scores + row * QUERIES + column, LANES) * (float)p->scale.number;
    if (varied && p->cap.number) {
        Vector tangent = hyperbolic_tangent(scores * (float)(1 / p->cap.number));
        scores = tangent * (float)p->cap.number;
        *derivative *= 1.0f - tangent * tangent;
    }
    Size blind = offset - p->high.integer, last = offset - p->low.integer; /* the lanes from `blind` to `last` see it */
    if (varied && last < LANES) scores = where(lane_numbers() > (int32_t)last, splat(-INFINITY), scores);
    return blind > 0 ? where(lane_numbers() < (int32_t)blind, splat(-INFINITY), scores) : scores;
}

INLINE void attend(const Attention *p, Size number, void *scratch, bool varied) {
    Head h = open_head(p, number, scratch, false);
    float kept_scale = varied ? dropout_scale(p) : 0;
    for (Size first = 0; first < h.queries; first += QUERIES) {
        Size count = smaller(QUERIES, h.queries - first);
        look_at_next_head(p, &h, number, first, count);
        score(p, &h, first, count);
        Size seen = h.seen;
        float largests[QUERIES], totals[QUERIES];
        for (Size column = 0; column < count; column += LANES) {
            Vector largest = splat(-FLT_MAX), total = {0}, unused = {0}; /* not -inf: that less itself would be NaN */
            float *scores = h.scores + column;
            for (Size key = 0; key < seen; key++) {
                Vector visible = visible_scores(p, &h, first, key, column, varied, &unused);
                store(scores + key * QUERIES, visible, LANES);
                largest = at_least(largest, visible);
            }
            for (Size key = 0; key < seen; key++) {
                Vector power = exponential(load(scores + key * QUERIES, LANES) - largest, WEIGHT_CUTOFF);
                total += power;
                if (kept_scale) power *= dropout_factors(p, &h, key, column, kept_scale);
                store(scores + key * QUERIES, power, LANES);
            }
            store(largests + column, largest, LANES);
            store(totals + column, where(total == splat(0), splat(INFINITY), total), LANES);
        }
        Indexed powers = {h.scores, 1, h.by_block};
        multiply(powers, count, seen, seen_rows(&h, h.v), h.width, vector_at(&p->y, &h, first), p->y.strides[1], false,
                 h.ahead);
        for (Size i = 0; i < count; i++) {
            float *y = vector_at(&p->y, &h, first + i), share = 1 / totals[i];
            FOR_VECTORS(j, n, h.width, { store(y + j, load(y + j, n) * share, n); });
            p->logsumexp.floats[number * h.queries + first + i] = largests[i] + logf(totals[i]);
        }
    }
}

INLINE void attend_backward(const Attention *p, Size number, void *scratch, bool varied) {
    Head h = open_head(p, number, scratch, true);
    float kept_scale = varied ? dropout_scale(p) : 0;
    /* Unless varied, the last block sees all keys, so it comes first: it overwrites dk and dv, and the others add. */
    if (varied) {
        memset(h.dk, 0, h.keys * h.width * sizeof(float));
        memset(h.dv, 0, h.keys * h.width * sizeof(float));
    }
    for (Size first = (h.queries - 1) / QUERIES * QUERIES; first >= 0; first -= QUERIES) {
        Size count = smaller(QUERIES, h.queries - first);
        look_at_next_head(p, &h, number, first, count);
        score(p, &h, first, count);
        Size seen = h.seen;
        bool adds = varied || first + count < h.queries;
        Indexed values = {seen_rows(&h, h.v).numbers, TILE_COLUMNS, h.in_panels};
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
                Vector derivative = scale, slope = load(h.slopes + at, LANES);
                Vector visible = visible_scores(p, &h, first, key, column, varied, &derivative);
                Vector chance = exponential(visible - logsumexp, WEIGHT_CUTOFF);
                Vector factors = kept_scale ? dropout_factors(p, &h, key, column, kept_scale) : splat(1);
                store(h.scores + at, varied ? chance * factors : chance, LANES);
                store(h.slopes + at, ((varied ? slope * factors : slope) - delta) * derivative * chance, LANES);
            }
        }
        Indexed chances = {h.scores, QUERIES, h.by_one}, slopes = {h.slopes, QUERIES, h.by_one};
        multiply(chances, seen, count, pack_rows(&h, &p->dy, first, count, h.block.numbers), h.width,
                 h.dv + h.begin * h.width, h.width, adds, h.ahead);
        multiply(slopes, seen, count, pack_rows(&h, &p->q, first, count, h.block.numbers), h.width,
                 h.dk + h.begin * h.width, h.width, adds, h.ahead);
        Indexed by_query = {h.slopes, 1, h.by_block};
        multiply(by_query, count, seen, seen_rows(&h, h.k), h.width, vector_at(&p->dq, &h, first), p->dq.strides[1],
                 false, h.ahead);
    }
    for (Size key = 0; key < h.keys; key++) {
        memcpy(vector_at(&p->dk, &h, key), h.dk + key * h.width, h.width * sizeof(float));
        memcpy(vector_at(&p->dv, &h, key), h.dv + key * h.width, h.width * sizeof(float));
    }
}

/* Return whether there is a cap or dropout, or a key that the last query does not see. */
INLINE bool is_varied(const Attention *p) {
    Size last = p->q.shape[1] - 1;
    return p->cap.number || p->draws.data || last + p->low.integer > 0 || last + p->high.integer < p->k.shape[1] - 1;
}

static void attention_work(const void *job, Size number, Size stop, void *scratch) {
    is_varied(job) ? attend(job, number, scratch, true) : attend(job, number, scratch, false);
}

static void attention_backward_work(const void *job, Size number, Size stop, void *scratch) {
    is_varied(job) ? attend_backward(job, number, scratch, true) : attend_backward(job, number, scratch, false);
}

static const char *run_attention(const Attention *p, bool backward) {
    const Argument *arrays[] = {&p->q, &p->k, &p->v, &p->y, &p->dy, &p->dq, &p->dk, &p->dv};
    for (int i = 0; i < (backward ? 8 : 4); i++)
        if (last_axis_has_gaps(arrays[i])) return "the numbers of a head have gaps";
    if (!p->q.size || !p->k.size) return "expected queries and keys";
    if (p->draws.data && (p->draws.size != DRAWS || !p->samples.data || !p->heads.data))
        return "dropout: expected samples, heads and six numbers";
    Head h;
    Work *work = backward ? attention_backward_work : attention_work;
    return run_tasks(work, p, p->q.shape[0] * p->q.shape[2], 1, lay_out(&h, p, NULL, backward));
}

static const char *attention(const void *arguments) { return run_attention(arguments, false); }
static const char *attention_backward(const void *arguments) { return run_attention(arguments, true); }

#define ATTENTION_PARAMETERS(results)                                                                                  \
    {"q", FLOAT32 | STRIDED, "bqhw"}, {"k", FLOAT32 | STRIDED, "bkhw"}, {"v", FLOAT32 | STRIDED, "bkhw"},              \
        {"y", FLOAT32 | STRIDED | results, "bqhw"}, {"logsumexp", FLOAT32 | results, "bhq"},                           \
        {"mask", BYTES | OPTIONAL, "bk"}, {"scale", NUMBER}, {"low", INTEGER}, {"high", INTEGER}, {"cap", NUMBER},     \
        {"samples", INT64 | OPTIONAL, "b"}, {"heads", INT64 | OPTIONAL, "h"}, {                                        \
        "draws", INT64 | OPTIONAL, "d"                                                                                 \
    }

static const Kernel ATTENTION = {"attention", attention, {ATTENTION_PARAMETERS(WRITTEN)}};

static const Kernel ATTENTION_BACKWARD = {"attention_backward",
                                          attention_backward,
                                          {ATTENTION_PARAMETERS(0),
                                           {"dy", FLOAT32 | STRIDED, "bqhw"},
                                           {"dq", FLOAT32 | STRIDED | WRITTEN, "bqhw"},
                                           {"dk", FLOAT32 | STRIDED | WRITTEN, "bkhw"},
                                           {"dv", FLOAT32 | STRIDED | WRITTEN, "bkhw"}}};
