"""What one rank passes to a collective of MPI, in the words of our engines.

A description holds what all ranks know alike, from which they choose; `bind` then makes the arrays, and says what to
copy before and after.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.communicator.arguments import Simple, in_place, simple, vector
from mpitrain.engines.communicator.memory import Region
from mpitrain.engines.communicator.operations import Combination, combination
from mpitrain.engines.formulas import index
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.reductions import Action, may_saturate


class Member(NamedTuple):
    """Who calls, and on which communicator, as mpi4py's own class."""

    rank: int
    size: int
    comm: MPI.Intracomm


class Bound(NamedTuple):
    """The arrays of a world's call, and what to do before and after it."""

    buffer: np.ndarray | None
    received: np.ndarray | None = None
    before: Sequence[Action] = ()
    after: Sequence[Action] = ()


@dataclass(slots=True)
class Description:
    """A call.

    `nbytes`: the size of the whole, alike on all ranks; None where blocks differ and no rank, or the root alone, knows
    them all. `counts` are the blocks that this rank knows: of all ranks, or None. `library`: whether the MPI library
    can do it too.

    `regions` are the call's input and output, which begin at the bytes `starts` of the whole; one may be `overwritten`
    by the other, out of place. `exchanged`: the bytes that this rank gives to each rank and wants from each, where
    `nbytes` is None. It is `repeatable` if it follows from its arguments and the sizes of its buffers.
    """

    collective: str
    nbytes: int | None
    bind: Callable[[], Bound]
    root: int = 0
    counts: list[int] | None = None
    received_counts: list[int] | None = None
    combination: Combination | None = None
    library: bool = True
    regions: tuple[Region | None, Region | None] = None, None
    starts: tuple[int, int] = 0, 0
    overwritten: bool = False
    exchanged: tuple[list[int], list[int]] | None = None
    repeatable: bool = True

    @property
    def element(self) -> str | None:
        """The type of numbers that are moved as bytes; None for no data, bytes and mixed types: they match any."""
        region = self.regions[1] or self.regions[0]
        if region is None or not region.nbytes or self.combination is not None:
            return None
        dtype = region.form.made_of if region.form.dtype is None else region.form.dtype
        return dtype.name if dtype is not None and dtype.kind in "iufc" and dtype.itemsize > 1 else None

    @property
    def commutative(self) -> bool:
        return self.combination is None or self.combination.commutative


Describe = Callable[..., Description]
"""Called with a `Member` and the arguments of mpi4py's method."""


def barrier(place: Member) -> Description:
    return Description("barrier", 0, lambda: Bound(None))


def bcast(place: Member, buf: Any, root: int = 0) -> Description:
    root = checked_root(place, root)
    written = place.rank != root
    region = simple(buf, written).region()

    def bind() -> Bound:
        array, before, after = region.worked(not written, written, writeable=True)
        return Bound(array, None, before, after)

    return Description("bcast", region.nbytes, bind, root, library=_both(region), regions=(region, region))


def checked_root(place: Member, root: int) -> int:
    """Return the root as Python's integer; an error of MPI's if there is no such rank."""
    if not 0 <= index(root) < place.size:
        raise MPI.Exception(MPI.ERR_ROOT)
    return index(root)


# `unequal`: blocks may differ in length, as in MPI's v-forms.


def gather(place: Member, sendbuf: Any, recvbuf: Any, root: int = 0, *, unequal: bool = False) -> Description:
    root = checked_root(place, root)
    whole = _blocks(recvbuf, True, place, unequal) if place.rank == root else None
    own = None if whole is not None and in_place(sendbuf) else simple(sendbuf, False).region()
    mine = _own_bytes(own, whole, place)

    def bind() -> Bound:
        if whole is None or own is None:
            array, before, after = (own or whole).worked(True, whole is not None)  # type: ignore[union-attr]
            return (
                Bound(array, None, before, after)
                if whole is None
                else Bound(_own(array, whole, place), array, before, after)
            )
        block, target = own.worked(True, False), whole.worked(False, True)
        return Bound(block.array, target.array, [*block.before, *target.before], target.after)

    known = whole.sizes if unequal and whole is not None else None
    return Description(
        "gather", None if unequal else mine * place.size, bind, root, known, library=_both(own, whole),
        regions=(own or (whole and whole.block(root)), whole),
        exchanged=_with_root(place, root, mine, known) if unequal else None,
    )  # fmt: skip


def scatter(place: Member, sendbuf: Any, recvbuf: Any, root: int = 0, *, unequal: bool = False) -> Description:
    root = checked_root(place, root)
    whole = _blocks(sendbuf, False, place, unequal) if place.rank == root else None
    own = None if whole is not None and in_place(recvbuf) else simple(recvbuf, True).region()
    mine = _own_bytes(own, whole, place)

    def bind() -> Bound:
        block = None if own is None else own.worked(False, True)
        if whole is None:
            assert block is not None
            return Bound(None, block.array, block.before, block.after)
        given = whole.worked(True, False, writeable=block is None)
        if block is None:
            return Bound(given.array, _own(given.array, whole, place), given.before)
        return Bound(given.array, block.array, [*given.before, *block.before], block.after)

    known = whole.sizes if unequal and whole is not None else None
    return Description(
        "scatter", None if unequal else mine * place.size, bind, root, known, library=_both(own, whole),
        regions=(whole, own or (whole and whole.block(root))),
        exchanged=_with_root(place, root, mine, known)[::-1] if unequal else None,
    )  # fmt: skip


def _with_root(place: Member, root: int, mine: int, of_all: list[int] | None) -> tuple[list[int], list[int]]:
    """Return the bytes that this rank gives to each rank in a gather, and those that it gets."""
    return [mine if rank == root else 0 for rank in range(place.size)], of_all or [0] * place.size


def allgather(place: Member, sendbuf: Any, recvbuf: Any, *, unequal: bool = False) -> Description:
    whole = _blocks(recvbuf, True, place, unequal)
    own = None if in_place(sendbuf) else simple(sendbuf, False).region()
    _own_bytes(own, whole, place)

    def bind() -> Bound:
        array, before, after = whole.worked(own is None, True)
        if own is not None:
            block = own.worked(True, False)
            before = [*before, *block.before, partial(np.copyto, _own(array, whole, place), block.array)]
        return Bound(array, None, before, after)

    return Description(
        "allgather", whole.nbytes, bind, counts=whole.sizes, library=_both(own, whole), regions=(own or whole, whole),
        starts=(0 if own is None else sum(whole.sizes[: place.rank]), 0),
    )  # fmt: skip


def alltoall(place: Member, sendbuf: Any, recvbuf: Any, *, unequal: bool = False) -> Description:
    gotten = _blocks(recvbuf, True, place, unequal)
    given = None if in_place(sendbuf) else _blocks(sendbuf, False, place, unequal)
    sizes = gotten.sizes if given is None else given.sizes
    if sizes[place.rank] != gotten.sizes[place.rank]:
        raise MPI.Exception(MPI.ERR_TRUNCATE)

    def bind() -> Bound:
        target = gotten.worked(given is None, True)
        if given is None:
            copy = np.empty_like(target.array)
            return Bound(copy, target.array, [*target.before, partial(np.copyto, copy, target.array)], target.after)
        source = given.worked(True, False)
        return Bound(source.array, target.array, [*source.before, *target.before], target.after)

    call = Description("alltoall", gotten.nbytes, bind, library=_both(given, gotten), regions=(given or gotten, gotten))
    call.overwritten = given is None
    if unequal:
        call.nbytes, call.counts, call.received_counts, call.exchanged = (
            None,
            sizes,
            gotten.sizes,
            (sizes, gotten.sizes),
        )
    return call


def _blocks(spec: Any, written: bool, place: Member, unequal: bool) -> Region:
    """One piece a rank."""
    if unequal:
        return vector(spec, written, place.size)
    one = simple(spec, written, place.size)
    pieces = [(one.start + rank * one.count * one.form.extent, one.count) for rank in range(place.size)]
    return Region(one.memory, one.datatype, one.form, pieces)


def _own_bytes(own: Region | None, whole: Region | None, place: Member) -> int:
    """The size of this rank's block; a block that would not fit is refused."""
    if whole is None or own is None:
        return own.nbytes if own is not None else whole.sizes[place.rank]  # type: ignore[union-attr]
    if own.nbytes != whole.sizes[place.rank]:
        raise MPI.Exception(MPI.ERR_TRUNCATE)
    return own.nbytes


def _own(array: np.ndarray, whole: Region, place: Member) -> np.ndarray:
    """This rank's block in the bytes of all."""
    start = sum(whole.sizes[: place.rank])
    return array[start : start + whole.sizes[place.rank]]


def _both(*regions: Region | None) -> bool:
    """Whether the MPI library knows the types."""
    return all(region is None or region.datatype is not None for region in regions)


# The same for collectives that combine: out of place they copy what is sent to where the result will be.


def reduce(place: Member, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM, root: int = 0) -> Description:
    root = checked_root(place, root)
    if place.rank == root:
        return on_all("reduce", place, sendbuf, recvbuf, op, root=root)
    given = simple(sendbuf, False)
    combined = combination(op, given.datatype, given.form)

    def bind() -> Bound:
        array, before, _ = given.region().elements(combined.dtype, True, False, writeable=True)
        return Bound(array, None, before)

    return _description("reduce", given, given, bind, combined, root)


def reduce_scatter(
    place: Member, sendbuf: Any, recvbuf: Any, recvcounts: Any = None, op: MPI.Op = MPI.SUM
) -> Description:
    received, here = simple(recvbuf, True), in_place(sendbuf)
    given = received if here else simple(sendbuf, False)
    repeatable = isinstance(recvcounts, list | tuple | np.ndarray)
    if recvcounts is None and not here:
        recvcounts = place.comm.allgather(received.count)
    counts = [index(count) for count in recvcounts]
    if len(counts) != place.size:
        raise ValueError(f"expecting {place.size} items, got {len(counts)}")
    _check_types(given, received)
    if given.count != sum(counts):
        what = "receive" if here else "send"
        raise ValueError(f"mismatch in {what} count {given.count} and sum(counts) {sum(counts)}")
    if not here and received.count != counts[place.rank]:
        raise ValueError(f"mismatch in receive count {received.count} and counts[{place.rank}] {counts[place.rank]}")
    return replace(_reduce_scatter(place, given, received, counts, op), repeatable=repeatable)


def reduce_scatter_block(place: Member, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM) -> Description:
    here = in_place(sendbuf)
    received = simple(recvbuf, True, place.size if here else 0)
    given = received if here else simple(sendbuf, False, place.size)
    _check_alike(given, received)
    whole = replace(given, count=given.count * place.size)
    return _reduce_scatter(place, whole, received, [received.count] * place.size, op)


def on_all(
    collective: str, place: Member, sendbuf: Any, recvbuf: Any, op: MPI.Op = MPI.SUM, *, root: int = 0
) -> Description:
    received = simple(recvbuf, True)
    given = None if in_place(sendbuf) else simple(sendbuf, False)
    if given is not None:
        _check_alike(given, received)
    combined = combination(op, received.datatype, received.form)
    nothing_comes = collective == "exscan" and place.rank == 0

    def bind() -> Bound:
        if nothing_comes:  # the caller's memory is left as it is
            source = (given or received).region().elements(combined.dtype, True, False)
            copy = np.empty_like(source.array)
            return Bound(copy, None, (*source.before, partial(np.copyto, copy, source.array)))
        target = received.region().elements(combined.dtype, given is None, True)
        if given is None:
            return Bound(target.array, None, target.before, target.after)
        source = given.region().elements(combined.dtype, True, False)
        before: list[Action] = [*target.before, *source.before, partial(np.copyto, target.array, source.array)]
        return Bound(target.array, None, before, target.after)

    return _description(collective, given or received, received, bind, combined, root)


def _reduce_scatter(place: Member, given: Simple, received: Simple, counts: list[int], op: MPI.Op) -> Description:
    """In a copy, since the caller's other blocks stay as they are."""
    combined = combination(op, given.datatype, given.form)
    start = list(accumulate(counts, initial=0))[place.rank]
    own = replace(received, count=counts[place.rank])

    def bind() -> Bound:
        source = given.region().elements(combined.dtype, True, False)
        target = own.region().elements(combined.dtype, False, True)
        copy = np.empty_like(source.array)
        result = copy[start : start + counts[place.rank]]
        before: list[Action] = [*source.before, *target.before, partial(np.copyto, copy, source.array)]
        return Bound(copy, None, before, [partial(np.copyto, target.array, result), *target.after])

    description = _description("reduce_scatter", given, own, bind, combined)
    description.counts, description.starts = counts, (0, start * given.form.extent)
    description.overwritten = _overlap(given, received)
    return description


def _description(
    collective: str, given: Simple, received: Simple, bind: Any, combined: Combination, root: int = 0
) -> Description:
    known = given.datatype is not None and not may_saturate(combined.op, combined.dtype)
    regions = given.region(), received.region()
    return Description(collective, given.nbytes, bind, root, combination=combined, library=known, regions=regions)


def _check_types(given: Simple, received: Simple) -> None:
    if given.datatype != received.datatype or given.form != received.form:
        raise ValueError("mismatch in send and receive MPI datatypes")


def _check_alike(given: Simple, received: Simple) -> None:
    _check_types(given, received)
    if given.count != received.count:
        raise ValueError(f"mismatch in send count {given.count} and receive count {received.count}")
    if given is not received and _overlap(given, received):
        raise ValueError("the same memory to send and to receive: expected MPI.IN_PLACE as the first argument")


def _overlap(given: Simple, received: Simple) -> bool:
    one, other = given.memory.bytes, received.memory.bytes
    if one is None or other is None or not np.may_share_memory(one, other):
        return False
    length = given.count * given.form.extent
    return np.may_share_memory(one[given.start :][:length], other[received.start :][:length])


COLLECTIVES: dict[str, Describe] = {
    "Barrier": barrier,
    "Bcast": bcast,
    "Gather": gather,
    "Gatherv": partial(gather, unequal=True),
    "Scatter": scatter,
    "Scatterv": partial(scatter, unequal=True),
    "Allgather": allgather,
    "Allgatherv": partial(allgather, unequal=True),
    "Alltoall": alltoall,
    "Alltoallv": partial(alltoall, unequal=True),
    "Reduce": reduce,
    "Allreduce": partial(on_all, "allreduce"),
    "Reduce_scatter": reduce_scatter,
    "Reduce_scatter_block": reduce_scatter_block,
    "Scan": partial(on_all, "scan"),
    "Exscan": partial(on_all, "exscan"),
}
"""By the names of their blocking forms."""


def begun(name: str) -> str:
    """The nonblocking form, such as Ibcast."""
    return f"I{name[0].lower()}{name[1:]}"
