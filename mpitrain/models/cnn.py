"""A small convolutional network in the manner of LeNet: blocks of convolution and pooling, then linear layers."""

from mpitrain.base.scalars import native_arguments
from mpitrain.errors import UsageError
from mpitrain.models.mlp import fully_connected
from mpitrain.nn.container import Sequential
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import ReLU
from mpitrain.nn.layers.convolution import Conv2d
from mpitrain.nn.layers.pooling import MaxPool2d
from mpitrain.nn.layers.shape import Flatten


@native_arguments
def cnn(
    shape: tuple[int, ...], classes: int, channels: tuple[int, ...] = (32, 64), hidden: tuple[int, ...] = (128,)
) -> Sequential:
    """Build a small convolutional model that classifies images.

    Each block is a 3 x 3 convolution that keeps the sides, a 2 x 2 max pool and a ReLU. The ReLU comes after the pool
    because it then has a quarter of the work; the two orders give the same numbers, since ReLU never falls.

    Args:
        shape: (height, width, colours) of an image.
        classes: the number of classes.
        channels: the number of output channels of each convolution.
        hidden: the width of each hidden, fully connected layer.

    Returns:
        A model from (batch, height, width, colours) images to (batch, classes) logits.

    Raises:
        UsageError: the images are too small to be halved by every block.
    """
    height, width, inputs = shape
    least = 2 ** len(channels)
    if min(height, width) < least:
        raise UsageError(
            f"cnn halves the image {len(channels)} times, which needs at least {least} x {least} pixels, found "
            f"{height} x {width}; use fewer channels, or mlp"
        )
    layers: dict[str, Layer] = {}
    for number, outputs in enumerate(channels, start=1):
        layers[f"conv{number}"] = Conv2d(inputs, outputs, kernel=3, padding=1)
        layers[f"pool{number}"] = MaxPool2d(2)
        layers[f"relu{number}"] = ReLU()
        height, width, inputs = height // 2, width // 2, outputs
    return Sequential(**layers, flatten=Flatten(), **fully_connected(height * width * inputs, classes, hidden))
