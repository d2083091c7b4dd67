"""Checked mode on real ranks: ranks that call different things are all told who is odd, in what, and where."""

import re

import numpy as np
import pytest
from mpi4py import MPI

from mpitrain import CollectiveMismatch, ScheduleError, UsageError
from mpitrain.base.messages.rank_names import numbered
from mpitrain.engines.mpi.world import MPIWorld

pytestmark = [pytest.mark.mpi, pytest.mark.gate]

IN_STEP = "expected the same calls in the same order on every rank"


def expect(world, usual, odd, difference):
    """As a context: the mismatch of `odd` on the last rank and `usual` on all others."""
    last, site = world.size - 1, r" at \S*test_check\.py:\d+"
    headline = f"rank {last} of {world.size} {difference}" if last > 1 else "the 2 ranks .+"
    usual, odd = (re.escape(text.replace("ENGINE", world.engine)) + site for text in (usual, odd))
    return pytest.raises(
        CollectiveMismatch, match=f"^{headline}; {IN_STEP}\n  {numbered(range(last))}: {usual}\n  rank {last}: {odd}$"
    )


def in_step(world):
    assert (world.allreduce(np.ones(3)) == world.size).all()
    counts = MPI.COMM_WORLD.allgather(world.progress.tally.collectives)
    assert len(set(counts)) == 1  # by which later reports know who is missing


CALLS = {
    "allreduce(count=9, dtype=float64, op=sum, algorithm=ring, engine=ENGINE)": lambda world: world.allreduce(
        np.ones(9), algorithm="ring"
    ),
    "allreduce(count=8, dtype=float64, op=sum, algorithm=ring, engine=ENGINE)": lambda world: world.allreduce(
        np.ones(8), algorithm="ring"
    ),
    "allreduce(count=9, dtype=float32, op=sum, algorithm=ring, engine=ENGINE)": lambda world: world.allreduce(
        np.ones(9, np.float32), algorithm="ring"
    ),
    "allreduce(count=9, dtype=float64, op=max, algorithm=direct, engine=ENGINE)": lambda world: world.allreduce(
        np.ones(9), "max", algorithm="direct"
    ),
    "start_allreduce(count=9, dtype=float64, op=sum, algorithm=ring, engine=ENGINE)": lambda world: (
        world.start_allreduce(np.ones(9), algorithm="ring").wait()
    ),
    "start_allreduce(count=8, dtype=float64, op=sum, algorithm=ring, engine=ENGINE)": lambda world: (
        world.start_allreduce(np.ones(8), algorithm="ring").wait()
    ),
    "bcast(count=4, dtype=float64, algorithm=direct, engine=ENGINE, root=0)": lambda world: world.bcast(
        np.ones(4), 0, algorithm="direct"
    ),
    "bcast(count=4, dtype=float64, algorithm=direct, engine=ENGINE, root=1)": lambda world: world.bcast(
        np.ones(4), 1, algorithm="direct"
    ),
}
USUAL, SHORTER, NARROWER, OTHERWISE, STARTED, STARTED_SHORTER, BCAST, OTHER_ROOT = CALLS
DIFFER = {
    "count": (USUAL, SHORTER, "differs from the others in count"),
    "dtype": (USUAL, NARROWER, "differs from the others in dtype"),
    "algorithm": (USUAL, OTHERWISE, "differs from the others in op, algorithm"),
    "count of what is started": (STARTED, STARTED_SHORTER, "differs from the others in count"),
    "root": (BCAST, OTHER_ROOT, "differs from the others in root"),
    "collective": (USUAL, BCAST, "makes another call than the others"),
}
ONLY_CHECKED = {"way to wait": (USUAL, STARTED, "makes another call than the others")}


def check_difference(world, usual, odd, difference):
    if world.size > 1:
        with expect(world, usual, odd, difference):
            CALLS[odd if world.rank == world.size - 1 else usual](world)
    in_step(world)


@pytest.mark.thorough
@pytest.mark.parametrize("name", DIFFER | ONLY_CHECKED)
def test_ranks_that_call_different_things(one_engine, name):
    check_difference(one_engine, *(DIFFER | ONLY_CHECKED)[name])


def test_what_is_none_of_our_algorithms_is_checked_too(world):
    if world.size > 1:
        odd, usual = "window(count=3, dtype=float32)", USUAL.replace("ring", "library").replace("ENGINE", "mpi")
        with expect(world, usual, odd, "makes another call than the others"):
            if world.rank == world.size - 1:
                world.window(3)
            else:
                world.allreduce(np.ones(9), algorithm="library")
    in_step(world)


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["run", "start"])
def test_two_plans_in_another_order(one_engine, way):
    world = MPIWorld(MPI.COMM_WORLD, engine=one_engine.engine)
    plans = [world.plan("allreduce", np.ones(9), algorithm="ring") for _ in range(2)]
    odd, other = world.rank == world.size - 1, "makes another call than the others"
    if world.size > 1:
        with expect(world, f"{way} of plan 1, {USUAL}", f"{way} of plan 2, {USUAL}", other):
            called = getattr(plans[odd], way)()
            if way == "start":
                called.wait()
        with expect(world, f"free of plan 1, {USUAL}", f"free of plan 2, {USUAL}", other):
            plans[odd].free()
    assert (plans[1].run() == world.size).all()
    world.close()


def test_an_error_of_one_rank_reaches_the_others(world):
    error = f"bcast: root 99: expected a rank below {world.size}"
    if world.size > 1 and world.rank == world.size - 1:
        with pytest.raises(ValueError, match=f"^{error}$"):
            world.bcast(np.ones(3), root=99)
    elif world.size > 1:
        with expect(world, BCAST, f"bcast raised ValueError: {error}", "makes another call than the others"):
            CALLS[BCAST](world)
    in_step(world)


def test_an_error_of_one_rank_reaches_the_others_whatever_it_does_next(world):
    if world.rank == world.size - 1:
        with pytest.raises(ValueError, match=r"^op 'summ'"):
            world.allreduce(np.ones(3), "summ")
    else:
        with pytest.raises(CollectiveMismatch, match="raised ValueError: op 'summ'"):
            world.allreduce(np.ones(3))
    MPI.COMM_WORLD.Barrier()  # in which the last rank waits for the others
    in_step(world)


WRONG = {
    "bcast": (lambda world: world.bcast(np.ones(3), 0), lambda world: world.bcast(np.ones(3), None)),
    "allreduce": (
        lambda world: world.allreduce(np.ones(3), algorithm="ring"),
        lambda world: world.allreduce(np.ones(3), algorithm=["ring"]),
    ),
    "gossip": (lambda world: world.gossip(np.ones(3)), lambda world: world.gossip(np.ones(3), algorithm="exponentail")),
    "split": (lambda world: world.split(0), lambda world: world.split(-1)),
    "window": (lambda world: world.window(3), lambda world: world.window(3, "flot32")),
}


@pytest.mark.parametrize("name", WRONG)
def test_arguments_that_are_wrong_on_one_rank(world, name):
    right, wrong = WRONG[name]
    if world.rank == world.size - 1:
        with pytest.raises((TypeError, ValueError, ScheduleError)):
            wrong(world)
    else:
        with pytest.raises(CollectiveMismatch, match=f"rank {world.size - 1}: {name} raised "):
            right(world)
    in_step(world)


def test_an_error_of_all_ranks_is_each_ones_own(world):
    with pytest.raises(ValueError, match=f"^reduce: root {world.size + world.rank}: expected a rank below"):
        world.reduce(np.ones(3), root=world.size + world.rank)
    in_step(world)


def test_a_mismatch_while_works_are_under_way_harms_none(one_engine):
    """Rank 0 is in the check already while the others wait for the work; it moves on from there."""
    world = one_engine
    work = world.start_allreduce(np.ones(100_000), algorithm="ring")
    if world.rank != 0:
        work.wait()
    if world.size > 1:
        with pytest.raises(CollectiveMismatch):
            world.allreduce(np.ones(3 + (world.rank == 0)))
    assert (work.wait() == world.size).all()
    in_step(world)


def test_every_rank_calls_something_else(world):
    if world.size > 1:
        with pytest.raises(CollectiveMismatch, match=f"^the {world.size} ranks differ in count; {IN_STEP}") as mismatch:
            world.allreduce(np.ones(world.rank), algorithm="ring")
        for rank, line in enumerate(str(mismatch.value).splitlines()[1:]):
            assert line.startswith(f"  rank {rank}: allreduce(count={rank}, ")
        assert mismatch.value.first == (world.rank == 0)
    in_step(world)


def test_a_part_of_the_ranks_is_named_by_the_jobs_numbers(world):
    part = world.split(world.rank % 2)
    if part.size > 1:
        members = [rank for rank in range(world.size) if rank % 2 == world.rank % 2]
        with pytest.raises(CollectiveMismatch) as mismatch:
            part.allreduce(np.ones(3 + (part.rank == 0)))
        assert str(mismatch.value).splitlines()[-1] == f"  (this world consists of the job's {numbered(members)})"
    part.close()
    in_step(world)


def test_without_checked_mode_nothing_is_checked(monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world = MPIWorld(MPI.COMM_WORLD)
    assert world.check is None or not world.check.every
    world.close()
    monkeypatch.setenv("MPITRAIN_CHECK", "maybe")
    with pytest.raises(UsageError) as refusal:
        MPIWorld(MPI.COMM_WORLD)
    assert str(refusal.value) == "MPITRAIN_CHECK=maybe: expected 1 to check every collective call, or 0"


@pytest.mark.parametrize("checked", "01")
@pytest.mark.parametrize("finishes", [False, True])
def test_what_nobody_has_waited_for_is_told_at_the_end(monkeypatch, checked, finishes):
    monkeypatch.setenv("MPITRAIN_CHECK", checked)
    world = MPIWorld(MPI.COMM_WORLD)
    world.start_allreduce(np.ones(4 + (world.rank == world.size - 1)), algorithm="ring")
    if finishes:
        world.barrier()
    if world.size > 1:
        with pytest.raises(CollectiveMismatch, match="in count; "):
            world.close()
    world.close()


# Without checked mode: where calls that differ would else give wrong sums.


@pytest.fixture(params=["auto", "shared"])
def unchecked(request, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world = MPIWorld(MPI.COMM_WORLD, engine=request.param)
    yield world
    world.close()


@pytest.mark.thorough(except_for=["auto-root"])
@pytest.mark.parametrize("name", DIFFER)
def test_calls_in_shared_memory_are_compared_always(unchecked, name):
    check_difference(unchecked, *DIFFER[name])


def test_plans_are_compared_when_they_are_made(unchecked):
    world = unchecked
    odd = world.rank == world.size - 1
    if world.size > 1:
        with pytest.raises(CollectiveMismatch, match=r"differs? (from the others )?in count, root; "):
            world.plan("bcast", np.ones(5 + odd), root=int(odd), algorithm="binomial_tree")
    in_step(world)


@pytest.mark.parametrize("start", [False, True])
@pytest.mark.parametrize("algorithm", ["auto", "library"])
def test_large_calls_of_the_library_are_compared_always(monkeypatch, algorithm, start):
    """On memory that ranks do not share, `auto` would take the library."""
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world = MPIWorld(MPI.COMM_WORLD)
    data = np.ones(100_000 + (world.rank == 0))
    if world.size > 1:
        with pytest.raises(CollectiveMismatch, match=r"differs? (from the others )?in count; "):
            if start:
                world.start_allreduce(data, algorithm=algorithm).wait()
            else:
                world.allreduce(data, algorithm=algorithm)
    in_step(world)
    world.close()


@pytest.mark.parametrize("algorithm", ["linear", "library"])
def test_counts_of_an_alltoall_that_do_not_fit(unchecked, algorithm):
    world = unchecked
    if world.size > 1 and (algorithm != "library" or "mpi" in world.engines):
        given, wanted = [2] * world.size, [2] * world.size
        wanted[0] += world.rank == 1
        with pytest.raises(CollectiveMismatch, match="received_counts=3 from rank 0, which gives 2"):
            world.alltoall(np.ones(sum(given)), None, given, wanted, algorithm=algorithm)
    in_step(world)
