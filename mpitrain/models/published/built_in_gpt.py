"""The built-in `gpt` as a member of GPT-2's family, so that the export takes it.

Both are made of the same blocks. The built-in one has no config.json, counts its blocks from 1, and may read bytes.
"""

import json
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mpitrain.data.samples.schema import Schema
from mpitrain.data.text.tokenizer import ENDS
from mpitrain.errors import UsageError
from mpitrain.models.gpt import gpt
from mpitrain.models.published.files import CONFIG, TOKENIZER, TOKENIZER_CONFIG, as_json, write_files
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.source import Published
from mpitrain.models.recipe import Size
from mpitrain.nn.container import has_custom_code, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.notes import notes_on


@contextmanager
def as_gpt2(model: Layer, schema: Schema | None) -> Iterator[Pretrained]:
    """Yield a GPT-2 without weights that computes as a `gpt` does, with the tokenizer of its data's `schema`."""
    size, vocabulary, dropout = _arguments_of(model)
    schema = schema or getattr(notes_on(model).scaling, "schema", None)
    config = {
        "model_type": "gpt2",
        "vocab_size": vocabulary,
        "n_layer": size.layers,
        "n_embd": size.width,
        "n_head": size.heads,
        "n_positions": size.sequence,
        "activation_function": "gelu_new",
        "resid_pdrop": dropout,
        "embd_pdrop": 0.0,
        "attn_pdrop": 0.0,
    }
    files, end = {}, None
    if schema is not None and (schema.tokenizer or not schema.vocabulary):  # token files may have come without one
        tokenizer = json.loads(schema.tokenizer) if schema.tokenizer else _byte_tokenizer()
        tokenizer |= {"padding": None, "truncation": None, "post_processor": None}  # as our training has read texts
        added = {token["content"]: token["id"] for token in tokenizer.get("added_tokens") or ()}
        name, end = next(((name, added[name]) for name in ENDS if name in added), (None, None))
        settings = {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "model_max_length": size.sequence,
            "model_input_names": ["input_ids", "attention_mask"],
            "clean_up_tokenization_spaces": False,
            "eos_token": name,
        }
        files = {TOKENIZER: json.dumps(tokenizer).encode(), TOKENIZER_CONFIG: as_json(settings)}
    with tempfile.TemporaryDirectory() as folder:
        write_files(Path(folder), files | {CONFIG: as_json(config | {"bos_token_id": end, "eos_token_id": end})})
        yield Pretrained(Published(Path(folder), "gpt"))


def gpt2_weights(weights: Mapping[str, Any]) -> dict[str, Any]:
    """Return the weights of a `gpt` under the names that its GPT-2 has."""
    return {re.sub(r"(?<=^block)\d+", lambda n: str(int(n[0]) - 1), name): weights[name] for name in weights}


def _arguments_of(model: Layer) -> tuple[Size, int, float]:
    """Return the size, the vocabulary and the dropout with which `gpt` has built a model. Refuse any other model."""
    layers: dict[str, Any] = dict(leaves(model)) if isinstance(model, Layer) else {}
    if any(isinstance(layer, MixtureOfExperts) for layer in layers.values()):
        raise UsageError(
            "a gpt with experts: expected one without, since GPT-2 has none; export it with --layout torch"
        )
    attentions = [layer for layer in layers.values() if isinstance(layer, Attention)]
    shapes = {one.name: one.shape for one in model.parameters()} if attentions else {}
    if {"embed.weight", "positions.weight"} <= shapes.keys():
        vocabulary, width = shapes["embed.weight"]
        size = Size(len(attentions), width, attentions[0].heads, shapes["positions.weight"][0])
        dropout = getattr(layers.get("block1.mlp.body.dropout"), "p", 0.0)
        if repr(gpt(size, vocabulary, dropout)) == repr(model) and not has_custom_code(model):
            return size, vocabulary, dropout
    raise TypeError(
        f"save_pretrained: found a {type(model).__name__} that is no GPT-2, expected a model from pretrained() or "
        "gpt() with unchanged layers; for any other, share the run's weights.safetensors and your code"
    )


def _byte_tokenizer() -> dict[str, Any]:
    """Return a tokenizer.json whose ids are the bytes of a text.

    GPT-2's tokenizers name a byte by its character in Latin-1, or if that is not visible, by the next one from 256 on.
    """
    others = map(chr, range(256, 512))
    names = [chr(byte) if chr(byte).isprintable() and byte != ord(" ") else next(others) for byte in range(256)]
    step = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": False}
    model = {"type": "BPE", "vocab": {name: byte for byte, name in enumerate(names)}, "merges": []}
    return {"version": "1.0", "added_tokens": [], "pre_tokenizer": step, "decoder": step, "model": model}
