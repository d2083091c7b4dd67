"""Samples of which a rank reads only its slab. Those of a program's own class are read whole, and cut afterwards."""

from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.batch import Batch
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.space.slabs import Slabs, with_length


class SlabSamples(NamedTuple):
    """This rank's slab of some samples.

    Attributes:
        samples: Their batches have only this rank's rows along axis 1.
        slabs: The ranks that share each field.
        length: The length of that axis in the whole samples.
        cuts_targets: Whether the targets have that axis, too. Else each rank gets them whole.
    """

    samples: Any
    slabs: Slabs
    length: int
    cuts_targets: bool

    @classmethod
    def of(cls, samples: Any, mesh: Mesh) -> Self | None:
        """Return this rank's slab of the samples; None if they cannot be read in slabs."""
        kind = type(samples)
        if not (hasattr(kind, "_slab") and is_ours(kind)):
            return None
        if (no_rows := samples._slab(range(0))) is None:
            return None
        slabs, length = Slabs(mesh["space"]), samples.shape[0]
        cuts_targets = no_rows.test_batch(slice(0, 0))[1].shape[1:2] == (0,)
        return cls(samples._slab(slabs.own(length)), slabs, length, cuts_targets)

    def marked(self, batch: Batch) -> Batch:
        """Return one of its batches with inputs that know that they are split."""
        from mpitrain.parallel.space.array import Split

        return batch._replace(inputs=Split(batch.inputs, 1, self.length, self.slabs))

    def outline(self, batch: Batch) -> Batch:
        """Return a batch with the shapes that one of its batches has on one rank, and zeros that take no memory."""

        def whole(array: Any) -> Any:
            if array is None or array.ndim < 2:
                return array
            return np.broadcast_to(np.zeros((), array.dtype), with_length(array.shape, 1, self.length))

        batch = batch._replace(inputs=whole(batch.inputs))
        return (
            batch._replace(targets=whole(batch.targets), target_mask=whole(batch.target_mask))
            if self.cuts_targets
            else batch
        )
