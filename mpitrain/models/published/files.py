"""The folder of a published model: its settings, and its weights in one or several mapped safetensors files."""

import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import decoded, parsing, read, read_json, size, write_at_once
from mpitrain.base.files.tensor_files import open_safetensors
from mpitrain.errors import UsageError

CONFIG, WEIGHTS, INDEX = "config.json", "model.safetensors", "model.safetensors.index.json"

ADAPTER, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"

GENERATION, TOKENIZER, TOKENIZER_CONFIG = "generation_config.json", "tokenizer.json", "tokenizer_config.json"
TEMPLATE, MORE_TEMPLATES = "chat_template.jinja", "additional_chat_templates"

TOKENIZER_SETTINGS = (
    TOKENIZER_CONFIG, "special_tokens_map.json", "added_tokens.json", TEMPLATE, "chat_template.json",
    f"{MORE_TEMPLATES}/*.jinja",
)  # fmt: skip
"""What transformers reads beside a tokenizer.json, as patterns."""

VOCABULARIES = (
    "vocab.json", "vocab.txt", "merges.txt", "tokenizer.model*", "*piece*.model", "tiktoken.model", "tekken.json",
)  # fmt: skip
"""The files from which transformers makes a tokenizer if there is no tokenizer.json."""

MODULES, POOLING = "modules.json", "1_Pooling/config.json"
SENTENCE_CONFIG, SENTENCE_MODEL = "sentence_bert_config.json", "config_sentence_transformers.json"
SENTENCE_FILES = (MODULES, POOLING, SENTENCE_CONFIG, SENTENCE_MODEL)
"""Where sentence-transformers says how a text becomes one vector."""

COMPANIONS = (
    TOKENIZER, "tokenizer.*.json", *TOKENIZER_SETTINGS, *VOCABULARIES, GENERATION, "preprocessor_config.json",
    "processor_config.json", *SENTENCE_FILES,
)  # fmt: skip
"""The files that describe a model's inputs. They go with it into a run and into its export."""

TYPES = "types.json"
"""In a run's copy of a model, which has no weights: the type of each published tensor that was not float32."""

EDITION_FILE = "edition.json"
"""In a run's copy of a model: the edition of its network. The copies of the first edition lack it."""

ADAPTER_TRAINING = "adapter.json"
"""In a run's copy of a model: what is known of the adapter of PEFT that the run goes on training."""

OLD_ENDINGS = {
    "LayerNorm.gamma": "LayerNorm.weight",
    "LayerNorm.beta": "LayerNorm.bias",
    ".weight_g": ".parametrizations.weight.original0",
    ".weight_v": ".parametrizations.weight.original1",
}
"""How the names of tensors end in older files, and how they end today."""


def matches(name: str, patterns: Collection[str]) -> bool:
    """Return whether a path below a model's folder has one of the `patterns`, in which * stands for no slash."""
    return any(re.fullmatch(re.escape(one).replace(r"\*", r"[^/\\]*"), name) for one in patterns)


def foreign_files(folder: Path) -> list[Path]:
    """Return the files in the `folder` for a run's copy of a model that no run has written."""
    is_ours = (folder / TYPES).exists()  # written first
    copied = (*COMPANIONS, MORE_TEMPLATES, CONFIG, EDITION_FILE, ADAPTER_TRAINING, TYPES) if is_ours else (TYPES,)
    names = {path: path.relative_to(folder).as_posix() for path in sorted(folder.rglob("*"))}
    return [path for path, name in names.items() if not matches(name.removesuffix(".unfinished"), copied)]


def files_in(folder: Path, patterns: Collection[str]) -> list[str]:
    """Return the paths below `folder` of the files that have one of the `patterns`."""
    found = (path for pattern in patterns for path in sorted(folder.glob(pattern)) if path.is_file())
    return list(dict.fromkeys(path.relative_to(folder).as_posix() for path in found))


def write_files(folder: Path, files: dict[str, bytes]) -> None:
    """Write each content under its path below `folder`, in their order."""
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        write_at_once(folder / name, [content])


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
        below = (path for name in (CONFIG, ADAPTER) for path in folder.glob(f"*/{name}"))
        if inner := max(below, key=lambda path: (len(str(path)), path), default=None):
            raise UsageError(f"{folder}: no {CONFIG}, expected the folder of a model; did you mean {inner.parent}?")
    return json_table(folder / CONFIG, "the settings of a model, as transformers saves them")


def base_of(folder: Path, weights: bool = True) -> str:
    """Return the name of the base model of a folder that has only an adapter; "" for the folder of a whole model.

    Unless its `weights` are needed, a model is whole if it has its settings.
    """
    if not (folder / ADAPTER).exists() or files_in(folder, (WEIGHTS, INDEX) if weights else (CONFIG,)):
        return ""
    settings = json_table(folder / ADAPTER, "the settings of an adapter of PEFT")
    base, revision = settings.get("base_model_name_or_path"), settings.get("revision")
    if not (base and isinstance(base, str) and base.isprintable()):
        raise UsageError(
            f"{folder / ADAPTER}: no base_model_name_or_path, expected the name or the folder of the adapter's base "
            f"model; write it there"
        )
    return f"{base}@{revision}" if revision and not Path(base).exists() else base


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


def open_tensors(folder: Path, prefix: str, heads: tuple[str, ...]) -> dict[str, np.ndarray]:
    """Map all tensors of a model, by the names that transformers gives them today in a model with a head.

    `prefix` and `heads` are as for `prefixed`. Raise `UsageError` if a file is missing or damaged.
    """
    files = weight_files(folder)
    if files == [folder / WEIGHTS] and not files[0].exists():
        raise UsageError(
            f"{folder}: no {WEIGHTS}, expected weights as safetensors: pickles such as pytorch_model.bin are never "
            f"read; convert them with save_pretrained of transformers, or use --from-scratch"
        )
    tensors = {todays_name(name): tensor for file in files for name, tensor in open_weights(file).items()}
    return prefixed(tensors, prefix, heads)


def prefixed(tensors: dict[str, np.ndarray], prefix: str, heads: tuple[str, ...]) -> dict[str, np.ndarray]:
    """Return the tensors with the `prefix`, if none has it, before all that do not begin as one of the `heads`."""
    if any(name.startswith(prefix) for name in tensors):
        return tensors
    return {name if name.startswith(heads) else prefix + name: tensor for name, tensor in tensors.items()}


def open_weights(file: Path) -> dict[str, np.ndarray]:
    """Map the tensors of one file. Raise `UsageError` if it is missing or damaged, or was not pulled by Git LFS."""
    if file.exists() and size(file, WEIGHTS) < 1024 and read(file, WEIGHTS).startswith(b"version https://git-lfs"):
        raise UsageError(f"{file}: a pointer of Git LFS, expected the weights themselves; run git lfs pull there")
    return open_safetensors(file)


def todays_name(name: str) -> str:
    """Return the name of a tensor without the wrappers of torch.compile and of timm, and with today's ending."""
    name = name.removeprefix("_orig_mod.").removeprefix("timm_model.")
    return next((name.removesuffix(old) + new for old, new in OLD_ENDINGS.items() if name.endswith(old)), name)


def as_json(content: Any) -> bytes:
    """Return the content of a file of settings."""
    return json.dumps(content, indent=2).encode() + b"\n"
