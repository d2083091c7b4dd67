"""One seed gives one run, on every machine: who comes first, when, and every bit of the results."""

import hashlib
import time

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.interconnect import Fault, Network, Straggler

TROUBLED = Network.nodes(
    4, (5e-7, 2e-11), (2e-6, 3.2e-10), 5e-11, eager=1024, rendezvous=1e-6,
    stragglers=(
        Straggler(1.5, ranks=(3,)), Straggler(1.3, "random"), Straggler(4, "bursts", (7,), every=2e-5, lasting=5e-6)
    ),
    faults=(Fault("slow", (0, 4), (1e-5, 4e-5), 3e-5, 5), Fault("freeze", "any", (0, 1e-4), 2e-5)),
)  # fmt: skip


def iterations(world):
    """Computing, collectives of several kinds, one of them beside computing, and messages."""
    values = np.random.default_rng(world.rank).standard_normal(1000).astype(np.float32)
    for algorithm in ("ring", "halving_doubling", "hierarchical(inner=ring)"):
        world.compute(3e-6)
        world.allreduce(values, "mean", algorithm=algorithm)
    work = world.start_allreduce(values[:100], algorithm="recursive_doubling")
    world.compute(2e-5)
    world.alltoall(values[: 4 * world.size], algorithm="pairwise")
    work.wait()
    sending = world.start_send(values, (world.rank + 1) % world.size)
    world.recv(values.copy(), (world.rank - 1) % world.size)
    sending.wait()
    return values.tobytes()


def traced(seed, program=iterations, ranks=16, network=TROUBLED):
    return virtual.run(program, ranks, network, seed, trace=True)


def digest(activities):
    """Times to the last bit; what an activity is called is left out, which is text for people."""
    lines = [f"{a.kind} {a.rank} {float(a.begun).hex()} {float(a.ended).hex()} {a.peer} {a.nbytes}" for a in activities]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


@pytest.mark.thorough
def test_one_seed_gives_one_run():
    first, again = traced(0), traced(0)
    assert first.activities == again.activities
    assert (first.seconds, first.events, first.results) == (again.seconds, again.events, again.results)
    assert len(first.activities) > 1000


@pytest.mark.thorough
def test_another_seed_gives_another_run_and_the_same_sums():
    first, other = traced(0), traced(1)
    assert first.seconds != other.seconds
    assert first.results == other.results  # who adds what to what is the schedule's, whoever comes first


def test_the_run_is_this_one_on_every_machine():
    """Times are sums and products of doubles, and of numbers of Python's own generator: IEEE says each bit."""
    assert digest(traced(0).activities) == "6d00affa17f96bb6e4506fa9a2dd2bc3bcd2dc636c97ec13e6c8da96daaaeca4"


def test_ties_are_the_seed_s():
    """Seven messages that arrive at one moment: each seed has its order, and there are many."""

    def gather(world):
        if world.rank:
            world.send(np.zeros(10, np.uint8), 0)
            return None
        works = {peer: world.start_recv(np.zeros(10, np.uint8), peer) for peer in range(1, 8)}
        order = []
        while works:
            for peer in [peer for peer, work in works.items() if work.test()]:
                order.append(peer)
                del works[peer]
        return tuple(order)

    network = Network.flat(1e-5, 1e-6, 0.0)
    orders = [virtual.run(gather, 8, network, seed).results[0] for seed in range(20)]
    assert orders == [virtual.run(gather, 8, network, seed).results[0] for seed in range(20)]
    assert all(sorted(order) == list(range(1, 8)) for order in orders)
    assert len(set(orders)) > 15


def test_the_host_s_time_plays_no_part():
    def hesitant(world):
        for _ in range(2):
            time.sleep(0.001 * (world.rank % 3))
            world.compute(1)
            world.allreduce(np.ones(3), algorithm="ring")
        return world.now()

    def hurried(world):
        for _ in range(2):
            world.compute(1)
            world.allreduce(np.ones(3), algorithm="ring")
        return world.now()

    slow, fast = (traced(3, program, 6, Network.flat(1.5e-6, 8e-11, 5e-11)) for program in (hesitant, hurried))
    assert slow.activities == fast.activities
    assert slow.results == fast.results
