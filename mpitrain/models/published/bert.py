"""BERT (Devlin et al. 2019): an encoder for classes of texts, or for masked words.

ids, types -> embed + positions -> norm -> [ norm(x + attention(x)) -> norm(x + mlp(x)) ] * layers
    classes:        -> pool -> head
    masked words:   -> transform -> head

A classifier reads only the first position, so its last block drops the others after the attention.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.models.published.family import FINE_TUNING, Family, dropout
from mpitrain.models.published.names import linear, same
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.nn.attention import Attention
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.embedding import Embedding, LearnedPositions
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layer_norm import LayerNorm
from mpitrain.nn.linear import Linear, VocabularyHead
from mpitrain.nn.module import Module


def network(config: Settings, classes: int | None) -> Sequential:
    """Build the network. It takes (batch, length) ids, or a tuple of those and their token types."""
    config.one_of("position_embedding_type", "absolute")
    config.one_of("is_decoder", False)
    config.leave_out("dropout of attention weights", "attention_probs_dropout_prob", 0.1)
    width, vocabulary = config.size("hidden_size", 768), config.size("vocab_size", 30522)
    heads, hidden = config.divisor("num_attention_heads", 12, width), config.size("intermediate_size", 3072)
    activation, eps = config.activation("hidden_act", "gelu"), config.number("layer_norm_eps", 1e-12)
    dropped, start = config.dropout("hidden_dropout_prob", 0.1), normal(config.number("initializer_range", 0.02))
    head_dropped, tied = config.dropout("classifier_dropout", dropped), config.flag("tie_word_embeddings", True)

    def block(last: bool) -> Sequential:
        first: dict[str, Layer] = {"first": FirstPosition()} if last and classes is not None else {}
        up, down = Linear(width, hidden, start, activation=activation), Linear(hidden, width, start)
        return Sequential(
            attention=Residual(Sequential(attend=Attention(width, heads, initialise=start), **dropout(dropped))),
            **first,
            attention_norm=LayerNorm(width, eps),
            mlp=Residual(Sequential(up=up, down=down, **dropout(dropped))),
            mlp_norm=LayerNorm(width, eps),
        )

    layers = config.size("num_hidden_layers", 12, MOST_LAYERS)
    words = Embedding(vocabulary, width, start, config.token("pad_token_id", 0, vocabulary))
    encoder: dict[str, Layer] = {
        "embed": WordsAndTypes(words, Embedding(config.size("type_vocab_size", 2), width, start)),
        "positions": LearnedPositions(config.size("max_position_embeddings", 512), width, start),
        "norm": LayerNorm(width, eps),
        **dropout(dropped),
        **{f"block{number}": block(number == layers - 1) for number in range(layers)},
    }
    if classes is not None:
        return Sequential(**encoder, **_classifier(width, classes, start, head_dropped))
    transform = Sequential(dense=Linear(width, width, start, activation=activation), norm=LayerNorm(width, eps))
    head = VocabularyHead(width, vocabulary, start, bias=True)
    return Sequential(
        {"words.weight": "embed.words.weight"} if tied else None, **encoder, transform=transform, words=head
    )


def _classifier(width: int, classes: int, start: Callable[..., Array], dropped: float) -> dict[str, Layer]:
    pool = Sequential(dense=Linear(width, width, start, activation="tanh"), **dropout(dropped))
    return {"pool": pool, "head": Linear(width, classes, start)}


class WordsAndTypes(Module):
    """The sum of the embeddings of tokens and of their types, which say to which text of a pair a token belongs.

    It takes `(ids, types)`, or ids alone: then all have type 0.
    """

    static = True

    def __init__(self, words: Embedding, types: Embedding):
        self.words, self.types = words, types

    def __call__(self, ids: Array, types: Array | None = None) -> Array:  # type: ignore[override]
        return self.words(ids) + self.types(np.zeros_like(ids) if types is None else types)


class FirstPosition(Layer):
    """The features of the first token, [CLS]: from (batch, length, width) to (batch, width)."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return x[:, 0].copy(), x.shape

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = namespace(dy).zeros(context, dy.dtype)
        dx[:, 0] = dy
        return dx


LAYER = "bert.encoder.layer.{}"
NAMES = {
    "embed.words": same("bert.embeddings.word_embeddings"),
    "embed.types": same("bert.embeddings.token_type_embeddings"),
    "positions": same("bert.embeddings.position_embeddings"),
    "norm": same("bert.embeddings.LayerNorm"),
    "block{}.attention.body.attend.qkv": linear(*(f"{LAYER}.attention.self.{n}" for n in ("query", "key", "value"))),
    "block{}.attention.body.attend.out": linear(f"{LAYER}.attention.output.dense"),
    "block{}.attention_norm": same(f"{LAYER}.attention.output.LayerNorm"),
    "block{}.mlp.body.up": linear(f"{LAYER}.intermediate.dense"),
    "block{}.mlp.body.down": linear(f"{LAYER}.output.dense"),
    "block{}.mlp_norm": same(f"{LAYER}.output.LayerNorm"),
    "pool.dense": linear("bert.pooler.dense"),
    "head": linear("classifier"),
    "transform.dense": linear("cls.predictions.transform.dense"),
    "transform.norm": same("cls.predictions.transform.LayerNorm"),
    "words": same("cls.predictions"),
    "words.weight": same("cls.predictions.decoder.weight"),
}

BERT = Family(
    "BERT",
    network,
    lambda config: NAMES,
    prefix="bert.",
    takes="whole text",
    recipe=FINE_TUNING(lr=3e-5, global_batch=16),
    for_tokens="BertForMaskedLM",
    for_classes="BertForSequenceClassification",
    head=("transform", "words", "pool", "head"),
    by_token=("embed.words.weight", "words.weight", "words.bias"),
    twins=(("cls.predictions.bias", "cls.predictions.decoder.bias"),),
    positions="max_position_embeddings",
    spare=r".*\.(position|token_type)_ids|bert\.pooler\..*",
    without_effect=r"directionality|pooler_.*",
)
