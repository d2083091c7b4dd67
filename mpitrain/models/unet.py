"""A U-Net, which predicts something for each pixel, voxel or step (Ronneberger et al. 2015).

    down ------------------------------------ up, head       all pixels, channels[0]
         down ------------------------ up                    half of each side, channels[1]
              down ------------ up
                        down                                 the coarsest grid, channels[-1]

Each `down` and `up` is two convolutions of size 3. A line is a `Skip`, whose body holds all that is below it. Unlike
the paper's, the convolutions are padded and normalised, a stride halves the sides, and repetition doubles them. So
inputs of any size give outputs of that size.
"""

from collections.abc import Callable

from mpitrain.base.scalars import native_arguments
from mpitrain.errors import UsageError
from mpitrain.nn.container import Sequential
from mpitrain.nn.initialise import lecun_normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import ReLU
from mpitrain.nn.layers.batch_norm import NORMALISATIONS
from mpitrain.nn.layers.convolution import Conv1d, Conv2d, Conv3d
from mpitrain.nn.layers.skip import Skip
from mpitrain.nn.layers.upsample import Upsample

CONVOLUTIONS: dict[int, Callable[..., Layer]] = {2: Conv1d, 3: Conv2d, 4: Conv3d}
"""By the number of axes of one input."""


@native_arguments
def unet(
    shape: tuple[int, ...], outputs: int, channels: tuple[int, ...] = (16, 32, 64, 128), batch_norm: str = "sync"
) -> Sequential:
    """Build a U-Net, which predicts a class or numbers for each position of an image, a series or a volume.

    Args:
        shape: (height, width, colours) of an image, (length, channels) of a series, or (depth, height, width, channels)
            of a volume. The model takes any sides.
        outputs: the number of classes, or of regression targets for one position.
        channels: the number of channels on each grid. Each grid has half the sides of the one before.
        batch_norm: "sync" takes the statistics of the global batch, "local" those of each rank's own samples.

    Returns:
        A model from (batch, *sides, channels) to (batch, *sides, outputs).

    Raises:
        UsageError: the shape is not that of an image, a series or a volume, or there are no channels.
    """
    if len(shape) not in CONVOLUTIONS:
        raise UsageError(f"unet: inputs of shape {shape}, expected one, two or three sides, and then the channels")
    if not channels:
        raise UsageError("unet: no channels, expected a number for each grid, such as 16 32 64")
    convolution, norm = CONVOLUTIONS[len(shape)], NORMALISATIONS[batch_norm]

    def block(inputs: int, middle: int, last: int, stride: int = 1) -> Sequential:
        return Sequential(
            conv1=convolution(inputs, middle, kernel=3, stride=stride, padding=1, bias=False),
            norm1=norm(middle),
            relu1=ReLU(in_place=True),
            conv2=convolution(middle, last, kernel=3, padding=1, bias=False),
            norm2=norm(last),
            relu2=ReLU(in_place=True),
        )

    def grid(inputs: int, widths: tuple[int, ...], last: int, stride: int) -> dict[str, Layer]:
        """Return the layers of the grid of `widths[0]` channels, with all coarser ones. They give `last` channels."""
        width = widths[0]
        if len(widths) == 1:
            return {"down": block(inputs, width, last, stride)}
        coarser = Sequential(**grid(width, widths[1:], width, stride=2), enlarge=Upsample(2))
        return {"down": block(inputs, width, width, stride), "skip": Skip(coarser), "up": block(2 * width, width, last)}

    head = convolution(channels[0], outputs, kernel=1, initialise=lecun_normal)
    return Sequential(**grid(shape[-1], channels, channels[0], stride=1), head=head)
