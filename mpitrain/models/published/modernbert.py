"""ModernBERT (Warner et al. 2024): an encoder with rotary positions, a gated mlp, and windows in most of its layers."""

from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.models.published.bert import BERT
from mpitrain.models.published.encoder import Encoder, block_names, text_architectures, usual_sizes
from mpitrain.models.published.family import Head, dropout
from mpitrain.models.published.names import Names, linear, same
from mpitrain.models.published.rotary import FULL, SLIDING, rotary_of
from mpitrain.models.published.settings import Settings
from mpitrain.models.published.stems import Words, table_of_words
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.container import Sequential
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.pooling import GlobalAveragePool


def modernbert_encoder(config: Settings) -> Encoder:
    """Read ModernBERT's settings."""
    config.size("max_position_embeddings", 8192)
    sizes, dropped = usual_sizes(config, layers=22), config.attention_dropout("attention_dropout", 0.0)
    if (head_width := sizes["width"] // sizes["heads"]) % 2:
        config.refuse("num_attention_heads", "heads of an even width, for rotary positions")
    config.one_of("hidden_activation", "gelu", "gelu_new", "gelu_pytorch_tanh", "gelu_fast", "silu", "swish")
    encoder = Encoder(
        **sizes,
        hidden=config.size("intermediate_size", 1152),
        activation=config.activation("hidden_activation", "gelu"),
        eps=config.number("norm_eps", 1e-5),
        norm_first=True,
        normed_stem=True,
        gated=True,
        norm_bias=config.flag("norm_bias", False),
        mlp_bias=config.flag("mlp_bias", False),
        attention=_attention(config, sizes["layers"], head_width),
        attention_dropout=dropped,
        after_attention=dropped,
        inside_mlp=config.dropout("mlp_dropout", 0.0),
    )
    embed = Words(table_of_words(config, encoder.width, encoder.start, 50368, 50283))
    stem = {"embed": embed, "norm": encoder.norm(), **dropout(config.dropout("embedding_dropout", 0.0))}
    return replace(encoder, stem=stem)


def _attention(config: Settings, layers: int, head_width: int) -> list[dict[str, Any]]:
    """Return the arguments of each layer's attention."""
    every = config.size("global_attn_every_n_layers", 3)
    kinds = config.get("layer_types", [SLIDING if number % every else FULL for number in range(layers)])
    if not isinstance(kinds, list) or len(kinds) != layers or any(kind not in (FULL, SLIDING) for kind in kinds):
        config.refuse("layer_types", f"{FULL} or {SLIDING} for each of {layers} layers")
    config.one_of("rope_scaling", None, {})
    rotary = {
        FULL: rotary_of(config, head_width, 160000.0, base_name="global_rope_theta", layer_type=FULL),
        SLIDING: rotary_of(config, head_width, 10000.0, base_name="local_rope_theta", layer_type=SLIDING),
    }
    reach = config.size("local_attention", 128) // 2  # to each side
    config.one_of("sliding_window", reach)
    windows = {FULL: None, SLIDING: reach + 1}
    bias = config.flag("attention_bias", False)
    return [{"rotary": rotary[kind], "window": windows[kind], "bias": bias} for kind in kinds]


def _network(config: Settings, head: Head, classes: int) -> Sequential:
    encoder = modernbert_encoder(config)
    activation, bias = config.activation("classifier_activation", "gelu"), config.flag("classifier_bias", False)
    transform, words_bias = encoder.transform(activation, bias), config.flag("decoder_bias", True)
    first_only = config.one_of("classifier_pooling", "cls", "mean") == "cls"
    dropped = config.dropout("classifier_dropout", 0.0)
    if head is Head.MASKED_WORDS:
        return encoder.for_words(config, transform, words_bias)
    if head is not Head.CLASSES:
        return encoder.for_positions(head, classes, {"transform": transform, **dropout(dropped, "thin")})
    layers = encoder.body(first_only) | ({} if first_only else {"mean": GlobalAveragePool()})
    return Sequential(
        **layers, transform=transform, **dropout(dropped, "thin"), head=Linear(encoder.width, classes, encoder.start)
    )


def _names(config: Settings) -> Names:
    """Return the table of names. They turn features i and i + width / 2 of a head together, we neighbours."""
    heads, layer = config.taken["num_attention_heads"], "model.layers.{}"
    features = np.arange(3 * config.taken["hidden_size"]).reshape(3 * heads, 2, -1)
    outputs = np.concatenate([features[: 2 * heads].swapaxes(1, 2).ravel(), features[2 * heads :].ravel()])
    modules = {
        "out": "attn.Wo",
        "attention_norm": "attn_norm",
        "up": "mlp.Wi",
        "down": "mlp.Wo",
        "mlp_norm": "mlp_norm",
    }
    return {
        "embed.words": same("model.embeddings.tok_embeddings"),
        "norm": same("model.embeddings.norm"),
        **block_names(layer, ["attn.Wqkv"], True, **modules),
        "block{}.attention.body.attend.qkv": linear(f"{layer}.attn.Wqkv", outputs=outputs),
        "final_norm": same("model.final_norm"),
        "transform.dense": linear("head.dense"),
        "transform.norm": same("head.norm"),
        "head": linear("classifier"),
        "tags": linear("classifier"),
        "words": same("decoder"),
    }


MODERNBERT = BERT._replace(
    title="ModernBERT",
    network=_network,
    names=_names,
    prefix="model.",
    recipe=FINE_TUNING(lr=5e-5, global_batch=16),
    architectures=text_architectures("ModernBert"),
    twins=(),
    spare=r".*\.rotary_emb\..*inv_freq",
    without_effect=(  # transformers reads neither layer_norm_eps nor position_embedding_type here
        r"cls_token_id|deterministic_flash_attn|initializer_cutoff_factor|layer_norm_eps|position_embedding_type|"
        r"reference_compile|repad_logits_with_grad|sparse_pred.*"
    ),
)
