"""Where the ranks are: on which hosts, what was measured there, and the engines that reach them."""

import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.engines.fence import fence_without_mpi
from mpitrain.engines.mpi.library import library_version
from mpitrain.engines.mpi.link import link_of
from mpitrain.engines.mpi.progress_thread import DRIVER, WORKS
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.mpi.transport import MPITransport
from mpitrain.engines.placement import Placement, placement
from mpitrain.engines.progress import Progress
from mpitrain.engines.shared.arena import Arena
from mpitrain.engines.shared.engine import SharedEngine
from mpitrain.engines.watch.signature import Mismatch, mismatch_of
from mpitrain.engines.wire.engine import Neighbours, WireEngine
from mpitrain.engines.wire.tables import Geometry
from mpitrain.errors import UsageError
from mpitrain.tuning.choose import Tuning
from mpitrain.tuning.measured import JobShape, PlaceTable, read_tables

# Which rank sits on which host, asked of MPI.


def place(comm: MPI.Intracomm) -> Placement:
    """Collective. With MPITRAIN_RANKS_PER_NODE=k, k consecutive ranks make believe that they are a node."""
    rank, size = comm.Get_rank(), comm.Get_size()
    pretended = os.environ.get("MPITRAIN_RANKS_PER_NODE")
    if pretended is not None:
        if not pretended.isdigit() or int(pretended) < 1:
            raise UsageError(f"MPITRAIN_RANKS_PER_NODE={pretended}: expected a number of ranks, 1 or more")
        count = min(int(pretended), size)
        first = rank // count * count
    else:
        host = comm.Split_type(MPI.COMM_TYPE_SHARED)
        first, count = host.bcast(rank), host.Get_size()
        host.Free()
    count = comm.bcast(count)
    firsts = np.arange(size, dtype=np.int32) // count * count  # as launchers fill nodes, unless they are told otherwise
    if any_of(comm, first != firsts[rank])[0]:
        comm.Allgather(np.array([first], np.int32), firsts)
    return placement(firsts.tolist(), rank)


def any_of(comm: MPI.Intracomm, *flags: bool) -> list[bool]:
    """Return for each flag whether any rank has it set. Collective."""
    found = np.array(flags, np.int32)
    comm.Allreduce(MPI.IN_PLACE, found, MPI.MAX)
    return list(map(bool, found))


def gather_on_host(text: str) -> list[str]:
    """Return the texts of all ranks of the job that are on this host. Collective on the whole job."""
    with WORKS.blocked():
        host = MPI.Intracomm(MPI.COMM_WORLD).Split_type(MPI.COMM_TYPE_SHARED)
        found = host.allgather(text)
        host.Free()
    return found


def shared_engine(comm: MPI.Intracomm, progress: Progress, crowded: bool) -> SharedEngine:
    """Return the engine of ranks that share a node. Collective; `OSError` on all if they cannot share memory."""
    engine = SharedEngine(comm.Get_rank(), partial(_allgather, comm), progress, crowded, _fence(), mismatch_among(comm))
    engine.driver = DRIVER
    return engine


def wire_engine(
    comm: MPI.Intracomm, transport: MPITransport, node: MPI.Intracomm | None, ranks: Placement, progress: Progress,
    crowded: bool,
) -> WireEngine:  # fmt: skip
    """Return the engine for messages between the ranks of `comm`. Collective.

    Those of this rank's `node` share memory if they can; else they send messages, as to other nodes.
    """
    geometry, neighbours = Geometry(link_of(comm, ranks.nodes)), None
    if node is not None:
        with suppress(OSError):
            allgather = partial(_allgather, node)
            if ranks.node_size > 1:
                neighbours = Neighbours(ranks.node_rank, Arena.of_ranks(ranks.node_rank, allgather), allgather)
        nodes = tuple(members for members in ranks.members() if len(members) > 1)
        geometry = geometry._replace(nodes=nodes, shares=neighbours is not None)
    return WireEngine(transport, geometry, neighbours, progress, crowded, _fence(), mismatch_among(comm), DRIVER)


def _allgather(comm: MPI.Intracomm, value: Any) -> list[Any]:
    with WORKS.blocked():
        return comm.allgather(value)


def mismatch_among(comm: MPI.Intracomm) -> Mismatch:
    """Return what makes the error of these ranks' calls."""
    rank, group, job = comm.Get_rank(), comm.Get_group(), MPI.COMM_WORLD.Get_group()
    return lambda calls: mismatch_of(rank, group.Translate_ranks(None, job), calls)


@cache
def _fence() -> Callable[[], object]:
    """Return a full memory barrier for Python.

    A window's comes last: Open MPI may print errors for one, and a site's OMPI_MCA_osc may have no shared windows.
    """
    if (fence := fence_without_mpi()) is not None:
        return fence
    window = MPI.Win.Allocate_shared(1, 1, comm=MPI.COMM_SELF)
    window.Lock_all(MPI.MODE_NOCHECK)
    return window.Sync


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
    sizes = ranks.node_sizes or Counter(ranks.nodes).values()
    place = JobShape(library_version(), len(ranks.nodes), len(sizes), max(sizes), crowded)
    measured = next((table.collectives for table in tables if table.place == place), {})
    return Tuning(place, measured, tables, ranks.node_sizes)
