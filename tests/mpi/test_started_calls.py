"""Messages, gossip and started calls in compiled code: they have the results and errors of their definitions."""

import ctypes
import gc
import sys
import time
import weakref

import numpy as np
import pytest
from mpi4py import MPI

import mpitrain
from mpitrain import CollectiveMismatch
from mpitrain.base import native
from mpitrain.engines.mpi.transport import as_argument, function_addresses
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.watch.recorder import RECORDER, STARTED, WORDS

LIBRARY = MPI.COMM_WORLD
RANK, SIZE = LIBRARY.rank, LIBRARY.size
LEFT, RIGHT = (RANK - 1) % SIZE, (RANK + 1) % SIZE
LARGE = 70_001
"""Numbers of an Iallreduce that is ours on one node."""

pytestmark = [pytest.mark.mpi, pytest.mark.gate]
compiled = pytest.mark.skipif(native.kernel_path().kernels is None, reason="takes the compiled extension")
several = pytest.mark.skipif(SIZE == 1, reason="takes more than one rank")


@pytest.fixture(scope="module")
def unchecked():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MPITRAIN_CHECK", "0")
        yield


@pytest.fixture(scope="module", params=["auto", "mpi"])
def world(unchecked, request):
    with MPIWorld(LIBRARY, engine=request.param) as made:
        yield made


@pytest.fixture(scope="module", params=["auto", "mpi"])
def comm(unchecked, request):
    made = mpitrain.Communicator(LIBRARY, engine=request.param)
    yield made
    made.free()


def numbers(count, seed=0):
    return np.random.default_rng([seed, RANK]).standard_normal(count, np.float32)


def in_turn(start, first):
    """Return `start()`, which rank `first` has returned from before any other calls it."""
    started = start() if first == RANK else None
    LIBRARY.Barrier()
    return started if first == RANK else start()


@compiled
def test_a_message_is_posted_without_python_and_recorded(world):
    data, room, seen = np.full(5, RANK), np.zeros(6, int), []
    for _ in range(2):
        seen.clear()
        sys.setprofile(lambda frame, event, _: event == "call" and seen.append(frame.f_code.co_name))
        works = world.start_recv(room, tag=None), world.start_send(data, tag=3, peer=RIGHT)
        sys.setprofile(None)
        entry = RECORDER.words[RECORDER.cursor[2] :][:WORDS]
        assert works[0].wait() is room and works[1].wait() is None
    assert not seen
    assert room.tolist() == [LEFT] * 5 + [0]
    assert (works[0].envelope, works[1].envelope) == ((LEFT, 3, 40), None)
    assert entry[0] & STARTED and entry[2] == 40 and entry[4] >= entry[3] > 0


def test_wrong_messages_are_refused(world):
    fixed = np.zeros(3)
    fixed.flags.writeable = False
    for call, error, words in (
        (lambda: world.start_send(np.zeros(3), SIZE), ValueError, "expected a rank below"),
        (lambda: world.start_recv(np.zeros(3), -1), ValueError, "expected a rank below"),
        (lambda: world.recv(np.zeros(3), 0, -1), ValueError, "tag -1"),
        (lambda: world.recv(fixed, 0), ValueError, "read-only"),
        (lambda: world.start_send(np.zeros(6)[::2], 0), ValueError, "with gaps"),
        (lambda: world.start_send(np.zeros(17, "u1")[1:].view("f8"), 0), ValueError, "not aligned"),
        (lambda: world.start_recv(np.zeros(3, object), 0), TypeError, "Python objects"),
        (lambda: world.start_send(np.zeros(3)), TypeError, "peer"),
        (lambda: world.start_send(np.zeros(3), 0, peer=0), TypeError, "multiple values"),
        (lambda: world.start_send(np.zeros(3), 0, 1 << 40), OverflowError, "too large"),
    ):
        with pytest.raises(error, match=words):
            call()


def test_the_buffer_of_a_dropped_message_is_kept_until_it_ends(world):
    room = np.zeros(3)
    kept = weakref.ref(room)
    world.start_recv(room, LEFT, 9)
    del room
    gc.collect()
    assert kept() is not None
    LIBRARY.Barrier()
    for tag in (9, 10, 10):
        sending = world.start_send(np.ones(3), RIGHT, tag)
        if tag == 10:
            world.recv(np.zeros(3), LEFT, tag)
        sending.wait()
    assert kept() is None


@pytest.mark.parametrize("count", [3, LARGE])
def test_a_started_call_ends_whoever_is_late(world, count):
    data = np.zeros(count, np.float32)
    plan = world.plan("allreduce", data)
    for turn, first in enumerate([0, None, SIZE - 1, None, 0]):
        for start in (lambda: world.start_allreduce(data), plan.start):
            data[:] = RANK + turn
            work = start() if first is None else in_turn(start, first)
            assert np.shares_memory(work.wait(), data) and work.test()
            assert (data == sum(range(SIZE)) + turn * SIZE).all()
            assert work.event.operation.count == count and work.event.begun <= work.event.ended <= world.now()
    plan.free()
    with pytest.raises(ValueError, match="was freed"):
        plan.start()


@several
def test_a_gossip_follows_a_graph_that_changes_in_place(world):
    matrix = np.empty((SIZE, SIZE))
    rows = matrix.tolist()
    for share in (0.5, 0.25, 0.5, 0.25):
        matrix[:] = (1 - share) * np.eye(SIZE) + share * np.roll(np.eye(SIZE), 1, axis=1)
        for row, new in zip(rows, matrix.tolist(), strict=True):
            row[:] = new
        for graph in (matrix, rows):
            for number in (None, 0, 7):
                found = world.gossip(np.full(3, float(RANK)), number, algorithm=graph)
                np.testing.assert_allclose(found, (matrix @ np.arange(SIZE))[RANK])


def test_each_round_of_a_gossip_has_its_own_neighbour(world):
    period = max(1, (SIZE - 1).bit_length())
    for number in (*range(2 * period), -1, np.uint8(200)):
        found = world.gossip(np.full(3, float(RANK)), number)
        assert (found == (RANK + (RANK - 2 ** (int(number) % period)) % SIZE) / 2).all()


def wait_each(requests):
    for request in requests:
        request.Wait()


def poll_each(requests):
    while not all([request.Test() for request in requests]):
        pass


def wait_for_any(requests):
    assert sorted(MPI.Request.Waitany(requests) for _ in requests) == list(range(len(requests)))


@several
@pytest.mark.parametrize("finish", [wait_each, poll_each, wait_for_any, MPI.Request.Waitall])
def test_a_large_iallreduce_has_the_bits_of_allreduce(comm, finish):
    for seed, first in enumerate([None, 0, SIZE - 1, None]):
        given, wanted, found = numbers(LARGE, seed), *np.zeros((2, LARGE), np.float32)
        comm.Allreduce(given, wanted)
        in_place, small, arrived = given.copy(), np.full(2, RANK), np.zeros(1)

        def start(given=given, found=found, in_place=in_place, small=small, arrived=arrived):
            return [
                comm.Iallreduce(given, found), comm.Ibcast(small), comm.Irecv(arrived, LEFT),
                comm.Iallreduce(MPI.IN_PLACE, in_place), comm.Isend(np.ones(1), RIGHT),
            ]  # fmt: skip

        requests = start() if first is None else in_turn(start, first)
        assert isinstance(requests[0], MPI.Grequest)
        finish(requests[::-1])
        assert found.tobytes() == in_place.tobytes() == wanted.tobytes()
        assert not small.any() and arrived[0] == 1


@several
@pytest.mark.parametrize("holds_gil", [False, pytest.param(True, marks=compiled)])
def test_a_rank_that_blocks_in_the_library_holds_nobody_up(comm, holds_gil):
    """Rank 0 is in a barrier that the others enter once their sums are done. Compiled libraries often keep the GIL."""
    kind = ctypes.PYFUNCTYPE if holds_gil else ctypes.CFUNCTYPE
    barrier = kind(ctypes.c_int, ctypes.c_ssize_t)(*function_addresses(("MPI_Barrier",)))
    for array in (np.empty(2 * LARGE, np.float32), comm.empty(2 * LARGE)) * 2:
        array[:] = 1
        requests = in_turn(lambda array=array: [comm.Iallreduce(MPI.IN_PLACE, half) for half in np.split(array, 2)], 0)
        if RANK:
            wait_each(requests)
        barrier(as_argument(LIBRARY))
        MPI.Request.Waitall(requests)
        assert (array == SIZE).all()


@several
@pytest.mark.parametrize("other", [LARGE + 1, 3])
def test_iallreduces_that_differ_raise(unchecked, other):
    comm = mpitrain.Communicator(LIBRARY)
    for count in (LARGE, other) * 2:
        comm.Iallreduce(MPI.IN_PLACE, np.ones(count)).Wait()
    with pytest.raises(CollectiveMismatch):
        in_turn(lambda: comm.Iallreduce(MPI.IN_PLACE, np.ones(other if RANK else LARGE)), 0).Wait()
    comm.Iallreduce(MPI.IN_PLACE, data := np.ones(LARGE)).Wait()
    assert (data == SIZE).all()
    comm.free()


@several
@pytest.mark.parametrize("least", [1000, 200_000])
def test_the_driver_takes_over_an_alltoall_whose_counts_change(unchecked, monkeypatch, least):
    """A late rank finds all others there, so it is within its table when it leaves the call to the thread."""
    monkeypatch.setenv("MPITRAIN_PROGRESS", "thread")
    random, ranks = np.random.default_rng(0), np.arange(SIZE)
    with MPIWorld(LIBRARY) as world:
        for number in range(30):
            counts = random.integers(least, least + least // 20, (SIZE, SIZE))
            own = np.repeat(ranks + 10.0 * RANK + number, counts[RANK])
            time.sleep(0.001 * (number % SIZE == RANK))
            work = world.start_alltoall(own, None, counts[RANK].tolist(), counts[:, RANK].tolist())
            time.sleep(0.002)
            np.testing.assert_array_equal(work.wait(), np.repeat(RANK + 10.0 * ranks + number, counts[:, RANK]))
