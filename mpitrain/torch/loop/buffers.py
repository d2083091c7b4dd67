"""What a forward changes in a model, where a batch is cut into microbatches.

Running statistics are averaged: each microbatch begins with rank 0's of the last step, and the step moves them by the
mean of all moves. For any other change nobody knows what the whole batch would have done, so it is refused.
"""

import re
from typing import Any

import numpy as np
import torch

from mpitrain.errors import UsageError
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.values import Section, array_of
from mpitrain.training.trainer.hardware import hash_of
from mpitrain.world import World

AVERAGED = re.compile(r"running_(mean|var)|num_batches_tracked|(weight)?_[uv]")
"""The buffers of batch norm, instance norm and spectral norm."""


class ForwardChanges:
    """Follows the tensors of some `objects` through the microbatches; none, unless the batch `is_cut`."""

    def __init__(self, objects: Objects, is_cut: bool):
        self._averaged: list[tuple[Any, str]] = []  # a layer's table, and a name there: a forward may assign to it
        self._constant: dict[str, tuple[Any, str]] = {}
        layers = {layer: path for path, layer in objects.layers() if is_cut}
        for layer, path in layers.items():
            if isinstance(layer, torch.nn.SyncBatchNorm):
                raise UsageError(
                    f"state.steps: {path} is a SyncBatchNorm, expected BatchNorm, which sees its microbatch"
                )
            for table in (layer._parameters, layer._buffers):
                for name in (name for name, tensor in table.items() if tensor is not None):
                    if table is layer._buffers and AVERAGED.fullmatch(name):
                        self._averaged.append((table, name))
                    elif name not in layer._non_persistent_buffers_set:
                        self._constant[f"{path}.{name}"] = table, name
        plain = torch.nn.Module.get_extra_state
        self._extra = {
            f"{path}._extra_state": one for one, path in layers.items() if type(one).get_extra_state is not plain
        }
        self._passes = 0

    def begin(self, world: World) -> int:
        """Note the state before the microbatches. Return the length of a move. Collective."""
        self._passes += 1
        self._start = self._statistics() if self._averaged else np.empty(0)
        if self._averaged and world.size > 1:  # a rank may have made a forward alone, as for a sample picture
            self._write(world.bcast(self._start))
        self._marks = self._mark_constants()
        return len(self._start)

    def take_move(self) -> np.ndarray:
        """Return by how much a microbatch has moved the statistics, and undo that."""
        move = self._statistics() - self._start
        self._write(self._start)
        return move

    def check(self) -> None:
        """Raise `UsageError` if the microbatches have changed anything else."""
        for path, before, now in zip([*self._extra, *self._constant], self._marks, self._mark_constants(), strict=True):
            if before != now:
                raise UsageError(
                    f"state.steps: {path} has changed in a microbatch, expected that only of running statistics; "
                    f"change it after `for batch in step`, or compute with a copy; register a cache with "
                    f"persistent=False"
                )

    def end(self, move: np.ndarray) -> None:
        """Move the statistics by the mean `move` of all microbatches."""
        self._write(self._start + move)

    def _mark_constants(self) -> list[Any]:
        tensors = [table[name] for table, name in self._constant.values()]
        extra = [Section("", layer.get_extra_state()).hashes() for layer in self._extra.values()]
        if self._passes.bit_count() == 1:  # now and then by content, since a write to `.data` changes no version
            return [*extra, *(hash_of([array_of(one)]) for one in tensors)]
        return [*extra, *((one._version, one.data_ptr()) for one in tensors)]

    def _statistics(self) -> np.ndarray:
        return np.concatenate([np.empty(0), *(array_of(table[name]).ravel() for table, name in self._averaged)])

    def _write(self, vector: np.ndarray) -> None:
        start = 0
        for tensor in (table[name] for table, name in self._averaged):
            values = torch.from_numpy(vector[start : (start := start + tensor.numel())].reshape(tensor.shape))
            tensor.data.copy_(values if tensor.is_floating_point() else values.round())
