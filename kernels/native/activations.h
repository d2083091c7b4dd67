/* The activations and their slopes, of vectors. Defined in mpitrain/ops/bias_activation.py. */

enum { IDENTITY, RELU, GELU, SILU, TANH, SIGMOID, GELU_EXACT }; /* in the order of the Python table */

/* Return the normal distribution function of z, and its derivative in `density`. */
INLINE Vector normal_distribution(Vector z, Vector *density) {
    static const float TAIL[] = {0.0212927926f, -0.0748038441f, 0.0516462103f, 0.0379809029f, 0.0424610116f,
                                 0.0962521732f, 0.100376941f,   0.112614594f,  0.11217925f};
    Vector t = 1.0f / multiply_add(minus_absolute(z), splat(-0.28125f), splat(1)), series = splat(TAIL[0]);
#pragma GCC unroll 8
    for (int i = 1; i < 9; i++) series = multiply_add(series, t, splat(TAIL[i]));
    Vector bell = exponential(z * z * -0.5f, WEIGHT_CUTOFF), tail = series * t * bell;
    *density = bell * 0.398942280f;
    return where(z < splat(0), tail, 1.0f - tail);
}

INLINE Vector activation_of(Vector z, int activation, Vector *slope) {
    const float twice_steepness = 1.59576912f, cubic = 0.044715f;
    if (activation == GELU) {
        Vector square = z * z;
        Vector logit = z * multiply_add(square, splat(twice_steepness * cubic), splat(twice_steepness));
        Vector gate = sigmoid(logit, WEIGHT_CUTOFF);
        Vector y = z * gate, rise = multiply_add(square, splat(3 * twice_steepness * cubic), splat(twice_steepness));
        *slope = multiply_add(y * (1.0f - gate), rise, gate);
        return y;
    }
    if (activation == GELU_EXACT) {
        Vector density, gate = normal_distribution(z, &density);
        *slope = multiply_add(z, density, gate);
        return z * gate;
    }
    if (activation == SILU) {
        Vector gate = sigmoid(z, WEIGHT_CUTOFF), y = z * gate;
        *slope = multiply_add(y, 1.0f - gate, gate);
        return y;
    }
    if (activation == RELU) return at_least(z, splat(0));
    if (activation == TANH) return hyperbolic_tangent(z);
    return activation == SIGMOID ? sigmoid(z, UNDERFLOW_CUTOFF) : z;
}

INLINE bool has_slope(int activation) { return activation == GELU || activation == SILU || activation == GELU_EXACT; }
