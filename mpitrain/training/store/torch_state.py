"""Read what `mpitrain.torch.State` has saved, without PyTorch.

A *section* is the state of one object, or a part of that. It is stored once if all ranks have the same:

    state.optimiser                     its structure in JSON, which names its arrays; see torch/loop/values.py
    state.optimiser/state/0/exp_avg     one of these; the shards of FSDP2 are `Piece`s of it
    state.model, buffers.model          a module's parameters, and the rest of its state
    3:state.loader, 3:state.loader/...  the same of rank 3, if the ranks differ
    frozen/state.model/0.weight         a parameter that has not changed, in the run's frozen/; the JSON has that key
    generator.torch, strategy, counts   what the loop adds; and `run`, which is plain JSON
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import safetensors
from mpitrain.errors import UsageError
from mpitrain.ops.cast import is_half
from mpitrain.training.store.checkpoint import Checkpoint, read, run_notes
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.saved_state import EACH, SavedArray, SavedState, required

FROZEN = "frozen/"
"""Begins the key of a parameter that is written only once."""


def is_of_torch(run: Path) -> bool:
    """Return whether a folder has the run of a PyTorch loop."""
    folder = RunFolder(run)
    for path in () if folder.config.exists() else folder.saved.values():
        with suppress(UsageError):  # whoever reads the checkpoint reports what is damaged
            return bool(read(path).origin.description.get("caller") == "torch")
    return False


def refuse_torch(run: Path) -> None:
    """Raise `UsageError` if a folder has the run of a PyTorch loop."""
    if is_of_torch(run):
        raise UsageError(
            f"{run}: a run of mpitrain.torch.State, expected a model of mpitrain here; start your program again to "
            f"continue it, or take its weights to PyTorch: mpitrain checkpoint export {run}"
        )


def lazy_array(saved: SavedState, key: str, rank: int = 0) -> SavedArray:
    """Return an array without reading it; that of a `rank`, if each has one."""
    return required(saved, key if key in saved.keys else EACH + key, rank)


def structure_of(saved: SavedState, section: str, rank: int = 0) -> Any:
    """Return the JSON of a section; that of a `rank`, if each has one."""
    return json.loads(np.asarray(lazy_array(saved, section, rank)).tobytes())


def mean_array(saved: SavedState, key: str, ranks: Sequence[int]) -> np.ndarray:
    """Return the mean of an array over those `ranks` that have it. Of integers, it is the first rank's."""
    first = np.array(lazy_array(saved, key, ranks[0]))
    if len(ranks) == 1 or key in saved.keys or not (first.dtype.kind == "f" or is_half(first.dtype)):
        return first
    wide, moves, count = first.astype(np.float64), np.zeros(first.shape), 1
    for found in (saved.find(EACH + key, rank) for rank in ranks[1:]):
        if found is not None and found.shape == first.shape:
            other = np.asarray(found, np.float64)
            moves += np.subtract(other, wide, np.zeros_like(wide), where=other != wide)  # equal ones keep their bits
            count += 1
    return np.asarray(wide + moves / count).astype(first.dtype)


class TorchWeights:
    """The `state_dict` of the model in a checkpoint.

    That is the module called "model", or the only one. Else it is that of a `ModuleDict` of all. `omitted` names what
    safetensors cannot hold; it `lacks_tensors` if that is more than plain values.
    """

    def __init__(self, checkpoint: Checkpoint):
        self._saved = saved = checkpoint.state
        notes = run_notes(saved.find("run"))
        self._ranks = range(checkpoint.origin.ranks if notes["averages"] else 1)
        self._keys: dict[str, str] = {}
        self.kinds: dict[str, tuple[np.dtype, tuple[int, ...]]] = {}
        self.omitted: list[str] = []
        self.lacks_tensors = False
        modules = ["model"] if "model" in notes["modules"] else notes["modules"]
        for module in modules:
            for section in (f"state.{module}", f"buffers.{module}"):
                for name, node in structure_of(saved, section)["items"]:
                    name = name.replace("._orig_mod.", ".").removeprefix("_orig_mod.")  # before format 15
                    self._add(name if len(modules) == 1 else f"{module}.{name}", node)

    def _add(self, name: str, node: Any) -> None:
        if not isinstance(node, dict) or node["type"] != "tensor":
            self.lacks_tensors |= '"key":' in json.dumps(node)
            return self.omitted.append(name)
        array = lazy_array(self._saved, node["key"])
        if node.get("complex") and array.dtype != np.float32:
            self.lacks_tensors = True
            return self.omitted.append(name)
        self._keys[name] = node["key"]
        self.kinds[name] = (np.dtype("c8"), array.shape[:-1]) if node.get("complex") else (array.dtype, array.shape)

    def content(self) -> Iterator[bytes | memoryview]:
        """Yield the bytes of a safetensors file, in which a tied tensor has each of its names."""
        arrays = (mean_array(self._saved, key, self._ranks) for key in self._keys.values())
        return safetensors(self.kinds, arrays, {"format": "pt"})
