"""Tiny files tokenizer.json, in the form that models on the hub have. Each version of `tokenizers` builds others."""

import json

BYTE_LEVEL = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
BERT_NORMALISER = {
    "type": "BertNormalizer", "clean_text": True, "handle_chinese_chars": True, "strip_accents": None,
    "lowercase": True,
}  # fmt: skip


def numbered(tokens):
    return {token: number for number, token in enumerate(tokens)}


def byte_letters():
    """Return the letters by which GPT-2 writes the 256 bytes, in their alphabetical order."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    return [*map(chr, printable), *map(chr, range(0x100, 0x200 - len(printable)))]


def template(single, pair, ids):
    """Return the post-processor for frames such as "[CLS] $A [SEP] $B:1"."""

    def pieces(frame):
        parts = [(name, int(kind or 0)) for name, _, kind in (word.partition(":") for word in frame.split())]
        return [
            {"Sequence" if name[0] == "$" else "SpecialToken": {"id": name.lstrip("$"), "type_id": kind}}
            for name, kind in parts
        ]

    special = {token: {"id": token, "ids": [number], "tokens": [token]} for token, number in ids.items()}
    return {"type": "TemplateProcessing", "single": pieces(single), "pair": pieces(pair), "special_tokens": special}


def write(file, model, special, **steps):
    """Write a tokenizer of this `model`, with its `special` tokens, and `steps` such as pre_tokenizer."""
    empty = dict.fromkeys(("truncation", "padding", "normalizer", "pre_tokenizer", "post_processor", "decoder"))
    file.write_text(json.dumps({"version": "1.0", **empty, "added_tokens": [], **steps, "model": model}))
    add_special(file, special)


def add_special(file, tokens):
    """Add special tokens. Those that the vocabulary lacks get the next ids."""
    content = json.loads(file.read_text())
    ids = content["model"]["vocab"] | {token["content"]: token["id"] for token in content["added_tokens"]}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False) | {"special": True}
    for token in dict.fromkeys(tokens):
        if token not in [added["content"] for added in content["added_tokens"]]:
            content["added_tokens"].append({"id": ids.setdefault(token, len(ids)), "content": token, **flags})
    content["added_tokens"].sort(key=lambda token: token["id"])
    file.write_text(json.dumps(content))
