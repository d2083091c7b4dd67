"""Errors that only some ranks see: all ranks learn of them, so that none goes on and waits for ever.

Ranks agree by one allreduce of 40 bytes. Texts travel only if they differ.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import TypeVar

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.rank_names import numbered
from mpitrain.world import World

# A row from every rank: the table of them on every rank.


def rows(world: World, own: np.ndarray) -> np.ndarray:
    """Row r of the result is rank r's `own`, one-dimensional and equally long on every rank. Collective."""
    table = np.zeros((world.size, own.size), own.dtype)
    table[world.rank] = own
    return world.allgather(table)


def distinct_texts(world: World, own: str, most_bytes: int = 200) -> list[str]:
    """Return the different short texts that the ranks have, in the order of their first ranks. Collective."""
    short = own.encode()[:most_bytes].decode(errors="replace").rstrip()
    return list(dict.fromkeys(_texts_or_one(world, short)))


Result = TypeVar("Result")


def agreed(world: World, action: Callable[[], Result]) -> Result:
    """What `action` returns on this rank; `UsageError` on every rank if it raised one on any. Collective."""
    fault = ""
    try:
        result = action()
    except UsageError as error:
        fault = str(error)
    faults = _texts_or_one(world, fault)
    first = next(filter(None, faults), None)
    if first is None:
        return result
    ranks = [rank for rank, text in enumerate(faults) if text == first]
    where = "" if len(ranks) == len(faults) else f" (on {numbered(ranks)} of {world.size})"
    raise UsageError(f"{first}{where}", agreed=True)


def texts(world: World, text: str) -> list[str]:
    """Return each rank's text, in order of rank. Collective; cheap if all are equal, or all but one are empty."""
    found = _texts_or_one(world, text)
    return found * world.size if len(found) == 1 else found


def _texts_or_one(world: World, text: str) -> list[str]:
    """Return the one text that all ranks have, or else each rank's. Collective."""
    own = text.encode(errors="surrogateescape")
    digest = int.from_bytes(blake2b(own, digest_size=7).digest())
    speaker = (world.rank, -world.rank) if own else (-1, -world.size)
    most = world.allreduce(np.array([digest, -digest, len(own), *speaker], np.int64), "max")
    highest, minus_lowest, longest, last, minus_first = most.tolist()
    if highest == -minus_lowest:
        return [text]
    padded = np.frombuffer(bytearray(own.ljust(longest, b"\0")), np.uint8)
    if last != -minus_first:
        return [row.tobytes().rstrip(b"\0").decode(errors="surrogateescape") for row in rows(world, padded)]
    found = [""] * world.size
    found[last] = world.bcast(padded, last).tobytes().decode(errors="surrogateescape")
    return found
