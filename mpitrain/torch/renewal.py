"""New worlds for PyTorch's groups, after some ranks have left a piece of work in its midst.

Their worlds are out of step then: calls are half done, and messages are under way that nobody will receive. Those
worlds are never used or freed again, since MPI could give such a message to a later communicator.
"""

import weakref
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.distributed import distributed_c10d

from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.torch.backend import HISTORY, world_of
from mpitrain.torch.engine import ENGINE, WORLD
from mpitrain.torch.group import Group


class ProcessGroupNames(NamedTuple):
    """One rank's: the `names` of those that live, and the two counts from which later names are made."""

    names: frozenset[str]
    made: int
    starts: int


def own_groups() -> ProcessGroupNames:
    known = distributed_c10d._world
    return ProcessGroupNames(frozenset(known.pg_names.values()), known.group_count, HISTORY.starts)


class Renewal:
    """Renews the groups that are made from now on. Collective to make.

    `before_world` is called with the ranks of each new group, before this rank waits for them inside MPI.
    """

    def __init__(self, before_world: Callable[[Sequence[int]], None]):
        HISTORY.took_world, HISTORY.before_world = True, before_world
        self._abandoned: list[object] = []
        self._left_over: object = None  # the default group of a failed piece of work, which could not destroy it
        init = dist.init_process_group

        @wraps(init)
        def init_process_group(*arguments: Any, **keywords: Any) -> None:
            if dist.is_initialized() and dist.group.WORLD is self._left_over:
                dist.destroy_process_group()
            init(*arguments, **keywords)

        dist.init_process_group = distributed_c10d.init_process_group = init_process_group

    def renew(self, groups: Sequence[ProcessGroupNames]) -> None:
        """Give each group a new world, and destroy those that some of their ranks have destroyed. Collective.

        `groups` are those of each rank. The engine must be stopped, with nothing under way.
        """
        with ENGINE.lock, WORKS.lock:
            for world in list(HISTORY.worlds):
                self._abandon(world)
            HISTORY.worlds.clear()
        known = distributed_c10d._world
        if dist.is_initialized() and not all(one.names for one in groups):
            dist.destroy_process_group()
        for group, name in sorted(known.pg_names.items(), key=lambda item: item[1]):
            ranks = dist.get_process_group_ranks(group)
            if not all(name in groups[rank].names for rank in ranks):
                dist.destroy_process_group(group)
            elif isinstance(group, Group) and WORLD.size > 1:
                group.move_to(world := world_of(ranks, name))
                weakref.finalize(group, ENGINE.unused.append, world)
        known.group_count = max(one.made for one in groups) if dist.is_initialized() else 0
        HISTORY.starts = max(one.starts for one in groups)
        self._left_over = dist.group.WORLD

    def _abandon(self, world: MPIWorld) -> None:
        """Let nobody move a world's works on, report their errors, or close it."""
        if world.closed:
            return
        works = [work for work in WORKS.under_way if work.progress is world.progress]
        WORKS.under_way[:] = [work for work in WORKS.under_way if work.progress is not world.progress]
        for work in [work for work, progress in WORKS.unheard.items() if progress is world.progress]:
            world.progress.hear(work)
        world.closed = True
        world.cache.clear()
        world.progress.tally.close()
        self._abandoned += [world, works]
