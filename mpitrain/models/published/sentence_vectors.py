"""One vector for a text, as sentence-transformers makes it, and the files in which that library says how.

ids -> encoder -> the mean of the real positions, or the first one -> divided by its length
"""

import json
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.array import Array
from mpitrain.data.samples.settings import Settings, text_of
from mpitrain.errors import UsageError
from mpitrain.files import parsing
from mpitrain.models.published.encoder import FirstPosition, Layers
from mpitrain.models.published.files import MODULES, POOLING, SENTENCE_CONFIG, SENTENCE_MODEL
from mpitrain.nn.layers.pooling import GlobalAveragePool
from mpitrain.nn.modules.module import Module

MODES = {"pooling_mode_mean_tokens": "mean", "pooling_mode_cls_token": "cls"}
STEPS = {"Transformer": "", "Pooling": "1_Pooling", "Normalize": "2_Normalize"}
"""The modules of sentence-transformers that are implemented, and their folders."""


class UnitLength(Module):
    """Divides each vector by its length."""

    static = True

    def __call__(self, x: Array) -> Array:  # type: ignore[override]
        return x / np.sqrt((x * x).sum(axis=1, keepdims=True) + 1e-24)


def pooling_of(folder: Path) -> str:
    """Return "mean" or "cls", as the files of a model say; without any, "mean". Raise `UsageError` for other steps."""
    if not (folder / MODULES).exists():
        return "mean"
    with parsing(f"{folder / MODULES}: damaged", "expected a list of modules", LookupError, TypeError, AttributeError):
        steps = [(one["type"].rpartition(".")[2], one["path"]) for one in json.loads(text_of(folder / MODULES))]
    if steps not in (list(STEPS.items()), list(STEPS.items())[:2]):
        found = ", ".join(kind for kind, _ in steps)
        raise UsageError(f"{folder / MODULES}: {found} is not supported, expected {', '.join(STEPS)} and no others")
    Settings.of(folder / SENTENCE_CONFIG).choice("do_lower_case", False)
    Settings.of(folder / SENTENCE_MODEL).choice("default_prompt_name", None)
    pooling = Settings.of(folder / POOLING)
    modes = [name for name, value in pooling.content.items() if name.startswith("pooling_mode_") and value]
    if modes[1:] or (modes and modes[0] not in MODES):
        pooling.refuse(modes[-1], f"only one of {' and '.join(MODES)}")
    return MODES[modes[0]] if modes else str(pooling.choice("pooling_mode", "mean", "cls"))


def pooling_layers(mode: str) -> Layers:
    """Return the layers from (batch, length, width) to vectors of length 1."""
    return {"pooled": GlobalAveragePool() if mode == "mean" else FirstPosition(), "unit": UnitLength()}


def sentence_files(mode: str, width: int, longest: int) -> dict[str, Any]:
    """Return the content of the files with which sentence-transformers computes the same, by name."""
    modules = [
        {"idx": number, "name": str(number), "path": path, "type": f"sentence_transformers.models.{kind}"}
        for number, (kind, path) in enumerate(STEPS.items())
    ]
    return {
        MODULES: modules,
        POOLING: {"word_embedding_dimension": width} | {name: one == mode for name, one in MODES.items()},
        SENTENCE_CONFIG: {"max_seq_length": longest, "do_lower_case": False},
    }
