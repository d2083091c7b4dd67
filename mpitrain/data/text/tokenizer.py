"""Tokenizers of Hugging Face's `tokenizers`, before and since its version 1.0, which encodes only after `compile()`."""

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import decoded, parsing, read
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.preprocessing import BEYOND_THE_TABLE, Preprocessing
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError

FILE = "tokenizer.json"
ENDS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")
"""How tokenizers name the token that ends a document."""

USUAL = {
    "eos_token": ENDS,
    "bos_token": ("<|begin_of_text|>", "<s>", "<bos>", "<|endoftext|>"),
    "pad_token": ("[PAD]", "<pad>"),
    "unk_token": ("[UNK]", "<unk>"),
    "cls_token": ("[CLS]",),
    "sep_token": ("[SEP]",),
    "mask_token": ("[MASK]", "<mask>"),
}
"""The special tokens of a published model whose files say nothing of them. No chat template gets these."""

OF_THE_RUN = "the run's tokenizer"


class Bytes:
    """The tokenizer of those who name none: the ids of a text are its bytes in UTF-8."""

    definition, vocabulary, unit = "", 0, "bytes"
    dtype: np.dtype[Any] = np.dtype(np.uint8)
    begin = np.empty(0, np.uint8)  # of a document
    end = np.frombuffer(b"\n", np.uint8)
    settings = ""  # all that decides the ids, besides the definition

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
        self.begin = np.empty(0, self.dtype)
        ends = [number for name in ENDS if (number := self._tokenizer.token_to_id(name)) is not None]
        self.end = np.array(ends[:1], self.dtype) if ends else self.encode(["\n"])[0]

    def encode(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Return the ids of each text, without special tokens around them."""
        valid = [text.encode(errors="replace").decode() for text in texts]
        with parsing(f"{self.where}: cannot encode the text", "expected a tokenizer that can", Exception):
            found = [self._tokenizer.encode(text, add_special_tokens=False).ids for text in valid]
        return [np.array(ids, self.dtype) for ids in found]

    def parts_ideographs(self) -> bool:
        """Return whether each Chinese character is a word of its own, as for BERT."""
        normaliser = json.loads(self.definition).get("normalizer")
        return '"handle_chinese_chars": true' in json.dumps(normaliser)

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of these ids."""
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=False))


class Frame(NamedTuple):
    """The special tokens around one text or two. Each piece is such ids, or the number of a text; and a token type."""

    pieces: tuple[tuple[list[int] | int, int], ...]

    @property
    def texts(self) -> int:
        """The number of texts."""
        return sum(isinstance(piece, int) for piece, _ in self.pieces)

    @property
    def added(self) -> int:
        """The number of special tokens."""
        return sum(len(piece) for piece, _ in self.pieces if isinstance(piece, list))

    def around(self, texts: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        """Return the ids of the texts between the special tokens, and the type of each token, as int64."""
        ids = [np.asarray(texts[piece] if isinstance(piece, int) else piece, np.int64) for piece, _ in self.pieces]
        return np.concatenate(ids), np.repeat([kind for _, kind in self.pieces], [len(some) for some in ids])


class ModelTokenizer(Tokenizer):
    """The tokenizer of a published model: it knows the model's special tokens, and how many ids the model has.

    The model's table grows to the tokenizer's size, unless its `rows` are fixed already.

    Attributes:
        named: the special tokens that the settings name, by names such as "eos_token".
        special: those of `USUAL`: the named one, or else a usual one if the settings say nothing.
        unknown: the id of text that the vocabulary lacks; None if there is none.
        added_ids: the text of each token that is never split, by its id.
    """

    known = 0  # ids that the tokenizer has; `vocabulary` is the number that the model has

    def __init__(self, definition: str, where: str, preprocessing: Preprocessing, rows: int = 0):
        super().__init__(definition, where)
        self.known, self.vocabulary = self.vocabulary, rows or max(preprocessing.vocabulary, self.vocabulary)
        self.longest, self.settings = preprocessing.longest, repr((preprocessing.takes, self.vocabulary))
        self.token_types = preprocessing.token_types
        given = dict(preprocessing.special_tokens)
        self.named = {name: token for name, token in given.items() if token and self._id(token) is not None}
        given |= {"eos_token": preprocessing.end_token} if preprocessing.end_token else {}
        self.special = {
            name: found[0]
            for name, usual in USUAL.items()
            if given.get(name) != ""
            and (found := [one for one in (given.get(name), *usual) if one and self._id(one) is not None])
        }
        content = json.loads(definition)
        unknown = content["model"].get("unk_token")
        self.unknown = self._id(unknown) if unknown else content["model"].get("unk_id")
        added = content.get("added_tokens") or ()
        marked = [token["content"] for token in added if token.get("special")]
        self.special_texts = tuple(filter(None, dict.fromkeys([*marked, *self.special.values()])))
        self.special_ids = [number for token in self.special_texts if (number := self._id(token)) is not None]
        self.added_texts = tuple(token["content"] for token in added if token["content"].strip())
        self.added_ids = {number: token for token in self.added_texts if (number := self._id(token)) is not None}
        with parsing(f"{where}: a post_processor that is not supported", "expected a template", LookupError):
            self._frames = self._frames_of(content.get("post_processor"), preprocessing.takes == "whole text")
        for frame in self._frames:
            self._check(frame.around([self.begin] * 2)[0])
        if preprocessing.takes == "next token":
            before = takewhile(lambda piece: isinstance(piece, list), (piece for piece, _ in self.frame(1).pieces))
            self.begin = np.array([number for piece in before for number in np.ravel(piece)], self.dtype)
        if "eos_token" in self.special:
            self.end = np.array([self.id_of("eos_token")], self.dtype)
        elif given.get("eos_token") == "" and preprocessing.takes == "next token":
            self.end = self.encode(["\n"])[0]
        self.end_text = self.special.get("eos_token", "")
        pads = [self._id(self.special[name]) for name in ("pad_token", "eos_token") if name in self.special]
        self.padding = next((number for number in pads if number is not None and number < self.vocabulary), 0)
        self.settings += repr((self.special, self.named))

    def _id(self, token: str) -> int | None:
        return self._tokenizer.token_to_id(token.encode(errors="replace").decode())

    def id_of(self, name: str) -> int:
        """Return the id of a special token such as "mask_token". Raise `UsageError` if there is none."""
        number = self._id(self.special[name]) if name in self.special else None
        if number is None:
            raise UsageError(f"{self.where}: no {name}, expected one such as {USUAL[name][0]}")
        self._check(np.array([number]))
        return number

    def frame(self, texts: int) -> Frame:
        """Return the special tokens around one text, or around two."""
        return self._frames[texts - 1]

    def _frames_of(self, step: dict[str, Any] | None, whole: bool) -> tuple[Frame, Frame]:
        """Return the frames of one text and of two, which a post-processor of a tokenizer.json describes."""
        steps = [] if step is None else step["processors"] if step["type"] == "Sequence" else [step]
        step = next((one for one in steps if one["type"] != "ByteLevel"), None)
        if step is not None and step["type"] == "TemplateProcessing":
            tokens = step["special_tokens"]

            def piece(entry: dict[str, Any]) -> tuple[list[int] | int, int]:
                ((kind, one),) = entry.items()
                return "AB".index(one["id"]) if kind == "Sequence" else tokens[one["id"]]["ids"], one["type_id"]

            return Frame(tuple(map(piece, step["single"]))), Frame(tuple(map(piece, step["pair"])))
        if step is not None:
            first, between = step["cls"][1], step["sep"][1]
        elif whole and {"cls_token", "sep_token"} <= self.special.keys():
            first, between = self.id_of("cls_token"), self.id_of("sep_token")
        else:
            return Frame(((0, 0),)), Frame(((0, 0), (1, 1)))
        one = Frame((([first], 0), (0, 0), ([between], 0)))
        if step is not None and step["type"] == "RobertaProcessing":
            return one, Frame((*one.pieces, ([between], 0), (1, 0), ([between], 0)))
        return one, Frame((*one.pieces, (1, 1), ([between], 1)))

    def encode(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Return the ids of each text. Raise `UsageError` for one that the model has no row for."""
        found = super().encode(texts)
        for ids in found if self.known > self.vocabulary else ():
            self._check(ids)
        return found

    def _check(self, ids: np.ndarray) -> None:
        if (most := int(ids.max(initial=0))) >= self.vocabulary:
            remedy = "use the tokenizer that the model was trained with"
            if self.where == OF_THE_RUN:
                remedy = "no sample of the run had it; remove it, or train again with the model's name as --tokenizer"
            raise UsageError(
                f"{self.where}: token {most:,} ({self.decode([most])!r}), expected ids below {self.vocabulary:,}, "
                f"{BEYOND_THE_TABLE}; {remedy}"
            )._because(BEYOND_THE_TABLE)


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


def tokenizer_of(schema: Schema) -> Tokenizer:
    """Return the tokenizer of a run. Raise `UsageError` if it has none."""
    if not schema.tokenizer:
        raise UsageError("the run has no tokenizer, expected one to turn text into tokens; name it with --tokenizer")
    return _tokenizer(schema.tokenizer, OF_THE_RUN, schema.preprocessing, schema.vocabulary)


def tokenizer_for(request: Request, for_text: bool = True) -> Bytes:
    """Return the tokenizer of the request's schema, else that of --tokenizer, else the model's, else bytes.

    A published model knows no bytes: unless the data are tokens already, not `for_text`, that is a `UsageError`.
    """
    schema, name, preprocessing = request.schema, request.options.tokenizer, request.preprocessing
    if schema is not None and schema.tokenizer:
        return tokenizer_of(schema)
    rows = 0
    if preprocessing is not None and not request.rules.tokenizes_as_transformers:
        preprocessing, rows = preprocessing.as_released(), preprocessing.vocabulary
    if schema is None and name is not None:
        definition = request.once(lambda: definition_of(name), "fetching the tokenizer")
        if preprocessing is not None:  # the model's settings are those of another tokenizer
            preprocessing = replace(preprocessing, special_tokens=tuple(filter(all, preprocessing.special_tokens)))
        return _tokenizer(definition, f"--tokenizer {name}", preprocessing, rows)
    if preprocessing is not None and preprocessing.tokenizer:
        rows = preprocessing.vocabulary if for_text else rows  # it grows only if a text needs that: see catalogue.py
        return ModelTokenizer(preprocessing.tokenizer, "the model's tokenizer", preprocessing, rows)
    if preprocessing is not None and for_text:
        remedy = "give token files, as in the run" if schema else "name one with --tokenizer, or give token files"
        raise UsageError(f"{request.path}: the model has no {FILE}, expected one to turn text into tokens; {remedy}")
    return Bytes()


def _tokenizer(definition: str, where: str, preprocessing: Preprocessing | None, rows: int) -> Tokenizer:
    if preprocessing is None:
        return Tokenizer(definition, where)
    return ModelTokenizer(definition, where, preprocessing, rows)
