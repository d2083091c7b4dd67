"""The tests of the emulated device that CuPy repeats: over the mock (tests/real_cupy) and on a GPU (tests/gpu)."""

from pathlib import Path

TESTS = Path(__file__).parents[1]

_OF_THE_HOST = {"test_executor.py", "test_gpu_limits.py", "test_nvrtc.py"}
OF_KERNELS = [
    *(f"kernels/{path.name}" for path in sorted(TESTS.glob("kernels/test_*.py")) if path.name not in _OF_THE_HOST),
    "optim/test_on_a_device.py",
    "ops/tape/test_device_indices.py",
]
"""The files that together launch every kernel."""

OF_ONE_PROCESS = [
    ("ops/tape/test_rules.py", "emulated_device"),
    ("ops/tape/test_rules.py", "narrow and emulated"),
    ("ops/tape/test_grad.py ops/tape/test_no_lost_gradient.py ops/test_cublas.py", ""),
    ("nn/test_contract.py nn/test_activation_and_shape.py nn/test_everyday_layers.py", ""),
    ("nn/test_layer.py nn/test_loss.py nn/test_padding.py nn/test_gradient_check.py", ""),
    ("nn/test_blocks_on_device.py training/test_cuda_graph.py", ""),
    ("training/test_steps_ahead.py", ""),
    ("training/test_graphed_updates.py", "not plain_steps or 1-options0 or 2-options5 or 3-options2 or 5-options3"),
    ("cli/test_use_on_devices.py", "not test_generate or llama or gpt2"),
    ("parallel/test_modules_as_layers.py", "emulated"),
    ("virtual/test_on_a_device.py", "not test_every_algorithm or allreduce-5"),
    ("models/test_published_on_a_device.py", ""),
]
"""Other files, and the expression for pytest's -k."""


def pytest_on_cupy(paths, *options):
    """Return Python's arguments that run some files of tests/ on CuPy. `paths` are separated by spaces."""
    plugins = ("-pcupy_as_emulated", "-pno:cacheprovider", "-pno:xdist")
    return "-m", "pytest", *plugins, *(TESTS / path for path in paths.split()), "-q", "--tb=short", *options
