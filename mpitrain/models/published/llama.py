"""Llama (Touvron et al. 2023), and models of its architecture such as SmolLM2.

    tokens -> embed -> [ x + attention(norm(x)) -> x + mlp(norm(x)) ] * layers -> norm -> head -> logits

Norms are RMSNorm, positions are rotary, attention is grouped-query, and the mlp is SwiGLU.
"""

import numpy as np

from mpitrain.models.published.family import FINE_TUNING, Family
from mpitrain.models.published.names import Names, linear, same
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.nn.activation import SwiGLU
from mpitrain.nn.attention import Attention
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.embedding import Embedding
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer_norm import RMSNorm
from mpitrain.nn.linear import Linear, VocabularyHead


def network(config: Settings, classes: int | None) -> Sequential:
    """Build the network, from (batch, length) ids to (batch, length, vocabulary) logits of the next token."""
    config.one_of("hidden_act", "silu", "swish")
    config.size("max_position_embeddings", 2048)
    config.leave_out("dropout of attention weights", "attention_dropout", 0.0)
    width, vocabulary = config.size("hidden_size", 4096), config.size("vocab_size", 32000)
    hidden, eps = config.size("intermediate_size", 11008), config.number("rms_norm_eps", 1e-6)
    heads = config.size("num_attention_heads", 32)
    key_heads, head_width = config.divisor("num_key_value_heads", heads, heads), config.size("head_dim", width // heads)
    if head_width % 2:
        config.refuse("head_dim", "an even number")
    attention_bias, mlp_bias = config.flag("attention_bias", False), config.flag("mlp_bias", False)
    base, start = _rotary_base(config), normal(config.number("initializer_range", 0.02))

    def block() -> Sequential:
        attend = Attention(width, heads, True, base, attention_bias, start, key_heads=key_heads, head_width=head_width)
        up, down = Linear(width, 2 * hidden, start, bias=mlp_bias), Linear(hidden, width, start, bias=mlp_bias)
        return Sequential(
            attention=Residual(Sequential(norm=RMSNorm(width, eps), attend=attend)),
            mlp=Residual(Sequential(norm=RMSNorm(width, eps), up=up, gate=SwiGLU(), down=down)),
        )

    return Sequential(
        {"head.weight": "embed.weight"} if config.flag("tie_word_embeddings", False) else None,
        embed=Embedding(vocabulary, width, start, config.token("pad_token_id", None, vocabulary)),
        **{f"block{number}": block() for number in range(config.size("num_hidden_layers", 32, MOST_LAYERS))},
        norm=RMSNorm(width, eps),
        head=VocabularyHead(width, vocabulary, start),
    )


def _rotary_base(config: Settings) -> float:
    """Return the base of the rotary positions, which transformers 5 has in `rope_parameters`."""
    config.one_of("rope_interleaved", False)
    config.one_of("partial_rotary_factor", 1.0)
    base = config.number("rope_theta", 10000.0)
    for name in ("rope_scaling", "rope_parameters"):
        given, plain = config.get(name, {}), {"rope_type": "default", "type": "default", "partial_rotary_factor": 1}
        if not isinstance(given, dict) or any(given[key] != plain.get(key) for key in given.keys() - {"rope_theta"}):
            config.refuse(name, "rotary positions without scaling")
        base = Settings(given, f"{config.where}: {name}").number("rope_theta", base)
    return base


def names(config: Settings) -> Names:
    """Return the table of names, with the two changes of order that attention needs.

    They turn features i and i + width / 2 of a head together, we neighbours. Their query heads that share a key are
    neighbours, ours are `key_heads` apart.
    """
    heads, key_heads, width = (config.taken[n] for n in ("num_attention_heads", "num_key_value_heads", "head_dim"))
    features = np.arange((heads + 2 * key_heads) * width).reshape(-1, width)
    queries, keys, values = np.split(features, [heads, heads + key_heads])
    queries = queries[np.arange(heads).reshape(key_heads, -1).T.ravel()]
    pairs = np.arange(width).reshape(2, -1).T.ravel()
    outputs = np.concatenate([queries[:, pairs], keys[:, pairs], values]).ravel()
    projections = (f"model.layers.{{}}.self_attn.{part}_proj" for part in "qkv")
    return {
        "embed": same("model.embed_tokens"),
        "block{}.attention.body.norm": same("model.layers.{}.input_layernorm"),
        "block{}.attention.body.attend.qkv": linear(
            *projections, shares=(heads, key_heads, key_heads), outputs=outputs
        ),
        "block{}.attention.body.attend.out": linear("model.layers.{}.self_attn.o_proj", inputs=queries.ravel()),
        "block{}.mlp.body.norm": same("model.layers.{}.post_attention_layernorm"),
        "block{}.mlp.body.up": linear("model.layers.{}.mlp.gate_proj", "model.layers.{}.mlp.up_proj"),
        "block{}.mlp.body.down": linear("model.layers.{}.mlp.down_proj"),
        "norm": same("model.norm"),
        "head": same("lm_head"),
    }


LLAMA = Family(
    "Llama",
    network,
    names,
    prefix="model.",
    takes="next token",
    recipe=FINE_TUNING(lr=5e-5, global_batch=8),
    for_tokens="LlamaForCausalLM",
    by_token=("embed.weight", "head.weight"),
    positions="max_position_embeddings",
    spare=r".*\.rotary_emb\.inv_freq",
    without_effect=r"pretraining_tp|is_llama_config",
)
