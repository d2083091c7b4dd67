"""Tokenizers of Hugging Face's `tokenizers`, before and since its version 1.0, which encodes only after `compile()`."""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.extras import library
from mpitrain.data.request import Request
from mpitrain.files import decoded, parsing, read

FILE = "tokenizer.json"
ENDS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")
"""How tokenizers name the token that ends a document."""


class Bytes:
    """The tokenizer of those who name none: the ids of a text are its bytes in UTF-8."""

    definition, vocabulary, unit = "", 0, "bytes"
    dtype: np.dtype[Any] = np.dtype(np.uint8)
    end = np.frombuffer(b"\n", np.uint8)

    def encode(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Return the ids of each text."""
        return [np.frombuffer(text.encode(errors="replace"), np.uint8) for text in texts]


class Tokenizer(Bytes):
    """The tokenizer that `definition`, the content of a tokenizer.json, describes. `where` names it in messages."""

    unit = "tokens"

    def __init__(self, definition: str, where: str):
        tokenizers = library("tokenizers", f"{where}: a tokenizer")
        with parsing(f"{where}: no tokenizer", f"expected a {FILE}", Exception):  # which is what version 0 raises
            whole_texts = json.loads(definition) | {"padding": None, "truncation": None}
            loaded = tokenizers.Tokenizer.from_str(json.dumps(whole_texts))
            self._tokenizer = loaded.compile() if hasattr(loaded, "compile") else loaded
            self.vocabulary = max(self._tokenizer.get_vocab().values()) + 1
        self.definition, self.where = definition, where
        self.dtype = np.dtype(np.uint16 if self.vocabulary <= 1 << 16 else np.uint32)
        ends = [number for name in ENDS if (number := self._tokenizer.token_to_id(name)) is not None]
        self.end = np.array(ends[:1], self.dtype) if ends else self.encode(["\n"])[0]

    def encode(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Return the ids of each text, without special tokens around them."""
        valid = [text.encode(errors="replace").decode() for text in texts]
        with parsing(f"{self.where}: cannot encode the text", "expected a tokenizer that can", Exception):
            found = [self._tokenizer.encode(text, add_special_tokens=False).ids for text in valid]
        return [np.array(ids, self.dtype) for ids in found]

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of these ids."""
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=False))


def definition_of(name: str) -> str:
    """Return the content of a tokenizer.json: of that file, of the one in that folder, or of that model on the hub."""
    path = Path(os.path.expanduser(name))
    if not (path.exists() or path.is_absolute() or name.startswith(".") or name.endswith(".json")):
        hub = library("huggingface_hub", f"--tokenizer {name}: no such file, and a download")
        expected = f"expected a {FILE}, or the name of a model on the Hugging Face hub that has one"
        with parsing(f"--tokenizer {name}: no such file, and no download", expected, Exception):
            path = Path(hub.hf_hub_download(name, FILE))
    path = path / FILE if path.is_dir() else path
    content = read(path, f"a {FILE}")
    with parsing(f"{path}: no tokenizer", f"expected a {FILE}"):
        return decoded(content)


def tokenizer_for(request: Request) -> Bytes:
    """Return the tokenizer of the request's schema, else the one that --tokenizer names, else bytes."""
    schema, name = request.schema, request.options.tokenizer
    if schema is not None:
        return Tokenizer(schema.tokenizer, "the run's tokenizer") if schema.tokenizer else Bytes()
    if name is None:
        return Bytes()
    return Tokenizer(request.once(lambda: definition_of(name), "fetching the tokenizer"), f"--tokenizer {name}")
