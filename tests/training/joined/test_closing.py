"""What closing a round computes, against the formulas of FedAvg and DiLoCo."""

from dataclasses import replace

import numpy as np
import pytest

from mpitrain.training.loop.joined.closing import effective_samples, next_result, weights_of
from mpitrain.training.loop.joined.ledger import Ledger, Report, Rules
from mpitrain.training.store.checkpoint import Origin
from mpitrain.training.store.rounds import JOINED, Result, Rounds


def report(data="a", size=100, steps=4, batch=8):
    return Report(data, size, batch, steps=steps, samples=steps * batch)


@pytest.fixture
def rounds(tmp_path, request):
    ledger = Ledger("run", Rules(4, 0.7, 0.9, 100, 0, 8, **getattr(request, "param", {})), {"a": 100})
    first = Result(0, Origin(0, 1, 1, {JOINED: True}, None), b"", {"values/w": np.ones(3, np.float32)}, ledger.stored())
    rounds = Rounds(tmp_path)
    rounds.create(first, {}, lambda run: None)
    rounds.newest_result()
    return rounds


def close(rounds, changes, spoil=lambda files: None):
    base = rounds.result(rounds.newest())
    for name, (change, notes) in changes.items():
        rounds.give(base.number, name, {"values/w": np.float32(change)}, vars(notes))
    spoil(files := rounds.changes(base.number))
    rounds.close_round(
        base, "closer", lambda velocity, oldest: next_result(base, velocity, oldest, files, 1.0, None), None
    )
    return rounds.result(base.number + 1)


def test_the_outer_step_is_nesterovs(rounds):
    weights, velocity = np.ones(3), np.zeros(3)
    for changes in np.random.default_rng(0).normal(size=(4, 2, 3)):
        result = close(rounds, {"x": (changes[0], report(steps=3)), "y": (changes[1], report(steps=1))})
        gradient = 0.75 * changes[0] + 0.25 * changes[1]
        velocity = 0.9 * velocity + gradient
        weights -= 0.7 * (gradient + 0.9 * velocity)
        np.testing.assert_allclose(result.arrays["values/w"], weights, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("rounds", [{"adapts": True}], indirect=True)
def test_by_default_the_momentum_grows_as_far_as_the_members_bear_and_the_last_round_takes_their_mean(rounds):
    weights, velocity = np.ones(3), np.zeros(3)
    for number, changes in enumerate(np.random.default_rng(0).normal(size=(5, 2, 3)), 1):
        own = replace(report(steps=4 if number < 5 else 1000), rates=(0.1, 0.1))
        result = close(rounds, {"x": (changes[0], own), "y": (changes[1], own)})
        momentum = {1: 0, 2: 1 - 2 ** (-2 / 3), 5: 0}.get(number, 0.5)
        velocity = momentum * velocity + changes.mean(axis=0)
        weights -= changes.mean(axis=0) + momentum * velocity
        np.testing.assert_allclose(result.arrays["values/w"], weights, rtol=1e-5, atol=1e-6)


def test_data_sets_count_by_their_samples_however_many_members_have_them():
    reports = {"x": report("a", 3000), "y": report("a", 3000), "z": report("b", 60)}
    assert weights_of(reports) == pytest.approx({"x": 1500 / 3060, "y": 1500 / 3060, "z": 60 / 3060})
    assert weights_of(reports, by_samples=False) == pytest.approx({"x": 0.25, "y": 0.25, "z": 0.5})


def test_a_round_counts_as_the_samples_that_give_its_mean_the_same_variance():
    reports = {"x": report("a", 300), "y": report("a", 300, steps=1), "z": report("b", 100)}
    weights = weights_of(reports)
    noise = np.random.default_rng(0)
    means = sum(weights[name] * noise.normal(size=(20_000, one.samples)).mean(1) for name, one in reports.items())
    assert effective_samples(reports, weights) == pytest.approx(1 / means.var(), rel=0.03)


def flip_a_bit(files):
    content = bytearray(files["bad"].read_bytes())
    content[-200] ^= 1
    files["bad"].write_bytes(content)


@pytest.mark.parametrize(
    ("change", "spoil", "why"),
    [
        ([1, np.nan, 1], lambda files: None, "w is not finite"),
        ([1, np.inf, 1], lambda files: None, "w is not finite"),
        ([1, 1e4, 1], lambda files: None, "it is far larger than those accepted so far"),
        ([1, 3e38, 3e38], lambda files: None, "it is far larger than those accepted so far"),
        ([1, 1], lambda files: None, "values/w has another shape"),
        ([1, 1, 1], flip_a_bit, "its file is damaged, or cannot be read"),
        ([1, 1, 1], lambda files: files["bad"].write_bytes(b""), "its file is damaged, or cannot be read"),
    ],
)
def test_a_bad_change_is_left_out_and_named(rounds, change, spoil, why):
    result = close(rounds, {"good": ([0, 1, 2], report()), "bad": (change, report())}, spoil)
    np.testing.assert_allclose(result.arrays["values/w"], 1 - 0.7 * 1.9 * np.arange(3), rtol=1e-6)
    assert result.ledger["samples"] == 32
    assert f'"event": "bad is left out: {why}"' in rounds.run.metrics.read_text()


def test_a_trained_run_that_knows_no_usual_change_leaves_out_a_lone_huge_one(rounds):
    close(rounds, {"still": ([0, 0, 0], report())})
    result = close(rounds, {"bad": ([0, 50, 0], report())})
    np.testing.assert_array_equal(result.arrays["values/w"], 1)
