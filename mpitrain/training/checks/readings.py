"""Seeded inputs, and readings: a few of a function's results for these inputs, which identify the function.

A checkpoint stores the form of the inputs, not any sample. So `load` can test a model without the data.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.base.graph import FEATURES, Graph, as_graph
from mpitrain.nn.predict import pixels_in
from mpitrain.ops.tape.traced import flattened, is_array

ROWS, MOST_PIXELS = 4, 1024
"""The most samples in a seeded batch, and the most pixels or positions in all. A batch has at least one sample."""

MOST_ARRAYS, MOST_NUMBERS = 8, 128
"""The size of a reading: up to `MOST_NUMBERS` evenly spaced values from each of the first `MOST_ARRAYS` arrays."""

ROUNDING, ROUGH_ROUNDING = 5e-4, 0.1
"""The tolerance between two computations of the same values, relative to their norm; the second for 16 bits or TF32."""

HALF_ROUNDING = 0.01
"""The relative tolerance for 16-bit values that have passed few layers, or the same layers on the same mesh."""

NUDGE, ROUGH_NUDGE = 2.0**-20, 2.0**-7
"""The relative change of inputs that shows how a function magnifies rounding: a few units in their last place."""

RING = np.array([[0, 1, 2, 3, 4, 1, 0, 0], [1, 2, 3, 4, 0, 0, 2, 3]])
"""The edges of a seeded graph."""

InputForm = Mapping[str, Any]
"""The shapes, types and signs of a model's inputs, in JSON."""


def is_rough(precision: str) -> bool:
    """Return whether a precision rounds more than float32 does."""
    return precision not in ("fp32", "fp64")


def form_of(inputs: Any, mask: np.ndarray | None) -> InputForm:
    """Return the shapes, dtypes and signs of a batch's `inputs`: an array, a tuple of arrays, or a graph."""

    def describe(part: Any) -> Any:
        if isinstance(part, dict):
            return {name: describe(one) for name, one in part.items()}
        return None if part is None else [part.shape[1:], part.dtype.name, bool((part < 0).any())]

    if isinstance(inputs, Graph):
        return {"graph": {kind: describe(getattr(inputs, kind)) for kind in FEATURES}, "rows": 2}
    arrays = inputs if isinstance(inputs, tuple) else (inputs,)
    positions = max([pixels_in(arrays), *(one[:1].size for one in arrays if one.dtype.kind in "iu")])
    return {
        "arrays": [describe(one) for one in arrays],
        "tuple": isinstance(inputs, tuple),
        "length": None if mask is None else mask.shape[1],
        "rows": max(1, min(ROWS, MOST_PIXELS // positions)),
    }


def seeded_inputs(form: InputForm, nudge: float = 0.0) -> tuple[Any, np.ndarray | None]:
    """Return inputs of a `form` and their mask, identical in every release. Floats are multiplied by `1 + nudge`.

    Integers are 0 or 1, which any table of ids has. Floats are exact in bfloat16, and negative only if the data are.
    """
    generator = np.random.RandomState(0)  # whose numbers NumPy never changes

    def draw(described: Any, rows: int) -> Any:
        if described is None or isinstance(described, dict):
            return described and {name: draw(one, rows) for name, one in described.items()}
        shape, dtype, is_signed = (rows, *described[0]), np.dtype(described[1]), described[2]
        if dtype.kind in "biu":
            return generator.randint(2, size=shape).astype(dtype)
        odd = 2 * generator.randint(-64 if is_signed else 0, 64, size=shape) + 1
        return (odd / (64 if is_signed else 128) * (1 + nudge)).astype(dtype)

    def graph(features: Mapping[str, Any]) -> Graph:
        own = draw(features["globals"], 1)
        own = {name: one[0] for name, one in own.items()} if isinstance(own, dict) else None if own is None else own[0]
        return Graph(draw(features["nodes"], RING.max() + 1), RING, draw(features["edges"], RING.shape[1]), own)

    if "graph" in form:
        return as_graph([graph(form["graph"]) for _ in range(form["rows"])], "the trial"), None
    arrays = tuple(draw(one, form["rows"]) for one in form["arrays"])
    mask = None if form["length"] is None else np.ones((form["rows"], form["length"]), bool)
    return arrays if form["tuple"] else arrays[0], mask


class Reading(NamedTuple):
    """A fingerprint of a function: some `numbers` from its results, and the `shapes` of the results.

    Attributes:
        rounding: The difference that rounding may cause, relative to the norm of `numbers`.
        noise: The distance of `numbers` from those of a second call. It widens the tolerance.
        conditions: Only readings under the same conditions can be compared.
    """

    numbers: Sequence[float]
    shapes: str
    rounding: float
    noise: float
    conditions: str = ""

    @classmethod
    def of(cls, results: Any, nudged: Any, precision: str, conditions: str = "") -> "Reading":
        """Return the reading of `results`. `nudged` holds the results of a second call with nudged inputs, or None."""
        numbers, shapes = _sampled(results)
        again = numbers if nudged is None else _sampled(nudged)[0]
        noise = float(np.linalg.norm(numbers - again)) if numbers.shape == again.shape else 1e9
        rounding = ROUGH_ROUNDING if is_rough(precision) else ROUNDING
        return cls([float(f"{one:.7g}") for one in numbers], shapes, rounding, noise, conditions)

    @property
    def is_steady(self) -> bool:
        """Whether the second call has given the same numbers, up to the order of sums on a GPU."""
        return self.noise <= self.rounding / 100 * float(np.linalg.norm(self.numbers))

    @property
    def tolerance(self) -> float:
        """The largest distance from `numbers` at which another reading still counts as the same function."""
        return self.rounding * float(np.linalg.norm(self.numbers)) + 8 * self.noise + 1e-5


def _sampled(results: Any) -> tuple[np.ndarray, str]:
    arrays = [np.asarray(to_host(one)) for one in flattened(results)[0] if is_array(one)][:MOST_ARRAYS]
    some = [one.ravel()[np.linspace(0, one.size - 1, min(one.size, MOST_NUMBERS), dtype=int)] for one in arrays]
    wide = np.concatenate([np.empty(0), *(one.real + one.imag if np.iscomplexobj(one) else one for one in some)])
    # A mask may hold the lowest number of its type, and no large number must hide the others.
    return np.arcsinh(np.nan_to_num(wide.astype(float)).clip(-6e4, 6e4)), str([one.shape for one in arrays])


def is_same(one: Sequence[Any] | None, other: Sequence[Any] | None) -> bool | None:
    """Return whether two readings, perhaps from JSON, are of the same function; None if they cannot be compared."""
    if one is None or other is None:
        return None
    one, other = Reading(*one), Reading(*other)
    if one.conditions != other.conditions:
        return None
    if one.shapes != other.shapes:
        return False
    return bool(np.linalg.norm(np.subtract(one.numbers, other.numbers)) <= max(one.tolerance, other.tolerance))
