"""From gradients to new parameters: unscale, clip, step, average. All ranks do the same, or none does it.

A rank updates all parameters, or only its own part; then norms are summed over the ranks.
"""

import inspect
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.data import share
from mpitrain.engines.cores import check_same_products
from mpitrain.errors import UsageError
from mpitrain.ops.norm import sum_of_squares
from mpitrain.optim import Average, Clipped, LossScale, Optimiser, clip_norm
from mpitrain.optim.muon import Matrix
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pieces import Shard
from mpitrain.world import World


class Update:
    """Moves `values`, float32: all parameters of the layout, or this rank's `part` of them. `copy` are the network's
    own, of a half type (None: it works on the values).

    `world` are the ranks that have the same `partition` of the network.
    `optimiser` is called with the values and, if it takes them, with `weights`: the parameters of two dimensions or
    more, which alone decay if `decays` says so, and have a rate of their own where an optimiser has one for each layer.
    Gradients whose norm is longer than `clip` are shortened to it. `average` is the decay of a moving average of the
    values, 0 for none. `scaled`: losses are, since the network's type would lose small gradients.
    """

    def __init__(
        self,
        world: World,
        partition: ModelPartition,
        values: Array,
        optimiser: Callable[..., Optimiser],
        copy: Array | None = None,
        part: Shard | None = None,
        decays: str = "all",
        clip: float = math.inf,
        average: float = 0.0,
        scaled: bool = False,
        gathered: Callable[[Array, slice], Array] | None = None,
    ):
        """`gathered`, for a `part`: a range of the layout's vector, of which each rank has its part. Collective."""
        self.world, self.copy, self.part, self.clip = world, copy, part, clip
        group, owners, layout = partition.group, partition.owners, partition.layout
        self.group, self.within = group if group.size > 1 else None, None if owners is None else owners.world
        own = (lambda span: span) if part is None else part.of
        shares = [] if owners is None else zip(owners.shares, layout.slots, strict=True)
        self._repeated = [(1 - share, own(slot.span)) for share, slot in shares if share < 1]  # others have them, too
        weights = [slot for slot in layout.slots if len(slot.shape) > 1]
        self._held = np.array([1.0 if slot.cut else 1 / group.size for slot in weights])
        takes, options = inspect.signature(optimiser).parameters, dict[str, Any]()
        if "reduce" in takes and (part is not None or self.group is not None):
            options["reduce"] = self._summed
        if "weights" in takes and (decays == "weights" or "reduce" in takes):
            options["weights"] = [own(slot.span) for slot in weights]
        if "matrices" in takes:
            options |= self._matrices(partition, own, gathered)
            check_same_products(world, "--optimiser muon", namespace(values))
        self.optimiser = optimiser(values, **options)
        self.average = Average(values, average) if average else None
        self.loss_scale = LossScale() if scaled else None
        self.skipped = 0

    def _matrices(
        self, partition: ModelPartition, own: Callable[[slice], slice], gathered: Callable[[Array, slice], Array] | None
    ) -> dict[str, Any]:
        """The hidden ones, as Muon takes them: not embeddings, nor the last layer."""
        if self.group is not None:
            raise UsageError(
                "--optimiser muon: expected a mesh without tensor, since it needs whole matrices", agreed=True
            )
        last = partition.whole.slots[0].unit if partition.whole.slots else ""
        slots = [
            slot for slot in partition.layout.slots
            if len(slot.shape) > 1 and slot.unit != last and slot.name.rpartition(".")[0] not in partition.embeddings
        ]  # fmt: skip
        matrices = []
        for slot in slots:
            start = 0
            if self.part is not None:
                start = next((max(0, p.start - slot.offset) for p in self.part.pieces if p.stop > slot.offset), 0)
            matrices.append(Matrix(own(slot.span), start, (slot.shape[0], math.prod(slot.shape[1:]))))
        if gathered is None or self.part is None:
            return {"matrices": matrices}

        def whole(move: Array, number: int) -> Array:
            vector = namespace(move).zeros(self.part.size, move.dtype)  # type: ignore[union-attr]
            vector[matrices[number].own] = move
            return gathered(vector, slots[number].span)

        return {"matrices": matrices, "gathered": whole}

    def _summed(self, sums: Array) -> Array:
        """Of layer after layer on the last axis, over all ranks that have parts of them."""
        if self.group is not None:
            sums = self.group.allreduce(sums * namespace(sums).asarray(self._held))
        return sums if self.part is None else self.world.allreduce(sums)

    @property
    def scale(self) -> float:
        """By which losses are to be multiplied, so that their gradients fit a half type."""
        return 1.0 if self.loss_scale is None else self.loss_scale.scale

    def apply(self, gradients: Array, lr: float) -> bool:
        """One step down the gradients; False, and no change, if they are not finite. Collective."""
        clipped = self._clipped(gradients)
        finite = bool(np.isfinite(to_host(clipped.norm)).all())
        if self.loss_scale is not None:
            finite = bool(self.world.allreduce(np.array([int(finite)]), "min")[0])
            self.loss_scale = self.loss_scale.after(finite)
            self.skipped += not finite
        if not finite:
            return False
        self.optimiser.step(gradients, lr, clipped.scale, self.copy)
        if self.average is not None:
            self.average.update()
        return True

    def _clipped(self, gradients: Array) -> Clipped:
        """Take the norm. If it clips, each rank sums a share: that is quicker, and GPUs sum in another order."""
        world, scale = self.world, 1 / self.scale
        if self.part is not None or self.within is not None:
            return clip_norm(gradients, self.clip, scale, partial(self._everyones, gradients))
        if self.clip == math.inf or world.size == 1:
            return clip_norm(gradients, self.clip, scale)
        own = share(len(gradients), world.rank, world.size)
        return clip_norm(gradients[own.start : own.stop], self.clip, scale, world.allreduce)

    def _everyones(self, gradients: Array, squares: Array) -> Array:
        """The sum of the squares of all parameters, each counted once, from that of the gradients that are here."""
        if self.within is not None:
            for rest, span in self._repeated:
                squares = squares - rest * sum_of_squares(gradients[span])
            squares = self.within.allreduce(squares)
        return squares if self.part is None else self.world.allreduce(squares)

    def state(self) -> dict[str, Array]:
        """By part and name; what a checkpoint keeps."""
        parts = {"optimiser": self.optimiser, "average": self.average, "loss_scale": self.loss_scale}
        return {"skipped": np.array(self.skipped)} | {
            f"{part}.{name}": array
            for part, owner in parts.items()
            if owner is not None
            for name, array in owner.state().items()
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        self.skipped = int(state["skipped"])
        self.optimiser.load_state(_below("optimiser", state))
        if self.average is not None:
            self.average.load_state(_below("average", state))
        if self.loss_scale is not None:
            self.loss_scale = self.loss_scale.from_state(_below("loss_scale", state))


def _below(part: str, state: Mapping[str, Array]) -> dict[str, Array]:
    prefix = f"{part}."
    return {name.removeprefix(prefix): array for name, array in state.items() if name.startswith(prefix)}
