"""What autograd's graph of a loss tells: on which tensors it depends, and by what its mean has divided."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

MEAN = 1
"""PyTorch's number for reduction="mean"."""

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


def divisor_of(loss: torch.Tensor, is_scaled: bool) -> Any:
    """Return by what a loss has divided, if its last operation is a mean or the division of a sum; else 0.

    Of a cross entropy plus another term, as with label smoothing or a penalty, the first counts.
    Call it before the backward. If a `GradScaler` has multiplied the loss, it `is_scaled`.
    """
    node: Any = _without_factor(loss.grad_fn) if is_scaled else loss.grad_fn
    if node is not None and node.name() == "AddBackward0":
        terms = (_without_factor(term) for term, _ in node.next_functions)
        node = next((term for term in terms if hasattr(term, "_raw_saved_total_weight")), None)
    saved = (getattr(node, f"_raw_saved_{name}", None) for name in ("self", "other"))
    if node is None or any(getattr(one, "unpack_hook", None) for one in saved):  # to read them might recompute them
        return 0
    if getattr(node, "_saved_reduction", None) == MEAN and hasattr(node, "_saved_self"):
        return getattr(node, "_saved_total_weight", node._saved_self.numel())
    if node.name() == "DivBackward0":
        (above, _), (below, _) = node.next_functions
        return node._saved_other if below is None and above.name() == "SumBackward0" else 0
    return getattr(node, "_saved_self_sym_numel", 0)


def _without_factor(node: Any) -> Any:
    return node.next_functions[0][0] if node is not None and node.name() in ("MulBackward0", "MulBackward1") else node


def moments_of(divisor: float, count: float) -> tuple[float, ...]:
    """Return five numbers of a microbatch, whose sums over all microbatches `are_out_of_proportion` takes."""
    if not 0 < divisor < math.inf:
        return (0.0,) * 5
    size, ratio = math.log(divisor), math.log(divisor / count)
    return 1.0, size, size**2, ratio, ratio**2


def are_out_of_proportion(moments: np.ndarray) -> bool:
    """Return whether the divisors of some microbatches differ, and their counts do not differ in the same way."""
    number, *sums = moments.tolist()
    return number > 1 and all(squares - total**2 / number > ROUNDING**2 for total, squares in (sums[:2], sums[2:]))
