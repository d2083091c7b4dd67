"""Layers on random weights, to be compared with PyTorch's."""

from mpitrain.nn import Layout


def bound(layer, generator):
    """Binds a layer to random numbers; gives its weights and its gradients by name."""
    layout = Layout.of(layer)
    values, gradients = generator.standard_normal((2, layout.count))
    layout.bind(layer, values, gradients)
    return layout.named(values), layout.named(gradients)
