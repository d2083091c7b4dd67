// What an LSTM or a GRU does in the step `t`, beside its product. See the NumPy twins in mpitrain/nn/layers/recurrent.py.
//
// A thread has one number of the state. Arrays have all steps, (steps, batch, ...), so the host makes no views. Only
// `product`, `of_state` and `of_cell` are of one step. `skipped` may be null.

#include "entry.cuh"
#include "functions.cuh"

// Where a thread's numbers are: `own` in the arrays of one step, `now` in those of all, and `gate` in its first gate.
struct Position {
    long long own, now, gate, row;
    int column;

    __device__ Position(int t, int batch, int hidden, int gates) {
        const unsigned at = blockIdx.x * blockDim.x + threadIdx.x, sample = at / hidden;
        own = at;
        column = at - sample * hidden;
        row = (long long)t * batch + sample;
        now = row * hidden + column;
        gate = row * gates * hidden + column;
    }
};

template <typename T>
__device__ void lstm(T *gates, T *states, T *cells, const bool *skipped, int t, int batch, int h) {
    const Position at(t, batch, h, 4);
    if (at.own >= batch * h)
        return;
    T *const gate = gates + at.gate;
    const T i = sigmoid(gate[0]), f = sigmoid(gate[h]), o = sigmoid(gate[2 * h]), g = tangent(gate[3 * h]);
    const T cell = f * cells[at.now] + i * g;
    gate[0] = i, gate[h] = f, gate[2 * h] = o, gate[3 * h] = g;
    cells[at.now + batch * h] = cell;
    states[at.now + batch * h] = skipped && skipped[at.row] ? states[at.now] : o * tangent(cell);
}

// It leaves in `of_state` what the product of the gates' gradients is added to.
template <typename T>
__device__ void lstm_back(const T *gates, const T *cells, const bool *skipped, const T *slopes, T *of_state, T *of_cell,
                          T *of_gates, int t, int batch, int h) {
    const Position at(t, batch, h, 4);
    if (at.own >= batch * h)
        return;
    const T *const gate = gates + at.gate;
    const T i = gate[0], f = gate[h], o = gate[2 * h], g = gate[3 * h], bent = tangent(cells[at.now + batch * h]);
    const T dh = of_state[at.own] + slopes[at.now], dc = of_cell[at.own] + dh * o * (1 - bent * bent);
    T *const out = of_gates + at.gate;
    out[0] = dc * g * (i * (1 - i));
    out[h] = dc * cells[at.now] * (f * (1 - f));
    out[2 * h] = dh * bent * (o * (1 - o));
    out[3 * h] = dc * i * (1 - g * g);
    of_cell[at.own] = dc * f;
    of_state[at.own] = skipped && skipped[at.row] ? dh : 0;
}

template <typename T>
__device__ void gru(T *gates, T *states, T *offers, const T *product, const T *bias, int t, int batch, int h) {
    const Position at(t, batch, h, 3);
    if (at.own >= batch * h)
        return;
    T *const gate = gates + at.gate;
    const T *const of_state = product + 3 * at.own - 2 * at.column;
    const T r = sigmoid(gate[0] + of_state[0]), z = sigmoid(gate[h] + of_state[h]);
    const T offer = of_state[2 * h] + bias[at.column], fresh = tangent(gate[2 * h] + r * offer);
    gate[0] = r, gate[h] = z, gate[2 * h] = fresh;
    offers[at.now] = offer;
    states[at.now + batch * h] = (states[at.now] - fresh) * z + fresh;
}

template <typename T>
__device__ void gru_back(const T *gates, const T *states, const T *offers, const T *slopes, T *of_state, T *of_inputs,
                         T *of_states, int t, int batch, int h) {
    const Position at(t, batch, h, 3);
    if (at.own >= batch * h)
        return;
    const T r = gates[at.gate], z = gates[at.gate + h], fresh = gates[at.gate + 2 * h];
    const T dh = of_state[at.own] + slopes[at.now], dn = dh * ((1 - z) * (1 - fresh * fresh));
    of_inputs[at.gate] = of_states[at.gate] = dn * offers[at.now] * (r * (1 - r));
    of_inputs[at.gate + h] = of_states[at.gate + h] = dh * (states[at.now] - fresh) * (z * (1 - z));
    of_inputs[at.gate + 2 * h] = dn;
    of_states[at.gate + 2 * h] = dn * r;
    of_state[at.own] = dh * z;
}

#define KERNELS(NAME, T)                                                                                               \
    ENTRY(lstm_step_##NAME)(T *gates, T *states, T *cells, const bool *skipped, int t, int batch, int h) {             \
        lstm(gates, states, cells, skipped, t, batch, h);                                                              \
    }                                                                                                                  \
    ENTRY(lstm_back_##NAME)(const T *gates, const T *cells, const bool *skipped, const T *slopes, T *of_state,         \
                            T *of_cell, T *of_gates, int t, int batch, int h) {                                        \
        lstm_back(gates, cells, skipped, slopes, of_state, of_cell, of_gates, t, batch, h);                            \
    }                                                                                                                  \
    ENTRY(gru_step_##NAME)(T *gates, T *states, T *offers, const T *product, const T *bias, int t, int batch, int h) { \
        gru(gates, states, offers, product, bias, t, batch, h);                                                        \
    }                                                                                                                  \
    ENTRY(gru_back_##NAME)(const T *gates, const T *states, const T *offers, const T *slopes, T *of_state,             \
                           T *of_inputs, T *of_states, int t, int batch, int h) {                                      \
        gru_back(gates, states, offers, slopes, of_state, of_inputs, of_states, t, batch, h);                          \
    }

KERNELS(float32, float)
KERNELS(float64, double)
