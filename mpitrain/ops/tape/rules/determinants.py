"""Rules for determinants and the Cholesky factor, as normalising flows and Gaussian processes need them."""

from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.ops.tape.primitive import implements, primitive
from mpitrain.ops.tape.refusals import no_rule
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import computed_plainly

_log_size = primitive(
    lambda a: namespace(a).linalg.slogdet(a)[1],
    (lambda y, a: lambda dy: dy[..., None, None] * np.matrix_transpose(np.linalg.inv(a)),),
)
_det = primitive(
    lambda a: namespace(a).linalg.det(a),
    (lambda y, a: lambda dy: (dy * y)[..., None, None] * np.matrix_transpose(np.linalg.inv(a)),),
)
implements(np.linalg.det)(lambda a: _det(a))


def _real(a: Any, name: str) -> Array:
    if a.dtype.kind == "c":
        raise no_rule(f"np.linalg.{name} of complex numbers")
    return a


@implements(np.linalg.slogdet)
def _slogdet(a: Any) -> Any:
    found = computed_plainly(np.linalg.slogdet, (_real(a, "slogdet"),), {})
    return found._replace(logabsdet=_log_size(a)) if hasattr(found, "_replace") else (found[0], _log_size(a))


def _cholesky_rule(y: Array, a: Array) -> Pull:
    """Return the symmetric gradient, as PyTorch does: the matrix is taken to be symmetric."""

    def pull(dy: Array) -> Array:
        inverse, inner = np.linalg.inv(y), np.matrix_transpose(y) @ dy
        da = np.matrix_transpose(inverse) @ (np.tril(inner) + np.tril(inner, -1)) @ inverse
        return (da + np.matrix_transpose(da)) / 4

    return pull


_cholesky = primitive(lambda a: namespace(a).linalg.cholesky(a), (_cholesky_rule,))
implements(np.linalg.cholesky)(lambda a: _cholesky(_real(a, "cholesky")))
