"""The tests of the emulated device, repeated on the real CuPy, over the mock of CUDA."""

import re

import pytest
from emulated_tests import OF_KERNELS, OF_ONE_PROCESS, pytest_on_cupy
from kernel_families import families, family_of

pytestmark = pytest.mark.cuda


@pytest.fixture
def passes(python):
    """Runs pytest over the mock, on files or folders of tests/ and with more options; gives its output."""

    def run(paths, *options, ranks=0, **environment):
        code, out, errors = python(ranks, "-m", "mock_cuda", *pytest_on_cupy(paths, *options), **environment)
        assert code == 0, out[-6000:] + errors[-3000:]
        return out

    return run


def test_the_mock_itself(passes):
    passes("real_cupy/of_the_mock.py")


def test_every_kernel(passes):
    out = passes(" ".join(OF_KERNELS))
    launched = re.search(r"^launched: (.*)", out, re.MULTILINE)[1].split()
    assert families() and set(families()) - set(map(family_of, launched)) == set()


@pytest.mark.parametrize(("paths", "chosen"), OF_ONE_PROCESS)
def test_one_process(passes, paths, chosen):
    passes(paths, "-k", chosen)


def test_packed_samples_on_two_ranks(passes):
    passes("mpi/test_device_training.py", "--with-mpi", "-k", "packed_samples", ranks=2)


def test_collectives_by_every_transport(passes):
    passes("mpi/test_device.py mpi/test_collective_gradients.py", "--with-mpi", ranks=3, MOCK_CUDA="aware=1")
