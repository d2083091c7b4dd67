"""What autograd's graph of a loss tells: on which tensors it depends, and by what its mean has divided."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

MEAN, SUM = 1, 2
"""PyTorch's numbers for reduction="mean" and "sum"."""

ROUNDING = 0.01
"""By this share a divisor may be off, as in bfloat16."""


def leaves_of(loss: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the tensors that get a gradient from a loss."""
    waiting, seen = [loss.grad_fn], {None}
    while waiting:
        if (node := waiting.pop()) not in seen:
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
            if hasattr(node, "variable"):
                yield node.variable


def divisor_of(node: Any) -> tuple[Any, Any]:
    """Return by what the loss of a `node` has divided its sum, or 0; and by what it was multiplied afterwards.

    Of a cross entropy plus another term, as with label smoothing or a penalty, the first counts.
    Call it before the backward.
    """
    node, factor = _without_factors(node)
    if _name(node) == "Add":
        terms = (_without_factors(term) for term, _ in node.next_functions)
        node, inner = next((term for term in terms if hasattr(term[0], "_raw_saved_total_weight")), (None, 1))
        factor = factor * inner
    if not _name(node):
        return 0, 1
    if getattr(node, "_saved_reduction", None) == MEAN and hasattr(node, "_saved_self"):
        return getattr(node, "_saved_total_weight", node._saved_self.numel()), factor
    if _name(node) == "Div":
        return node._saved_other if node.next_functions[1][0] is None else 0, factor
    return getattr(node, "_saved_self_sym_numel", 0), factor


def _name(node: Any) -> str:
    """Return the operation of a node; "" if there is none, or if to read what it has saved might recompute that."""
    saved = (getattr(node, f"_raw_saved_{name}", None) for name in ("self", "other"))
    is_closed = node is None or any(getattr(one, "unpack_hook", None) for one in saved)
    return "" if is_closed else node.name().partition("Backward")[0]


def _without_factors(node: Any) -> tuple[Any, Any]:
    """Return the operation before those that only scale a single number, and their factor."""
    factor: Any = 1
    while name := _name(node):
        first, second, *_ = [*(one for one, _ in node.next_functions), None, None]
        if name == "Mul" and None in (first, second):
            factor = factor * (node._saved_self if first is None else node._saved_other)
        elif name == "Div" and second is None and not _is_sum(first):
            factor = factor / torch.as_tensor(node._saved_other)
        elif name not in ("Neg", "ToCopy") and (name != "Mean" or math.prod(node._saved_self_sym_sizes) != 1):
            break
        node = second if first is None else first
    return node, factor


def _is_sum(node: Any) -> bool:
    return node.name() == "SumBackward0" or getattr(node, "_saved_reduction", None) == SUM


def moments_of(divisor: float, factor: float, count: float) -> list[float]:
    """Return some numbers of a microbatch, whose sums over all microbatches `are_out_of_proportion` takes."""
    sizes = (divisor, divisor / count, divisor / count / abs(factor)) if factor else (0, 0, 0)
    if not all(0 < size < math.inf for size in sizes):
        return [0.0] * 7
    return [1.0, *(math.log(size) ** power for power in (1, 2) for size in sizes)]


def are_out_of_proportion(moments: np.ndarray) -> bool:
    """Return whether the divisors of some microbatches differ, and neither their counts nor factors make up for it."""
    number, sums, squares = moments[0], moments[1:4], moments[4:]
    return bool(number > 1 and (squares - sums**2 / number > (number - 1) * ROUNDING**2).all())
