"""Layers that have a second derivative, and a module whose backward needs it."""

import numpy as np

from mpitrain import grad, nn

SERIES, IMAGES, VOLUMES = (2, 7, 4), (2, 5, 6, 4), (2, 4, 3, 5, 4)

# For each: the name of its class, its arguments, and the shape of its input.
LAYERS = [
    ("LayerNorm", {"width": 4}, SERIES),
    ("LayerNorm", {"width": 4, "bias": False, "eps": 0.1}, (3, 4)),
    ("RMSNorm", {"width": 4}, SERIES),
    ("RMSNorm", {"width": 4, "offset": 1.0, "bias": True}, (3, 4)),
    ("GroupNorm", {"groups": 2, "channels": 4}, IMAGES),
    ("GroupNorm", {"groups": 4, "channels": 4}, VOLUMES),
    ("GroupNorm", {"groups": 1, "channels": 4}, (3, 4)),
    ("Dropout", {"p": 0.25}, SERIES),
]
SIZES = {"inputs": 4, "outputs": 6, "kernel": 3}
for name, shape in {"Conv1d": SERIES, "Conv2d": IMAGES, "Conv3d": VOLUMES}.items():
    LAYERS += [
        (name, SIZES | {"bias": False}, shape),
        (name, SIZES | {"stride": 2, "padding": 2, "dilation": 2, "groups": 2}, shape),
        (name, SIZES | {"padding": 1, "padding_mode": "circular"}, shape),
        (name, SIZES | {"stride": 2, "padding": 2, "padding_mode": "reflect"}, shape),
    ]
for name, shape in {"ConvTranspose2d": IMAGES, "ConvTranspose3d": VOLUMES}.items():
    LAYERS += [
        (name, SIZES | {"bias": False}, shape),
        (name, SIZES | {"stride": 2, "padding": 1, "output_padding": 1, "dilation": 2, "groups": 2}, shape),
    ]


class Slope(nn.Module):
    """Returns the gradient of a function of a layer; with `order` 2, the gradient of the squares of that."""

    def __init__(self, layer, order=1):
        self.layer, self.order = layer, order

    def __call__(self, x):
        slope = grad(lambda at: np.sin(self.layer(at)).sum())
        return slope(x) if self.order == 1 else grad(lambda at: (slope(at) ** 2).sum())(x)
