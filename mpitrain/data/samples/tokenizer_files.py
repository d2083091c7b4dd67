"""The files of a tokenizer, joined into one tokenizer.json that gives the ids of transformers 5.

    tokenizer.json            the vocabulary; and all steps from text to ids, unless the class builds its own
    vocab.txt, or vocab.json with merges.txt    the vocabulary, if there is no tokenizer.json
    tokenizer_config.json     the class and its settings, special and added tokens, chat templates
    special_tokens_map.json   special tokens, and
    added_tokens.json         added tokens: both only if tokenizer_config.json has no `added_tokens_decoder`
    config.json               the class, if tokenizer_config.json names none; the token at which the model stops
    chat_template.jinja, additional_chat_templates/tool_use.jinja    win over the templates in tokenizer_config.json

A class such as LlamaTokenizer takes only the vocabulary and the post-processor from tokenizer.json. `CLASSES` says what
each puts in the place of the rest.
"""

import json
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import parsing
from mpitrain.data.samples.settings import Settings, is_a, text_of
from mpitrain.data.wording import shortened
from mpitrain.errors import UsageError

SPECIAL_TOKENS = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")
TOOL_TEMPLATE = "additional_chat_templates/tool_use.jinja"
SPACE = "\u2581"  # as SentencePiece writes it

Steps = dict[str, Any]
"""Parts of a tokenizer.json by their names, such as "normalizer"."""

BARE: Steps = {"version": "1.0", "added_tokens": []} | dict.fromkeys(
    ("truncation", "padding", "normalizer", "pre_tokenizer", "post_processor", "decoder")
)
"""A tokenizer.json without its vocabulary and without steps."""

USUAL_CLASSES = {
    "gpt2": "GPT2Tokenizer",
    "bert": "BertTokenizer",
    "distilbert": "BertTokenizer",
    "roberta": "RobertaTokenizer",
    "xlm-roberta": "XLMRobertaTokenizer",
    **dict.fromkeys(("qwen3", "qwen3_moe"), "Qwen2Tokenizer"),
    **dict.fromkeys(("gemma2", "gemma3_text"), "GemmaTokenizer"),
}
"""The class that transformers takes for a `model_type`, if the settings name none."""

FIXED_CLASSES = {
    **dict.fromkeys(("modernbert", "mistral", "mixtral", "phi3", "olmo2"), "TokenizersBackend"),
    "qwen2": "Qwen2Tokenizer",
}
"""The class that it takes whatever they name."""


class TokenizerFiles:
    """The tokenizer in a folder. Each method raises `UsageError` for a file or a setting that is broken."""

    def __init__(self, folder: Path, base: Path | None = None):
        self.folder = folder
        self.config = Settings.of(folder / "tokenizer_config.json")
        self._file = Settings.of(folder / "tokenizer.json")
        self._text = text_of(self._file.path) if self._file.path.exists() else ""
        self._model = Settings.of((base or folder) / "config.json")  # an adapter has none of its own
        self._has_file = bool(self._text)
        if not self._has_file and (model := self._older_model()):
            self._file = Settings(self._file.path, BARE | model)
            self._text = json.dumps(self._file.content)
        self._is_modern = "added_tokens_decoder" in self.config.content
        self._sources = [self.config]
        if not self._is_modern:
            self._sources.append(Settings.of(folder / "special_tokens_map.json"))

    def _older_model(self) -> Steps:
        """Return the vocabulary in the files that came before tokenizer.json, as steps; none if they are missing."""
        name = self._named_class()
        words, tokens, merges = (self.folder / file for file in ("vocab.txt", "vocab.json", "merges.txt"))
        if name in CLASSES and CLASSES[name].model == "WordPiece" and words.exists():
            vocabulary = {word: number for number, word in enumerate(_lines(words))}
            decoder = {"type": "WordPiece", "prefix": "##", "cleanup": True}
            return {"model": {"type": "WordPiece", "vocab": vocabulary}, "decoder": decoder}
        if name in ("GPT2Tokenizer", "RobertaTokenizer") and tokens.exists() and merges.exists():
            pairs = [line for line in _lines(merges) if line and not line.startswith("#version")]
            return {"model": {"type": "BPE", "vocab": Settings.of(tokens).content, "merges": pairs}}
        return {}

    # The class.

    def _named_class(self) -> str:
        """Return the class that the settings name, or else the usual one of the model's family."""
        family = str(self._model.content.get("model_type"))
        named = (one.get("tokenizer_class", "", is_a(str), "a name") for one in (self.config, self._model))
        return FIXED_CLASSES.get(family, next(filter(None, named), USUAL_CLASSES.get(family, ""))).removesuffix("Fast")

    @cached_property
    def _class_name(self) -> str:
        """The class that transformers takes; "" for the one that uses tokenizer.json as it is."""
        name = self._named_class()
        is_plain = name in ("PreTrainedTokenizer", "TokenizersBackend", "PythonBackend", "BloomTokenizer")
        return "" if is_plain or (name == "LlamaTokenizer" and '"ByteLevel"' in self._text) else name

    @cached_property
    def _class(self) -> "TokenizerClass | None":
        """The tokenizer class that the settings name; None unless it is known and fits the kind of vocabulary."""
        found, model = CLASSES.get(self._class_name), self._file.get("model", {}, is_a(dict), "an object")
        return found if found is not None and model.get("type", found.model) == found.model and model else None

    def refusals(self) -> tuple[tuple[str, str], ...]:
        """Return `Preprocessing.refusals`, for what transformers would do with these files that is not implemented."""
        found = []
        if self._text and self._class_name not in ("", *CLASSES):
            why = (
                f"{self.folder}: the tokenizer class {shortened(self._class_name)} is not supported, and may give "
                f"other ids than tokenizer.json; to use that file as it is, give a copy of it as --tokenizer"
            )
            found.append(("inputs", why))
        if self.config.content.get("sanitize_control_tokens"):
            why = (
                f"{self.config.path}: sanitize_control_tokens is not supported, expected false: a special token in a "
                f"message would stay one; if your messages have none, remove that setting from a copy of the model"
            )
            found.append(("chats", why))
        return tuple(found)

    def fits_class(self) -> bool:
        """Return False if the class is for another kind of vocabulary. Then tokenizer.json is used as it is."""
        return not self._class_name or self._class is not None

    def gives_token_types(self) -> bool:
        """Return whether transformers gives the model the token types of a pair."""
        names = self.config.get("model_input_names", None, is_a(list), "a list")
        if names is not None:
            return "token_type_ids" in names
        if not self._text or (self._class_name and self._class_name not in CLASSES):
            return True
        return bool(self._class_name) and CLASSES[self._class_name].token_types

    def flag(self, name: str, default: bool | None) -> Any:
        """Return a setting that is true or false."""
        return self.config.get(name, default, is_a(bool), "true or false")

    # Special and added tokens.

    @cached_property
    def _special(self) -> dict[str, Any]:
        """The special tokens by their names: each a text, an object with its flags, or None."""
        found: dict[str, Any] = dict(self._class.special if self._class else {})
        padding = self._file.get("padding", {}, is_a(dict), "an object")
        if self._class is None and _is_token(padding.get("pad_token")):
            found["pad_token"] = padding["pad_token"]
        own: dict[str, Any] = {}
        for source in self._sources:
            given = source.content
            found |= {name: source.get(name, None, _is_token, "a token") for name in SPECIAL_TOKENS if name in given}
            own |= {name: given[name] for name in given if name.endswith("_token") and name not in SPECIAL_TOKENS}
            own |= extra if isinstance(extra := given.get("extra_special_tokens"), dict) else {}
        ordered = {name: found[name] for name in SPECIAL_TOKENS if name in found}
        return ordered | {name: token for name, token in own.items() if _is_token(token)}

    def special_tokens(self) -> tuple[tuple[str, str], ...]:
        """Return pairs such as ("eos_token", "</s>"); with "" where the settings say that there is none."""
        return tuple((name, _content(token)) for name, token in self._special.items())

    def end_token(self) -> str:
        """Return the token at which the model stops, if the tokenizer names no "eos_token"; else ""."""
        if self._special.get("eos_token"):
            return ""
        generation = Settings.of(self.folder / "generation_config.json").content.get("eos_token_id")
        ends = self._model.content.get("eos_token_id") if generation is None else generation
        end = ends[0] if isinstance(ends, list) and ends else ends
        with self._faults():
            ids = self._vocabulary | {token["content"]: token["id"] for token in self._added}
        return next((token for token, number in ids.items() if number == end), "")

    def _unnamed(self) -> list[Any]:
        """Return the special tokens that have no name."""

        def tokens(source: Settings, name: str) -> list[Any]:
            found = source.get(name, [], lambda some: isinstance(some, dict) or _are_tokens(some), "a list of tokens")
            return found if isinstance(found, list) else []

        old, new = "additional_special_tokens", "extra_special_tokens"
        found = tokens(self.config, new) or tokens(self.config, old)
        for source in self._sources[1:]:
            found = found + tokens(source, new)
            if not found and old not in self.config.content:
                found = tokens(source, old)
        return found

    @cached_property
    def _vocabulary(self) -> dict[str, int]:
        """The ids of the tokens that are not added ones."""
        found = self._file.content.get("model", {}).get("vocab", {})
        return found if isinstance(found, dict) else {entry[0]: number for number, entry in enumerate(found)}

    @cached_property
    def _added(self) -> list[dict[str, Any]]:
        """The added tokens, as tokenizer.json lists them. One that is new gets the next free id."""
        in_file = self._file.get("added_tokens", [], _are_tokens, "a list of tokens")
        if self._is_modern:
            given = self.config.get("added_tokens_decoder", {}, _are_numbered, "tokens by their ids")
            numbered = {int(number): token for number, token in given.items()}
        else:
            listed = Settings.of(self.folder / "added_tokens.json")
            named = {_content(token) for token in (*self._special.values(), *self._unnamed())}
            numbered = {
                listed.get(text, 0, is_a(int), "an id"): {"content": text, "special": text in named}
                for text in listed.content
            }
            numbered |= {token["id"]: token for token in in_file}
        tokens = {token["content"]: token for token in ([] if self._class else in_file)}
        tokens |= {numbered[number]["content"]: numbered[number] for number in sorted(numbered)}
        for token in filter(_content, (*self._special.values(), *self._unnamed())):
            flags = token if isinstance(token, dict) else {"content": token}
            tokens.setdefault(flags["content"], flags | {"special": True})
        free, found = len(self._vocabulary), []
        for text, token in tokens.items():
            number = self._vocabulary.get(text, free)
            free += text not in self._vocabulary
            flags = {name: bool(token.get(name)) for name in ("single_word", "lstrip", "rstrip", "special")}
            normalized = bool(token.get("normalized", not flags["special"]))
            found.append({"id": number, "content": text, **flags, "normalized": normalized})
        return sorted(found, key=lambda token: token["id"])

    # The whole.

    def _faults(self) -> Any:
        wrong = f"{self._file.path}: no tokenizer"
        return parsing(wrong, "expected the model's own file; fetch it again", LookupError, TypeError, AttributeError)

    def definition(self) -> str:
        """Return the content of a tokenizer.json that has all settings; "" if there is no vocabulary."""
        if not self._text:
            return ""
        content = self._file.content
        if not self._has_file and content["model"]["type"] == "WordPiece":
            unknown = self.named("unk_token")
            if unknown not in self._vocabulary:
                raise UsageError(
                    f"{self.folder / 'vocab.txt'}: no line {unknown}, expected the model's own file; fetch it again"
                )
        with self._faults():
            steps: Steps = {"added_tokens": self._added} | (self._class.steps(self) if self._class else {})
            if "model" in steps:
                model = content["model"]
                same = all((model.get(name) or None) == (value or None) for name, value in steps["model"].items())
                steps["model"] = model if same and self._has_file else model | steps["model"]
            if not steps.get("post_processor", content.get("post_processor")):
                steps["post_processor"] = self.frames("A", "A | B")
        changed = {name: step for name, step in steps.items() if not _agree(content.get(name), step)}
        return json.dumps(content | changed) if changed else self._text

    def named(self, name: str) -> str:
        """Return the text of a special token such as "unk_token"; "" if there is none."""
        return _content(self._special.get(name))

    def frames(self, single: str, pair: str) -> Steps:
        """Return a post-processor. Its frames are given as "cls_token A sep_token | B"; token type 1 follows "|"."""
        ids = {token["content"]: token["id"] for token in self._added}
        used = [self.named(word) for word in pair.split() if self.named(word)]

        def pieces(frame: str) -> list[Steps]:
            words = [(word, kind) for kind, part in enumerate(frame.split("|")) for word in part.split()]
            return [
                {"SpecialToken" if self.named(word) else "Sequence": {"id": self.named(word) or word, "type_id": kind}}
                for word, kind in words
                if word in "AB" or self.named(word)
            ]

        special = {token: {"id": token, "ids": [ids[token]], "tokens": [token]} for token in used}
        return {"type": "TemplateProcessing", "single": pieces(single), "pair": pieces(pair), "special_tokens": special}

    def character_map(self) -> Steps | None:
        """Return the normalizer of tokenizer.json that comes from SentencePiece, if there is one."""
        step = self._file.content.get("normalizer") or {}
        return next((one for one in step.get("normalizers", [step]) if one.get("type") == "Precompiled"), None)

    def templates(self) -> tuple[str, str]:
        """Return the chat template, and the one for chats with tools; "" for one that is not there."""
        paths = self.folder / "chat_template.jinja", self.folder / TOOL_TEMPLATE
        default, for_tools = (text_of(path).replace("\r\n", "\n") if path.exists() else "" for path in paths)
        if paths[0].exists():
            return default, for_tools

        def by_name(value: Any) -> dict[str, str]:
            if isinstance(value, list):
                value = {str(one.get("name")): one.get("template") for one in value if isinstance(one, dict)}
            pairs = value.items() if isinstance(value, dict) else [("default", value)]
            return {name: text for name, text in pairs if isinstance(text, str)}

        expected = 'a template, or a list with one of the name "default"'
        found = by_name(self.config.get("chat_template", "", lambda value: "default" in by_name(value), expected))
        return found["default"], for_tools or found.get("tool_use", "")

    def as_released(self) -> tuple[str, tuple[tuple[str, str], ...]]:
        """Return `definition` and `special_tokens` as release 0.3.0 read them: it knew no classes."""
        content = dict(self._file.content)
        for name, step, kind, own_name in (
            ("do_lower_case", "normalizer", "BertNormalizer", "lowercase"),
            ("strip_accents", "normalizer", "BertNormalizer", "strip_accents"),
            ("tokenize_chinese_chars", "normalizer", "BertNormalizer", "handle_chinese_chars"),
            ("add_prefix_space", "pre_tokenizer", "ByteLevel", "add_prefix_space"),
        ):
            settings, wanted = self._file.get(step, {}, is_a(dict), "an object"), self.flag(name, None)
            if settings.get("type") == kind and wanted is not None:
                content[step] = content[step] | {own_name: wanted}
        given = ((name, source.content.get(name)) for source in self._sources for name in SPECIAL_TOKENS)
        special = {name: _content(token) for name, token in given if _content(token)}
        definition = self._text if content == self._file.content else json.dumps(content)
        return definition if self._has_file else "", tuple(special.items())


def _lines(path: Path) -> list[str]:
    """Return the lines of a file. Only line ends divide them: a token may be any other separator of Unicode."""
    return text_of(path).replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n").split("\n")


def _content(token: Any) -> str:
    return str((token["content"] if isinstance(token, dict) else token) or "")


def _is_token(value: Any) -> bool:
    return isinstance(value.get("content") if isinstance(value, dict) else value, str)


def _are_tokens(value: Any) -> bool:
    return isinstance(value, list) and all(map(_is_token, value))


def _are_numbered(value: Any) -> bool:
    return isinstance(value, dict) and all(
        number.isdecimal() and isinstance(token, dict) and _is_token(token) for number, token in value.items()
    )


def _agree(found: Any, wanted: Any) -> bool:
    """Return whether a step of tokenizer.json is the `wanted` one. Older files omit `use_regex`, which is then true."""
    if isinstance(found, dict) and found.get("type") == "ByteLevel" and isinstance(wanted, dict):
        found = {"use_regex": True} | found | {"trim_offsets": wanted.get("trim_offsets")}  # which changes no id
    return bool(found == wanted)


# The classes of transformers.


class TokenizerClass(NamedTuple):
    """A class: the kind of its vocabulary, the steps that it builds, and its default special tokens."""

    model: str
    steps: Callable[[TokenizerFiles], Steps]
    special: dict[str, str | None]
    token_types: bool = False


BPE = {
    **dict.fromkeys(("dropout", "unk_token", "continuing_subword_prefix", "end_of_word_suffix")),
    **dict.fromkeys(("fuse_unk", "byte_fallback", "ignore_merges"), False),
}
QWEN_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def _bytes(files: TokenizerFiles, splits: bool = True) -> Steps:
    prefix = files.flag("add_prefix_space", False)
    return {"type": "ByteLevel", "add_prefix_space": prefix, "trim_offsets": True, "use_regex": splits}


def _gpt2(files: TokenizerFiles) -> Steps:
    decoder = _bytes(files) | {"add_prefix_space": True}
    return {"model": BPE, "normalizer": None, "pre_tokenizer": _bytes(files), "decoder": decoder}


def _roberta(files: TokenizerFiles) -> Steps:
    frames = files.frames("cls_token A sep_token", "cls_token A sep_token sep_token B sep_token")
    return _gpt2(files) | {"post_processor": frames}


def _qwen2(files: TokenizerFiles) -> Steps:
    words = {"type": "Split", "pattern": {"Regex": QWEN_WORDS}, "behavior": "Isolated", "invert": False}
    steps = {"type": "Sequence", "pretokenizers": [words, _bytes(files, splits=False)]}
    return _gpt2(files) | {"normalizer": {"type": "NFC"}, "pre_tokenizer": steps}


def _llama(files: TokenizerFiles) -> Steps:
    prefix = files.flag("add_prefix_space", True)
    scheme = "never" if not prefix else "always" if files.flag("legacy", False) else "first"
    decoders: list[Steps] = [{"type": "Replace", "pattern": {"String": SPACE}, "content": " "}]
    decoders += [{"type": "ByteFallback"}, {"type": "Fuse"}]
    decoders += [{"type": "Strip", "content": " ", "start": 1, "stop": 0}] if prefix else []
    return {
        "model": BPE | {"fuse_unk": True, "byte_fallback": True},
        "normalizer": None,
        "pre_tokenizer": {"type": "Metaspace", "replacement": SPACE, "prepend_scheme": scheme, "split": False},
        "decoder": {"type": "Sequence", "decoders": decoders},
    }


def _gemma(files: TokenizerFiles) -> Steps:
    spaces = {"type": "Replace", "pattern": {"String": SPACE}, "content": " "}
    words = {"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": False}
    return {
        "model": BPE | {"fuse_unk": True, "byte_fallback": True, "unk_token": files.named("unk_token")},
        "normalizer": {"type": "Replace", "pattern": {"String": " "}, "content": SPACE},
        "pre_tokenizer": words,
        "decoder": {"type": "Sequence", "decoders": [spaces, {"type": "ByteFallback"}, {"type": "Fuse"}]},
    }


def _bert(files: TokenizerFiles) -> Steps:
    model = {"unk_token": files.named("unk_token"), "continuing_subword_prefix": "##", "max_input_chars_per_word": 100}
    normalizer = {
        "type": "BertNormalizer",
        "clean_text": True,
        "handle_chinese_chars": files.flag("tokenize_chinese_chars", True),
        "strip_accents": files.flag("strip_accents", None),
        "lowercase": files.flag("do_lower_case", True),
    }
    return {
        "model": model,
        "normalizer": normalizer,
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": files.frames("cls_token A sep_token", "cls_token A sep_token | B sep_token"),
    }


def _xlm_roberta(files: TokenizerFiles) -> Steps:
    scheme = "always" if files.flag("add_prefix_space", True) else "never"
    spaces = {"type": "Metaspace", "replacement": SPACE, "prepend_scheme": scheme, "split": True}
    return {
        "model": {"unk_id": 3, "byte_fallback": False},
        "normalizer": files.character_map(),
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [{"type": "WhitespaceSplit"}, spaces]},
        "post_processor": files.frames("bos_token A eos_token", "bos_token A eos_token eos_token B eos_token"),
    }


def _names(*tokens: str | None) -> dict[str, str | None]:
    """Return special tokens, given in the order of `SPECIAL_TOKENS`, by their names."""
    return dict(zip(SPECIAL_TOKENS, tokens, strict=False))


END = "<|endoftext|>"
OF_BERT = _names(None, None, "[UNK]", "[SEP]", "[PAD]", "[CLS]", "[MASK]")
OF_ROBERTA = _names("<s>", "</s>", "<unk>", "</s>", "<pad>", "<s>", "<mask>")
CLASSES = {
    "GPT2Tokenizer": TokenizerClass("BPE", _gpt2, _names(END, END, END)),
    "Qwen2Tokenizer": TokenizerClass("BPE", _qwen2, _names(None, END, END, None, END)),
    "LlamaTokenizer": TokenizerClass("BPE", _llama, _names("<s>", "</s>", "<unk>")),
    "GemmaTokenizer": TokenizerClass("BPE", _gemma, _names("<bos>", "<eos>", "<unk>", None, "<pad>", None, "<mask>")),
    "RobertaTokenizer": TokenizerClass("BPE", _roberta, OF_ROBERTA),
    "XLMRobertaTokenizer": TokenizerClass("Unigram", _xlm_roberta, OF_ROBERTA),
    "BertTokenizer": TokenizerClass("WordPiece", _bert, OF_BERT, token_types=True),
    "ElectraTokenizer": TokenizerClass("WordPiece", _bert, OF_BERT, token_types=True),
    "DistilBertTokenizer": TokenizerClass("WordPiece", _bert, OF_BERT),
}
