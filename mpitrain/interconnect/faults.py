"""What goes wrong, and when: ranks that are slow, and faults by schedule or by seed. All times are virtual seconds."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from numbers import Real
from random import Random
from typing import Literal, TypeGuard

from mpitrain.base.scalars import native_arguments
from mpitrain.interconnect.topology import Link, Number

ANY = "any"
"""In the place of a rank: the seed picks one."""


@native_arguments
@dataclass(frozen=True)
class Straggler:
    """A rule that makes some virtual ranks compute slower. There are three kinds:

    fixed    always
    random   each computation by a factor of its own, evenly between 1 and `slowdown`
    bursts   for `lasting` seconds, on average every `every` seconds

    Args:
        slowdown: how many times slower they are, 1 or more.
        kind: "fixed", "random" or "bursts".
        ranks: the slow ranks. None: all.
        every: the mean number of seconds between bursts.
        lasting: the seconds that a burst takes.
    """

    slowdown: Number
    kind: Literal["fixed", "random", "bursts"] = "fixed"
    ranks: tuple[int, ...] | None = None
    every: Number = 0
    lasting: Number = 0

    def __post_init__(self) -> None:
        if self.kind not in ("fixed", "random", "bursts"):
            raise ValueError(f"straggler kind {self.kind!r}: expected fixed, random or bursts")
        if not self.slowdown >= 1:
            raise ValueError(f"straggler slowdown {self.slowdown}: expected a factor, 1 or more")
        if self.kind == "bursts" and not (self.every > 0 and self.lasting > 0):
            raise ValueError("straggler of bursts: expected every and lasting, seconds above 0")


@native_arguments
@dataclass(frozen=True)
class Fault:
    """A failure of a virtual rank or of a link, at a given time. There are five kinds:

    crash    a rank is gone: it does nothing any more, and who waits for it gets `RankFailed`
    freeze   a rank does nothing; what it sent before goes on
    slow     a rank computes, or a pair of ranks or a link carries bytes, `factor` times slower
    cut      nothing goes between a pair of ranks, either way, or over a link; what was on its way waits
    lose     a share of the messages of gossips never arrives; the seed picks them

    A gossip goes on after "crash", "cut" and "lose" if the `Network` has a `gossip_wait`. A rank returns from a
    crash with `lasting` only in a training by gossip. In any other program, such a crash ends the run with an error.

    Args:
        kind: "crash", "freeze", "slow", "cut" or "lose".
        where: a rank ("any": one that the seed picks), a pair of ranks, or the name of a link. For "lose": the share.
        at: when it begins, in virtual seconds; or a range (from, to), of which the seed picks a time.
        lasting: the seconds that it lasts. None: for ever.
        factor: how many times slower "slow" is.
    """

    kind: Literal["crash", "freeze", "slow", "cut", "lose"]
    where: int | str | tuple[int, int] | Link | float
    at: Number | tuple[Number, Number] = 0
    lasting: Number | None = None
    factor: Number = 1

    def __post_init__(self) -> None:
        if self.kind not in ("crash", "freeze", "slow", "cut", "lose"):
            raise ValueError(f"fault {self.kind!r}: expected crash, freeze, slow, cut or lose")
        if self.kind == "lose" and not (isinstance(self.where, Real) and 0 <= self.share < 1):
            raise ValueError(f"fault lose = {self.where}: expected a share from 0 to below 1, such as 0.1")
        rank = isinstance(self.where, int) or self.where == ANY
        if rank and self.kind == "cut":
            raise ValueError(f"fault cut = {self.where}: expected two ranks, or a link")
        if not rank and self.kind in ("crash", "freeze"):
            raise ValueError(f"fault {self.kind} = {self.where}: expected a rank, or any")
        if self.kind == "slow" and not self.factor > 1:
            raise ValueError(f"fault slow by factor {self.factor}: expected more than 1")
        if not min(self.at if isinstance(self.at, tuple) else (self.at,)) >= 0:
            raise ValueError(f"fault at {self.at}: expected seconds, 0 or more")
        if self.lasting is not None and not self.lasting > 0:
            raise ValueError(f"fault lasting {self.lasting}: expected seconds above 0")

    @property
    def share(self) -> float:
        """Return the share of the messages that a fault of the kind "lose" loses."""
        return float(self.where)  # type: ignore[arg-type]

    @property
    def names_link(self) -> bool:
        """Return True if the fault strikes a link of the interconnect."""
        return isinstance(self.where, tuple) and isinstance(self.where[0], str)

    @property
    def span(self) -> tuple[Number, Number]:
        """Return when the fault begins and when it ends, which is `inf` for never. It must be `settled`."""
        assert not isinstance(self.at, tuple)
        return self.at, inf if self.lasting is None else self.at + self.lasting

    def holds_at(self, now: Number) -> bool:
        """Return True if the fault is in effect at the time `now`. It must be `settled`."""
        begins, ends = self.span
        return begins <= now < ends

    def __str__(self) -> str:
        """Such as `cut 0 - 1 from 0.001 s on`, once it is `settled`."""
        assert not isinstance(self.at, tuple)
        if isinstance(self.where, Sequence):
            where = " - ".join(map(str, self.where))
        else:
            where = f"{100 * self.share:g} % of the messages" if self.kind == "lose" else f"rank {self.where}"
        until = "on" if self.lasting is None else f"for {float(self.lasting):g} s"
        slower = f" {float(self.factor):g} times" if self.kind == "slow" else ""
        return f"{self.kind} {where}{slower} from {float(self.at):g} s {until}"

    def settled(self, random: Random, ranks: int) -> "Fault":
        """Return the fault with a definite rank and time.

        Args:
            random: picks the rank for "any", and the time from a range.
            ranks: the number of ranks.

        Raises:
            ValueError: the fault names a rank that does not exist.
        """
        where = random.randrange(ranks) if self.where == ANY else self.where
        named = [where] if isinstance(where, int) else where if _is_pair(where) else []
        for rank in named:
            if not (isinstance(rank, int) and 0 <= rank < ranks):
                raise ValueError(f"fault {self.kind} = {self.where}: expected ranks below {ranks}")
        at = self.at
        if isinstance(at, tuple):
            at = at[0] + (at[1] - at[0]) * random.random()
        return Fault(self.kind, where, at, self.lasting, self.factor)


def _is_pair(where: object) -> TypeGuard[Sequence[int]]:
    return isinstance(where, Sequence) and len(where) == 2 and all(isinstance(rank, int) for rank in where)
