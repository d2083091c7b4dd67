"""Communicators with a shape, and the collectives among neighbours."""

import operator
from collections.abc import Callable, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.communicator.arguments import simple, typed, vector
from mpitrain.engines.communicator.memory import Region
from mpitrain.engines.mpi.start import MPI
from mpitrain.programs.mpi.collectives import exchanged, exchanged_objects, kept_exchange
from mpitrain.programs.mpi.communicators import Intracomm, made
from mpitrain.programs.mpi.messages import Start, blocking, nonblocking
from mpitrain.programs.mpi.place import Place, place_of, reported
from mpitrain.programs.mpi.requests import Pending


def integers(given: Any) -> list[int]:
    """Return one integer, or several, as a list of Python's."""
    return [*map(operator.index, given if np.ndim(given) else [given])]


class Grid(NamedTuple):
    """Of so many ranks in each dimension, the last one counting fastest; round where it is periodic."""

    dims: tuple[int, ...]
    periods: tuple[bool, ...]

    @classmethod
    def of(cls, dims: Any, periods: Any) -> "Grid":
        sizes = tuple(integers(dims))
        if not np.ndim(periods):
            periods = [periods] * len(sizes)
        if len(periods) != len(sizes):
            raise ValueError(f"expecting {len(sizes)} items, got {len(periods)}")
        return cls(sizes, tuple(map(bool, periods)))

    @property
    def size(self) -> int:
        return prod(self.dims)

    def coordinates(self, rank: int) -> list[int]:
        return [int(number) for number in np.unravel_index(rank, self.dims)] if self.dims else []

    def rank(self, coordinates: Sequence[int]) -> int | None:
        """None beside an edge."""
        inside = [
            place % size if period else place
            for place, size, period in zip(coordinates, self.dims, self.periods, strict=True)
        ]
        if not all(0 <= place < size for place, size in zip(inside, self.dims, strict=True)):
            return None
        return int(np.ravel_multi_index(inside, self.dims)) if self.dims else 0

    def shifted(self, rank: int, dimension: int, by: int) -> int:
        there = self.coordinates(rank)
        there[dimension] += by
        found = self.rank(there)
        return MPI.PROC_NULL if found is None else found

    def edges(self, rank: int) -> tuple[list[int], list[int]]:
        both = [self.shifted(rank, dimension, by) for dimension in range(len(self.dims)) for by in (-1, 1)]
        return both, both


class Graph(NamedTuple):
    """The neighbours of `rank` end at place `indices[rank]` of `ends`."""

    indices: list[int]
    ends: list[int]

    @classmethod
    def of(cls, index: Sequence[int], edges: Sequence[int]) -> "Graph":
        """Indices may begin with a 0, as elsewhere."""
        indices, ends = integers(index), integers(edges)
        return cls(indices[1:] if indices[0] == 0 and indices[-1] == len(ends) else indices, ends)

    @property
    def size(self) -> int:
        return len(self.indices)

    def neighbours(self, rank: int) -> list[int]:
        if not 0 <= rank < self.size:
            raise MPI.Exception(MPI.ERR_RANK)
        return self.ends[self.indices[rank - 1] if rank else 0 : self.indices[rank]]

    def edges(self, rank: int) -> tuple[list[int], list[int]]:
        return self.neighbours(rank), self.neighbours(rank)


class Neighbours(NamedTuple):
    """This rank's own: from whom, to whom, and the weights, None if there are none."""

    sources: list[int]
    destinations: list[int]
    weights: tuple[list[int], list[int]] | None

    @classmethod
    def of(cls, sources: Sequence[int] | None, destinations: Sequence[int] | None, *weights: Any) -> "Neighbours":
        coming, going = ([] if side is None else integers(side) for side in (sources, destinations))
        if any(weight is MPI.WEIGHTS_EMPTY and side for weight, side in zip(weights, (coming, going), strict=True)):
            raise ValueError("empty weights but nonzero degree")
        if None in weights or any(weight is MPI.UNWEIGHTED for weight in weights):
            return cls(coming, going, None)
        of_sources, of_destinations = ([] if weight is MPI.WEIGHTS_EMPTY else integers(weight) for weight in weights)
        return cls(coming, going, (of_sources, of_destinations))

    @classmethod
    def of_edges(cls, edges: Sequence[tuple[int, int, int | None]], rank: int) -> "Neighbours":
        coming = [(source, weight) for source, target, weight in edges if target == rank]
        going = [(target, weight) for source, target, weight in edges if source == rank]
        weighted = all(weight is not None for _, _, weight in edges) and bool(edges)
        weights = ([weight for _, weight in coming], [weight for _, weight in going]) if weighted else None
        return cls([source for source, _ in coming], [target for target, _ in going], weights)  # type: ignore[arg-type]

    def edges(self, rank: int) -> tuple[list[int], list[int]]:
        return self.sources, self.destinations


def edges_of(
    sources: Sequence[int], degrees: Sequence[int], destinations: Sequence[int], weights: Any
) -> list[tuple[int, int, int | None]]:
    """(source, destination, weight) each; each source has as many destinations as its degree says."""
    starts = np.repeat(np.asarray(sources, int), np.asarray(degrees, int)).tolist()
    weighted = isinstance(weights, (Sequence, np.ndarray))
    return list(
        zip(starts, integers(destinations), integers(weights) if weighted else [None] * len(starts), strict=True)
    )


# Collectives among neighbours. `given` and `taken` give the blocks for so many of them.

Blocks = Callable[[Any, bool, int], list[Region]]


def alike(spec: Any, written: bool, neighbours: int) -> list[Region]:
    """One block after the other, equally long."""
    one = simple(spec, written, neighbours)
    length = one.count * one.form.extent
    return [
        Region(one.memory, one.datatype, one.form, [(one.start + n * length, one.count)]) for n in range(neighbours)
    ]


def unlike(spec: Any, written: bool, neighbours: int) -> list[Region]:
    region = vector(spec, written, neighbours)
    return [region.block(number) for number in range(neighbours)]


def same(spec: Any, written: bool, neighbours: int) -> list[Region]:
    """All get the same."""
    return [simple(spec, written).region()] * neighbours


def among(given: Blocks, taken: Blocks) -> Start:
    def start(comm: MPI.Comm, sendbuf: Any, recvbuf: Any, call: Any = None) -> Pending:
        place = place_of(comm)
        sources, destinations = place.topology.edges(place.rank)
        there, here = given(sendbuf, False, len(destinations)), taken(recvbuf, True, len(sources))
        return exchanged(
            place, call or place.world_of_collective(), list(zip(destinations, there, strict=True)),
            list(zip(sources, here, strict=True)), isinstance(place.topology, Grid),
        )  # fmt: skip

    return start


NEIGHBOURS = {
    "allgather": (same, alike), "allgatherv": (same, unlike), "alltoall": (alike, alike), "alltoallv": (unlike, unlike),
    "alltoallw": (typed, typed),
}  # fmt: skip
"""What each gives, and takes."""


@reported
class Topocomm(Intracomm):
    """With neighbours."""

    def __new__(cls, comm: MPI.Comm | None = None) -> "Topocomm":
        shaped = comm is None or comm == MPI.COMM_NULL or comm.is_topo
        if not shaped or (comm and _topology(cls) not in (MPI.UNDEFINED, comm.topology)):
            raise TypeError(f"expecting a {cls.__name__}")
        return MPI.Intracomm.__new__(cls, comm)

    def Get_topology(self) -> int:
        return _topology(type(self))

    topology = property(Get_topology)
    is_topo = True

    @property
    def inoutedges(self) -> tuple[list[int], list[int]]:
        place = place_of(self)
        return place.topology.edges(place.rank)

    inedges, outedges = property(lambda self: self.inoutedges[0]), property(lambda self: self.inoutedges[1])
    degrees = property(lambda self: tuple(map(len, self.inoutedges)))
    indegree, outdegree = property(lambda self: self.degrees[0]), property(lambda self: self.degrees[1])

    for name, blocks in NEIGHBOURS.items():
        locals()[f"Neighbor_{name}"] = blocking(f"Neighbor_{name}", among(*blocks))
        locals()[f"Ineighbor_{name}"] = nonblocking(f"Ineighbor_{name}", among(*blocks))
        locals()[f"Neighbor_{name}_init"] = kept_exchange(f"Neighbor_{name}_init", among(*blocks))
    del name, blocks

    def neighbor_allgather(self, sendobj: Any) -> list[Any]:
        return self._objects([sendobj] * self.outdegree)

    def neighbor_alltoall(self, sendobj: Sequence[Any] | None) -> list[Any]:
        return self._objects([None] * self.outdegree if sendobj is None else list(sendobj))

    def _objects(self, given: list[Any]) -> list[Any]:
        place = place_of(self)
        return exchanged_objects(place, self.outedges, given, self.inedges, isinstance(place.topology, Grid))


class Cartcomm(Topocomm, MPI.Cartcomm):
    """A grid of ranks."""

    def _grid(self) -> tuple[Place, Grid]:
        place = place_of(self)
        return place, place.topology

    def Get_dim(self) -> int:
        return len(self._grid()[1].dims)

    def Get_topo(self) -> tuple[list[int], list[int], list[int]]:
        place, grid = self._grid()
        return list(grid.dims), [int(period) for period in grid.periods], grid.coordinates(place.rank)

    dim = ndim = property(Get_dim)
    topo = property(Get_topo)
    dims, periods = property(lambda self: self.topo[0]), property(lambda self: self.topo[1])
    coords = property(lambda self: self.topo[2])

    def Get_coords(self, rank: int) -> list[int]:
        place, grid = self._grid()
        place.member(rank)
        return grid.coordinates(rank)

    def Get_cart_rank(self, coords: Sequence[int]) -> int:
        found = self._grid()[1].rank(integers(coords))
        if found is None:
            raise MPI.Exception(MPI.ERR_ARG)
        return found

    def Shift(self, direction: int, disp: int) -> tuple[int, int]:
        """From whom data come, and to whom they go, when they are shifted so far."""
        place, grid = self._grid()
        direction, disp = integers((direction, disp))
        if not 0 <= direction < len(grid.dims):
            raise MPI.Exception(MPI.ERR_ARG)
        return grid.shifted(place.rank, direction, -disp), grid.shifted(place.rank, direction, disp)

    def Sub(self, remain_dims: Sequence[bool]) -> MPI.Comm:
        """The grids of fewer dimensions that are left when the others stand still."""
        place, grid = self._grid()
        remain = list(remain_dims) if np.ndim(remain_dims) else [remain_dims] * len(grid.dims)
        fixed = [number for number, stays in enumerate(remain) if not stays]
        own = grid.coordinates(place.rank)
        color = Grid(tuple(grid.dims[number] for number in fixed), (False,) * len(fixed)).rank([own[n] for n in fixed])
        left = [number for number, stays in enumerate(remain) if stays]
        smaller = Grid(tuple(grid.dims[n] for n in left), tuple(grid.periods[n] for n in left))
        return made(self, Cartcomm, place.world.split(color, place.rank), smaller)


class Graphcomm(Topocomm, MPI.Graphcomm):
    """A graph that all ranks know."""

    def _graph(self) -> Graph:
        return place_of(self).topology

    def Get_dims(self) -> tuple[int, int]:
        graph = self._graph()
        return len(graph.indices), len(graph.ends)

    def Get_topo(self) -> tuple[list[int], list[int]]:
        graph = self._graph()
        return list(graph.indices), list(graph.ends)

    dims, topo = property(Get_dims), property(Get_topo)
    nnodes, nedges = property(lambda self: self.dims[0]), property(lambda self: self.dims[1])
    index, edges = property(lambda self: self.topo[0]), property(lambda self: self.topo[1])

    def Get_neighbors(self, rank: int) -> list[int]:
        return self._graph().neighbours(rank)

    def Get_neighbors_count(self, rank: int) -> int:
        return len(self.Get_neighbors(rank))

    neighbors = property(lambda self: self.Get_neighbors(self.rank))
    nneighbors = property(lambda self: len(self.neighbors))


class Distgraphcomm(Topocomm, MPI.Distgraphcomm):
    """A graph of which each rank knows its neighbours."""

    def Get_dist_neighbors_count(self) -> tuple[int, int, bool]:
        found = place_of(self).topology
        return len(found.sources), len(found.destinations), found.weights is not None

    def Get_dist_neighbors(self) -> tuple[list[int], list[int], tuple[list[int], list[int]] | None]:
        found = place_of(self).topology
        return list(found.sources), list(found.destinations), found.weights


def _topology(kind: type) -> int:
    return next((KINDS[base.__name__] for base in kind.__mro__ if base.__name__ in KINDS), MPI.UNDEFINED)


KINDS = {"Cartcomm": MPI.CART, "Graphcomm": MPI.GRAPH, "Distgraphcomm": MPI.DIST_GRAPH}
