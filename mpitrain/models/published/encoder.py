"""The encoder of a transformer: every position attends to both sides. One definition serves text, images and sound.

    inputs -> stem -> [ norm(x + attention(x)) -> norm(x + mlp(x)) ] * layers             BERT
    inputs -> stem -> [ x + attention(norm(x)) -> x + mlp(norm(x)) ] * layers -> norm     `norm_first`: ViT

That is the body, which gives a vector for each position. A family reads its settings into an `Encoder`, and puts a head
on its body. A head that reads only the first position lets the last block drop the others after its attention.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.models.published.family import Head, dropout
from mpitrain.models.published.names import Names, Stored, linear, same
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.activation import SwiGLU
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.layer_norm import LayerNorm
from mpitrain.nn.layers.linear import Linear, VocabularyHead
from mpitrain.nn.modules.module import Module, Weight

Layers = dict[str, Layer]


@dataclass(frozen=True, kw_only=True)
class Encoder:
    """The settings of an encoder.

    Attributes:
        width: The features of each position.
        heads: The heads of attention.
        layers: The number of blocks.
        hidden: The features inside the mlp.
        activation: The function inside the mlp.
        eps: What each norm adds to the variance.
        start: Draws the initial weights.
        stem: The layers that turn the inputs into a vector for each position.
        norm_first: Normalise before each branch and after the last block, instead of after each branch.
        normed_stem: With `norm_first`: the stem ends with a norm, so the first attention has none.
        gated: The mlp multiplies its activations by a second projection.
        scale: The initial gains of the branches' results, which learn (LayerScale); None for no such gains.
        norm_bias: The norms have a bias.
        mlp_bias: The mlp has biases.
        attention: More arguments of `Attention`. The blocks take them in turn.
        attention_dropout: The probability of dropout for the weights of attention.
        after_attention: The same for its result.
        inside_mlp: The same for the activations of the mlp.
        after_mlp: The same for its result.
        container: Joins the layers of a block.
    """

    width: int
    heads: int
    layers: int
    hidden: int
    activation: str
    eps: float
    start: Callable[..., Array]
    stem: Layers = field(default_factory=dict)
    norm_first: bool = False
    normed_stem: bool = False
    gated: bool = False
    scale: float | None = None
    norm_bias: bool = True
    mlp_bias: bool = True
    attention: Sequence[Mapping[str, Any]] = ({},)
    attention_dropout: float = 0.0
    after_attention: float = 0.0
    inside_mlp: float = 0.0
    after_mlp: float = 0.0
    container: Callable[..., Layer] = Sequential

    def body(self, first_only: bool = False) -> Layers:
        """Return the layers from the inputs to (batch, length, width); with `first_only`, to (batch, width)."""
        last = self.layers - 1
        blocks = {f"block{n}": self._block(n, first_only and n == last) for n in range(self.layers)}
        final: Layers = {"final_norm" if self.normed_stem else "norm": self.norm()} if self.norm_first else {}
        return {**self.stem, **blocks, **final}

    def _block(self, number: int, first_only: bool) -> Layer:
        """Build one block. With `first_only`, its mlp gets only the first position."""
        more = self.attention[number % len(self.attention)]
        attend = Attention(self.width, self.heads, initialise=self.start, dropout=self.attention_dropout, **more)
        normed = self.normed_stem and number == 0
        attention, attention_norm = self._branch({"attend": attend}, self.after_attention, normed)
        mlp, mlp_norm = self._branch(self._mlp(), self.after_mlp)
        first = FirstPosition() if first_only else None
        layers = {
            "attention": attention,
            "first": first,
            "attention_norm": attention_norm,
            "mlp": mlp,
            "mlp_norm": mlp_norm,
        }
        return self.container(**{name: layer for name, layer in layers.items() if layer is not None})

    def norm(self) -> LayerNorm:
        """Return a new norm."""
        return LayerNorm(self.width, self.eps, self.norm_bias)

    def _branch(self, layers: Layers, dropped: float, normed: bool = False) -> tuple[Layer, Layer | None]:
        """Return a residual branch, and the norm that follows it, if any. A `normed` input needs none before it."""
        before: Layers = {"norm": self.norm()} if self.norm_first and not normed else {}
        scale: Layers = {} if self.scale is None else {"scale": LayerScale(self.width, self.scale)}
        branch = Residual(Sequential(**before, **layers, **scale, **dropout(dropped)))
        return branch, None if self.norm_first else self.norm()

    def _mlp(self) -> Layers:
        if self.gated:
            up = Linear(self.width, 2 * self.hidden, self.start, bias=self.mlp_bias)
            inner: Layers = {"up": up, "gate": SwiGLU(activation=self.activation)}
        else:
            inner = {"up": Linear(self.width, self.hidden, self.start, bias=self.mlp_bias, activation=self.activation)}
        down = Linear(self.hidden, self.width, self.start, bias=self.mlp_bias)
        return {**inner, **dropout(self.inside_mlp, "thin"), "down": down}

    # Heads.

    def dense(self, activation: str, bias: bool = True) -> Linear:
        """Return a linear layer that keeps the width."""
        return Linear(self.width, self.width, self.start, bias=bias, activation=activation)

    def transform(self, activation: str, bias: bool = True) -> Sequential:
        """Return the linear layer and the norm that stand between the body and a head for words."""
        return Sequential(dense=self.dense(activation, bias), norm=self.norm())

    def for_classes(self, classes: int, pool: Layers) -> Sequential:
        """Build a classifier of the first position. The layers of `pool`, if any, stand before its head."""
        between: Layers = {"pool": Sequential(**pool)} if pool else {}
        return Sequential(**self.body(first_only=True), **between, head=Linear(self.width, classes, self.start))

    def for_positions(self, head: Head, classes: int, before: Layers) -> Sequential:
        """Build a network with a result for each position: "tags", after the layers `before`; else the body's own."""
        tags: Layers = {**before, "tags": Linear(self.width, classes, self.start)} if head is Head.TAGS else {}
        return Sequential(**self.body(), **tags)

    def for_words(self, config: Settings, transform: Layer, bias: bool = True) -> Sequential:
        """Build a network that predicts masked words. Its head may be tied to `embed.words` of the stem."""
        ties = {"words.weight": "embed.words.weight"} if config.taken["tie_word_embeddings"] else None
        head = VocabularyHead(self.width, config.taken["vocab_size"], self.start, bias)
        return Sequential(ties, **self.body(), transform=transform, words=head)


def text_architectures(kind: str) -> dict[Head, str]:
    """Return the classes of transformers for the heads of an encoder of text, whose names begin with `kind`."""
    return {
        Head.MASKED_WORDS: f"{kind}ForMaskedLM",
        Head.CLASSES: f"{kind}ForSequenceClassification",
        Head.TAGS: f"{kind}ForTokenClassification",
        Head.VECTORS: f"{kind}Model",
    }


def usual_sizes(config: Settings, layers: int = 12) -> dict[str, Any]:
    """Return the arguments of `Encoder` whose settings have the same names in most families."""
    width = config.size("hidden_size", 768)
    return {
        "width": width,
        "heads": config.divisor("num_attention_heads", 12, width),
        "layers": config.size("num_hidden_layers", layers, MOST_LAYERS),
        "start": normal(config.number("initializer_range", 0.02)),
    }


def block_names(block: str, qkv: Sequence[str], norm_first: bool = False, **modules: str) -> Names:
    """Return the table of names of the blocks. Theirs are below `block`.

    `qkv` make queries, keys and values. The `modules` are out, attention_norm, up, down and mlp_norm.
    """
    theirs = {ours: f"{block}.{name}" for ours, name in modules.items()}
    norm = ".body.norm" if norm_first else "_norm"
    names: dict[str, Stored] = {
        "attention.body.attend.qkv": linear(*(f"{block}.{name}" for name in qkv)),
        "attention.body.attend.out": linear(theirs["out"]),
        f"attention{norm}": same(theirs["attention_norm"]),
        "mlp.body.up": linear(theirs["up"]),
        "mlp.body.down": linear(theirs["down"]),
        f"mlp{norm}": same(theirs["mlp_norm"]),
    }
    return {f"block{{}}.{ours}": stored for ours, stored in names.items()}


class FirstPosition(Layer):
    """The features of the first token, [CLS]: from (batch, length, width) to (batch, width)."""

    ignores_padding = True

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return x[:, 0].copy(), x.shape

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = namespace(dy).zeros(context, dy.dtype)
        dx[:, 0] = dy
        return dx


class LayerScale(Module):
    """A gain for each feature (Touvron et al. 2021). All begin with the value `start`."""

    static = positionwise = True

    def __init__(self, width: int, start: float):
        self.gain = Weight(np.full(width, start))

    def __call__(self, x: Array) -> Array:  # type: ignore[override]
        return x * self.gain
