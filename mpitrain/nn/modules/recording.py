"""One forward of a module: its code runs on traced arrays, and may ask for parameters, masks and random numbers.

An evaluation has no tape. Its arrays are traced all the same, as constants, so that the code does the same with them.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import partial
from threading import get_ident
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.graph import Graph, arrays_of, map_arrays
from mpitrain.base.process import set_to
from mpitrain.base.process.capturing import tracked, with_effects
from mpitrain.errors import UsageError
from mpitrain.nn.container import joined
from mpitrain.nn.layer import INFERENCE, RECORDING, UNBOUND, Call, Layer, Paused, named
from mpitrain.nn.modules.exchanges import Exchanges
from mpitrain.nn.modules.graph_rows import GraphRows
from mpitrain.nn.modules.outline import Conditions, Holder, Member, Outline
from mpitrain.nn.modules.random_numbers import RandomNumbers
from mpitrain.nn.notes import NO_NOTES, notes_on
from mpitrain.ops.cast import wide_type
from mpitrain.ops.tape.backward import Backward
from mpitrain.ops.tape.moves import MASKS
from mpitrain.ops.tape.primitive import copied, fitted, record_step, tapes_in
from mpitrain.ops.tape.refusals import refusal, users_line
from mpitrain.ops.tape.rows import ORDERS, RowOrders
from mpitrain.ops.tape.rules.shapes import as_operand
from mpitrain.ops.tape.tape import OPEN, Tape
from mpitrain.ops.tape.traced import (
    Distributed,
    Operand,
    Overwritten,
    Traced,
    alias,
    constant,
    first_distributed,
    flattened,
    is_array,
    is_inexact,
    plain,
    resolved,
    watch,
)

_RUNNING: dict[int, tuple[Outline, int]] = {}
"""The outline and the thread of each recording whose code runs on a tape now. Only `check_thread` reads it."""


class ForeignLayer(UsageError):
    """A module's code has used a layer with weights that is not its own. `layer` says which, and where."""

    def __init__(self, layer: str, module: Layer):
        super().__init__(
            f"{layer} is no layer of {type(module).__name__}, so it cannot learn: expected it in an attribute that "
            f"__init__ sets, or in a list, a tuple or a dict there"
        )
        self.layer = layer


class Recording:
    """The forward of the root of an `outline`, on a `tape` if a backward is to follow. It is that forward's context.

    Without an outline, layers are called by themselves, and their parameters are constants.

    Attributes:
        inputs: For each thing in the batch, its place on the tape; None if it has none.
        outputs: The same for the results.
        changed: For each thing in the batch, whether the code has written into it.
        blanks: For each input of floats, the shape, the type and the array module of its gradient.
        nested_inputs: Nests the gradients of the inputs as the batch was nested.
        is_kept: Whether its backward must leave the contexts of the layers as they are.
        uses: The places at which parameters get a gradient, each with those parameters.
        exchanges: The layers that communicate.
        counts: The calls of each layer so far, and the draws of each module.
        like: An array with the device and the type of the network.
        rows: The number of samples.
        field: On space ranks: how the first split input is split. It has no numbers.
        orders: In training on several samples: how the code has moved their rows. Else None.
        graph_rows: For a batch of graphs: the numbers of its nodes, edges and graphs. Else None.
        learning: In a loss: the addresses of the layers of the network that is trained.
    """

    def __init__(self, outline: Outline | None, call: Call, conditions: Conditions, tape: Tape | None):
        self.outline, self.call, self.conditions, self.tape = outline, call, conditions, tape
        self.inputs: list[int | None] = []
        self.outputs: list[int | None] = []
        self.changed: list[bool] = []
        self.blanks: list[tuple[Any, ...] | None] = []
        self.nested_inputs: Callable[[Any], Any] = tuple
        self.is_kept = False
        self.uses: list[tuple[int, Sequence[Holder]]] = []
        self.exchanges = Exchanges(outline, call, conditions)
        self.counts: dict[str, int] = {}
        self.like: Array | None = None
        self.rows = 0
        self.field: Distributed | None = None
        self.orders: RowOrders | None = None
        self.graph_rows: GraphRows | None = None
        self.learning: Collection[int] = ()
        self._read: dict[tuple[int, str], Traced] = {}  # the parameters that the code has read
        self._publish: set[Callable[[], None]] = set()  # they bring writes into lent weights to the layers
        self._given: list[tuple[Traced, Array, Layer, str]] = []  # what it has got for them, each with its value

    @classmethod
    def of_forward(
        cls, outline: Outline, code: Callable[[Any], Any], x: Any, call: Call, conditions: Conditions
    ) -> tuple[Any, "Recording | None"]:
        """Run `code(x)`, which may call the layers of an `outline`. Return its plain result, and the context."""
        recording = cls(outline, call, conditions, None if call.forgetting else Tape())
        given, recording.nested_inputs = flattened(x)
        arrays = [one for one in given if is_array(one)]
        recording.rows = len(call.samples) if call.samples is not None else len(arrays[0]) if arrays else 0
        if isinstance(x, Graph):
            arrays, recording.rows, recording.graph_rows = (
                arrays_of(x),
                len(x),
                GraphRows(x, call, conditions.row_kinds, conditions.is_reproducible),
            )
        elif call.training and call.samples is not None and recording.rows > 1:
            recording.orders = RowOrders(recording.rows)
        if conditions.adapt is not None and (field := first_distributed(*flattened(x, local=False)[0])) is not None:
            recording.field = field.like(None)
        known = [*map(like_parameter, outline.whole.holders[:1]), *(one for one in arrays if is_inexact(one.dtype))]
        if known or arrays:
            like = (known or arrays)[0]
            recording.like = namespace(like).empty(0, like.dtype if known else np.float32)
        results, nested = recording.run(code, given, recording.nested_inputs, [conditions.input_gradient] * len(given))
        if (lockstep := recording.exchanges.lockstep) is not None:
            lockstep.expect_end(outline.root.path)
        if not results or not all(map(is_array, results)):
            found = next((type(y).__name__ for y in results if not is_array(y)), "nothing")
            name = outline.root.path or type(outline.root).__name__
            raise UsageError(f"{name}: __call__ returns {found}, expected an array, or a tuple of arrays")
        y = nested([fitted(y, recording.like) for y in results])
        return y, None if recording.tape is None else recording

    def run(
        self, code: Callable[[Any], Any], given: list[Any], nested: Callable[[Any], Any], watched: list[bool]
    ) -> tuple[list[Any], Callable[[Any], Any]]:
        """Run `code` on plain arrays, of which those that are `watched` get a gradient. Return its results, flat."""
        if (tape := self.tape) is not None:
            tape.parts = self.conditions.parts
        tokens = RECORDING.set(self), OPEN.set(()), ORDERS.set(self.orders)
        if tape is not None and self.outline is not None:
            _RUNNING[id(self)] = self.outline, get_ident()
        try:
            with nullcontext() if tape is None else tape.opened():
                arguments = [self._as_input(*pair) for pair in zip(given, watched, strict=True)]
                self.inputs = [x.place if type(x) is Traced and x.tape is tape else None for x in arguments]
                self.blanks = [_blank_of(x) for x in given]
                results, nested = flattened(code(nested(arguments)))
                results = [resolved(y) for y in results]
                self.outputs = [y.place if type(y) is Traced and y.tape is tape else None for y in results]
                self.changed = [
                    type(x) is Traced and x.value is not was for x, was in zip(arguments, given, strict=True)
                ]
                self._report_writes()
                return [plain(y) for y in results], nested
        finally:
            RECORDING.reset(tokens[0])
            OPEN.reset(tokens[1])
            ORDERS.reset(tokens[2])
            _RUNNING.pop(id(self), None)
            self._read, self._given = {}, []
            if tape is not None:
                tape.waiting = True

    def _as_input(self, x: Any, is_watched: bool) -> Any:
        if isinstance(x, Graph):
            return map_arrays(lambda array: array if isinstance(array, Operand) else constant(array), x)
        if not is_array(x):
            return x
        return watch(x, self.tape) if self.tape is not None and is_watched and is_inexact(x.dtype) else constant(x)

    def going_on(self, call: Call, conditions: Conditions, tape: Tape) -> "Recording":
        """Return a recording that goes on from here, on another tape."""
        other = Recording(self.outline, call, conditions, tape)
        other.counts, other.like, other.rows = dict(self.counts), self.like, self.rows
        other.orders, other.graph_rows = copy(self.orders), self.graph_rows
        other.field = self.field
        return other

    # For the layers that its code calls

    def member(self, layer: Layer) -> Member:
        """Return the layer that works for the one that the code has called.

        Raises:
            UsageError: It has weights, but belongs neither to this network nor to one beside it.
        """
        for publish in self._publish:
            publish()
        if self.outline is None:
            return self._outside(Member.of(layer))
        if (member := self.outline.members.get(id(layer)) or self._beside(layer)) is not None:
            return member
        member = Member.of(layer)
        if member.holders or layer.buffers():
            raise ForeignLayer(f"{users_line()}: this {type(layer).__name__}", self.outline.root)
        return member

    def _outside(self, member: Member) -> Member:
        """Return a layer that is used outside any module. Raise `UsageError` if a loss uses one that is to learn."""
        for holder, name in member.holders:
            if (
                id(holder) in self.learning
                and name not in getattr(vars(holder).get("values"), "notes", NO_NOTES).frozen
            ):
                raise refusal(
                    f"the loss uses {named(holder)}, which gets no gradient there: expected its use in the model's "
                    f"__call__; return what the loss needs as one more output, or add the term by self.add_loss"
                )
        return member

    def _beside(self, layer: Layer) -> Member | None:
        others = [] if self.outline is None else self.outline.beside(self.conditions.beside)
        return next((other.members[id(layer)] for other in others if id(layer) in other.members), None)

    def is_training(self, layer: Layer) -> bool:
        """Return whether a layer computes as in a training step."""
        if not (self.call.training and self.conditions.resting):
            return self.call.training
        path = self.member(layer).layer.path
        return not any(f"{path}.".startswith(f"{resting}.") for resting in self.conditions.resting)

    def name(self) -> str:
        """Return the words for its module in a message."""
        return "the program" if self.outline is None else named(self.outline.root)

    def count(self, name: str) -> int:
        """Return how often this name has come before in this forward."""
        earlier = self.counts.get(name, 0)
        self.counts[name] = earlier + 1
        return earlier

    def are_inputs(self, arrays: list[Any]) -> bool:
        """Return whether the gradients of these resolved arrays serve only that of the network's input."""
        for x in arrays:
            if type(x) is Traced and not (x.tape is self.tape and x.place in self.inputs):
                return False
        return not self.call.recomputing

    # For its backward

    def with_own_tape(self) -> "Recording":
        """Return a copy whose backward leaves this recording as it is."""
        other = copy(self)
        other.tape = copy(self.tape)
        if other.tape is not None:
            other.tape.entries = list(other.tape.entries)
        other.is_kept = True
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
        self.tape.waiting, self.tape.is_spent = False, True
        return [None if place is None else backward.take(place) for place in self.inputs]

    # What a module's code asks for

    def values_of(self, layer: Layer) -> Mapping[str, Array]:
        """Return the parameters of a layer as traced arrays."""
        member = None if self.outline is None else self.outline.members.get(id(layer))
        stored = vars(layer if member is None else member.layer).get("values", UNBOUND)
        return TracedValues(stored, partial(self._parameter, layer)) if isinstance(stored, Mapping) else stored

    def _parameter(self, given: Layer, name: str) -> Array:
        """Return what the code gets for a parameter. Unless it is lent, a write into it is refused in training."""
        if (lend := self.conditions.lend) is not None:
            due, self._publish = self._publish, set()  # nothing computes here
            computed = plain(self._traced_parameter(given, name))
            lent, publish = lend(joined(self.member(given).layer.path, name), computed)
            self._publish = due if publish is None else due | {publish}
            return lent
        found = self._traced_parameter(given, name)
        if self.learning or (self.outline is not None and self.call.training):
            self.watched(found, given, name)
        return found

    def watched(self, traced: Traced, layer: Layer, name: str) -> Traced:
        """Return a `traced` parameter, and look at the end whether the code has written into it or into a view."""
        self._given.append((traced, traced.value, layer, name))
        return traced

    def _report_writes(self) -> None:
        for traced, value, layer, name in self._given:
            if traced.value is not value or type(traced.tape) is Overwritten:
                if self.conditions.lend is not None:
                    raise UsageError(
                        f"a write into a view of {layer.path} changes only a copy: expected one into the array that "
                        f'the Weight has as values[""], such as weight.values[""][0] = 0'
                    )
                raise UsageError(
                    f"a write into {joined(layer.path, name)} in a module or a loss would change only a copy: expected "
                    f"one into its .copy(); to change the weight, write in a callback, or in the step of a StepTrainer"
                )

    def _traced_parameter(self, given: Layer, name: str) -> Traced:
        if (known := self._read.get((id(given), name))) is not None:
            return alias(known)
        member = self.member(given)
        layer, tape = member.layer, self.tape
        if member.is_cut and any(one.name == name and one.cut is not None for one in layer.parameters()):
            raise refusal(
                f"tensor: the code of {self.name()} reads {layer.path}.{name}, which ranks share: expected only calls "
                f"of its layer; or use a mesh without tensor"
            )
        with Paused():
            like_parameter((layer, name))
            with self.exchanges.entered(member, -1):
                # The memory of a sharded parameter serves another one before the backward.
                value = copied(layer.values[name]) if self.exchanges.is_sharded(member) else tracked(layer.values[name])
            learns = member.is_own and name not in notes_on(layer).frozen
        if tape is None or not learns:
            return constant(value)
        self.uses.append((len(tape.entries), [(layer, name)]))
        (known,) = record_step(tape, (), [value], lambda gradients, sink: sink.add(layer, name, gradients[0]) or ())
        self._read[id(given), name] = known
        return alias(known)

    def mask(self) -> Array | None:
        """Return the padding mask of the positions that this rank has."""
        mask, positions = self.call.mask, self.call.positions
        if (masks := MASKS.get()) is not None:
            masks.is_read = True
        return None if mask is None else constant(mask if positions is None else positions.take(mask))

    def random_numbers(self, module: Layer) -> RandomNumbers:
        """Return the random numbers of a module."""
        if self.outline is None:  # called by itself, as to draw samples: no call may repeat the numbers of another
            return RandomNumbers(self.call, partial(_next_draw, module), self.like)
        path = self.member(module).layer.path
        return RandomNumbers(
            self.call, lambda: f"{path} draw {self.count(f'{path} draw')}", self.like, self.graph_rows, self.field
        )

    def add_loss(self, module: Layer, name: str, term: Any) -> None:
        """Do the work of `Module.add_loss`. The terms of a network beside this one belong to another loss."""
        if self.outline is None or (id(module) not in self.outline.members and self._beside(module) is not None):
            return
        term = resolved(as_operand(term))
        if self.call.positions is not None:
            raise refusal(
                f"sequence: add_loss({name!r}) of {named(self.member(module).layer)} sees only a part of each sample, "
                f"expected a mesh without sequence"
            )
        if term.shape != (self.rows,) or term.dtype.kind == "c":
            for_one = "leave out the sum or mean over them; for a term of the weights alone, add np.zeros(len(x))"
            raise refusal(
                f"add_loss({name!r}): found {term.dtype} of shape {term.shape}, expected a real number for each of the "
                f"{self.rows} samples; {'sum over the other axes' if term.shape else for_one}"
            )
        numbers = plain(term)
        if self.conditions.log is not None and not self.call.recomputing:
            with_effects(self.conditions.log, name, numbers.astype(np.float64).sum() if self.rows else 0.0)
        if self.tape in tapes_in([term]) and self.rows and self.call.sample_weight:
            assert self.tape is not None
            dy = namespace(numbers).full(term.shape, self.call.sample_weight, wide_type(term.dtype))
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

    def __setitem__(self, name: str, value: Array) -> None:
        self[name][...] = value

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _next_draw(module: Layer) -> str:
    number = vars(module)["_draws_outside"] = vars(module).get("_draws_outside", -1) + 1
    return f"{module.path} draw {number}"


def present_recording() -> Recording:
    """Return the recording that runs now. Outside a forward it is one for inference."""
    return RECORDING.get() or Recording(None, INFERENCE, Conditions(), None)


@contextmanager
def in_a_loss(learning: Collection[int]) -> Iterator[None]:
    """Refuse the layers at these addresses while this lasts: the tape of a loss does not reach their parameters."""
    recording = Recording(None, INFERENCE, Conditions(), None)
    recording.learning = learning
    with set_to(RECORDING, recording):
        yield
        recording._report_writes()


def check_thread(layer: Layer) -> None:
    """Raise `UsageError` if a layer that is used outside any recording belongs to a forward in another thread."""
    for outline, thread in list(_RUNNING.values()):
        member = outline.members.get(id(layer))
        if member is not None and member.holders and thread != get_ident():
            raise refusal(
                f"{named(member.layer)} is used in another thread than the forward of its module, where it cannot "
                f"learn: expected its use in __call__ itself"
            )


def like_parameter(holder: Holder) -> Array:
    """Return an array with the device and the type of a parameter, which may itself be sharded."""
    layer, name = holder
    arrays = layer.gradients or vars(layer).get("values", UNBOUND)  # weights in files have no gradients yet
    if name not in arrays:
        raise refusal(
            f"{named(layer)} has no weights, expected a model of a Trainer, of mpitrain.load or of nn.init_weights"
        )
    return arrays[name]


def _blank_of(x: Any) -> tuple[Any, ...] | None:
    """Return the shape, the type and the array module of an array of floats; None for anything else."""
    return (x.shape, x.dtype, namespace(x)) if is_array(x) and is_inexact(x.dtype) else None
