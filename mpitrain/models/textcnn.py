"""A convolutional network that tells classes of texts apart, from their bytes or tokens (Zhang et al. 2015).

Each id becomes a vector, and that series goes through the network of `wav.py`. Its convolutions see 13 ids at a time:
about two words of bytes.
"""

from mpitrain.base.scalars import native_arguments
from mpitrain.models.wav import wav
from mpitrain.nn.container import Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layers.embedding import Embedding


@native_arguments
def textcnn(
    ids: int, classes: int, channels: tuple[int, ...] = (64, 128, 64), batch_norm: str = "sync", width: int = 32
) -> Sequential:
    """Build a convolutional model that classifies texts.

    Args:
        ids: the number of different ids.
        classes: the number of classes.
        channels: the number of output channels of each convolution; at most three are used.
        batch_norm: "sync" takes the statistics of the global batch, "local" those of each rank's own samples.
        width: the number of values in the embedding of an id.

    Returns:
        A model from (batch, length) ids, each less than `ids`, to (batch, classes) logits.
    """
    return Sequential(embed=Embedding(ids, width, normal(0.1)), **wav(width, classes, channels, batch_norm).layers)
