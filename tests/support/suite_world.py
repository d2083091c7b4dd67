"""A world beyond collectives: messages, splitting, plans, events, background work."""

from functools import partial

import ml_dtypes
import numpy as np
import pytest
from cases import THE_LIBRARY

from mpitrain.collectives.catalogue import LIBRARY
from mpitrain.world import Operation


def test_messages_go_round_in_a_ring(world):
    right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size
    for count in (0, 1, 100_000):
        sending = world.start_send(np.full(count, float(world.rank)), right, tag=count)
        got = world.recv(np.empty(count), left, tag=count)
        sending.wait()
        assert (got == left).all()


def test_probe_sees_a_message_before_it_is_received(world):
    if world.rank == 0 and world.size > 1:
        world.send(np.arange(3.0), 1, tag=5)
    world.barrier()
    if world.rank == 1:
        while (found := world.probe()) is None:
            pass
        assert found == (0, 5, 24)
        assert world.probe(peer=0, tag=6) is None
        assert world.recv(np.empty(3), 0, tag=5).tolist() == [0, 1, 2]


def test_a_receive_from_anybody_says_whose_message_it_took(world):
    if world.rank:
        world.send(np.arange(world.rank), 0, tag=10 + world.rank)
        return
    found = []
    for _ in range(world.size - 1):
        work = world.start_recv(room := np.full(world.size, -1), None, None)
        assert work.wait() is room
        peer, tag, nbytes = work.envelope
        assert (tag, nbytes) == (10 + peer, 8 * peer)
        assert room.tolist() == [*range(peer), *[-1] * (world.size - peer)]
        found.append(peer)
    assert sorted(found) == list(range(1, world.size))


def test_split_by_parity_backwards(world):
    part = world.split(world.rank % 2, key=-world.rank)
    members = [rank for rank in range(world.size) if rank % 2 == world.rank % 2]
    assert (part.rank, part.size) == (members[::-1].index(world.rank), len(members))
    assert part.allreduce(np.array([world.rank]))[0] == sum(members)
    part.close()
    alone = world.split(None if world.rank else 0)
    assert (alone is None) == (world.rank != 0)


def test_a_freed_plan_refuses(world):
    plan = world.plan("allreduce", np.ones(3))
    plan.free()
    with pytest.raises(ValueError, match="this plan of allreduce was freed and cannot run again"):
        plan.run()


def test_the_event_tells_what_was_called_and_when(world):
    before = world.now()
    work = world.start_allreduce(np.ones(10, np.float32), "max", algorithm="ring")
    work.wait()
    event = work.event
    assert event.operation == Operation("allreduce", "ring", world.engine, "max", "float32", 10, 40)
    assert before <= event.begun <= event.ended <= world.now()
    assert event.awaited is None or event.begun <= event.awaited <= event.ended


def test_an_observer_hears_until_it_is_ended(world):
    heard = []
    end = world.observe(heard.append)
    world.allreduce(np.ones(3))
    end()
    world.allreduce(np.ones(3))
    assert len(heard) == 1


@pytest.mark.thorough
def test_the_largest_number_is_what_numpy_says(world):
    """Also where an MPI library loses a NaN, or refuses flags and other orders of bytes. The last rank is odd."""
    last, others = world.rank == world.size - 1, [1.0] * (world.size - 1)
    for dtype, odd in ((np.float32, np.nan), (np.float64, np.nan), (np.complex64, np.nan), (bool, True), (">f8", 3.0)):
        own = np.array([odd if last else 0], dtype)
        for op, largest in (("max", np.max), ("min", np.min)):
            expected = largest(np.array([odd, *(0 * one for one in others)], dtype))
            np.testing.assert_equal(world.allreduce(own.copy(), op)[0], expected)


def test_all_ranks_read_one_clock(world):
    """Between two barriers every rank's clock reads later than each rank's before, and earlier than each's after."""
    before = np.zeros(world.size)
    before[world.rank] = world.now()
    world.barrier()
    middle = world.now()
    world.barrier()
    after = np.zeros(world.size)
    after[world.rank] = world.now()
    assert world.allreduce(before).max() <= middle <= world.allreduce(after).min()


def test_background_work(world):
    assert world.background(lambda: 6 * 7).wait() == 42
    with pytest.raises(ZeroDivisionError):
        world.background(lambda: 1 / 0).wait()


def test_close_waits_for_a_function_and_raises_its_error_once(world):
    part = world.split(0)
    if part.rank == 0:
        part.background(lambda: (part.sleep(0.02), part.background(lambda: 1 / 0)))
        with pytest.raises(ZeroDivisionError):
            part.close()
    part.close()
    world.barrier()


def test_windows(world):
    """Every rank writes its number into all, adds to rank 0's sums, and reads its right neighbour's."""
    window = world.window(world.size + 2, "float64")
    assert window.local.tolist() == [0] * (world.size + 2)
    world.barrier()
    own = np.array([world.rank + 1.0])
    for peer in range(world.size):
        window.put(own, peer, offset=world.rank)
    window.accumulate(own, 0, offset=world.size)
    window.accumulate(100 * own, 0, offset=world.size + 1, op="max")
    window.flush()
    world.barrier()
    window.flush()
    numbers = [rank + 1.0 for rank in range(world.size)]
    assert window.local[: world.size].tolist() == numbers
    assert window.local[world.size :].tolist() == ([sum(numbers), 100 * world.size] if world.rank == 0 else [0, 0])
    got = np.zeros(world.size)
    window.get(got, (world.rank + 1) % world.size)
    window.flush((world.rank + 1) % world.size)
    assert got.tolist() == numbers
    for access in (window.put, window.get, window.accumulate):
        with pytest.raises(ValueError, match=f"^window: rank {world.size}: expected a rank below {world.size}$"):
            access(own, world.size)
        for array, offset in ((own, -2), (own, world.size + 2), (own.astype("f4"), 0), (np.ones((2, 2)), world.size)):
            with pytest.raises(ValueError, match=f"expected float64 within its {world.size + 2} elements$"):
                access(array, 0, offset)
        with pytest.raises(ValueError, match="with gaps"):
            access(np.ones(4)[::2], 0)
    window.free()


LONG = 200_000  # elements: beyond every eager limit, so that each step needs both partners


def exchange(world):
    right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size
    sending = world.start_send(np.ones(3), right)
    world.recv(np.empty(3), left)
    sending.wait()


BETWEEN = {
    "barrier": lambda world: world.barrier(),
    "messages": exchange,
    LIBRARY: lambda world: world.allreduce(np.ones(3), algorithm=LIBRARY),
    "split": lambda world: world.split(0).close(),
}


@pytest.mark.thorough
@pytest.mark.parametrize("between", [name for name in BETWEEN if name != LIBRARY] + [THE_LIBRARY])
def test_a_work_moves_on_while_its_rank_waits_in_another_call(world, between):
    """Rank 0 makes the other call first and waits then; the others wait first: MPI's own Iallreduce allows it."""
    work = world.start_allreduce(np.ones(LONG), algorithm="ring")
    if world.rank != 0:
        work.wait()
    BETWEEN[between](world)
    assert (work.wait() == world.size).all()


def test_close_waits_for_what_is_under_way(world):
    world = world.split(0)
    work = world.start_allreduce(data := np.ones(LONG), algorithm="ring")
    if world.rank != 0:
        work.wait()
    size = world.size
    world.close()
    assert (data == size).all()
    with pytest.raises(ValueError, match=r"this world is closed: expected calls before close\(\) only"):
        world.allreduce(np.ones(3))
    with pytest.raises(ValueError, match="this world is closed"):
        world.barrier()


def test_closing_a_world_frees_its_plans(world):
    world = world.split(0)
    plan = world.plan("allreduce", np.ones(3))
    world.close()
    with pytest.raises(ValueError, match="this plan of allreduce was freed and cannot run again"):
        plan.run()
    plan.free()


def test_an_operation_that_raises_harms_no_other_call(world):
    def broken(left, right):
        raise ArithmeticError("no such sum")

    if world.size > 1:
        with pytest.raises(ArithmeticError, match="no such sum"):
            world.reduce_scatter(np.ones(2 * world.size), broken, algorithm="direct")
        assert (world.allreduce(np.ones(3)) == world.size).all()


@pytest.mark.thorough
def test_numbers_that_all_draw_from_one_counter(world):
    """Each is drawn once, and a rank's own ascend."""
    window = world.window(2, "int64")
    own = np.array([window.fetch_add(1, 0, 1) for _ in range(50)])
    assert (np.diff(own) > 0).all()
    every = np.zeros((world.size, 50), np.int64)
    every[world.rank] = own
    assert sorted(world.allgather(every).ravel().tolist()) == list(range(50 * world.size))
    window.free()


def test_an_addition_gives_what_was_there_before(world):
    window = world.window(1, "float64")
    assert window.fetch_add(2.5, world.rank) == 0
    assert (window.fetch_add(-1, world.rank), window.local[0]) == (2.5, 1.5)
    window.free()


def test_an_addition_that_cannot_be(world):
    for dtype, number, text in (("bool", 1, "fetch_add of bool"), ("int64", 1.5, "fetch_add of 1.5 to int64")):
        window = world.window(1, dtype)
        with pytest.raises(TypeError, match=text):
            window.fetch_add(number, 0)
        window.free()


def test_what_was_started_moves_on_while_a_rank_waits_for_a_window(world):
    """Rank 0 waits for a number that the last one writes after the sum, which needs rank 0."""
    window, data = world.window(1, "int64"), np.ones(1 << 14)
    work = world.start_allreduce(data, algorithm="ring")
    if world.rank == 0:
        found = np.zeros(1, np.int64)

        def written():
            window.get(found, 0)
            window.flush(0)
            return found[0] == 1

        if world.size > 1:
            world.until(written)
    assert work.wait()[0] == world.size
    if world.rank == world.size - 1:
        window.fetch_add(1, 0)
    world.barrier()
    window.free()


LARGE = 20_000
"""So many float32 travel in place."""


def many_arrays(rank):
    """Return arrays of all sorts in nested containers, and as a list. Odd ranks order and store them differently."""
    draw = partial(np.random.default_rng(rank).integers, 0, 100)
    order = "F" if rank % 2 else "C"
    arrays = [
        draw((3, 4)).astype("f4", order), draw(5).astype("f8"), np.array(draw(), "f4"), np.zeros((0, 3), "f4"),
        draw(14).astype("f4")[::2], draw(LARGE).astype("f4"), draw((LARGE // 4, 4)).astype("f4", order),
        draw(2).astype("c8"),
    ]  # fmt: skip
    items = [("a", arrays[0]), ("b", [arrays[1], (arrays[2], {})]), ("c", dict(enumerate(arrays[3:])))]
    return dict(items[::-1] if rank % 2 else items), arrays


@pytest.mark.parametrize("algorithm", ["auto", "ring", "tree"])
def test_all_arrays_of_a_container_are_summed_in_place(world, algorithm):
    container, arrays = many_arrays(world.rank)
    assert world.allreduce(container, algorithm=algorithm) is container
    for array, *of_ranks in zip(arrays, *(many_arrays(rank)[1] for rank in range(world.size)), strict=True):
        assert np.array_equal(array, sum(of_ranks))


def test_a_container_is_broadcast(world):
    container, arrays = many_arrays(world.rank)
    assert world.bcast(buffer=container, root=world.size - 1) is container
    assert all(map(np.array_equal, arrays, many_arrays(world.size - 1)[1]))


def test_a_container_gossips_as_each_of_its_arrays(world):
    container, arrays = many_arrays(world.rank)
    del container["c"][4]  # gossip takes real numbers
    expected = [world.gossip(array.copy(), 1) for array in arrays[:-1]]
    assert world.gossip(container, 1) is container
    assert all(map(np.array_equal, arrays, expected))


def test_small_arrays_travel_in_one_call_for_each_type(world):
    arrays = [np.full(3, world.rank, dtype) for dtype in ("f4", "i8", ml_dtypes.bfloat16) * 30] + [np.ones(LARGE, "f4")]
    heard = []
    end = world.observe(lambda event: heard.append((event.operation.dtype, event.operation.count)))
    world.allreduce(tuple(arrays), "max")
    assert world.allreduce([]) == [] and world.bcast({"empty": ()}) == {"empty": ()}
    end()
    assert sorted(heard) == [("bfloat16", 90), ("float32", 90), ("float32", LARGE), ("int64", 90)]
    assert all((array == world.size - 1).all() for array in arrays[:-1])


@pytest.mark.parametrize("count", [6, 2 * LARGE])
def test_arrays_that_share_memory_are_summed_once(world, count):
    """As tied weights do. On rank 1 they share none."""
    whole = np.ones(count, "f4")
    arrays = [whole, whole, whole[count // 2 :], whole.reshape(2, -1).T, whole[:1]]
    if world.rank == 1:
        arrays = [array.copy() for array in arrays]
    assert all((array == world.size).all() for array in world.allreduce(arrays))
