"""The replica of a rank that has a slab of each field: its inputs are split arrays, and its loss is a part of the sum.

Where the loss is the same on all slabs, as after a mean over the field, each of the n ranks counts 1 / n of it.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.protocols import Inputs
from mpitrain.errors import UsageError
from mpitrain.nn.cost import Cost, cost
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.loss import Scored
from mpitrain.nn.positions import Positions
from mpitrain.ops.tape.traced import local_part, mapped
from mpitrain.parallel.space.array import Split
from mpitrain.parallel.space.layers import SlabPositions, has_split, on_slabs, split_fields
from mpitrain.parallel.space.slabs import Slabs
from mpitrain.training.replica import Replica, placed


class SlabReplica(Replica):
    """A `Replica` on a space rank, which holds one slab of each field."""

    @property
    def slabs(self) -> Slabs:
        """The ranks that share each field."""
        assert self.partition.slabs is not None
        return self.partition.slabs

    @property
    def target_length(self) -> int | None:
        """The length of the targets' split axis over all slabs; None unless batches have only this rank's slab."""
        return self.slab.length if self.slab is not None and self.slab.cuts_targets else None

    def place(self, inputs: Inputs) -> Any:
        return mapped(lambda x: placed(self.device, x, self.values.dtype), split_fields(inputs, self.slabs))

    def place_mask(self, mask: np.ndarray | None, samples: int) -> Array | None:
        if mask is not None:
            raise UsageError(
                "space: a batch has a padding mask, expected fields of one size; for padded sequences, use a mesh "
                "with sequence"
            )
        return None

    def _cost(self, part: Layer, x: Any) -> Cost:
        """Count only the operations in the code of modules. Layers count theirs as they run, between their messages."""
        return cost(on_slabs(part, self.slabs), x, flops_of=lambda *layer: (0.0, 0.0, 0.0))

    def prepare_parts(self) -> None:
        stage = self.partition.stage
        self.terms.repeats = self.slabs.size
        stage.parts = [on_slabs(part, self.slabs) for part in stage.parts]

    def skip_unused(self, whole: Layer, is_padded: bool) -> None:
        """Skip no computation: slabs have no padding, and the loss need not split a slab into chunks."""

    def own_positions(
        self, read: Callable[[], Batch], computed: Callable[[float], None], targets: bool = True
    ) -> tuple[Positions | None, Callable[[], Batch]]:
        self.slabs.computed = computed
        return None, read

    def loss(
        self, output: Any, batch: Batch, scale: Any, training: bool = True, predictions: int | None = None
    ) -> Scored:
        objective, size = self.objective, self.slabs.size
        if not objective.is_taped and (objective.is_built_in or self.task.positionwise):
            if (own := self._by_position(output, batch)) is not None:
                return super().loss(*own, scale, training)
            if has_split(output):
                found = f"shape {output.shape}" if isinstance(output, Split) else "several arrays"
                raise UsageError(
                    f"space: the output has {found} and the targets shape {self._whole_shape(batch)}, expected a "
                    f"target for each position along axis 1; or write the loss with Task.from_function"
                )
        targets, counted = self._split(batch.targets), self._split_mask(batch)
        # A loss decides by the mask which samples count, and all ranks must decide alike.
        if counted is not None or not has_split(output):
            targets, counted = self.gathered((targets, counted))
        scored = super().loss(output, Batch(None, targets, None, counted), scale, training, predictions)

        def own_part(gradient: Any) -> Any:
            return gradient if gradient is None or isinstance(gradient, Split) else gradient / size

        return Scored(scored.loss_sum / size, scored.score_sum / size, mapped(own_part, scored.gradient, local=False))

    def judged(self, output: Any, batch: Batch, call: Call, whole: bool) -> tuple[Any, Batch, Call]:
        """Return this rank's slab for the metrics. If a slab will not do, the first rank gets all, the others none."""
        if not whole and (own := self._by_position(output, batch)) is not None:
            inputs = mapped(local_part, split_fields(batch.inputs, self.slabs), local=False)
            return own[0], own[1]._replace(inputs=inputs), call._replace(positions=SlabPositions(output))
        output, inputs, targets, counted = self.gathered(
            (output, batch.inputs, self._split(batch.targets), self._split_mask(batch))
        )
        rows = slice(0 if self.slabs.rank else None)
        return mapped(lambda one: one[rows], output), Batch(inputs, targets, None, counted).rows(rows), call

    def gathered(self, output: Any) -> Any:
        return mapped(lambda one: one.whole() if isinstance(one, Split) else one, output, local=False)

    def _by_position(self, output: Any, batch: Batch) -> tuple[Array, Batch] | None:
        """Return this rank's slab of the output and of the batch, if both have the same positions. Else None."""
        if not (isinstance(output, Split) and output.axis == 1 and (output.length,) == self._whole_shape(batch)[1:2]):
            return None
        if self.target_length is not None:
            return output.local, batch
        own = self.slabs.own(output.length)
        targets, counted = (
            one if one is None or one.ndim < 2 else np.ascontiguousarray(one[:, own.start : own.stop])
            for one in (batch.targets, batch.target_mask)
        )
        return output.local, Batch(None, targets, None, counted)  # type: ignore[arg-type]

    def _whole_shape(self, batch: Batch) -> tuple[int, ...]:
        return tuple(self._split(batch.targets).shape)

    def _split_mask(self, batch: Batch) -> Any:
        """Return the target mask, split like the targets. Collective: a slab with no masked target may lack a mask."""
        counted = batch.target_mask
        if self.target_length is None:
            return counted
        axes = int(self.slabs.world.allreduce(np.array([0 if counted is None else counted.ndim]), "max")[0])
        if not axes:
            return None
        counted = np.ones((), bool) if counted is None else counted
        counted = counted.reshape(counted.shape + (1,) * (axes - counted.ndim))
        return self._split(np.broadcast_to(counted, batch.targets.shape[:axes]))

    def _split(self, array: np.ndarray | None) -> Any:
        """Return the targets of a batch or their mask as a split array, if the batch has only a slab of them."""
        if array is None or array.ndim < 2 or self.target_length is None:
            return array
        return Split(array, 1, self.target_length, self.slabs)
