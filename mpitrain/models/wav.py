"""A fully convolutional network over series or sound (Wang et al. 2017, section III.B).

Three 1-D convolutions, each normalised and with a ReLU, then the mean over time: the length does not matter, and there
is nothing to choose but the widths. The paper's are 128, 256, 128 with kernels of 8, 5 and 3.
"""

from mpitrain.base.scalars import native_arguments
from mpitrain.nn.container import Sequential
from mpitrain.nn.initialise import lecun_normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import ReLU
from mpitrain.nn.layers.batch_norm import NORMALISATIONS
from mpitrain.nn.layers.convolution import Conv1d
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.pooling import GlobalAveragePool

KERNELS = (7, 5, 3)  # odd ones, so that the length stays


@native_arguments
def wav(inputs: int, classes: int, channels: tuple[int, ...] = (64, 128, 64), batch_norm: str = "sync") -> Sequential:
    """Build a convolutional model that classifies sounds and other series.

    Args:
        inputs: the number of channels of a series.
        classes: the number of classes.
        channels: the number of output channels of each convolution; at most three are used.
        batch_norm: "sync" takes the statistics of the global batch, "local" those of each rank's own samples.

    Returns:
        A model from (batch, length, inputs) to (batch, classes) logits.
    """
    layers: dict[str, Layer] = {}
    for number, (outputs, kernel) in enumerate(zip(channels, KERNELS, strict=False), start=1):
        layers[f"conv{number}"] = Conv1d(inputs, outputs, kernel, padding=kernel // 2, bias=False)
        layers[f"norm{number}"] = NORMALISATIONS[batch_norm](outputs)
        layers[f"relu{number}"] = ReLU(in_place=True)
        inputs = outputs
    return Sequential(**layers, mean=GlobalAveragePool(), fc=Linear(inputs, classes, initialise=lecun_normal))
