"""Split arrays on real ranks, on the host and on the emulated device, give what one rank gives."""

import ml_dtypes
import pytest
from split_cases import EXCHANGING, compare, is_real
from tape_cases import CASES

from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.ops import emulated

pytestmark = pytest.mark.mpi


@pytest.fixture(autouse=True)
def few_ranks(world):
    if world.size > 3:
        pytest.skip("virtual ranks test more slabs")


def test_arrays_of_the_host(world):
    assert compare(world, EXCHANGING)[0] == {}


@pytest.mark.thorough
@pytest.mark.parametrize("transport", ["staged", pytest.param("nccl", marks=pytest.mark.thorough)])
def test_arrays_of_a_device(world, transport):
    with reach_devices(world, find("emulated"), transport) as reaching:
        assert compare(reaching, EXCHANGING, place=emulated.asarray)[0] == {}


@pytest.mark.thorough
@pytest.mark.parametrize("part", range(8))
def test_every_case_of_the_tape_on_a_device(world, part):
    with reach_devices(world, find("emulated"), "staged") as reaching:
        compare(reaching, CASES[part::8], place=emulated.asarray)


@pytest.mark.thorough
def test_bfloat16_on_a_device(world):
    with reach_devices(world, find("emulated"), "staged") as reaching:
        real = filter(is_real, EXCHANGING)
        compare(reaching, real, place=emulated.asarray, dtype=ml_dtypes.bfloat16, tolerance=0.2)
