"""What ranks tell each other besides their data: errors that only some see, so that none waits for ever, and texts.

Ranks agree by one allreduce of 40 bytes; texts travel only if they differ. Values between one rank and all go along a
tree, so that only that rank pays for their number. With `rows`, every rank does.
"""

import json
import os
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import ArrayLike

from mpitrain.base.messages.rank_names import numbered
from mpitrain.errors import UsageError, causes_of
from mpitrain.world import World

TREE = "binomial_tree"
"""The algorithm for small broadcasts, gathers and scatters: a rank has log P peers, and spends no time to choose."""

FIRST_BYTES = 248
"""So many bytes of a vector travel with its length; a longer one needs a second broadcast."""


def combined(world: World, numbers: ArrayLike, op: str = "sum") -> Any:
    """Return a few `numbers`, or one, reduced over all ranks, as Python's numbers. Collective.

    Between nodes they go up and down a tree: 2 P messages in all, where the fastest allreduce takes P log P.
    """
    own = np.array(numbers)
    world.allreduce(own.reshape(-1), op, algorithm=TREE if world.size > max(2, world.node_size) else "auto")
    return own.tolist()


def rows(world: World, own: np.ndarray) -> np.ndarray:
    """Row r of the result is rank r's `own`, one-dimensional and equally long on every rank. Collective."""
    table = np.zeros((world.size, own.size), own.dtype)
    table[world.rank] = own
    return world.allgather(table)


Result = TypeVar("Result")


def agreed(world: World, action: Callable[[], Result]) -> Result:
    """What `action` returns on this rank; `UsageError` on every rank if it raised one on any. Collective."""
    fault = ""
    try:
        result = action()
    except UsageError as error:
        fault = encode_error(error)
    faults = _texts_or_one(world, fault)
    first = next(filter(None, faults), None)
    if first is None:
        return result
    ranks = [rank for rank, text in enumerate(faults) if text == first]
    where = "" if len(ranks) == len(faults) else f" (on {numbered(ranks)} of {world.size})"
    raise decode_error(f"{first}{where}")


def encode_error(error: BaseException) -> str:
    """Return an error with its causes as a text for other ranks."""
    return f"{','.join(sorted(causes_of(error)))}\n{error}"


def decode_error(encoded: str) -> UsageError:
    """Return the error that all ranks raise for a text of `encode_error`."""
    causes, _, text = encoded.partition("\n")
    return UsageError(text, agreed=True)._because(*filter(None, causes.split(",")))


def texts(world: World, text: str) -> list[str]:
    """Return each rank's text, in order of rank. Collective; cheap if all are equal, or all but one are empty."""
    found = _texts_or_one(world, text)
    return found * world.size if len(found) == 1 else found


def _texts_or_one(world: World, text: str) -> list[str]:
    """Return the one text that all ranks have, or else each rank's. Collective."""
    own = text.encode(errors="surrogateescape")
    digest = int.from_bytes(blake2b(own, digest_size=7).digest())
    speaker = (world.rank, -world.rank) if own else (-1, -world.size)
    highest, minus_lowest, longest, last, minus_first = combined(world, [digest, -digest, len(own), *speaker], "max")
    if highest == -minus_lowest:
        return [text]
    padded = np.frombuffer(bytearray(own.ljust(longest, b"\0")), np.uint8)
    if last != -minus_first:
        return [row.tobytes().rstrip(b"\0").decode(errors="surrogateescape") for row in rows(world, padded)]
    found = [""] * world.size
    found[last] = world.bcast(padded, last).tobytes().decode(errors="surrogateescape")
    return found


def text_of(world: World, text: str, rank: int = 0) -> str:
    """Return the `text` that one `rank` has given. Collective."""
    own = np.frombuffer(text.encode(errors="surrogateescape"), np.uint8)
    return vector_from(world, own, rank).tobytes().decode(errors="surrogateescape")


def path_of_rank_0(world: World, path: str | Path) -> Path:
    """Return the path by which this rank reaches rank 0's `path`, though it may have another working directory."""
    own = os.path.expanduser(path)
    typed, whole = from_rank_0(world, lambda: [own, os.path.abspath(own)])
    is_same = os.path.abspath(typed) == whole or not os.path.exists(os.path.dirname(whole))  # as with other mounts
    return Path(typed if is_same else whole)


def vector_from(world: World, own: np.ndarray, rank: int = 0) -> np.ndarray:
    """Return the vector that one `rank` has given. All give one of its type, of any length. Collective."""
    start = own.flat[:FIRST_BYTES].tobytes()[:FIRST_BYTES].ljust(FIRST_BYTES)
    first = np.frombuffer(bytearray(own.nbytes.to_bytes(8) + start), np.uint8)
    world.bcast(first, root=rank, algorithm=TREE)
    length = int.from_bytes(first[:8].tobytes())
    if length <= FIRST_BYTES:
        return first[8 : 8 + length].view(own.dtype)
    found = own.flatten() if world.rank == rank else np.empty(length // own.itemsize, own.dtype)
    return world.bcast(found, root=rank, algorithm=TREE)


def from_rank_0(world: World, action: Callable[[], Any]) -> Any:
    """Call `action` on rank 0 alone; return its result through JSON, or raise its `UsageError`, on all. Collective."""
    return json.loads(text_of(world, agreed(world, lambda: json.dumps(action()) if world.rank == 0 else "")))


def gathered_bytes(world: World, own: bytes) -> list[bytes]:
    """Return what each rank has given, on rank 0; nothing on the others. It must not end in a zero byte. Collective."""
    longest = combined(world, len(own), "max")
    every = world.gather(np.frombuffer(own.ljust(longest, b"\0"), np.uint8), algorithm=TREE)
    return [] if every is None else [row.tobytes().rstrip(b"\0") for row in every.reshape(world.size, longest)]


def gathered_values(world: World, own: Any) -> list[Any]:
    """Return what each rank has given, through JSON, on rank 0; nothing on the others. Collective."""
    return [*map(json.loads, gathered_bytes(world, json.dumps(own).encode()))]


def differs(world: World, number: int) -> bool:
    """Return whether the ranks have given different numbers, such as hashes. Collective."""
    highest, minus_lowest = combined(world, [number, -number], "max")
    return bool(highest != -minus_lowest)


def first_rank(world: World, holds: bool) -> int | None:
    """Return the lowest rank on which something `holds`; None if there is none. Collective."""
    rank: int = combined(world, world.rank if holds else world.size, "min")
    return rank if rank < world.size else None


def first_text(world: World, text: str) -> str:
    """Return the `text` of the lowest rank that has one; "" if none has. Collective."""
    rank = first_rank(world, bool(text))
    return "" if rank is None else text_of(world, text, rank)


def different_texts(world: World, text: str) -> list[str]:
    """Return the texts that ranks have, but for "", each once, in the order of their first ranks. Collective."""
    found: list[str] = []
    while other := first_text(world, "" if text in found else text):
        found.append(other)
    return found
