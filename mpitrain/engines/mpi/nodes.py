"""Where the ranks are: on which hosts, and what was measured there. Alike on all ranks."""

import os
from pathlib import Path

from mpitrain.engines.mpi.library import library_version
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.placement import Placement, placement
from mpitrain.errors import UsageError
from mpitrain.tuning.choose import Tuning
from mpitrain.tuning.measured import JobShape, PlaceTable, read_tables

# Which rank sits on which host, asked of MPI.


def place(comm: MPI.Intracomm) -> Placement:
    """Collective. With MPITRAIN_RANKS_PER_NODE=k, k consecutive ranks make believe that they are a node."""
    rank = comm.Get_rank()
    pretended = os.environ.get("MPITRAIN_RANKS_PER_NODE")
    if pretended is not None:
        if not pretended.isdigit() or int(pretended) < 1:
            raise UsageError(f"MPITRAIN_RANKS_PER_NODE={pretended}: expected a number of ranks, 1 or more")
        first = rank // int(pretended)
    else:
        host = comm.Split_type(MPI.COMM_TYPE_SHARED)
        first = host.bcast(rank)
        host.Free()
    return placement(comm.allgather(first), rank)


# What a world knows when it chooses: its place, and what was measured there. Read by rank 0, alike on all ranks.

File = str | Path | None
"""That of `mpitrain tune`; None: the one that the environment names, if any."""

Tables = tuple[PlaceTable, ...] | None
"""What a file of `mpitrain tune` holds; None: still to be read."""


def agreed_tables(comm: MPI.Intracomm, given: File) -> tuple[PlaceTable, ...]:
    """Those of rank 0, on all ranks; its `UsageError` too. Collective."""
    told: tuple[PlaceTable, ...] | str = ()
    if comm.Get_rank() == 0:
        try:
            told = read_tables(given)
        except UsageError as error:
            told = str(error)
    told = comm.bcast(told)
    if isinstance(told, str):
        raise UsageError(told, agreed=True)
    return told


def tuning_of(comm: MPI.Intracomm, ranks: Placement, crowded: bool, tables: Tables) -> Tuning:
    """What the tables say of this place. Collective."""
    if tables is None:
        tables = agreed_tables(comm, None)
    nodes = ranks.nodes
    fullest = max(map(nodes.count, set(nodes)))
    place = JobShape(library_version(), len(nodes), len(set(nodes)), fullest, crowded)
    measured = next((table.collectives for table in tables if table.place == place), {})
    return Tuning(place, measured, tables, ranks.node_sizes)
