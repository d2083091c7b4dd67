"""What a run reports where replicas have models of their own: losses of all ranks, times in steps, and few means."""

import json
from collections import Counter

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features
from mpitrain.models import CLASSES

X = np.random.default_rng(0).standard_normal((130, 6), np.float32)
Y = X[:, :3].argmax(axis=1)
SAMPLES = Features("noise", 3, X[30:], Y[30:], X[:30], Y[:30])


def trainer(world, strategy, **options):
    model = nn.Sequential(nn.Linear(6, 40), nn.ReLU(), nn.Linear(40, 3))
    options = {"lr": 0.1, "global_batch": 14, "epochs": 2} | options
    return Trainer(world, model, CLASSES, SAMPLES, strategy=strategy, **options)


def fitted(folder, strategy, ranks=3, callbacks=(), eval_every=None, **options):
    def program(world):
        every = {"eval_every": eval_every} if eval_every else {}
        return fit(trainer(world, strategy, **options), folder, callbacks=callbacks, progress="none", **every)

    return virtual.run(program, ranks).results[0]


def lines(folder, kind):
    return [one for one in map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()) if one["kind"] == kind]


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("strategy", "ranks", "mesh"),
    [
        ("dpsgd", 3, None),
        pytest.param("adpsgd", 3, None, marks=pytest.mark.thorough),
        pytest.param("local", 4, "pipeline=2", marks=pytest.mark.thorough),
        pytest.param("sgp", 6, "shard=2", marks=pytest.mark.thorough),
    ],
)
def test_a_step_has_the_loss_of_the_global_batch(tmp_path, strategy, ranks, mesh):
    """With a rate of 0 all models stay the same, so one rank has the same losses. The run is resumed in an epoch."""
    fitted(tmp_path / "one", "sync", 1, lr=0.0)
    for steps in (5, None):
        fitted(tmp_path / "many", strategy, ranks, lr=0.0, steps=steps, mesh=mesh, eval_every=3)
    one, many = (
        np.array([[line[key] for key in ("step", "epoch", "loss", "accuracy", "samples")] for line in found])
        for found in (lines(tmp_path / "one", "step"), lines(tmp_path / "many", "step"))
    )
    np.testing.assert_allclose(many, one, rtol=1e-5)


@pytest.mark.thorough
def test_lines_come_during_an_epoch_with_what_was_logged_in_their_steps(tmp_path):
    written = []

    class Logging(Callback):
        def after_step(self, run, step):
            run.log(number=step.step)
            written.append(run.files.metrics.exists() and len(lines(tmp_path, "step")))

    fitted(tmp_path, "dpsgd", callbacks=[Logging()], epochs=1)
    assert [line["number"] for line in lines(tmp_path, "step")] == list(range(1, 9))
    assert max(written) > 0


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["dpsgd", "adpsgd"])
def test_an_epoch_takes_one_mean_of_all_models(tmp_path, strategy):
    def program(world):
        training, means = trainer(world, strategy, epochs=3), Counter()

        def count(event):
            call = event.operation
            means[training.done] += call.collective == "allreduce" and call.nbytes == training.strategy.masters.nbytes

        world.observe(count)
        fit(training, tmp_path, callbacks=[KeepBest()], progress="none")
        return +means

    assert virtual.run(program, 3).results == [{8: 1, 16: 1, 24: 1}] * 3


def test_a_write_on_one_rank_is_in_the_next_mean():
    def program(world):
        with trainer(world, "local") as training:
            before = dict(training.weights())["2.bias"]
            training.strategy.masters += 3 * (world.rank == 1)
            return dict(training.weights())["2.bias"] - before

    np.testing.assert_allclose(virtual.run(program, 3).results, 1, rtol=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["sync", "local(every=100)", "adpsgd"])
def test_the_time_in_steps_is_the_slowest_ranks_also_after_a_resume(tmp_path, strategy):
    spent = Counter()

    class Timing(Callback):
        def after_step(self, run, step):
            spent[step.epoch, run.world.rank] += step.ended - step.begun

        def after_evaluation(self, run, results):
            run.world.sleep(1)

    for steps in (8, None):
        summary = fitted(tmp_path, strategy, callbacks=[Timing()], steps=steps, slow="2:5000")
    slowest = sum(max(spent[epoch, rank] for rank in range(3)) for epoch in (1, 2))
    assert summary["training_seconds"] == lines(tmp_path, "epoch")[-1]["seconds"] == pytest.approx(slowest, rel=0.1)
