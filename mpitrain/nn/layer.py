"""What every layer is: numbers bound from outside, and a forward and backward with nothing hidden in between.

A layer owns no memory. `parameters()` says what it needs, `bind()` hands it views of the flat vectors that hold the
values and gradients of the whole model (see `layout.py`). `forward` returns its result together with a `context`,
whatever its backward needs; the layer itself remembers nothing, so that several microbatches can be in flight.

What a layer keeps from step to step without learning it, such as the running statistics of a normalisation, are named
buffers: views of one more flat vector, which a training forward moves on, unless it is a recomputation.

The backward comes whole or split. `backward_weights` writes the gradients of the parameters and `backward_input` the
gradient of the input; neither depends on the other, so a pipeline may put off the first to fill a bubble. The whole
one does the weights first: their gradients can then travel while the input's is computed. It may use up the context,
so that the memory of a layer is free as soon as its backward is done; the halves leave it as it is, for each other.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from mpitrain.array import Array
from mpitrain.errors import UsageError
from mpitrain.ops.matmul import matmul, row_sum

# How the gradient of a parameter takes in one microbatch: the first overwrites it, later ones add to it.
#
# Overwriting saves the pass over memory that zeroing would cost. A microbatch without rows gives a product over
# nothing, which is zero, and needs no case of its own.


def take_product(gradient: Array, a: Array, b: Array, accumulate: bool) -> None:
    """gradient = a @ b, or gradient += a @ b."""
    matmul(a, b, gradient, accumulate)


def take_row_sum(gradient: Array, rows: Array, accumulate: bool) -> None:
    """The same for the sum over the rows of a matrix."""
    row_sum(rows, gradient, accumulate)


Finished = Callable[[str], None]
Later = list[Callable[[], None]]
"""Gradients of parameters that a backward has put off, each to be computed by a call."""
Reduce = Callable[[Array], Array]


class Call(NamedTuple):
    """The circumstances of one forward pass; all the randomness of a layer derives from these and its path."""

    training: bool
    seed: int = 0
    step: int = 0
    samples: Array | None = None  # (batch,) indices in the data set, on the host
    reduce: Reduce | None = None  # sums a small vector over all ranks, in place; None: there is one rank
    recomputing: bool = False  # for the second time, to save memory: buffers stay as they are
    forgetting: bool = False  # no backward will follow: containers keep no contexts
    mask: Array | None = None  # (batch, length) bool, where x is: which positions are real, not padding; None: all
    counts: tuple[int, ...] = ()  # samples of each rank that has a part of the layers; see parallel/tensor.py


class Cut(NamedTuple):
    """What of a parameter a rank holds: along `axis`, which has so many equal `groups`, this range of each of them."""

    axis: int
    start: int
    stop: int
    groups: int = 1

    def shape(self, whole: tuple[int, ...]) -> tuple[int, ...]:
        """Of this part of a parameter of that shape."""
        return (*whole[: self.axis], self.groups * (self.stop - self.start), *whole[self.axis + 1 :])

    def of(self, whole: Array) -> Array:
        """This part of the whole."""
        return self._in(whole).reshape(self.shape(whole.shape))

    def put(self, part: Array, whole: Array) -> None:
        """It into its place there."""
        place = self._in(whole)
        place[...] = part.reshape(place.shape)

    def _in(self, whole: Array) -> Array:
        """A view."""
        before, after = whole.shape[: self.axis], whole.shape[self.axis + 1 :]
        groups = whole.reshape(*before, self.groups, whole.shape[self.axis] // self.groups, *after)
        return groups[(*(slice(None),) * (self.axis + 1), slice(self.start, self.stop))]


class Parameter(NamedTuple):
    """A named array of numbers that a layer learns. `shape` is that of the whole, of which a rank may hold a `cut`."""

    name: str
    shape: tuple[int, ...]
    initialise: Callable[..., Array]  # (numpy Generator, shape) -> float64 array; see above
    cut: Cut | None = None

    @property
    def held(self) -> tuple[int, ...]:
        """The shape of what this rank holds."""
        return self.shape if self.cut is None else self.cut.shape(self.shape)


class Buffer(NamedTuple):
    """A named array of float32 numbers that a layer keeps without learning them, `start` at first."""

    name: str
    shape: tuple[int, ...]
    start: float | Array


class _Unbound(dict[str, Array]):
    """What a layer has in the place of values, gradients and buffers until it is bound."""

    def __missing__(self, name: str) -> Array:
        raise LookupError(f"no {name} yet; bind vectors to the model with Layout.bind")


class Guarded(Mapping[str, Array]):
    """Values that a layer may read only while `open`, a list that others fill and empty, has an entry.

    At other times their memory holds something else, and to read them raises `UsageError` with the text `why`.
    """

    def __init__(self, values: Mapping[str, Array], open: list[Any], why: str):
        self._values, self._open, self._why = values, open, why

    def __getitem__(self, name: str) -> Array:
        if not self._open:
            raise UsageError(
                f"{self._why}: expected trainer.evaluate(); or gather the weights on all ranks, with "
                f"mpitrain.nn.load_weights(model, dict(trainer.weights()))"
            )
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def described(thing: object) -> str:
    """Its class and those of its settings that are plain values: `ReLU(in_place=True)`."""
    settings = {name: value for name, value in vars(thing).items() if name[0] != "_" and name != "path"}
    shown = (f"{name}={value!r}" for name, value in settings.items() if _is_plain(value))
    return f"{type(thing).__name__}({', '.join(shown)})"


def _is_plain(value: object) -> bool:
    return (
        all(map(_is_plain, value)) if isinstance(value, tuple) else isinstance(value, bool | int | float | str | None)
    )


class Layer:
    """A layer without parameters; subclasses give at least `forward` and `backward_input`."""

    values: Mapping[str, Array] = _Unbound()
    gradients: Mapping[str, Array] = _Unbound()
    running: Mapping[str, Array] = _Unbound()
    path = ""  # of names, from the model down to this layer; see `place`
    begun_elsewhere: frozenset[str] = frozenset()  # parameters whose gradient another layer has begun (tied weights)

    def __repr__(self) -> str:
        return described(self)

    def parameters(self) -> tuple[Parameter, ...]:
        """The parameters, by names of their own such as `weight`."""
        return ()

    def buffers(self) -> tuple[Buffer, ...]:
        """What it keeps besides, by names of their own such as `mean`."""
        return ()

    def children(self) -> Mapping[str, "Layer"]:
        """The layers that it is made of, in forward order; none, unless it is a container."""
        return {}

    def place(self, path: str) -> None:
        """Learn where in the model it stands; `Layout.of` tells every layer."""
        self.path = path

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        """Floating-point operations of a forward from a batch of one shape to one of the other: one for each number
        of the result, unless a layer says otherwise."""
        return math.prod(y_shape)

    def units(self) -> Iterator[tuple[str, tuple[Parameter, ...]]]:
        """The units (name, parameters) in the order in which `backward` finishes them; a plain layer is one, ""."""
        if parameters := self.parameters():
            yield "", parameters

    def bind(
        self, values: Mapping[str, Array], gradients: Mapping[str, Array], running: Mapping[str, Array] = _Unbound()
    ) -> None:
        """Use these arrays, by name of parameter or buffer, from now on. Raises ValueError if one has another shape."""
        held = [(parameter.name, parameter.held) for parameter in self.parameters()]
        kept = [(buffer.name, buffer.shape) for buffer in self.buffers()]
        for role, arrays, wanted in (("value", values, held), ("gradient", gradients, held), ("buffer", running, kept)):
            for name, shape in wanted:
                if arrays[name].shape != shape:
                    raise ValueError(f"the {role} of {name} must have shape {shape}, found {arrays[name].shape}")
        self.values, self.gradients, self.running = values, gradients, running

    def adds(self, name: str, accumulate: bool) -> bool:
        """Whether this backward adds to the gradient of a parameter, rather than overwrite it."""
        return accumulate or name in self.begun_elsewhere

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        """The result for input `x`, and the context that the backward of this very input takes."""
        raise NotImplementedError(f"{type(self).__name__} has no forward")

    def backward(
        self,
        context: Any,
        dy: Array,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Array | None:
        """Write the gradients of the parameters and return that of the input, given `dy`, that of the result.

        The first microbatch overwrites the bound gradients, later ones are told to `accumulate`. `finished(unit)` is
        called as soon as a unit's gradients are complete. Without `input_gradient` only the parameters' gradients are
        computed, and None is returned. With `later` the layer may put those off: only that of the input is urgent.
        """
        weights = partial(self._weights_done, context, dy, accumulate, finished)
        if later is None:
            weights()
        else:
            later.append(weights)
        return self.backward_input(context, dy) if input_gradient else None

    def _weights_done(self, context: Any, dy: Array, accumulate: bool, finished: Finished | None) -> None:
        self.backward_weights(context, dy, accumulate)
        if finished is not None and self.parameters():
            finished("")

    def backward_input(self, context: Any, dy: Array) -> Array:
        """The gradient of the input; touches no gradient of a parameter."""
        raise NotImplementedError(f"{type(self).__name__} has no backward_input")

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        """Overwrite the bound gradients of the parameters, or add to them."""


class Halved(Layer):
    """A layer whose halves of the backward want the same first: it is computed once for both.

    Subclasses give `shared`, and the halves by what it gives.
    """

    def shared(self, context: Any, dy: Array) -> Any:
        """What both want, and all that `take` does."""
        raise NotImplementedError

    def slope_of_input(self, context: Any, dy: Array, shared: Any) -> Array:
        """That of `backward_input`."""
        raise NotImplementedError

    def take(self, shared: Any, accumulate: bool) -> None:
        """The work of `backward_weights`."""
        raise NotImplementedError

    def backward(
        self,
        context: Any,
        dy: Array,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Array | None:
        shared = self.shared(context, dy)
        weights = partial(self._taken, shared, accumulate, finished)
        if later is None:
            weights()
        else:
            later.append(weights)
        return self.slope_of_input(context, dy, shared) if input_gradient else None

    def _taken(self, shared: Any, accumulate: bool, finished: Finished | None) -> None:
        self.take(shared, accumulate)
        if finished is not None:
            finished("")

    def backward_input(self, context: Any, dy: Array) -> Array:
        return self.slope_of_input(context, dy, self.shared(context, dy))

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        self.take(self.shared(context, dy), accumulate)
