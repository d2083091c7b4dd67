"""State that may differ between ranks, in a checkpoint: rank 0's once, and of each other rank only what differs.

    KEY.first    rank 0's entries, as bytes
    KEY.each     a row of bytes for each rank; not there if all ranks have the same

Small rows are in rank 0's file, and large ones in the file of their rank. A rank reads only its own row.
"""

import json
from collections.abc import Collection, Mapping
from itertools import compress
from math import prod
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.agreement import TREE, agreed, differs, text_of, vector_from
from mpitrain.nn.state_encoding import Encoded, digest_of
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.pieces import EvenShare, Piece
from mpitrain.training.store.saved_state import SavedState, required
from mpitrain.world import World

Entries = Mapping[str, Encoded]

LENGTH = 8
"""Bytes at the start of packed entries, which say how long their table is."""

SMALL_ROW = 16 << 10
"""The most bytes of a row that is sent to rank 0, which saves a file. Both global generators fit."""


class RankState(NamedTuple):
    """What a rank gets back.

    Attributes:
        entries: Those of the rank with its number; rank 0's if there was none.
        differing: The names of the entries that the ranks did not all have alike, or do not begin with alike now.
        is_same_mesh: Whether the mesh is the one that has saved them.
    """

    entries: Entries
    differing: Collection[str] = ()
    is_same_mesh: bool = True


def pack(entries: Entries, notes: Any = None) -> np.ndarray:
    """Return some entries, and `notes` that JSON holds, as bytes: a table, and then the numbers of the arrays."""
    table = {
        name: (tree, {key: (one.dtype.name, one.shape) for key, one in arrays.items()}, generators)
        for name, (tree, arrays, generators) in entries.items()
    }
    text = json.dumps([table, notes]).encode()
    numbers = (array.ravel().view(np.uint8) for one in entries.values() for array in one.arrays.values())
    return np.concatenate([np.frombuffer(len(text).to_bytes(LENGTH, "little") + text, np.uint8), *numbers])


def unpack(packed: np.ndarray) -> tuple[dict[str, Encoded], Any]:
    """Return the entries and the notes of which `pack` has made these bytes. More bytes may follow them."""
    at, entries = LENGTH + int.from_bytes(packed[:LENGTH].tobytes(), "little"), {}
    table, notes = json.loads(packed[LENGTH:at].tobytes())
    for name, (tree, forms, generators) in table.items():
        arrays = dict[str, np.ndarray]()
        for key, (dtype, shape) in forms.items():
            arrays[key] = np.ndarray(shape, dtype, packed, at)
            at += arrays[key].nbytes
        entries[name] = Encoded(tree, arrays, generators)
    return entries, notes


def entries_of(world: World, entries: Entries, notes: Any = None, rank: int = 0) -> tuple[dict[str, Encoded], Any]:
    """Return the entries and the notes that one `rank` has given. Collective."""
    return unpack(vector_from(world, pack(entries, notes) if world.rank == rank else np.empty(0, np.uint8), rank))


def keys_of(key: str) -> tuple[str, str]:
    """Return the two keys in a checkpoint of the state that is stored under a `key`."""
    return f"{key}.first", f"{key}.each"


def stored_by_rank(
    mesh: Mesh, key: str, entries: Entries, starts: Mapping[str, str], elsewhere: Collection[str] = ()
) -> dict[str, Any]:
    """Return this rank's share of a checkpoint. Collective.

    `starts` are hashes of what the program has begun with. The caller stores some of rank 0's entries `elsewhere`.
    """
    world, digests = mesh.world, {name: list(one.digest()) for name, one in entries.items()}
    state, differing, (first_key, each_key) = dict[str, Any](), [], keys_of(key)
    if differs(world, int(digest_of(digests), 16)):
        first = json.loads(text_of(world, json.dumps(digests)))
        own = {name: one for name, one in entries.items() if digests[name] != first.get(name)}
        packed = pack(own, [name for name in first if name not in entries])
        is_other = [digests.get(name) != digest for name, digest in first.items()]
        longest, *is_other = world.allreduce(np.array([packed.size, *is_other], np.int64), "max").tolist()
        differing = [name for name, flag in zip(first, is_other, strict=True) if flag]
        row, size = np.pad(packed, (0, longest - packed.size)), world.size * longest
        if longest > SMALL_ROW:
            even = EvenShare(0, size, world.rank, world.size)
            state[each_key] = Piece(row, (size,), start=world.rank * longest, even=even)
        elif (every := world.gather(row, algorithm=TREE)) is not None:
            state[each_key] = every
    kept = {name: one for name, one in entries.items() if name not in elsewhere}
    if world.rank == 0 and (kept or state):
        starts = {name: starts[name] for name in kept if name in starts}
        state[first_key] = pack(kept, {"sides": dict(mesh.sides), "differing": differing, "starts": starts})
    return state


def read_by_rank(
    mesh: Mesh, key: str, saved: SavedState, starts: Mapping[str, str], parts: Collection[str] | None = None
) -> RankState:
    """Return what `stored_by_rank` has stored for this rank, whose program has begun with `starts`. Collective.

    If the ranks along some sides have different `parts` of the state, a rank of another mesh gets that of the first
    rank with its part; rank 0's if there was none.
    """
    world, (first_key, each_key) = mesh.world, keys_of(key)
    if first_key not in saved.keys:
        return RankState({})
    entries, notes = unpack(saved.broadcast(world, [first_key])[first_key])
    differing, is_same_mesh = set(notes["differing"]), notes["sides"] == mesh.sides
    if not is_same_mesh and notes["starts"]:  # such as a generator that is seeded by the rank, in a run of one rank
        is_other = np.array([starts.get(name) != start for name, start in notes["starts"].items()], np.int32)
        differing.update(compress(notes["starts"], world.allreduce(is_other, "max")))

    rank, sizes = world.rank, list(notes["sides"].values())
    if parts is not None and not is_same_mesh:
        has_parts = all(notes["sides"][side] == mesh.sides[side] for side in parts)
        rank = int(np.ravel_multi_index([at * (has_parts and side in parts) for side, at in mesh.at.items()], sizes))

    def own_row() -> np.ndarray | None:
        if each_key not in saved.keys or rank >= prod(sizes):
            return None
        every = required(saved, each_key)
        size = every.shape[0] // prod(sizes)
        return np.array(every[(slice(rank * size, (rank + 1) * size),)])

    if (row := agreed(world, own_row)) is not None:
        own, lacking = unpack(row)
        entries = {name: one for name, one in entries.items() if name not in lacking} | own
        differing.update(own)
    return RankState(entries, differing, is_same_mesh)
