"""The decoder that Llama and its successors share. decoders.py says how each family departs from it.

    tokens -> embed -> [ x + attention(norm(x)) -> x + mlp(norm(x)) ] * layers -> norm -> head -> logits

Norms are RMSNorm, positions are rotary, attention is grouped-query, and the mlp is gated, or a mixture of such.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

import numpy as np

from mpitrain.models.published.family import dropout
from mpitrain.models.published.names import Names, Stored, linear, same
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import Scale, SoftCap, SwiGLU
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.embedding import Embedding
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.layer_norm import RMSNorm
from mpitrain.nn.layers.linear import Linear, VocabularyHead
from mpitrain.ops.rotary import Rotary

LAYER = "model.layers.{}"


class ExpertNames(NamedTuple):
    """What the files call a mixture, and the three projections of an expert."""

    module: str = "mlp"
    gate: str = "gate_proj"
    up: str = "up_proj"
    down: str = "down_proj"

    def unstacked(self, tensors: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Return the tensors with views for each expert. transformers 5 may save those of a block as two stacks."""
        found = {}
        for name, tensor in tensors.items():
            name = name.replace(".mlp.", f".{self.module}.")
            if not (stack := re.fullmatch(r"(.*\.experts)\.(gate_up|down)_proj", name)) or tensor.ndim != 3:
                found[name] = tensor
                continue
            parts = (self.down,) if stack[2] == "down" else (self.gate, self.up)
            for number, expert in enumerate(tensor):
                for part, rows in zip(parts, np.array_split(expert, len(parts)), strict=True):
                    found[f"{stack[1]}.{number}.{part}.weight"] = rows
        return found


class Experts(NamedTuple):
    """The mixtures of a decoder: the `blocks` that have one, the arguments of `MixtureOfExperts`, and their names."""

    blocks: Collection[int]
    hidden: int
    total: int
    per_token: int
    balance: float
    renormalise: bool
    names: ExpertNames = ExpertNames()


@dataclass(frozen=True, kw_only=True)
class Decoder:
    """The sizes and the choices of a decoder. The defaults are Llama's.

    Attributes:
        deviation: That of random initial weights.
        padding: The token whose row of the table does not learn from lookups.
        rotary: The positions of each block; None for a block without any.
        windows: The window of each block; None for one that sees all earlier tokens. Empty: none has one.
        head_norm: What queries and keys are normalised over.
        norm_before: Attention and mlp get a normalised input.
        norm_after: Their results are normalised.
        gain_offset: What is added to the stored gain of every norm.
        fused: The files have one tensor for queries, keys and values, and one for gate and up.
    """

    vocabulary: int
    width: int
    layers: int
    hidden: int
    heads: int
    key_heads: int
    head_width: int
    eps: float
    deviation: float
    tied: bool
    padding: int | None
    activation: str
    rotary: Sequence[float | Rotary | None]
    windows: Sequence[int | None] = ()
    qkv_bias: bool = False
    out_bias: bool = False
    mlp_bias: bool = False
    head_norm: Literal["each head", "all heads"] | None = None
    norm_before: bool = True
    norm_after: bool = False
    gain_offset: float = 0.0
    embedding_scale: float | None = None
    attention_scale: float | None = None
    attention_cap: float | None = None
    logit_cap: float | None = None
    attention_dropout: float = 0.0
    residual_dropout: float = 0.0
    experts: Experts | None = None
    fused: bool = False

    def network(self) -> Sequential:
        """Build the network, from (batch, length) ids to (batch, length, vocabulary) logits of the next token."""
        start = normal(self.deviation)
        layers: dict[str, Layer] = {"embed": Embedding(self.vocabulary, self.width, start, self.padding)}
        if self.embedding_scale:
            layers["scale"] = Scale(self.embedding_scale)
        for number in range(self.layers):
            attention, mlp = self._residual({"attend": self._attention(number)}), self._residual(self._mlp(number))
            layers[f"block{number}"] = Sequential(attention=attention, mlp=mlp)
        layers |= {"norm": self._norm(self.width), "head": VocabularyHead(self.width, self.vocabulary, start)}
        if self.logit_cap:
            layers["cap"] = SoftCap(self.logit_cap)
        return Sequential({"head.weight": "embed.weight"} if self.tied else None, **layers)

    def _norm(self, width: int) -> RMSNorm:
        return RMSNorm(width, self.eps, offset=self.gain_offset)

    def _residual(self, layers: dict[str, Layer]) -> Residual:
        before = {"norm": self._norm(self.width)} if self.norm_before else {}
        after = {"result_norm": self._norm(self.width)} if self.norm_after else {}
        return Residual(Sequential(**before, **layers, **after, **dropout(self.residual_dropout)))

    def _attention(self, block: int) -> Attention:
        return Attention(
            self.width,
            self.heads,
            causal=True,
            rotary=self.rotary[block],
            bias=self.qkv_bias,
            initialise=normal(self.deviation),
            key_heads=self.key_heads,
            head_width=self.head_width,
            out_bias=None if self.out_bias == self.qkv_bias else self.out_bias,
            window=self.windows[block] if self.windows else None,
            scale=self.attention_scale,
            cap=self.attention_cap,
            dropout=self.attention_dropout,
            norm=self._norm if self.head_norm else None,
            norm_all_heads=self.head_norm == "all heads",
        )

    def _mlp(self, block: int) -> dict[str, Layer]:
        start, experts = normal(self.deviation), self.experts
        if experts is None or block not in experts.blocks:
            dense = partial(Linear, initialise=start, bias=self.mlp_bias)
            up, down = dense(self.width, 2 * self.hidden), dense(self.hidden, self.width)
            return {"up": up, "gate": SwiGLU(self.activation), "down": down}
        sizes = self.width, experts.hidden, experts.total, experts.per_token
        mixture = MixtureOfExperts(
            *sizes, experts.balance, self.activation, start, bias=False, gated=True, renormalise=experts.renormalise
        )
        return {"experts": mixture}

    def names(self) -> Names:
        """Return the table of names."""
        up = ["gate_up_proj"] if self.fused else ["gate_proj", "up_proj"]
        mlp_norm = "pre_feedforward_layernorm" if self.norm_after else "post_attention_layernorm"
        table = {
            "embed": same("model.embed_tokens"),
            "block{}.attention.body.norm": same(f"{LAYER}.input_layernorm"),
            **{f"block{{}}.attention.body.attend.{part}": stored for part, stored in self._attention_names().items()},
            "block{}.attention.body.result_norm": same(f"{LAYER}.post_attention_layernorm"),
            "block{}.mlp.body.norm": same(f"{LAYER}.{mlp_norm}"),
            "block{}.mlp.body.up": linear(*(f"{LAYER}.mlp.{name}" for name in up)),
            "block{}.mlp.body.down": linear(f"{LAYER}.mlp.down_proj"),
            "block{}.mlp.body.result_norm": same(f"{LAYER}.post_feedforward_layernorm"),
            "norm": same("model.norm"),
            "head": same("lm_head"),
        }
        if self.experts is None:
            return table
        mixture = f"{LAYER}.{self.experts.names.module}"
        *up, down = (f"{mixture}.experts.{{}}.{name}" for name in self.experts.names[1:])
        return table | {
            "block{}.mlp.body.experts.router": linear(f"{mixture}.gate"),
            "block{}.mlp.body.experts.expert{}.up": linear(*up),
            "block{}.mlp.body.experts.expert{}.down": linear(down),
        }

    def _attention_names(self) -> Names:
        """Return the names of an attention's parts, with the two changes of order that they need.

        They turn features i and i + turned / 2 of a head together, we neighbours. Their query heads that share a key
        are neighbours, ours are `key_heads` apart.
        """
        heads, key_heads, width, module = self.heads, self.key_heads, self.head_width, f"{LAYER}.self_attn"
        turned = next((2 * len(one.frequencies) for one in self.rotary if isinstance(one, Rotary)), width)
        pairs = np.concatenate([np.arange(turned).reshape(2, -1).T.ravel(), np.arange(turned, width)])
        features = np.arange((heads + 2 * key_heads) * width).reshape(-1, width)
        queries, keys, values = np.split(features, [heads, heads + key_heads])
        queries = queries[np.arange(heads).reshape(key_heads, -1).T.ravel()]
        outputs = np.concatenate([queries[:, pairs], keys[:, pairs], values]).ravel()
        if self.fused:
            qkv = linear(f"{module}.qkv_proj", outputs=outputs)
        else:
            qkv = linear(*(f"{module}.{n}_proj" for n in "qkv"), shares=(heads, key_heads, key_heads), outputs=outputs)
        of_queries = of_keys = pairs
        if self.head_norm == "all heads":
            of_queries, of_keys = queries[:, pairs].ravel(), keys[:, pairs].ravel() - queries.size
        return {
            "qkv": qkv,
            "q_norm": Stored((f"{module}.q_norm",), outputs=of_queries),
            "k_norm": Stored((f"{module}.k_norm",), outputs=of_keys),
            "out": linear(f"{module}.o_proj", inputs=queries.ravel()),
        }
