"""A convolutional network that tells classes of texts apart, from their bytes or tokens (Zhang et al. 2015).

Each id becomes a vector, and that series goes through the network of `wav.py`. Its convolutions see 13 ids at a time:
about two words of bytes.
"""

from mpitrain.models.wav import wav
from mpitrain.nn.container import Sequential
from mpitrain.nn.embedding import Embedding
from mpitrain.nn.initialise import normal


def textcnn(
    ids: int, classes: int, channels: tuple[int, ...] = (64, 128, 64), batch_norm: str = "sync", width: int = 32
) -> Sequential:
    """Return a network that takes (batch, length) ids, each less than `ids`, to (batch, classes) logits."""
    return Sequential(embed=Embedding(ids, width, normal(0.1)), **wav(width, classes, channels, batch_norm).layers)
