"""Works of several worlds under way, on ranks that wait, test and start in different orders."""

from functools import partial

import numpy as np
import pytest

COUNT = 100_000  # elements: a message that no receiver has asked for does not leave


def pause(world, seconds):
    """Others get ahead, on a virtual clock or a real one."""
    import time

    if world.engine == "virtual":
        world.compute(seconds)
    else:
        time.sleep(seconds)


@pytest.mark.thorough
@pytest.mark.parametrize("count", [10, COUNT])
@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_works_of_two_worlds_are_waited_for_in_any_order(world, algorithm, count):
    part = world.split(0)
    works = [each.start_allreduce(np.ones(count), algorithm=algorithm) for each in (world, part)]
    for work in reversed(works) if world.rank == 0 else works:
        assert (work.wait() == world.size).all()
    part.close()


@pytest.mark.thorough
def test_a_blocking_call_of_one_world_moves_what_another_has_started(world):
    """Rank 0 starts in the one and calls the other, the rest the other way round."""
    part = world.split(0)
    calls = [partial(world.start_allreduce, np.ones(COUNT)), partial(part.allreduce, np.ones(COUNT))]
    for call in calls if world.rank == 0 else reversed(calls):
        found = call()
        if not isinstance(found, np.ndarray):
            work = found
    assert (work.wait() == world.size).all()
    part.close()


@pytest.mark.thorough
def test_to_poll_one_work_moves_all(world):
    """The ranks ask for different ones."""
    first, second = (world.start_allreduce(np.ones(COUNT), algorithm="ring") for _ in range(2))
    while not (first if world.rank % 2 else second).test():
        pass
    assert (first.wait() == world.size).all()
    assert (second.wait() == world.size).all()


@pytest.mark.thorough
def test_whoever_looks_for_a_message_moves_works(world):
    """The last rank sends once its work is done, which needs the others, who only look."""
    last = world.size - 1
    work = world.start_allreduce(np.ones(COUNT), algorithm="ring")
    if world.rank == last:
        work.wait()
        for peer in range(last):
            world.send(np.ones(1), peer)
    elif world.rank % 2:
        while world.probe(last) is None:
            pass
        world.recv(np.empty(1), last)
    else:
        receiving = world.start_recv(np.empty(1), last)
        while not receiving.test():
            pass
    assert (work.wait() == world.size).all()


def starts(world):
    """Of each collective, and more of one than move at one time."""
    counts = [3] * world.size
    yield lambda: world.start_allreduce(np.ones(COUNT))
    yield lambda: world.start_allreduce(np.ones(10 * COUNT))
    yield lambda: world.start_alltoall(np.ones(3 * world.size), None, counts, counts)
    yield lambda: world.start_bcast(np.ones(COUNT), algorithm="binomial_tree")
    yield lambda: world.start_reduce_scatter(np.ones(COUNT), algorithm="ring")
    for _ in range(20):
        yield lambda: world.start_allreduce(np.ones(5), algorithm="ring")


@pytest.mark.thorough
def test_what_only_starts_waits_for_nobody(world):
    """Rank 0 starts everything before the others have begun, and only then sends what they wait for."""
    part, works = world.split(0), []
    if world.rank == 0:
        works = [start() for start in starts(part)]
        for peer in range(1, world.size):
            world.send(np.ones(COUNT), peer)
    else:
        pause(world, 0.01)
        world.recv(np.empty(COUNT), 0)
        works = [start() for start in starts(part)]
    for work in works:
        work.wait()
    part.close()
