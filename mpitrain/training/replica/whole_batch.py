"""Give the whole batch to a loss that couples samples, such as InfoNCE.

    forward     rank 0  a b      rank 1  c       each keeps its outputs and targets, piece by piece
    gather      a b c            a b c           in the order of the global batch
    loss        da db dc         da db dc        the same on each rank
    backward    da db            dc

One gather is the only communication. If a rank has several microbatches, their backward cannot wait for the last
forward. So all of them first run an extra forward that keeps no activations (GradCache; Gao et al. 2021).
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.data.samples.batch import Batch
from mpitrain.engines.agreement import rows
from mpitrain.errors import UsageError
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import widened_copy
from mpitrain.ops.tape.traced import flattened, is_inexact, mapped
from mpitrain.training.replica import Replica
from mpitrain.world import World


class Piece(NamedTuple):
    """The inputs of a loss for some samples, on the host: flattened outputs, in float32 at least, and targets."""

    outputs: list[np.ndarray]
    targets: np.ndarray
    counted: np.ndarray | None

    @property
    def samples(self) -> int:
        """The number of samples."""
        return len(self.targets)

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of one sample's outputs and targets."""
        return [array.shape[1:] for array in (*self.outputs, self.targets)]

    @property
    def batch(self) -> Batch:
        """The targets as a batch without inputs."""
        return Batch(np.empty((self.samples, 0)), self.targets, None, self.counted)

    def rows(self, part: slice | np.ndarray) -> "Piece":
        """Return a copy of the samples that `part` selects."""
        return Piece(*mapped(lambda array: None if array is None else array[part].copy(), tuple(self)))


class Pieces:
    """This rank's outputs and targets of a batch, a `Piece` for each position. Only a pipeline's last stage has any."""

    def __init__(self) -> None:
        self.own: dict[int, Piece] = {}
        self.like: Any = None  # outputs without samples: their nesting, device and types
        self._type: Any = None  # of the targets

    def keep(self, place: int, output: Any, batch: Batch, most: int | None = None) -> Scored:
        """Keep a copy of a microbatch's output and targets, or of its first `most` samples. Return a zero loss."""
        arrays = flattened(output)[0]
        if any(array.shape[:1] != batch.targets.shape[:1] for array in arrays):
            shapes = ", ".join(str(array.shape) for array in arrays)
            raise UsageError(f"the model's outputs have shape {shapes}, expected one row for each sample in each")
        self.like = mapped(lambda array: namespace(array).empty(0, array.dtype), output)
        if len(batch.targets[:most]):
            counted = None if batch.target_mask is None else batch.target_mask[:most]
            self.own[place] = Piece([widened_copy(array[:most]) for array in arrays], batch.targets[:most], counted)
        self._type = batch.targets.dtype
        return Scored(0.0, 0.0, None)

    def gathered(self, world: World) -> dict[int, Piece]:
        """Return the pieces of all ranks, ordered by their position in the batch. Collective."""
        pieces = self.own
        if world.size > 1:
            arrays: dict[str, np.ndarray] = {}
            for place, (outputs, targets, counted) in self.own.items():
                arrays |= {f"{place} {number}": array for number, array in enumerate(outputs)}
                # As bytes, since several targets are one array of records.
                arrays[f"{place} targets"] = np.ascontiguousarray(targets, self._type)[..., np.newaxis].view(np.uint8)
                arrays |= {} if counted is None else {f"{place} counted": counted}
            content = pack_arrays(arrays)
            sizes = rows(world, np.array([len(content)]))[:, 0].tolist()
            every, ends = np.empty(sum(sizes), np.uint8), np.cumsum(sizes)
            every[ends[world.rank] - len(content) : ends[world.rank]] = content
            for block in np.split(world.allgather(every, sizes), ends[:-1]):
                arrays |= unpack_arrays(block)
            pieces = {place: self._piece(place, arrays) for place in {int(name.split()[0]) for name in arrays}}
        return dict(sorted(pieces.items()))

    def _piece(self, place: int, arrays: Mapping[str, np.ndarray]) -> Piece:
        outputs = [arrays[f"{place} {number}"] for number in range(len(flattened(self.like)[0]))]
        return Piece(outputs, arrays[f"{place} targets"].view(self._type)[..., 0], arrays.get(f"{place} counted"))

    def placed(self, arrays: list[Any], dtype: Any = None) -> Any:
        """Give flattened outputs or gradients the model's nesting, device and types. `dtype` overrides float types."""
        likes, nested = flattened(self.like)

        def place(array: Array, like: Array) -> Array:
            wanted = dtype if dtype is not None and like.dtype.kind != "c" and is_inexact(like.dtype) else like.dtype
            return None if array is None else namespace(like).asarray(array).astype(wanted)

        return nested(map(place, arrays, likes))


def joined(pieces: list[Piece]) -> Piece:
    """Concatenate `pieces` into one piece. Raise `UsageError` if the shapes of their samples differ."""
    first = pieces[0]
    for other in pieces:
        if other.shapes != first.shapes:
            raise UsageError(
                f"with_whole_batch: outputs and targets of one sample have the shapes {first.shapes}, and of another "
                f"{other.shapes}, expected the same in a whole batch; pad them to one length"
            )
    counted = next((piece.counted for piece in pieces if piece.counted is not None), None)
    if counted is not None:
        shape = counted.shape[1:]
        masks = [np.ones((one.samples, *shape), bool) if one.counted is None else one.counted for one in pieces]
        counted = np.concatenate(masks)
    outputs = [np.concatenate(arrays) for arrays in zip(*(piece.outputs for piece in pieces), strict=True)]
    return Piece(outputs, np.concatenate([piece.targets for piece in pieces]), counted)


class WholeBatchLoss(Pieces):
    """The loss of one step, over the pieces of all ranks of a `world`. The other arguments go to `Replica.loss`."""

    def __init__(self, replica: Replica, world: World, scale: float, predictions: int | None):
        super().__init__()
        self._replica, self._world, self._scale, self._predictions = replica, world, scale, predictions
        self._shares: dict[int, Scored] | None = None

    def compute(self) -> None:
        """Compute the loss of the whole batch, once all local pieces are kept. Collective for the last stages."""
        self._shares = {}
        if self.like is None or not (pieces := self.gathered(self._world)):
            return
        whole, start = joined(list(pieces.values())), 0
        scored = self._replica.loss(self.placed(whole.outputs), whole.batch, self._scale, predictions=self._predictions)
        for place, piece in pieces.items():
            if place in self.own:
                span = slice(start, start + piece.samples)
                own = self.placed([None if one is None else one[span] for one in flattened(scored.gradient)[0]])
                self._shares[place] = scored._replace(gradient=own) if start == 0 else Scored(0.0, 0.0, own)
            start += piece.samples
        self.own = {}

    def share(self, place: int, output: Any, batch: Batch) -> Scored:
        """Return a microbatch's gradient. The batch's first microbatch also gets the loss and score sums of the batch.

        Unless `compute` has been called, this is the rank's only microbatch, and the call is collective.
        """
        if self._shares is None:
            self.keep(place, output, batch)
            self.compute()
        assert self._shares is not None
        if len(batch.targets):
            return self._shares.pop(place)
        return Scored(0.0, 0.0, mapped(lambda array: namespace(array).zeros_like(array), output))
