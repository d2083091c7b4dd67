"""Keep the contract of `Optimiser` for the program's optimisers, where a slip would train wrongly in silence."""

from collections.abc import Iterator, Mapping
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.ops.cast import cast
from mpitrain.optim.optimiser import Optimiser


def optimisers_in(made: Any, seen: set[int] | None = None) -> Iterator[Optimiser]:
    """Yield an optimiser and those that it wraps: in its attributes, also within lists, tuples and dicts."""
    is_root, seen = seen is None, seen or set()
    if id(made) in seen:
        return
    seen.add(id(made))
    if isinstance(made, Optimiser):
        yield made
    if is_root or isinstance(made, Optimiser):
        made = getattr(made, "__dict__", {})
    if isinstance(made, dict | list | tuple):
        for part in made.values() if isinstance(made, dict) else made:
            if isinstance(part, (Optimiser, dict, list, tuple)):
                yield from optimisers_in(part, seen)


def serve(built_in: Any, arguments: Mapping[str, Any], values: Array, name: str) -> None:
    """Give a built-in optimiser those `arguments` that its subclass, wrapper or maker has not passed on.

    The arguments describe `values`. Messages call the program's optimiser by its `name`.

    Raises:
        UsageError: The optimiser has other values, or layers of the program's choice.
    """
    has_weights = built_in._weights is not None
    lacking = {key: one for key, one in arguments.items() if key != "weights" and one and not getattr(built_in, key)}
    if "weights" in arguments and not has_weights:
        lacking["weights"] = arguments["weights"]
    if not lacking:
        return
    has_other_layers = "reduce" in lacking and has_weights and list(built_in._weights) != arguments["weights"]
    if len(built_in.values) == len(values) and not has_other_layers:
        weights = lacking.pop("weights", built_in._weights)
        vars(built_in).update(lacking)
        built_in._set_weights(weights)
    elif built_in.weight_decay or set(lacking) != {"weights"} or built_in._needs.norms:
        raise UsageError(
            f"{name}: its {type(built_in).__name__} is made without {' and '.join(lacking)}, expected a constructor or "
            f"function that takes these keywords by name, and passes them on"
        )


class CustomSteps:
    """Takes the steps of the program's optimisers, which update `parts` of `values`."""

    def __init__(self, parts: list[Optimiser], values: Array):
        self._values = values
        self._parts = [(part, getattr(part, "values", None)) for part in parts]

    def step(self, optimiser: Optimiser, gradients: Array, lr: float, scale: float | Array, copy: Array | None) -> None:
        """Let the `optimiser` of all parts step down `scale` * `gradients`, and round its result into `copy`.

        It gets that product in full precision and a scale of 1, so it may ignore the scale.

        Raises:
            UsageError: A part has put a new array in the place of its values.
        """
        gradients = gradients.astype(self._values.dtype, copy=False)
        if not (isinstance(scale, float) and scale == 1):
            gradients = gradients * namespace(gradients).asarray(scale, gradients.dtype)
        optimiser.step(gradients, lr, 1.0, copy)
        if copy is not None:  # a subclass may go on after its base class has written that
            cast(self._values, copy)
        for part, values in self._parts:
            _check_values(part, values)


def _check_values(part: Optimiser, values: Array | None) -> None:
    if values is None or part.values is values:
        return
    if not namespace(values).may_share_memory(part.values, values) and not (part.values == values).all():
        raise UsageError(
            f"{type(part).__name__}.step has replaced self.values, so the model does not change: expected a write "
            f"in place, as in self.values -= change"
        )
