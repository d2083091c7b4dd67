"""Write the frozen weights of a PyTorch loop once, into the run's frozen/. Checkpoints then refer to them.

A program may thaw or overwrite a weight at any time. So each is compared before each save, and one that has changed
is in the checkpoints from then on. The frozen files stay as they are: earlier checkpoints and snapshots need them.
"""

from collections.abc import Collection, Mapping
from itertools import compress
from typing import Any

import numpy as np
import torch

from mpitrain.parallel.pieces import Piece
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.sections import divide
from mpitrain.torch.loop.values import Section, crc_of, is_dense
from mpitrain.training.loop.start import OpenFolder
from mpitrain.training.store.checkpoint import FrozenFiles
from mpitrain.training.store.torch_state import FROZEN
from mpitrain.world import World

LEAST_BYTES = 1 << 20
"""Fewer frozen weights are not worth files of their own."""


class FrozenWeights:
    """The parameters of some `objects` that no optimiser changes. Make it when the loop begins.

    The stored run has found those with some keys `unchanged`.

    Attributes:
        keys: The keys in the frozen files that the last state has referred to.
    """

    def __init__(self, world: World, objects: Objects, folder: OpenFolder, unchanged: Collection[str]):
        self._world = world
        self._folder = folder
        optimised, parameters = objects.optimised(), objects.parameters()
        names = [name for name, one in parameters.items() if not (one.requires_grad and one in optimised)]
        stored = () if folder.saved is None or folder.is_branching else folder.saved.state.keys
        self._has_files = any(key.startswith(FROZEN) for key in stored)
        if self._has_files:
            names = [name for name in names if _frozen_key(_key_of(name, parameters[name])) in unchanged]
        elif sum(parameters[name].nbytes for name in names) < LEAST_BYTES:
            names = []
        self._hashes = {_key_of(name, parameters[name]): one for name, one in objects.hashes(names).items()}
        self._files: _LiveFiles | None = None
        self.keys: list[str] = []

    def take_from(self, sections: Mapping[str, Section]) -> FrozenFiles | None:
        """Remove the unchanged weights from some `sections`. Return their files the first time. Collective."""
        if self._files is not None:
            self._hashes = {key: one for key, one in self._hashes.items() if _frozen_key(key) in self._files.names}
        self.keys = []
        if not self._hashes:
            return None
        arrays = {key: one for section in sections.values() for key, one in section.arrays.items()}
        shards = {key: one for section in sections.values() for key, one in section.shards.items()}
        sharded = {key for section in sections.values() for key in section.sharded}
        rows = []
        for key, before in self._hashes.items():
            common = 0 if key in sharded else before  # a shard is compared only by the rank that writes it
            own = shards[key].array if key in shards else arrays.get(key)
            rows.append((key not in sharded if own is None else crc_of(own) != before, common, -common))
        changed, highest, minus_lowest = self._world.allreduce(np.array(rows, np.int64), "max").T
        self._hashes = dict(compress(self._hashes.items(), (changed == 0) & (highest == -minus_lowest)))
        moved = {key: _frozen_key(key) for key in self._hashes}
        for section in sections.values():
            section.refer_to(moved)
        self.keys = list(moved.values())
        if self._files is not None or not moved:
            return None
        state: dict[str, Any | Piece] = {new: shards[key] for key, new in moved.items() if key in shards}
        state |= divide(self._world, {new: arrays[key] for key, new in moved.items() if key in arrays})
        saved = self._folder.saved if self._has_files else None
        self._files = _LiveFiles(self._world, self._folder.files, set(moved.values()), state, saved)
        return self._files


class _LiveFiles(FrozenFiles):
    """Frozen files whose `state` is the memory of parameters, which the program may change at any time."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._first = self._checksums()

    def _checksums(self) -> dict[str, int]:
        return {key: crc_of(one.array if isinstance(one, Piece) else one) for key, one in self.state.items()}

    def mend(self) -> None:
        """Write the files again, without the weights that have changed since. Collective."""
        now, names = self._checksums(), sorted(self.names)
        changed = self.world.allreduce(
            np.array([now.get(key) != self._first.get(key) for key in names] or [False], int), "max"
        )
        self.names = set(compress(names, changed == 0))
        self.state = {key: one for key, one in self.state.items() if key in self.names}
        self._first = {key: now[key] for key in self.state}
        super().mend()


def _key_of(path: str, parameter: torch.Tensor) -> str:
    """Return the key of a parameter in a checkpoint. `Objects.sections` has sharded ones among the buffers."""
    module, _, name = path.partition(".")
    return f"{'state' if is_dense(parameter) else 'buffers'}.{module}/{name}"


def _frozen_key(key: str) -> str:
    """Return the key in the frozen files for one of a checkpoint. It is the same with and without shards."""
    return f"{FROZEN}state.{key.partition('.')[2]}"
