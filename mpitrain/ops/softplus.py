"""The softplus, log(1 + exp(x)), of which losses on logits are made. The twin is kernels/native/softplus.c.

NumPy's `logaddexp` takes one number at a time, and thirty times as long.
"""

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled


def softplus(x: Array) -> Array:
    """Return log(1 + exp(x)) of each element, without overflow."""
    if x.ndim and (kernels := compiled(x)):
        y = empty(x.shape, x.dtype)
        kernels.softplus(x.reshape(-1), y.reshape(-1))
        return y
    return namespace(x).logaddexp(0, x)
