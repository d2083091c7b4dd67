"""State that may differ between ranks, in a checkpoint: rank 0's once, and of each other rank only what differs.

    KEY.first    rank 0's entries, as bytes
    KEY.each     a row of bytes for each rank, in that rank's own file; not there if all ranks have the same

A rank writes and reads only its own row.
"""

import json
from collections.abc import Collection, Mapping
from itertools import compress
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.engines.agreement import agreed, differs, text_of, vector_from
from mpitrain.nn.attributes import Encoded, digest_of
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.pieces import EvenShare, Piece
from mpitrain.training.store.saved_state import SavedState, required
from mpitrain.world import World

Entries = Mapping[str, Encoded]

LENGTH = 8
"""Bytes at the start of a row, which say how many of the rest count."""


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
    """Return some entries, and `notes` that JSON holds, as bytes."""
    arrays, table = dict[str, np.ndarray](), {}
    for name, (tree, own, generators) in entries.items():
        table[name] = tree, {key: (len(arrays) + at, own[key].shape) for at, key in enumerate(own)}, generators
        arrays |= {str(len(arrays) + at): array for at, array in enumerate(own.values())}
    return pack_arrays(arrays | {"table": np.frombuffer(json.dumps([table, notes]).encode(), np.uint8)})


def unpack(packed: np.ndarray) -> tuple[dict[str, Encoded], Any]:
    """Return the entries and the notes of which `pack` has made these bytes."""
    arrays, entries = unpack_arrays(packed), {}
    table, notes = json.loads(arrays["table"].tobytes())
    for name, (tree, places, generators) in table.items():
        own = {key: arrays[str(number)].reshape(shape) for key, (number, shape) in places.items()}
        entries[name] = Encoded(tree, own, generators)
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
        row = np.zeros(LENGTH + longest, np.uint8)
        row[:LENGTH], row[LENGTH : LENGTH + packed.size] = np.array([packed.size], "<i8").view(np.uint8), packed
        size = world.size * row.size
        even = EvenShare(0, size, world.rank, world.size)
        state[each_key] = Piece(row, (size,), start=world.rank * row.size, even=even)
    kept = {name: one for name, one in entries.items() if name not in elsewhere}
    if world.rank == 0 and (kept or state):
        starts = {name: starts[name] for name in kept if name in starts}
        state[first_key] = pack(
            kept, {"ranks": world.size, "mesh": str(mesh), "differing": differing, "starts": starts}
        )
    return state


def read_by_rank(mesh: Mesh, key: str, saved: SavedState, starts: Mapping[str, str]) -> RankState:
    """Return what `stored_by_rank` has stored for this rank, whose program has begun with `starts`. Collective."""
    world, (first_key, each_key) = mesh.world, keys_of(key)
    if first_key not in saved.keys:
        return RankState({})
    entries, notes = unpack(saved.broadcast(world, [first_key])[first_key])
    differing, is_same_mesh = set(notes["differing"]), notes["mesh"] == str(mesh)
    if not is_same_mesh and notes["starts"]:  # such as a generator that is seeded by the rank, in a run of one rank
        is_other = np.array([starts.get(name) != start for name, start in notes["starts"].items()], np.int32)
        differing.update(compress(notes["starts"], world.allreduce(is_other, "max")))

    def own_row() -> np.ndarray | None:
        if each_key not in saved.keys or world.rank >= notes["ranks"]:
            return None
        every = required(saved, each_key)
        size = every.shape[0] // notes["ranks"]
        return np.array(every[(slice(world.rank * size, (world.rank + 1) * size),)])

    if (row := agreed(world, own_row)) is not None:
        own, lacking = unpack(row[LENGTH:][: row[:LENGTH].view("<i8")[0]])
        entries = {name: one for name, one in entries.items() if name not in lacking} | own
        differing.update(own)
    return RankState(entries, differing, is_same_mesh)
