"""Losses that couple samples, such as InfoNCE: give them the whole batch, and notice those that do not ask for it.

    forward     rank 0  a b      rank 1  c       each keeps its outputs and targets, piece by piece
    gather      a b c            a b c           in the order of the global batch
    loss        da db dc         da db dc        the same on each rank
    backward    da db            dc

So one gather is all that travels. If a rank has several microbatches, their backward cannot wait for the last forward.
Then all go forward once more before, and keep nothing (GradCache; Gao et al. 2021).
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.graph_targets import is_named
from mpitrain.engines.agreement import first_rank, rows
from mpitrain.errors import UsageError
from mpitrain.models.loss import Loss
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import widened_copy
from mpitrain.ops.tape.traced import flattened, is_inexact, mapped
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.training.description.options import Options
from mpitrain.training.trainer.replica import Replica
from mpitrain.world import World

PROBED_SAMPLES, PROBED_NUMBERS = 32, 1 << 20
"""The most samples on which a loss is probed; fewer, but two at least, if their outputs have more numbers."""

TOLERANCE, NOISE = 1e-4, 1e-9
"""Relative and absolute. The probe computes in float64, but a loss may use float32 inside."""


class Piece(NamedTuple):
    """What a loss needs of some samples, on the host: the outputs, flat and in float32 at least, and the targets."""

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

    def rows(self, part: slice) -> "Piece":
        """Return a copy of some samples."""
        return Piece(*mapped(lambda array: None if array is None else array[part].copy(), tuple(self)))


class Pieces:
    """This rank's pieces of a batch, by their places in it. Only the last stage of a pipeline has any."""

    def __init__(self) -> None:
        self.own: dict[int, Piece] = {}
        self.like: Any = None  # outputs without samples: their nesting, device and types
        self._type: Any = None  # of the targets

    def keep(self, place: int, output: Any, batch: Batch, most: int | None = None) -> Scored:
        """Keep a copy of a microbatch's output and targets, or of the first `most`. Return a loss of nothing."""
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
        """Return the pieces of all ranks, in the order of their places. Collective."""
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
        """Return flat outputs, or their gradients, as the network has them; or with floats of another `dtype`."""
        likes, nested = flattened(self.like)

        def place(array: Array, like: Array) -> Array:
            wanted = dtype if dtype is not None and like.dtype.kind != "c" and is_inexact(like.dtype) else like.dtype
            return None if array is None else namespace(like).asarray(array).astype(wanted)

        return nested(map(place, arrays, likes))


def joined(pieces: list[Piece]) -> Piece:
    """Return one piece with the samples of all. Raise `UsageError` if their shapes differ."""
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
        """Compute the loss, once all own pieces are kept. Collective for the last stages."""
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
        """Return the gradient of a microbatch; the first of the batch also has the sums of all.

        Unless `compute` has been called, this is the rank's only microbatch, and the call is collective.
        """
        if self._shares is None:
            self.keep(place, output, batch)
            self.compute()
        assert self._shares is not None
        if len(batch.targets):
            return self._shares.pop(place)
        return Scored(0.0, 0.0, mapped(lambda array: namespace(array).zeros_like(array), output))


def needs_probe(loss: Loss, options: Options, mesh: Mesh) -> bool:
    """Return whether to look if the loss couples samples. `Task(loss)` is left alone where it gets whole batches."""
    is_cut = mesh.size(OWN_SAMPLES) > 1 or (options.microbatches or 1) > 1 or bool(options.reproducible)
    return not (loss.is_built_in or loss.sees_whole_batch) and (loss.is_taped or is_cut)


class CouplingProbe(Pieces):
    """Finds out whether a user's loss couples samples: then a batch gives other results than its two halves.

    It keeps some outputs of one step. All last stages probe the same samples, so that a rank needs no two of its own,
    and a loss that communicates is called alike everywhere.
    """

    def __init__(self, replica: Replica):
        super().__init__()
        self._replica, self._loss, self._most = replica, replica.objective, PROBED_SAMPLES

    def watch(self, place: int, output: Any, batch: Batch) -> None:
        """Keep samples of a microbatch, until there are enough."""
        arrays = flattened(output)[0]
        has_rows = all(array.shape[:1] == batch.targets.shape[:1] for array in arrays) and not is_named(batch.targets)
        if has_rows and len(batch.targets):
            # Slabs differ in size, and their ranks must keep the same samples.
            numbers = PROBED_NUMBERS if self._replica.partition.slabs else sum(array[0].size for array in arrays)
            self._most = min(PROBED_SAMPLES, max(2, PROBED_NUMBERS // max(1, numbers)))
            self.keep(place, output, batch, max(0, self._most - sum(piece.samples for piece in self.own.values())))
        else:
            self.keep(place, mapped(lambda array: array.reshape(-1)[:0], output), Batch(None, batch.targets[:0]))

    def judge(self, sharing: World, everyone: World, job: World) -> None:
        """Raise `UsageError` if a loss from a function couples samples; warn if another does.

        Collective for `everyone`, some ranks of the `job`. `sharing` are those of them that have this rank's layers.
        """
        couples = self.like is not None and self._couples(sharing)
        if first_rank(everyone, couples) is None:
            return
        text = (
            f"the loss {self._loss.name} couples samples: a batch gives other results than its two halves, so they "
            f"depend on ranks and microbatches; expected a loss of each sample alone, or task.with_whole_batch()"
        )
        if self._loss.is_taped:
            text += "; but first check its shapes: outputs (n, 1) minus targets (n,) are broadcast to (n, n)"
            raise UsageError(text, agreed=everyone.size == job.size)
        if job.rank == 0:  # it may gather the samples itself, or be meant so
            logger.warning("%s; the training goes on", text)

    def _couples(self, world: World) -> bool:
        counts = rows(world, np.array([sum(piece.samples for piece in self.own.values())]))[:, 0]
        if counts[: world.rank].sum() >= self._most:
            self.own = {}
        pieces = list(self.gathered(world).values())
        pieces = [piece for piece in pieces if piece.shapes == pieces[0].shapes]
        if sum(piece.samples for piece in pieces) < 2:
            return False
        whole = joined(pieces).rows(slice(PROBED_SAMPLES))
        parts = slice(None), slice(None), slice(whole.samples // 2), slice(whole.samples // 2, None)
        try:
            with np.errstate(all="ignore"):
                once, again, first, second = (self._results(whole.rows(part)) for part in parts)
        except Exception as error:
            if self._loss.is_taped:
                error.add_note(
                    "This call looks whether the loss couples samples. If it does, say so by task.with_whole_batch()."
                )
                raise
            logger.debug("the loss takes no other batches than those of the run, and is not probed: %r", error)
            return False
        halves = [first[0] + second[0], *map(np.concatenate, zip(first[1:], second[1:], strict=True))]
        sizes = [abs(first[0]) + abs(second[0]), *(np.abs(gradient).max(initial=0) for gradient in once[1:])]

        def differ(others: list[np.ndarray]) -> bool:
            compared = zip(once, others, sizes, strict=True)
            return any((abs(one - other) > TOLERANCE * size + NOISE).any() for one, other, size in compared)

        return differ(halves) and not differ(again)  # of a loss that draws random numbers this says nothing

    def _results(self, piece: Piece) -> list[np.ndarray]:
        """Return the sum of the loss, and the gradient of each output."""
        scored = self._replica.loss(self.placed(piece.outputs, np.float64), piece.batch, 1.0)
        gradients = [to_host(one).copy() for one in flattened(scored.gradient)[0] if one is not None]
        return [np.array(float(scored.loss_sum)), *gradients]
