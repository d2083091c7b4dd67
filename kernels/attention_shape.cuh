// What the kernels of attention are told of its arrays and its shape, and who sees whom.
//
// A block works on sample first_sample + blockIdx.z and head blockIdx.y. Row i of a sample starts at (sample * length + i)
// * stride, or at (starts[sample] + i) * stride if samples are packed; head h is h * width behind that. Query head h uses
// key head h mod key_heads.

#include "numbers.cuh"
#include "philox.cuh"

constexpr float LN2 = 0.69314718055994531f, LOG2E = 1.4426950408889634f;

// The rows of one head of one sample.
template <typename T>
struct Rows {
    T *start;
    long long stride;
    int length, width;

    __device__ bool has(int row, int column) const { return row < length && column < width; }
    __device__ T *at(int row, int column) const { return start + row * stride + column; }
    // Return whether the rows can be read and written 16 bytes at a time.
    __device__ bool in_packs() const { return aligned(start) && (stride | width) % Pack<T>::length == 0; }
};

// The dropout of the weights; see WeightDropout in mpitrain/ops/dropout.py. A level of 0 is none.
struct WeightDropout {
    const long long *counters, *heads;  // the counters are the step, then the number of each sample
    unsigned int level, key0, key1, first_sample, first_query, first_key;
    float scale;

    // Draw 16 bits for each of the keys at the positions 8 * eighth, ..., 8 * eighth + 7.
    __device__ Words draw(int head, int query, unsigned int eighth) const {
        const unsigned long long sample = counters[1 + first_sample + blockIdx.z];
        return philox({{eighth, (unsigned int)sample, first_query + query, (unsigned int)counters[0]}},
                      key0 + (unsigned int)heads[head], key1 + (unsigned int)(sample >> 32));
    }
    __device__ bool keeps(int head, int query, int key) const {
        const unsigned int place = first_key + key;
        const Words words = draw(head, query, place / 8);
        const unsigned int *w = words.word, word = place & 4 ? (place & 2 ? w[3] : w[2]) : (place & 2 ? w[1] : w[0]);
        return (word >> place % 2 * 16 & 0xFFFF) >= level;
    }
    // Return a bit for each of the 16 keys from `key` on: whether its weight is kept. That takes two or three draws.
    __device__ unsigned int keeps_of_16(int head, int query, int key) const {
        const unsigned int place = first_key + key;
        unsigned int found = 0;
#pragma unroll 1
        for (unsigned int done = 0; done < place % 8 + 16; done += 8) {
            const Words words = draw(head, query, (place + done) / 8);
#pragma unroll
            for (int i = 0; i < 8; ++i)
                found |= (unsigned int)((words.word[i / 2] >> i % 2 * 16 & 0xFFFF) >= level) << (done + i);
        }
        return found >> place % 8 & 0xFFFF;
    }
    // A bit for each of a thread's `count` weights: whether `kept(i)`. The loop stays rolled, since Philox is long.
    template <typename Kept>
    __device__ unsigned int bits(int count, Kept kept) const {
        unsigned int found = level ? 0 : ~0u;
#pragma unroll 1
        for (int i = 0; level && i < count; ++i)
            found |= (unsigned int)kept(i) << i;
        return found;
    }
    // 0 for weight i if it is dropped, else the scale of those that are kept.
    __device__ float factor(unsigned int bits, int i) const { return bits >> i & 1 ? scale : 0; }
};

struct Shape {
    const int *starts;  // (samples + 1), the first row of each packed sample, or NULL
    const bool *mask;   // (samples, keys), true for keys that may be seen, or NULL
    long long mask_stride;
    int query_rows, key_rows;  // the lengths of the arrays' second axes
    int heads, key_heads, width;
    int low, high;     // query i sees key j if low <= j - i <= high
    float scale, cap;  // a cap of 0 is none
    float per_cap;     // 1 / cap
    WeightDropout dropout;
    unsigned int first_sample;  // of this launch

    // Of this block's sample:
    unsigned int sample = first_sample + blockIdx.z;
    int batch = starts ? 0 : sample, first_row = starts ? starts[sample] : 0;
    int queries = starts ? starts[sample + 1] - first_row : query_rows, keys = starts ? queries : key_rows;

    // Return one head of this block's sample, in an array like q, like y (which is contiguous), or like k.
    template <typename T>
    __device__ Rows<T> of_queries(T *array, long long stride, int head) const {
        return {array + ((long long)batch * query_rows + first_row) * stride + head * width, stride, queries, width};
    }
    template <typename T>
    __device__ Rows<T> of_results(T *array, int head) const {
        return of_queries(array, heads * width, head);
    }
    template <typename T>
    __device__ Rows<T> of_keys(T *array, long long stride, int key_head) const {
        return {array + ((long long)batch * key_rows + first_row) * stride + key_head * width, stride, keys, width};
    }
    // Return the same in an array with one number for each query, (batch, heads, queries).
    template <typename T>
    __device__ T *per_query(T *array, int head) const {
        return array + ((long long)batch * heads + head) * query_rows + first_row;
    }

    __device__ bool is_real(int key) const { return key < keys && (!mask || mask[sample * mask_stride + key]); }
    __device__ bool sees(int query, int key) const {
        return query < queries && low <= key - query && key - query <= high && is_real(key);
    }
    // The range of the keys that `count` queries from `first` on see, and of the queries that see so many keys.
    __device__ int first_key(int first) const { return max(0, first + low); }
    __device__ int end_of_keys(int first, int count) const { return min(keys, min(first + count, queries) + high); }
    __device__ int first_query(int first) const { return max(0, first - high); }
    __device__ int end_of_queries(int first, int count) const { return min(queries, min(first + count, keys) - low); }

    // Cap a scaled score that is stored times log2(e).
    __device__ float capped(float score) const { return cap ? cap * LOG2E * tanhf(score * (per_cap * LN2)) : score; }
    // Return the derivative of the cap, given its result.
    __device__ float cap_derivative(float capped_score) const {
        const float tangent = capped_score * (per_cap * LN2);
        return cap ? 1 - tangent * tangent : 1;
    }
};

template <typename T>
struct Forward {
    const T *q, *k, *v;
    T *y;
    float *logsumexp;
    long long q_stride, k_stride, v_stride;
};

// The kernel of the queries writes dq and delta. That of the keys runs after it, reads delta, and writes dk and dv.
template <typename T>
struct Backward {
    const T *q, *k, *v, *y, *dy;
    const float *logsumexp;
    float *delta;
    T *dq, *dk, *dv;
    long long q_stride, k_stride, v_stride, dq_stride, dk_stride, dv_stride;
};

// The parameters of the kernels, and the structures made of them.
#define SHAPE                                                                                                      \
    const int *starts, const bool *mask, const long long *counters, const long long *head_numbers,                 \
        long long mask_stride, int queries, int keys, int heads, int key_heads, int width, int low, int high,      \
        float scale, float cap, float per_cap, unsigned int level, unsigned int key0, unsigned int key1,           \
        unsigned int first_query, unsigned int first_key, float kept_scale, unsigned int first_sample
#define SHAPED                                                                                                     \
    Shape{starts, mask, mask_stride, queries, keys, heads, key_heads, width, low, high, scale, cap, per_cap,       \
          {counters, head_numbers, level, key0, key1, first_sample, first_query, first_key, kept_scale},                 \
          first_sample}
#define FORWARD(T)                                                                                                 \
    const T *q, const T *k, const T *v, T *y, float *logsumexp, long long q_stride, long long k_stride,            \
        long long v_stride, SHAPE
#define FORWARD_ARGUMENTS(T) Forward<T>{q, k, v, y, logsumexp, q_stride, k_stride, v_stride}, SHAPED
#define BACKWARD(T)                                                                                                \
    const T *q, const T *k, const T *v, const T *y, const T *dy, const float *logsumexp, float *delta, T *dq,      \
        T *dk, T *dv, long long q_stride, long long k_stride, long long v_stride, long long dq_stride,             \
        long long dk_stride, long long dv_stride, SHAPE
#define BACKWARD_ARGUMENTS(T)                                                                                      \
    Backward<T>{q, k, v, y, dy, logsumexp, delta, dq, dk, dv, q_stride, k_stride, v_stride, dq_stride, dk_stride,  \
                dv_stride},                                                                                        \
        SHAPED
