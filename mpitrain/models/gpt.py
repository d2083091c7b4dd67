"""A decoder-only transformer over bytes, in the manner of GPT-2 (Radford et al. 2019).

    bytes -> embed + positions -> [ x + attention(norm(x)) -> x + mlp(norm(x)) ] * layers -> norm -> head -> logits

Normalisation comes first in each branch, positions are learned, the head shares the embedding's table, and the
projections that end a branch start smaller by the square root of their number, so that the sum of all branches does not
grow with depth (section 2.3).
"""

import math

from mpitrain.base.scalars import native_arguments
from mpitrain.models.recipe import Size
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.layers.embedding import Embedding, LearnedPositions
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.layer_norm import LayerNorm
from mpitrain.nn.layers.linear import Linear

DEVIATION = 0.02  # of starting weights, as in GPT-2's code


@native_arguments
def gpt(
    size: Size,
    classes: int = 256,
    dropout: float = 0.0,
    experts: int | None = None,
    experts_per_token: int | None = None,
) -> Sequential:
    """Build a transformer that predicts the next byte or token.

    Args:
        size: its layers, width, heads and longest sequence, as `Recipe.gpt_size` returns them.
        classes: the number of different ids.
        dropout: the probability that dropout sets a value to 0.
        experts: the number of experts in the place of each block's mlp. None: the plain mlp.
        experts_per_token: how many of them each token goes to. None: 2.

    Returns:
        A model from (batch, length) ids, length at most `size.sequence`, to (batch, length, classes) logits of the
        next id.
    """
    width = size.width
    return Sequential(
        {"head.weight": "embed.weight"},
        embed=Embedding(classes, width, normal(DEVIATION)),
        positions=LearnedPositions(size.sequence, width, normal(DEVIATION)),
        **{f"block{number}": _block(size, dropout, experts, experts_per_token) for number in range(1, size.layers + 1)},
        norm=LayerNorm(width),
        head=Linear(width, classes, normal(DEVIATION), bias=False, transposed=True),
    )


def _block(size: Size, dropout: float, experts: int | None, per_token: int | None) -> Sequential:
    width, start, last = size.width, normal(DEVIATION), normal(DEVIATION / math.sqrt(2 * size.layers))
    attention = Attention(width, size.heads, causal=True, initialise=start, initialise_out=last)
    mlp: dict[str, Layer]
    if experts is None:
        mlp = {"up": Linear(width, 4 * width, start, activation="gelu"), "down": Linear(4 * width, width, last)}
    else:
        chosen = per_token or min(2, experts)
        mlp = {"experts": MixtureOfExperts(width, 4 * width, experts, chosen, initialise=start, initialise_out=last)}
    return Sequential(
        attention=Residual(_branch(width, dropout, attend=attention)),
        mlp=Residual(_branch(width, dropout, **mlp)),
    )


def _branch(width: int, dropout: float, **layers: Layer) -> Sequential:
    ending = {"dropout": Dropout(dropout)} if dropout else {}
    return Sequential(norm=LayerNorm(width), **layers, **ending)
