"""The mock's counters, and our kernels by them. test_suites_on_cupy.py runs this over the mock, as a profiler."""

import re
from functools import cache, partial

import cupy
import mock_cuda
import numpy as np
import pytest
from kernel_families import families, family_of
from ml_dtypes import bfloat16
from mock_cuda import estimates
from mock_cuda.profiler import by_kernel

from mpitrain import nn, optim
from mpitrain.ops import cast, compress, launch, norm, reduce
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.ops.gather import gather
from mpitrain.ops.indices import Site, checked_indices
from mpitrain.optim.adagrad import Table

mock_cuda.gpus.profiler.watch(launch)


def launches_of(work, whole=False):
    with mock_cuda.gpus.profiler.recording(whole) as launches:
        work()
    return launches


def of_kernel(body, grid=(1,), block=(32,), count=1024, whole=True):
    text = f"""extern "C" __global__ void k(float *a, float *b) {{
        __shared__ __align__(16) float s[1100]; volatile float *v = s; const int t = threadIdx.x; {body} }}"""
    arrays = tuple(cupy.empty((2, count), np.float32))
    return by_kernel(launches_of(lambda: cupy.RawKernel(text, "k")(grid, block, arrays), whole))["k"]


@pytest.mark.parametrize(
    ("body", "sectors", "ideal"),
    [
        ("a[t] = 0;", 4, 4),
        ("a[31 - t] = 0;", 4, 4),
        ("a[t + 1] = 0;", 5, 4),
        ("a[2 * t] = 0;", 8, 4),
        ("a[32 * t] = 0;", 32, 4),
        ("b[t] = a[7];", 1 + 4, 1 + 4),
        ("((float4 *)a)[t] = {1, 2, 3, 4};", 16, 16),
    ],
)
def test_sectors_are_those_of_nvidias_best_practices_guide(body, sectors, ideal):
    """From its sections on a simple, a misaligned and a strided access."""
    found = of_kernel(body)
    assert (found["sectors"], found["ideal_sectors"], found["wavefronts"]) == (sectors, ideal, 0)


@pytest.mark.parametrize("stride", [0, 1, 2, 3, 8, 32, 33, 34])
def test_a_stride_conflicts_by_its_common_divisor_with_32_banks(stride):
    """0 is a broadcast."""
    found = of_kernel(f"a[t] = v[{stride} * t];")
    assert (found["wavefronts"], found["ideal_wavefronts"]) == (np.gcd(stride, 32) if stride else 1, 1)


@pytest.mark.parametrize(("stride", "wavefronts"), [(1, 2), (2, 4), (3, 2)])
def test_eight_bytes_go_by_halves_of_a_warp(stride, wavefronts):
    found = of_kernel(f"((double *)a)[t] = ((volatile double *)s)[{stride} * t];")
    assert (found["wavefronts"], found["ideal_wavefronts"], found["widths"]) == (wavefronts, 2, 8)


@pytest.mark.parametrize(("factor", "doubles"), [("0.1f", 0), ("0.1", 3)])
def test_a_constant_without_its_f_costs_two_conversions_and_a_product(factor, doubles):
    assert of_kernel(f"b[t] = a[t] * {factor};")["doubles"] == doubles


def transposition(pitch):
    """Through a tile with rows of this length, or for 0 directly (Harris 2013, An Efficient Matrix Transpose)."""
    start = "const int u = threadIdx.y, x = 32 * blockIdx.x, y = 32 * blockIdx.y;"
    if not pitch:
        return f"{start} b[(x + t) * 256 + y + u] = a[(y + u) * 256 + x + t];"
    load, store = f"s[u * {pitch} + t] = a[(y + u) * 256 + x + t]", f"b[(x + u) * 256 + y + t] = s[t * {pitch} + u]"
    return f"{start} {load}; __syncthreads(); {store};"


@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.parametrize(("pitch", "sectors", "wavefronts"), [(0, 4 + 32, 0), (32, 8, 1 + 32), (33, 8, 2), (34, 8, 3)])
def test_eight_blocks_stand_for_a_whole_transposition(pitch, sectors, wavefronts, whole):
    found, warps = of_kernel(transposition(pitch), (8, 8), (32, 32), 256**2, whole), 256**2 // 32
    assert (found["sectors"], found["wavefronts"], found["bytes"]) == (sectors * warps, wavefronts * warps, 8 * 256**2)


@pytest.mark.parametrize(
    ("threads", "registers", "shared", "blocks"),
    [(256, 32, 0, 8), (256, 33, 0, 6), (256, 64, 0, 4), (128, 168, 0, 3), (32, 16, 0, 32), (128, 32, 48 << 10, 3)],
)
def test_occupancy_follows_the_limits_of_compute_capability_80(threads, registers, shared, blocks):
    """From the CUDA programming guide: 65,536 registers, 2,048 threads, 32 blocks, 164 KiB."""
    assert estimates.resident_blocks(threads, registers, shared) == blocks


# Our kernels, at sizes of real models.

MOST_OVER_IDEAL, MOST_DOUBLES = 1.3, 0.1
EXCEPTIONS = {
    ("moments|store_sums|clip_factor|sign_scale", "doubles"): "they only finish a few sums",
    ("sign_pack", "doubles"): "its sum is rounded to float32 once, so that the scale has the bits of NumPy's",
    ("(sign_pack|dropout)_float32", "sectors"): "a thread takes a whole sector, in two halves",
    ("gather_2", "sectors"): "it is for rows that do not begin on a sector",
    ("topk_offsets", "sectors"): "one block writes 8 KiB",
}
COUNT = 1 << 22


def numbers(dtype, *shape):
    return cupy.empty(shape, dtype)


def passes(layer, shape, dtype, ids=False):
    layout, call = nn.Layout.of(layer), nn.Call(True, 1, 2, np.arange(shape[0]))
    layout.bind(layer, numbers(dtype, layout.count), numbers(dtype, layout.count))
    for name, array in layer.running.items():
        layer.running[name] = cupy.asarray(array)
    x = cupy.asarray(np.random.default_rng(0).zipf(1.2, shape) % 1000) if ids else numbers(dtype, *shape)
    y, context = layer.forward(x, call)
    layer.backward(context, numbers(dtype, *y.shape), input_gradient=not ids)


def steps(dtype):
    values, gradients = numbers(np.float32, COUNT), numbers(dtype, COUNT)
    layers = [slice(start, start + COUNT // 4) for start in range(0, COUNT, COUNT // 4)]
    for name, kind in optim.OPTIMISERS.items():
        if name != "lbfgs":
            kind(values, weights=layers).step(gradients, 0.1)
    table, rows = Table(0, COUNT // 64, 64), [cupy.asarray(np.arange(0, COUNT // 64, 7))]
    optim.Adagrad(values, tables=[table]).step(gradients, 0.1, rows=rows)
    average = optim.Average(values)
    average.update()
    average.update()


def vectors(dtype):
    a, b = numbers(dtype, 2, COUNT)
    reduce.combine(a, b, "sum")
    reduce.mix(a, b, 0.5)
    reduce.scale(a, b, 0.5)
    reduce.divide(a, 8)
    cast.add(a, b, a)
    cast.cast(a, numbers(np.float16, COUNT) if dtype == np.float32 else numbers(np.float32, COUNT))
    norm.clip_factor(norm.sum_of_squares(numbers(dtype, 8 * COUNT)), 1.0, 1.0)
    compress.dequantise(compress.quantise(a, key=(1, 2)), b)
    compress.unpack_signs(compress.pack_signs(a), b)


def indices(dtype):
    ids = cupy.asarray(np.random.default_rng(0).permutation(4096).astype(np.int32))
    gather(numbers(dtype, 4096, 768), ids, ids.shape)
    gather(numbers(dtype, 4096, 767), ids, ids.shape)
    checked_indices(cupy, ids.astype(np.int64), 4096, Site("a test"))


def top_k(dtype):
    compress.top_k(cupy.asarray(np.random.default_rng(0).standard_normal(1 << 18).astype(dtype)), 1 << 11)


def loss(dtype):
    cross_entropy(numbers(dtype, 1024, 8192), cupy.zeros(1024, np.int64), 1.0)


TOKENS, IMAGES = (8, 1024, 768), (32, 28, 28, 128)
WORK = {
    "linear": partial(passes, nn.Linear(768, 3072, activation="gelu"), TOKENS),
    "SwiGLU": partial(passes, nn.SwiGLU(), TOKENS),
    "layer norm": partial(passes, nn.LayerNorm(768), TOKENS),
    "attention": partial(passes, nn.Attention(768, 12, rotary=10_000.0), (2, 512, 768)),
    "embedding": partial(passes, nn.Embedding(1000, 768), TOKENS[:2], ids=True),
    "dropout": partial(passes, nn.Dropout(0.1), TOKENS),
    "narrow batch norm": partial(passes, nn.BatchNorm(16), (128, 32, 32, 16)),
    "wide batch norm": partial(passes, nn.BatchNorm(2048), (64, 7, 7, 2048)),
    "convolution": partial(passes, nn.Conv2d(128, 128, 3, stride=2, padding=1), IMAGES),
    "depthwise convolution": partial(passes, nn.Conv2d(128, 128, 3, padding=1, groups=128), IMAGES),
    "max pooling": partial(passes, nn.MaxPool2d(3, 2, 1), (32, 112, 112, 64)),
    "LSTM": partial(passes, nn.LSTM(512, 512), (64, 32, 512)),
    "GRU": partial(passes, nn.GRU(512, 512), (64, 32, 512)),
} | {work.__name__: work for work in (steps, vectors, indices, top_k, loss)}


@cache
def counted(name, dtype):
    """Return the launches of our kernels in some work."""
    found = launches_of(partial(WORK[name], dtype), whole=name == "top_k")
    return [(kernel, counters) for kernel, counters in found if family_of(kernel)]


def beyond_bounds(name, dtype):
    """Return the ratios that are too large, by the kernel's name and the counter's."""
    return {
        (kernel, counter): round(found[counter] / found[whole], 2)
        for kernel, found in by_kernel(counted(name, dtype)).items()
        for counter, whole, most in (
            ("sectors", "ideal_sectors", MOST_OVER_IDEAL),
            ("wavefronts", "ideal_wavefronts", MOST_OVER_IDEAL),
            ("doubles", "issued", MOST_DOUBLES),
        )
        if found[counter] > most * found[whole]
    }


def excuse(kernel, counter):
    return next((key for key in EXCEPTIONS if re.match(key[0], kernel) and key[1] == counter), None)


@pytest.mark.parametrize("dtype", [np.float32, bfloat16])
@pytest.mark.parametrize("name", WORK)
def test_kernels_waste_no_sectors_banks_or_doubles(name, dtype):
    assert not {key: ratio for key, ratio in beyond_bounds(name, dtype).items() if not excuse(*key)}


def test_every_kernel_is_counted_and_every_exception_is_needed():
    works = [(name, dtype) for name in WORK for dtype in (np.float32, bfloat16)]
    assert {family_of(kernel) for work in works for kernel, _ in counted(*work)} == set(families())
    assert {excuse(*key) for work in works for key in beyond_bounds(*work)} >= set(EXCEPTIONS)


@pytest.mark.parametrize("name", ["convolution", "max pooling", "narrow batch norm", "dropout"])
def test_a_striding_grid_fills_the_gpu_once(name):
    striding = r"(im2col|col2im|max_pool|column_sums|slope_sums|normalise|gradient|dropout)_"
    waves = [
        found["blocks"] / (found["resident"] * estimates.MULTIPROCESSORS)
        for kernel, found in counted(name, bfloat16)
        if re.match(striding, kernel)
    ]
    assert waves and min(waves) > 0.95 and max(waves) <= 1
