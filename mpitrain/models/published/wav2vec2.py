"""wav2vec 2.0 (Baevski et al. 2020), for classes of sounds, and to transcribe them.

    sound -> features -> project -> x + positions(x) -> [ attention, mlp ] * layers -> pool -> head     classes
                                                                                    -> letters          for each frame

`features` are strided convolutions that make one frame of every 320 samples. The base models normalise after each
branch, and the large ones ("stable layer norm") before it.

As in transformers, the convolutions and the group norm take in the padding: that is how the weights were trained.
"""

from dataclasses import replace
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.models.published.encoder import Encoder, Layers, block_names, usual_sizes
from mpitrain.models.published.family import Family, Head, dropout
from mpitrain.models.published.names import Names, conv1d, linear, same
from mpitrain.models.published.settings import Settings
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.activation import ExactGELU
from mpitrain.nn.layers.convolution import Conv1d, WeightNormConv1d
from mpitrain.nn.layers.group_norm import GroupNorm
from mpitrain.nn.layers.layer_norm import LayerNorm
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.pooling import GlobalAveragePool


def wav2vec2_encoder(config: Settings) -> Encoder:
    """Read the settings. The encoder takes (batch, samples, 1) sounds, and its `container` gives a mask of frames."""
    for name in ("add_adapter", "use_weighted_layer_sum"):
        config.one_of(name, False)
    config.one_of("adapter_attn_dim", None)
    attention_dropout = config.attention_dropout("attention_dropout", 0.1)
    config.leave_out("LayerDrop", "layerdrop", 0.1)
    if config.flag("apply_spec_augment", True):
        config.leave_out("SpecAugment", "mask_time_prob", 0.05)
        config.leave_out("SpecAugment", "mask_feature_prob", 0.0)
    dropped = config.dropout("hidden_dropout", 0.1)
    features, channels, frames = _features(config)
    encoder = Encoder(
        **usual_sizes(config),
        hidden=config.size("intermediate_size", 3072),
        activation=config.activation("hidden_act", "gelu"),
        eps=config.number("layer_norm_eps", 1e-5),
        norm_first=config.flag("do_stable_layer_norm", False),
        attention_dropout=attention_dropout,
        after_attention=dropped,
        inside_mlp=config.dropout("activation_dropout", 0.1),
        after_mlp=dropped,
        container=lambda **layers: OnFrames(frames, layers),
    )
    width, kernel = encoder.width, config.size("num_conv_pos_embeddings", 128)
    project: Layers = {"norm": LayerNorm(channels, encoder.eps), "dense": Linear(channels, width, encoder.start)}
    project |= dropout(config.dropout("feat_proj_dropout", 0.0)) | {"silence": ZeroPadding()}
    positions = WeightNormConv1d(width, kernel, config.divisor("num_conv_pos_embedding_groups", 16, width))
    for layer in (*features.layers.values(), positions):
        layer._hears_padding = True  # type: ignore[attr-defined]
    stem: Layers = {
        "features": features,
        "project": OnFrames(frames, project),
        "positions": Residual(Sequential(conv=positions, gelu=ExactGELU(in_place=True))),
        **({} if encoder.norm_first else {"norm": encoder.norm()}),
        **dropout(dropped),
    }
    return replace(encoder, stem=stem)


def network(config: Settings, head: Head, classes: int) -> Sequential:
    """Build the network, from (batch, samples, 1) sounds to logits."""
    encoder, pooled = wav2vec2_encoder(config), config.size("classifier_proj_size", 256)
    if head is Head.LETTERS:
        dropped = dropout(config.dropout("final_dropout", 0.1), "thin")
        return Sequential(**encoder.body(), **dropped, letters=Linear(encoder.width, classes, encoder.start))
    pool = encoder.container(mean=GlobalAveragePool(), dense=Linear(encoder.width, pooled, encoder.start))
    return Sequential(**encoder.body(), pool=pool, head=Linear(pooled, classes, encoder.start))


def _features(config: Settings) -> tuple[Sequential, int, slice]:
    """Return the convolutions, the channels of their result, and the last sample of each of its frames."""
    config.one_of("feat_extract_activation", "gelu")
    widths = config.sizes("conv_dim", [512] * 7)
    kernels = config.sizes("conv_kernel", [10, 3, 3, 3, 3, 2, 2], len(widths))
    strides = config.sizes("conv_stride", [5, 2, 2, 2, 2, 2, 2], len(widths))
    grouped, bias = config.one_of("feat_extract_norm", "group", "layer") == "group", config.flag("conv_bias", False)
    layers: dict[str, Layer] = {}
    inputs, last, step = 1, 0, 1
    for number, (outputs, kernel, stride) in enumerate(zip(widths, kernels, strides, strict=True)):
        layers[f"conv{number}"] = Conv1d(inputs, outputs, kernel, stride, bias=bias)
        if not grouped or number == 0:
            layers[f"norm{number}"] = GroupNorm(outputs, outputs) if grouped else LayerNorm(outputs)
        layers[f"gelu{number}"] = ExactGELU(in_place=True)
        inputs = outputs
        last += (kernel - 1) * step
        step *= stride
    return Sequential(**layers), inputs, slice(last, None, step)


class OnFrames(Sequential):
    """Layers that work on frames. They get a padding mask in which a frame is real if its last sample is."""

    def __init__(self, frames: slice, layers: dict[str, Layer]):
        super().__init__(**layers)
        self._frames = frames

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if call.mask is not None:
            call = call._replace(mask=namespace(call.mask).ascontiguousarray(call.mask[:, self._frames]))
        return super().forward(x, call)


class ZeroPadding(Layer):
    """Sets the positions that the mask marks as padding to zero, so that a convolution takes nothing from them."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return self.backward_input(call.mask, x), call.mask

    def backward_input(self, context: Any, dy: Array) -> Array:
        return dy if context is None else dy * context[..., None]


def names(config: Settings) -> Names:
    """Return the table of names."""
    positions = "wav2vec2.encoder.pos_conv_embed.conv"
    return {
        "features.conv{}": conv1d("wav2vec2.feature_extractor.conv_layers.{}.conv"),
        "features.norm{}": same("wav2vec2.feature_extractor.conv_layers.{}.layer_norm"),
        "project.norm": same("wav2vec2.feature_projection.layer_norm"),
        "project.dense": linear("wav2vec2.feature_projection.projection"),
        "positions.body.conv": same(positions),
        "positions.body.conv.gain": conv1d(f"{positions}.parametrizations.weight.original0"),
        "positions.body.conv.direction": conv1d(f"{positions}.parametrizations.weight.original1"),
        "norm": same("wav2vec2.encoder.layer_norm"),
        **block_names(
            "wav2vec2.encoder.layers.{}",
            [f"attention.{part}_proj" for part in "qkv"],
            config.taken["do_stable_layer_norm"],
            out="attention.out_proj",
            attention_norm="layer_norm",
            up="feed_forward.intermediate_dense",
            down="feed_forward.output_dense",
            mlp_norm="final_layer_norm",
        ),
        "pool.dense": linear("projector"),
        "head": linear("classifier"),
        "letters": linear("lm_head"),
    }


WAV2VEC2 = Family(
    "wav2vec 2.0",
    network,
    names,
    prefix="wav2vec2.",
    takes="sound",
    recipe=FINE_TUNING(lr=5e-5, global_batch=8, epochs=5),
    architectures={Head.CLASSES: "Wav2Vec2ForSequenceClassification", Head.LETTERS: "Wav2Vec2ForCTC"},
    head=("pool", "head", "letters"),
    freeze=("features",),
    spare=r"wav2vec2\.masked_spec_embed",
    without_effect=(  # of SpecAugment, of pre-training, and of other heads
        r"mask_.*|no_mask_.*|.*codevector.*|contrastive_.*|diversity_.*|num_negatives|ctc_.*|tdnn_.*|xvector_.*|"
        r"adapter_.*|num_adapter_layers|vocab_size|num_feat_extract_layers|final_dropout|hidden_dropout_prob|"
        r"feat_(extract|quantizer)_dropout|freeze_feat_extract_train"
    ),
    exported=(("mask_time_prob", 0.0), ("mask_feature_prob", 0.0)),  # else transformers wants SpecAugment's vector
)
