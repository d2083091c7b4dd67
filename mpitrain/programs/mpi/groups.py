"""Groups: ranks of the job, in an order."""

from collections.abc import Iterable, Sequence
from operator import index
from typing import Any

from mpitrain.engines.mpi.start import MPI
from mpitrain.programs.mpi.place import constant_of, here, running


class Group(MPI.Group):
    """`members` are ranks by their numbers in the whole job; None: the null group."""

    members: tuple[int, ...] | None = None

    def __new__(cls, group: "MPI.Group | None" = None) -> "Group":
        made = super().__new__(cls, group)
        made.members = getattr(group, "members", None)
        return made

    @classmethod
    def of(cls, members: Iterable[int]) -> "Group":
        made = cls()
        made.members = tuple(members)
        return made

    def __bool__(self) -> bool:
        return self.members is not None

    def __eq__(self, other: object) -> bool:
        """As handles are: a copy is another group, unless it is empty."""
        if not isinstance(other, Group):
            return NotImplemented
        return self.members is other.members or self.members == other.members == ()

    __ne__ = object.__ne__  # not the library's
    __hash__ = None  # type: ignore[assignment]
    __reduce__ = constant_of

    def ranks(self) -> tuple[int, ...]:
        if self.members is None:
            raise MPI.Exception(MPI.ERR_GROUP)
        return self.members

    def Get_size(self) -> int:
        return len(self.ranks())

    def Get_rank(self) -> int:
        return _place(here().number, self.ranks())

    size, rank = property(Get_size), property(Get_rank)

    def Dup(self) -> "Group":
        return Group.of(list(self.ranks()))

    def Translate_ranks(self, ranks: Sequence[int] | None = None, group: "Group | None" = None) -> list[int]:
        """Where they are in the other group, by default that of all ranks."""
        own = self.ranks()
        other = range(len(running().job.ranks)) if group is None else group.ranks()
        wanted = range(len(own)) if ranks is None else ranks
        return [MPI.PROC_NULL if rank == MPI.PROC_NULL else _place(own[rank], other) for rank in wanted]

    def Compare(self, group: "Group") -> int:
        one, other = self.ranks(), group.ranks()
        return MPI.IDENT if one == other else MPI.SIMILAR if sorted(one) == sorted(other) else MPI.UNEQUAL

    @classmethod
    def Union(cls, group1: "Group", group2: "Group") -> "Group":
        return Group.of(dict.fromkeys(group1.ranks() + group2.ranks()))

    @classmethod
    def Intersection(cls, group1: "Group", group2: "Group") -> "Group":
        return Group.of(rank for rank in group1.ranks() if rank in group2.ranks())

    Intersect = Intersection  # type: ignore[assignment]

    @classmethod
    def Difference(cls, group1: "Group", group2: "Group") -> "Group":
        return Group.of(rank for rank in group1.ranks() if rank not in group2.ranks())

    def Incl(self, ranks: Sequence[int]) -> "Group":
        own = self.ranks()
        if not all(0 <= rank < len(own) for rank in ranks):
            raise MPI.Exception(MPI.ERR_RANK)
        return Group.of(own[rank] for rank in ranks)

    def Excl(self, ranks: Sequence[int]) -> "Group":
        return Group.of(rank for place, rank in enumerate(self.ranks()) if place not in ranks)

    def Range_incl(self, ranks: Sequence[tuple[int, int, int]]) -> "Group":
        return self.Incl(_spread(ranks))

    def Range_excl(self, ranks: Sequence[tuple[int, int, int]]) -> "Group":
        return self.Excl(_spread(ranks))

    def Free(self) -> None:
        self.ranks()
        self.members = None

    def free(self) -> None:
        self.members = None


def _place(rank: Any, ranks: Sequence[int]) -> int:
    return ranks.index(rank) if rank in ranks else MPI.UNDEFINED


def _spread(ranges: Sequence[tuple[int, int, int]]) -> list[int]:
    """Of (first, last, stride) each."""
    return [rank for first, last, by in ranges for rank in range(first, index(last) + (1 if by > 0 else -1), by)]
