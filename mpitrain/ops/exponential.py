"""The exponential for gates and the weights of a softmax. The twin is `exponential` in kernels/native/vector.h."""

import numpy as np

from mpitrain.base.array import Array

# A million weights of exp(-32) do not change a sum of 1 in float32. Far smaller ones make subnormal products with
# gradients, which are many times slower on Intel's processors.
WEIGHT_CUTOFF = -32


def exponentiate(x: Array) -> Array:
    """Overwrite `x`, which is at most 0, with exp(x), and return it. In float32 that is 0 below the cutoff."""
    if x.dtype == np.float32:
        np.copyto(x, -np.inf, where=x < WEIGHT_CUTOFF)
    return np.exp(x, out=x)
