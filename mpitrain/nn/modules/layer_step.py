"""A layer with a backward of its own, as one step of the tape.

It runs its `forward` on plain arrays, and later its `backward`. So its kernels, its frozen parameters and its exchanges
work as in a `Sequential`.
"""

import zlib
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process.capturing import CAPTURE, one_call
from mpitrain.errors import UsageError
from mpitrain.nn.captured import for_capture
from mpitrain.nn.declaration import overridden_passes
from mpitrain.nn.layer import Call, Layer, Paused, named
from mpitrain.nn.modules.exchanges import ALONE, Exchanges
from mpitrain.nn.modules.graph_rows import NO_KIND, report_unknown_rows
from mpitrain.nn.modules.outline import Member
from mpitrain.nn.modules.recording import Recording, like_parameter
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.padding import on_host
from mpitrain.ops.tape.counting import LISTENER
from mpitrain.ops.tape.primitive import fitted, record_first_order, record_step, tapes_in
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.traced import (
    Distributed,
    Operand,
    Traced,
    constant,
    flattened,
    is_array,
    is_inexact,
    local_part,
    mapped,
    plain,
    resolved,
)

SEED_STEP = 0x9E3779B97F4A7C15
"""Between the seeds of two calls of one layer in one forward: odd, and far from any seed that people choose."""

UNKNOWN_ROWS = (
    "cannot tell the sample of each row, so its dropout depends on the ranks and microbatches: expected the samples in "
    "their order on the first axis; call it before you rearrange the batch, or once for each part"
)

UNKNOWN_GRAPHS = (
    f"cannot tell the graph of each row, so its dropout depends on the ranks and microbatches: expected {NO_KIND}; "
    f"call it before you select or join rows"
)

Nested = Callable[[Any], Any]


def call_explicit(recording: Recording, member: Member, x: Any, is_private: bool) -> Any:
    """Run a layer's own forward, and record one step on each tape that needs its backward.

    If nobody else has `x`, it `is_private`, and the layer may overwrite it.
    """
    layer, tape, exchanges = member.layer, recording.tape, recording.exchanges
    given, nested = _flattened(x)
    inputs = [resolved(one) for one in given]
    if len(inputs) == 1 and type(only := inputs[0]) is Traced and only.tape is tape and type(only.value) is not Traced:
        has_source, inner = True, []
    else:
        tapes = tapes_in(inputs)
        has_source, inner = tape in tapes, [one for one in tapes if one is not tape]
    with Paused():
        like = like_parameter(member.holders[0]) if member.holders else recording.like
        is_shared, may_keep = member.overwrites and not is_private, tape is not None or bool(inner)
        arrays = [  # the owner of a plain array may change it before the backward
            fitted(plain(one), like, is_shared or (may_keep and not isinstance(was, Operand)))
            for one, was in zip(inputs, given, strict=True)
        ]
        learns = tape is not None and member.is_own and bool(member.holders) and layer.is_trainable()
        talks = exchanges.talks(member)
        is_step = tape is not None and (learns or talks or has_source)
        call = _call_for(recording, member, arrays[0] if arrays else None, is_step, bool(inner))
        with exchanges.entered(member, -1) if talks else ALONE:
            y, context = for_capture(layer).forward(nested(arrays), call)
    outputs, nested = _flattened(y)
    if tape is not None and is_step:
        place = len(tape.entries)
        step = LayerStep(member, context, nested, exchanges, learns, has_source, recording.are_inputs(inputs))
        if learns:
            recording.uses.append((place, member.holders))
        if talks:
            exchanges.places.append(place)
        if talks or member.adds_terms:
            tape.always[place] = None
        outputs = record_step(tape, inputs, outputs, step)
    if inner:
        if (listener := LISTENER.get()) is not None:  # the gradient of its input is a part of this forward
            listener(layer.flops(*shapes_for_flops(x, y)))
        pull = LayerStep(member, context, nested, exchanges).pull_input
        name = named(layer) + "".join(f" with its own {method}" for method in overridden_passes(layer)[:1])
        outputs = record_first_order(name, inputs, outputs, pull, inner)
    return nested([_as_result(y) for y in outputs])


class LayerStep:
    """The pull of one call of a layer. It does not know its recording, so that a tape makes no cycle of references.

    Attributes:
        contexts: The layer's context alone, in a list from which its backward takes it: then it can free it early.
    """

    __slots__ = ("_exchanges", "_has_source", "_learns", "_member", "_nested", "_takes_inputs", "contexts")

    def __init__(
        self,
        member: Member,
        context: Any,
        nested: Nested,
        exchanges: Exchanges,
        learns: bool = False,
        has_source: bool = True,
        takes_inputs: bool = False,
    ):
        self._member, self.contexts, self._nested, self._exchanges = member, [context], nested, exchanges
        self._learns, self._has_source, self._takes_inputs = learns, has_source, takes_inputs

    def __call__(self, gradients: list[Array], sink: Any) -> list[Array | None]:
        """Run the layer's backward through the `sink` of a module's, and return the gradients of its inputs."""
        member, exchanges = self._member, self._exchanges
        is_wanted = self._has_source and (sink.input_gradient or not self._takes_inputs)
        dy = self._nested([fitted(one, None) for one in gradients])
        with exchanges.entered(member, 1, compare=False):
            # Ranks whose inputs need no gradient must still take part in the exchanges for those of the others.
            dx = sink.through(member, self.contexts, dy, self._learns, is_wanted or exchanges.has_exchanges(member))
        return _input_gradients(member.layer, dx) if is_wanted else []

    def pull_input(self, gradients: list[Array]) -> list[Array | None]:
        """Return the gradients of the layer's inputs for `grad`, and leave the context as it is."""
        layer, dy = self._member.layer, self._nested([fitted(one, None) for one in gradients])
        with Paused(), self._exchanges.entered(self._member, 1):
            passes = for_capture(layer)
            dx = passes.backward_input(*passes.prepare_backward(self.contexts[0], dy))
        return _input_gradients(layer, dx)


def shapes_for_flops(x: Any, y: Any) -> tuple[Any, tuple[int, ...]]:
    """Return the arguments of `Layer.flops` for an input and its result."""
    shapes = mapped(lambda one: getattr(local_part(one), "shape", ()), x, local=False)
    return shapes, next(filter(is_array, flattened(y)[0])).shape


def _flattened(tree: Any) -> tuple[list[Any], Nested]:
    """Do what `flattened` does, quickly for the usual single array."""
    return flattened(tree) if isinstance(tree, tuple | list | dict | Distributed) else ([tree], _only)


def _only(items: list[Any]) -> Any:
    return items[0]


def _as_result(y: Any) -> Any:
    if type(y) is Traced and is_inexact(y.dtype):
        return y
    return constant(plain(y)) if is_array(y) else y


def _input_gradients(layer: Layer, dx: Any) -> list[Array | None]:
    if dx is None:
        raise UsageError(
            f"{named(layer)} returns no gradient of its input, but what comes before it needs one: expected one from "
            f"its backward; if none is wanted, give it nn.stop_gradient(x)"
        )
    return _flattened(dx)[0]


def _call_for(recording: Recording, member: Member, x: Any, is_step: bool, is_nested: bool) -> Call:
    """Return the call of a layer. Its random numbers differ from those of its earlier calls, and between rows."""
    call, layer, shape = recording.call, member.layer, getattr(x, "shape", ())
    if member.is_inner or (member.is_cut and shape[:1] != (recording.rows,)):
        expected = "a call of the Sequential that holds it" if member.is_inner else f"the batch's {recording.rows} rows"
        raise refusal(
            f"tensor: {recording.name()} calls {layer.path}, which ranks share: expected {expected}; or use a mesh "
            f"without tensor"
        )
    if call.mask is not None and member.reads_mask and len(shape) in (2, 3):
        _check_mask(layer, shape, call)
    if recording.conditions.resting:
        call = call._replace(training=recording.is_training(layer))
    if member.adds_terms and (is_nested or (member.holders and not member.is_own)):  # its terms are of another loss
        call = call._replace(sample_weight=0.0)
    earlier = recording.count(layer.path)
    if not layer.path and recording.outline is not None:  # made on the spot, like those of other modules
        earlier += zlib.crc32(recording.outline.root.path.encode())
    if earlier:
        call = call._replace(seed=(call.seed + earlier * SEED_STEP) % (1 << 63))
    drops, conditions = member.drops and call.training, recording.conditions
    if recording.graph_rows is not None and call.samples is not None and shape:
        numbers = recording.graph_rows.numbers((layer.path, earlier), shape[0], warns=drops)
        if numbers is None and drops:
            report_unknown_rows(f"{named(layer)} {UNKNOWN_GRAPHS}", conditions.is_reproducible, conditions.warns)
        call = call._replace(samples=_samples_of_rows(call.samples, shape[0], None) if numbers is None else numbers)
    elif CAPTURE.get() is not None and not drops and is_built_in(layer) and not layer.children():
        pass  # it never reads its samples, whose order may depend on the numbers of an index
    elif call.samples is not None and shape and (drops or shape[0] != len(call.samples)):
        order = None if recording.orders is None else recording.orders.of(shape[0])
        if drops and order is None and recording.orders is not None:
            report_unknown_rows(f"{named(layer)} {UNKNOWN_ROWS}", conditions.is_reproducible, conditions.warns)
        if shape[0] != len(call.samples):
            call = call._replace(samples=one_call(_samples_of_rows, call.samples, shape[0], order))
    forgetting = not is_nested and (call.forgetting or not is_step)
    return call if forgetting == call.forgetting else call._replace(forgetting=forgetting)


def _check_mask(layer: Layer, shape: tuple[int, ...], call: Call) -> None:
    """Raise `UsageError` unless sequences of this shape have the positions of the mask."""
    assert call.mask is not None
    length = call.mask.shape[1:] if call.positions is None else (sum(map(len, call.positions.pieces)),)
    if shape[:-1] != (len(call.mask), *length) and not on_host(call.mask).all():
        raise refusal(
            f"{named(layer)} gets an input of shape {shape}, expected the positions of the padding mask, "
            f"{call.mask.shape}; call it with the mask of that input, as in layer(x, mask=own), or with mask=None"
        )


def _samples_of_rows(samples: Array, rows: int, order: Array | None) -> Array:
    """Return a number for each row of an input, for its random numbers: from its sample, and its place in that.

    If the `order` of the rows is known, the numbers do not depend on how the samples are dealt to ranks.
    """
    if len(samples) and rows % len(samples) == 0:
        each = rows // len(samples)
        numbers = (np.asarray(samples, np.int64)[:, np.newaxis] * each + np.arange(each)).ravel()
        return numbers if order is None else numbers[np.argsort(np.argsort(order, kind="stable"))]
    return (zlib.crc32(np.asarray(samples, np.int64).tobytes()) << 30) + np.arange(rows)
