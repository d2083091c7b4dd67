"""`Task.from_function` for graphs with several targets, such as an energy for each graph and a force for each node.

The function returns a term for some of the targets. The loss is the sum of their means, each over the rows that its
target has in the global batch.
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.models.loss import name_of_function
from mpitrain.nn.loss import Scored
from mpitrain.ops.cast import widened
from mpitrain.ops.tape.grad import value_and_grad
from mpitrain.ops.tape.traced import constant, flattened, is_array, is_inexact, plain


def sum_of_terms(
    loss: Any, output: Any, targets: Mapping[str, Array], weights: Mapping[str, float], scale: float | None
) -> Scored:
    """Return the sums of a batch, and the gradient of `scale` times that of the loss; none if `scale` is None.

    Args:
        loss: The `FunctionLoss`.
        output: The network's output: an array, or tuples and dicts of arrays.
        targets: The rows of each target, on the same device.
        weights: What a row of each target weighs, where a graph weighs 1. Empty for a batch without graphs.
        scale: The factor of the gradient.
    """
    given, nested = flattened(output)
    floats = {at: widened(one) for at, one in enumerate(given) if is_inexact(one.dtype)}
    dtype = np.result_type(np.float32, *(one.dtype for one in floats.values() if one.dtype.kind == "f"))

    def weighted(function: Callable[..., Any], watched: Mapping[int, Array]) -> tuple[Array, Any]:
        """Return the scaled sum of the function's terms, and the sum as `Scored` has it."""
        own = {key: constant(one.astype(dtype) if one.dtype.kind == "f" else one) for key, one in targets.items()}
        terms = function(nested(watched.get(at, constant(one)) for at, one in enumerate(given)), own)
        _check_terms(terms, targets, name_of_function(function))
        total = sum(plain(term).sum(dtype=np.float64) * weights[key] for key, term in terms.items())
        scaled = sum(term.sum() * ((scale or 0.0) * weights[key]) for key, term in terms.items())
        return scaled, float(total) if namespace(given[0]) is np else total

    constants = {at: constant(one) for at, one in floats.items()}
    score_sum = weighted(loss.score, constants)[1] if weights and loss.score is not None else 0.0
    if scale is None:
        return Scored(weighted(loss.function, constants)[1] if weights else 0.0, score_sum, None)
    if weights:
        (_, loss_sum), found = value_and_grad(weighted, argnums=1, has_aux=True)(loss.function, floats)
    else:
        loss_sum, found = 0.0, {at: namespace(one).zeros_like(one) for at, one in floats.items()}
    gradients = (found[at].astype(one.dtype, copy=False) if at in found else None for at, one in enumerate(given))
    return Scored(loss_sum, score_sum, nested(gradients))


def _check_terms(terms: Any, targets: Mapping[str, Array], name: str) -> None:
    """Raise `UsageError` unless the function `name` has returned a real number for each row of some targets."""
    if not isinstance(terms, dict) or not terms or not terms.keys() <= targets.keys():
        found = f"the terms {list(terms)}" if isinstance(terms, dict) else "no dict"
        raise UsageError(
            f"{name} returns {found}, expected a dict with terms for some of the graphs' targets, {list(targets)}: "
            f"under each name, a number for each row of that target"
        )
    for key, term in terms.items():
        if not is_array(term) or term.shape != targets[key].shape[:1] or term.dtype.kind == "c":
            found = f"{term.dtype} of shape {term.shape}" if is_array(term) else f"a {type(term).__name__}"
            raise UsageError(
                f"{name} returns {found} for {key!r}, expected a real number for each row of that target, "
                f"{targets[key].shape[:1]}; take the sum or the mean over the other axes only"
            )
