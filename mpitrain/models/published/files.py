"""The folder of a published model: its settings, and its weights in one or several mapped safetensors files."""

from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.files import decoded, parsing, read, read_json, size
from mpitrain.tensor_files import open_safetensors

CONFIG, WEIGHTS, INDEX = "config.json", "model.safetensors", "model.safetensors.index.json"

COMPANIONS = (
    "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json",
    "vocab.txt", "merges.txt", "tokenizer.model", "chat_template.jinja", "generation_config.json",
    "preprocessor_config.json", "processor_config.json",
)  # fmt: skip
"""The files that describe a model's inputs. They go with it into a run and into its export."""

TYPES = "types.json"
"""In a run's copy of a model, which has no weights: the type of each published tensor that was not float32."""

OLD_ENDINGS = {
    "LayerNorm.gamma": "LayerNorm.weight",
    "LayerNorm.beta": "LayerNorm.bias",
    ".weight_g": ".parametrizations.weight.original0",
    ".weight_v": ".parametrizations.weight.original1",
}
"""How the names of tensors end in older files, and how they end today."""


def json_table(path: Path, expected: str) -> dict[str, Any]:
    """Return the object in a JSON file. Raise `UsageError`, which says what was `expected`, if there is none."""
    content = read(path, expected)
    with parsing(f"{path}: not JSON", f"expected {expected}"):
        table = read_json(decoded(content))
    if not isinstance(table, dict):
        raise UsageError(f"{path}: not a table of settings, expected {expected}")
    return table


def read_config(folder: Path) -> dict[str, Any]:
    """Return the settings of a model. Raise `UsageError`, with a hint, for a folder that has none."""
    if not (folder / CONFIG).exists():
        if (folder / "adapter_config.json").exists():
            raise UsageError(f"{folder}: an adapter of PEFT, expected a whole model; save its merge_and_unload()")
        if inner := max(folder.glob(f"*/{CONFIG}"), key=lambda path: (len(str(path)), path), default=None):
            raise UsageError(f"{folder}: no {CONFIG}, expected the folder of a model; did you mean {inner.parent}?")
    return json_table(folder / CONFIG, "the settings of a model, as transformers saves them")


def weight_files(folder: Path) -> list[Path]:
    """Return the files of a model's weights. They may be missing."""
    if (folder / WEIGHTS).exists() or not (folder / INDEX).exists():
        return [folder / WEIGHTS]
    shards = json_table(folder / INDEX, "the index of a model's safetensors files").get("weight_map")
    if not isinstance(shards, dict) or not all(
        isinstance(one, str) and one == Path(one).name for one in shards.values()
    ):
        raise UsageError(f"{folder / INDEX}: expected a weight_map from tensors to files in the same folder")
    return [folder / name for name in sorted(set(shards.values()))]


def open_tensors(folder: Path, prefix: str) -> dict[str, np.ndarray]:
    """Map all tensors of a model, by the names that transformers gives them today in a model with a head.

    `prefix` is put before all names if none has it. Raise `UsageError` if a file is missing or damaged.
    """
    files = weight_files(folder)
    if files == [folder / WEIGHTS] and not files[0].exists():
        raise UsageError(
            f"{folder}: no {WEIGHTS}, expected weights as safetensors: pickles such as pytorch_model.bin are never "
            f"read; convert them with save_pretrained of transformers, or use --from-scratch"
        )
    tensors: dict[str, np.ndarray] = {}
    for file in files:
        if file.exists() and size(file, WEIGHTS) < 1024 and read(file, WEIGHTS).startswith(b"version https://git-lfs"):
            raise UsageError(f"{file}: a pointer of Git LFS, expected the weights themselves; run git lfs pull there")
        tensors |= open_safetensors(file)
    tensors = {name.removeprefix("_orig_mod."): tensor for name, tensor in tensors.items()}  # of torch.compile
    missing = "" if any(name.startswith(prefix) for name in tensors) else prefix
    return {missing + _renamed(name.removeprefix("timm_model.")): tensor for name, tensor in tensors.items()}


def _renamed(name: str) -> str:
    return next((name.removesuffix(old) + new for old, new in OLD_ENDINGS.items() if name.endswith(old)), name)
