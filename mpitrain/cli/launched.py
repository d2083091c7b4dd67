"""Under a launcher: the ranks that run one command together, and commands that need only the first of them."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from mpitrain.engines.agreement import texts
from mpitrain.engines.init import init
from mpitrain.engines.solo import SoloWorld
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.library import NoMpi
from mpitrain.world import World


@contextmanager
def ranks_of_command() -> Iterator[World]:
    """Yield the ranks that share this command. If a script has given them different ones, each works alone."""
    with init() as world:
        is_same = len(set(texts(world, repr((os.getcwd(), sys.argv[1:]))))) == 1
        yield world if is_same else SoloWorld()


def leave_to_first_rank() -> None:
    """Exit on all ranks of this command but the first. Collective."""
    try:
        with ranks_of_command() as world:
            rank = world.rank
    except NoMpi:  # which does not matter to a command that needs no MPI
        rank = launched.rank if (launched := environment_rank(os.environ)) else 0
    if rank:
        sys.exit(0)
