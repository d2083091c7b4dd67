/* Scaled dot-product attention, forward and backward. Defined in mpitrain/ops/attention.py.

   A task is one head of one sample. It packs the keys and values once, and takes the queries a block at a time. The
   scores of a block have a row for each key and a column for each query, so that the softmax runs down the lanes.
   The loops are compiled twice: those that are not `varied` know nothing of windows, caps and dropout.

   All arrays may be bfloat16. Then the products can go to the `tiles` of bfloat16.h, for which the weights and their
   gradients are rounded, as on a GPU. Else the vectors become float32 while they are packed. */

enum { QUERIES = TILE_COLUMNS < 32 ? 32 : TILE_COLUMNS };

/* The elements of `draws`. */
enum { DRAW_LEVEL, DRAW_KEY0, DRAW_KEY1, DRAW_STEP, FIRST_QUERY, FIRST_KEY, DRAWS };

typedef struct {
    Argument q, k, v, y, logsumexp, mask, scale;
    Argument low, high;             /* query i sees key j if low <= j - i <= high */
    Argument cap;                   /* 0: none */
    Argument samples, heads, draws; /* of dropout; all None without it */
    Argument tiles;                 /* their address, or 0 */
    Argument dy, dq, dk, dv;        /* of the backward only */
} Attention;

/* The keys or the values of a head, packed: in panels, or for tiles as a left and as a right factor. */
typedef struct {
    Panels panels;
    Packed left, right;
} Keys;

/* One head: its sizes, and where its work lies in the scratch. */
typedef struct {
    Size sample, head, queries, keys, width;
    const Tiles *tiles;                           /* or NULL */
    Size *by_one, *by_block, *in_panels, *listed; /* offsets: k, k * QUERIES, of column k in k and v; spare */
    Keys k, v;
    float *block, *scores, *slopes;
    float *results, *dk, *dv; /* sums of a block's y or dq in bfloat16, and of the head's dk and dv */
    Size step;                /* between their rows */
    PackedStep *weights;      /* the scores or the slopes, for tiles */
    int32_t *kept;            /* of dropout: (groups of 8 keys, QUERIES), a bit for each key */
    Ahead *ahead;
    Size begin, seen; /* the keys that the block of queries sees: the first, and how many */
    bool backward;
} Head;

/* Give each array of a head its place, from `scratch` on. Return how many bytes they take. */
static size_t lay_out(Head *h, const Attention *p, char *scratch, bool backward) {
    h->backward = backward;
    h->queries = p->q.shape[1];
    h->keys = h->k.panels.rows = h->v.panels.rows = p->k.shape[1];
    h->width = p->q.shape[3];
    h->tiles = p->q.type == BFLOAT16 ? (const Tiles *)p->tiles.integer : NULL;
    h->step = h->tiles ? round_up(h->width, SQUARE) : h->width;
    Size wide = round_up(h->width, QUERIES), longest = larger(h->keys, wide), used = 0;
    Size rows = h->tiles ? round_up(h->keys, SQUARE) : h->keys, steps = h->tiles ? packed_steps(rows, h->width) : 0;
#define PLACE(array, count)                                                                                            \
    (array = (void *)((uintptr_t)scratch + used), used += round_up((count) * sizeof *array, CACHE_LINE))
    PLACE(h->ahead, 1);
    PLACE(h->by_one, longest);
    PLACE(h->by_block, longest);
    PLACE(h->in_panels, longest);
    PLACE(h->listed, longest);
    PLACE(h->k.panels.numbers, h->tiles ? 0 : h->keys * round_up(h->width, TILE_COLUMNS));
    PLACE(h->v.panels.numbers, h->tiles ? 0 : h->keys * round_up(h->width, TILE_COLUMNS));
    PLACE(h->k.left.first, steps);
    PLACE(h->v.left.first, backward * steps);
    PLACE((backward ? &h->k : &h->v)->right.first, steps);
    PLACE(h->weights, h->tiles ? packed_steps(rows, QUERIES) : 0);
    PLACE(h->block, QUERIES * wide);
    PLACE(h->results, (p->q.type == BFLOAT16) * QUERIES * h->step);
    PLACE(h->scores, rows * QUERIES);
    PLACE(h->slopes, backward * rows * QUERIES);
    PLACE(h->dk, backward * rows * h->step);
    PLACE(h->dv, backward * rows * h->step);
    PLACE(h->kept, p->draws.data ? (h->keys / 8 + 2) * QUERIES : 0);
#undef PLACE
    return used;
}

/* Return the offset of this head's vector at a position of an array (batch, positions, heads, width). */
INLINE Size vector_at(const Argument *array, const Head *h, Size position) {
    return h->sample * array->strides[0] + position * array->strides[1] + h->head * array->strides[2];
}

/* Pack the vectors of `count` positions as the rows of a matrix. */
static Panels pack_rows(const Head *h, const Argument *array, Size first, Size count, float *to) {
    for (Size i = 0; i < count; i++) h->listed[i] = i * array->strides[1];
    pack_panels_of(array, vector_at(array, h, first), h->listed, count, 1, h->width, to);
    return (Panels){to, count};
}

/* Pack the vectors of `count` positions for tiles: as lines, or with the positions as the depth. */
static Packed pack_vectors(const Head *h, const Argument *array, Size first, Size count, bool as_lines, bool is_right,
                           void *to) {
    const uint16_t *numbers = array->halves + vector_at(array, h, first);
    for (Size i = 0; i < count; i++) h->listed[i] = i * array->strides[1];
    Lines lines = {numbers, BFLOAT16, count, h->width, h->listed, h->by_one};
    Lines across = {numbers, BFLOAT16, h->width, count, h->by_one, h->listed};
    return h->tiles->pack(as_lines ? &lines : &across, is_right, to);
}

static Head open_head(const Attention *p, Size number, void *scratch, bool backward) {
    Head h = {.sample = number / p->q.shape[2], .head = number % p->q.shape[2]};
    lay_out(&h, p, scratch, backward);
    for (Size k = 0; k < larger(larger(h.keys, h.width), QUERIES); k++) {
        h.by_one[k] = k;
        h.by_block[k] = k * QUERIES;
        h.in_panels[k] = k / TILE_COLUMNS * panel_size(h.keys) + k % TILE_COLUMNS;
    }
    if (!h.tiles) {
        pack_rows(&h, &p->k, 0, h.keys, h.k.panels.numbers);
        pack_rows(&h, &p->v, 0, h.keys, h.v.panels.numbers);
        return h;
    }
    h.tiles->begin();
    h.k.left = pack_vectors(&h, &p->k, 0, h.keys, true, false, h.k.left.first);
    if (backward) h.v.left = pack_vectors(&h, &p->v, 0, h.keys, true, false, h.v.left.first);
    if (backward) h.k.right = pack_vectors(&h, &p->k, 0, h.keys, false, true, h.k.right.first);
    if (!backward) h.v.right = pack_vectors(&h, &p->v, 0, h.keys, false, true, h.v.right.first);
    return h;
}

/* While a block of queries is computed, prefetch as large a share of the next head's rows: they lie far apart. */
static void look_at_next_head(const Attention *p, const Head *h, Size number, Size first, Size count) {
    const Argument *arrays[] = {&p->q, &p->k, &p->v, &p->y, &p->dy, &p->dq, &p->dk, &p->dv};
    Head next = {.sample = (number + 1) / p->q.shape[2] % p->q.shape[0], .head = (number + 1) % p->q.shape[2]};
    clear_ahead(h->ahead, h->tiles);
    h->ahead->pairs = 4;
    for (int i = 0; i < (h->backward ? 8 : 4); i++) {
        Size length = arrays[i]->shape[1], from = first * length / h->queries,
             to = (first + count) * length / h->queries;
        look_at_rows(h->ahead, arrays[i], vector_at(arrays[i], &next, from), h->width, arrays[i]->strides[1],
                     to - from);
    }
}

/* The three products of a block of `count` queries, from `first` on. Squares are (seen keys, QUERIES). */

/* Return the rows of keys or values in panels from the first that is seen. */
INLINE Panels seen_rows(const Head *h, Panels all) { return (Panels){all.numbers + h->begin * TILE_COLUMNS, all.rows}; }

/* square = keys x^T, for the block's vectors of x. */
static void multiply_into_square(const Head *h, const Keys *keys, const Argument *x, Size first, Size count,
                                 float *square) {
    if (h->tiles) {
        Packed seen = {keys->left.first + h->begin / STEP_LINES * keys->left.steps, keys->left.steps};
        Packed columns = pack_vectors(h, x, first, count, true, true, h->block);
        h->tiles->multiply(&(TileProduct){seen, columns, h->seen, h->width, count, square, QUERIES, false, h->ahead});
        return;
    }
    pack_panels_of(x, vector_at(x, h, first), h->by_one, h->width, x->strides[1], count, h->block);
    Indexed seen = {seen_rows(h, keys->panels).numbers, TILE_COLUMNS, h->in_panels};
    Panels columns = {h->block, h->width};
    multiply(seen, h->seen, h->width, columns, round_up(count, LANES), square, QUERIES, false, h->ahead);
}

/* The block's vectors of out = square^T keys. Each is divided by its number of `totals`, unless that is NULL. */
static void multiply_into_queries(const Head *h, const float *square, const Keys *keys, const Argument *out, Size first,
                                  Size count, const float *totals) {
    bool half = out->type == BFLOAT16;
    float *sums = half ? h->results : out->floats + vector_at(out, h, first);
    Size step = half ? h->step : out->strides[1];
    if (h->tiles) {
        Lines by_query = {square, FLOAT32, count, h->seen, h->by_one, h->by_block};
        Packed weights = h->tiles->pack(&by_query, false, h->weights);
        Packed seen = {keys->right.first + h->begin / STEP_DEPTH, keys->right.steps};
        h->tiles->multiply(&(TileProduct){weights, seen, count, h->seen, h->width, sums, step, false, h->ahead});
    } else {
        Indexed by_query = {square, 1, h->by_block};
        multiply(by_query, count, h->seen, seen_rows(h, keys->panels), h->width, sums, step, false, h->ahead);
    }
    for (Size i = 0; i < count; i++, sums += step) {
        float share = totals ? 1 / totals[i] : 1;
        FOR_VECTORS(j, n, totals ? h->width : 0, { store(sums + j, load(sums + j, n) * share, n); });
        if (half) narrow(sums, out, vector_at(out, h, first + i), h->width);
    }
}

/* The seen rows of sums = square x, or += that, for the block's vectors of x. */
static void multiply_into_keys(const Head *h, const float *square, const Argument *x, Size first, Size count,
                               float *sums, bool add) {
    sums += h->begin * h->step;
    if (h->tiles) {
        Lines by_key = {square, FLOAT32, h->seen, count, h->by_block, h->by_one};
        Packed weights = h->tiles->pack(&by_key, false, h->weights);
        Packed rows = pack_vectors(h, x, first, count, false, true, h->block);
        h->tiles->multiply(&(TileProduct){weights, rows, h->seen, count, h->width, sums, h->step, add, h->ahead});
        return;
    }
    Indexed by_key = {square, QUERIES, h->by_one};
    multiply(by_key, h->seen, count, pack_rows(h, x, first, count, h->block), h->width, sums, h->step, add, h->ahead);
}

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
    Size end = larger(h->begin + 1, smaller(first + count + p->high.integer, h->keys));
    if (h->tiles) { /* they read whole steps of the keys, and write whole squares of their gradients */
        h->begin -= h->begin % STEP_DEPTH;
        end = smaller(round_up(end, SQUARE), h->keys);
    }
    h->seen = end - h->begin;
    multiply_into_square(h, &h->k, &p->q, first, count, h->scores);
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
        multiply_into_queries(&h, h.scores, &h.v, &p->y, first, count, totals);
        for (Size i = 0; i < count; i++)
            p->logsumexp.floats[number * h.queries + first + i] = largests[i] + logf(totals[i]);
    }
    if (h.tiles) h.tiles->end();
}

/* Write the inner product of y and dy for each of `count` queries. */
static void list_deltas(const Attention *p, const Head *h, Size first, Size count, float *deltas) {
    bool half = p->y.type == BFLOAT16;
    for (Size i = 0; i < count; i++) {
        Size y = vector_at(&p->y, h, first + i), dy = vector_at(&p->dy, h, first + i);
        Vector sum = {0};
        FOR_VECTORS(j, n, h->width, {
            sum = multiply_add(load_as(half, p->y.data, y + j, n), load_as(half, p->dy.data, dy + j, n), sum);
        });
        deltas[i] = sum_of_lanes(sum);
    }
}

INLINE void attend_backward(const Attention *p, Size number, void *scratch, bool varied) {
    Head h = open_head(p, number, scratch, true);
    float kept_scale = varied ? dropout_scale(p) : 0;
    /* Unless varied, the last block sees all keys, so it comes first: it overwrites dk and dv, and the others add. */
    if (varied) {
        memset(h.dk, 0, h.keys * h.step * sizeof(float));
        memset(h.dv, 0, h.keys * h.step * sizeof(float));
    }
    for (Size first = (h.queries - 1) / QUERIES * QUERIES; first >= 0; first -= QUERIES) {
        Size count = smaller(QUERIES, h.queries - first);
        look_at_next_head(p, &h, number, first, count);
        score(p, &h, first, count);
        Size seen = h.seen;
        bool adds = varied || first + count < h.queries;
        multiply_into_square(&h, &h.v, &p->dy, first, count, h.slopes);
        float deltas[QUERIES] = {0};
        list_deltas(p, &h, first, count, deltas);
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
        multiply_into_keys(&h, h.scores, &p->dy, first, count, h.dv, adds);
        multiply_into_keys(&h, h.slopes, &p->q, first, count, h.dk, adds);
        multiply_into_queries(&h, h.slopes, &h.k, &p->dq, first, count, NULL);
    }
    for (Size key = 0; key < h.keys; key++) {
        narrow(h.dk + key * h.step, &p->dk, vector_at(&p->dk, &h, key), h.width);
        narrow(h.dv + key * h.step, &p->dv, vector_at(&p->dv, &h, key), h.width);
    }
    if (h.tiles) h.tiles->end();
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
    for (int i = 0; i < (backward ? 8 : 4); i++) {
        if (last_axis_has_gaps(arrays[i])) return "the numbers of a head have gaps";
        if (arrays[i]->type != p->q.type) return "expected arrays of one type";
    }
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
    {"q", FACTORS | STRIDED, "bqhw"}, {"k", FACTORS | STRIDED, "bkhw"}, {"v", FACTORS | STRIDED, "bkhw"},              \
        {"y", FACTORS | STRIDED | results, "bqhw"}, {"logsumexp", FLOAT32 | results, "bhq"},                           \
        {"mask", BYTES | OPTIONAL, "bk"}, {"scale", NUMBER}, {"low", INTEGER}, {"high", INTEGER}, {"cap", NUMBER},     \
        {"samples", INT64 | OPTIONAL, "b"}, {"heads", INT64 | OPTIONAL, "h"}, {"draws", INT64 | OPTIONAL, "d"}, {      \
        "tiles", INTEGER                                                                                               \
    }

static const Kernel ATTENTION = {"attention", attention, {ATTENTION_PARAMETERS(WRITTEN)}};

static const Kernel ATTENTION_BACKWARD = {"attention_backward",
                                          attention_backward,
                                          {ATTENTION_PARAMETERS(0),
                                           {"dy", FACTORS | STRIDED, "bqhw"},
                                           {"dq", FACTORS | STRIDED | WRITTEN, "bqhw"},
                                           {"dk", FACTORS | STRIDED | WRITTEN, "bkhw"},
                                           {"dv", FACTORS | STRIDED | WRITTEN, "bkhw"}}};
