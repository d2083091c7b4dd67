"""The tables that stand where nobody has measured: one node, sizes in rows.

A row lists ways from the best down; the first that is possible here is taken, the next one is the runner-up. Where
every rank has a core, messages travel side by side and the textbooks hold: few steps for small data, few bytes for
large. Where ranks outnumber cores, each message costs a change of process instead, and ways with few messages in a row
win. On one node nothing beats shared memory, at any size; the other ways serve where ranks cannot share it. There small
data take one round of flags, in which every rank sums everything, and large data take two, with the sums shared out.
"""

from functools import lru_cache
from typing import NamedTuple

from mpitrain.base.messages.sizes import KIB, MIB, format_size
from mpitrain.tuning.candidates import Allowed, Candidate, Choice


class Row(NamedTuple):
    up_to: int | None  # bytes; None: any
    ways: tuple[Candidate, ...]


Table = dict[str, tuple[Row, ...]]


def row(up_to: int | None, *ways: str) -> Row:
    """From "shared direct" or "library"."""
    return Row(up_to, tuple(map(Candidate.of, ways)))


ONE_ROUND = "shared recursive_multiplying(radix=8)"
"""An allreduce in one round of flags for up to 8 ranks, and in two for up to 64."""

A_CORE_EACH: Table = {
    "allreduce": (
        row(2 * KIB, ONE_ROUND, "mpi recursive_doubling", "library", "mpi halving_doubling"),
        row(16 * KIB, "shared direct", "mpi recursive_doubling", "library", "mpi halving_doubling"),
        row(MIB, "shared direct", "mpi halving_doubling", "library", "mpi ring"),
        row(None, "shared direct", "mpi ring", "library"),
    ),
    "reduce_scatter": (
        row(16 * KIB, "shared direct", "mpi recursive_halving", "library"),
        row(MIB, "shared direct", "mpi recursive_halving", "mpi ring"),
        row(None, "shared direct", "mpi ring", "mpi direct"),
    ),
    "allgather": (
        row(16 * KIB, "shared direct", "mpi recursive_doubling", "library"),
        row(None, "shared direct", "mpi ring", "library"),
    ),
    "bcast": (
        row(32 * KIB, "shared linear", "mpi binomial_tree", "library"),
        row(None, "shared direct", "mpi scatter_allgather", "library"),
    ),
    "reduce": (
        row(16 * KIB, "shared linear", "mpi binomial_tree", "library"),
        row(None, "shared direct", "mpi halving_gather", "library"),
    ),
    "gather": (row(None, "shared linear", "mpi linear", "library"),),
    "scatter": (row(None, "shared linear", "mpi linear", "library"),),
    "alltoall": (
        row(8 * KIB, "shared linear", "mpi linear", "library"),
        row(None, "shared linear", "mpi pairwise", "library"),
    ),
    "scan": (row(None, "shared linear", "mpi linear", "library"),),
    "exscan": (row(None, "shared linear", "mpi linear", "library"),),
    "barrier": (row(None, "shared direct", "mpi dissemination", "library"),),
}

MORE_RANKS_THAN_CORES: Table = A_CORE_EACH | {
    "allreduce": (
        row(4 * KIB, ONE_ROUND, "mpi binomial_tree", "library", "mpi direct"),
        row(64 * KIB, "shared direct", "mpi binomial_tree", "library", "mpi direct"),
        row(None, "shared direct", "mpi direct", "library"),
    ),
    "reduce_scatter": (
        row(16 * KIB, "shared direct", "mpi direct", "library"),
        row(None, "shared direct", "mpi direct", "mpi recursive_halving"),
    ),
    "allgather": (
        row(16 * KIB, "shared direct", "mpi direct", "library"),
        row(None, "shared direct", "mpi direct", "library"),
    ),
    "bcast": (
        row(MIB, "shared linear", "mpi binomial_tree", "library"),
        row(None, "shared direct", "mpi direct", "library"),
    ),
    "reduce": (
        row(16 * KIB, "shared linear", "mpi binomial_tree", "library"),
        row(256 * KIB, "shared linear", "mpi binomial_tree", "mpi direct"),
        row(None, "shared direct", "mpi binomial_tree", "mpi direct"),
    ),
}


IN_RANK_ORDER = {"allreduce": "recursive_doubling", "reduce_scatter": "direct", "reduce": "direct"}
"""For operations that do not commute."""


@lru_cache(maxsize=1024)
def default(collective: str, nbytes: int, crowded: bool, allowed: Allowed) -> Choice:
    """What these tables say of a collective that they have; `crowded`: ranks outnumber cores."""
    if not allowed.commutative and collective in IN_RANK_ORDER:
        engine = allowed.engines[0]
        algorithm = "direct" if engine == "shared" else IN_RANK_ORDER[collective]
        return Choice(collective, algorithm, engine, "the operation does not commute: rank order kept", "none")
    rows = (MORE_RANKS_THAN_CORES if crowded else A_CORE_EACH)[collective]
    where = "more ranks than cores" if crowded else "a core for each rank"
    place = next(i for i, row in enumerate(rows) if row.up_to is None or nbytes <= row.up_to)
    possible = [way for way in rows[place].ways if allowed.allows(collective, way)]
    bounds = [f"above {format_size(row.up_to)}" for row in rows[:place][-1:] if row.up_to is not None] + [
        f"up to {format_size(row.up_to)}" for row in rows[place : place + 1] if row.up_to is not None
    ]
    reason = f"built-in table: {', '.join([*bounds, where])}"
    runner_up = str(possible[1]) if len(possible) > 1 else "none"
    return Choice(collective, possible[0].algorithm, possible[0].engine, reason, runner_up)
