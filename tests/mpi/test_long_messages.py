"""A message that is longer than its buffer is an error. Blocking and short receives write nothing behind it."""

import numpy as np
import pytest

import mpitrain

pytestmark = [pytest.mark.mpi, pytest.mark.gate]

SHORT = 4000
"""Bytes up to which a nonblocking receive is guarded."""

LENGTHS = ((0, 1), (0, 9000), (1, 2), (8, 9000), (4000, 4001), (4001, 4002), (9000, 9001), (9000, 300_000))
"""Of a buffer and of its message: short and long for the MPI library."""


def around(ranks, shift):
    return (ranks.rank + shift) % ranks.size, (ranks.rank - shift) % ranks.size


@pytest.mark.parametrize("shift", [0, 1])
@pytest.mark.parametrize("when", ["posted first", "arrived first", "blocking"])
def test_in_a_world(world, mpi, when, shift):
    to, source = around(world, shift)
    for room, length in LENGTHS:
        memory, data = np.zeros(length + 1, np.uint8), np.ones(length, np.uint8)
        receiving = world.start_recv(memory[:room], source) if when == "posted first" else None
        sending = world.start_send(data, to)
        if when == "arrived first":
            world.until(lambda: world.probe(source, 0) is not None)
            receiving = world.start_recv(memory[:room], source)
        with pytest.raises(mpi.Exception) as raised:
            world.recv(memory[:room], source) if receiving is None else receiving.wait()
        assert raised.value.Get_error_class() == mpi.ERR_TRUNCATE
        if when == "blocking" or room <= SHORT:
            assert not memory[room:].any()
        sending.wait()
        world.barrier()


def test_messages_that_fit_arrive_in_their_order(world):
    """In whichever order the receives are waited for, and whenever their messages come."""
    rng, (to, source) = np.random.default_rng(0), around(world, 1)
    for _ in range(20):
        lengths = rng.choice([0, 5, 4001, 70_000], 4)
        buffers = [np.zeros(length + rng.choice([0, 5000]), np.uint8) for length in lengths]
        receives, sends = [], []
        for sending in rng.permutation([True, False] * 4):
            if sending:
                sends.append(world.start_send(np.full(lengths[len(sends)], len(sends) + 1, np.uint8), to))
            else:
                receives.append(world.start_recv(buffers[len(receives)], source, [0, None][rng.integers(2)]))
        for at in rng.permutation(4):
            assert receives[at].wait().sum() == lengths[at] * (at + 1)
            assert receives[at].envelope == (source, 0, lengths[at])
        for work in sends:
            work.wait()


def test_a_long_message_that_comes_during_the_wait(world):
    if world.rank == 1:
        world.sleep(0.02)
        world.send(np.arange(9000), 0, 3)
    elif world.rank == 0 and world.size > 1:
        assert world.recv(np.zeros(9001, int), None, None).tolist() == [*range(9000), 0]


def started(request):
    request.Start()
    try:
        request.Wait()
    finally:
        request.free()


@pytest.mark.parametrize("name", ["Recv", "Irecv", "Recv_init", "Sendrecv", "Sendrecv_replace"])
def test_in_a_communicator(mpi, name):
    comm = mpitrain.Communicator(mpi.COMM_WORLD.Dup())
    to, source = around(comm, 1)
    receive = {
        "Recv": lambda spec: comm.Recv(spec, source),
        "Irecv": lambda spec: comm.Irecv(buf=spec, source=source).Wait(),
        "Recv_init": lambda spec: started(comm.Recv_init(spec, source)),
        "Sendrecv": lambda spec: comm.Sendrecv(None, mpi.PROC_NULL, 0, spec, source),
        "Sendrecv_replace": lambda spec: comm.Sendrecv_replace(spec, mpi.PROC_NULL, 0, source),
    }[name]
    pair = mpi.DOUBLE.Create_contiguous(2).Commit()
    for room, length in ((2, 2), (9000, 9000), (9000, 50), (2, 9000), (9000, 9002), (0, 9000)):
        if room == 0 and name == "Sendrecv_replace":
            continue
        memory = np.zeros(9010)
        part = memory[1 : 1 + room]
        for spec in (part, memoryview(part), [part, "d"], [part, room // 2, pair], [memory, (room, 1), mpi.DOUBLE]):
            memory[:] = 0
            sending = comm.Isend(np.ones(length), to)
            if length <= room:
                receive(spec)
                assert part.sum() == length
            else:
                with pytest.raises(mpi.Exception) as raised:
                    receive(spec)
                assert raised.value.Get_error_class() == mpi.ERR_TRUNCATE
            if name not in ("Irecv", "Recv_init") or part.nbytes <= SHORT or length <= room:
                assert memory.sum() == part.sum()
            sending.Wait()
    pair.Free()
    comm.Free()


def test_long_exchanges_give_what_the_library_gives(mpi):
    plain = mpi.COMM_WORLD.Dup()
    comm = mpitrain.Communicator(plain)
    every_other = mpi.DOUBLE.Create_vector(3000, 1, 2).Commit()

    def exchanged(comm, to, source):
        own, other, status = np.arange(6000.0) + comm.rank, np.zeros(7000), mpi.Status()
        comm.Sendrecv(own, to, 3, other, source, status=status)
        first = status.source, status.tag, status.count
        comm.Sendrecv_replace([own, 1, every_other], to, 4, source, recvtag=4, status=status)
        with pytest.raises(mpi.Exception) as raised:
            comm.Sendrecv(own, to, 5, other, comm.size)
        return own.tolist(), other.tolist(), first, status.tag, status.count, raised.value.Get_error_class()

    for ends in (around(comm, 1), around(comm, 0), (mpi.PROC_NULL, mpi.PROC_NULL)):
        assert exchanged(comm, *ends) == exchanged(plain, *ends)
    every_other.Free()
    comm.Free()


def test_long_messages_that_fit_reach_the_library_as_they_are(world, mpi, monkeypatch):
    """With a bounded datatype they would wait for a sender that computes."""
    monkeypatch.setattr("mpitrain.engines.mpi.messages._within", None)
    monkeypatch.setattr("mpitrain.engines.communicator.receives.Bounds.of", None)
    comm = mpitrain.Communicator(mpi.COMM_WORLD.Dup())
    to, source = around(comm, 1)
    data, room = np.ones(SHORT + 1, np.uint8), np.zeros(SHORT + 1, np.uint8)
    spec = [room, mpi.UNSIGNED_CHAR]
    sends = [comm.Isend(data, to) for _ in range(4)]
    comm.Recv(spec, source)
    comm.Irecv(spec, source).Wait()
    started(comm.Recv_init(spec, source))
    comm.Sendrecv(None, mpi.PROC_NULL, 0, spec, source)
    mpi.Request.Waitall(sends)
    comm.Free()
    works = [world.start_recv(room, source), world.start_send(data, to), world.start_send(data, to)]
    assert world.recv(np.zeros_like(room), source).all()
    for work in works:
        work.wait()
