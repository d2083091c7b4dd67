"""Compressed vectors: what is left out is known, chance is fair, and no byte more is sent than the formula says."""

from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.models import mlp
from mpitrain.nn.layout import Layout
from mpitrain.parallel.compressors import QSGD, PowerSGD, Sign, TopK
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.strategies.catalogue import compressor_named

LAYOUT = Layout.of(mlp(50, 10, (40,)))
COUNT = LAYOUT.count
SENT = {
    "bf16": 2 * COUNT, "fp16": 2 * COUNT, "topk": 8 * round(0.01 * COUNT), "topk(share=0.1)": 8 * round(0.1 * COUNT),
    "qsgd": COUNT + 4 * -(-COUNT // 1024), "sign": (2000 + 400) // 8 + 5 + 2 + 4 * 4,
    "powersgd": 4 * 4 * (50 + 40 + 40 + 10) + 4 * 50, "powersgd(rank=1)": 4 * (50 + 40 + 40 + 10) + 4 * 50,
}  # fmt: skip


def vector(seed):
    return np.random.default_rng(seed).standard_normal(COUNT).astype(np.float32)


def averaged(feedback, vector, factor=1.0):
    feedback.average(vector, factor)
    return vector


@pytest.mark.parametrize("name", SENT)
def test_what_is_sent_and_the_error_are_the_vector(name):
    compressor = compressor_named(name)(LAYOUT, 0)
    packed = compressor.pack(vector(0))
    assert (packed.dtype, packed.size) == (np.uint8, SENT[name])
    rest = vector(0)
    compressor.add(packed, rest, -1.0)
    sent = np.zeros(COUNT, np.float32)
    compressor.add(packed, sent, 1.0)
    np.testing.assert_allclose(sent + rest, vector(0), atol=1e-6)
    assert np.linalg.norm(rest) < np.linalg.norm(vector(0))


@pytest.mark.thorough(except_for=["powersgd-1", "sign-1"])
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("name", SENT)
def test_nothing_is_lost_over_the_steps(name, size):
    """The sum of all means, and the mean of the errors that are left, are the mean of all vectors."""

    def program(world):
        feedback = ErrorFeedback(world, compressor_named(name)(LAYOUT, world.rank), vector(0))
        total = sum(averaged(feedback, vector(10 * world.rank + step)).astype(np.float64) for step in range(6))
        return total, feedback.error

    found = virtual.run(program, size).results
    given = np.mean(
        [sum(vector(10 * rank + step).astype(np.float64) for step in range(6)) for rank in range(size)], axis=0
    )
    for total, _ in found:
        np.testing.assert_allclose(total, found[0][0], atol=1e-6)
    rough = 0.05 if name in ("bf16", "fp16") else 1e-4  # their sums are rounded, too
    np.testing.assert_allclose(found[0][0] + np.mean([error for _, error in found], axis=0), given, atol=rough)


def test_chance_is_fair():
    """The mean of n draws is off by the standard error at most 5 times, for each of 2450 numbers: a bound that a fair
    coin misses once in a thousand runs. Alistarh et al. 2017, lemma 3.1 (i)."""
    compressor, total, draws = QSGD(LAYOUT, 3), np.zeros(COUNT, np.float32), 400
    for _ in range(draws):
        compressor.add(compressor.pack(vector(0)), total, 1 / draws)
    step = np.abs(vector(0)).max() / 127
    assert np.abs(total - vector(0)).max() < 5 * (step / 2) / np.sqrt(draws)


def test_the_largest_are_sent():
    sent = np.zeros(COUNT, np.float32)
    compressor = TopK(LAYOUT, 0, share=0.1)
    compressor.add(compressor.pack(vector(0)), sent, 1.0)
    order = np.argsort(-np.abs(vector(0)))
    assert set(np.flatnonzero(sent)) == set(order[: compressor.kept])


def test_power_iteration_finds_a_matrix_of_low_rank():
    """Of rank 2 or less it is sent exactly, at once."""
    left, right = np.random.default_rng(0).standard_normal((2, 50, 2)).astype(np.float32)
    flat = np.zeros(COUNT, np.float32)
    (slot,) = [slot for slot in LAYOUT.slots if np.prod(slot.shape) == 2000]
    matrix = (left @ right[:40].T) if slot.shape[0] == 50 else (left @ right[:40].T).T
    flat[slot.span] = matrix.ravel()
    rest = flat.copy()
    compressor = PowerSGD(LAYOUT, 0, rank=2)
    compressor.add(compressor.pack(flat), rest, -1.0)
    np.testing.assert_allclose(rest, 0, atol=1e-4)


def test_power_iteration_finds_a_matrix_after_a_gradient_of_zero():
    """As that of an embedding is whose first tokens never occur, behind a head that begins as zeros."""
    flat, compressor = np.zeros(COUNT, np.float32), PowerSGD(LAYOUT, 0)
    compressor.pack(flat)
    span, shape = compressor.matrices[0]
    flat[span].reshape(shape)[-2:] = vector(0)[: 2 * shape[1]].reshape(2, -1)
    compressor.add(compressor.pack(flat), flat, -1.0)
    np.testing.assert_allclose(flat, 0, atol=1e-4)


def test_signs_have_the_mean_size_of_their_parameter():
    sent = np.zeros(COUNT, np.float32)
    compressor = Sign(LAYOUT, 0)
    compressor.add(compressor.pack(vector(0)), sent, 1.0)
    for slot in LAYOUT.slots:
        np.testing.assert_allclose(np.abs(sent[slot.span]), np.abs(vector(0)[slot.span]).mean(), rtol=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["bf16", "fp16", "topk", "qsgd", "sign", "powersgd"])
def test_the_error_of_idle_weights_does_not_stay_subnormal(name):
    def program(world):
        feedback = ErrorFeedback(world, compressor_named(name)(LAYOUT, 0), first := vector(0) * np.float32(1e-20))
        for step in range(1500):
            mean = averaged(feedback, first * (step == 0))
        numbers = np.concatenate([mean, *(one for one in feedback.state().values() if one.dtype == np.float32)])
        return np.count_nonzero(numbers[abs(numbers) < np.finfo(np.float32).smallest_normal])

    assert virtual.run(program, 1).results == [0]


@pytest.mark.thorough(except_for=["qsgd-2", "sign-2"])
@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("name", ["bf16", "fp16", "topk", "qsgd", "sign", "powersgd"])
def test_nothing_is_lost_in_a_vector_of_several_tiles(name, size):
    """Its parameters end within bytes, groups and tiles, and have gaps between them."""
    layout = Layout.of(mlp(451, 7, (301, 13))).aligned(64)
    given = np.zeros((size, layout.count), np.float32)
    for slot in layout.slots:
        given[:, slot.span] = np.random.default_rng(slot.offset).standard_normal(given[:, slot.span].shape)

    def program(world):
        feedback = ErrorFeedback(world, compressor_named(name)(layout, world.rank), given[0])
        return averaged(feedback, given[world.rank].copy(), size), feedback.error

    sums, errors = map(np.array, zip(*virtual.run(program, size).results, strict=True))
    assert (sums == sums[0]).all()
    rough = {"bf16": 0.03 * size, "fp16": 0.004 * size}.get(name, 1e-4)
    np.testing.assert_allclose(sums[0] + errors.sum(axis=0), given.sum(axis=0), atol=rough)
    if name == "qsgd":
        assert np.abs(errors).max() < np.abs(given).max() / 127
    if name == "sign":
        for span in (slot.span for slot in layout.slots):
            expected = np.sign(given[:, span]) * np.abs(given[:, span]).mean(axis=1, keepdims=True)
            np.testing.assert_allclose(sums[0, span], expected.sum(axis=0), atol=1e-5)


@pytest.mark.parametrize("kind", [QSGD, Sign])
def test_a_subclass_says_what_a_packed_vector_stands_for(kind):
    class Halved(kind):
        def add(self, packed, out, factor):
            super().add(packed, out, factor / 2)

    def mean(world, compressor):
        found = np.empty(COUNT, np.float32)
        compressor(LAYOUT, world.rank).mean(world, vector(world.rank), found, 1.0)
        return found

    halved, whole = (virtual.run(partial(mean, compressor=one), 3).results[0] for one in (Halved, kind))
    np.testing.assert_allclose(halved, whole / 2, atol=1e-6)
