"""One forward of a module: its code runs on traced arrays, and each layer that it calls is one step of the tape.

Such a layer runs its own `forward` on plain arrays, and later its own `backward`. So its kernels, its frozen parameters
and its exchanges work as in a `Sequential`. Only inside a nested `grad` is it replaced by its definition, which the
outer tape can see through (definitions.py).

An evaluation has no tape. Its arrays are traced all the same, as constants, so that the code does the same with them.
"""

import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from functools import partial
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.nn.definitions import DEFINITIONS
from mpitrain.nn.layer import RECORDING, UNBOUND, Call, Layer
from mpitrain.nn.notes import NO_NOTES
from mpitrain.nn.outline import Conditions, Holder, Inlined, Member, Outline
from mpitrain.nn.random_numbers import RandomNumbers
from mpitrain.ops.cast import is_half, wide_type
from mpitrain.tape.backward import Backward
from mpitrain.tape.primitive import copied, record_first_order, record_step, tapes_in
from mpitrain.tape.refusals import refusal
from mpitrain.tape.rules.shapes import as_operand
from mpitrain.tape.tape import OPEN, Tape
from mpitrain.tape.traced import (
    Operand,
    Overwritten,
    Traced,
    alias,
    constant,
    flattened,
    is_array,
    is_inexact,
    mapped,
    plain,
    resolved,
    watch,
)

INFERENCE = Call(False, forgetting=True)

SEED_STEP = 0x9E3779B97F4A7C15
"""Between the seeds of two calls of one layer in one forward: odd, and far from any seed that people choose."""


class Recording:
    """The forward of the root of an `outline`, on a `tape` if a backward is to follow. It is that forward's context.

    Without an outline, layers are called by themselves, and their parameters are constants.

    Attributes:
        inputs: For each thing in the batch, its place on the tape; None if it has none.
        outputs: The same for the results.
        blanks: For each input of floats, the shape, the type and the array module of its gradient.
        nested_inputs: Nests the gradients of the inputs as the batch was nested.
        is_kept: Whether its backward must leave the contexts of the layers as they are.
        uses: The places at which parameters get a gradient, each with those parameters.
        exchanges: The places at which layers communicate.
        is_checked: Whether the ranks compare the layers that they call.
    """

    def __init__(self, outline: Outline | None, call: Call, conditions: Conditions, tape: Tape | None):
        self.outline, self.call, self.conditions, self.tape = outline, call, conditions, tape
        self.inputs: list[int | None] = []
        self.outputs: list[int | None] = []
        self.blanks: list[tuple[Any, ...] | None] = []
        self.nested_inputs: Callable[[Any], Any] = tuple
        self.is_kept = False
        self._changed: list[bool] = []  # for each input: whether the code has written into it
        self.uses: list[tuple[int, Sequence[Holder]]] = []
        self.exchanges: list[int] = []
        self.is_checked = conditions.lockstep is not None and outline is not None and self._talks(outline.whole)
        self._calls: dict[str, int] = {}  # of each layer so far, and draws of each module
        self._read: dict[tuple[int, str], Traced] = {}
        self._like: Array | None = None  # without elements: the device and the type of the network
        self._rows = 0

    def with_own_tape(self) -> "Recording":
        """Return a copy whose backward leaves this recording as it is."""
        other = copy(self)
        other.tape = copy(self.tape)
        if other.tape is not None:
            other.tape.entries = list(other.tape.entries)
        other.is_kept = True
        return other

    @classmethod
    def of_forward(
        cls, outline: Outline, code: Callable[[Any], Any], x: Any, call: Call, conditions: Conditions
    ) -> tuple[Any, "Recording | None"]:
        """Run `code(x)`, which may call the layers of an `outline`. Return its plain result, and the context."""
        recording = cls(outline, call, conditions, None if call.forgetting else Tape())
        given, recording.nested_inputs = flattened(x)
        arrays = [one for one in given if is_array(one)]
        recording._rows = len(call.samples) if call.samples is not None else len(arrays[0]) if arrays else 0
        known = [_bound(holder) for holder in outline.whole.holders[:1]] + [a for a in arrays if is_inexact(a.dtype)]
        if known or arrays:
            like = (known or arrays)[0]
            recording._like = namespace(like).empty(0, like.dtype if known else np.float32)
        watched = [conditions.input_gradient] * len(given)
        results, nested = recording._run(code, given, recording.nested_inputs, watched)
        if recording.is_checked and conditions.lockstep is not None:
            conditions.lockstep.expect_end(outline.root.path)
        if not results or not all(map(is_array, results)):
            found = next((type(y).__name__ for y in results if not is_array(y)), "nothing")
            name = outline.root.path or type(outline.root).__name__
            raise UsageError(f"{name}: __call__ returns {found}, expected an array, or a tuple of arrays")
        y = nested(_fitted(y, recording._like) for y in results)
        return y, None if recording.tape is None else recording

    def _run(
        self, code: Callable[[Any], Any], given: list[Any], nested: Callable[[Any], Any], watched: list[bool]
    ) -> tuple[list[Any], Callable[[Any], Any]]:
        """Run `code` on plain arrays, of which those that are `watched` get a gradient. Return its results, flat."""
        tape = self.tape
        tokens = RECORDING.set(self), OPEN.set(())
        try:
            with nullcontext() if tape is None else tape.opened():
                arguments = [self._as_input(*pair) for pair in zip(given, watched, strict=True)]
                self.inputs = [x.place if type(x) is Traced and x.tape is tape else None for x in arguments]
                self.blanks = [_blank_of(x) for x in given]
                results, nested = flattened(code(nested(arguments)))
                results = [resolved(y) for y in results]
                self.outputs = [y.place if type(y) is Traced and y.tape is tape else None for y in results]
                self._changed = [
                    type(x) is Traced and x.value is not was for x, was in zip(arguments, given, strict=True)
                ]
                return [plain(y) for y in results], nested
        finally:
            RECORDING.reset(tokens[0])
            OPEN.reset(tokens[1])
            self._read = {}
            if tape is not None:
                tape.waiting = True

    def _as_input(self, x: Any, is_watched: bool) -> Any:
        if not is_array(x):
            return x
        return watch(x, self.tape) if self.tape is not None and is_watched and is_inexact(x.dtype) else constant(x)

    # Layers

    def call_layer(self, layer: Layer, x: Any, mask: Any = ..., is_private: bool = False) -> Any:
        """Return the result of a layer. If nobody else has `x`, it `is_private`, and the layer may overwrite it."""
        if mask is not ...:
            call = self.call
            self.call = call._replace(mask=None if mask is None else _fitted(plain(mask), self._like))
            try:
                return self.call_layer(layer, x)
            finally:
                self.call = call
        member = self._member(layer)
        if isinstance(member.layer, Inlined):
            return member.layer._apply(x)
        if member.is_chain:
            return self.call_block(layer, partial(_call_chain, member.layer), x)
        if len(OPEN.get()) > 1 and (definition := DEFINITIONS.get(type(member.layer).forward)) is not None:
            is_nested = any(tape is not self.tape for tape in tapes_in([resolved(one) for one in flattened(x)[0]]))
            if is_nested and (y := definition(member.layer, x)) is not None:
                return y
        if member.layer.path in self.conditions.recomputed:
            return self.call_block(layer, partial(_call_one, member.layer), x)
        return self._call_explicit(member, x, is_private)

    def _member(self, layer: Layer) -> Member:
        """Return the layer that works for the one that the code has called. One from elsewhere has no `holders`."""
        member = None if self.outline is None else self.outline.members.get(id(layer))
        if member is not None:
            return member
        member = Member.of(layer)
        is_beside = any(id(layer) in Outline(other).members for other in self.conditions.beside if member.holders)
        if self.outline is not None and (member.holders or layer.buffers()) and not is_beside:
            raise refusal(
                f"this {type(layer).__name__} is no layer of {type(self.outline.root).__name__}, so it cannot learn: "
                f"expected it in an attribute that __init__ sets, or in a list, a tuple or a dict there"
            )
        return member._replace(is_inner=False)

    def _is_own(self, layer: Layer) -> bool:
        return self.outline is not None and id(layer) in self.outline.members

    def _talks(self, member: Member) -> bool:
        """Return whether a layer waits for other ranks, be it only for its parameters."""
        return self._exchanges(member) or self._is_sharded(member)

    def _exchanges(self, member: Member) -> bool:
        return member.is_cut or any(layer.communicates(self.call) for layer in member.talkers)

    def _is_sharded(self, member: Member) -> bool:
        return self.conditions.gather is not None and self._is_own(member.layer) and member.layer.is_trainable()

    def _gathered(self, member: Member, onwards: int) -> AbstractContextManager[Any]:
        gather = self.conditions.gather
        return gather(member.layer.path, onwards) if gather is not None and self._is_sharded(member) else nullcontext()

    def _meet(self, member: Member) -> None:
        """Check that all ranks have come to this layer, if it waits for them."""
        if self.is_checked and self.conditions.lockstep is not None and self._talks(member):
            self.conditions.lockstep.expect(member.layer.path)

    def _call_explicit(self, member: Member, x: Any, is_private: bool) -> Any:
        """Run a layer's own forward, and record one step on each tape that needs its backward."""
        layer = member.layer
        given, nested = flattened(x)
        inputs = [resolved(one) for one in given]
        tapes = tapes_in(inputs)
        with _paused():
            like = _bound(member.holders[0]) if member.holders else self._like
            arrays = [_fitted(plain(one), like, is_shared=member.overwrites and not is_private) for one in inputs]
            learns, talks = self._is_own(layer) and layer.is_trainable(), self._talks(member)
            is_step = self.tape is not None and (learns or talks or self.tape in tapes)
            call = self._call_for(member, arrays[0], is_step or bool(tapes), any(t is not self.tape for t in tapes))
            self._meet(member)
            with self._gathered(member, -1):
                y, context = layer.forward(nested(arrays), call)
        outputs, nested_outputs = flattened(y)
        if is_step:
            outputs = self._record_layer(member, inputs, outputs, nested_outputs, context, learns, talks)
        if inner := [tape for tape in tapes if tape is not self.tape]:
            pull = partial(self._pull_input, member, context, nested_outputs)
            outputs = record_first_order(_named(layer), inputs, outputs, pull, inner)
        return nested_outputs(y if type(y) is Traced and is_inexact(y.dtype) else constant(plain(y)) for y in outputs)

    def _call_for(self, member: Member, x: Array, has_backward: bool, is_nested: bool) -> Call:
        """Return the call of a layer. Its random numbers differ from those of its earlier calls, and between rows."""
        call, layer = self.call, member.layer
        if member.is_inner or (member.is_cut and len(x) != self._rows):
            raise refusal(
                f"tensor: ranks share {layer.path}, expected "
                + ("a call of the Sequential that holds it" if member.is_inner else f"the batch's {self._rows} rows")
                + "; or use a mesh without tensor"
            )
        earlier = self._count(layer.path)
        if not layer.path and self.outline is not None:  # made on the spot, like those of other modules
            earlier += zlib.crc32(self.outline.root.path.encode())
        changes: dict[str, Any] = {"seed": (call.seed + earlier * SEED_STEP) % (1 << 63)} if earlier else {}
        if call.samples is not None and is_array(x) and x.ndim and len(x) != len(call.samples):
            changes["samples"] = _samples_of_rows(call.samples, len(x))
        if call.forgetting == has_backward and (is_nested or not has_backward):
            changes["forgetting"] = not has_backward
        return call._replace(**changes) if changes else call

    def _count(self, name: str) -> int:
        """Return how often this name has come before in this forward."""
        earlier = self._calls.get(name, 0)
        self._calls[name] = earlier + 1
        return earlier

    def _record_layer(
        self,
        member: Member,
        inputs: list[Any],
        outputs: list[Any],
        nested: Any,
        context: Any,
        learns: bool,
        talks: bool,
    ) -> list[Any]:
        tape = self.tape
        assert tape is not None
        place, gather = len(tape.entries), self.conditions.gather if self._is_sharded(member) else None
        exchanges, has_source = self._exchanges(member), tape in tapes_in(inputs)
        is_input = not self.call.recomputing and all(
            type(x) is not Traced or (x.tape is tape and x.place in self.inputs) for x in inputs
        )

        def pull(gradients: list[Array], sink: Any) -> list[Array | None]:
            is_wanted = has_source and (sink.input_gradient or not is_input)
            dy = nested(map(_contiguous, gradients))
            with nullcontext() if gather is None else gather(member.layer.path, 1):
                # Ranks whose inputs need no gradient must still take part in the exchanges for those of the others.
                dx = sink.through(member, context, dy, learns, is_wanted or exchanges)
            return _input_gradients(member.layer, dx, is_wanted)

        if learns:
            self.uses.append((place, member.holders))
        if talks:
            self.exchanges.append(place)
            tape.always[place] = None
        return record_step(tape, inputs, outputs, pull)

    def _pull_input(self, member: Member, context: Any, nested: Any, gradients: list[Array]) -> list[Array | None]:
        """Return the gradients of a layer's inputs for `grad`, and leave the context as it is."""
        layer = member.layer
        with _paused():
            self._meet(member)
            with self._gathered(member, 1):
                dx = layer.backward_input(*layer.prepare_backward(context, nested(map(_contiguous, gradients))))
        return _input_gradients(layer, dx, True)

    # Blocks

    def call_block(self, layer: Layer, code: Callable[[Any], Any], arguments: Any) -> Any:
        """Return `code(arguments)`. If the block is to be recomputed, keep only its arguments."""
        member = None if self.outline is None else self.outline.members.get(id(layer))
        if member is None or member.layer.path not in self.conditions.recomputed or OPEN.get() != (self.tape,):
            return code(arguments)
        return self._call_recomputed(code, arguments)

    def _call_recomputed(self, code: Callable[[Any], Any], arguments: Any) -> Any:
        tape = self.tape
        assert tape is not None
        given, nested = flattened(arguments)
        inputs = [resolved(x) for x in given]
        values, watched = [plain(x) for x in inputs], [type(x) is Traced for x in inputs]
        conditions = self.conditions._replace(recomputed=frozenset())
        again = self._copy(self.call._replace(recomputing=True), conditions._replace(lockstep=None, log=None), Tape())
        first = self._copy(self.call._replace(forgetting=True), conditions, forgetful := Tape())
        forgetful.entries = deque(maxlen=0)  # type: ignore[assignment]
        tape.recording, tape.waiting = False, True  # what is not an argument must not be used
        try:
            results, nested_results = first._run(code, values, nested, watched)
        finally:
            tape.recording, tape.waiting = True, False
        self._calls = first._calls
        for x, is_changed in zip(given, first._changed, strict=True):
            if is_changed and type(x) is Traced:
                x.tape = Overwritten(x.tape, x)

        def pull(gradients: list[Array], sink: Any) -> list[Array | None]:
            again._run(code, values, nested, watched)
            backward = again.begin_backward(sink, [gradients.pop(0) if at is not None else None for at in kept])
            backward.run_to()
            forgetful.waiting = False
            return again.end_backward(backward)

        place, kept = len(tape.entries), first.outputs
        tape.always[place] = None  # for the terms that it adds to the loss, and for its exchanges
        self.uses += [(place, holders) for _, holders in first.uses]
        self.exchanges += [place] * bool(first.exchanges)
        tape.collectives += [place] * bool(forgetful.collectives)
        traced = record_step(tape, inputs, [y for y, at in zip(results, kept, strict=True) if at is not None], pull)
        return nested_results(
            traced.pop(0) if at is not None else constant(y) if is_array(y) else y
            for y, at in zip(results, kept, strict=True)
        )

    def _copy(self, call: Call, conditions: Conditions, tape: Tape) -> "Recording":
        """Return a recording that goes on from here, on another tape."""
        other = Recording(self.outline, call, conditions, tape)
        other._calls, other._like, other._rows = dict(self._calls), self._like, self._rows
        return other

    def begin_backward(self, sink: Any, gradients: list[Array | None]) -> Backward:
        """Return the backward of this forward, with the `gradients` of its results. Empty that list."""
        assert self.tape is not None
        if len(gradients) != len(self.outputs):
            raise ValueError(f"expected the gradients of {len(self.outputs)} results, found {len(gradients)}")
        backward = Backward(self.tape, sink)
        for place in self.outputs:
            if (dy := gradients.pop(0)) is not None and place is not None:
                backward.add(place, dy)
        return backward

    def end_backward(self, backward: Backward) -> list[Array | None]:
        """Return the gradients of the inputs, once the backward has run to the beginning."""
        assert self.tape is not None
        self.tape.waiting = False
        return [None if place is None else backward.take(place) for place in self.inputs]

    # What a module's code asks for

    def values_of(self, layer: Layer) -> Mapping[str, Array]:
        """Return the parameters of a layer as traced arrays."""
        member = None if self.outline is None else self.outline.members.get(id(layer))
        stored = vars(layer if member is None else member.layer).get("values", UNBOUND)
        return TracedValues(stored, partial(self._parameter, layer)) if isinstance(stored, Mapping) else stored

    def _parameter(self, given: Layer, name: str) -> Traced:
        if (known := self._read.get((id(given), name))) is not None:
            return alias(known)
        member = self._member(given)
        layer, tape = member.layer, self.tape
        if any(one.name == name and one.cut is not None for one in layer.parameters()):
            raise refusal(
                f"tensor: ranks share {layer.path}.{name}, expected only calls of its layer; or no tensor side"
            )
        with _paused():
            _bound((layer, name))
            self._meet(member)
            with self._gathered(member, -1):
                # The memory of a sharded parameter serves another one before the backward.
                value = copied(layer.values[name]) if self._is_sharded(member) else layer.values[name]
            learns = self._is_own(layer) and name not in getattr(layer.values, "notes", NO_NOTES).frozen
        if tape is None or not learns:
            return constant(value)
        self.uses.append((len(tape.entries), [(layer, name)]))
        (known,) = record_step(tape, (), [value], lambda gradients, sink: sink.add(layer, name, gradients[0]) or ())
        self._read[id(given), name] = known
        return alias(known)

    def mask(self) -> Array | None:
        """Return the padding mask of the positions that this rank has."""
        mask, positions = self.call.mask, self.call.positions
        return None if mask is None else constant(mask if positions is None else positions.take(mask))

    def random_numbers(self, module: Layer) -> RandomNumbers:
        """Return the random numbers of a module."""
        path = module.path if self.outline is None else self._member(module).layer.path
        return RandomNumbers(self.call, lambda: f"{path} draw {self._count(f'{path} draw')}", self._like)

    def add_loss(self, name: str, term: Any) -> None:
        """Do the work of `Module.add_loss`."""
        term = resolved(as_operand(term))
        if self.outline is None:
            return
        if self.call.positions is not None:
            raise refusal(
                f"sequence: add_loss({name!r}) sees only a part of each sample, expected a mesh without sequence"
            )
        if term.shape not in ((), (self._rows,)) or term.dtype.kind == "c":
            raise refusal(
                f"add_loss({name!r}): found {term.dtype} of shape {term.shape}, expected a real number for each of the "
                f"{self._rows} samples; sum over the other axes"
            )
        each, numbers = 1 if term.shape else self._rows, plain(term)
        if self.conditions.log is not None and not self.call.recomputing:
            self.conditions.log(name, each * numbers.astype(np.float64).sum() if self._rows else 0.0)
        if self.tape in tapes_in([term]) and self._rows and self.call.sample_weight:
            assert self.tape is not None
            dy = namespace(numbers).full(term.shape, each * self.call.sample_weight, wide_type(term.dtype))
            self.tape.always[len(self.tape.entries)] = None
            record_step(self.tape, [term], [], lambda gradients, sink: [dy])


class TracedValues(Mapping[str, Array]):
    """The `values` of a layer as a module's code sees them: each is `read` onto the tape."""

    def __init__(self, values: Mapping[str, Array], read: Callable[[str], Array]):
        self._values, self._read = values, read
        self.notes = getattr(values, "notes", NO_NOTES)

    def __getitem__(self, name: str) -> Array:
        if self._values and name not in list(self._values):
            raise KeyError(name)
        return self._read(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def present_recording() -> Recording:
    """Return the recording that runs now. Outside a forward it is one for inference."""
    return RECORDING.get() or Recording(None, INFERENCE, Conditions(), None)


def call_layer(layer: Layer, x: Any, mask: Any) -> Any:
    """Do the work of `Layer.__call__`."""
    if (recording := RECORDING.get()) is not None:
        return recording.call_layer(layer, x, mask)
    return _by_itself(layer, lambda given: RECORDING.get().call_layer(layer, given, mask), x)


def call_module(module: Layer, code: Callable[[Any], Any], arguments: Any) -> Any:
    """Return `code(arguments)`, where the code is that of a module."""
    if (recording := RECORDING.get()) is not None:
        return recording.call_block(module, code, arguments)
    return _by_itself(module, code, arguments)


def _by_itself(layer: Layer, code: Callable[[Any], Any], arguments: Any) -> Any:
    """Run the code of a layer outside any module. Plain arrays give plain results."""
    recording, holders = present_recording(), Member.of(layer).holders
    recording._like = like = _bound(holders[0]) if holders else None
    wrapped = any(isinstance(x, Operand) for x in flattened(arguments)[0])
    token = RECORDING.set(recording)
    try:
        results = code(mapped(lambda x: constant(_fitted(x, like)) if _is_plain(x) else x, arguments))
        return results if wrapped else mapped(resolved, results)
    finally:
        RECORDING.reset(token)


def _is_plain(x: Any) -> bool:
    return is_array(x) and not isinstance(x, Operand)


def _call_chain(chain: Layer, x: Any) -> Any:
    """Call the layers of a `Sequential` one by one."""
    is_private = False
    for layer in chain.children().values():
        x = RECORDING.get().call_layer(layer, x, is_private=is_private)
        is_private = not layer.children() and bool(layer.parameters()) and len(OPEN.get()) < 2
    return x


def _call_one(layer: Layer, x: Any) -> Any:
    recording = RECORDING.get()
    return recording._call_explicit(recording._member(layer), x, False)


@contextmanager
def _paused() -> Iterator[None]:
    """Let a layer's own code see plain arrays, and no tape."""
    tokens = RECORDING.set(None), OPEN.set(())
    try:
        yield
    finally:
        RECORDING.reset(tokens[0])
        OPEN.reset(tokens[1])


def _bound(holder: Holder) -> Array:
    """Return an array with the device and the type of a parameter, which may itself be sharded."""
    layer, name = holder
    if name not in layer.gradients:
        raise refusal(
            f"{_named(layer)} has no weights, expected a network of a Trainer, of mpitrain.load or of nn.init_weights"
        )
    return layer.gradients[name]


def _named(layer: Layer) -> str:
    return f"{layer.path} ({type(layer).__name__})" if layer.path else type(layer).__name__


def _fitted(x: Any, like: Array | None, is_shared: bool = False) -> Any:
    """Return a plain array without gaps, on the device of `like`, and with its type if it has real floats.

    If its memory `is_shared`, the result is never the array itself.
    """
    if not is_array(x):
        return x
    given = x = np.asarray(x) if isinstance(x, np.generic) else x
    if like is not None:
        if x.dtype != like.dtype and (x.dtype.kind == "f" or is_half(x.dtype)):
            x = x.astype(like.dtype)
        x = namespace(like).asarray(x) if isinstance(x, np.ndarray) else x
    return copied(x) if not x.flags.c_contiguous or (is_shared and x is given) else x


def _contiguous(x: Array) -> Array:
    return _fitted(x, None)


def _blank_of(x: Any) -> tuple[Any, ...] | None:
    """Return the shape, the type and the array module of an array of floats; None for anything else."""
    return (x.shape, x.dtype, namespace(x)) if is_array(x) and is_inexact(x.dtype) else None


def _input_gradients(layer: Layer, dx: Any, is_wanted: bool) -> list[Array | None]:
    if dx is None and is_wanted:
        raise UsageError(
            f"{_named(layer)} returns no gradient of its input, but what comes before it needs one: expected one from "
            f"its backward; if none is wanted, give it nn.stop_gradient(x)"
        )
    return flattened(dx)[0] if is_wanted else []


def _samples_of_rows(samples: Array, rows: int) -> Array:
    """Return a number for each row of an input that has other rows than the batch, for its random numbers.

    If each sample has become some rows, the numbers do not depend on how the samples are dealt to ranks.
    """
    if len(samples) and rows % len(samples) == 0:
        each = rows // len(samples)
        return (np.asarray(samples, np.int64)[:, np.newaxis] * each + np.arange(each)).ravel()
    return (zlib.crc32(np.asarray(samples, np.int64).tobytes()) << 30) + np.arange(rows)
