/* LSTM and GRU along a sequence, and back. Their formulas are in mpitrain/nn/layers/recurrent.py.

   A step is a product with the weights of the state, which are in panels, and one pass over the gates. An LSTM has
   four gates, and keeps its cells. A GRU has three, and keeps its offers, U h + d. */

/* Going back, a smaller gradient of a state becomes 0: its products would soon be subnormal. */
#define VANISHED 0x1p-70f

typedef struct {
    Argument gates, states, kept, panels, skipped, spare, state_bias;
} Recurrence;

/* `spare` has the gradients of the state and of the cell. An LSTM has no `of_states`: they are those `of_inputs`. */
typedef struct {
    Argument gates, states, kept, panels, skipped, spare, slopes, of_inputs, of_states;
} RecurrenceBack;

typedef struct {
    const void *arguments;
    Size time;
} TimeStep;

INLINE Vector gate_of(Vector x) { return sigmoid(x, WEIGHT_CUTOFF); }

INLINE Vector unless_vanished(Vector x) { return unless_below(x, VANISHED); }

static const char *multiply_step(const Argument *panels, float *x, float *out, Size rows, Size depth, Size columns,
                                 bool adds) {
    PanelProduct product = {.x = {.floats = x, .shape = {rows, depth}},
                            .panels = *panels,
                            .out = {.floats = out, .shape = {rows, columns}},
                            .accumulate = {.integer = adds}};
    return panel_product(&product);
}

static void lstm_work(const void *job, Size start, Size stop, void *scratch) {
    const Recurrence *p = ((const TimeStep *)job)->arguments;
    Size batch = p->gates.shape[1], h = p->states.shape[2], first = ((const TimeStep *)job)->time * batch;
    for (Size row = first + start; row < first + stop; row++) {
        float *gates = p->gates.floats + 4 * h * row, *state = p->states.floats + h * row;
        float *cell = p->kept.floats + h * row;
        FOR_VECTORS(j, n, 3 * h, { store(gates + j, gate_of(load(gates + j, n)), n); });
        FOR_VECTORS(j, n, h, {
            Vector g = hyperbolic_tangent(load(gates + 3 * h + j, n));
            Vector c = load(gates + h + j, n) * load(cell + j, n) + load(gates + j, n) * g;
            store(gates + 3 * h + j, g, n);
            store(cell + batch * h + j, c, n);
            store(state + batch * h + j, hyperbolic_tangent(c) * load(gates + 2 * h + j, n), n);
        });
        if (p->skipped.data && p->skipped.bytes[row]) memcpy(state + batch * h, state, h * sizeof(float));
    }
}

static void gru_work(const void *job, Size start, Size stop, void *scratch) {
    const Recurrence *p = ((const TimeStep *)job)->arguments;
    Size batch = p->gates.shape[1], h = p->states.shape[2], first = ((const TimeStep *)job)->time * batch;
    for (Size row = first + start; row < first + stop; row++) {
        float *gates = p->gates.floats + 3 * h * row, *state = p->states.floats + h * row;
        const float *product = p->spare.floats + 3 * h * (row - first);
        FOR_VECTORS(j, n, 2 * h, { store(gates + j, gate_of(load(gates + j, n) + load(product + j, n)), n); });
        FOR_VECTORS(j, n, h, {
            Vector offer = load(product + 2 * h + j, n) + load(p->state_bias.floats + j, n);
            Vector fresh = hyperbolic_tangent(load(gates + 2 * h + j, n) + load(gates + j, n) * offer);
            store(p->kept.floats + h * row + j, offer, n);
            store(gates + 2 * h + j, fresh, n);
            store(state + batch * h + j, (load(state + j, n) - fresh) * load(gates + h + j, n) + fresh, n);
        });
    }
}

static void lstm_back_work(const void *job, Size start, Size stop, void *scratch) {
    const RecurrenceBack *p = ((const TimeStep *)job)->arguments;
    Size batch = p->gates.shape[1], h = p->states.shape[2], first = ((const TimeStep *)job)->time * batch;
    for (Size row = first + start; row < first + stop; row++) {
        const float *gates = p->gates.floats + 4 * h * row, *cell = p->kept.floats + h * row;
        float *out = p->of_inputs.floats + 4 * h * row;
        float *of_state = p->spare.floats + h * (row - first), *of_cell = of_state + batch * h;
        bool is_skipped = p->skipped.data && p->skipped.bytes[row];
        FOR_VECTORS(j, n, h, {
            Vector i = load(gates + j, n), f = load(gates + h + j, n);
            Vector o = load(gates + 2 * h + j, n), g = load(gates + 3 * h + j, n);
            Vector bent = hyperbolic_tangent(load(cell + batch * h + j, n));
            Vector dh = unless_vanished(load(of_state + j, n) + load(p->slopes.floats + h * row + j, n));
            Vector dc = unless_vanished(load(of_cell + j, n) + dh * o * (1.0f - bent * bent));
            store(out + j, dc * g * (i * (1.0f - i)), n);
            store(out + h + j, dc * load(cell + j, n) * (f * (1.0f - f)), n);
            store(out + 2 * h + j, dh * bent * (o * (1.0f - o)), n);
            store(out + 3 * h + j, dc * i * (1.0f - g * g), n);
            store(of_cell + j, dc * f, n);
            store(of_state + j, is_skipped ? dh : splat(0), n);
        });
    }
}

static void gru_back_work(const void *job, Size start, Size stop, void *scratch) {
    const RecurrenceBack *p = ((const TimeStep *)job)->arguments;
    Size batch = p->gates.shape[1], h = p->states.shape[2], first = ((const TimeStep *)job)->time * batch;
    for (Size row = first + start; row < first + stop; row++) {
        const float *gates = p->gates.floats + 3 * h * row;
        float *of_inputs = p->of_inputs.floats + 3 * h * row, *of_states = p->of_states.floats + 3 * h * row;
        float *of_state = p->spare.floats + h * (row - first);
        FOR_VECTORS(j, n, h, {
            Vector r = load(gates + j, n), z = load(gates + h + j, n), fresh = load(gates + 2 * h + j, n);
            Vector dh = unless_vanished(load(of_state + j, n) + load(p->slopes.floats + h * row + j, n));
            Vector dn = dh * ((1.0f - z) * (1.0f - fresh * fresh));
            Vector dr = dn * load(p->kept.floats + h * row + j, n) * (r * (1.0f - r));
            Vector dz = dh * (load(p->states.floats + h * row + j, n) - fresh) * (z * (1.0f - z));
            store(of_inputs + j, dr, n);
            store(of_inputs + h + j, dz, n);
            store(of_inputs + 2 * h + j, dn, n);
            store(of_states + j, dr, n);
            store(of_states + h + j, dz, n);
            store(of_states + 2 * h + j, dn * r, n);
            store(of_state + j, dh * z, n);
        });
    }
}

static const char *check_recurrence(const Argument *gates, const Argument *states, const Argument *kept, bool is_gru) {
    if (gates->shape[2] != (is_gru ? 3 : 4) * states->shape[2]) return "expected 3 gates of a GRU, or 4 of an LSTM";
    if (states->shape[0] != gates->shape[0] + 1) return "expected one more state than steps";
    return kept->shape[0] == states->shape[0] - is_gru ? NULL : "expected an offer a step, or a cell a state";
}

static const char *recurrence(const void *arguments) {
    const Recurrence *p = arguments;
    bool is_gru = p->state_bias.data;
    Size batch = p->gates.shape[1], width = p->gates.shape[2], h = p->states.shape[2];
    const char *fault = check_recurrence(&p->gates, &p->states, &p->kept, is_gru);
    if (is_gru && !p->spare.data) return "expected a spare product for a GRU";
    for (Size t = 0; t < p->gates.shape[0] && !fault; t++) {
        float *product = is_gru ? p->spare.floats : p->gates.floats + t * batch * width;
        fault = multiply_step(&p->panels, p->states.floats + t * batch * h, product, batch, h, width, !is_gru);
        if (!fault) fault = run_tasks(is_gru ? gru_work : lstm_work, &(TimeStep){p, t}, batch, grain_of(4 * width), 0);
    }
    return fault;
}

static const char *recurrence_back(const void *arguments) {
    const RecurrenceBack *p = arguments;
    bool is_gru = p->of_states.data;
    Size batch = p->gates.shape[1], width = p->gates.shape[2], h = p->states.shape[2];
    const char *fault = check_recurrence(&p->gates, &p->states, &p->kept, is_gru);
    if (p->spare.shape[0] != 2) return "expected two spare gradients";
    memset(p->spare.floats, 0, p->spare.size * sizeof(float));
    for (Size t = p->gates.shape[0] - 1; t >= 0 && !fault; t--) {
        float *of_gates = (is_gru ? p->of_states : p->of_inputs).floats + t * batch * width;
        fault = run_tasks(is_gru ? gru_back_work : lstm_back_work, &(TimeStep){p, t}, batch, grain_of(4 * width), 0);
        if (!fault && t) fault = multiply_step(&p->panels, of_gates, p->spare.floats, batch, width, h, true);
    }
    return fault;
}

static const Kernel RECURRENCE = {"recurrence",
                                  recurrence,
                                  {{"gates", FLOAT32 | WRITTEN, "tbg"},
                                   {"states", FLOAT32 | WRITTEN, "sbh"},
                                   {"kept", FLOAT32 | WRITTEN, "kbh"},
                                   {"panels", FLOAT32, "n"},
                                   {"skipped", BYTES | OPTIONAL, "tb"},
                                   {"spare", FLOAT32 | WRITTEN | OPTIONAL, "bg"},
                                   {"state_bias", FLOAT32 | OPTIONAL, "h"}}};

static const Kernel RECURRENCE_BACK = {"recurrence_back",
                                       recurrence_back,
                                       {{"gates", FLOAT32, "tbg"},
                                        {"states", FLOAT32, "sbh"},
                                        {"kept", FLOAT32, "kbh"},
                                        {"panels", FLOAT32, "n"},
                                        {"skipped", BYTES | OPTIONAL, "tb"},
                                        {"spare", FLOAT32 | WRITTEN, "wbh"},
                                        {"slopes", FLOAT32, "tbh"},
                                        {"of_inputs", FLOAT32 | WRITTEN, "tbg"},
                                        {"of_states", FLOAT32 | WRITTEN | OPTIONAL, "tbg"}}};
