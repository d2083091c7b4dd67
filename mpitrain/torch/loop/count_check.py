"""Find a wrong `count`: a batch must give what its halves give together."""

from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import default_collate

from mpitrain.errors import UsageError
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.passes import checked_count


def compare_with_halves(
    model: Any, loss: Callable[[Any], Any], dataset: Any, collate: Any, samples: int, tolerance: float
) -> None:
    """Do the work of `mpitrain.testing.check_count`."""
    if (samples := min(samples, len(dataset))) < 2:
        raise UsageError(f"check_count: {samples} samples, expected 2 or more")
    learning = [one for one in model.parameters() if one.requires_grad]
    modes = {layer: layer.training for layer in model.modules()}

    def result(items: list[Any]) -> tuple[float, torch.Tensor]:
        """Return the count of some samples, and their loss followed by its gradient."""
        found = loss((collate or default_collate)(items))
        mean, count = found if isinstance(found, tuple) else (found, len(items))
        count = checked_count(mean, count)
        gradients = torch.autograd.grad(mean, learning, materialize_grads=True)
        vector = torch.cat([one.detach().to_dense().ravel() for one in (mean, *gradients)])
        return count, vector if count else torch.zeros_like(vector)

    model.eval()
    try:
        with randomness.put_back():
            items = [dataset[number * len(dataset) // samples] for number in range(samples)]
            whole = result(items)[1]
            if not _distance(result(items)[1], whole) <= tolerance:
                raise UsageError(
                    "check_count: the loss is random or NaN in eval mode, expected a fixed collate and loss"
                )
            for cut in dict.fromkeys((samples // 2, 1)):  # even halves may have equal counts by chance
                (first, a), (second, b) = result(items[:cut]), result(items[cut:])
                joined = (first * a + second * b) / (first + second or 1)
                if not (distance := _distance(joined, whole)) <= tolerance:
                    raise AssertionError(
                        f"{samples} samples have the loss {whole[0]:.7g}, but {cut} and {samples - cut} of them, with "
                        f"the counts {first:g} and {second:g}, give {joined[0]:.7g}, and a gradient that differs by "
                        f"{distance:.2g} of its length: count must be what the mean divides by, and the loss must not "
                        f"couple samples"
                    )
    finally:
        for layer, mode in modes.items():
            layer.training = mode


def _distance(found: torch.Tensor, expected: torch.Tensor) -> float:
    return float((found - expected)[1:].norm() / expected[1:].norm().clamp(min=1e-30))
