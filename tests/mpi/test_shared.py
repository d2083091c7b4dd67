"""The engine of one node: buffers in shared memory, elsewhere, or mixed; works in any order; memory that comes back."""

import gc

import numpy as np
import pytest
from cases import CALLED, assert_same, case, check_calls
from mpi4py import MPI

from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena, engine
from mpitrain.errors import UsageError
from mpitrain.tuning.choose import CHOSEN

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture(scope="module")
def shared():
    world = MPIWorld(MPI.COMM_WORLD, engine="shared")
    yield world
    world.close()


COUNTS = (0, 1, MPI.COMM_WORLD.size + 1, 1003, 20_003)


@pytest.fixture(scope="module")
def unchecked():
    """A world whose calls are not compared, which would keep its ranks in step. Its staging buffers are small."""
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("MPITRAIN_CHECK", "0")
        for name in ("BUFFER_BYTES", "CROWDED_BUFFER_BYTES", "CELL_BYTES"):
            environment.setattr(engine, name, 4096)
        world = MPIWorld(MPI.COMM_WORLD, engine="shared")
    yield world
    world.close()


def lent(array):
    """A copy in memory that others reach, not at the beginning of a cache line."""
    memory = arena.empty(array.size + 2, array.dtype)[2:]
    memory[:] = array
    return memory


@pytest.fixture
def lonely(shared):
    """Skips what takes two ranks."""
    if shared.size == 1:
        pytest.skip("takes more than one rank")


@pytest.mark.thorough(except_for=["allgather-recursive_doubling-mixed"])
@pytest.mark.parametrize("place", ["window", "elsewhere", "mixed"])
@pytest.mark.parametrize(("collective", "algorithm"), CALLED)
def test_wherever_buffers_lie(unchecked, collective, algorithm, place, monkeypatch):
    """On counts around the number of ranks and on some tiles."""
    monkeypatch.setattr(engine, "IN_PLACE_FROM", 0)
    in_window = place == "window" or (place == "mixed" and unchecked.rank % 2 == 0)
    for count in COUNTS:
        check_calls(unchecked, collective, algorithm, count, lent if in_window else np.copy)


def test_more_calls_may_be_started_than_there_are_slots(shared):
    works = [shared.start_allreduce(np.full(1003, float(i)), algorithm="ring") for i in range(70)]
    order = works if shared.rank % 2 else works[::-1]
    for work in order:
        work.wait()
    assert [work.wait()[0] for work in works] == [float(i * shared.size) for i in range(70)]


@pytest.mark.thorough
@pytest.mark.usefixtures("lonely")
def test_memory_comes_back():
    """Plans that are freed give their staging memory to later ones."""
    world = MPIWorld(MPI.COMM_WORLD, engine="shared")

    def some():
        plans = [world.plan("exscan", np.ones(10_000), algorithm="recursive_doubling") for _ in range(3)]
        for plan in plans:
            plan.run()
            plan.free()
        world.allreduce(np.ones(10_000), algorithm="ring")

    def used():
        gc.collect()  # what earlier tests have left in circles
        return arena.figures().used

    some()
    before = used()
    for _ in range(5):
        some()
        world.empty(10_000)
    assert used() == before
    world.close()


@pytest.mark.usefixtures("lonely")
def test_arrays_outlive_their_world():
    world = MPIWorld(MPI.COMM_WORLD)
    array = world.empty(1000)[10:20]
    array[:] = 7
    world.close()
    assert array.sum() == 70


@pytest.mark.usefixtures("lonely")
def test_what_others_cannot_reach_as_it_is():
    world = MPIWorld(MPI.COMM_WORLD)
    with pytest.raises(ValueError, match="with gaps: expected contiguous memory"):
        world.reach(world.empty(6)[::2])
    if world.size > 1:
        with pytest.raises(UsageError, match="memory that other ranks cannot see"):
            world.reach(world.empty(6) if world.rank else np.ones(6))
    world.close()


@pytest.mark.usefixtures("lonely")
def test_memory_of_one_world_is_reached_in_all():
    world = MPIWorld(MPI.COMM_WORLD)
    array, part = world.empty(1 << 19), world.split(0, key=-world.rank)
    array[:] = world.rank
    assert (part.allreduce(array) == sum(range(world.size))).all()
    assert part.shared.arrays_at.cache_info().currsize == 1  # the ranks have worked in each other's arrays
    part.close()
    world.close()


@pytest.mark.usefixtures("lonely")
def test_ranks_that_may_not_reach_each_others_memory_send_messages(monkeypatch):
    def refused(*_):
        raise PermissionError("no way there")

    monkeypatch.setattr(arena, "_map", refused)
    monkeypatch.setattr(arena, "_mapped", {})
    world = MPIWorld(MPI.COMM_WORLD)
    assert world.engines == ("mpi",)
    world.close()
    with pytest.raises(UsageError) as refusal:
        MPIWorld(MPI.COMM_WORLD, engine="shared")
    assert str(refusal.value) == (
        "engine shared: rank 0: no way there: are the ranks in separate containers?; expected one node whose ranks "
        "reach each other's memory; use engine auto or mpi"
    )


@pytest.mark.usefixtures("lonely")
def test_a_world_of_several_nodes_does_not_share_memory(shared, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "1")
    world = MPIWorld(MPI.COMM_WORLD)
    assert world.engine == "mpi"
    array = world.empty(1000)
    array[:] = 1
    assert (world.allreduce(array, algorithm="ring") == world.size).all()
    for algorithm in ("ring", "auto"):
        with pytest.raises(ValueError, match="engine shared: these ranks do not reach each other's memory"):
            world.plan("allreduce", array, algorithm=algorithm, engine="shared")
    world.close()
    with pytest.raises(UsageError) as refused:
        MPIWorld(MPI.COMM_WORLD, engine="shared")
    assert str(refused.value) == (
        f"engine shared: the {shared.size} ranks are on several nodes; expected one node whose ranks reach each "
        f"other's memory; use engine auto or mpi"
    )


@pytest.mark.usefixtures("lonely")
def test_auto_takes_shared_memory_at_every_size():
    with MPIWorld(MPI.COMM_WORLD) as world:
        for collective in CHOSEN:
            ways = {world.explain(collective, 8**n, once).engine for n in range(10) for once in (False, True)}
            assert ways == {"shared"}


@pytest.mark.thorough
@pytest.mark.parametrize("collective", ["allreduce", "bcast", "reduce", "allgather", "reduce_scatter"])
def test_ranks_agree_without_a_word_where_to_go(collective):
    """Call after call some ranks' buffers lie in the window and others' elsewhere; a root may run ahead of all."""
    world, heard = MPIWorld(MPI.COMM_WORLD), []
    world.observe(heard.append)
    count, root = 140_000, 0
    window, ordinary = world.empty(count), np.empty(count, np.float32)
    chance = np.random.default_rng(5)
    for number in range(25):
        in_window = chance.random(world.size) < chance.choice([0.0, 0.5, 1.0])
        data = chance.integers(-50, 50, (world.size, count)).astype(np.float32)
        buffer = window if in_window[world.rank] else ordinary
        given, _, arguments, expected = case(collective, data, world.rank, root)
        buffer[:] = given
        counted = world.progress.tally.collectives
        got = getattr(world, collective)(buffer, **arguments)
        if expected is not None:
            assert_same(got, expected)
        assert world.progress.tally.collectives == counted + 1
        assert len(heard) == number + 1
    world.close()


@pytest.mark.thorough
@pytest.mark.parametrize("collective", ["allreduce", "bcast", "reduce", "allgather"])
def test_a_plan_where_one_rank_has_an_ordinary_array(collective):
    world, count = MPIWorld(MPI.COMM_WORLD), 270_001
    buffer = world.empty(count) if world.rank else np.empty(count, np.float32)
    data = np.random.default_rng(6).integers(-50, 50, (world.size, count), np.int8).astype(np.float32)
    given, _, arguments, expected = case(collective, data, world.rank, world.size - 1)
    plan = world.plan(collective, buffer, **arguments)
    for run in (plan.run, lambda: plan.start().wait()):
        buffer[:] = given
        got = run()
        assert_same(*((buffer, given) if expected is None else (got, expected)))
    world.close()
