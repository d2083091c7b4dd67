"""A caller's buffers, as flat arrays, and the blocks of the ranks in them; what does not fit is refused here."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import as_array, is_traced, namespace
from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.chunks import even_lengths
from mpitrain.engines.formulas import SymbolicArray, least, value_of
from mpitrain.engines.watch.sites import call_site
from mpitrain.errors import UsageError
from mpitrain.world import Array, Counts


class Buffers(NamedTuple):
    """What is `given`, where the result is `received` (the same memory for a collective in place), and that in the
    caller's shape, to be `returned`.

    `counts` are the ranks' blocks of the whole, empty where there are none; `exchanged` this rank's (given, wanted)
    blocks of an alltoall to which counts were given.
    """

    given: np.ndarray
    received: np.ndarray
    returned: Array
    counts: Sequence[int]
    exchanged: tuple[Sequence[int], Sequence[int]] | None = None


def buffers_of(
    collective: str,
    rank: int,
    size: int,
    root: int,
    buffer: Array | None,
    counts: Counts,
    received: Array | None,
    received_counts: Counts,
) -> Buffers:
    """Those that one rank passes to a collective."""
    if is_traced(buffer) or is_traced(received):
        raise _loses_gradient(collective)
    if collective == "scatter":
        return _of_scatter(buffer, received, rank, size, root, counts)
    if collective == "gather":
        return _of_gather(buffer, received, rank, size, root, counts)
    if collective == "alltoall":
        return _of_alltoall(buffer, received, size, counts, received_counts)
    if collective == "barrier" and buffer is None:
        buffer = np.zeros(1, np.uint8)  # the token
    return _in_place(collective, buffer, size, counts, KINDS[collective].by_blocks)


def _in_place(collective: str, buffer: Array, size: int, counts: Counts, by_blocks: bool) -> Buffers:
    """One buffer, which all ranks' blocks make up if the collective goes `by_blocks`."""
    if counts is not None and not by_blocks:
        raise ValueError(f"{collective}: takes no counts: only collectives with a block for each rank do")
    returned = as_array(buffer)
    array = flat(collective, returned)
    if not by_blocks:
        return Buffers(array, array, returned, [])
    if counts is None:
        return Buffers(array, array, returned, even_lengths(array.size, size))
    if len(counts) != size or sum(counts) != array.size or least(*counts) < 0:
        raise ValueError(
            f"{collective}: counts {list(counts)}: expected {size} counts, one for each rank, with the sum {array.size}"
        )
    return Buffers(array, array, returned, list(counts))


def _of_gather(buffer: Array, received: Array | None, rank: int, size: int, root: int, counts: Counts) -> Buffers:
    """Every rank gives its block; the root receives all, in new memory if it brings none."""
    given = flat("gather", as_array(buffer), written=False)
    blocks = _blocks("gather", [given.size] * size if counts is None else counts, rank, size, given, "gives")
    if rank != root:
        nothing = _new(0, given)
        return Buffers(given, nothing, nothing, blocks)
    returned = _new(sum(blocks), given) if received is None else as_array(received)
    target = flat("gather", returned)
    start = sum(blocks[:rank])
    _fits("gather", "receives", target, sum(blocks), given)
    _apart("gather", given, target, start)
    return Buffers(given, target, returned, blocks)


def _of_scatter(buffer: Array | None, received: Array, rank: int, size: int, root: int, counts: Counts) -> Buffers:
    """The root gives all ranks' blocks; every rank receives its own."""
    returned = as_array(received)
    target = flat("scatter", returned)
    blocks = _blocks("scatter", [target.size] * size if counts is None else counts, rank, size, target, "receives")
    if rank != root:
        return Buffers(_new(0, target), target, returned, blocks)
    if buffer is None:
        raise ValueError("scatter: no buffer at the root: expected the blocks of all ranks")
    given = flat("scatter", as_array(buffer), written=False)
    _fits("scatter", "gives", given, sum(blocks), target)
    _apart("scatter", target, given, sum(blocks[:rank]))
    return Buffers(given, target, returned, blocks)


def _of_alltoall(buffer: Array, received: Array | None, size: int, counts: Counts, received_counts: Counts) -> Buffers:
    """Every rank gives and receives a block for each rank; of given counts the other ranks know nothing."""
    given = flat("alltoall", as_array(buffer), written=False)
    if (counts is None) is not (received_counts is None):
        raise ValueError("alltoall: only one of counts and received_counts: expected both, or none")
    if counts is None or received_counts is None:
        if given.size % size:
            raise ValueError(f"alltoall: {given.size} elements: expected a multiple of the {size} ranks")
        sent = wanted = [given.size // size] * size
    else:
        sent, wanted = list(counts), list(received_counts)
        for name, blocks in (("counts", sent), ("received_counts", wanted)):
            if len(blocks) != size or least(*blocks) < 0:
                raise ValueError(f"alltoall: {name} {blocks}: expected {size} counts, one for each rank, of 0 or more")
        if sum(sent) != given.size:
            raise ValueError(f"alltoall: counts {sent}: expected the sum {given.size}")
    returned = _new(sum(wanted), given) if received is None else as_array(received)
    target = flat("alltoall", returned)
    _fits("alltoall", "receives", target, sum(wanted), given)
    if _overlap(target, given):
        raise ValueError("alltoall: the same buffer to send and to receive: expected two buffers, or only the first")
    return Buffers(given, target, returned, wanted, None if counts is None else (sent, wanted))


def flat(call: str, buffer: Array, written: bool = True) -> np.ndarray:
    """`buffer` as a flat array over the same memory. `ValueError` for memory that does not fit: MPI wants it contiguous
    and aligned. It must also be writeable if it is to be `written`."""
    if not isinstance(buffer, np.ndarray) and is_traced(buffer):
        raise _loses_gradient(call)
    array = as_array(buffer)
    if isinstance(array, np.ndarray) and type(array) not in (np.ndarray, SymbolicArray):
        array = array.view(np.ndarray)  # a matrix, say, never is flat
    if array.dtype.hasobject:
        raise TypeError(f"{call}: an array of Python objects: expected numbers")
    if not array.flags.c_contiguous:
        columns = array.flags.f_contiguous
        fault = "stored columns first: expected rows first" if columns else "with gaps: expected contiguous memory"
        raise ValueError(f"{call}: a buffer of shape {array.shape} {fault}")
    if not getattr(array.flags, "aligned", True):  # a device's arrays always are
        raise ValueError(f"{call}: a buffer whose {array.dtype} numbers are not aligned: expected a copy of it")
    if written and not getattr(array.flags, "writeable", True):  # a device's arrays always are
        raise ValueError(f"{call}: a read-only buffer: expected a writable one")
    return array.reshape(-1)


def _loses_gradient(call: str) -> UsageError:
    """Return the error for a traced array, which names the function of `mpitrain.parallel` that takes one."""
    nearest = {"gather": "allgather", "scan": "allgather", "exscan": "allgather", "scatter": "alltoall"}
    name = nearest.get(call, call if call in KINDS else "shift")
    return UsageError(
        f"{call_site()}: world.{call} takes plain arrays, and would lose the gradient of this one: expected "
        f"y = mpitrain.parallel.{name}(world, x); if no gradient is wanted, give it np.array(nn.stop_gradient(x))"
    )


def address(array: Any) -> int:
    """Where its memory begins, on the host or on a device."""
    return array.__array_interface__["data"][0] if isinstance(array, np.ndarray) else array.data.ptr


def _new(count: int, like: Any) -> Any:
    made = namespace(like).empty(value_of(count), like.dtype)
    return SymbolicArray.of(made, count * like.itemsize) if isinstance(like, SymbolicArray) else made


def _overlap(one: Any, other: Any) -> bool:
    """Of contiguous arrays on one side."""
    if isinstance(one, SymbolicArray):  # a formula never serves arguments that overlap
        return False
    first, second = sorted((address(array), array.nbytes) for array in (one, other))
    return first[0] + first[1] > second[0] and second[1] > 0


def _blocks(call: str, counts: Sequence[int], rank: int, size: int, own: np.ndarray, how: str) -> list[int]:
    if len(counts) != size or least(*counts) < 0 or counts[rank] != own.size:
        raise ValueError(
            f"{call}: counts {list(counts)}: expected {size} counts, one for each rank; rank {rank} {how} {own.size}"
        )
    return list(counts)


def _fits(call: str, verb: str, array: np.ndarray, count: int, other: np.ndarray) -> None:
    if array.size != count or array.dtype != other.dtype:
        raise ValueError(f"{call}: {verb} {array.size} x {array.dtype}: expected {count} x {other.dtype}")


def _apart(call: str, block: np.ndarray, whole: np.ndarray, start: int) -> None:
    """The root's own block may be the part of the whole that it is (in place), and else must lie elsewhere."""
    if _overlap(block, whole) and address(block) != address(whole[start:]):
        raise ValueError(
            f"{call}: the root's block overlaps other blocks: expected it at its own place, or in other memory"
        )
