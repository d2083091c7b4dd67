"""A network as a mesh cuts it: the layers and parameters of each stage. The cuts are those that a trainer makes."""

from collections.abc import Sequence
from functools import cache, partial
from itertools import groupby
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.batch_norm import BatchNorm
from mpitrain.nn.layout import Layout, Slot
from mpitrain.nn.modules.module import Weight
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.modules.recompute import recomputed_blocks
from mpitrain.nn.notes import notes_on
from mpitrain.nn.selection import experts_in, unevenly_frozen
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.frozen import Types, are_constant, division_of, frozen_types
from mpitrain.parallel.frozen_shards import Division, frozen_blocks
from mpitrain.parallel.partition import cut, fits
from mpitrain.parallel.pipeline import PipelineSplit
from mpitrain.parallel.planning.job import Job, Sides
from mpitrain.parallel.planning.work import BUSIEST, Gradients, Work, slab_share, work_of
from mpitrain.parallel.survey import survey, takes_slabs, top_flops


class Row(NamedTuple):
    """A layer of the network's first level, or a block of a module there; also that module's own code.

    Attributes:
        name: Its name.
        paths: The paths of the layers in it, in forward order.
        works: Their work.
        nested: Whether it is a block with layers of its own. Only then it is recomputed.
        learns: Whether it has a parameter that learns.
        reached: Whether the backward comes to it.
        taken: The bytes of its input on a rank, for one sample.
        given: Those of its result.
        copied: The bytes of the `Weight`s of which a tape keeps copies, if parameters are sharded.
    """

    name: str
    paths: tuple[str, ...]
    works: tuple[Work, ...]
    nested: bool
    learns: bool
    reached: bool
    taken: float
    given: float
    copied: int


class Stage(NamedTuple):
    """The ranks at one place of a pipeline.

    Attributes:
        parts: For each of its parts, the numbers of its rows.
        layout: The parameters that learn.
        frozen: The other ones.
        tied: The elements of those that other stages have, too.
        summed: For each row, the elements whose gradients are summed along some inner sides.
    """

    parts: tuple[range, ...]
    layout: Layout
    frozen: Layout
    tied: int
    summed: dict[str, dict[tuple[str, ...], int]]


def _frozen_types(job: Job, whole: Layout) -> Types:
    """Return the type in which ranks keep each frozen parameter."""
    stored = dict.fromkeys(job.frozen, SimpleNamespace(dtype=job.published_type)) | {
        joined(path, name): array
        for path, layer in leaves(job.network)
        for name, array in (notes_on(layer).stored or {}).items()
    }
    return frozen_types(whole.only(job.frozen), stored, job.dtype)


class Cuts:
    """Cuts the network of a `job` for many meshes, and remembers what they have in common."""

    def __init__(self, job: Job, real: bool):
        self.job, self._busiest = job, BUSIEST if real else 1.0  # virtual ranks count the mean load
        self.surveyed = survey(job.network, job.inputs, job.dtype.itemsize, job.frozen)
        self._layers, self._experts = dict(descendants(job.network)), experts_in(job.network)
        self._owners = owners_of(job.network)
        self.types: Types = {}  # of the frozen parameters
        self.nodes_share = False  # those
        if job.frozen:
            whole = Layout.of(job.network)
            self.types = _frozen_types(job, whole)
            self.nodes_share = job.on_host and are_constant(whole, self.types)
        self.normalises = any(isinstance(one, BatchNorm) and one._sums_over_ranks for one in self._layers.values())
        self._recomputed = set(recomputed_blocks(job.network))
        self.nested = bool(self._recomputed)
        self.flops = top_flops(self.surveyed)
        self._length = next((seen.y_shape[1] for seen in self.surveyed if len(seen.y_shape) > 1), 0)
        self._inner, self._rows, self._stages = cache(self._cut), cache(self._make_rows), cache(self._make_stages)
        self._divisible, self._divisions = cache(self._takes_sequence), cache(self._divide)
        self._takes_slabs = cache(partial(takes_slabs, job.network, job.inputs))

    def suits(self, sides: Sides, parts: int = 1) -> bool:
        """Return whether the network can be cut for a mesh whose stages have so many `parts`."""
        if sides.sequence > 1 and not (self._divisible() and 2 * sides.sequence <= self._length):
            return False
        if sides.space > 1 and not (
            sides.size(("data", "shard", "space")) == sides.size() and self._has_slabs_for(sides.space)
        ):
            return False
        return bool(self.stages(sides, parts))

    def rows(self, sides: Sides) -> Sequence[Row]:
        """Return all rows of the network on a rank of that mesh."""
        return self._rows(sides._replace(data=1, pipeline=1, shard=1))

    def stages(self, sides: Sides, parts: int = 1) -> Sequence[Stage]:
        """Return the stages of that mesh; none if the network cannot be cut so."""
        return self._stages(sides.expert, sides.tensor, sides.pipeline, parts)

    def division(self, sides: Sides, nodes: int) -> Division | None:
        """Return how so many `nodes` divide the frozen matrices if parameters are sharded; None if they do not."""
        return self._divisions(sides.expert, sides.tensor, nodes) if self.nodes_share and nodes > 1 else None

    def holders(self, slot: Slot) -> tuple[str, ...]:
        """Return the inner sides along which ranks have the same part of a parameter."""
        return ("expert",) * (slot.name not in self._experts) + ("tensor",) * (slot.cut is None)

    def _divide(self, expert: int, tensor: int, nodes: int) -> Division | None:
        inner = self._inner(expert, tensor)
        assert inner is not None
        frozen = inner[1].only(self.job.frozen)
        return division_of(frozen_blocks(inner[0], frozen), frozen, self.types, self.job.dtype, nodes)

    def _has_slabs_for(self, ranks: int) -> bool:
        """Return whether the network takes split fields, and its input has a row for each of so many space ranks."""
        field = max(flattened(self.job.inputs)[0], key=np.ndim)
        return self._takes_slabs() and ranks <= field.shape[1]

    def _takes_sequence(self) -> bool:
        if self.surveyed[-1].y_shape[1:-1] != (self._length,):  # it predicts nothing for each position
            return False
        return fits(self.job.network, {"pipeline": 1, "sequence": 2})

    def _cut(self, expert: int, tensor: int) -> tuple[Layer, Layout] | None:
        """Return the part of the last expert and tensor rank, which is as large as any, and its layout."""
        groups = {
            side: SimpleNamespace(rank=size - 1, size=size) for side, size in (("expert", expert), ("tensor", tensor))
        }
        try:
            if expert > 1 and (path := unevenly_frozen(self.job.network, self.job.frozen)):
                raise UsageError(f"expert: only some experts of {path} are frozen, expected all or none")
            network, _ = cut(self.job.network, {}, groups, 1)
        except UsageError:
            return None
        return network, Layout.of(network)

    def _make_rows(self, sides: Sides) -> list[Row]:
        inner, job = self._inner(sides.expert, sides.tensor), self.job
        assert inner is not None
        parts, rows, reached = dict(descendants(inner[0])), [], False
        for name, row in groupby(self.surveyed, lambda seen: inner[1].block_of(seen.path)):
            inside, works, learns = list(row), [], False
            for seen in inside:
                whole = self._layers[seen.path]
                parameters = () if isinstance(whole, Inlined) else whole.parameters()
                names = {one.name: joined(seen.path, one.name) for one in parameters}
                frozen = {own for own, path in names.items() if self._owners.get(path, path) in job.frozen}
                needed = Gradients(reached, len(frozen) < len(names), frozen)
                works.append(work_of(whole, parts[seen.path], seen, job, sides, needed, self._busiest))
                learns, reached = learns or needed.weights, reached or needed.weights
            paths = tuple(seen.path for seen in inside)
            weights = [layer for path in paths if isinstance(layer := self._layers[path], Weight)]
            copied = (name in inner[1].inner_blocks) * sum(one.size for one in weights) * job.dtype.itemsize
            first = inside[-1] if paths[-1] == name else inside[0]  # a module comes after its layers
            taken = first.taken * slab_share(first.x_shape or first.y_shape, sides.space)
            given = inside[-1].given * slab_share(inside[-1].y_shape, sides.space)
            sizes = taken / sides.sequence, given / sides.sequence
            rows.append(Row(name, paths, tuple(works), name in self._recomputed, learns, reached, *sizes, copied))
        return rows

    def _make_stages(self, expert: int, tensor: int, stages: int, parts: int) -> list[Stage]:
        if (inner := self._inner(expert, tensor)) is None:
            return []
        network, layout = inner
        rows = [name for name, _ in groupby(layout.block_of(seen.path) for seen in self.surveyed)]
        if stages == 1:
            return [self._stage((range(len(rows)),), layout, ())]
        try:
            split = PipelineSplit(network, self.flops, stages, parts)
        except UsageError:
            return []
        tops, tied, found = [name.partition(".")[0] for name in rows], split.tied(), []
        for stage in range(stages):
            own = split.names[stage::stages]
            names = {name for part in own for name in part}
            shared = [name for name, homes in tied.items() if stage in homes]
            held = layout.only({*shared, *(name for name in layout.parameters if name.partition(".")[0] in names)})
            numbers = [[number for number, top in enumerate(tops) if top in part] for part in own]
            found.append(self._stage(tuple(range(part[0], part[-1] + 1) for part in numbers), held, shared))
        return found

    def _stage(self, parts: tuple[range, ...], held: Layout, tied: Sequence[str]) -> Stage:
        layout = held.only(held.parameters.keys() - self.job.frozen) if self.job.frozen else held
        summed: dict[str, dict[tuple[str, ...], int]] = {}
        for slot in layout.slots:
            along = self.holders(slot)
            row = summed.setdefault(layout.block_of(slot.unit), {})
            row[along] = row.get(along, 0) + slot.span.stop - slot.span.start
        shared = sum(slot.span.stop - slot.span.start for slot in layout.slots if slot.name in tied)
        return Stage(parts, layout, held.only(self.job.frozen), shared, summed)
