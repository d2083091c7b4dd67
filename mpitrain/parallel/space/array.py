"""An array that knows that it is split: this rank's slab, the axis, and the length of the whole axis."""

from mpitrain.array import Array
from mpitrain.parallel.space.slabs import Slabs, with_length


class Split:
    """An array of which this rank has the slab `local`, plain or traced: the rows `slabs.own(length)` along `axis`."""

    __slots__ = ("axis", "length", "local", "slabs")

    def __init__(self, local: Array, axis: int, length: int, slabs: Slabs):
        self.local, self.axis, self.length, self.slabs = local, axis, length, slabs

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the whole array."""
        return with_length(self.local.shape, self.axis, self.length)
