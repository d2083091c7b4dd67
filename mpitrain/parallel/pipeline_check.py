"""Check what leaves a stage of a pipeline, and name the layer that has changed its type or shape.

A stage makes its buffers before a message comes, from the shapes and types of one trial forward in evaluation mode. Our
layers keep to those. A user's own may not: a dropout that multiplies by a float64 mask does so only in training.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import Array
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Call, Layer


class ActivationShape(NamedTuple):
    """The shape and the type of one sample between two layers."""

    sizes: tuple[int, ...]
    dtype: np.dtype

    @classmethod
    def of(cls, batch: Any) -> "ActivationShape | None":
        """Return those of the samples in a batch; None if it is not an array."""
        return cls(batch.shape[1:], batch.dtype) if hasattr(batch, "dtype") and batch.ndim else None


class OwnLayerWatch:
    """Watches the user's own layers in the `parts` of a stage. A network of our layers alone costs nothing.

    `suspect` is the last layer that got what it got in the trial forward, but returned something else.
    """

    def __init__(self, parts: Sequence[Layer] = ()):
        every = (pair for part in parts for pair in descendants(part))
        self._layers = {path: layer for path, layer in every if not type(layer).__module__.startswith("mpitrain.")}
        self._trial: dict[str, tuple[ActivationShape | None, ActivationShape | None]] = {}  # of input and result
        self.suspect: str | None = None

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Look at each forward and backward of the layers while this lasts. The first forward is the trial."""
        replaced = []
        for path, layer in self._layers.items():
            for name, watched in (("forward", self._forward), ("backward", self._backward)):
                replaced.append((layer, name, vars(layer).get(name)))
                setattr(layer, name, partial(watched, path, getattr(layer, name)))
        try:
            yield
        finally:
            for layer, name, own in reversed(replaced):
                if own is None:
                    delattr(layer, name)
                else:
                    setattr(layer, name, own)

    def _forward(self, path: str, forward: Callable[..., Any], x: Any, call: Call) -> tuple[Array, Any]:
        y, context = forward(x, call)
        self._compare(path, x, y, *self._trial.setdefault(path, (ActivationShape.of(x), ActivationShape.of(y))))
        return y, context

    def _backward(self, path: str, backward: Callable[..., Any], context: Any, dy: Any, *how: Any, **more: Any) -> Any:
        dx = backward(context, dy, *how, **more)
        if path in self._trial:
            self._compare(path, dy, dx, *reversed(self._trial[path]))
        return dx

    def _compare(
        self, path: str, given: Any, returned: Any, takes: ActivationShape | None, gives: ActivationShape | None
    ) -> None:
        if ActivationShape.of(given) != takes or (self.suspect or "").startswith(f"{path}."):
            return  # an earlier layer has changed it, or one inside this container
        if ActivationShape.of(returned) != gives or (takes and gives and len(given) != len(returned)):
            self.suspect = path

    def maker_of(self, dtype: np.dtype) -> str | None:
        """Return the last layer that turned another type into `dtype` in the trial forward."""
        types = {path: [shape and shape.dtype.name for shape in shapes] for path, shapes in self._trial.items()}
        return next((path for path, (x, y) in reversed(types.items()) if x != y == dtype.name), None)

    def named(self, path: str) -> str:
        """Return the words for a layer in a message."""
        return f"layer {path} ({type(self._layers[path]).__name__})"

    def describe(self, part: Layer, stage: int, array: Any, samples: int, expected: ActivationShape, back: bool) -> str:
        """Return the error for an `array` that leaves a `part` of the network, forward or `back`."""
        found = "nothing" if array is None else f"{array.dtype.name} of shape {array.shape}"
        wanted = f"{expected.dtype.name} of shape {(samples, *expected.sizes)}"
        if self.suspect is None:
            names = list(part.children())
            source = f"the backward of layer {names[0]}" if back else f"layer {names[-1]}"
            return (
                f"pipeline: stage {stage} gets {found} from {source}, expected {wanted}: a row for each sample, like "
                f"the first one; pad all batches to one length"
            )
        what = "shape" if array is None or array.dtype == expected.dtype else "type"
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
