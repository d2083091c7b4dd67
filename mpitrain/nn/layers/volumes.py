"""The base of the layers whose window slides over volumes."""

from collections.abc import Sequence
from typing import Self

from mpitrain.base.array import Array
from mpitrain.nn.layers.shape import AxisWindow, Triple, Windowed, triple, window_along
from mpitrain.ops.convolution import Window, padding_modes
from mpitrain.ops.volumes import VolumeWindow


class OnVolumes(Windowed):
    """A layer whose window slides over volumes. Sizes are triples (deep, down, across); `window` has the last two."""

    _fixed_arguments = ("window", "kernel", "stride", "padding", "dilation")

    def __init__(
        self,
        kernel: int | Triple,
        stride: int | Triple,
        padding: int | Triple,
        dilation: int | Triple = 1,
        padding_mode: str | Sequence[str] = "zeros",
    ):
        self.kernel, self.stride = triple("kernel", kernel, 1), triple("stride", stride, 1)
        self.padding, self.dilation = triple("padding", padding, 0), triple("dilation", dilation, 1)
        first, *modes = padding_modes(padding_mode, self.padding)
        self.window = Window.of(self.kernel[1:], self.stride[1:], self.padding[1:], self.dilation[1:], modes)
        self._padding_mode = (first, *modes)  # a setting that runs store
        sizes = (self.kernel[0], 1), (self.stride[0], 1), (self.padding[0], 0), (self.dilation[0], 1)
        self._deep = Window.of(*sizes, first)  # the window along the depth

    @property
    def _volume_window(self) -> VolumeWindow:
        return VolumeWindow(self._deep, self.window)

    def _first_axis(self) -> AxisWindow:
        return window_along(self._deep, 0)

    def _with_first_padding(self, zeros: int) -> Self:
        other = super()._with_first_padding(zeros)
        other.window, other._deep = self.window, self._deep.with_padding(0, zeros)
        other.padding = (zeros, *self.padding[1:])
        return other

    def _windows(self) -> tuple[Window, ...]:
        return self._deep, self.window

    def _check_axes(self, x: Array, channels: int | None = None) -> None:
        """Raise ValueError unless `x` is a batch of volumes, with so many channels if they are given."""
        if x.ndim != 5 or channels not in (None, x.shape[4]):
            expected = f"(batch, depth, height, width, {channels or 'channels'})"
            raise ValueError(f"{self.path or type(self).__name__}: expected {expected}, found {x.shape}")

    def _check_fit(self, x: Array) -> None:
        """Raise ValueError unless a window fits these volumes."""
        try:
            self._volume_window.sides(x.shape[1:4])
        except ValueError:
            raise ValueError(
                f"{self.path or type(self).__name__}: a kernel of {self.kernel} with dilation {self.dilation} does not "
                f"fit a volume of {x.shape[1:4]} with padding {self.padding}"
            ) from None
