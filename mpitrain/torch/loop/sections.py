"""Which rank writes and reads which part of a PyTorch program's state; training/store/torch_state.py has the keys."""

from collections.abc import Callable, Collection, Mapping
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.parallel.pieces import EvenShare, Piece, portion_of
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.values import Place, Section, value_of
from mpitrain.training.store.checkpoint import Checkpoint, run_notes
from mpitrain.training.store.saved_state import EACH
from mpitrain.training.store.torch_state import lazy_array, mean_array, structure_of
from mpitrain.world import World


def differing(world: World, sections: Mapping[str, Section]) -> tuple[list[str], list[str]]:
    """Return the keys of the sections whose plain values differ between ranks, and of all that differ. Collective."""
    if world.size == 1:
        return [], []
    hashes = np.array([one.hashes() for one in sections.values()])
    plain, whole = world.allreduce(np.stack([hashes, -hashes]), "max").sum(axis=0).T
    return list(compress(sections, plain)), list(compress(sections, whole))


def share_of(world: World, sections: Mapping[str, Section], per_rank: Collection[str]) -> dict[str, Any]:
    """Return what this rank is to write. The nodes divide the sections that are not `per_rank`. Collective."""
    share, common = dict[str, Any](), dict[str, np.ndarray]()
    for name, section in sections.items():
        share |= section.shards
        if name in per_rank:
            share |= {f"{world.rank}:{key}": array for key, array in section.arrays.items()}
        else:
            common |= section.arrays
    return share | divide(world, common)


def divide(world: World, common: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Return what this rank is to write of arrays that all ranks have. Collective."""
    share = dict[str, Any]()
    number, count = portion_of(world, sum(array.nbytes for array in common.values()))
    for key, array in common.items():
        if number is not None and 1 < count <= array.size:
            share[key] = Piece(array.ravel(), array.shape).shared(EvenShare(0, array.size, number, count))
        elif number == 0:
            share[key] = array
    return share


class SavedSections:
    """The sections in a `checkpoint` of the run in a `folder`, and the `notes` of its loop. Collective to make."""

    def __init__(self, world: World, checkpoint: Checkpoint, folder: Path):
        self.world = world
        self.folder = folder
        self.origin = checkpoint.origin
        self._saved = checkpoint.state
        self.notes = run_notes(self._saved.broadcast(world, ["run"]).get("run"))

    def read(self, key: str, like: Callable[[Place], Any] = lambda place: None, joined: bool = False) -> Any:
        """Return this rank's value of a section. `like` is as for `value_of`. Collective.

        On another number of ranks, or if they are to be `joined`, all get rank 0's; or the mean, where each replica
        has a model of its own, and for the errors that a compressor has kept.
        """
        if EACH + key in self._saved.keys and self.origin.ranks == self.world.size and not joined:
            return self._read_own(key, like)
        return value_of(from_rank_0(self.world, lambda: structure_of(self._saved, key)), self._broadcast, like)

    def has(self, key: str) -> bool:
        """Return whether the checkpoint has a section."""
        return key in self._saved.keys or EACH + key in self._saved.keys

    def generators(self, present: Mapping[str, Any], device: Any) -> dict[str, Any]:
        """Return the states with which this rank's generators go on, given their `present` ones. Collective.

        If the ranks draw different numbers, one that the stored run did not have gets a new seed. The model is on a
        `device`.
        """
        world, found = self.world, dict(present)
        apart = differing(world, {name: Section(name, one) for name, one in present.items()})[1]
        randomness.seed(Section("", found).hashes()[1], self.origin.step, world.rank)
        for name, fresh in randomness.states(device).items():
            if (key := f"generator.{name}") in self._saved.keys:
                stored = self.read(key)
                found[name] = fresh if self.origin.ranks == 1 <= world.rank and name in apart else stored
            elif EACH + key in self._saved.keys:
                stored = self._read_own(key, lambda place: None)
                found[name] = fresh if stored is None else stored
        return found

    def _read_own(self, key: str, like: Callable[[Place], Any]) -> Any:
        """Return this rank's value of a section that each rank has stored; None for a further rank. Collective."""
        saved, rank = self._saved, self.world.rank

        def own() -> Any:
            return value_of(structure_of(saved, key, rank), lambda node: lazy_array(saved, node["key"], rank), like)

        return agreed(self.world, lambda: own() if rank < self.origin.ranks else None)

    def _broadcast(self, node: Any) -> Any:
        """Return an array that rank 0 reads for all; or a lazy one, of which each rank will read its shard."""
        world, lazy = self.world, lazy_array(self._saved, node["key"])
        if node.get("sharded"):
            return lazy
        ranks = range(self.origin.ranks if self.notes["averages"] or node["key"].startswith("strategy/") else 1)
        read = agreed(world, lambda: mean_array(self._saved, node["key"], ranks) if world.rank == 0 else None)
        array = np.empty(lazy.shape, lazy.dtype) if read is None else read
        world.bcast(array.reshape(-1).view(np.uint8))
        return array
