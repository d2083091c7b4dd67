"""What each rank of `mpitrain teach time` runs: a student's allreduces, in turns with the MPI library's.

The communicator is mpi4py's own, so nothing of ours stands between the student's calls and the library.
"""

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.analysis.price.estimate import price
from mpitrain.base.messages.sizes import format_size
from mpitrain.collectives import binomial_tree, ring
from mpitrain.engines.init import init
from mpitrain.interconnect import Network
from mpitrain.launch.lifeline import connected
from mpitrain.tools.measure.alternating import calls_in_a_row, environment, take_turns, uncounted
from mpitrain.tools.measure.contenders import ping_pong
from mpitrain.tools.measure.pictures import Record, draw_times
from mpitrain.tools.teach.submission import load
from mpitrain.world import World

SCHEDULES = {"ring_allreduce": ring.allreduce, "tree_allreduce": binomial_tree.allreduce}
"""The schedule whose cost predicts the time of each function."""

ROUNDS = 7

COLUMN = 16


def time_file(path: str, functions: Sequence[str], sizes: Sequence[int], plot: str) -> None:
    """Print and plot the measured and the predicted times of these functions of a file. Collective."""
    with init("mpi") as world:
        names = load(path)
        facts = environment(world)
        network = _measured_network(world, sizes)
        records = list(_records(world, {name: names[name] for name in functions}, sizes, network))
        if world.rank == 0:
            draw_times(Path(plot), "allreduce", records, None, facts)
            print(f"{plot}: the plot")


def _measured_network(world: World, sizes: Sequence[int]) -> Network:
    """Return the cost model of these ranks: from a ping-pong between two, and from NumPy's sum. Collective."""
    link = ping_pong(world, sizes)
    assert link is not None
    x, y = np.ones((2, max(sizes) // 8))
    gamma = float(np.median(take_turns(world, [partial(np.add, x, y, out=x)], ROUNDS))) / x.nbytes
    if world.rank == 0:
        print(f"{world.size} ranks: alpha {link.alpha:.2g} s, beta {link.beta:.2g} s/byte, gamma {gamma:.2g} s/byte")
    return Network.flat(*link, gamma)


def _records(
    world: World, functions: Mapping[str, Callable[..., Any]], sizes: Sequence[int], network: Network
) -> Iterator[Record]:
    """Yield the points of the plot, as `bench` has them, and print a row for each size. Collective."""
    from mpitrain.engines.mpi.start import MPI

    comm = MPI.COMM_WORLD.Dup()
    if world.rank == 0:
        titles = ["microseconds", "Allreduce", *(title for name in functions for title in (name, "predicted"))]
        print("".join(title.rjust(COLUMN) for title in titles), flush=True)
    for nbytes in sizes:
        x = np.zeros(nbytes // 8)  # zeros stay as they are, however often they are summed
        ways = [partial(comm.Allreduce, MPI.IN_PLACE, x), *(partial(one, comm, x) for one in functions.values())]
        calls = calls_in_a_row(nbytes)
        samples = take_turns(world, ways, ROUNDS, calls, uncounted(calls), [[x]] * len(ways))
        library, *medians = 1e6 * np.median(samples, axis=0)
        shared = {"nbytes": x.nbytes, "ranks": world.size, "library_median_us": library}
        shared |= {"dtype": "float64", "memory": "foreign", "call": "adhoc"}
        row = [library]
        for name, measured in zip(functions, medians, strict=True):
            predicted = 1e6 * float(price(SCHEDULES[name].schedule(world.size), x.nbytes, network))
            row += [measured, predicted]
            yield shared | {"engine": "measured", "algorithm": name, "median_us": measured}
            yield shared | {"engine": "predicted", "algorithm": name, "median_us": predicted}
        if world.rank == 0:
            print(format_size(x.nbytes).rjust(COLUMN) + "".join(f"{one:{COLUMN},.1f}" for one in row), flush=True)


if __name__ == "__main__":
    with connected():
        time_file(**json.loads(sys.argv[1]))
