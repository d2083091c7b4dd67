"""The families of decoder.py. Each is a function from its settings to a `Decoder`, with transformers' defaults."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from mpitrain.models.published.decoder import Decoder, ExpertNames, Experts
from mpitrain.models.published.family import Family, Head
from mpitrain.models.published.rotary import FULL, ORIGINAL, POSITIONS, SLIDING, rotary_of
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.models.recipe import FINE_TUNING

MOST_EXPERTS = 1024


class Defaults(NamedTuple):
    """What a family takes for the settings that all have, if config.json lacks them."""

    vocabulary: int = 32000
    width: int = 4096
    hidden: int = 11008
    layers: int = 32
    heads: int = 32
    key_heads: int | None = None
    head_width: int | None = None
    positions: int = 2048
    eps: float = 1e-6
    base: float = 10000.0
    padding: int | None = None
    tied: bool = False
    activation: tuple[str, str] = ("hidden_act", "silu")


def _decoder(config: Settings, usual: Defaults, **rotary: Any) -> Decoder:
    """Return the decoder of the settings that all families have. `rotary` are arguments of `rotary_of`."""
    width, vocabulary = config.size("hidden_size", usual.width), config.size("vocab_size", usual.vocabulary)
    heads = config.size("num_attention_heads", usual.heads)
    key_heads = heads if "num_key_value_heads" in config.content else usual.key_heads or heads  # null: one for each
    if (head_width := config.size("head_dim", usual.head_width or width // heads)) % 2:
        config.refuse("head_dim", "an even number")
    if (activation := config.activation(*usual.activation)) == "relu":
        config.refuse(usual.activation[0], "SiLU or a GELU")
    layers = config.size("num_hidden_layers", usual.layers, MOST_LAYERS)
    config.size(POSITIONS, usual.positions)
    config.one_of("is_causal", True)
    return Decoder(
        vocabulary=vocabulary,
        width=width,
        layers=layers,
        hidden=config.size("intermediate_size", usual.hidden),
        heads=heads,
        key_heads=config.divisor("num_key_value_heads", key_heads, heads),
        head_width=head_width,
        eps=config.number("rms_norm_eps", usual.eps),
        deviation=config.number("initializer_range", 0.02),
        tied=config.flag("tie_word_embeddings", usual.tied),
        padding=config.token("pad_token_id", usual.padding, vocabulary),
        activation=activation,
        rotary=[rotary_of(config, head_width, usual.base, **rotary)] * layers,
        attention_dropout=config.attention_dropout("attention_dropout", 0.0),
    )


def _with_attention_bias(config: Settings, decoder: Decoder) -> Decoder:
    bias = config.flag("attention_bias", False)
    return replace(decoder, qkv_bias=bias, out_bias=bias)


def _window(config: Settings, default: int | None, has_switch: bool = False) -> int | None:
    """Return the length of the window. A family that `has_switch` uses it only with `use_sliding_window`."""
    if has_switch and not config.flag("use_sliding_window", False):
        config.get("sliding_window")
        return None
    return config.optional(config.size, "sliding_window", default)


def _windows(config: Settings, window: int | None, usually: Sequence[bool]) -> list[int | None]:
    """Return the window of each block. `layer_types` says which have one; without it, those that `usually` do."""
    kinds = config.get("layer_types", [SLIDING if window and slides else FULL for slides in usually])
    if not isinstance(kinds, list) or len(kinds) != len(usually) or any(kind not in (FULL, SLIDING) for kind in kinds):
        config.refuse("layer_types", f"{FULL} or {SLIDING} for each of the {len(usually)} layers")
    if window is None and SLIDING in kinds:
        config.refuse("layer_types", f"only {FULL}, since no sliding_window is in use")
    return [window if kind == SLIDING else None for kind in kinds]


def _experts(config: Settings, blocks: Sequence[int], hidden: int, count: int, per_token: int) -> Experts:
    """Return the mixtures of these `blocks`. As in transformers, only `output_router_logits` balances their load."""
    per_token, balance = config.size("num_experts_per_tok", per_token, count), 0.0
    if all([config.flag("output_router_logits", False), config.get("router_aux_loss_coef", 0.001), blocks]):
        # Their loss is a mean over the layers, and its shares of tokens add up to `per_token`; ours add up to 1.
        balance = config.number("router_aux_loss_coef", 0.001) * per_token / len(blocks)
        config.notes.append("the load of experts is balanced in each layer and text, not over all as in transformers")
    return Experts(blocks, hidden, count, per_token, balance, renormalise=True)


# The families.


def llama(config: Settings) -> Decoder:
    """Read Llama 1 to 3.3 (Touvron et al. 2023), or a model of its architecture such as SmolLM2."""
    config.one_of("rope_interleaved", False)
    decoder = _with_attention_bias(config, _decoder(config, Defaults()))
    return replace(decoder, mlp_bias=config.flag("mlp_bias", False))


MISTRAL = Defaults(hidden=14336, key_heads=8, positions=131072)
MIXTRAL_EXPERTS = ExpertNames("block_sparse_moe", "w1", "w3", "w2")


def mistral(config: Settings) -> Decoder:
    """Read Mistral (Jiang et al. 2023), whose attention sees a window of tokens."""
    decoder = _decoder(config, MISTRAL)
    return replace(decoder, windows=_windows(config, _window(config, 4096), [True] * decoder.layers))


def mixtral(config: Settings) -> Decoder:
    """Read Mixtral (Jiang et al. 2024): Mistral with a mixture of experts in each block."""
    decoder = _decoder(config, MISTRAL._replace(eps=1e-5, base=1e6))
    config.leave_out("the router's jitter", "router_jitter_noise", 0.0)
    experts = _experts(config, range(decoder.layers), decoder.hidden, _expert_count(config, 8), 2)
    windows = [_window(config, None)] * decoder.layers
    return replace(decoder, windows=windows, experts=experts._replace(names=MIXTRAL_EXPERTS))


def _expert_count(config: Settings, default: int) -> int:
    """Return the number of experts, which transformers reads under two names."""
    return config.size("num_experts", config.size("num_local_experts", default, MOST_EXPERTS), MOST_EXPERTS)


QWEN = Defaults(vocabulary=151936, hidden=22016, key_heads=32, positions=32768)


def _qwen(config: Settings, usual: Defaults) -> Decoder:
    """Return the decoder of a Qwen, whose blocks after the first `max_window_layers` may have a window."""
    decoder, window = _decoder(config, usual), _window(config, 4096, has_switch=True)
    if type(first := config.get("max_window_layers", 28)) is not int:
        config.refuse("max_window_layers", "a whole number")
    return replace(decoder, windows=_windows(config, window, [block >= first for block in range(decoder.layers)]))


def qwen2(config: Settings) -> Decoder:
    """Read Qwen2 or Qwen2.5 (Yang et al. 2024), whose queries, keys and values have biases."""
    config.one_of("use_mrope", False)
    return replace(_qwen(config, QWEN), qkv_bias=True)


def qwen3(config: Settings) -> Decoder:
    """Read Qwen3 (Yang et al. 2025), which normalises each head of queries and keys."""
    return replace(_with_attention_bias(config, _qwen(config, QWEN._replace(head_width=128))), head_norm="each head")


def qwen3_moe(config: Settings) -> Decoder:
    """Read Qwen3 with mixtures of experts, in every `decoder_sparse_step`-th block but the `mlp_only_layers`."""
    usual = QWEN._replace(width=2048, hidden=6144, layers=24, key_heads=4)
    decoder, step = _with_attention_bias(config, _decoder(config, usual)), config.size("decoder_sparse_step", 1)
    if not isinstance(dense := config.get("mlp_only_layers", []), list) or any(type(one) is not int for one in dense):
        config.refuse("mlp_only_layers", "a list of the numbers of layers")
    blocks = [block for block in range(step - 1, decoder.layers, step) if block not in dense]
    experts = _experts(config, blocks, config.size("moe_intermediate_size", 768), _expert_count(config, 128), 8)
    return replace(
        decoder,
        head_norm="each head",
        windows=[_window(config, 4096, has_switch=True)] * decoder.layers,
        experts=experts._replace(renormalise=config.flag("norm_topk_prob", False)),
    )


def smollm3(config: Settings) -> Decoder:
    """Read SmolLM3 (Bakouch et al. 2025), of which every fourth block has no positions."""
    usual = Defaults(128256, 2048, layers=36, heads=16, key_heads=4, positions=32768, base=2e6, padding=128004)
    decoder = _with_attention_bias(config, _decoder(config, usual._replace(tied=True)))
    layers, interval = decoder.layers, config.size("no_rope_layer_interval", 4)
    turns = config.get("no_rope_layers", [(block + 1) % interval != 0 for block in range(layers)])  # despite its name
    if not isinstance(turns, list) or len(turns) < layers or any(one not in (0, 1) for one in turns):
        config.refuse("no_rope_layers", f"0 or 1 for each of the {layers} layers")
    return replace(
        decoder,
        mlp_bias=config.flag("mlp_bias", False),
        rotary=[rotary if turns[block] else None for block, rotary in enumerate(decoder.rotary)],
        windows=_windows(config, _window(config, None, has_switch=True), [not one for one in turns[:layers]]),
    )


def phi3(config: Settings) -> Decoder:
    """Read Phi-3 (Abdin et al. 2024), or Phi-3.5 or Phi-4, which have its architecture."""
    config.size(ORIGINAL, 4096)
    for name in ("attention_bias", "mlp_bias", "lm_head_bias"):
        config.one_of(name, False)
    decoder = _decoder(config, Defaults(32064, 3072, 8192, positions=4096, eps=1e-5, padding=32000), as_phi=True)
    windows = [_window(config, None)] * decoder.layers
    return replace(decoder, windows=windows, residual_dropout=config.dropout("resid_pdrop", 0.0), fused=True)


def olmo2(config: Settings) -> Decoder:
    """Read OLMo 2 (Walsh et al. 2025), which normalises results in place of inputs, and all queries and all keys."""
    decoder = _with_attention_bias(config, _decoder(config, Defaults(50304, eps=1e-5, padding=1)))
    return replace(decoder, head_norm="all heads", norm_before=False, norm_after=True)


GEMMA = Defaults(
    256000, 2304, 9216, 26, heads=8, key_heads=4, head_width=256, positions=8192, padding=0, tied=True,
    activation=("hidden_activation", "gelu_pytorch_tanh"),
)  # fmt: skip


def _gemma(config: Settings, decoder: Decoder, period: int, logit_cap: float | None) -> Decoder:
    """Return the decoder of a Gemma, of which every `period`-th block sees all tokens, and the others a window."""
    config.one_of("use_bidirectional_attention", False)
    slides = [(block + 1) % period != 0 for block in range(decoder.layers)]
    return replace(
        _with_attention_bias(config, decoder),
        windows=_windows(config, config.size("sliding_window", 4096), slides),
        norm_after=True,
        gain_offset=1.0,
        embedding_scale=math.sqrt(decoder.width),
        attention_scale=config.number("query_pre_attn_scalar", 256) ** -0.5,
        logit_cap=config.optional(config.number, "final_logit_softcapping", logit_cap),
    )


def gemma2(config: Settings) -> Decoder:
    """Read Gemma 2 (Gemma Team 2024), which has norms before and after, and caps its scores and its logits."""
    decoder = _gemma(config, _decoder(config, GEMMA), 2, 30.0)
    return replace(decoder, attention_cap=config.optional(config.number, "attn_logit_softcapping", 50.0))


def gemma3(config: Settings) -> Decoder:
    """Read a Gemma 3 for text (Gemma Team 2025), whose blocks with a window have rotary positions of their own."""
    config.one_of("attn_logit_softcapping", None)
    decoder = _decoder(config, GEMMA._replace(vocabulary=262208, positions=131072, base=1e6), layer_type=FULL)
    decoder = _gemma(config, decoder, config.size("sliding_window_pattern", 6), None)
    local = rotary_of(config, decoder.head_width, base_name="rope_local_base_freq", layer_type=SLIDING)
    rotary = [local if window else whole for window, whole in zip(decoder.windows, decoder.rotary, strict=True)]
    return replace(decoder, rotary=rotary, head_norm="each head")


def _family(
    title: str, kind: str, read: Callable[[Settings], Decoder], without_effect: str = "", **more: Any
) -> Family:
    """Return a family whose classes in transformers begin with `kind`. `more` are fields of `Family`."""
    return Family(
        title,
        lambda config, head, classes: read(config).network(),
        lambda config: read(config).names(),
        prefix="model.",
        takes="next token",
        recipe=FINE_TUNING(lr=5e-5, global_batch=8),
        architectures={Head.NEXT_TOKEN: f"{kind}ForCausalLM"},
        by_token=("embed.weight", "head.weight"),
        positions=POSITIONS,
        spare=r".*\.rotary_emb\.inv_freq",
        without_effect=f"pretraining_tp|cache_implementation|unsloth_.*|{without_effect}",
        **more,
    )


DECODERS = {
    "llama": _family("Llama", "Llama", llama, "is_llama_config"),
    "mistral": _family("Mistral", "Mistral", mistral),
    "mixtral": _family("Mixtral", "Mixtral", mixtral, unpacked=MIXTRAL_EXPERTS.unstacked),
    "qwen2": _family("Qwen2", "Qwen2", qwen2),
    "qwen3": _family("Qwen3", "Qwen3", qwen3),
    "qwen3_moe": _family("Qwen3-MoE", "Qwen3Moe", qwen3_moe, "max_window_layers", unpacked=ExpertNames().unstacked),
    "smollm3": _family("SmolLM3", "SmolLM3", smollm3, "max_window_layers"),
    # Phi-3's own code is not exported, so the export must not name it.
    "phi3": _family("Phi-3", "Phi3", phi3, "embd_pdrop|full_attn_mod|interpolate_factor", exported=(("auto_map", {}),)),
    "olmo2": _family("OLMo 2", "Olmo2", olmo2),
    "gemma2": _family("Gemma 2", "Gemma2", gemma2, "hidden_act|sliding_window_size"),
    "gemma3_text": _family("Gemma 3", "Gemma3", gemma3),
}
"""These families by the `model_type` of config.json."""
