"""The vision transformer ViT (Dosovitskiy et al. 2021) and DINOv2 (Oquab et al. 2024), for classes of images.

    image -> class token and patches, with positions -> blocks -> norm -> head

ViT's head reads the class token. DINOv2's reads the mean of the patches, too, and its branches have gains.
"""

from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.models.published.encoder import Encoder, block_names, usual_sizes
from mpitrain.models.published.family import Family, Head, dropout
from mpitrain.models.published.names import Names, conv2d, linear, same
from mpitrain.models.published.settings import Settings
from mpitrain.models.published.stems import Patches
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.container import Sequential
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.modules.module import Module


def _shared(config: Settings, patch: int, eps: float) -> dict[str, Any]:
    """Return the arguments of `Encoder` that both families read alike, given the defaults in which they differ."""
    config.one_of("num_channels", 3)
    sizes = usual_sizes(config)
    config.one_of("head_dim", sizes["width"] // sizes["heads"])
    image, patches = _pixels(config, "image_size", 224), _pixels(config, "patch_size", patch)
    grid = image[0] // patches[0], image[1] // patches[1]
    if not all(grid):
        config.refuse("patch_size", "at most image_size")
    embed = Patches(sizes["width"], patches, grid, sizes["start"])
    return sizes | {
        "stem": {"embed": embed, **dropout(config.dropout("hidden_dropout_prob", 0.0))},
        "activation": config.activation("hidden_act", "gelu"),
        "eps": config.number("layer_norm_eps", eps),
        "norm_first": True,
        "attention": [{} if config.flag("qkv_bias", True) else {"bias": False, "out_bias": True}],
        "attention_dropout": config.attention_dropout("attention_probs_dropout_prob", 0.0),
    }


def _pixels(config: Settings, name: str, default: int) -> tuple[int, int]:
    """Return a setting that is a height and a width, or one number for both."""
    sides = config.sizes(name, [], 2) if isinstance(config.get(name), list) else [config.size(name, default)]
    return sides[0], sides[-1]


def _body_names(model: str, **modules: str) -> Names:
    """Return the names that both families share. They are those in the files; transformers 5 renames its modules."""
    qkv = [f"attention.attention.{name}" for name in ("query", "key", "value")]
    return {
        "embed.project": conv2d(f"{model}.embeddings.patch_embeddings.projection"),
        "embed.token": same(f"{model}.embeddings.cls_token"),
        "embed.positions": same(f"{model}.embeddings.position_embeddings"),
        **block_names(f"{model}.encoder.layer.{{}}", qkv, True, out="attention.output.dense", **modules),
        "norm": same(f"{model}.layernorm"),
        "head": linear("classifier"),
    }


ATTENTION_RENAMED = (
    ("attention.attention.query", "attention.q_proj"),
    ("attention.attention.key", "attention.k_proj"),
    ("attention.attention.value", "attention.v_proj"),
    ("attention.output.dense", "attention.o_proj"),
)

# ViT.


def _vit(config: Settings, head: Head, classes: int) -> Sequential:
    """Build a ViT. It takes (batch, height, width, 3) images."""
    hidden, dropped = config.size("intermediate_size", 3072), config.dropout("hidden_dropout_prob", 0.0)
    encoder = Encoder(**_shared(config, 16, 1e-12), hidden=hidden, after_attention=dropped, after_mlp=dropped)
    return encoder.for_classes(classes, {})


VIT_NAMES = _body_names(
    "vit", attention_norm="layernorm_before", up="intermediate.dense", down="output.dense", mlp_norm="layernorm_after"
)

VIT = Family(
    "ViT",
    _vit,
    lambda config: VIT_NAMES,
    prefix="vit.",
    takes="images",
    recipe=FINE_TUNING(lr=1e-4, global_batch=16, epochs=5),
    architectures={Head.CLASSES: "ViTForImageClassification"},
    image_size="image_size",
    spare=r"vit\.pooler\..*|vit\.embeddings\.mask_token",
    without_effect=r"encoder_stride|pooler_.*",
    renamed=(
        *ATTENTION_RENAMED,
        ("encoder.layer.", "layers."),
        ("intermediate.dense", "mlp.fc1"),
        ("output.dense", "mlp.fc2"),
    ),
)

# DINOv2.


def _dinov2(config: Settings, head: Head, classes: int) -> Sequential:
    """Build a DINOv2."""
    config.leave_out("stochastic depth", "drop_path_rate", 0.0)
    shared = _shared(config, 14, 1e-6)
    if not (hidden := int(shared["width"] * config.number("mlp_ratio", 4))):
        config.refuse("mlp_ratio", "at least 1 / hidden_size")
    encoder = Encoder(**shared, hidden=hidden, scale=config.number("layerscale_value", 1.0))
    if config.flag("use_swiglu_ffn", False):
        encoder = replace(encoder, gated=True, activation="silu", hidden=(2 * hidden // 3 + 7) // 8 * 8)
    return Sequential(**encoder.body(), pool=FirstAndMean(), head=Linear(2 * encoder.width, classes, encoder.start))


class FirstAndMean(Module):
    """The class token beside the mean of the patches: from (batch, length, width) to (batch, 2 width)."""

    static = True

    def __call__(self, x: Array) -> Array:  # type: ignore[override]
        return np.concatenate([x[:, 0], x[:, 1:].mean(axis=1)], axis=1)


def _dinov2_names(config: Settings) -> Names:
    up, down = ("weights_in", "weights_out") if config.taken["use_swiglu_ffn"] else ("fc1", "fc2")
    return {
        **_body_names("dinov2", attention_norm="norm1", up=f"mlp.{up}", down=f"mlp.{down}", mlp_norm="norm2"),
        "block{}.attention.body.scale.gain": same("dinov2.encoder.layer.{}.layer_scale1.lambda1"),
        "block{}.mlp.body.scale.gain": same("dinov2.encoder.layer.{}.layer_scale2.lambda1"),
    }


DINOV2 = Family(
    "DINOv2",
    _dinov2,
    _dinov2_names,
    prefix="dinov2.",
    takes="images",
    recipe=FINE_TUNING(lr=2e-5, global_batch=16, epochs=5),
    architectures={Head.CLASSES: "Dinov2ForImageClassification"},
    spare=r"dinov2\.embeddings\.mask_token",
    without_effect=r"stage_names|out_features|out_indices|apply_layernorm|reshape_hidden_states|use_mask_token",
    exported=(("use_mask_token", False),),  # else transformers wants the vector of pre-training's hidden patches
    renamed=(*ATTENTION_RENAMED, ("weights_in", "gate_proj", "up_proj"), ("weights_out", "down_proj")),
)
