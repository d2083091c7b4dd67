"""The tests of the emulated device, repeated on the real CuPy; mock_cuda/plugin.py puts it in that place."""

import re
from pathlib import Path

import pytest
from kernel_families import families, family_of

pytestmark = pytest.mark.cuda

TESTS = Path(__file__).parents[1]
PYTEST = ("-m", "mock_cuda", "-m", "pytest", "-p", "mock_cuda.plugin")
UNUSED_PLUGINS = [f"-pno:{name}" for name in ("cacheprovider", "xdist")]


@pytest.fixture
def passes(python):
    """Runs pytest over the mock, on files or folders of tests/ and with more options; gives its output."""

    def run(paths, *options, ranks=0, **environment):
        arguments = (*(TESTS / path for path in paths.split()), "-q", "--tb=short", *UNUSED_PLUGINS, *options)
        code, out, errors = python(ranks, *PYTEST, *arguments, **environment)
        assert code == 0, out[-6000:] + errors[-3000:]
        return out

    return run


def test_the_mock_itself(passes):
    passes("real_cupy/of_the_mock.py")


def test_every_kernel(passes):
    not_for_gpus = (f"--ignore={TESTS / 'kernels' / name}" for name in ("native", "test_executor.py", "test_nvrtc.py"))
    out = passes("kernels optim/test_on_a_device.py ops/tape/test_device_indices.py", *not_for_gpus)
    launched = re.search(r"^launched: (.*)", out, re.MULTILINE)[1].split()
    assert families() and set(families()) - set(map(family_of, launched)) == set()


@pytest.mark.parametrize(
    ("paths", "chosen"),
    [
        ("ops/tape/test_rules.py", "emulated_device"),
        ("ops/tape/test_rules.py", "narrow and emulated"),
        ("ops/tape/test_grad.py ops/tape/test_no_lost_gradient.py ops/test_cublas.py", ""),
        ("nn/test_contract.py nn/test_activation_and_shape.py nn/test_everyday_layers.py", ""),
        ("nn/test_layer.py nn/test_loss.py nn/test_padding.py nn/test_gradient_check.py", ""),
        ("nn/test_blocks_on_device.py training/test_cuda_graph.py", ""),
        ("cli/test_use_on_devices.py", "not test_generate or llama or gpt2"),
        ("parallel/test_modules_as_layers.py", "emulated"),
        ("models/test_published_on_a_device.py", ""),
    ],
)
def test_one_process(passes, paths, chosen):
    passes(paths, "-k", chosen)


def test_packed_samples_on_two_ranks(passes):
    passes("mpi/test_device_training.py", "--with-mpi", "-k", "packed_samples", ranks=2)


def test_collectives_by_every_transport(passes):
    passes("mpi/test_device.py mpi/test_collective_gradients.py", "--with-mpi", ranks=3, MOCK_CUDA="aware=1")
