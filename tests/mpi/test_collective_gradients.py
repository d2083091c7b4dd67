"""The gradients of collectives on real ranks."""

import ml_dtypes
import numpy as np
import pytest
from collective_gradients import CASES, LENGTHS, check

import mpitrain
from mpitrain import UsageError, parallel
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.ops import emulated

pytestmark = pytest.mark.mpi


@pytest.fixture(autouse=True)
def few_ranks(world):
    if world.size > len(LENGTHS):
        pytest.skip(f"the cases have shapes for {len(LENGTHS)} ranks")


@pytest.mark.thorough(except_for=["shared-gossip push"])
@pytest.mark.parametrize("name", CASES)
def test_gradients_equal_those_of_one_rank(one_engine, name):
    check(one_engine, CASES[name])


@pytest.mark.parametrize("name", [name for name in CASES if " " not in name and name != "gossip"])
def test_the_mpi_library_runs_both_directions(world, name):
    check(world, CASES[name].using("library"))


@pytest.mark.thorough
@pytest.mark.parametrize("name", [name for name in CASES if " " not in name])
def test_complex_numbers_and_half_types(world, name):
    check(world, CASES[name], np.complex128)
    check(world, CASES[name], ml_dtypes.bfloat16, tolerance=0.3)


@pytest.mark.thorough
@pytest.mark.parametrize("transport", ["staged", "nccl"])
def test_arrays_of_a_device(world, transport):
    with reach_devices(world, find("emulated"), transport) as reaching:
        for case in CASES.values():
            check(reaching, case, xp=emulated)


def test_ranks_whose_shapes_differ_get_an_error_and_can_go_on(world):
    if world.size > 1:
        with pytest.raises(UsageError, match=r"rank 0: allreduce of float64 \(3, 2\)"):
            parallel.allreduce(world, np.ones((2, 3) if world.rank else (3, 2)))
    assert parallel.allreduce(world, 1.0) == world.size


def test_the_call_in_place_names_the_function_that_has_a_gradient(world):
    world.allreduce(np.ones(3))  # so that the cache of calls knows this shape
    with pytest.raises(UsageError, match=r"test_collective_gradients.py:\d+: .* mpitrain.parallel.allreduce\(world, x"):
        mpitrain.grad(lambda x: world.allreduce(x).sum())(np.ones(3))
