"""The CUDA sources of attention against their NumPy twin."""

import numpy as np
import pytest
from guarded_arrays import SEEDS, dtype_of, guarded, thread_order, unwritten

from mpitrain.ops import attention as module
from mpitrain.ops.attention import PLAIN, Bounds, Variant, attention, attention_backward
from mpitrain.ops.dropout import WeightDropout

pytestmark = pytest.mark.kernels

TOLERANCE = {"float32": 1e-5, "float16": 4e-3, "bfloat16": 3e-2}

# batch, queries, keys, heads, width: one of each, tiles that end halfway, every width of the kernel, in packs and not.
SHAPES = [(1, 1, 1, 1, 1), (2, 37, 37, 2, 16), (1, 33, 70, 2, 40), (1, 40, 40, 1, 128), (2, 5, 9, 3, 7)]


def close(found, expected, dtype):
    wide = expected.astype(float)
    tolerance = TOLERANCE[dtype] * max(1, np.abs(wide).max(initial=0))
    np.testing.assert_allclose(found.astype(float), wide, rtol=0, atol=tolerance)


def on_host(q, k, v, dy, causal, mask, variant):
    """Return y, logsumexp, dq, dk and dv in float64, with keys and values repeated for each query head."""
    repeats, scale = q.shape[2] // k.shape[2], q.shape[3] ** -0.5
    q, dy = q.astype(float), dy.astype(float)
    k, v = (np.tile(x.astype(float), (1, 1, repeats, 1)) for x in (k, v))
    y, logsumexp = attention(q, k, v, scale, causal, mask, variant)
    dq, dk, dv = (np.empty_like(x) for x in (q, k, v))
    attention_backward(q, k, v, y, logsumexp, dy, (dq, dk, dv), scale, causal, mask, variant)
    return y, logsumexp, dq, *(sum(np.split(x, repeats, axis=2)) for x in (dk, dv))


def on_device(q, k, v, dy, causal, mask, variant, seed=1, start=0):
    """Return y, logsumexp, dq, dk and dv from the kernels, which must leave their inputs alone."""
    scale, given = q.shape[3] ** -0.5, [guarded(x, start) for x in (q, k, v, dy)]
    on_q, on_k, on_v, on_dy = (x.array for x in given)
    on_mask = None if mask is None else guarded(mask).array
    written = [unwritten(x.shape, x.dtype, start) for x in (q, k, v)]
    if dropout := variant.dropout:
        counters, heads = (guarded(x).array for x in (np.append(dropout.step, dropout.samples), dropout.heads))
        variant = variant._replace(dropout=dropout._replace(step=-1, samples=counters, heads=heads))
    with thread_order(seed):
        y, logsumexp = attention(on_q, on_k, on_v, scale, causal, on_mask, variant)
        arrays = (on_q, on_k, on_v, y, logsumexp, on_dy, tuple(x.array for x in written))
        attention_backward(*arrays, scale, causal, on_mask, variant)
    assert (y.dtype, logsumexp.dtype) == (q.dtype, np.float32)
    for array, numbers in zip(given, (q, k, v, dy), strict=True):
        assert array.numbers().tobytes() == numbers.tobytes()
    return y.get(), logsumexp.get(), *(x.numbers() for x in written)


def inputs(dtype, shape, key_heads=None):
    """Return random q, k, v and dy."""
    batch, queries, keys, heads, width = shape
    generator, of_keys = np.random.default_rng(width), (keys, key_heads or heads)
    sizes = ((queries, heads), of_keys, of_keys, (queries, heads))
    return [generator.standard_normal((batch, *size, width)).astype(dtype_of(dtype)) for size in sizes]


def all_close(found, expected, dtype):
    np.testing.assert_allclose(found[1], expected[1], rtol=0, atol=1e-4)
    for i in (0, 2, 3, 4):
        close(found[i], expected[i], dtype)


def compare(dtype, shape, seed, causal=True, masked=True, start=0, variant=PLAIN, key_heads=None):
    mask = np.random.default_rng(seed).random((shape[0], shape[2])) < 0.6 if masked else None
    given = (*inputs(dtype, shape, key_heads), causal, mask, variant)
    all_close(on_device(*given, seed, start), on_host(*given), dtype)


@pytest.fixture(params=["tensor cores", "none"])
def half_types(request, monkeypatch):
    """What half types go through."""
    if request.param == "none":
        monkeypatch.setattr(module, "_has_tensor_cores", lambda xp, device: False)
    return request.param


@pytest.mark.parametrize("shape", SHAPES)
def test_it_is_its_numpy_twin(shape):
    for seed, (causal, masked) in zip(SEEDS, [(True, False), (False, True), (True, True)], strict=True):
        compare("float32", shape, seed, causal, masked)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
@pytest.mark.parametrize("shape", [*SHAPES, (1, 70, 130, 1, 64)])
def test_half_types(dtype, shape, half_types):
    for seed, (causal, masked) in zip(SEEDS, [(True, False), (False, True), (True, True)], strict=True):
        compare(dtype, shape, seed, causal, masked)


DROPOUT = WeightDropout(20_000, (7, 2**32 - 2), 5, np.array([2**33 + 1]), np.array([5, 0]))


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize(
    ("causal", "variant"),
    [
        (True, Variant(window=7)),
        (False, Variant(window=34, cap=1.5)),
        (True, Variant(dropout=DROPOUT)),
        (False, Variant(40, 1.5, DROPOUT, starts=(101, 13))),
    ],
)
def test_windows_caps_and_dropout(dtype, causal, variant):
    compare(dtype, (1, 75, 110, 2, 8), 1, causal, masked=not causal, variant=variant)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("key_heads", [1, 2])
def test_grouped_queries_are_as_with_repeated_keys(dtype, key_heads):
    dropout = DROPOUT._replace(samples=np.array([4, 9]), heads=np.array([5, 0, 3, 8]))
    compare(dtype, (2, 20, 35, 4, 8), 2, variant=Variant(dropout=dropout), key_heads=key_heads)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("plain", [True, False])
def test_packed_samples_have_the_bits_of_each_alone(dtype, plain):
    starts = np.array([0, 3, 3, 73, 74], np.int32)
    given, causal = inputs(dtype, (1, 74, 74, 2, 8), key_heads=1), plain
    mask = None if plain else np.random.default_rng(0).random((4, 77)) < 0.7
    variant = PLAIN if plain else Variant(9, 1.5, DROPOUT._replace(samples=np.array([7, 1, 2**33, 4])))
    packed = on_device(*given, causal, mask, variant._replace(bounds=Bounds(guarded(starts).array, 70)))
    for sample in (0, 2, 3):
        rows, own_mask, own = slice(*starts[sample : sample + 2]), None, variant
        if not plain:
            own_mask = mask[sample : sample + 1, : rows.stop - rows.start]
            own = variant._replace(dropout=DROPOUT._replace(samples=variant.dropout.samples[sample : sample + 1]))
        alone = on_device(*(x[:, rows] for x in given), causal, own_mask, own)
        for whole, part in zip(packed, alone, strict=True):
            np.testing.assert_array_equal(whole[:, rows] if whole.ndim == 4 else whole[..., rows], part)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("is_packed", [False, True])
def test_more_samples_than_a_grid_holds_have_the_same_bits(monkeypatch, dtype, is_packed):
    bounds = Bounds(guarded(np.array([0, 2, 5, 9], np.int32)).array, 4) if is_packed else None
    variant = Variant(dropout=DROPOUT._replace(samples=np.array([7, 1, 4])), bounds=bounds)
    given = *inputs(dtype, (1, 9, 9, 1, 8) if is_packed else (3, 4, 4, 1, 8)), False, ~np.eye(3, 4, dtype=bool), variant
    expected = on_device(*given)
    monkeypatch.setattr(module, "_MOST_BLOCKS", 2)
    np.testing.assert_equal(on_device(*given), expected)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("window", [30, 31, 32, 33, 46, 47, 48, 49, 63, 64, 65])
def test_the_edges_of_tiles_that_need_no_mask(window):
    for causal, keys in [(False, 97), (True, 110), (True, 111), (True, 112)]:
        compare("float16", (1, 97, keys, 1, 8), 1, causal, masked=False, variant=Variant(window))


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("number", [np.nan, np.inf])
def test_a_masked_key_may_hold_anything(dtype, number):
    """Only dq multiplies it by 0. The key is the one masked key, and its tile is not the first."""
    (q, k, v, dy), mask = inputs(dtype, (1, 16, 64, 1, 8)), np.arange(64)[None] != 40
    expected = on_device(q, k, v, dy, False, mask, PLAIN)
    k[0, 40] = number
    found = on_device(q, k, v, dy, False, mask, PLAIN)
    for i in (0, 1, 3, 4):
        np.testing.assert_array_equal(found[i], expected[i])


def test_what_grouped_and_packed_samples_refuse():
    q, k = (guarded(np.zeros((1, 5, heads, 4), np.float32)).array for heads in (3, 2))
    packed = Variant(bounds=Bounds(guarded(np.array([0, 2, 5], np.int32)).array, 3))
    short_mask, no_step = guarded(np.ones((2, 2), bool)).array, Variant(dropout=DROPOUT)
    needs = "packed samples need a device, a batch of 1, as many keys as queries and starts in int32: found "
    for arguments, text in [
        ((q, k, k, 1.0), "keys and values must be (1, 5, 3, 4), found (1, 5, 2, 4) and (1, 5, 2, 4)"),
        ((q, q, q, 1.0, False, short_mask, packed), "the mask must be (2, 3) bool, found (2, 2) bool"),
        ((*[q.get()] * 3, 1.0, False, None, packed), needs + "numpy, a batch of 1, 5 keys, 5 queries and int32"),
        (
            (q, q, q, 1.0, False, None, no_step),
            "dropout on a device needs 2 counters, the step and the samples: found 1",
        ),
    ]:
        with pytest.raises(ValueError) as error:
            attention(*arguments)
        assert str(error.value) == text


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_heads_as_wide_as_gemmas(dtype):
    compare(dtype, (1, 11, 35, 1, 256), seed=1)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_arrays_that_start_anywhere(dtype):
    compare(dtype, (2, 34, 34, 2, 8), seed=2, start=1)


def test_views_of_one_array():
    qkv = np.random.default_rng(0).standard_normal((2, 35, 3, 2, 8)).astype(np.float32)
    dy = np.random.default_rng(1).standard_normal((2, 35, 2, 8)).astype(np.float32)
    expected, found = np.empty_like(qkv), unwritten(qkv.shape, np.float32)
    for array, slopes, slope in ((qkv, expected, dy), (guarded(qkv).array, found.array, guarded(dy).array)):
        q, k, v = (array[:, :, i] for i in range(3))
        y, logsumexp = attention(q, k, v, 0.3, causal=True)
        parts = tuple(slopes[:, :, i] for i in range(3))
        attention_backward(q, k, v, y, logsumexp, slope, parts, 0.3, causal=True)
    close(found.numbers(), expected, "float32")


def test_large_scores_do_not_overflow():
    generator = np.random.default_rng(0)
    q, k, v = generator.standard_normal((3, 1, 40, 1, 4)).astype(np.float32)
    expected, _ = attention(q * 100, k * 100, v, 1.0)
    found, _ = attention(*(guarded(x).array for x in (q * 100, k * 100, v)), 1.0)
    close(found.get(), expected, "float32")


@pytest.mark.parametrize(
    ("dtype", "width", "text"),
    [
        ("float64", 4, "found 4 in float64"),
        ("float32", 257, "found 257 in float32"),
    ],
)
def test_what_the_kernel_does_not_take(dtype, width, text):
    q = guarded(np.zeros((1, 1, 1, width), dtype)).array
    with pytest.raises(ValueError) as error:
        attention(q, q, q, 1.0)
    expected = "attention on a device supports heads of up to 256 numbers in float32, float16, bfloat16, "
    assert str(error.value) == expected + text


def test_heads_that_are_not_side_by_side():
    q = guarded(np.zeros((2, 3, 2, 4), np.float32)).array
    with pytest.raises(ValueError) as error:
        attention(q.swapaxes(1, 2), q.swapaxes(1, 2), q.swapaxes(1, 2), 1.0)
    assert str(error.value) == (
        "expected evenly spaced rows of heads side by side, found strides (96, 16, 32, 4) of (2, 2, 3, 4)"
    )
