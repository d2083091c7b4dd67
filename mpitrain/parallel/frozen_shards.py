"""Frozen matrices that are divided between nodes, and gathered block by block, once for each node.

    node 0    | first half of each matrix  |  block 7 | block 8 |        the ranks of a node all read this memory
    node 1    | second half of each matrix |  block 7 | block 8 |
                always there                  in use    on its way

The first rank of each node takes part in the allgathers. The ranks of a node meet before the buffer is overwritten, and
when a block has arrived. Nothing is sent back, since there are no gradients.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import copy
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from mpitrain.base.memory import ALIGNMENT
from mpitrain.engines.agreement import rows
from mpitrain.nn.container import Sequential, Wrapper, joined, leaves, owners_of, with_layers
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.buckets import Bucket, Place, rooms
from mpitrain.parallel.strategies.sharded import GatherOnUse, Prefetcher, own_piece
from mpitrain.world import Work, World

Blocks = Mapping[str, Sequence[str]]
"""The frozen matrices that each block uses, by the block's path, last block first."""


def _blocks_in(layer: Layer, path: str = "") -> Iterator[tuple[str, Layer]]:
    """Yield the layers of a `Sequential`; in the place of one that has `Sequential`s itself, its own."""
    layers = layer.children() if isinstance(layer, Sequential) else {}
    if not layers or (path and not any(isinstance(one, Sequential) for one in layers.values())):
        yield path, layer
        return
    for name, child in layers.items():
        yield from _blocks_in(child, joined(path, name))


def frozen_blocks(network: Layer, frozen: Layout) -> Blocks:
    """Return the blocks of a network that use matrices of the `frozen` layout.

    A tied table, the largest matrix, is left out: the buffer would have to hold all of it anyway.
    """
    sizes = {slot.name: math.prod(slot.shape) for slot in frozen.slots if len(slot.shape) > 1}
    largest, owners, blocks = max(sizes.values(), default=0), owners_of(network), {}
    matrices = {name for name, size in sizes.items() if size < largest or name not in frozen.tied}
    for path, block in reversed(list(_blocks_in(network))):
        used = (joined(own, one.name) for own, leaf in leaves(block, path) for one in leaf.parameters())
        if names := [name for name in dict.fromkeys(owners.get(one, one) for one in used) if name in matrices]:
            blocks[path] = names
    return blocks


class Division(NamedTuple):
    """How matrices are divided between some `nodes`, and where they lie when they are gathered.

    Attributes:
        nodes: The number of nodes.
        divided: The bytes of each matrix.
        paths: The path of each block, last block first.
        starts: For each block, where each of its matrices begins in the buffer.
        places: The range of each block there.
        buffer: The bytes of the buffer.
    """

    nodes: int
    divided: Mapping[str, int]
    paths: Sequence[str]
    starts: Sequence[Mapping[str, int]]
    places: Sequence[Place]
    buffer: int

    def part(self, count: int, node: int) -> slice:
        """Return the range that a `node` holds of a flat matrix of `count` elements."""
        return own_piece(slice(0, count), node, self.nodes)

    @property
    def saved(self) -> int:
        """The bytes that a node holds less than without the division."""
        return sum(self.divided.values()) * (self.nodes - 1) // self.nodes - self.buffer


def divide(blocks: Blocks, nbytes: Mapping[str, int], nodes: int) -> Division | None:
    """Divide the matrices of the `blocks` that are in `nbytes`. Return None if that would save no memory."""
    offsets, buckets = list[dict[str, int]](), []
    for path, names in blocks.items():
        own, end = {}, 0
        for name in filter(nbytes.__contains__, names):
            own[name] = end
            end += -(-nbytes[name] // ALIGNMENT) * ALIGNMENT
        offsets.append(own)
        buckets.append(Bucket(slice(0, end), path))
    places, lengths = rooms(buckets, set())
    starts = [
        {name: place.span.start + at for name, at in own.items()} for own, place in zip(offsets, places, strict=True)
    ]
    divided = {name: nbytes[name] for own in offsets for name in own}
    division = Division(nodes, divided, tuple(blocks), starts, places, lengths.get(0, 0))
    return division if division.saved > 0 else None


def gathering(network: Layer, blocks: Blocks, holding: Callable[[int, int], AbstractContextManager[None]]) -> Layer:
    """Return the same network, in which each of the `blocks` runs within `holding(its number, direction)`."""
    numbers = {path: number for number, path in enumerate(blocks)}
    # Its own code may run a network within the network at any time: that one's first block is not prefetched.
    followed = {numbers[path] for after, path in pairwise(blocks) if path.startswith(after.rpartition(".")[0])}
    reached = set[int]()  # by the backward
    learnt = False

    def hold(number: int, onwards: int) -> AbstractContextManager[None]:
        goes_on = number in followed if onwards < 0 else number + 1 in reached
        return holding(number, onwards if goes_on else 0)

    def wrapped(layer: Layer, path: str) -> Layer:
        nonlocal learnt
        if path in numbers or not any(one.startswith(f"{path}." if path else "") for one in numbers):
            learnt = learnt or layer.is_trainable()
            if path not in numbers:
                return layer
            reached.update([numbers[path]] * learnt)
            return GatherOnUse(layer, partial(hold, numbers[path]))
        if isinstance(layer, Wrapper):
            wrapper = copy(layer)
            wrapper.layer = wrapped(layer.layer, path)
            return wrapper
        assert isinstance(layer, Sequential)
        return with_layers(layer, {name: wrapped(one, joined(path, name)) for name, one in layer.layers.items()})

    return wrapped(network, "")


class NodeGathers:
    """Gathers the divided matrices for the ranks of a node. Collective to make.

    Args:
        replicas: The ranks that have the same matrices.
        node: The number of this rank's node among theirs, in the order of the nodes' first ranks.
        division: How the matrices are divided.
        shards: What this node holds of each, flat.
        buffer: The node's bytes for the blocks in use.
    """

    def __init__(
        self, replicas: World, node: int, division: Division, shards: Mapping[str, np.ndarray], buffer: np.ndarray
    ):
        self.division, self._replicas, self.node = division, replicas, node
        self._shards, self._buffer = shards, buffer
        together = replicas.split(node)
        assert together is not None
        self._together = together
        self.is_first = together.rank == 0
        self._firsts = replicas.split(0 if self.is_first else None, node)
        self.prefetcher = Prefetcher(division.places, set(), self._start, together.barrier)

    def arrays(self, block: int) -> dict[str, np.ndarray]:
        """Return the place of each matrix of a block in the buffer: flat, and in its type."""
        return {
            name: self._buffer[start : start + self.division.divided[name]].view(self._shards[name].dtype)
            for name, start in self.division.starts[block].items()
        }

    def _start(self, block: int) -> list[Work]:
        if self._firsts is None:
            return []
        works, division = [], self.division
        for name, whole in self.arrays(block).items():
            whole[division.part(whole.size, self.node)] = self._shards[name]
            works.append(self._firsts.start_allgather(whole.view(f"u{whole.itemsize}")))
        return works

    def read(self, name: str, span: slice, to_all: bool) -> np.ndarray:
        """Return a copy of a range of a flat matrix, `to_all` or to the first rank. Collective."""
        shard = self._shards[name]
        own = self.division.part(self.division.divided[name] // shard.itemsize, self.node)
        start, stop = max(own.start, span.start), min(own.stop, span.stop)
        given = shard[start - own.start : stop - own.start] if self.is_first and start < stop else shard[:0]
        counts = rows(self._replicas, np.array([given.nbytes]))[:, 0].tolist()
        if not to_all:
            every = self._replicas.gather(given.view(np.uint8), counts=counts)
            return shard[:0] if every is None else every.view(shard.dtype)
        found = np.empty(span.stop - span.start, shard.dtype)
        found[start - span.start :][: given.size] = given
        self._replicas.allgather(found.view(np.uint8), counts)
        return found

    def close(self) -> None:
        """Wait for what is on its way, and free the worlds. Collective."""
        self.prefetcher.forget()
        for world in (self._firsts, self._together):
            if world is not None:
                world.close()
