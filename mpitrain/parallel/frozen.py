"""The parameters that do not learn: in which type a rank keeps them, and with whom it shares them.

A matrix that is given in a half type stays in it. Products and lookups take it as it is; whoever else reads it gets a
converted copy (see `nn/notes.py`). All others are kept in full precision.

Frozen weights are *constant* if they are many, or if one is of a half type. Those are read-only: so the ranks of a node
hold each of them once, a run stores them once, and nodes may divide them (frozen_shards.py).
Few others are a rank's own, and a layer or a callback may change them.
"""

import json
import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import deepcopy
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.files.tensor_files import release_pages
from mpitrain.base.memory import ALIGNMENT
from mpitrain.base.messages.log import logger
from mpitrain.device import Device
from mpitrain.engines.agreement import TREE, differs, first_rank, texts
from mpitrain.engines.shared.node_memory import node_memory
from mpitrain.errors import UsageError
from mpitrain.nn.container import joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import Converting, notes_on
from mpitrain.ops.cast import cast, converted, is_half, wide_type
from mpitrain.ops.changes import checksum, take_changes
from mpitrain.parallel.frozen_shards import Blocks, Division, NodeGathers, divide, frozen_blocks, gathering
from mpitrain.parallel.mesh import INSIDE, OWN_PARAMETERS, REPLICAS, Mesh, ReplicaSides
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pieces import EvenShare, Piece, portion_of, unconverted
from mpitrain.world import World

CONSTANT_FROM = 1 << 22
"""The number of frozen elements in a whole network from which they are constant."""

Types = Mapping[str, np.dtype]

Fill = Callable[[str, np.ndarray, int], None]
"""Writes values of a parameter, given by name, into a flat array that begins at this index of the rank's cut."""


def frozen_types(frozen: Layout, given: Mapping[str, Any], dtype: np.dtype) -> Types:
    """Return the type in which to keep each `frozen` parameter of a network that computes in `dtype`.

    `given` are the arrays from which some of them start.
    """
    types = dict.fromkeys(frozen.parameters, wide_type(dtype))
    for name, parameter in frozen.parameters.items():
        if len(parameter.shape) > 1 and name in given:
            found = getattr(unconverted(given[name]), "dtype", None)
            if isinstance(found, np.dtype) and is_half(found) and found.isnative:
                types[name] = found
    return types


def are_constant(whole: Layout, types: Types) -> bool:
    """Return whether the frozen parameters of a `whole` network, which have these `types`, are constant."""
    return any(map(is_half, types.values())) or whole.only(types).size >= CONSTANT_FROM


def needs_copy(kept: np.dtype, dtype: np.dtype, on_host: bool) -> bool:
    """Return whether layers that compute in `dtype` need a copy of a type that is `kept`: on a device, or rounded."""
    return not on_host or (is_half(dtype) and kept != dtype)


def division_of(blocks: Blocks, frozen: Layout, types: Types, dtype: np.dtype, nodes: int) -> Division | None:
    """Return how so many `nodes` divide constant matrices, or None. Those of which ranks have copies stay whole."""
    slots = (slot for slot in frozen.slots if not needs_copy(types[slot.name], dtype, on_host=True))
    return divide(blocks, {slot.name: math.prod(slot.shape) * types[slot.name].itemsize for slot in slots}, nodes)


GATHER_THEM = (
    "expected trainer.evaluate(); or gather the weights on all ranks, with "
    "mpitrain.nn.load_weights(model, dict(trainer.weights()))"
)

BUFFER = " buffer"
"""In the place of a parameter's name: the bytes in which a node gathers divided matrices."""


def node_among_replicas(mesh: Mesh) -> tuple[int, int]:
    """Return the number of this rank's node among those of its replicas, and how many these are. Collective.

    The nodes are those of the whole world, by which ranks share memory, in the order of their first replicas. On a mesh
    with `shard`, only those of this replica count; or just one, unless each group has as many nodes to itself.
    """
    replicas, table = mesh[ReplicaSides.of(mesh.sides["shard"]).summing], None
    if (found := replicas.gather(np.array([mesh.world.node]), algorithm=TREE)) is not None:
        numbers = {node: number for number, node in enumerate(dict.fromkeys(found.tolist()))}
        table = np.array([(numbers[node], len(numbers)) for node in found.tolist()], np.int64)
    node, nodes = replicas.scatter(table, np.empty(2, np.int64), algorithm=TREE).tolist()
    if mesh.sides["shard"] > 1:
        is_mixed = mesh[INSIDE].node_size < mesh.world.node_size
        if differs(mesh.world, nodes) or first_rank(mesh.world, is_mixed) is not None:
            return 0, 1
    return node, nodes


class FrozenWeights:
    """A rank's frozen parameters, on the host. Collective to make.

    It can be read as a vector of its `layout` in full precision, one parameter or less at a time.

    Args:
        mesh: All ranks.
        partition: This rank's part of the network. Its layout of the frozen parameters has their initial values.
        types: See `frozen_types`; for the whole network.
        device: Where the layers compute. A device gets a copy in `dtype`.
        dtype: The type in which they compute.
        seed: The seed of the run.
        sharded: Whether to divide constant matrices between the nodes; see frozen_shards.py.
    """

    def __init__(
        self,
        mesh: Mesh,
        partition: ModelPartition,
        types: Types,
        device: Device,
        dtype: np.dtype,
        seed: int,
        sharded: bool = False,
    ):
        self.whole, self.layout, self.shape = partition.whole, partition.frozen, (partition.frozen.count,)
        self._mesh, self._stage = mesh, partition.stage
        self._dividing = ReplicaSides.of(mesh.sides["shard"]).summing
        self._saving = ("data",) if partition.sides.copying else REPLICAS
        self._world: World = getattr(mesh.world, "host", mesh.world)
        self._device, self._dtype, self._slots = device, dtype, {slot.name: slot for slot in self.layout.slots}
        self._may_divide = sharded and bool(types) and device.on_host and self._world.node_size < self._world.size
        self._blocks = frozen_blocks(partition.model, self.layout) if self._may_divide else {}
        self.types: Types = {}
        self.is_constant = False
        self.in_use: dict[str, Array] = {}  # what the layers read: of divided matrices, those of the block at work
        self._arrays: dict[str, np.ndarray] = {}
        self._copies: dict[str, Array] = {}  # of the arrays that the layers cannot use as they are; flat and writable
        self._on_device: list[Array] = []  # the vector that has all copies
        self._loaded = 0  # its checksum, if the weights are constant
        self._starts: dict[str, int] = {}  # of each divided matrix: where this node's part begins
        self._filled_here: dict[str, np.ndarray] = {}  # writable, also if they are constant
        self._gathers: NodeGathers | None = None
        self._gathered: list[dict[str, np.ndarray]] = []  # the matrices of each block, once they have arrived
        self.load(types, lambda name, part, start: self.layout.initialise_part(name, part, seed, start))

    @property
    def is_divided(self) -> bool:
        """Whether this node holds only a part of some matrices."""
        return bool(self._starts)

    def load(self, types: Types, fill: Fill) -> None:
        """Take other values, which may be of other types. No rank may use the present ones meanwhile. Collective."""
        if self._gathers is not None:
            self._gathers.prefetcher.forget()
        if types != self.types:
            self._allocate(types)
        for name, part in self._filled_here.items():
            fill(name, part, self._starts.get(name, 0))
            if self.is_constant:
                release_pages()
        if self.is_constant:
            self._world.barrier()
        for name, copy in self._copies.items():
            cast(self._device.array(converted(self._arrays[name], wide_type(self._dtype))), copy)
        self._loaded = checksum(self._on_device) if self.is_constant else 0

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Load the present values again at the end, unless they are constant. Collective."""
        types, arrays = self.types, None if self.is_constant else deepcopy(self._arrays)
        try:
            yield
        finally:
            if arrays is not None:
                self.load(types, lambda name, part, start: np.copyto(part, arrays[name]))

    def changeable_copies(self) -> Iterable[Array]:
        """Return the memory that the layers read in the place of the stored arrays, unless those are constant."""
        return () if self.is_constant else self._on_device or self._copies.values()

    def adopt_writes(self) -> None:
        """Give the stored arrays each number that was written into the `changeable_copies`."""
        for name, copy in self._copies.items():
            take_changes(to_host(copy), self._arrays[name])

    def has_changed_on_device(self) -> bool:
        """Return whether constant weights were written on a device, where they cannot be made read-only."""
        return checksum(self._on_device) != self._loaded

    def _allocate(self, types: Types) -> None:
        self.close()
        self.types, self.is_constant = types, are_constant(self.whole, types)
        self._arrays, self._filled_here, self._gathers, self._gathered = {}, {}, None, []
        if self._device.on_host:
            self.in_use.clear()
            self._copies = {}
        elif not self.in_use:  # only once, since CUDA graphs know the addresses
            self._on_device = [self._device.xp.zeros(self.layout.count, self._dtype)]
            self.in_use |= self.layout.named(self._on_device[0])
            self._copies = {name: array.reshape(-1) for name, array in self.in_use.items()}
        divides, place = self._may_divide and self.is_constant, self._mesh.place(self._dividing)
        node, nodes = node_among_replicas(self._mesh) if divides else (0, 1)
        division, sizes = self._sizes(node, nodes)
        is_shared = self._lay_out(sizes, share=self.is_constant)
        if divides and self._world.allreduce(np.array([int(not is_shared)]), "max")[0]:
            node = place  # each rank stands for a node
            division, sizes = self._sizes(node, self._mesh.size(self._dividing))
            self._lay_out(sizes, share=False)
        if (unfilled := self._filled_here.pop(BUFFER, None)) is not None:
            unfilled[...] = 0
        buffer = self._arrays.pop(BUFFER, None)
        for name, array in self._arrays.items():
            self._arrays[name] = view = array.view()
            view.flags.writeable = not self.is_constant
            if self._device.on_host and name not in self._starts:
                if needs_copy(view.dtype, self._dtype, on_host=True):
                    self._copies[name] = np.empty(view.shape, self._dtype)
                self.in_use[name] = self._copies.get(name, view).reshape(self._slots[name].shape)
                self.in_use[name].flags.writeable = not self.is_constant
        if division is not None and buffer is not None:
            gathers = self._gathers = NodeGathers(self._mesh[self._dividing], node, division, self._arrays, buffer)
            for block in range(len(self._blocks)):
                self._gathered.append({n: a.reshape(self._slots[n].shape) for n, a in gathers.arrays(block).items()})
                for array in self._gathered[-1].values():
                    array.flags.writeable = False

    def _sizes(self, node: int, nodes: int) -> tuple[Division | None, dict[str, int]]:
        """Return how so many `nodes` divide the matrices, and the bytes of each array on this one. Set `_starts`."""
        division = division_of(self._blocks, self.layout, self.types, self._dtype, nodes) if nodes > 1 else None
        counts, self._starts = {name: math.prod(slot.shape) for name, slot in self._slots.items()}, {}
        for name in () if division is None else division.divided:
            assert division is not None
            part = division.part(counts[name], node)
            self._starts[name], counts[name] = part.start, part.stop - part.start
        sizes = {name: count * self.types[name].itemsize for name, count in counts.items()}
        return division, sizes | ({} if division is None else {BUFFER: division.buffer})

    def _lay_out(self, sizes: Mapping[str, int], share: bool) -> bool:
        """Make arrays of these `sizes`, once for the node if they are to `share` them. Return False if that fails."""
        found, failed = None, False
        try:
            found = self._on_node(sizes) if share and self._world.size > 1 else None
        except OSError as error:
            failed = True
            if self._world.node_rank == 0:
                logger.warning("the ranks of a node cannot share the frozen weights, so each holds its own: %s", error)
        found = found or {name: (np.empty(nbytes, np.uint8), True) for name, nbytes in sizes.items()}
        self._arrays = {name: memory.view(self.types.get(name, np.uint8)) for name, (memory, _) in found.items()}
        self._filled_here = {name: self._arrays[name] for name, (_, fills) in found.items() if fills}
        return not failed

    def _on_node(self, sizes: Mapping[str, int]) -> dict[str, tuple[np.ndarray, bool]] | None:
        """Return the node's bytes for each array, and whether this rank fills them. None if the rank is alone."""
        world = self._world
        node = world if world.node_size == world.size else world.split(world.node)
        assert node is not None
        try:
            if node.size == 1:
                return None
            own = {
                name: f"{name} {slot.cut} {self._starts.get(name)} {sizes[name]}" for name, slot in self._slots.items()
            }
            own |= {BUFFER: f"{BUFFER} {self._mesh.place(OWN_PARAMETERS)}"} if BUFFER in sizes else {}
            said = json.dumps({part: sizes[name] for name, part in own.items()})
            places, nbytes = _places([json.loads(text) for text in texts(node, said)])
            memory = node_memory(node, nbytes)
            return {
                name: (memory[places[part][0] :][: sizes[name]], places[part][1] == node.rank)
                for name, part in own.items()
            }
        finally:
            if node is not world:
                node.close()

    def asking(self, network: Layer) -> Layer:
        """Return the `network` to run. If matrices may be divided, its blocks are wrapped to gather theirs first."""
        return gathering(network, self._blocks, self._holding) if self._blocks else network

    @contextmanager
    def _holding(self, block: int, onwards: int) -> Iterator[None]:
        """Let the layers read the matrices of a block while this lasts, and prefetch the one that lies `onwards`."""
        if self._gathers is not None:
            entered = self._world.now()
            self._gathers.prefetcher.need(block, onwards)
            self._stage.waits.append((entered, self._world.now()))
        with self._showing(self._gathered[block : block + 1]):
            yield

    def on_trial(self) -> AbstractContextManager[None]:
        """Let the layers read all matrices while this lasts, before the first pass. Divided ones are zeros."""
        return self._showing(self._gathered)

    @contextmanager
    def _showing(self, blocks: Sequence[Mapping[str, np.ndarray]]) -> Iterator[None]:
        shown = {name: array for arrays in blocks for name, array in arrays.items()}
        self.in_use |= shown
        try:
            yield
        finally:
            for name in shown:
                del self.in_use[name]

    def close(self) -> None:
        """Free what gathers the divided matrices. They can still be read as a vector. Collective."""
        if self._gathers is not None:
            self._gathers.close()

    def __getitem__(self, span: slice) -> np.ndarray:
        return self.read(span, to_all=True)

    def read(self, span: slice, to_all: bool) -> np.ndarray:
        """Return a range of the vector in full precision. It must lie within one parameter. Collective if divided.

        Unless it goes `to_all`, only the first of the ranks that divide it gets any numbers.
        """
        slot = self.layout.slots[bisect_right(self.layout.slots, span.start, key=lambda slot: slot.offset) - 1]
        span = slice(span.start - slot.offset, span.stop - slot.offset)
        if self._gathers is not None and slot.name in self._starts:
            return converted(self._gathers.read(slot.name, span, to_all), wide_type(self._dtype))
        return converted(self._arrays[slot.name][span], wide_type(self._dtype))

    def pieces(self) -> Iterator[tuple[str, Piece]]:
        """Yield the name of each parameter, and what this rank has of it, in the type in which it is kept."""
        for name, array in self._arrays.items():
            if array.size:
                shape, cut = self.layout.parameters[name].shape, self._slots[name].cut
                yield name, Piece(array, shape, cut, self._starts.get(name, 0))

    def first_pieces(self) -> Iterator[tuple[str, Piece]]:
        """Yield what this rank saves of its `pieces`: all replicas together save each number once. Collective."""
        if self._gathers is not None:
            node, nodes = self._gathers.node, self._gathers.division.nodes
            for name, piece in self.pieces() if "data" in self._dividing or not self._mesh.at["data"] else ():
                if name in self._starts and self._gathers.is_first:
                    yield name, piece._replace(even=EvenShare(0, math.prod(self._slots[name].shape), node, nodes))
                elif self._mesh.place(REPLICAS) == 0:
                    yield name, piece
            return
        least = min((array.itemsize for array in self._arrays.values()), default=0)
        number, count = portion_of(self._mesh[self._saving], self.layout.count * least)
        for name, piece in self.pieces() if number is not None else ():
            offset = self._slots[name].offset
            yield name, piece.shared(EvenShare(-offset, self.layout.count - offset, number or 0, count))

    def serve(self, model: Layer) -> None:
        """Let the layers of a bound model follow `load`, and convert what is of a half type when they read it."""
        owners = owners_of(model)
        for path, layer in leaves(model):
            if notes_on(layer).frozen:
                paths = {name: joined(path, name) for name in notes_on(layer).frozen}
                paths = {name: owners.get(whole, whole) for name, whole in paths.items()}
                layer.values = Converting(LayerValues(layer.values, paths, self.in_use), self._dtype, notes_on(layer))


class LayerValues(Mapping[str, Array]):
    """The `values` of a layer, of which those with `paths` are looked up among the network's `frozen` arrays."""

    def __init__(self, values: Mapping[str, Array], paths: Mapping[str, str], frozen: Mapping[str, Array]):
        self._values = {name: None if name in paths else array for name, array in values.items()}
        self._paths, self._frozen = paths, frozen

    def __getitem__(self, name: str) -> Array:
        if name not in self._paths:
            return self._values[name]
        if self._paths[name] not in self._frozen:
            raise UsageError(f"the frozen weights of this model are divided between nodes: {GATHER_THEM}")
        return self._frozen[self._paths[name]]

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _places(sizes: list[dict[str, int]]) -> tuple[dict[str, tuple[int, int]], int]:
    """Return for each part its first byte and the rank that fills it, and the bytes of all.

    `sizes` has, for each rank, the bytes of the parts that it holds. The ranks share the work of filling them.
    """
    places, work, end = dict[str, tuple[int, int]](), [0] * len(sizes), 0
    for part, nbytes in {part: nbytes for held in sizes for part, nbytes in held.items()}.items():
        filler = min((rank for rank, held in enumerate(sizes) if part in held), key=work.__getitem__)
        places[part] = end, filler
        work[filler] += nbytes
        end += -(-nbytes // ALIGNMENT) * ALIGNMENT
    return places, end
