"""Tiny tokenizers of each layout, with settings drawn at random and spread over the files where they may stand."""

from model_inputs import WORDS, write_json
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

PIECES = [*WORDS, "The", "Zoë", "你好", "🙂", "1,234.50", "It's", "d", "end", "assistant", "user", "<", "?", "x**2"]
GAPS = [" "] * 8 + ["", "  ", "\n", "\n\n", "\t", "\r\n"]
MARKS = ["<|im_start|>", "<|im_end|>", "<|end|>"]
CLASSES = {
    "bytes": ["GPT2Tokenizer", "GPT2TokenizerFast", "Qwen2Tokenizer", "LlamaTokenizerFast"],
    "llama": ["LlamaTokenizer", "LlamaTokenizerFast"],
    "pieces": ["BertTokenizer", "BertTokenizerFast", "DistilBertTokenizer", "ElectraTokenizer"],
    "unigram": ["XLMRobertaTokenizer"],
}
"""The layouts, and the classes of transformers that are made for each."""


def text(draw, longest=6):
    """Return some words with odd gaps between them, and sometimes before and after."""
    words = "".join(draw.choice(GAPS) + draw.choice(PIECES) for _ in range(draw.randint(1, longest)))
    return draw.choice(["", "", "", " ", "\n"]) + words.strip() + draw.choice(["", "", "", " ", "\n"])


def _bpe(alphabet, space, line, **more):
    merges = [(space, "t"), ("h", "e"), (space + "t", "he"), (space, "a"), (space, "b"), ("o", "o"), ("n", "d")]
    merges += [(space, space), (space, "f"), ("e", "r"), ("t", "he"), (space, "<"), ("d", "a"), ("s", "t")]
    merges += [(line, line)] if line else []
    tokens = dict.fromkeys([*alphabet, *map("".join, merges)])
    return models.BPE({token: number for number, token in enumerate(tokens)}, merges, **more)


def _tokenizer(layout, draw):
    """Return a tokenizer, and its special tokens by their names."""
    named = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    letters = [*map(chr, range(33, 127)), "ë"]
    if layout == "bytes":
        tokenizer = Tokenizer(_bpe(sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġ", "Ċ"))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=draw.random() < 0.2)
        tokenizer.decoder = decoders.ByteLevel()
    elif layout == "llama":
        alphabet = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", *letters]
        tokenizer = Tokenizer(_bpe(alphabet, "▁", "", unk_token="<unk>", byte_fallback=True, fuse_unk=True))
        if draw.random() < 0.5:
            tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        else:
            tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
        steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
        tokenizer.decoder = decoders.Sequence(steps)
    elif layout == "pieces":
        named = {f"{name}_token": f"[{name.upper()}]" for name in ("pad", "unk", "cls", "sep", "mask")}
        tokens = dict.fromkeys([*named.values(), *WORDS, "The", *letters, *(f"##{letter}" for letter in letters), "你"])
        tokenizer = Tokenizer(models.WordPiece({token: at for at, token in enumerate(tokens)}, unk_token="[UNK]"))
        tokenizer.normalizer = normalizers.BertNormalizer(lowercase=draw.random() < 0.5)
        tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.BertPreTokenizer(), decoders.WordPiece()
        named |= {"eos_token": "[SEP]"}
    else:
        tokens = dict.fromkeys(["<s>", "<pad>", "</s>", "<unk>", "▁", "\n", *letters, *(f"▁{word}" for word in WORDS)])
        tokenizer = Tokenizer(models.Unigram([(token, -1 - at / 100) for at, token in enumerate(tokens)], 3))
        tokenizer.normalizer = normalizers.NFKC()
        tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    return tokenizer, named


def write_tokenizer(folder, layout, draw, templates=None, model_type="llama"):
    """Write the files of a tokenizer. `templates` are chat templates by their names."""
    folder.mkdir()
    tokenizer, named = _tokenizer(layout, draw)
    tokenizer.add_special_tokens(list(named.values()))
    first, last = (
        named.get(f"{one}_token") or named[f"{other}_token"] for one, other in (("cls", "bos"), ("sep", "eos"))
    )
    ids = [(token, tokenizer.token_to_id(token)) for token in (first, last)]
    frames = [(f"{first} $A", f"{first} $A {first}:1 $B:1"), ("$A", "$A $B:1")]
    frames += [(f"{first} $A {last}", f"{first} $A {last} $B:1 {last}:1")] * (3 if model_type == "bert" else 0)
    if draw.random() < 0.8:
        tokenizer.post_processor = processors.TemplateProcessing(*draw.choice(frames), special_tokens=ids)
    config, older, model = {}, {}, {"model_type": model_type}
    classes = [*CLASSES[layout], *CLASSES[layout], "PreTrainedTokenizerFast", "TokenizersBackend"]
    classes += ["RobertaTokenizer"] * (2 * (layout == "bytes" and model_type == "bert"))
    if (model_type, layout) not in (("gpt2", "bytes"), ("bert", "pieces")) or draw.random() < 0.7:
        draw.choice([config, config, model])["tokenizer_class"] = draw.choice(classes)
    for name in ("legacy", "add_prefix_space", "add_bos_token", "add_eos_token", "do_lower_case", "strip_accents"):
        if draw.random() < 0.5:
            config[name] = draw.random() < 0.5
    if draw.random() < 0.3:
        config["model_input_names"] = ["input_ids", *draw.choice([[], ["token_type_ids"]]), "attention_mask"]

    def flags(token):
        return {"content": token, "lstrip": False, "rstrip": False, "single_word": False, "normalized": False}

    where = draw.choice(["tokenizer.json", "list", "added_tokens.json", "added_tokens_decoder"])
    is_modern = where == "added_tokens_decoder" or (where != "added_tokens.json" and draw.random() < 0.5)
    numbered = {tokenizer.get_vocab_size() + at: token for at, token in enumerate(MARKS)}
    if where == "tokenizer.json":
        tokenizer.add_special_tokens(MARKS)
    elif where == "added_tokens.json":
        write_json(folder / where, {token: number for number, token in numbered.items()})
    if where in ("list", "added_tokens.json"):
        name = draw.choice(["additional_special_tokens", "extra_special_tokens"])
        (config if is_modern or where != "list" else draw.choice([config, older]))[name] = MARKS
    if is_modern:
        added = {number: str(token) for number, token in tokenizer.get_added_tokens_decoder().items()}
        added |= numbered if where == "added_tokens_decoder" else {}
        config["added_tokens_decoder"] = {number: flags(token) | {"special": True} for number, token in added.items()}
        older["eos_token"] = "<obsolete>"
    if model_type != "bert":
        named |= draw.choice([{}, {"eos_token": "<|im_end|>"}, {"pad_token": "<|new|>"}])
        named |= {"bos_token": None} if layout != "unigram" and draw.random() < 0.3 else {}  # XLM-R's class needs one
        named |= {"eot_token": "<|end|>"}
    for name, token in named.items():
        if is_modern or token is None or draw.random() < 0.5:
            config[name] = token and draw.choice([token, flags(token) | {"__type": "AddedToken"}])
        else:
            older[name] = draw.choice([token, flags(token)])
    if templates and draw.random() < 0.5:
        config["chat_template"] = "{{ 'obsolete' }}"
        (folder / "additional_chat_templates").mkdir()
        for name, template in templates.items():
            file = "chat_template.jinja" if name == "default" else f"additional_chat_templates/{name}.jinja"
            (folder / file).write_text(template)
    elif templates:
        listed = [{"name": name, "template": template} for name, template in templates.items()]
        config["chat_template"] = listed if len(templates) > 1 else templates["default"]
    tokenizer.save(str(folder / "tokenizer.json"))
    for name, content in (("tokenizer_config", config), ("special_tokens_map", older), ("config", model)):
        write_json(folder / f"{name}.json", content)
    return folder
