"""Data on the ranks' devices, by each transport, against NumPy; the devices are emulated."""

import gc
import weakref
from contextlib import suppress

import ml_dtypes
import numpy as np
import pytest
from cases import assert_same, check_calls, check_counts

import mpitrain.ops.emulated as xp
from mpitrain.collectives.algorithm import KINDS
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY
from mpitrain.device import find
from mpitrain.errors import UsageError

pytestmark = pytest.mark.mpi

TRANSPORTS = ("nccl", "staged", "cuda_aware")
OF_NCCL = ("allreduce", "reduce_scatter", "allgather", "bcast", "reduce")
COLLECTIVES = [collective for collective in KINDS if collective not in ("barrier", "gossip")]


@pytest.fixture(scope="module")
def worlds(world):
    """By transport; unchecked, which takes half the time. On a real GPU, MPI may lack `cuda_aware`."""
    from mpitrain.engines.devices import pinned
    from mpitrain.engines.devices.transport import reach_devices

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MPITRAIN_CHECK", "0")
        patch.setattr(pinned, "PIECE", 1000)  # bytes: 1003 numbers go in several
        made = {}
        for name in TRANSPORTS:
            with suppress(UsageError):
                made[name] = reach_devices(world, find("emulated"), name)
        yield made
        for each in made.values():
            each.close()


def on_device(data):
    return None if data is None else xp.asarray(data)


@pytest.mark.thorough
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_all_algorithms_over_nccl(worlds, collective):
    own = [LIBRARY] if collective in OF_NCCL else []
    for algorithm in (*CATALOGUE[collective], "auto", *own):
        for count in (0, 1, worlds["nccl"].size - 1, worlds["nccl"].size + 1, 1003):
            check_calls(worlds["nccl"], collective, algorithm, count, on_device)


@pytest.mark.thorough(except_for=["bcast-cuda_aware", "alltoall-staged"])
@pytest.mark.parametrize("transport", ["staged", "cuda_aware"])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_other_transports(worlds, transport, collective):
    own = [LIBRARY] if transport == "staged" and collective in OF_NCCL else []
    ring = ["ring"] if "ring" in CATALOGUE[collective] else []
    for algorithm in ("auto", *ring, *own):
        for count in (0, worlds[transport].size + 1, 1003):
            check_calls(worlds[transport], collective, algorithm, count, on_device)


@pytest.mark.thorough
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_types_and_operations(worlds, transport):
    """Numbers so small that no order of combining them rounds, but for the mean, which rounds once."""
    world = worlds[transport]
    operations = {"sum": np.sum, "prod": np.prod, "min": np.min, "max": np.max, "mean": np.mean}
    for kind in map(np.dtype, ("float64", "float32", "float16", ml_dtypes.bfloat16, "int32", "int64")):
        data = np.random.default_rng(world.size).integers(1, 3, (world.size, 11)).astype(kind)
        for op, function in operations.items():
            if op not in ("sum", "prod") and kind.name not in ("float32", "bfloat16"):
                continue
            for algorithm in ("ring", *([LIBRARY] if transport == "nccl" else [])):
                got = world.allreduce(on_device(data[world.rank]), op, algorithm=algorithm)
                assert_same(got.get(), function(data.astype(np.float64), axis=0).astype(kind))


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.thorough(except_for=["nccl"])
def test_a_maximum_and_a_minimum_keep_a_nan(worlds, transport):
    """Each rank has NaN at another place."""
    world = worlds[transport]
    for kind in map(np.dtype, ("float32", ml_dtypes.bfloat16)):
        own = np.where(np.arange(2 * world.size) == 2 * world.rank, np.nan, 1).astype(kind)
        for op in ("max", "min"):
            for call in (world.allreduce, world.reduce, world.reduce_scatter):
                with np.errstate(invalid="ignore"):
                    got = call(on_device(own), op)
                assert got is None or np.isnan(got.get().astype(float)).tolist() == [True, False] * (got.size // 2)
    if transport == "nccl" and world.size > 1:
        assert (world.allreduce(on_device(own.astype(float)), "max", algorithm=LIBRARY).get() == 1).all()


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_what_is_only_moved_may_be_of_any_type(worlds, transport):
    world = worlds[transport]
    for dtype in ("complex64", "int8", "bool"):
        data = np.array([1, 0, 1, 1, 0]).astype(dtype)
        buffer = on_device(data if world.rank == 0 else np.zeros_like(data))
        assert_same(world.bcast(buffer, algorithm="binomial_tree").get(), data)


def test_the_host_waits_for_nothing(worlds):
    """From the start to the wait, whatever the algorithm: no number comes to the host in between."""
    world = worlds["nccl"]
    for algorithm in ("auto", "ring", "double_tree", "direct"):
        plan = world.plan("allreduce", xp.ones(1003), algorithm=algorithm)
        before = xp.synchronisations()
        result = plan.start().wait()
        assert xp.synchronisations() == before
        assert (result.get() == world.size).all()
        plan.free()


def test_any_operation_on_the_host_and_kernels_on_devices(worlds):
    def last(left, right):
        return right

    for algorithm in ("auto", "linear"):
        got = worlds["staged"].allreduce(xp.full(3, float(worlds["staged"].rank)), last, algorithm=algorithm)
        assert got.tolist() == [worlds["staged"].size - 1] * 3
    if worlds["nccl"].size > 1:
        known = "sum, prod, min, max, mean"
        with pytest.raises(TypeError, match=f"^op 'last' on a device: expected one of {known}, which are kernels$"):
            worlds["nccl"].allreduce(xp.ones(3), last)
        with pytest.raises(TypeError, match=r"^reduce on a device: expected one of float64, .*int64; found int8$"):
            worlds["nccl"].allreduce(xp.ones(3, "int8"), algorithm="ring")


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_gossip_is_a_mean(worlds, transport):
    world = worlds[transport]
    if world.size & (world.size - 1):
        pytest.skip("one step a bit of the rank: powers of two")
    buffer = on_device(np.full(5, float(world.rank)))
    world.plan("gossip", buffer, algorithm="one_peer_exponential").run()
    assert_same(buffer.get(), np.full(5, (world.size - 1) / 2))


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_given_counts(worlds, transport, algorithm):
    check_counts(worlds[transport], algorithm, on_device)


@pytest.mark.thorough(except_for=["staged"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_works_may_be_awaited_in_any_order(worlds, transport):
    """Rank r waits for work r first, while its host calls something too."""
    world = worlds[transport]
    plans = [world.plan("allreduce", on_device(np.full(1003, 10.0**i)), algorithm="ring") for i in range(4)]
    works = [plan.start() for plan in plans]
    world.move_on()
    assert world.allreduce(np.full(3, 1.0)).tolist() == [world.size] * 3
    for i in range(4):
        turn = (i + world.rank) % 4
        assert (works[turn].wait().get() == world.size * 10.0**turn).all()
    for plan in plans:
        plan.free()


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_records_tell_when(worlds, transport):
    """Once all is done every event has its times, in order, and the observers have heard of it."""
    world, heard = worlds[transport], []
    world.devices.observe(heard.append)
    before = world.now()
    plan = world.plan("allreduce", world.empty(100, "float32"), algorithm="ring")
    works = []
    for _ in range(2):
        works.append(plan.start())
        works[-1].wait()
    world.settle()
    plan.free()
    times = [before, *(time for work in works for time in (work.event.begun, work.event.ended)), world.now()]
    assert times == sorted(times)
    assert [event for event in heard if event.operation.count == 100] == [work.event for work in works]


@pytest.mark.emulated_only
@pytest.mark.parametrize(("count", "kind", "received"), [(3, "FLOAT64", "24 of float64"), (2, "INT64", "16 of int64")])
def test_nccl_s_stand_in_looks_at_both_sides(world, count, kind, received):
    """Neighbours that mean different things by a message. After that error, a communicator is of no more use."""
    from mpitrain.engines.devices.transport import reach_devices
    from mpitrain.ops.emulated.nccl import NcclError

    if world.size == 1:
        pytest.skip("one rank means what it says")
    data, left, right = xp.zeros(8), (world.rank - 1) % world.size, (world.rank + 1) % world.size
    with reach_devices(world, find("emulated"), "nccl") as reaching:
        module, comm, _ = reaching.devices.nccl
        module.groupStart()
        comm.send(data.data.ptr, 2, module.NCCL_FLOAT64, right, 0)
        comm.recv(data.data.ptr, count, getattr(module, f"NCCL_{kind}"), left, 0)
        with pytest.raises(NcclError) as refused:
            module.groupEnd()
    assert str(refused.value) == f"rank {left} sends 16 bytes of float64, rank {world.rank} receives {received}"


def test_split(worlds):
    """Odd and even ranks apart, each in a world that reaches devices the same way."""
    for world in worlds.values():
        with world.split(world.rank % 2, -world.rank) as part:
            assert part.engine == world.engine
            mine = [rank for rank in range(world.size) if rank % 2 == world.rank % 2]
            assert part.allreduce(xp.full(2, float(world.rank)), algorithm="ring").tolist() == [sum(mine)] * 2


@pytest.mark.emulated_only
@pytest.mark.thorough(except_for=["cuda_aware"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_dropped_plan_frees_its_array_and_its_requests(worlds, transport):
    from mpi4py import MPI

    world, data = worlds[transport], on_device(np.ones(1003))
    plan, array = world.plan("allreduce", data, algorithm="ring"), weakref.ref(data)
    assert (plan.start().wait().get() == world.size).all()
    world.settle()
    # The library gives the number of a request that was freed to the next one.
    handles = {one.py2f() for one in gc.get_objects() if isinstance(one, MPI.Prequest) and one}
    del plan, data
    if world.size == 1:  # its work has ended before the plan knew of it
        gc.collect()
    assert array() is None
    if transport == "cuda_aware" and world.size > 1:
        later = [MPI.COMM_WORLD.Recv_init(np.ones(1), (world.rank + 1) % world.size) for _ in range(2000)]
        reused = handles & {one.py2f() for one in later}
        for one in later:
            one.Free()
        assert reused


@pytest.mark.thorough
def test_a_staged_world_closes_though_one_rank_has_dropped_a_plan(world, monkeypatch):
    from mpitrain.engines.devices.transport import reach_devices

    monkeypatch.setenv("MPITRAIN_CHECK", "1")
    staged = reach_devices(world, find("emulated"), "staged")
    plans = [staged.plan("allreduce", on_device(np.ones(5))) for _ in range(2)]
    if world.rank == 0:
        del plans[0]
    staged.close()
    with pytest.raises(ValueError, match="was freed"):
        plans[0].run()
