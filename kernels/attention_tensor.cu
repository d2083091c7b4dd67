// The attention of attention.cu for half types, with the same blocks, rows owned and rows that stream past, but on tensor
// cores: a warp owns 16 rows, and its products are 16 x 8 numbers each (attention_tensor_tile.cuh).
//
// Scores become probabilities where they are: the numbers of an owned row lie in four neighbouring lanes. Rounded to the
// half type they are at once the left factor of the next product.
//
// The cap, the masks and the dropout are passes of their own over a warp's scores, each behind one branch that all its
// lanes take alike. So a tile pays only for what it needs: most tiles of a causal square need no mask.

#include "attention_shape.cuh"
#include "attention_tensor_tile.cuh"
#include "entry.cuh"
#include "numbers.cuh"
#include "warp.cuh"

constexpr unsigned int ALL = 0xffffffffu;

// Join a value over the four lanes that share a row.
template <typename Join>
__device__ float over_row(float value) {
    value = Join::join(value, __shfl_xor_sync(ALL, value, 1));
    return Join::join(value, __shfl_xor_sync(ALL, value, 2));
}

// Return a word with the bits 0 to count - 1 set, for any count.
__device__ __forceinline__ unsigned int lowest_bits(int count) { return (1ull << min(max(count, 0), 32)) - 1; }

// Call `hide(tile, n)` for each score of this thread whose query does not see its key. The warp's rows begin at `own`,
// and are keys if KEYS; the streamed rows begin at `start`. Owned rows behind the end are never stored, and may stay.
template <bool KEYS, typename Hide>
__device__ void hide_unseen(const Shape &shape, int own, int start, Hide hide) {
    // Owned row r sees column c if low <= c - r <= high.
    const int low = (KEYS ? -shape.high : shape.low) + own - start;
    const int high = (KEYS ? -shape.low : shape.high) + own - start;
    const int columns = (KEYS ? shape.queries : shape.keys) - start;
    const int key = KEYS ? own + lane() % OWN : start + lane();
    const unsigned int real = shape.mask ? __ballot_sync(ALL, shape.is_real(key)) : ALL;
    if (low <= 1 - OWN && min(high + 1, columns) >= STREAMED && real == ALL)
        return;
    unsigned int seen[2];
#pragma unroll
    for (int half = 0; half < 2; ++half) {
        const int row = group() + 8 * half;
        const unsigned int band = lowest_bits(min(row + high + 1, columns)) & ~lowest_bits(row + low);
        seen[half] = (band & (!KEYS ? real : real >> row & 1 ? ALL : 0)) >> pair();
    }
    each<STREAMED>([&](int tile, int n) {
        if (!(seen[n / 2] >> (8 * tile + n % 2) & 1))
            hide(tile, n);
    });
}

// Call `apply(tile, n, factor)` for each score of this thread, with 0 or the dropout's scale; the rest as above. Each lane
// draws for one query and 16 keys, and the lanes then exchange their bits.
template <bool KEYS, typename Apply>
__device__ void drop(const WeightDropout &dropout, int head, int own, int start, Apply apply) {
    const unsigned int drawn = KEYS ? dropout.keeps_of_16(head, start + lane(), own)
                                    : dropout.keeps_of_16(head, own + lane() % 16, start + lane() / 16 * 16);
    unsigned int kept[KEYS ? 8 : 4];
#pragma unroll
    for (int i = 0; i < (KEYS ? 8 : 4); ++i)
        kept[i] = KEYS ? __shfl_sync(ALL, drawn, i / 2 * 8 + pair() + i % 2) >> group()
                       : __shfl_sync(ALL, drawn, i * 8 + group()) >> pair();
    each<STREAMED>([&](int tile, int n) {
        apply(tile, n, KEYS ? dropout.factor(kept[tile * 2 + n % 2], n / 2 * 8)
                            : dropout.factor(kept[tile / 2 * 2 + n / 2], tile % 2 * 8 + n % 2));
    });
}

template <int WIDTH, typename T>
__device__ void forward(Forward<T> arrays, Shape shape, T *room) {
    const Tile<T, WIDTH, OWNED> owned{room};
    // Where registers and shared memory allow it, twice as many keys share one rescaling of the sums.
    constexpr int ROWS = WIDTH <= 64 ? 2 * STREAMED : STREAMED;
    const Tile<T, WIDTH, ROWS> keys{owned.end()}, values{keys.end()};
    const int first = blockIdx.x * OWNED, own = first + first_of_warp(), end = shape.end_of_keys(first, OWNED);
    if (first >= shape.queries)
        return;
    const int head = blockIdx.y, key_head = head % shape.key_heads;
    const auto k = shape.of_keys(arrays.k, arrays.k_stride, key_head);
    const auto v = shape.of_keys(arrays.v, arrays.v_stride, key_head);
    load(owned, {shape.of_queries(arrays.q, arrays.q_stride, head)}, first);

    // Of rows `group` and `group` + 8; the totals are spread over the lanes of a row.
    float sums[WIDTH / 8][4] = {}, largest[2] = {-infinity(), -infinity()}, total[2] = {};
    for (int start = shape.first_key(first) / ROWS * ROWS; start < end; start += ROWS) {
        __syncthreads();  // the last tile is done with
        load(keys, {k, v}, start);
        __syncthreads();
        float scores[ROWS / 8][4] = {};
        multiply(owned, keys, scores);
        each<ROWS>([&](int tile, int n) { scores[tile][n] *= shape.scale * LOG2E; });
        if (shape.cap)
            each<ROWS>([&](int tile, int n) { scores[tile][n] = shape.capped(scores[tile][n]); });
#pragma unroll
        for (int part = 0; part < ROWS; part += STREAMED)
            hide_unseen<false>(shape, own, start + part,
                               [&](int tile, int n) { scores[part / 8 + tile][n] = -infinity(); });

        float most[2] = {largest[0], largest[1]}, shrunk[2];
        each<ROWS>([&](int tile, int n) { most[n / 2] = max(most[n / 2], scores[tile][n]); });
#pragma unroll
        for (int half = 0; half < 2; ++half) {
            const float before = largest[half];
            largest[half] = over_row<Max>(most[half]);
            most[half] = largest[half] == -infinity() ? 0 : largest[half];  // -inf less -inf would be NaN
            shrunk[half] = exp2f(before - most[half]);
            total[half] *= shrunk[half];
        }
        each<WIDTH>([&](int tile, int n) { sums[tile][n] *= shrunk[n / 2]; });
        each<ROWS>([&](int tile, int n) {
            scores[tile][n] = exp2f(scores[tile][n] - most[n / 2]);
            total[n / 2] += scores[tile][n];
        });
#pragma unroll
        for (int part = 0; part < ROWS; part += STREAMED)
            if (shape.dropout.level)
                drop<false>(shape.dropout, head, own, start + part,
                            [&](int tile, int n, float factor) { scores[part / 8 + tile][n] *= factor; });
        add_products(scores, values, sums);
    }
    float share[2];
#pragma unroll
    for (int half = 0; half < 2; ++half) {
        total[half] = over_row<Sum>(total[half]);
        share[half] = total[half] > 0 ? 1 / total[half] : 1;
        const int query = own + group() + 8 * half;
        if (pair() == 0 && query < shape.queries)
            shape.per_query(arrays.logsumexp, head)[query] =
                total[half] > 0 ? (largest[half] + log2f(total[half])) * LN2 : infinity();
    }
    each<WIDTH>([&](int tile, int n) { sums[tile][n] *= share[n / 2]; });
    store(sums, owned, shape.of_results(arrays.y, head), first);
}

// Turn the products q k in `chances` into the weights after dropout, and the products dy v in `moves` into the gradients
// of the scaled scores. `of_query(tile, n)` returns the logsumexp, times log2(e), and the delta of a score's query.
template <bool KEYS, typename OfQuery>
__device__ void differentiate(const Shape &shape, int head, int own, int start, OfQuery of_query,
                              float (&chances)[STREAMED / 8][4], float (&moves)[STREAMED / 8][4]) {
    const float unit = shape.scale * LOG2E;
    unsigned int kept = 0;
    if (shape.dropout.level)
        drop<KEYS>(shape.dropout, head, own, start, [&](int tile, int n, float factor) {
            moves[tile][n] *= factor;
            kept |= (factor != 0) << (4 * tile + n);
        });
    each<STREAMED>([&](int tile, int n) {
        chances[tile][n] *= unit;
        moves[tile][n] -= of_query(tile, n).y;
    });
    if (shape.cap)
        each<STREAMED>([&](int tile, int n) {
            chances[tile][n] = shape.capped(chances[tile][n]);
            moves[tile][n] *= shape.cap_derivative(chances[tile][n]);
        });
    each<STREAMED>([&](int tile, int n) {
        chances[tile][n] = exp2f(chances[tile][n] - of_query(tile, n).x);
        moves[tile][n] *= chances[tile][n];
    });
    hide_unseen<KEYS>(shape, own, start, [&](int tile, int n) { chances[tile][n] = moves[tile][n] = 0; });
    if (KEYS && shape.dropout.level)
        each<STREAMED>([&](int tile, int n) { chances[tile][n] *= shape.dropout.factor(kept, 4 * tile + n); });
}

// Write the gradient of the queries, and their deltas.
template <int WIDTH, typename T>
__device__ void backward_queries(Backward<T> arrays, Shape shape, T *room) {
    const Tile<T, WIDTH, OWNED> q{room}, dy{q.end()}, y{dy.end()};
    const Tile<T, WIDTH, STREAMED> keys{dy.end()}, values{keys.end()};  // take the place of y
    static_assert(OWNED <= 2 * STREAMED);
    const int first = blockIdx.x * OWNED, own = first + first_of_warp(), end = shape.end_of_keys(first, OWNED);
    if (first >= shape.queries)
        return;
    const int head = blockIdx.y, key_head = head % shape.key_heads;
    const auto k = shape.of_keys(arrays.k, arrays.k_stride, key_head);
    const auto v = shape.of_keys(arrays.v, arrays.v_stride, key_head);
    const auto results = shape.of_results(arrays.y, head), gradients = shape.of_results(arrays.dy, head);
    load(q, {shape.of_queries(arrays.q, arrays.q_stride, head), gradients, results}, first);
    __syncthreads();
    float logsumexp[2], delta[2] = {};
    multiply_rows(dy, y, delta);
#pragma unroll
    for (int half = 0; half < 2; ++half) {
        const int query = own + group() + 8 * half;
        delta[half] = over_row<Sum>(delta[half]);
        logsumexp[half] = query < shape.queries ? shape.per_query(arrays.logsumexp, head)[query] * LOG2E : 0;
        if (pair() == 0 && query < shape.queries)
            shape.per_query(arrays.delta, head)[query] = delta[half];
    }
    const auto of_query = [&](int, int n) { return float2{logsumexp[n / 2], delta[n / 2]}; };

    float dq[WIDTH / 8][4] = {};
    for (int start = shape.first_key(first) / STREAMED * STREAMED; start < end; start += STREAMED) {
        __syncthreads();  // the last tile is done with
        load(keys, {k, v}, start);
        __syncthreads();
        float chances[STREAMED / 8][4] = {}, moves[STREAMED / 8][4] = {};
        multiply(q, keys, chances);
        multiply(dy, values, moves);
        differentiate<false>(shape, head, own, start, of_query, chances, moves);
        add_products(moves, keys, dq);
    }
    each<WIDTH>([&](int tile, int n) { dq[tile][n] *= shape.scale; });
    store(dq, q, shape.of_queries(arrays.dq, arrays.dq_stride, head), first);
}

// Write the gradients of the keys and values, summed over the query heads of their group.
template <int WIDTH, typename T>
__device__ void backward_keys(Backward<T> arrays, Shape shape, T *room) {
    const Tile<T, WIDTH, OWNED> keys{room}, values{keys.end()};
    const Tile<T, WIDTH, STREAMED> q{values.end()}, dy{q.end()};
    float2 *of_queries = (float2 *)dy.end();
    const int first = blockIdx.x * OWNED, own = first + first_of_warp(), end = shape.end_of_queries(first, OWNED);
    if (first >= shape.keys)
        return;
    const int key_head = blockIdx.y;
    const auto k = shape.of_keys(arrays.k, arrays.k_stride, key_head);
    const auto v = shape.of_keys(arrays.v, arrays.v_stride, key_head);
    load(keys, {k, v}, first);
    const auto of_query = [&](int tile, int n) { return of_queries[8 * tile + pair() + n % 2]; };

    float dk[WIDTH / 8][4] = {}, dv[WIDTH / 8][4] = {};
    for (int head = key_head; head < shape.heads; head += shape.key_heads)
        for (int start = shape.first_query(first) / STREAMED * STREAMED; start < end; start += STREAMED) {
            __syncthreads();  // the last tile is done with
            load(q, {shape.of_queries(arrays.q, arrays.q_stride, head), shape.of_results(arrays.dy, head)}, start);
            if (threadIdx.x < STREAMED) {
                const int query = min(start + lane(), shape.queries - 1);  // those behind the end are hidden
                of_queries[lane()] = {shape.per_query(arrays.logsumexp, head)[query] * LOG2E,
                                      shape.per_query(arrays.delta, head)[query]};
            }
            __syncthreads();
            float chances[STREAMED / 8][4] = {}, moves[STREAMED / 8][4] = {};
            multiply(keys, q, chances);
            multiply(values, dy, moves);
            differentiate<true>(shape, head, own, start, of_query, chances, moves);
            add_products(moves, q, dk);
            add_products(chances, dy, dv);
        }
    each<WIDTH>([&](int tile, int n) { dk[tile][n] *= shape.scale; });
    store(dk, keys, shape.of_keys(arrays.dk, arrays.dk_stride, key_head), first);
    store(dv, values, shape.of_keys(arrays.dv, arrays.dv_stride, key_head), first);
}

// A multiprocessor has registers for BLOCKS blocks of the forward, and for one fewer of the backward.
#define ATTENTION(DTYPE, T, WIDTH, BLOCKS)                                                                         \
    ENTRY(attention_tensor_forward_##WIDTH##_##DTYPE, __launch_bounds__(THREADS, BLOCKS))(FORWARD(T)) {            \
        extern __shared__ __align__(16) unsigned char room[];                                                      \
        forward<WIDTH>(FORWARD_ARGUMENTS(T), (T *)room);                                                           \
    }                                                                                                              \
    ENTRY(attention_tensor_queries_##WIDTH##_##DTYPE, __launch_bounds__(THREADS, BLOCKS - 1))(BACKWARD(T)) {       \
        extern __shared__ __align__(16) unsigned char room[];                                                      \
        backward_queries<WIDTH>(BACKWARD_ARGUMENTS(T), (T *)room);                                                 \
    }                                                                                                              \
    ENTRY(attention_tensor_keys_##WIDTH##_##DTYPE, __launch_bounds__(THREADS, BLOCKS - 1))(BACKWARD(T)) {          \
        extern __shared__ __align__(16) unsigned char room[];                                                      \
        backward_keys<WIDTH>(BACKWARD_ARGUMENTS(T), (T *)room);                                                    \
    }

ATTENTION(float16, __half, 32, 4)
ATTENTION(float16, __half, 64, 4)
ATTENTION(float16, __half, 128, 3)
ATTENTION(bfloat16, __nv_bfloat16, 32, 4)
ATTENTION(bfloat16, __nv_bfloat16, 64, 4)
ATTENTION(bfloat16, __nv_bfloat16, 128, 3)
