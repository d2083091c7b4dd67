"""The default settings of diloco suit the run. Settings that a user gives, and those of older runs, stay constant."""

from functools import partial
from itertools import product

import numpy as np
import pytest

from mpitrain import Trainer, fit, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential
from mpitrain.parallel.strategies.diloco import DiLoCo, adapted_settings, outer_step

INPUTS = np.random.default_rng(0).standard_normal((48, 5)).astype(np.float32)
LABELS = (INPUTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, INPUTS, LABELS, INPUTS, LABELS)
PAPER = "diloco(every=2, outer_lr=0.7, momentum=0.9)"


def weights_after(strategy, ranks=2, folder=None, **options):
    """Return rank 0's weights after 12 steps with a falling rate, or after as many as `options` say."""

    def program(world):
        model = Sequential(fc=Linear(5, 2))
        trainer = Trainer(world, model, CLASSES, SAMPLES, "adamw", strategy, lr=falling, global_batch=4, **options)
        if folder is None:
            for _ in range(12):
                trainer.step()
        else:
            fit(trainer, folder)
        return trainer.strategy.masters.copy()

    return virtual.run(program, ranks).results[0]


def falling(step, _):
    return 0.1 * 0.6**step


def test_one_replica_trains_as_without_diloco():
    np.testing.assert_allclose(weights_after("diloco(every=2)", 1), weights_after("sync", 1), atol=1e-6)


@pytest.mark.parametrize("given", ["outer_lr=0.7", "momentum=0.9"])
def test_one_given_setting_brings_the_papers_other_one(given):
    np.testing.assert_array_equal(weights_after(f"diloco(every=2, {given})"), weights_after(PAPER))


def test_no_local_step_exceeds_the_peak_rate_and_the_last_result_is_the_plain_mean():
    for number, replicas in product([1, 2, 10, 50, 10**6], [1, 1.3, 4, 256]):
        for lr, peak in (0.0, 0.0), (0.01, 1.0), (0.5, 1.0), (1.0, 1.0), (1.0, 0.0):
            assert 0.5 * lr <= adapted_settings(lr, peak, number, replicas).local_lr <= max(lr, peak)
        assert adapted_settings(0.0, 1.0, number, replicas) == (0, 1, 0)


@pytest.mark.parametrize("replicas", [1.5, 4, 16, 256])
def test_the_outer_steps_converge_however_much_of_the_way_a_round_goes(replicas):
    shares = np.linspace(0.02, 1, 50)
    start = np.ones(50)
    velocity = np.zeros(50)
    for number in range(1, 301):
        _, outer_lr, momentum = adapted_settings(1.0, 1.0, number, replicas)
        outer_step(start, velocity, shares * start, outer_lr, momentum)
    assert abs(start).max() < 1e-3


@pytest.mark.parametrize("is_old", [False, True])
def test_a_programs_run_goes_on_by_the_rule_that_it_began_with(is_old, tmp_path, monkeypatch):
    run = partial(weights_after, folder=tmp_path / "parts", epochs=1)
    first = PAPER if is_old else "diloco(every=2)"
    with monkeypatch.context() as patches:
        if is_old:  # all that format 19 has stored
            patches.setattr(DiLoCo, "kept", ("start", "velocity", "sent", "message"))
        run(first, steps=3)
    run("diloco(every=2)", steps=7)
    np.testing.assert_array_equal(run("diloco(every=2)"), run(first, folder=tmp_path / "whole"))
