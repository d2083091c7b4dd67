"""What each layer does with a split array. It computes on its slab with its usual kernels, and a wrapper does the rest.

    a window            convolutions, pooling, upsampling: derive the slab of the result, and fetch the rows it needs
    statistics          batch and group norm: sum them over the slabs, through `Call.positions`
    single positions    `Linear`, activations, layer norm, dropout: nothing travels
    the whole field     `GlobalAveragePool` sums over the slabs, and `Flatten` gathers them; the result is not split

Any other layer is refused. Gradients are this rank's slab of the gradient, split or plain.
"""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.container import Container, Wrapper, has_custom_code, with_layers
from mpitrain.nn.cost import pass_flops
from mpitrain.nn.declaration import declaration_of, says_positionwise
from mpitrain.nn.layer import Call, Layer, named
from mpitrain.nn.layers.convolution_rules import without_bias
from mpitrain.nn.layers.shape import Windowed, has_wide_window
from mpitrain.nn.modules.outline import Inlined, with_conditions
from mpitrain.nn.notes import is_built_in, notes_on
from mpitrain.nn.positions import Positions
from mpitrain.ops.cast import widened
from mpitrain.ops.tape.primitive import copied, zeros
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.rules.indexing import along
from mpitrain.ops.tape.traced import flattened, is_array, local_part, mapped
from mpitrain.parallel.space import rules as rules  # fills the table of split arrays
from mpitrain.parallel.space.array import RULES, Split, SplitError, parts_of
from mpitrain.parallel.space.edges import EdgeConvolution, has_thick_slabs
from mpitrain.parallel.space.slabs import Route, Segment, Slabs, joined, with_length
from mpitrain.parallel.space.windows import SlidingWindow, geometry_of

Backward = Callable[[Layer, Any, Array], Any]
"""Runs the backward of a layer with a context and a gradient. It returns the gradient of the input, or None."""

WITHOUT_SPACE = "or use a mesh without space"


def on_slabs(layer: Layer, slabs: Slabs) -> Layer:
    """Return a layer or a network that takes split arrays. It works with the arrays that `layer` is bound to."""
    declared = declaration_of(layer)
    if isinstance(layer, Inlined):
        return with_conditions(layer, adapt=lambda called: on_slabs(called, slabs), parts=parts_of(slabs))
    if isinstance(layer, Container) and declared.joins == "chain":
        return with_layers(layer, {name: on_slabs(child, slabs) for name, child in layer.children().items()})
    if isinstance(layer, Wrapper):
        outer = copy.copy(layer)
        outer.layer = on_slabs(layer.layer, slabs)
        return outer
    if isinstance(layer, Container) and (declared.joins or layer.positionwise):
        return BranchesOnSlabs(layer, slabs)
    if declared.mixes == "window":
        return WindowOnSlabs(layer, slabs)
    if declared.mixes == "mean" and not declared.overridden:
        return MeanOnSlabs(layer, slabs)
    return (GatheredOnSlabs if declared.mixes in ("mean", "field") else OnSlabs)(layer, slabs)


def has_split(x: Any) -> bool:
    """Return whether some nested arrays include a split one."""
    return any(isinstance(one, Split) for one in flattened(x, local=False)[0])


def split_fields(inputs: Any, slabs: Slabs) -> Any:
    """Return a network's inputs with each field split along axis 1. Other inputs, such as parameters, stay whole.

    The fields are the first array with most axes, and those with channels that are as long.
    """
    if isinstance(inputs, Split):
        return Split(inputs.local, 1, inputs.length, slabs)
    if (main := max(flattened(inputs)[0], key=np.ndim)).ndim < 2:
        return inputs
    own = slabs.own(length := main.shape[1])

    def split(x: np.ndarray) -> Any:
        is_field = x.ndim >= min(3, main.ndim) and x.shape[1] == length
        return Split(np.ascontiguousarray(x[:, own.start : own.stop]), 1, length, slabs) if is_field else x

    return mapped(split, inputs)


class SlabPositions(Positions):
    """This rank's rows along axis 1 of a split array."""

    def __init__(self, x: Split):
        super().__init__(x.length, (x.slabs.own(x.length),))
        self._world = x.slabs.world

    def sum(self, own: Array) -> Array:
        return self._world.allreduce(own)


class SlabContext(NamedTuple):
    """What `OnSlabs` keeps for the backward. `flops` are those of the forward, and of the two gradients."""

    is_split: bool
    flops: tuple[float, float, float]
    inner: Any


class OnSlabs(Wrapper):
    """A layer that computes each position alone, or sums its statistics through `Call.positions`.

    Subclasses define `_forward` and `_backward`. An array that is not split goes to the layer as it is.
    """

    def __init__(self, layer: Layer, slabs: Slabs):
        super().__init__(layer)
        self.slabs, self.path = slabs, layer.path
        self.declared = declaration_of(layer)

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        if not (is_split := has_split(x)):
            y, context = self.layer.forward(x, call)
        elif isinstance(x, Split):
            y, context = self._forward(x, call)
        else:
            raise refusal(f"space: {named(self.layer)} gets several arrays, expected one; join them, {WITHOUT_SPACE}")
        flops = (0.0, 0.0, 0.0)
        if is_array(local_part(x)) and is_array(local_part(y)) and not self.layer.children():
            flops = pass_flops(self.layer, local_part(x).shape, local_part(y).shape, notes_on(self.layer).frozen)
        self.slabs.computed(flops[0])
        return y, SlabContext(is_split, flops, context)

    def backward(self, context: Any, dy: Any, *how: Any, **options: Any) -> Any:
        if not context.is_split and has_custom_code(self.layer):
            parts = parts_of(self.slabs)  # a program's backward need not be linear, so one rank gets all of them
            dy = mapped(lambda one: one if one is None else parts.total(one) * parts.is_first, dy)
        return self._run_back(context, dy, lambda layer, own, dy: layer.backward(own, dy, *how, **options))

    def backward_input(self, context: Any, dy: Any) -> Any:
        return self._run_back(
            context, dy, lambda layer, own, dy: layer.backward_input(*layer.prepare_backward(own, dy))
        )

    def _run_back(self, context: Any, dy: Any, backward: Backward) -> Any:
        is_split, (_, of_input, of_weights), own = context
        dx = self._backward(own, local_part(dy), backward) if is_split else backward(self.layer, own, dy)
        self.slabs.computed(of_weights + of_input * (dx is not None))
        return dx

    def _forward(self, x: Split, call: Call) -> tuple[Any, Any]:
        layer, declared = self.layer, self.declared
        if has_wide_window(layer):
            raise refusal(
                f"space: {named(layer)} may mix positions, and its custom forward gets no halos, expected the plain "
                f"layer; call that in a Module, {WITHOUT_SPACE}"
            )
        is_known = declared.mixes in ("nothing", "channels", "statistics")
        if not (is_known or says_positionwise(layer)) or declared.role in ("attention", "experts"):
            remedy = "if it mixes none, give its class positionwise = True; else write it as a Module"
            remedy = "pool the field before it" if is_built_in(layer) else remedy
            raise refusal(
                f"space: {named(layer)} may mix positions, expected convolutions, pooling, norms, and layers that take "
                f"each position alone; {remedy}, {WITHOUT_SPACE}"
            )
        takes_axis = (
            x.axis == 1 if declared.counts_positions else declared.mixes == "nothing" or 0 < x.axis < x.ndim - 1
        )
        if not (is_known and takes_axis):
            self._check_axis(x)
        y, context = layer.forward(x.local, call._replace(positions=SlabPositions(x)))
        return x.like(y), context

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        return backward(self.layer, context, dy)

    def _check_axis(self, x: Split) -> None:
        if x.axis != 1 or x.local.ndim < 3:
            raise refusal(
                f"space: {named(self.layer)} gets an array of shape {x.shape} that is split along axis {x.axis}, "
                f"expected (batch, split axis, ..., channels); transpose it, {WITHOUT_SPACE}"
            )


class WindowOnSlabs(OnSlabs):
    """A layer with a window. It runs without padding along the split axis, on its slab with the halos."""

    layer: Windowed

    def _forward(self, x: Split, call: Call) -> tuple[Any, Any]:
        self._check_axis(x)
        geometry, slabs = geometry_of(self.layer), self.slabs
        if has_thick_slabs(self.layer, x.length, slabs.size):
            y, context = (edged := EdgeConvolution(self.layer, slabs, x.length)).forward(x.local, call)
            return x.like(y), (edged, context)
        if (length := geometry.results(x.length)) < 1:
            raise ValueError(f"{named(self.layer)}: its window does not fit a field of {x.shape[1:-1]}")
        route = geometry.route(slabs.rank, slabs.size, x.length)
        halos = slabs.halos(x.local, 1, route)
        rows = self._rows(x.local, halos, route, geometry)
        y, context = self._unpadded().forward(rows, call)
        # The layer before may keep the slab, too. To keep the joined rows would double that memory.
        is_input = self.declared.role == "convolution" and is_array(context) and context.size == rows.size
        kept = (x.local, halos, context.shape) if is_input else None
        own, place = geometry.place(slabs.own(length), route.wanted), y.shape
        y = namespace(y).ascontiguousarray(y[:, own]).reshape(len(x.local), own.stop - own.start, *y.shape[2:])
        return Split(y, 1, length, slabs), (route, place, own, kept, None if is_input else context)

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        if isinstance(context[0], EdgeConvolution):
            return backward(context[0], context[1], dy)
        route, shape, own, kept, inner = context
        if kept is not None:
            inner = self._rows(kept[0], kept[1], route, geometry_of(self.layer)).reshape(kept[2])
        whole = dy
        if dy.shape != shape:
            whole = zeros(shape, dy.dtype, namespace(dy))
            if dy.size:
                whole[:, own] = dy
        if (dx := backward(self._unpadded(), inner, whole)) is None:
            return None
        del inner, whole
        return self.slabs.add_to_owners(dx.reshape(len(dy), len(route.wanted), *dx.shape[2:]), 1, route)

    def _rows(self, x: Array, halos: list[Array], route: Route, geometry: SlidingWindow) -> Array:
        """Return the rows on which this rank computes. If its result has no rows, a batch without samples."""
        if not route.wanted:
            return empty((0, geometry.reach, *x.shape[2:]), x.dtype, namespace(x))
        return x if route.is_own(self.slabs.rank) else joined(x, halos, 1, route, self.slabs.rank, geometry.fill)

    def _unpadded(self) -> Layer:
        return self.layer._with_first_padding(0)


def _traced_convolution(function: Callable[..., Array], kind: type, layer: Windowed, x: Split, weight: Array) -> Split:
    """Do what `WindowOnSlabs` does in steps of the tape, for a second derivative."""
    geometry, slabs, axis = geometry_of(layer), x.slabs, 1 + layer._axis  # a series has become an image
    if x.axis != axis:
        raise SplitError("gets an array that is split along another axis, expected axis 1; transpose it", named(layer))
    route, length = geometry.route(slabs.rank, slabs.size, x.length), geometry.results(x.length)
    rows, own = slabs.fetch(x.local, axis, route), slabs.own(length)
    rows = rows.reshape(rows.shape if own else (0, *with_length(rows.shape, axis, geometry.reach)[1:]))
    y = function(kind, layer._with_first_padding(0), rows, weight)[along(axis, geometry.place(own, route.wanted))]
    return Split(y.reshape(len(x), *y.shape[1:]), axis, length, slabs)


RULES[without_bias] = _traced_convolution


class MeanOnSlabs(OnSlabs):
    """`GlobalAveragePool`: the sum over all slabs, divided by the positions of the whole field."""

    def _forward(self, x: Split, call: Call) -> tuple[Any, Any]:
        self._check_axis(x)
        own, count = x.local, int(np.prod(x.shape[1:-1]))
        sums = widened(own).sum(axis=tuple(range(1, own.ndim - 1)), dtype=np.float64)
        return (self.slabs.world.allreduce(sums) / count).astype(own.dtype), (own.shape, count)

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        shape, count = context
        dx = empty(shape, dy.dtype, namespace(dy))
        dx[...] = (self.slabs.world.allreduce(copied(widened(dy))) / count).reshape(
            len(dy), *[1] * len(shape[2:]), shape[-1]
        )
        return dx


class GatheredOnSlabs(OnSlabs):
    """A layer that gets the whole field. After a `Flatten`, a `Linear` has a weight for each of its numbers anyway."""

    def _forward(self, x: Split, call: Call) -> tuple[Any, Any]:
        y, context = self.layer.forward(namespace(x.local).ascontiguousarray(x.whole()), call)
        own = self.slabs.own(x.length)
        return y, (context, along(x.axis, slice(own.start, own.stop)))

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        inner, own = context
        dx = backward(self.layer, inner, self.slabs.world.allreduce(copied(dy)))
        return None if dx is None else copied(dx[own])


class BranchesOnSlabs(OnSlabs):
    """A container that joins the results of its layers position by position. Its own code gets plain slabs."""

    layer: Container

    def _forward(self, x: Split, call: Call) -> tuple[Any, Any]:
        if self.declared.joins != "branches" or x.axis == x.local.ndim - 1:
            self._check_axis(x)
        splits: list[tuple[int, int] | None] = []
        trims = self.declared.joins == "skip"
        layers = {
            name: Branch(on_slabs(child, self.slabs), self.slabs, (x.axis, x.length), trims, splits)
            for name, child in self.layer.children().items()
        }
        container = with_layers(self.layer, layers)
        y, context = container.forward(x.local, call)
        split = splits[0] if splits else (x.axis, x.length)
        return y if split is None else Split(y, *split, self.slabs), (container, context)

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        container, own = context
        return backward(container, own, dy)


class Branch(OnSlabs):
    """A layer of such a container. It takes and returns plain slabs.

    Args:
        layer: The layer, which takes split arrays.
        slabs: The ranks.
        split: The split axis of the input, and its length.
        trims: Cut a longer result to that length, as `Skip` does.
        splits: How the results of the container's layers are split; None for one that is not. This one adds its own.
    """

    def __init__(
        self, layer: Layer, slabs: Slabs, split: tuple[int, int], trims: bool, splits: list[tuple[int, int] | None]
    ):
        super().__init__(layer, slabs)
        self._split, self._trims, self._splits = split, trims, splits

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, context = self.layer.forward(Split(x, *self._split, self.slabs), call)
        split, route = (y.axis, y.length) if isinstance(y, Split) else None, None
        if self._trims and split is not None and split[0] == 1 and split > self._split:
            route, split = self.slabs.route(y.length, (Segment(self._split[1]),)), self._split
            y = self.slabs.fetch(y.local, 1, route)
        self._splits.append(split)
        if split != (expected := self._split if self._trims else self._splits[0]):
            found, wanted = ("no field" if one is None else f"{one[1]} rows" for one in (split, expected))
            raise ValueError(f"{self.path}: its result has {found}, expected {wanted} as the branch beside it")
        return local_part(y), SlabContext(True, (0.0, 0.0, 0.0), (route, context))  # its layer counts the flops

    def _backward(self, context: Any, dy: Array, backward: Backward) -> Any:
        route, own = context
        return local_part(backward(self.layer, own, dy if route is None else self.slabs.add_to_owners(dy, 1, route)))
