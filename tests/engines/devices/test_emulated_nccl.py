"""NCCL's stand-in refuses what NCCL would hang in, or what would compute nonsense."""

import gc

import pytest

import mpitrain.ops.emulated as xp
from mpitrain.engines.solo import SoloWorld
from mpitrain.ops.emulated.nccl import Nccl, NcclError
from mpitrain.ops.emulated.ndarray import bytes_at


@pytest.fixture
def nccl():
    return Nccl(SoloWorld(), bytes_at)


@pytest.fixture
def comm(nccl):
    return nccl.NcclCommunicator(1, nccl.get_unique_id(), 0)


REFUSED = [
    (
        lambda nccl, comm: comm.send(xp.zeros(2).data.ptr, 2, nccl.NCCL_FLOAT64, 0, 0),
        "a message outside of a group: it would wait for a peer that may be waiting for us",
    ),
    (lambda nccl, comm: nccl.groupEnd(), "groupEnd without groupStart"),
    (
        lambda nccl, comm: comm.allReduce(64, 64, 2, nccl.NCCL_FLOAT64, nccl.NCCL_SUM, 0),
        "2 x float64 at 0x40: 16 bytes at 0x40 are not in the device's memory",
    ),
    (lambda nccl, comm: comm.broadcast(0, 0, 1, 99, 0, 0), "type 99: invalid argument"),
    (lambda nccl, comm: [comm.destroy(), comm.destroy()], "a communicator that was destroyed: invalid argument"),
    (
        lambda nccl, comm: nccl.NcclCommunicator(2, nccl.get_unique_id(), 0),
        "rank 0 of 2, an id of 128 bytes: invalid argument",
    ),
]


@pytest.mark.parametrize(("call", "text"), REFUSED)
def test_what_is_refused(nccl, comm, call, text):
    with pytest.raises(NcclError) as refused:
        call(nccl, comm)
    assert str(refused.value) == text


def test_beyond_the_end_of_an_array(nccl, comm):
    array = xp.zeros(4)
    with pytest.raises(NcclError, match="are not in the device's memory"):
        comm.allReduce(array.data.ptr, array.data.ptr, 5, nccl.NCCL_FLOAT64, nccl.NCCL_SUM, 0)


def test_memory_is_found_while_the_garbage_collector_frees_other_arrays():
    """The collector runs at each of the search's first allocations in turn."""
    kept, before = [xp.ones(1) for _ in range(50)], gc.get_threshold()
    address = kept[0].data.ptr
    try:
        for allocations in range(12):
            gc.set_threshold(10**6)
            gc.collect(0)
            cycle = [xp.ones(1)]
            cycle.append(cycle)
            del cycle
            gc.set_threshold(gc.get_count()[0] + allocations or 1)
            assert bytes_at(address, 8).view(float)[0] == 1
    finally:
        gc.set_threshold(*before)
