"""Communicators of virtual ranks: how they come to be, and end."""

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from mpitrain.engines.communicator.calls import Calls
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.world import VirtualWorld
from mpitrain.programs.mpi.collectives import Collectives
from mpitrain.programs.mpi.groups import Group
from mpitrain.programs.mpi.messages import Messages
from mpitrain.programs.mpi.place import Place, constant_of, forget, here, place_of, reported, running, world_of
from mpitrain.programs.mpi.requests import Pending, Request
from mpitrain.world import AlgorithmLike


@reported
class Intracomm(Messages, Collectives, MPI.Intracomm):
    """What the MPI library knows of it is a communicator in which the process is alone."""

    __reduce__ = constant_of

    def Get_rank(self) -> int:
        return place_of(self).rank

    def Get_size(self) -> int:
        return place_of(self).size

    rank, size = property(Get_rank), property(Get_size)

    def Get_group(self) -> Group:
        return Group.of(place_of(self).members)

    group = property(Get_group)

    def Compare(self, comm: MPI.Comm) -> int:
        if self == comm != MPI.COMM_NULL:
            return MPI.IDENT
        one, other = place_of(self).members, place_of(comm).members
        return MPI.CONGRUENT if one == other else MPI.SIMILAR if sorted(one) == sorted(other) else MPI.UNEQUAL

    def Dup(self, info: MPI.Info | None = None) -> "Intracomm":
        """With the attributes of the first."""
        place = place_of(self)
        made: Any = MPI.Comm.Dup(self, info)
        settle(made, place.anew(), place.topology, place)
        return made

    def Dup_with_info(self, info: MPI.Info) -> "Intracomm":
        return self.Dup(info)

    def Clone(self) -> "Intracomm":
        return self.Dup()

    def Idup(self, info: MPI.Info | None = None) -> tuple["Intracomm", Request]:
        """Start to duplicate the communicator. The request ends once all ranks have started."""
        place = place_of(self)
        made: Any = MPI.Comm.Dup(self, info)
        settle(made, world_of(("dup", place.world_of_collective()), place.members), place.topology, place)
        return made, Request(self.Ibarrier())

    def Idup_with_info(self, info: MPI.Info) -> tuple["Intracomm", Request]:
        return self.Idup(info)

    def with_algorithms(self, algorithms: dict[str, AlgorithmLike]) -> "Intracomm":
        """What `mpitrain.Communicator` makes of it, with `explain` and `empty`."""
        made = self.Dup()
        place = place_of(made)
        place.calls = Calls(place.world, made, algorithms)
        return made

    def new_world(self) -> VirtualWorld:
        """Return another world of these ranks, for `mpitrain.init(comm)`. Collective."""
        return place_of(self).anew()

    def explain(self, collective: str | None = None, nbytes: int = 0) -> Any:
        choices = place_of(self).calls.choices
        return "\n".join(choices.told()) if collective is None else choices.explained(collective, nbytes)

    def empty(self, count: int, dtype: Any = "float32") -> Any:
        return place_of(self).world.empty(count, dtype)

    def Split(self, color: int = 0, key: int = 0) -> MPI.Comm:
        if color != MPI.UNDEFINED and color < 0:
            raise MPI.Exception(MPI.ERR_ARG)
        return made(self, Intracomm, place_of(self).world.split(None if color == MPI.UNDEFINED else color, key))

    def Split_type(self, split_type: int, key: int = 0, info: MPI.Info = MPI.INFO_NULL) -> MPI.Comm:
        """Ranks of one node share their memory."""
        world = place_of(self).world
        return self.Split(MPI.UNDEFINED if split_type == MPI.UNDEFINED else world.node, key)

    def Create(self, group: Group) -> MPI.Comm:
        """Ranks may give different groups that have no rank in common."""
        members, number = group.ranks(), here().number
        color, key = (members[0], members.index(number)) if number in members else (None, 0)
        return made(self, Intracomm, place_of(self).world.split(color, key))

    def Create_group(self, group: Group, tag: int = 0) -> MPI.Comm:
        """The group's ranks alone call this."""
        place, members = place_of(self), group.ranks()
        if here().number not in members:
            return MPI.COMM_NULL
        name = (place.world.messenger.world, members, tag)
        number = place.made[name] = place.made.get(name, 0) + 1
        return made(self, Intracomm, world_of((*name, number), members))

    def Free(self) -> None:
        """Free the communicator without waiting. Its requests and windows keep what they need."""
        forget(self)
        MPI.Comm.Free(self)  # which may be of another class: some call MPI.Comm.Free(comm)

    def Disconnect(self) -> None:
        self.Free()

    def free(self) -> None:
        if self not in (MPI.COMM_NULL, MPI.COMM_WORLD, MPI.COMM_SELF):
            self.Free()

    def Attach_buffer(self, buf: Any) -> None:
        attach(buf)

    def Detach_buffer(self) -> Any:
        return detach()

    def Flush_buffer(self) -> None:
        """What was sent has been copied."""

    def Iflush_buffer(self) -> Request:
        return Request.of(Pending())

    @classmethod
    def Get_parent(cls) -> MPI.Comm:
        """Nobody has spawned these ranks."""
        return MPI.Intercomm()

    def Abort(self, errorcode: int = 0) -> NoReturn:
        place_of(self).world.abort(errorcode)

    def Create_cart(self, dims: Sequence[int], periods: Any = None, reorder: bool = False) -> MPI.Comm:
        from mpitrain.programs.mpi.topologies import Cartcomm, Grid

        return self._shaped(Cartcomm, Grid.of(dims, periods))

    def Create_graph(self, index: Sequence[int], edges: Sequence[int], reorder: bool = False) -> MPI.Comm:
        from mpitrain.programs.mpi.topologies import Graph, Graphcomm

        return self._shaped(Graphcomm, Graph.of(index, edges))

    def Cart_map(self, dims: Sequence[int], periods: Any = None) -> int:
        from mpitrain.programs.mpi.topologies import Grid

        return self._place_in(Grid.of(dims, periods))

    def Graph_map(self, index: Sequence[int], edges: Sequence[int]) -> int:
        from mpitrain.programs.mpi.topologies import Graph

        return self._place_in(Graph.of(index, edges))

    def _place_in(self, topology: Any) -> int:
        rank = place_of(self).rank
        return rank if rank < topology.size else MPI.UNDEFINED

    def _shaped(self, kind: type, topology: Any) -> MPI.Comm:
        """Of the first ranks, as many as the topology has."""
        place = place_of(self)
        if topology.size > place.size:
            raise MPI.Exception(MPI.ERR_DIMS)
        part = place.world.split(0 if place.rank < topology.size else None, place.rank)
        return made(self, kind, part, topology)

    def Create_dist_graph_adjacent(
        self, sources: Sequence[int], destinations: Sequence[int], sourceweights: Any = None, destweights: Any = None,
        info: MPI.Info = MPI.INFO_NULL, reorder: bool = False,
    ) -> MPI.Comm:  # fmt: skip
        from mpitrain.programs.mpi.topologies import Distgraphcomm, Neighbours

        place = place_of(self)
        neighbours = Neighbours.of(sources, destinations, sourceweights, destweights)
        return made(self, Distgraphcomm, place.anew(), neighbours)

    def Create_dist_graph(
        self, sources: Sequence[int], degrees: Sequence[int], destinations: Sequence[int], weights: Any = None,
        info: MPI.Info = MPI.INFO_NULL, reorder: bool = False,
    ) -> MPI.Comm:  # fmt: skip
        """Any rank may name edges between any others: all hear of them."""
        from mpitrain.programs.mpi.topologies import Distgraphcomm, Neighbours, edges_of

        place = place_of(self)
        told = [edge for edges in self.allgather(edges_of(sources, degrees, destinations, weights)) for edge in edges]
        return made(self, Distgraphcomm, place.anew(), Neighbours.of_edges(told, place.rank))


def attach(buf: Any) -> None:
    """Room for buffered messages, which need none here."""
    if here().number in running().attached:
        raise MPI.Exception(MPI.ERR_BUFFER)
    running().attached[here().number] = buf if buf is MPI.BUFFER_AUTOMATIC else MPI.buffer.frombuffer(buf)


def detach() -> Any:
    return running().attached.pop(here().number, None)


def made(parent: MPI.Comm, kind: type, world: VirtualWorld | None, topology: Any = None) -> MPI.Comm:
    """Return a new communicator with the algorithms of its `parent`; a null one if this rank is not in that world."""
    if world is None:
        return MPI.COMM_NULL
    comm = kind(ALONE[kind.__name__]())
    settle(comm, world, topology, place_of(parent))
    return comm


ALONE: dict[str, Callable[[], MPI.Comm]] = {
    "Intracomm": MPI.COMM_SELF.Dup,
    "Cartcomm": lambda: MPI.COMM_SELF.Create_cart([1]),
    "Graphcomm": lambda: MPI.COMM_SELF.Create_graph([0, 0], []),
    "Distgraphcomm": lambda: MPI.COMM_SELF.Create_dist_graph_adjacent([], []),
}
"""What the library is told of each kind."""


def settle(comm: MPI.Comm, world: VirtualWorld, topology: Any = None, parent: Place | None = None) -> None:
    algorithms = {} if parent is None else parent.calls.choices.algorithms
    running().places[comm.handle, here().number] = Place(comm, world, topology, algorithms)
