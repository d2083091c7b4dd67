"""Small values between one rank and all. Only that rank pays for their number: with a row from each, all would."""

import json
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.engines.agreement import agreed
from mpitrain.world import World

TREE = "binomial_tree"
"""The algorithm for small broadcasts, gathers and scatters: a rank has log P peers, and spends no time to choose."""


def text_of(world: World, text: str, rank: int = 0) -> str:
    """Return the `text` that one `rank` has given. Collective."""
    own = np.frombuffer(text.encode(errors="surrogateescape"), np.uint8)
    return vector_from(world, own, rank).tobytes().decode(errors="surrogateescape")


def vector_from(world: World, own: np.ndarray, rank: int = 0) -> np.ndarray:
    """Return the vector that one `rank` has given. All give one of its type, of any length. Collective."""
    length = int(world.bcast(np.array([own.size]), root=rank, algorithm=TREE)[0])
    found = own.flatten() if world.rank == rank else np.empty(length, own.dtype)
    return world.bcast(found, root=rank, algorithm=TREE) if length else found


def from_rank_0(world: World, action: Callable[[], Any]) -> Any:
    """Call `action` on rank 0 alone; return its result through JSON, or raise its `UsageError`, on all. Collective."""
    return json.loads(text_of(world, agreed(world, lambda: json.dumps(action()) if world.rank == 0 else "")))


def gathered_bytes(world: World, own: bytes) -> list[bytes]:
    """Return what each rank has given, on rank 0; nothing on the others. It must not end in a zero byte. Collective."""
    longest = int(world.allreduce(np.array([len(own)]), "max")[0])
    every = world.gather(np.frombuffer(own.ljust(longest, b"\0"), np.uint8), algorithm=TREE)
    return [] if every is None else [row.tobytes().rstrip(b"\0") for row in every.reshape(world.size, longest)]


def gathered_values(world: World, own: Any) -> list[Any]:
    """Return what each rank has given, through JSON, on rank 0; nothing on the others. Collective."""
    return [*map(json.loads, gathered_bytes(world, json.dumps(own).encode()))]


def first_rank(world: World, holds: bool) -> int | None:
    """Return the lowest rank on which something `holds`; None if there is none. Collective."""
    rank = int(world.allreduce(np.array([world.rank if holds else world.size]), "min")[0])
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
