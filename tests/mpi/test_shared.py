"""The engine of one node: buffers in shared memory, elsewhere, or mixed; works in any order; memory that comes back."""

import gc

import numpy as np
import pytest
from cases import CALLED, assert_same, case, check_calls
from mpi4py import MPI

from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.shared import binding as segments
from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture(scope="module")
def shared():
    world = MPIWorld(MPI.COMM_WORLD, engine="shared")
    yield world
    world.close()


COUNTS = {"one": (0, 1, MPI.COMM_WORLD.size - 1, MPI.COMM_WORLD.size + 1, 1003, 20_003), "segments": (1003, 9_003)}


@pytest.fixture(scope="module")
def unchecked():
    """A world whose calls are not compared, which would keep its ranks in step."""
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("MPITRAIN_CHECK", "0")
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


@pytest.mark.parametrize("place", ["window", "elsewhere", "mixed"])
@pytest.mark.parametrize("cut", COUNTS)
@pytest.mark.parametrize(("collective", "algorithm"), CALLED)
def test_wherever_buffers_lie(unchecked, collective, algorithm, cut, place, monkeypatch):
    """On counts around the number of ranks and on some tiles."""
    if cut == "segments":
        if not KINDS[collective].by_element:
            pytest.skip("goes by blocks, which are not cut into segments")
        monkeypatch.setattr(segments, "STAND_IN_BYTES", 1 << 13)
    in_window = place == "window" or (place == "mixed" and unchecked.rank % 2 == 0)
    for count in COUNTS[cut]:
        check_calls(unchecked, collective, algorithm, count, lent if in_window else np.copy)


def test_more_calls_may_be_started_than_there_are_lanes(shared):
    works = [shared.start_allreduce(np.full(1003, float(i)), algorithm="ring") for i in range(30)]
    order = works if shared.rank % 2 else works[::-1]
    for work in order:
        work.wait()
    assert [work.wait()[0] for work in works] == [float(i * shared.size) for i in range(30)]


@pytest.mark.usefixtures("lonely")
def test_memory_comes_back():
    """Plans that are freed give their room to later ones, and calls share theirs."""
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
    """A call on it goes to shared memory there too; the same call on ordinary memory would go to the library."""
    world = MPIWorld(MPI.COMM_WORLD)
    array, part, heard = world.empty(1 << 19), world.split(0, key=-world.rank), []
    array[:] = world.rank
    part.observe(heard.append)
    assert (part.allreduce(array) == sum(range(world.size))).all()
    assert (part.allreduce(np.full(1 << 19, world.rank, np.float32)) == sum(range(world.size))).all()
    assert [event.operation.engine for event in heard] == ["shared", "mpi"]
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


def test_auto_takes_shared_memory_for_much_data_and_the_library_for_little():
    world = MPIWorld(MPI.COMM_WORLD)
    if world.size > 1:
        assert [world.explain("allreduce", 40_000, once).engine for once in (False, True)] == ["shared", "mpi"]
        choice = world.explain("allreduce", 8 << 20)
        assert choice[:3] == ("allreduce", "direct", "shared")
        assert choice.elsewhere.algorithm == "library"

        def way(array):
            plan = world.plan("allreduce", array)
            return plan.algorithm, plan.engine

        assert way(world.empty(1 << 18)) == ("direct", "shared")
        assert way(np.ones(1 << 21, np.float32)) == ("library", "mpi")
        assert way(np.ones(1 << 18, np.float32)) == ("direct", "shared")
        assert way(np.ones(1 << 20, np.float16)) == ("direct", "shared"), "the library cannot add halves"
        assert way(np.ones(10)) == ("library", "mpi")
        assert way(np.ones(10, np.float16)) == ("direct", "shared")
    world.close()


@pytest.mark.parametrize("collective", ["allreduce", "bcast", "reduce", "allgather", "reduce_scatter"])
def test_ranks_agree_without_a_word_where_to_go(collective):
    """Call after call some ranks' buffers lie in the window and others' elsewhere; a root may run ahead of all."""
    world, heard = MPIWorld(MPI.COMM_WORLD), []
    world.observe(heard.append)
    count, root, copied = 30_000, 0, collective in ("allreduce", "reduce_scatter")
    window, ordinary = world.empty(count), np.empty(count, np.float32)
    chance = np.random.default_rng(5)
    for number in range(60):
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
        if world.size > 1:
            assert heard[-1].operation.engine == ("shared" if in_window.all() or copied else "mpi")
    world.close()


@pytest.mark.parametrize("collective", ["allreduce", "bcast", "reduce", "allgather"])
def test_a_plan_takes_our_messages_if_one_rank_has_an_ordinary_array(collective):
    world, count = MPIWorld(MPI.COMM_WORLD), 270_001
    buffer = world.empty(count) if world.rank else np.empty(count, np.float32)
    data = np.random.default_rng(6).integers(-50, 50, (world.size, count), np.int8).astype(np.float32)
    given, _, arguments, expected = case(collective, data, world.rank, world.size - 1)
    plan = world.plan(collective, buffer, **arguments)
    assert world.size == 1 or (plan.engine == "mpi" and plan.algorithm != "library")
    for run in (plan.run, lambda: plan.start().wait()):
        buffer[:] = given
        got = run()
        assert_same(*((buffer, given) if expected is None else (got, expected)))
    world.close()
