"""Check what leaves a stage of a pipeline, and name the layer that has changed its type or shape.

A stage makes its buffers before a message comes, from the shapes and types of one trial forward in evaluation mode. Our
layers keep to those. A user's own may not: a dropout that multiplies by a float64 mask does so only in training.

What travels is an array with a row for each sample, or a tuple of such arrays. Only those of floats have a gradient.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.container import descendants
from mpitrain.nn.hooks import hooked
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.tape.traced import flattened, is_inexact, mapped


@dataclass(frozen=True)
class ActivationShape:
    """The shape and the type of one sample between two layers."""

    sizes: tuple[int, ...]
    dtype: np.dtype

    @classmethod
    def of(cls, batch: Any) -> "ActivationShape | None":
        """Return those of the samples in a batch; None if it is not an array."""
        return cls(batch.shape[1:], batch.dtype) if hasattr(batch, "dtype") and batch.ndim else None


Shapes = Any
"""An `ActivationShape`, or tuples of them. None stands for what is no batch, or does not travel."""


def shapes_of(batch: Any) -> Shapes:
    """Return the shapes and the types of the samples in a batch, nested as it is."""
    return mapped(ActivationShape.of, batch)


def of_gradient(shapes: Shapes) -> Shapes:
    """Return those of the gradient of a batch."""
    return mapped(lambda shape: shape if shape is not None and is_inexact(shape.dtype) else None, shapes)


def arrays_in(batch: Any) -> list[Any]:
    """Return the arrays of a batch, or its `ActivationShape`s."""
    return [one for one in flattened(batch)[0] if one is not None]


class OwnLayerWatch:
    """Watches the user's own layers in the `parts` of a stage. A network of our layers alone costs nothing.

    `suspect` is the last layer that got what it got in the trial forward, but returned something else.
    """

    def __init__(self, parts: Sequence[Layer] = ()):
        every = (pair for part in parts for pair in descendants(part))
        self._layers = {path: layer for path, layer in every if not is_ours(type(layer))}
        self._trial: dict[str, tuple[Shapes, Shapes]] = {}  # of input and result
        self.suspect: str | None = None

    def watching(self) -> AbstractContextManager[None]:
        """Look at each forward and backward of the layers while this lasts. The first forward is the trial."""
        return hooked(self._layers.items(), forward=self._forward, backward=self._backward)

    def _forward(self, path: str, forward: Callable[..., Any], x: Any, call: Call) -> tuple[Array, Any]:
        y, context = forward(x, call)
        self._compare(path, x, y, *self._trial.setdefault(path, (shapes_of(x), shapes_of(y))))
        return y, context

    def _backward(self, path: str, backward: Callable[..., Any], context: Any, dy: Any, *how: Any, **more: Any) -> Any:
        dx = backward(context, dy, *how, **more)
        if path in self._trial:
            self._compare(path, dy, dx, *map(of_gradient, reversed(self._trial[path])))
        return dx

    def _compare(self, path: str, given: Any, returned: Any, takes: Shapes, gives: Shapes) -> None:
        if shapes_of(given) != takes or (self.suspect or "").startswith(f"{path}."):
            return  # an earlier layer has changed it, or one inside this container
        rows = {len(one) for one in arrays_in((given, returned)) if ActivationShape.of(one)}
        if shapes_of(returned) != gives or len(rows) > 1:
            self.suspect = path

    def maker_of(self, dtype: np.dtype) -> str | None:
        """Return the last layer that turned other types into `dtype` in the trial forward."""
        has = {path: [dtype.name in _types(one) for one in shapes] for path, shapes in self._trial.items()}
        return next((path for path, (x, y) in reversed(has.items()) if y and not x), None)

    def named(self, path: str) -> str:
        """Return the words for a layer in a message."""
        return f"layer {path} ({type(self._layers[path]).__name__})"

    def describe(self, part: Layer, stage: int, batch: Any, samples: int, expected: Shapes, back: bool) -> str:
        """Return the error for a `batch` that leaves a `part` of the network, forward or `back`."""
        found = _described(batch, lambda array: array.shape)
        wanted = _described(expected, lambda shape: (samples, *shape.sizes))
        if self.suspect is None:
            names = list(part.children())
            source = f"the backward of layer {names[0]}" if back else f"layer {names[-1]}"
            return (
                f"pipeline: stage {stage} gets {found} from {source}, expected {wanted}: a row for each sample, like "
                f"the first one; pad all batches to one length"
            )
        what = "shape" if batch is None or _types(batch) == _types(expected) else "type"
        cast = ", as by .astype(x.dtype)" * (what == "type")
        if back:
            return (
                f"pipeline: the backward of {self.named(self.suspect)} makes stage {stage} send {found}, expected "
                f"{wanted}; return a gradient in the {what} of the layer's input{cast}"
            )
        return (
            f"pipeline: {self.named(self.suspect)} makes stage {stage} send {found}, expected {wanted}; return the "
            f"same {what} for every batch, in training and in evaluation{cast}"
        )


def _types(batch: Any) -> list[str]:
    return [one.dtype.name for one in arrays_in(batch) if hasattr(one, "dtype")]


def _described(batch: Any, shape_of: Callable[[Any], tuple[int, ...]]) -> str:
    """Return the words for a batch, or for its `Shapes`."""
    if isinstance(batch, tuple):
        return f"({', '.join(_described(part, shape_of) for part in batch)})"
    if hasattr(batch, "dtype"):
        return f"{batch.dtype.name} of shape {shape_of(batch)}"
    return "nothing" if batch is None else f"a {type(batch).__name__}"
