"""Which part of the network a rank gets: one stage, and perhaps only a part of that stage's large layers."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import BLOCK, box_shape, boxes
from mpitrain.nn.container import copied, leaves
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.selection import experts_in
from mpitrain.ops.cast import converted
from mpitrain.parallel.copies import Sharing
from mpitrain.parallel.mesh import OWN_PARAMETERS, REPLICAS, Mesh, ReplicaSides, meshes, nearest
from mpitrain.parallel.pieces import ParameterOwners
from mpitrain.parallel.pipeline import PipelineSplit, PipelineStage
from mpitrain.parallel.pipeline_schedules import named
from mpitrain.parallel.wide_sums import sum_type
from mpitrain.world import Event, World

if TYPE_CHECKING:
    from mpitrain.parallel.lockstep import Lockstep
    from mpitrain.parallel.space.slabs import Slabs


class ModelPartition:
    """This rank's part of a network: a pipeline stage, with its share of the experts and of the large layers.

    `model` is that part, and `whole` the layout of the whole network. The part's parameters lie in two vectors:
    `layout` has those that learn, and is all that a strategy sees; `frozen` has the others. Collective to make.

    `costs` returns the operations of each layer of the first level: stages are to take equally long. `empty` gives
    memory for what travels between them.

    Its `sides` say which ranks have the same part, and who sums their gradients. That depends on whether all replicas
    have `one_model`.
    """

    slabs: "Slabs | None"

    def __init__(
        self,
        model: Layer,
        mesh: Mesh,
        pipeline: str,
        costs: Callable[[], Mapping[str, float]],
        empty: Callable[..., Array],
        frozen: Collection[str] = (),
        one_model: bool = True,
    ):
        self.sides = ReplicaSides.of(mesh.sides["shard"], one_model)
        self._leads = not any(mesh.at[side] for side in REPLICAS if side not in self.sides.copying)  # the first shard
        self.whole, self.group, stages = Layout.of(model), mesh["tensor"], mesh["pipeline"]
        groups = {side: mesh[side] for side in ("expert", "sequence", "tensor")}
        self.ring = groups["sequence"] if groups["sequence"].size > 1 else None
        self.embeddings = {path for path, layer in leaves(model) if declaration_of(layer).role == "table"}
        self.lockstep: Lockstep | None = None  # for modules; a trainer sets it, which knows the strategy
        self.tied: dict[str, World] = {}  # parameters that other stages have, too
        entry = named(pipeline if stages.size > 1 else "1f1b")
        experts = experts_in(model)
        try:
            if self.ring is not None:  # before it gets a part of the inputs
                from mpitrain.parallel.sequence import RingAttention, check_divisible

                self.ring_attention = partial(RingAttention, self.ring)
                check_divisible(model)
            flops = costs() if stages.size > 1 else {}
            model, cutting = cut(model, flops, groups, stages.size, entry.parts)
        except UsageError as error:
            other = nearest(mesh.sides, meshes(mesh.world.size), partial(fits, model, parts=entry.parts))
            raise UsageError(f"{error}; the nearest mesh that fits is {other}", agreed=True) from None
        self.split = cutting
        if cutting is None:
            parts = [model]
        else:
            for name, homes in cutting.tied().items():
                if (sharing := stages.split(0 if stages.rank in homes else None)) is not None:
                    self.tied[name] = sharing
            model, parts = cutting.stage(stages.rank)
        self.model, held = model, Layout.of(model)
        self.layout, self.frozen = held.only(held.parameters.keys() - frozen), held.only(frozen)
        self.unpadded = self.layout  # the trainer pads `layout` for a device
        self.stage = PipelineStage(stages, entry.schedule, parts, empty)
        self.slabs = None
        if mesh.sides["space"] > 1:
            from mpitrain.parallel.space.slabs import Slabs

            self.slabs = Slabs(mesh["space"], self.stage.wait)
        # Whose gradients of a parameter are summed, by whether it is cut, and whether it is an expert's.
        summing = {(False, False): ("expert", "tensor"), (True, False): ("expert",), (False, True): ("tensor",)}
        self._summing = [
            (world, {slot.name for slot in self.layout.slots if (slot.cut is not None, slot.name in experts) == kind})
            for kind, sides in (summing | {(True, True): ()}).items()
            if (world := mesh[*sides, *self.sides.copying]).size > 1
        ]
        timed = mesh["sequence"], mesh["space"]  # the stage notes its waits for these
        worlds = {id(world): world for world, _ in self._summing if world not in timed}.values()
        self._unobserve = [world.observe(self._heard) for world in worlds]
        within = mesh[*OWN_PARAMETERS, *self.sides.copying]  # the ranks that have one network together
        self.owners = ParameterOwners(self.whole, held, within) if within.size > 1 else None
        self.sharings: list[Sharing] = [*self._summing, *((world, {name}) for name, world in self.tied.items())]
        if self.owners is not None:
            later = frozenset(name for name, is_first in self.owners.first.items() if not is_first)
            learning = self.whole.only(self.whole.parameters.keys() - frozen)
            self.layout = self.layout._with(_whole=learning, _later_copies=later)

    @property
    def first(self) -> bool:
        """Whether this is the first rank of those that have one network together."""
        return self.owners is None or self.owners.world.rank == 0

    @cached_property
    def complete(self) -> bool:
        """Whether it is all of the network."""
        return self.owners is None

    def close(self) -> None:
        """Collective."""
        for unobserve in self._unobserve:
            unobserve()
        for world in self.tied.values():
            world.close()
        if self.lockstep is not None:
            self.lockstep.close()

    def _heard(self, event: Event) -> None:
        if event.ended is not None and event.awaited is not None:
            self.stage.waits.append((event.awaited, event.ended))

    def waits(self) -> list[tuple[float, float]]:
        """From when to when this rank has waited for others of the same network since the last call."""
        while self.stage.awaited:
            self._heard(self.stage.awaited.pop())
        found, self.stage.waits = self.stage.waits, []
        return found

    def may_sum(self, units: Sequence[str]) -> bool:
        """Whether it is time for `sum_gradients` of these units, whose backward is done: after each block, since each
        call waits for the slowest rank; at the end, if other stages have one of their parameters, too."""
        tied = {slot.unit for slot in self.layout.slots if slot.name in self.tied}
        return units[-1] in self.layout.blocks and tied.isdisjoint(units)

    def sum_gradients(self, units: Sequence[str], gradients: Array) -> None:
        """Of parameters that others of the same network have as well: each rank's are of its own samples, or uses."""
        if self.complete:
            return
        slots = [slot for slot in self.layout.slots if slot.unit in units]
        shared = {slot.name: slot.span for slot in slots if slot.name in self.tied}
        for name, stages in self.tied.items():  # in one order on all stages, which that of their slots is not
            if name in shared:
                stages.allreduce(gradients[shared[name]])
        for world, names in self._summing:
            if spans := [slot.span for slot in slots if slot.name in names]:
                together = namespace(gradients[spans[0]]).concatenate([gradients[span] for span in spans])
                together = world.allreduce(converted(together, sum_type(together.dtype, world.size)))
                for span in spans:
                    gradients[span][...] = together[: span.stop - span.start]
                    together = together[span.stop - span.start :]

    def blocks(
        self, own: Array, of: Callable[[slice], Array], frozen: Any, but: Collection[str] = (), to_all: bool = True
    ) -> Iterator[tuple[str, np.ndarray]]:
        """Yield the parameters of the whole network, `but` for some, in order. Collective, to the end.

        Each comes with its name, in flat blocks on the host, which may be views of the vectors. `own` is this rank's
        vector of those that learn, of which `of` gives a range of the layout. `frozen` gives those of the others.
        Unless they go `to_all`, only rank 0 of the mesh gets them.
        """
        offsets = {slot.name: slot.offset for slot in (*self.layout.slots, *self.frozen.slots)}

        def held(name: str, span: slice | range) -> Array:
            span = slice(offsets[name] + span.start, offsets[name] + span.stop)
            return namespace(own).asarray(frozen.read(span, to_all)) if name in self.frozen.parameters else of(span)

        for name, _, shape, *_ in (slot for slot in self.whole.slots if slot.name not in but):
            span = slice(0, 0)
            if not math.prod(shape):
                yield name, np.empty(0, own.dtype)
            for box in boxes(shape, 0, math.prod(shape), BLOCK):
                span = slice(span.stop, span.stop + math.prod(box_shape(box)))
                if self.owners is None:
                    block = held(name, span)
                else:
                    _, part = self.owners.ranges(name, span).get(self.owners.world.rank, (None, range(0)))
                    block = held(name, part) if part else own[:0]
                    block = self.owners.block(name, box, span, block, to_all) if to_all or self._leads else None
                if to_all or (self._leads and self.first):
                    yield name, to_host(block).ravel()

    def gathered_buffers(self, own: Array) -> Array:
        """The same for buffers, of which each stage has its own. Collective."""
        if self.stage.world.size == 1:
            return own
        every = namespace(own).zeros(self.whole.buffer_count, own.dtype)
        places, mine = self.whole.named_buffers(every), self.layout.named_buffers(own)
        for name, array in mine.items():
            places[name][...] = array
        return self.stage.world.allreduce(every)

    def taken_buffers(self, whole: Array) -> Array:
        """This rank's part of them."""
        if self.stage.world.size == 1:
            return whole
        places, own = self.whole.named_buffers(whole), namespace(whole).empty(self.layout.buffer_count, whole.dtype)
        for name, array in self.layout.named_buffers(own).items():
            array[...] = places[name]
        return own


def cut(
    model: Layer, costs: Mapping[str, float], groups: Mapping[str, Any], stages: int, parts: int = 1
) -> tuple[Layer, PipelineSplit | None]:
    """Return the network as the `groups` of the inner sides share it, and its stages.

    A group has a `rank` and a `size`; a side that is omitted has one rank. Raise `UsageError` if they cannot share it.
    """
    sharing = {side: group for side, group in groups.items() if group.size > 1}
    if "sequence" in sharing:
        from mpitrain.parallel.sequence import check_divisible

        check_divisible(model)
    if stages > 1:
        # The layers will know other ties. A dropout has none, and the program may still set its `p`.
        model = copied(model, keeps=lambda layer: is_ours(type(layer)) and not (layer.parameters() or layer.buffers()))
    if "expert" in sharing:
        from mpitrain.parallel.expert import expert

        model = expert(model, sharing["expert"])
    if "tensor" in sharing:
        from mpitrain.parallel.tensor import check_shared, tensor

        model = tensor(model, sharing["tensor"])
        check_shared(model)
    return model, PipelineSplit(model, costs, stages, parts) if stages > 1 else None


def fits(model: Layer, sides: Mapping[str, int], parts: int = 1) -> bool:
    """Whether a mesh can share this network."""
    groups = {side: SimpleNamespace(rank=0, size=size) for side, size in sides.items()}
    try:
        cut(model, {}, groups, sides["pipeline"], parts)
    except UsageError:
        return False
    return True
