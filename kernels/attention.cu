// Scaled dot-product attention and its gradients, a tile at a time (Dao et al. 2022): nothing is ever written that grows
// with the square of the sequence. The NumPy twin is mpitrain/ops/attention.py.
//
//     y_i = sum over j of p_ij v_j,   p_ij = exp(scale q_i k_j - logsumexp_i)
//     ds_ij = p_ij (dy_i v_j - delta_i),  delta_i = dy_i y_i,  dq = scale ds k,  dk = scale ds^T q,  dv = p^T dy
//
// A block owns some rows, OWN to each of its four warps, and 32 others at a time stream past, one to a lane:
//
//     kernel      owns        streams     scores of a warp                sums
//     forward     queries     keys        s[own][lane] = q_own k_lane     y   += p v
//     queries     queries     keys        and dp = dy_own v_lane          dq  += ds k
//     keys        keys        queries     s = k_own q_lane, dp likewise   dk  += ds^T q,  dv += p^T dy
//
// The kernel of the queries also computes delta, and so runs first. A block of the keys lets the query heads of its group
// stream past one after the other.
//
// The products of tiles are attention_tile.cuh's. The softmax is online: when a larger score comes, what was summed so far
// is scaled down.
//
// q is multiplied by scale * log2(e) as it is read, so that exp2 does for exp. Tiles that no owned row sees are left out.
// Half types take attention_tensor.cu where the device can.

#include "attention_shape.cuh"
#include "attention_tile.cuh"
#include "entry.cuh"
#include "numbers.cuh"
#include "warp.cuh"

// Two streamed tiles of the widest heads exceed the 64 KiB of shared memory that a T4 has. So they take turns in one place.
template <int WIDTH>
constexpr bool IN_TURNS = WIDTH > 128;

// Load a streamed tile in the place of the other one, by the whole block.
template <typename Load>
__device__ void take_turn(Load load_tile) {
    __syncthreads();
    load_tile();
    __syncthreads();
}

template <int WIDTH, int OWN, typename T>
__device__ void forward(Forward<T> arrays, Shape shape, float *room) {
    const Tile<WIDTH> owned{room}, keys{owned.numbers + WARPS * OWN * owned.ROW};
    const Tile<WIDTH> values{keys.numbers + (IN_TURNS<WIDTH> ? 0 : LANES * keys.ROW)};
    const int lane = threadIdx.x % LANES, warp = threadIdx.x / LANES, mine = warp * OWN;
    float *turn = values.numbers + LANES * values.ROW + mine * LANES;
    const int first = blockIdx.x * WARPS * OWN, seen = shape.end_of_keys(first, WARPS * OWN);
    if (first >= shape.queries)
        return;
    const int head = blockIdx.y, key_head = head % shape.key_heads;
    load(owned, WARPS * OWN, shape.of_queries(arrays.q, arrays.q_stride, head), first, shape.scale * LOG2E);

    float sums[OWN][WIDTH / LANES] = {}, largest[OWN], total[OWN] = {};  // the total of a row is spread over the lanes
    for (int r = 0; r < OWN; ++r)
        largest[r] = -infinity();
    for (int start = shape.first_key(first) / LANES * LANES; start < seen; start += LANES) {
        const auto load_values = [&] { load(values, LANES, shape.of_keys(arrays.v, arrays.v_stride, key_head), start); };
        __syncthreads();  // the last tile is done with
        load(keys, LANES, shape.of_keys(arrays.k, arrays.k_stride, key_head), start);
        if constexpr (!IN_TURNS<WIDTH>)
            load_values();
        __syncthreads();
        const unsigned int kept =
            shape.dropout.bits(OWN, [&](int r) { return shape.dropout.keeps(head, first + mine + r, start + lane); });
        float scores[OWN];
        multiply(owned, keys, scores);
#pragma unroll
        for (int r = 0; r < OWN; ++r) {
            scores[r] = shape.sees(first + mine + r, start + lane) ? shape.capped(scores[r]) : -infinity();
            const float before = largest[r];
            largest[r] = max(before, over_warp<Max>(scores[r]));
            // As long as nothing is seen there is nothing to scale, and -inf less -inf would be NaN.
            const float shrunk = largest[r] == -infinity() ? 1 : exp2f(before - largest[r]);
            scores[r] = largest[r] == -infinity() ? 0 : exp2f(scores[r] - largest[r]);
            total[r] = total[r] * shrunk + scores[r];
            scores[r] *= shape.dropout.factor(kept, r);
#pragma unroll
            for (int c = 0; c < WIDTH / LANES; ++c)
                sums[r][c] *= shrunk;
        }
        if constexpr (IN_TURNS<WIDTH>)
            take_turn(load_values);
        add_products(scores, turn, values, sums);
    }
#pragma unroll
    for (int r = 0; r < OWN; ++r) {
        total[r] = over_warp<Sum>(total[r]);
        for (int c = 0; c < WIDTH / LANES; ++c)
            sums[r][c] /= total[r] > 0 ? total[r] : 1;
        if (lane == 0 && first + mine + r < shape.queries)
            shape.per_query(arrays.logsumexp, head)[first + mine + r] =
                total[r] > 0 ? (largest[r] + log2f(total[r])) * LN2 : infinity();
    }
    store<WIDTH, OWN>(shape.of_results(arrays.y, head), first, sums, 1);
}

// Write delta for the queries of this warp, which are `count` from `first` on.
template <typename T>
__device__ void write_deltas(Rows<const T> y, Rows<const T> dy, float *delta, int first, int count) {
    for (int row = first; row < min(first + count, y.length); ++row) {
        float sum = 0;
        for (int column = threadIdx.x % LANES; column < y.width; column += LANES)
            sum += widen(*y.at(row, column)) * widen(*dy.at(row, column));
        sum = over_warp<Sum>(sum);
        if (threadIdx.x % LANES == 0)
            delta[row] = sum;
    }
}

// The gradient of the queries, or with KEYS those of the keys and values.
template <bool KEYS, int WIDTH, int OWN, typename T>
__device__ void backward(Backward<T> arrays, Shape shape, float *room) {
    const Tile<WIDTH> owned{room}, owned_too{owned.numbers + WARPS * OWN * owned.ROW};
    const Tile<WIDTH> others{owned_too.numbers + WARPS * OWN * owned.ROW};
    const Tile<WIDTH> others_too{others.numbers + (IN_TURNS<WIDTH> ? 0 : LANES * owned.ROW)};
    const int lane = threadIdx.x % LANES, mine = threadIdx.x / LANES * OWN;
    float *turn = others_too.numbers + LANES * owned.ROW + mine * LANES;
    const int first = blockIdx.x * WARPS * OWN;
    if (first >= (KEYS ? shape.keys : shape.queries))
        return;
    const int begin = (KEYS ? shape.first_query(first) : shape.first_key(first)) / LANES * LANES;
    const int end = KEYS ? shape.end_of_queries(first, WARPS * OWN) : shape.end_of_keys(first, WARPS * OWN);
    const int key_head = KEYS ? blockIdx.y : blockIdx.y % shape.key_heads;
    int head = blockIdx.y;
    const auto load_k_or_q = [&](bool of_keys, Tile<WIDTH> tile, int rows, int start) {
        if (of_keys)
            load(tile, rows, shape.of_keys(arrays.k, arrays.k_stride, key_head), start);
        else
            load(tile, rows, shape.of_queries(arrays.q, arrays.q_stride, head), start, shape.scale * LOG2E);
    };
    const auto load_v_or_dy = [&](bool of_keys, Tile<WIDTH> tile, int rows, int start) {
        load(tile, rows, of_keys ? shape.of_keys(arrays.v, arrays.v_stride, key_head) : shape.of_results(arrays.dy, head),
             start);
    };
    load_k_or_q(KEYS, owned, WARPS * OWN, first);
    load_v_or_dy(KEYS, owned_too, WARPS * OWN, first);
    if constexpr (!KEYS) {
        write_deltas(shape.of_results(arrays.y, head), shape.of_results(arrays.dy, head),
                     shape.per_query(arrays.delta, head), first + mine, OWN);
    }

    float sums[OWN][WIDTH / LANES] = {}, value_sums[KEYS ? OWN : 1][KEYS ? WIDTH / LANES : 1] = {};
    do {
        const float *logsumexp = shape.per_query(arrays.logsumexp, head), *delta = shape.per_query(arrays.delta, head);
        for (int start = begin; start < end; start += LANES) {
            __syncthreads();  // the last tile is done with
            if constexpr (!IN_TURNS<WIDTH>)
                load_k_or_q(!KEYS, others, LANES, start);
            load_v_or_dy(!KEYS, others_too, LANES, start);
            __syncthreads();
            const unsigned int kept = shape.dropout.bits(OWN, [&](int r) {
                const int own = first + mine + r, other = start + lane;
                return shape.dropout.keeps(head, KEYS ? other : own, KEYS ? own : other);
            });
            float chances[OWN], moves[OWN];
            multiply(owned_too, others_too, moves);
            if constexpr (IN_TURNS<WIDTH>)
                take_turn([&] { load_k_or_q(!KEYS, others, LANES, start); });
            multiply(owned, others, chances);
#pragma unroll
            for (int r = 0; r < OWN; ++r) {
                const int own = first + mine + r, other = start + lane;
                const int query = KEYS ? other : own, key = KEYS ? own : other;
                const bool seen = shape.sees(query, key);
                const float score = shape.capped(chances[r]), factor = shape.dropout.factor(kept, r);
                const float chance = seen ? exp2f(score - logsumexp[query] * LOG2E) : 0;
                moves[r] = seen ? chance * (moves[r] * factor - delta[query]) * shape.cap_derivative(score) : 0;
                chances[r] = chance * factor;
            }
            add_products(moves, turn, others, sums);
            if constexpr (KEYS && IN_TURNS<WIDTH>)
                take_turn([&] { load_v_or_dy(!KEYS, others_too, LANES, start); });
            if constexpr (KEYS)
                add_products(chances, turn, others_too, value_sums);
        }
    } while (KEYS && (head += shape.key_heads) < shape.heads);
    if constexpr (KEYS) {
        store<WIDTH, OWN>(shape.of_keys(arrays.dk, arrays.dk_stride, key_head), first, sums, LN2);
        store<WIDTH, OWN>(shape.of_keys(arrays.dv, arrays.dv_stride, key_head), first, value_sums, 1);
    } else {
        store<WIDTH, OWN>(shape.of_queries(arrays.dq, arrays.dq_stride, head), first, sums, shape.scale);
    }
}

// The blocks for which a multiprocessor keeps registers. Half types come here only with heads so wide, or on devices so
// old, that shared memory seldom holds more than three.
#define BLOCKS(T) (sizeof(T) == 2 ? 3 : 4)

#define ATTENTION(DTYPE, T, WIDTH, OWN)                                                                            \
    ENTRY(attention_forward_##WIDTH##_##DTYPE, __launch_bounds__(WARPS *LANES, BLOCKS(T)))(FORWARD(T)) {           \
        extern __shared__ __align__(16) float room[];                                                              \
        forward<WIDTH, OWN>(FORWARD_ARGUMENTS(T), room);                                                           \
    }                                                                                                              \
    ENTRY(attention_queries_##WIDTH##_##DTYPE, __launch_bounds__(WARPS *LANES, BLOCKS(T)))(BACKWARD(T)) {          \
        extern __shared__ __align__(16) float room[];                                                              \
        backward<false, WIDTH, OWN>(BACKWARD_ARGUMENTS(T), room);                                                  \
    }                                                                                                              \
    ENTRY(attention_keys_##WIDTH##_##DTYPE, __launch_bounds__(WARPS *LANES, 3))(BACKWARD(T)) {                     \
        extern __shared__ __align__(16) float room[];                                                              \
        backward<true, WIDTH, OWN>(BACKWARD_ARGUMENTS(T), room);                                                   \
    }

#define ATTENTIONS(DTYPE, T)                                                                                       \
    ATTENTION(DTYPE, T, 32, 8)                                                                                     \
    ATTENTION(DTYPE, T, 64, 8)                                                                                     \
    ATTENTION(DTYPE, T, 128, 4)                                                                                    \
    ATTENTION(DTYPE, T, 256, 2)

ATTENTIONS(float32, float)
ATTENTIONS(float16, __half)
ATTENTIONS(bfloat16, __nv_bfloat16)
