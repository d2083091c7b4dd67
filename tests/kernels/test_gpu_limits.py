"""The emulated device has the limits of the GPU that it plays, and kernels stay within them."""

import gc

import numpy as np
import pytest
from guarded_arrays import DTYPES, dtype_of

import mpitrain.ops.emulated as xp
from mpitrain.errors import UsageError
from mpitrain.ops import attention, launch
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.ops.emulated import _limits, module

pytestmark = [pytest.mark.kernels, pytest.mark.emulated_only]

SHARED_KIB = {70: 96, 75: 64, 80: 163, 86: 99, 89: 99, 90: 227, 100: 227, 120: 99}
"""The most for a block, by compute capability: `max_shared_memory_per_block_optin` in NVIDIA's arch_traits.h."""


@pytest.fixture(params=SHARED_KIB)
def capability(request, monkeypatch):
    """Play each GPU. Launches are checked, but not run."""
    monkeypatch.setattr(_limits, "capability", request.param)
    monkeypatch.setattr(module.Function, "_run", lambda *arguments: None)
    monkeypatch.setattr(launch, "_attributes", launch._attributes.__wrapped__)
    monkeypatch.setattr(attention, "_has_tensor_cores", attention._has_tensor_cores.__wrapped__)
    return request.param


@pytest.mark.thorough
@pytest.mark.parametrize(("body", "static"), [("", 0), ("__shared__ float own[256];", 1024)])
def test_static_and_dynamic_shared_memory_count_together(capability, body, static):
    kernel = xp.RawModule(code=f'extern "C" __global__ void k() {{\n{body}\n}}').get_function("k")
    for kib in (48, SHARED_KIB[capability]):
        most = 1024 * kib - static
        kernel((1,), (1,), (), shared_mem=most)
        with pytest.raises(xp.LaunchError, match=f"k: {most + 1} bytes of shared memory; at most {most}"):
            kernel((1,), (1,), (), shared_mem=most + 1)
        kernel.max_dynamic_shared_size_bytes = 1 << 20


@pytest.mark.thorough
def test_memory_is_finite(monkeypatch):
    gc.collect()  # the arrays of earlier tests
    pool = xp.get_default_memory_pool()
    total = pool.used_bytes() + (3 << 20)
    monkeypatch.setitem(_limits.BY_CAPABILITY, 90, _limits.played()._replace(memory=total))
    pool.free_all_blocks()
    x = xp.empty(2 << 20, np.uint8)
    xp.lib.stride_tricks.sliding_window_view(x, 1000)  # a view takes none
    assert xp.cuda.runtime.memGetInfo() == (1 << 20, total)
    with pytest.raises(MemoryError, match="2,097,152 bytes on the emulated device, which has 1,048,576 left"):
        x + 1
    del x
    xp.empty(3 << 20, np.uint8)


@pytest.mark.parametrize("dtype", attention.DTYPES)
def test_attention_fits_with_heads_of_each_width(capability, dtype):
    for width in (32, 64, 128, 256):
        q = xp.zeros((1, 1, 1, width), dtype_of(dtype))
        attention.attention_backward(q, q, q, *attention.attention(q, q, q, 1.0), q, (q, q, q), 1.0)


def test_attention_takes_any_number_of_samples_but_not_of_heads(capability):
    q = xp.zeros((65_536, 1, 1, 1), np.float32)
    attention.attention_backward(q, q, q, *attention.attention(q, q, q, 1.0), q, (q, q, q), 1.0)
    with pytest.raises(
        UsageError, match="attention on a GPU: 65,536 heads, expected at most 65,535; make them samples"
    ):
        attention.attention(*[q.reshape(1, 1, -1, 1)] * 3, 1.0)


@pytest.mark.parametrize("dtype", list(map(dtype_of, DTYPES)), ids=str)
def test_cross_entropy_fits_with_rows_as_large_as_shared_memory(capability, dtype):
    for kib in (48, SHARED_KIB[capability]):
        for spare in (0, 512, 1024):
            cross_entropy(xp.zeros((1, (1024 * kib - spare) // dtype.itemsize), dtype), xp.zeros(1, np.int64), 1.0)
