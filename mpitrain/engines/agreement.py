"""Errors that only some ranks see: all ranks learn of them, so that none goes on and waits for ever."""

from collections.abc import Callable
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
    table = rows(world, np.frombuffer(own.encode()[:most_bytes].ljust(most_bytes), np.uint8))
    return list(dict.fromkeys(row.tobytes().decode(errors="replace").rstrip() for row in table))


Result = TypeVar("Result")


def agreed(world: World, action: Callable[[], Result]) -> Result:
    """What `action` returns on this rank; `UsageError` on every rank if it raised one on any. Collective."""
    fault = ""
    try:
        result = action()
    except UsageError as error:
        fault = str(error)
    faults = texts(world, fault)
    first = next((text for text in faults if text), None)
    if first is None:
        return result
    ranks = [rank for rank, text in enumerate(faults) if text == first]
    where = "" if len(ranks) == world.size else f" (on {numbered(ranks)} of {world.size})"
    raise UsageError(f"{first}{where}", agreed=True)


def texts(world: World, text: str) -> list[str]:
    """What each rank says, in order of rank. Collective."""
    own = text.encode(errors="surrogateescape")
    longest = int(world.allreduce(np.array([len(own)]), "max")[0])
    padded = np.frombuffer(own.ljust(longest, b"\0"), np.uint8)
    return [row.tobytes().rstrip(b"\0").decode(errors="surrogateescape") for row in rows(world, padded)]
