"""Write the frozen weights of a PyTorch loop once, into the run's frozen/. Checkpoints then refer to them.

A program may thaw or overwrite a weight at any time. So each is compared before each save, and one that has changed
is in the checkpoints from then on. The frozen files stay as they are: earlier checkpoints and snapshots need them.
"""

from collections.abc import Mapping
from itertools import compress
from typing import Any

import numpy as np
import torch

from mpitrain.parallel.pieces import Piece
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.sections import divide
from mpitrain.torch.loop.values import Section, is_dense
from mpitrain.training.loop.start import OpenFolder
from mpitrain.training.store.checkpoint import FrozenFiles
from mpitrain.training.store.saved_state import EACH
from mpitrain.training.store.torch_state import FROZEN
from mpitrain.training.trainer.hardware import hash_of
from mpitrain.world import World

LEAST_BYTES = 1 << 20
"""Fewer frozen weights are not worth files of their own."""


class FrozenWeights:
    """The parameters of some `objects` that no optimiser changes. Make it when the loop begins."""

    def __init__(self, world: World, objects: Objects, folder: OpenFolder):
        self._world = world
        self._folder = folder
        optimised, parameters = objects.optimised(), objects.parameters()
        names = [name for name, one in parameters.items() if not (one.requires_grad and one in optimised)]
        stored = () if folder.saved is None or folder.is_branching else folder.saved.state.keys
        self._has_files = any(key.startswith(FROZEN) for key in stored)
        if self._has_files:
            changed = {_frozen_key(key.removeprefix(EACH)) for key in stored if not key.startswith(FROZEN)}
            unchanged = set(stored) - changed
            names = [name for name in names if _frozen_key(_key_of(name, parameters[name])) in unchanged]
        elif sum(parameters[name].nbytes for name in names) < LEAST_BYTES:
            names = []
        self._hashes = {_key_of(name, parameters[name]): one for name, one in objects.hashes(names).items()}
        self._is_first = True

    def take_from(self, sections: Mapping[str, Section]) -> FrozenFiles | None:
        """Remove the unchanged weights from some `sections`. Return their files the first time. Collective."""
        if not self._hashes:
            return None
        arrays = {key: one for section in sections.values() for key, one in section.arrays.items()}
        shards = {key: one for section in sections.values() for key, one in section.shards.items()}
        sharded = {key for section in sections.values() for key in section.sharded}
        rows = []
        for key, before in self._hashes.items():
            common = 0 if key in sharded else before  # a shard is compared only by the rank that writes it
            own = shards[key].array if key in shards else arrays.get(key)
            rows.append((key not in sharded if own is None else hash_of([own]) != before, common, -common))
        changed, highest, minus_lowest = self._world.allreduce(np.array(rows, np.int64), "max").T
        self._hashes = dict(compress(self._hashes.items(), (changed == 0) & (highest == -minus_lowest)))
        moved = {key: _frozen_key(key) for key in self._hashes}
        for section in sections.values():
            section.refer_to(moved)
        if not self._is_first or not moved:
            return None
        self._is_first = False
        state: dict[str, Any | Piece] = {new: shards[key] for key, new in moved.items() if key in shards}
        state |= divide(self._world, {new: arrays[key] for key, new in moved.items() if key in arrays})
        saved = self._folder.saved if self._has_files else None
        return FrozenFiles(self._world, self._folder.files, set(moved.values()), state, saved)


def _key_of(path: str, parameter: torch.Tensor) -> str:
    """Return the key of a parameter in a checkpoint. `Objects.sections` has sharded ones among the buffers."""
    module, _, name = path.partition(".")
    return f"{'state' if is_dense(parameter) else 'buffers'}.{module}/{name}"


def _frozen_key(key: str) -> str:
    """Return the key in the frozen files for one of a checkpoint. It is the same with and without shards."""
    return f"{FROZEN}state.{key.partition('.')[2]}"
