"""Keep the contract of `Optimiser` for the program's optimisers, where a slip would train wrongly in silence."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.process.global_generators import seeded
from mpitrain.errors import FAILURES, UsageError
from mpitrain.nn.program_state import reachable, state_put_back
from mpitrain.ops.cast import cast
from mpitrain.optim.optimiser import Optimiser
from mpitrain.parallel.mesh import Mesh
from mpitrain.world import World

HALF, STEPS, RATE = 32, 8, 0.1
"""A trial of an optimiser has twice so many values, and takes so many steps at this rate."""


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


class SeededSteps:
    """Tries new optimisers of a program's `making` on a seeded vector, with the type and device of `like`.

    `weights` are the lengths of the parameters in that vector; None if the optimiser is not told of any.
    """

    def __init__(self, making: Callable[..., Optimiser], like: Array, weights: int | None):
        self._making, self._xp, self._dtype = making, namespace(like), like.dtype
        self._options = {}
        if weights is not None:
            self._options["weights"] = [slice(start, start + weights) for start in range(0, 2 * HALF, weights)]

    def __call__(self, factor: float = 1.0) -> np.ndarray | None:
        """Return how far the first half of the values moves, if the other half and its gradients have this `factor`.

        None if the optimiser fails, communicates, or draws numbers without a seed.
        """
        if any(isinstance(one, World | Mesh) or hasattr(type(one), "Get_size") for one in reachable(self._making)):
            return None
        with suppress(*FAILURES), np.errstate(all="ignore"):  # it may need the sizes of the real model
            moves = self._moves(factor)
            return moves if np.array_equal(moves, self._moves(factor)) else None
        return None

    def _moves(self, factor: float) -> np.ndarray:
        numbers = np.random.RandomState(0).standard_normal((1 + STEPS, 2 * HALF)).astype(self._dtype)
        numbers[:, HALF:] *= factor
        values, *gradients = (self._xp.asarray(row.copy()) for row in numbers)
        with state_put_back(self._making), seeded((0,)):
            optimiser = self._making(values, **self._options)
            for gradient in gradients:
                optimiser.step(gradient, RATE, 1.0, None)
        return np.asarray((to_host(values) - numbers[0])[:HALF] / RATE)

    def refuse_coupling(self, name: str) -> None:
        """Raise `UsageError` if the step of a value depends on values that another rank would have."""
        moves, others = self(), self(-7.0)
        if moves is not None and others is not None and not np.allclose(moves, others, rtol=1e-4, atol=1e-6):
            raise UsageError(
                f"{name}: its step of one value depends on other values, as by a norm, but each rank has only a part "
                f"of them: expected a step of each value alone; sum over shards and tensor ranks by an argument "
                f"`reduce` of its constructor, or train without shard, pipeline, tensor and expert ranks",
                agreed=True,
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
