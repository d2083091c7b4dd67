"""The multilayer perceptron: 784-128-10 is the textbook example of data parallelism."""

import math

from mpitrain.base.scalars import native_arguments
from mpitrain.nn.container import Sequential
from mpitrain.nn.initialise import lecun_normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import ReLU
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.shape import Flatten


@native_arguments
def mlp(inputs: int | tuple[int, ...], classes: int, hidden: tuple[int, ...] = (128,)) -> Sequential:
    """Build a fully connected model with ReLUs between its layers.

    Args:
        inputs: the number of values in a sample, or its shape.
        classes: the number of classes.
        hidden: the width of each hidden, fully connected layer.

    Returns:
        A model from (batch, ...) inputs to (batch, classes) logits.
    """
    features = math.prod(inputs) if isinstance(inputs, tuple) else inputs
    return Sequential(flatten=Flatten(), **fully_connected(features, classes, hidden))


def fully_connected(features: int, classes: int, hidden: tuple[int, ...]) -> dict[str, Layer]:
    """Linear layers with ReLUs between them: fc1, relu_fc1, fc2, ..., the last without a ReLU."""
    layers: dict[str, Layer] = {}
    for number, outputs in enumerate(hidden, start=1):
        layers[f"fc{number}"] = Linear(features, outputs)
        layers[f"relu_fc{number}"] = ReLU()
        features = outputs
    layers[f"fc{len(hidden) + 1}"] = Linear(features, classes, initialise=lecun_normal)
    return layers
