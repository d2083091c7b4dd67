"""Find the call in which the first NaN or inf of a rank's passes arises, among those that do harm.

Many do none: a mask of -inf ends in a softmax, and np.where drops the logarithm of 0. So each array that is not finite
carries its `Source` from call to call. A source counts once it reaches the loss, a gradient, or another stage. Where
two meet, a -inf that no arithmetic has made is taken for a mask, and yields to the other.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from weakref import ref

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.graph import Graph, row_counts
from mpitrain.base.process.ownership import is_ours, package_of
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import notes_on
from mpitrain.nn.observer import CodeSite, Observed, PassObserver, float_arrays
from mpitrain.ops.cast import is_half
from mpitrain.ops.tape.refusals import is_users
from mpitrain.ops.tape.traced import Traced, flattened

HUGE = 1e9
"""A number of the data above this size may be the cause of an overflow, as a fill value such as 9.97e36 is."""


class DataPlace(NamedTuple):
    """A `number` in the "inputs" or "targets" of a `sample`; its `column` is the place on the last axis."""

    role: str
    sample: int | None
    column: int | None
    columns: int
    number: float


@dataclass(eq=False)
class Source:
    """Where numbers that are not finite have begun.

    Attributes:
        order: By this, the sources of all ranks are sorted into the order of the step.
        kind: "NaN" or "inf".
        where: The pass of a layer, or the loss. Empty for data, and for what another rank has sent.
        site: The user's line, if that is known.
        sample: The first sample that it concerns, unless it concerns all.
        data: The number in the batch that it comes from; or, after an overflow, a huge one.
        overflows: Whether the numbers were too large, rather than outside of a function's domain.
        stored: The name of a weight or a buffer of the layer that is not finite.
        is_mask: Whether it is an inf that no arithmetic has made.
        cells: Of a source in the data: the array, and which of its cells have stayed not finite so far.
        rival: What arithmetic has made in a call whose inputs had this source. It counts if that is filled in later.
    """

    order: tuple[int, ...]
    kind: str
    where: str = ""
    site: CodeSite | None = None
    sample: int | None = None
    data: DataPlace | None = None
    overflows: bool = False
    stored: str = ""
    is_mask: bool = False
    cells: tuple[np.ndarray, np.ndarray] | None = None
    rival: "Source | None" = None


@dataclass
class _Microbatch:
    """What is known of one microbatch in one part of the model."""

    number: int
    place: int
    samples: dict[int, np.ndarray]  # the sample of each row, for arrays of so many rows
    huge: list[DataPlace] = field(default_factory=list)


@dataclass
class _Note:
    """What is known of a call while it runs."""

    microbatch: _Microbatch
    inherited: Source | None
    began: int  # by the count of all beginnings and ends of calls
    error: tuple[str, CodeSite | None] | None = None  # the first that NumPy has reported


class NanSearch(PassObserver):
    """Observes the passes of a rank that has these `parts` of a model, at these `places` from 0 to `last`."""

    def __init__(self, parts: Sequence[Layer], places: Sequence[int], last: int):
        super().__init__()
        self._places = dict(zip(map(id, parts), places, strict=True))
        self._last_place = last
        self._forwards_of = dict.fromkeys(places, 0)
        self._microbatch = _Microbatch(0, 0, {})
        self._sources: dict[int, tuple[Any, Source]] = {}  # by the address of an array, with a weak reference to it
        self._spreading: dict[Source, int] = {}  # since no call has made them finite; with when each was last passed on
        self._harmful: list[Source] = []
        self.has_wrong_gradient = False
        self._calls = 0
        self._position = [0, 0, 0]  # in the outermost call: 1 for a backward; the layers and operations that have ended

    @contextmanager
    def observing(self) -> Iterator[None]:
        with np.errstate(divide="log", over="log", invalid="log", under="ignore", call=self), super().observing():
            yield

    def write(self, message: str) -> None:
        """Take NumPy's report of an error in arithmetic, which shows the line in a layer without a tape."""
        if self.current is not None and (note := self.current.note) is not None and note.error is None:
            caller = sys._getframe(1)
            while caller.f_back is not None and package_of(caller) == "numpy":
                caller = caller.f_back
            note.error = message, CodeSite.of(caller) if is_users(caller) else None

    def result(self) -> Source | None:
        """Return the first source on this rank that has done harm, or else the last that was seen."""
        own = [one for one in self._harmful if one.where or one.data]
        if self._harmful or (latest := self._latest) is None:
            first = min(own, key=lambda one: (one.is_mask, one.order), default=None)
            return replace(first, order=(3, *first.order[1:])) if first and first.is_mask else first
        return replace(latest, order=(2, *latest.order[1:]))

    @property
    def _latest(self) -> Source | None:
        return next(reversed(self._spreading), None)

    def note_gradient(self, unit: str, gradient: Array) -> None:
        """Look at the complete gradient of a unit's parameters."""
        self.has_wrong_gradient = self.has_wrong_gradient or not _is_finite(gradient)
        if self.has_wrong_gradient and not self._harmful:
            own = Source(self._order(), _kind([gradient]), f"the backward of {unit}", overflows=True)
            self._harmful.append(self._latest or own)

    # The calls

    def enter(self, observed: Observed) -> None:
        self._calls += 1
        is_outermost = observed.outer is None
        if is_outermost and observed.method != "loss":
            self._begin_pass(observed)
        inputs = observed.inputs[0] if observed.method == "loss" else observed.inputs
        wrong = [one for one in float_arrays(inputs) if not _is_finite(one)]
        source = self._likeliest(wrong)
        if is_outermost and observed.method == "forward" and self._microbatch.place == 0:
            source = self._source_in_data("inputs", inputs)
        elif observed.method == "loss":
            self._position[1] += 1
            source = source or self._source_in_data("targets", observed.inputs[1])
        if wrong and source is None:
            source = self._guessed_source(observed, wrong)
        observed.note = _Note(self._microbatch, source, self._calls)
        if source is not None:
            self._pass_on(source, wrong)
            self._harmful += [source] * (observed.method == "add_loss" and bool(wrong))

    def _begin_pass(self, observed: Observed) -> None:
        self._position = [int(observed.back), 0, 0]
        if observed.back:
            self._microbatch = self._microbatch if observed.forward is None else observed.forward.note.microbatch
            return
        place = self._places.get(id(observed.layer), 0)
        self._forwards_of[place] += 1
        samples = np.asarray(() if observed.call is None or observed.call.samples is None else observed.call.samples)
        self._microbatch = _Microbatch(self._forwards_of[place], place, samples_by_rows(observed.inputs, samples))

    def _guessed_source(self, observed: Observed, wrong: list[Array]) -> Source | None:
        """Return the source of inputs that no observed call has returned."""
        if observed.outer is None and observed.method != "loss":
            return Source(self._order(), _kind(wrong), is_mask=all(map(_has_only_minus_inf, wrong)))  # on another rank
        if observed.method == "add_loss":  # which returns nothing, so a constant is blamed now
            name = next((one for one in observed.inputs if isinstance(one, str)), "")
            return self._latest or Source(self._order(), _kind(wrong), f"the term {name} of {observed.where}")
        traced = float_arrays([one for one in flattened(observed.inputs)[0] if type(one) is Traced])
        if observed.method or observed.back or any(one is other for one in wrong for other in traced):
            return self._latest  # through a sum or a copy between two calls
        return observed.outer.note.inherited if observed.outer else None  # a constant, for which this call answers

    def leave(self, observed: Observed, results: Any) -> None:
        self._calls += 1
        self._position[1 if observed.method else 2] += 1
        if observed.method == "loss":
            results = np.array(float(results.loss_sum)), results.gradient
        elif observed.method == "backward_weights" and (layer := observed.layer) is not None:
            results = [array for name, array in layer.gradients.items() if name not in notes_on(layer).frozen]
        note: _Note = observed.note
        arrays = float_arrays(results)
        if not (wrong := [one for one in arrays if not _is_finite(one)]):
            if arrays:  # else its inputs may have gone into the gradient of a weight
                self._spreading = {one: at for one, at in self._spreading.items() if at < note.began}
            return
        inner = self._latest if self._latest is not None and self._spreading[self._latest] > note.began else None
        earlier = observed.forward and observed.forward.note.inherited
        source = inner or note.inherited or earlier or self._new_source(observed, wrong)
        source = (self._likeliest(wrong) or source) if inner else source
        if note.inherited is not None and source is note.inherited:
            source = self._after_call(source, observed, wrong)
        if source.site is None and source is not note.inherited and source is not earlier:
            source.site = observed.site
        is_weights = observed.method == "backward_weights"
        self._pass_on(source, [] if is_weights else wrong)
        leaves_stage = observed.outer is None and (observed.back or self._microbatch.place < self._last_place)
        if is_weights or leaves_stage or observed.method == "loss":
            self._harmful.append(source)

    def _likeliest(self, wrong: list[Array]) -> Source | None:
        """Return the first source of some arrays that is no mask; else the first."""
        return min(filter(None, map(self._source_of, wrong)), key=lambda one: one.is_mask, default=None)

    def _after_call(self, source: Source, observed: Observed, wrong: list[Array]) -> Source:
        """Return the source of a call's `wrong` results, given that its inputs had this one, which may be harmless."""
        if source.cells is None or source.data is None:
            return source
        (array, cells), rival, result = source.cells, source.rival, wrong[0]
        if len(wrong) > 1 or result.shape[:1] != cells.shape[:1]:
            return source
        is_wrong = to_host(~namespace(result).isfinite(result))
        if is_wrong.shape != cells.shape:
            is_wrong = is_wrong.reshape(len(cells), -1).any(axis=1).reshape(-1, *[1] * (cells.ndim - 1))
        is_alike = result.shape == cells.shape
        if observed.note.error or (is_alike and observed.is_elementwise and _spoils_finite_numbers(observed, result)):
            made = namespace(result).where(namespace(result).asarray(cells), 0, result) if is_alike else result
            rival = self._new_source(observed, [made])
        if not (left := cells & is_wrong).any():
            return rival or source
        if rival is source.rival and np.array_equal(left, cells):
            return source
        return replace(self._source_at(source.data.role, array, left), order=source.order, rival=rival)

    def _new_source(self, observed: Observed, wrong: list[Array]) -> Source:
        message, site = observed.note.error or ("", None)
        kind, layer = _kind(wrong), observed.layer
        source = Source(self._order(), kind, observed.where, site or observed.site)
        if message and source.site is not None:
            source.overflows = "overflow" in message
        else:  # our layers and losses fail in no other way; and a device reports nothing
            is_built_in = layer is None or is_ours(type(layer))
            source.overflows = kind == "inf" or (is_built_in and source.site is None)
        if observed.method and layer is not None:
            source.stored = _wrong_array_of(layer)
        # NumPy reports a -inf that arithmetic makes. A device does not: there the call must have been given one.
        is_given = not message if isinstance(wrong[0], np.ndarray) else _holds_minus_inf(observed.inputs)
        source.is_mask = is_given and all(map(_has_only_minus_inf, wrong))
        self._learn_sample(source, wrong)
        huge, samples = self._microbatch.huge, max(self._microbatch.samples.values(), key=len, default=())
        if source.overflows and not are_usual(len({one.sample for one in huge}), len(np.unique(samples))):
            source.data = next((one for one in huge if source.sample in (None, one.sample)), None)
        return source

    def _order(self) -> tuple[int, ...]:
        back, layers, operations = self._position
        return back, self._microbatch.number, self._microbatch.place * (-1 if back else 1), layers, operations

    def _source_of(self, array: Array) -> Source | None:
        reference, source = self._sources.get(id(array), (None, None))
        return source if reference is not None and reference() is array else None

    def _pass_on(self, source: Source, arrays: list[Array]) -> None:
        """Take note that some arrays are not finite because of a `source`."""
        self._spreading.pop(source, None)
        self._spreading[source] = self._calls
        for array in arrays:
            with suppress(TypeError):  # a single number of NumPy
                self._sources[id(array)] = ref(array), source
        self._learn_sample(source, arrays)

    def _learn_sample(self, source: Source, arrays: list[Array]) -> None:
        """Give a source the first sample whose rows of some arrays are not finite, unless that holds for all."""
        for array in arrays:
            samples = self._microbatch.samples.get(len(array) if array.ndim else -1)
            if source.sample is None and samples is not None:
                rows = to_host(~namespace(array).isfinite(array).reshape(len(array), -1).all(axis=1))
                if len(concerned := np.unique(samples[rows])) < max(2, len(np.unique(samples))):
                    source.sample = int(concerned[0])

    def _source_in_data(self, role: str, nested: Any) -> Source | None:
        """Return a number of a batch's inputs or targets that is not finite. Take note of huge ones."""
        self._microbatch.huge += huge_numbers(role, nested, self._microbatch.samples)
        wrong = (to_host(array) for array in float_arrays(nested) if not _is_finite(array))
        return next((self._source_at(role, array.copy(), ~np.isfinite(array)) for array in wrong), None)

    def _source_at(self, role: str, array: np.ndarray, cells: np.ndarray) -> Source:
        """Return the source for the first of some `cells` of an array of the batch."""
        place = _place_of(role, array, np.unravel_index(cells.argmax(), cells.shape), self._microbatch.samples)
        kind = _kind([np.array(place.number)])
        return Source(
            self._order(), kind, sample=place.sample, data=place, cells=(array, cells) if cells.ndim else None
        )


def samples_by_rows(inputs: Any, samples: np.ndarray) -> dict[int, np.ndarray]:
    """Return the sample of each row of a batch's arrays, by their numbers of rows: graphs have nodes and edges, too."""
    graphs = (one for one in flattened(inputs)[0] if isinstance(one, Graph) and len(one) == len(samples))
    rows = [np.repeat(samples, counts) for graph in graphs for counts in row_counts(graph).values()]
    return {len(one): one for one in (*reversed(rows), samples)}


def huge_numbers(role: str, nested: Any, by_rows: Mapping[int, np.ndarray]) -> Iterator[DataPlace]:
    """Yield the largest finite number in each row of a batch's arrays, if it is `HUGE`."""
    for array in (to_host(one) for one in float_arrays(nested) if one.size and one.ndim):
        sizes = np.nan_to_num(np.abs(array.astype(np.float32) if is_half(array.dtype) else array), posinf=0)
        for row in np.flatnonzero(sizes.reshape(len(sizes), -1).max(axis=1) > HUGE):
            yield _place_of(role, array, (row, *np.unravel_index(sizes[row].argmax(), sizes.shape[1:])), by_rows)


def are_usual(concerned: int, samples: int) -> bool:
    """Return whether so many samples have huge numbers that these are meant, as time stamps are."""
    return concerned > 1 and 2 * concerned > samples


def _place_of(role: str, array: np.ndarray, index: tuple[Any, ...], by_rows: Mapping[int, np.ndarray]) -> DataPlace:
    samples = by_rows.get(len(array) if index else -1)
    sample = None if samples is None else int(samples[index[0]])
    column = int(index[-1]) if len(index) > 1 else None
    return DataPlace(role, sample, column, array.shape[-1] if index else 0, float(np.real(array[index])))


def _has_only_minus_inf(array: Array) -> bool:
    """Return whether all numbers of an array that are not finite are -inf."""
    return not bool((namespace(array).isnan(array) | (array == math.inf)).any())


def _spoils_finite_numbers(observed: Observed, result: Array) -> bool:
    """Return whether an elementwise call has a result that is not finite in a place where all its inputs were."""
    is_new = ~to_host(namespace(result).isfinite(result))
    for given in float_arrays(observed.inputs):
        with suppress(ValueError):  # a slab beside a whole field
            is_new &= to_host(namespace(given).isfinite(given))
    return bool(is_new.any())


def _holds_minus_inf(nested: Any) -> bool:
    """Return whether some numbers or arrays have a -inf."""
    numbers = [one for one in flattened(nested)[0] if isinstance(one, float | np.floating)]
    return -math.inf in numbers or any(bool((one == -math.inf).any()) for one in float_arrays(nested))


def _is_finite(array: Array) -> bool:
    return bool(namespace(array).isfinite(array).all())


def _kind(arrays: Sequence[Array]) -> str:
    """Return "inf" if some arrays have that, from which NaN soon follows; else "NaN"."""
    return "inf" if any(bool(namespace(one).isinf(one).any()) for one in arrays) else "NaN"


def _wrong_array_of(layer: Layer) -> str:
    """Return the name of a layer's parameter or buffer that is not finite; "" if there is none."""
    with suppress(UsageError):  # its parameters are sharded, and not here now
        for name, array in {**vars(layer).get("values", {}), **layer.running}.items():
            if not all(map(_is_finite, float_arrays(array))):
                return f"{layer.path}.{name}".strip(".")
    return ""
