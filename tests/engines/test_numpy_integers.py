"""NumPy's integers work as Python's do: on virtual ranks, in schedules, and in their proofs and costs."""

from functools import partial

import numpy as np
import pytest
from integer_calls import INTEGERS, of_communicator, of_world

import mpitrain
from mpitrain import Network, parallel, price, prove, tuning, virtual
from mpitrain.analysis.price import best, bound, curve, curves, nodes_of
from mpitrain.collectives import binomial_tree, chain, hierarchical, ring, torus
from mpitrain.collectives.algorithm import collective
from mpitrain.collectives.steps import OUTPUT, SCRATCH, Chunks, Combine, Copy, Reduce, Send, Step
from mpitrain.interconnect import Cable, Fault, Straggler


def written_with(n):
    """Return an algorithm whose steps and parameters have integers of this type."""

    @collective("allreduce", chunks=lambda size, parts: n(parts), parts=n(127))
    def pair(rank, size, parts):
        other, last = n(1 - rank), n(parts - 1)
        yield Step([Send(other, [last, Chunks(OUTPUT, n(0), n(100))])], [Reduce(other, [last, range(100)])])
        yield Step([Send(other, OUTPUT[n(100) : last])], [Copy(other, SCRATCH[n(100) : last])])
        yield Step(local=[Combine(SCRATCH[chunk], OUTPUT[chunk]) for chunk in map(n, range(100, last))])

    return pair


def summed(world, algorithm="auto"):
    return world.allreduce(np.ones(300), algorithm=algorithm).sum(), world.rank, world.size, world.now()


def with_gradients(world, n):
    x = np.ones((200, 3))
    return [
        parallel.reduce(world, x, root=n(2)).sum(),
        parallel.bcast(world, x, n(2)).sum(),
        parallel.allgather(world, x, n(0)).shape,
        parallel.reduce_scatter(world, x, counts=np.array([100, 60, 40], n)).shape,
        parallel.alltoall(world, x, n(1), n(0)).shape,
        parallel.shift(world, x, n(127)).shape,
        parallel.gossip(world, x, n(127)).shape,
    ]


def networks(n):
    troubles = {"faults": (Fault("slow", n(1), 0, factor=n(2)),), "stragglers": (Straggler(n(2), ranks=(n(1),)),)}
    return [
        Network.flat(1e-6, 1e-9, 1e-10, eager=n(100), **troubles),
        Network.nodes(n(4), (1e-7, 1e-10), (1e-6, 1e-9), 1e-10),
        Network.torus((n(16), n(16)), 1e-6, 1e-9, 1e-10),
        Network.fat_tree((n(16), n(16)), 1e-6, 1e-9, 1e-10),
        Network.dragonfly((n(8), n(8), n(4)), 1e-6, 1e-9, 1e-10),
        Network.graph(n(8), [Cable(n(rank), n(rank + 1), 1e-6, 1e-9) for rank in range(7)], 1e-10),
    ]


def schedules(n):
    return [
        ring.allreduce.schedule(n(20)),
        binomial_tree.bcast.schedule(n(127), root=n(126)),
        chain.bcast.with_given(segments=n(100)).schedule(n(3), root=n(1)),
        chain.reduce.fitted(segments=n(3)).schedules(n(3))[-1],
        hierarchical.allreduce.schedule(n(6), ranks_per_node=(n(4), n(2))),
        torus.allreduce.schedule(n(6), rows=n(2)),
        written_with(n).schedule(n(2)),
    ]


FLAT = Network.flat(1e-6, 1e-9, 1e-10)

CALLS = {
    "solo": lambda n: of_world(mpitrain.init("solo"), n),
    "world": lambda n: virtual.run(partial(of_world, n=n), n(3), seed=n(5)).results,
    "communicator": lambda n: mpitrain.on_ranks(partial(of_communicator, n=n), n(3)),
    "gradients": lambda n: virtual.run(lambda world: with_gradients(world, n if world.rank else int), 3).results,
    "algorithm": lambda n: virtual.run(partial(summed, algorithm=written_with(n)), 2).results,
    "networks": lambda n: [
        (str(one), one.route(n(0), n(7)), virtual.run(summed, n(8), one).results) for one in networks(n)
    ],
    "parts of networks": lambda n: [
        (
            one.node(n(7)),
            one.node_sizes(n(8)),
            one.sides(n(8)),
            one.path(n(7), n(0)),
            one.edges(n(8)),
            nodes_of(one, n(8)),
        )
        for one in networks(n)
    ],
    "schedules": lambda n: [
        (str(one), one.size, one.parameters, one.chunks, one.block(n(1)), one.program(n(1))) for one in schedules(n)
    ],
    "proofs": lambda n: [str(prove(one)) for one in schedules(n)],
    "prices": lambda n: [(price(one, n(120)), virtual.simulate(one, n(120), seed=n(1))) for one in schedules(n)],
    "curves": lambda n: [
        best(curves("bcast", n(6), FLAT), n(120)).name,
        curve("ring", ring.allreduce, n(100), FLAT).seconds(n(120)),
        bound("bcast", n(127), FLAT, n(126)).at(n(120)),
        tuning.choose("allreduce", n(120), mpitrain.init("solo").tuning),
    ],
    "films": lambda n: mpitrain.play(ring.allreduce, ranks=n(3), root=n(0)),
}


@pytest.mark.thorough(except_for=["uint8"])
@pytest.mark.parametrize("n", INTEGERS)
@pytest.mark.parametrize("name", CALLS)
def test_the_results_and_their_types_are_the_same(name, n):
    assert repr(CALLS[name](n)) == repr(CALLS[name](int))
