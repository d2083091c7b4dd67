"""From a new algorithm to a figure for a paper: proved, priced, simulated and measured, beside others.

mpitrain run -n 4 examples/paper_figure.py examples/own_algorithm.py,ring,recursive_doubling figure.pdf
python examples/paper_figure.py pat,ring,bruck figure.svg allgather

The first panel shows the price on 64 ranks of a cluster: where ranks share links, it lies between two bounds, and the
panel has a band. The second one shows what 16 virtual ranks take there, with all that they wait for each other. The
third one is measured, on the ranks that mpirun has started.
"""

import sys
from pathlib import Path
from statistics import median

import matplotlib
import numpy as np

import mpitrain
from mpitrain.analysis.card import LINES, measured
from mpitrain.analysis.price import curve, nodes_of
from mpitrain.collectives.catalogue import find, listed
from mpitrain.interconnect import read

SIZES = [1 << power for power in range(6, 23, 2)]
RANKS, VIRTUAL, ROUNDS = 64, 16, 30
CLUSTER = read("cluster")


def run(world, collective, algorithm, nbytes):
    """Seconds of one call: the median over the rounds, on the slowest rank."""
    buffer = world.empty(nbytes // 4)
    buffer[...] = 0
    plan = world.plan(collective, buffer, algorithm=algorithm)
    seconds = []
    for _ in range(1 if world.engine == "virtual" else ROUNDS):
        world.barrier()
        begun = world.now()
        plan.run()
        seconds.append(float(world.allreduce(np.array([world.now() - begun]), "max")[0]))
    plan.free()
    return median(seconds)


def simulated(collective, algorithm, nbytes):
    """The same on virtual ranks."""
    return mpitrain.virtual.run(lambda world: run(world, collective, algorithm, nbytes), VIRTUAL, CLUSTER).results[0]


def main(names=f"{Path(__file__).parent}/own_algorithm.py,ring", path="figure.pdf", collective="allreduce"):
    algorithms = {name: find(collective, name) for name in listed(names)}
    with mpitrain.init() as world:
        taken = {
            name: [run(world, collective, algorithm, nbytes) for nbytes in SIZES]
            for name, algorithm in algorithms.items()
        }
    if world.rank == 0:  # the others are done
        draw(world.size, path, collective, algorithms, taken)


def draw(ranks, path, collective, algorithms, taken):
    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(1, 3, figsize=(11, 3.4), sharey=True, layout="constrained")
    for (name, algorithm), mark in zip(algorithms.items(), "osD^vP*X" * 9, strict=False):
        proofs = [mpitrain.prove(algorithm.schedule(size)) for size in range(1, VIRTUAL + 1)]
        card = measured(proofs)
        print(proofs[-1], *(f"{line}: {card[line]}" for line in LINES[:2]), sep="\n    ")
        prices = curve(
            name, algorithm, RANKS, CLUSTER, nodes_of(CLUSTER, RANKS)
        )  # parameters fit the size, as in a run
        least = [float(prices.at(nbytes).lower.at(nbytes)) for nbytes in SIZES]
        most = [prices.known(nbytes) for nbytes in SIZES]
        curves = least, [simulated(collective, algorithm, nbytes) for nbytes in SIZES], taken[name]
        for panel, seconds in zip(panels, curves, strict=True):
            panel.loglog(SIZES, [1e6 * value for value in seconds], marker=mark, markersize=4, label=algorithm.name)
        panels[0].fill_between(SIZES, *([1e6 * value for value in bound] for bound in (least, most)), alpha=0.2)
    titles = (
        f"price, {RANKS} ranks: lower and upper bound",
        f"simulated, {VIRTUAL} ranks",
        f"measured, {ranks} ranks of this machine",
    )
    for panel, title in zip(panels, titles, strict=True):
        panel.set(title=title, xlabel="bytes")
        panel.grid(alpha=0.3)
    panels[0].set_ylabel(f"{collective}, microseconds")
    panels[0].legend(frameon=False)
    figure.savefig(path)
    print(path)


if __name__ == "__main__":
    main(*sys.argv[1:])
