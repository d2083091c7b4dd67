"""One vector for a text, as sentence-transformers makes it, and the files in which that library says how.

ids -> encoder -> the mean of the real positions, or the first one -> divided by its length
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.files import parsing
from mpitrain.base.messages.escaping import one_line
from mpitrain.data.samples.settings import Settings, is_number, text_of
from mpitrain.errors import UsageError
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


USUAL = {
    POOLING: {"word_embedding_dimension": ..., "embedding_dimension": ..., "include_prompt": True},
    SENTENCE_CONFIG: {
        "max_seq_length": ...,
        "do_lower_case": False,
        "transformer_task": "feature-extraction",
        "modality_config": {"text": {"method": "forward", "method_output_name": "last_hidden_state"}},
        "module_output_name": "token_embeddings",
    },
    SENTENCE_MODEL: {"__version__": ..., "model_type": "SentenceTransformer", "similarity_fn_name": "cosine"},
}
"""For each file, the settings that training obeys: with any value (...), or with this one."""


class SentenceSettings(NamedTuple):
    """What the files of sentence-transformers say of a model.

    Attributes:
        mode: How the positions are pooled: "mean" or "cls".
        longest: The number of tokens after which texts are cut; 0 if the files do not say.
        normalises: Whether the published vectors have the length 1, as ours do.
        contents: All settings of each file. An export keeps them.
    """

    mode: str = "mean"
    longest: int = 0
    normalises: bool = True
    contents: Mapping[str, dict[str, Any]] = {}

    @classmethod
    def of(cls, folder: Path) -> "SentenceSettings":
        """Read the files of a model, if it has any. Raise `UsageError` for steps that are not implemented."""
        if not (path := folder / MODULES).exists():
            return cls()
        with parsing(f"{path}: damaged", "expected a list of modules", LookupError, TypeError, AttributeError):
            steps = [(one["type"].rpartition(".")[2], one["path"]) for one in json.loads(text_of(path))]
        if steps not in (list(STEPS.items()), list(STEPS.items())[:2]):
            found = ", ".join(kind for kind, _ in steps)
            raise UsageError(f"{path}: {found} is not supported, expected {', '.join(STEPS)} and no others")
        files = {name: Settings.of(folder / name) for name in USUAL}
        pooling, transformer = files[POOLING], files[SENTENCE_CONFIG]
        transformer.choice("do_lower_case", False)
        files[SENTENCE_MODEL].choice("default_prompt_name", None)
        modes = [name for name, value in pooling.content.items() if name.startswith("pooling_mode_") and value]
        if modes[1:] or (modes and modes[0] not in MODES):
            pooling.refuse(modes[-1], f"only one of {' and '.join(MODES)}")
        return cls(
            MODES[modes[0]] if modes else str(pooling.choice("pooling_mode", "mean", "cls")),
            int(transformer.get("max_seq_length", 0, lambda value: is_number(value) and value >= 1, "1 or more")),
            len(steps) == len(STEPS),
            {name: settings.content for name, settings in files.items()},
        )

    def notes(self) -> list[str]:
        """Return a line for each thing that training does otherwise than the files say."""
        unused = [
            name
            for file, content in self.contents.items()
            for name, value in content.items()
            if _says_something(value)
            and not name.startswith("pooling_mode")
            and USUAL[file].get(name) not in (..., value)
        ]
        notes = [f"settings of sentence-transformers that are only exported, not used: {one_line(', '.join(unused))}"]
        if "prompts" in unused:
            notes[0] += "; to train with a prompt, put it before each text"
        return notes * bool(unused) + ["the vectors get the length 1, also in the export"] * (not self.normalises)

    def layers(self) -> Layers:
        """Return the layers from (batch, length, width) to vectors of length 1."""
        return {"pooled": GlobalAveragePool() if self.mode == "mean" else FirstPosition(), "unit": UnitLength()}

    def files(self, width: int, longest: int) -> dict[str, Any]:
        """Return the content of the files with which sentence-transformers computes the same, by name."""
        modules = [
            {"idx": number, "name": str(number), "path": path, "type": f"sentence_transformers.models.{kind}"}
            for number, (kind, path) in enumerate(STEPS.items())
        ]
        pooling = {"word_embedding_dimension": width} | {name: one == self.mode for name, one in MODES.items()}
        own = self.contents.get(POOLING, {})
        pooling |= {name: own[name] for name in own if not name.startswith("pooling_mode") and "dimension" not in name}
        transformer = self.contents.get(SENTENCE_CONFIG, {}) | {"max_seq_length": longest, "do_lower_case": False}
        return {MODULES: modules, POOLING: pooling, SENTENCE_CONFIG: transformer}


def _says_something(value: Any) -> bool:
    """Return whether a setting is more than a blank: the library writes null, and prompts without text."""
    return any(map(_says_something, value.values())) if isinstance(value, dict) else value not in (None, "")
