"""The backward of a module: where the gradients of its parameters go, and when each unit is reported.

A module may call its layers in any order, many times or never, and differently on each rank. But all ranks must send
the same buckets. So the units are reported in their declared order:

    declared, last first     d    c    b    a         c was never called: its gradient is zero
    the tape, from its end   d    a    b    a         a is early, and is called twice
    reported                 d c       b    a

A unit is complete once the backward has passed its first use. If layers communicate, the ranks also agree on which of
those each unit follows, since all must start their collectives in one order.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import repeat
from operator import is_
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.base.process.capturing import tracked, with_effects
from mpitrain.nn.captured import for_capture
from mpitrain.nn.container import SPENT, joined, own_lists
from mpitrain.nn.layer import Finished, Later, Layer
from mpitrain.nn.modules.outline import Holder, Member, Outline
from mpitrain.nn.modules.recording import Recording
from mpitrain.nn.notes import notes_on
from mpitrain.ops.cast import add
from mpitrain.ops.tape.primitive import copied, zeros
from mpitrain.ops.tape.traced import flattened

Gradients = dict[int, Array]
"""Gradients of parameters by the address of their arrays, which tied parameters have in common."""

REACHED = "."
"""In `Conditions.missed`, the key of the parameters that some module has reached, though one within it has not."""


class Learning:
    """The gradients that the layers of an `outline` have, as they are bound now. One serves many steps.

    Attributes:
        units: The name and the gradients of each unit that learns, in the order of the reports.
        names: Those of the parameters in the whole network; of a tied one, each name.
        fresh: The gradients that a backward overwrites, since no later layer outside shares them.
        binding: What the layers are bound to. It is held, so that no other mapping gets one of its addresses.
    """

    def __init__(self, outline: Outline, binding: list[Any]):
        self.binding = binding
        self.units = [(unit, own) for unit, holders in outline.units if (own := _learning(holders))]
        holders = [(layer, name) for layer, name in outline.whole.holders if name not in notes_on(layer).frozen]
        self._named = [(joined(layer.path, name), id(layer.gradients[name])) for layer, name in holders]
        self.names = frozenset(name for name, _ in self._named)
        self._last_names: tuple[frozenset[int], frozenset[str]] = frozenset(), frozenset()
        self.fresh = frozenset(_learning([holder for holder in outline.whole.holders if not _is_shared(holder)]))
        self._members: dict[int, tuple[Gradients, bool]] = {}

    @classmethod
    def of(cls, outline: Outline) -> "Learning":
        """Return the last one of this outline, unless its layers have been bound again since."""
        binding = [arrays for layer in outline.holding for arrays in (layer.gradients, vars(layer).get("values"))]
        if outline.learning is None or not all(map(is_, binding, outline.learning.binding)):
            outline.learning = cls(outline, binding)
        return outline.learning

    def names_of(self, gradients: frozenset[int]) -> frozenset[str]:
        """Return the `names` of the parameters whose gradients have these addresses."""
        if gradients != self._last_names[0]:
            self._last_names = gradients, frozenset(name for name, key in self._named if key in gradients)
        return self._last_names[1]

    def within(self, member: Member) -> tuple[Gradients, bool]:
        """Return the gradients of a layer, and whether it shares one of them with a later layer."""
        holders = member.holders  # which live as long as the outline, unlike a member whose layer was adapted
        if (found := self._members.get(id(holders))) is None:
            found = self._members[id(holders)] = _learning(holders), any(map(_is_shared, holders))
        return found


def run_backward(
    recording: Recording | None,
    gradients: list[Any],
    accumulate: bool = False,
    finished: Finished | None = None,
    input_gradient: bool = True,
    later: Later | None = None,
    weights: bool = True,
) -> Any:
    """Go back through a `recording` from the one item of `gradients`, and return the gradient of its input.

    The gradients of the parameters are written only if `weights` is set. The other arguments
    are those of `Layer.backward`.
    """
    if recording is None or recording.tape is None or recording.outline is None or not recording.tape.waiting:
        raise ValueError(f"the module has no tape: {SPENT}")
    recording.outline.entries = len(recording.tape.entries)
    learning, root = Learning.of(recording.outline), recording.outline.root.path
    sink = ParameterGradients(learning, recording.is_kept, accumulate, later, input_gradient, weights)
    units, bucket_of = learning.units if weights else [], recording.conditions.bucket_of
    places = _places_of_reports(recording, [own for _, own in units])
    backward = recording.begin_backward(sink, flattened(gradients.pop())[0])
    buckets = [] if bucket_of is None else [bucket_of(joined(root, unit)) for unit, _ in units]
    sink.buckets = {key: bucket for (_, own), bucket in zip(units, buckets, strict=False) for key in own}
    for number, ((unit, own), place) in enumerate(zip(units, places, strict=True)):
        if buckets:
            sink.bucket = next((bucket for bucket in buckets[number:] if bucket is not None), None)
        backward.run_to(place)
        sink.finish(own, None if finished is None else partial(finished, unit))
    backward.run_to()
    found = recording.end_backward(backward)
    if weights and (missed := recording.conditions.missed) is not None:
        is_empty = recording.call.samples is not None and not len(recording.call.samples)
        found_by = (frozenset(() if is_empty else some) for some in (sink.reached, sink.reached | sink.handed_on))
        reached, perhaps = map(learning.names_of, found_by)
        with_effects(partial(_note_missed, missed, root, learning.names - perhaps, reached))
    if not input_gradient:
        return None
    return recording.nested_inputs(map(_whole, found, recording.blanks))


def _whole(dx: Array | None, blank: tuple[Any, ...] | None) -> Array | None:
    """Return the gradient of an input as layers take it: without gaps, and zero if nothing depends on the input."""
    if dx is None:
        return None if blank is None else zeros(*blank)
    return dx if dx.flags.c_contiguous else copied(dx)


def _learning(holders: Sequence[Holder]) -> Gradients:
    """Return the gradients of those parameters that are not frozen."""
    arrays = (layer.gradients[name] for layer, name in holders if name not in notes_on(layer).frozen)
    return {id(array): array for array in arrays}


def _note_missed(missed: dict[str, set[str]], root: str, names: frozenset[str], reached: frozenset[str]) -> None:
    """Take note that a backward of the module at the path `root` has missed some parameters, and `reached` others."""
    missed.setdefault(root, set(names)).intersection_update(names)
    missed.setdefault(REACHED, set()).update(reached)


def _is_shared(holder: Holder) -> bool:
    return holder[1] in notes_on(holder[0]).shared


def _places_of_reports(recording: Recording, units: list[Gradients]) -> list[int]:
    """Return for each unit the place on the tape back to which the backward goes before it is reported."""
    assert recording.tape is not None
    first_uses = {id(layer.gradients[name]): at for at, holders in reversed(recording.uses) for layer, name in holders}
    # Ranks do not compare the collectives that a module's code calls itself. So no bucket starts between those.
    latest = min(recording.tape.collectives, default=len(recording.tape.entries))
    places = [min(latest, *map(first_uses.get, own, repeat(latest))) for own in units]
    if (lockstep := recording.exchanges.lockstep) is not None and units:
        exchanges = recording.exchanges.places
        after = lockstep.highest([len(exchanges) - bisect_left(exchanges, at) for at in places])
        places = [min(at, exchanges[-count]) if count else at for at, count in zip(places, after, strict=True)]
    return places


class ParameterGradients:
    """The sink of a module's backward: it writes the gradients of the parameters, in whatever order they come.

    The first to come overwrites, unless the backward accumulates or a later layer shares the parameter. A gradient
    whose memory cannot be written yet is summed in a spare array, until its unit is finished.

    Attributes:
        buckets: The bucket of each gradient, if only one has memory at a time; else None for each.
        bucket: The one that has memory now.
        reached: The gradients that have got a part.
        handed_on: Those of layers that have a module in them, which alone knows what it has reached.
    """

    def __init__(
        self, learning: Learning, keep: bool, accumulate: bool, later: Later | None, input_gradient: bool, weights: bool
    ):
        self.input_gradient, self._later, self._weights = input_gradient, later, weights
        self._learning, self._keep = learning, keep
        self.buckets: dict[int, int | None] = {}
        self.bucket: int | None = None
        self.reached: set[int] = set()
        self.handed_on: set[int] = set()
        self._unwritten = set() if accumulate else set(learning.fresh)
        self._spare: Gradients = {}

    def through(self, member: Member, contexts: list[Any], dy: Any, learns: bool, input_gradient: bool) -> Any:
        """Run the backward of a layer, and return the gradient of its input if that is wanted.

        Its context is taken out of `contexts`, so that the layer alone holds it.
        """
        layer, contexts = for_capture(member.layer), own_lists(contexts) if self._keep else contexts
        if not (learns and self._weights):
            return layer.backward_input(*layer.prepare_backward(contexts.pop(), dy)) if input_gradient else None
        own, shares = self._learning.within(member)
        (self.handed_on if member.adds_terms else self.reached).update(own)
        if self._later is None and not (shares or self.buckets):  # the usual case, in few steps
            if self._unwritten.isdisjoint(own):
                return layer.backward(contexts.pop(), dy, True, None, input_gradient)
            if self._unwritten.issuperset(own):
                self._unwritten.difference_update(own)
                return layer.backward(contexts.pop(), dy, False, None, input_gradient)
        is_prompt = self._later is not None and not member.knows_later
        spare = {key: self._spare_for(array) for key, array in own.items() if is_prompt or self._is_early(key)}
        overwrites = not (spare or shares) and own.keys() <= self._unwritten
        for key in own.keys() & self._unwritten - spare.keys():
            self._unwritten.remove(key)
            if not overwrites:
                self._in_turn(partial(tracked(own[key]).fill, 0))
        put_off: Later = []
        options = {} if self._later is None or is_prompt else {"later": put_off}
        with _redirected(member.holders, spare) if spare else nullcontext():
            dx = layer.backward(contexts.pop(), dy, not overwrites, None, input_gradient, **options)
        if put_off:
            self._in_turn(partial(_compute_all, put_off, member.holders, spare))
        return dx

    def add(self, layer: Layer, name: str, part: Array) -> None:
        """Take a part of the gradient of a parameter that a module's code has read itself."""
        if not self._weights:
            return
        gradient = layer.gradients[name]
        self.reached.add(id(gradient))
        if self._is_early(id(gradient)):
            gradient = self._spare_for(gradient)
        self._write(gradient, part)

    def finish(self, own: Gradients, report: Callable[[], None] | None) -> None:
        """Complete the gradients of a unit, and `report` it."""
        for key, gradient in own.items():
            if key in self._spare:
                self._write(gradient, self._spare.pop(key))
            elif key in self._unwritten:
                self._unwritten.remove(key)
                self._in_turn(partial(tracked(gradient).fill, 0))
        if report is not None:
            self._in_turn(report)

    def _write(self, gradient: Array, part: Array) -> None:
        if id(gradient) in self._unwritten:
            self._unwritten.remove(id(gradient))
            self._in_turn(partial(tracked(gradient).__setitem__, ..., part))
        else:
            self._in_turn(partial(add, tracked(gradient), part, tracked(gradient)))

    def _is_early(self, key: int) -> bool:
        return self.buckets.get(key) not in (None, self.bucket)

    def _spare_for(self, gradient: Array) -> Array:
        if id(gradient) not in self._spare:
            self._spare[id(gradient)] = zeros(gradient.shape, gradient.dtype, namespace(gradient))
        return self._spare[id(gradient)]

    def _in_turn(self, write: Callable[[], Any]) -> None:
        """Touch the memory of gradients now; or after all that was put off before."""
        if self._later is None:
            write()
        else:
            self._later.append(write)


def _compute_all(put_off: Later, holders: Sequence[Holder], spare: Gradients) -> None:
    with _redirected(holders, spare):
        for compute in put_off:
            compute()


@contextmanager
def _redirected(holders: Sequence[Holder], spare: Gradients) -> Iterator[None]:
    """Let these layers write some gradients into `spare` arrays, while this lasts."""
    bound = {id(layer): (layer, layer.gradients) for layer, _ in holders if spare}.values()
    for layer, gradients in bound:
        layer.gradients = {name: spare.get(id(array), array) for name, array in gradients.items()}
    try:
        yield
    finally:
        for layer, gradients in bound:
            layer.gradients = gradients
