"""What programs rely on: when their code is called, what is printed, and what stays theirs."""

import json
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, data, models, nn, optim, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.errors import WrongBits

X = np.random.default_rng(0).normal(size=(80, 4)).astype(np.float32)
Y = (X[:, 0] > X[:, 1]).astype(np.int64)
POINTS = data.Features("points", 2, X[16:], Y[16:], X[:16], Y[:16])
fit = partial(mpitrain.fit, progress="none")


def trainer(world=None, kind=Trainer, task=models.CLASSES, **options):
    model = nn.Sequential(nn.Linear(4, 6, activation="tanh"), nn.Linear(6, 2))
    return kind(world or mpitrain.init("solo"), model, task, POINTS, **{"lr": 0.1, "global_batch": 16} | options)


@pytest.mark.parametrize(
    ("options", "first_step"),
    [
        ({}, ["loss", 0]),
        ({"microbatches": 2}, ["loss", "loss", 0]),
        ({"strategy": "local"}, ["loss", 0]),
        ({"optimiser": optim.LBFGS}, [0, "loss"]),
    ],
)
def test_a_function_as_lr_is_called_once_after_the_passes_but_before_a_line_search(options, first_step):
    calls = []

    def loss(logits, labels, scale):
        calls.append("loss")
        return nn.softmax_cross_entropy(logits, labels, scale)

    def lr(step, steps):
        calls.append(step)
        return 1 / (2 + step)

    with trainer(task=models.Task(loss), lr=lr, **options) as training:
        calls.clear()
        assert [training.step().lr for _ in range(3)] == [1 / 2, 1 / 3, 1 / 4]
    assert calls[: len(first_step)] == first_step
    assert [one for one in calls if one != "loss"] == [0, 1, 2]


def with_own_step(world, lr):
    model = nn.Linear(4, 1)
    learner = Learner(model, optim.SGD, lr=lr)

    def step(batch):
        learner.learn(lambda x: (model(x) ** 2).sum(axis=1), batch.inputs)

    return StepTrainer(world, {"model": learner}, step, POINTS, global_batch=16)


def with_own_method(world, lr):
    return trainer(world, type("Own", (Trainer,), {"lr": lambda self, step: lr(step, 4)}))


@pytest.mark.parametrize(
    ("ranks", "make"),
    [
        (2, partial(trainer, epochs=2)),
        (5, trainer),
        (2, partial(trainer, mesh="tensor=2", epochs=2)),
        (3, with_own_step),
        (2, with_own_method),
    ],
)
def test_rates_that_differ_in_one_step_are_refused(tmp_path, ranks, make):
    def program(world):
        training = make(world, lr=lambda step, steps: 1e-3 if step == world.rank == 1 else 0.1)
        fit(training, tmp_path)

    with pytest.raises(UsageError, match="step 2: the ranks have had different learning rates"):
        virtual.run(program, ranks)


def test_equal_rates_do_not_excuse_wrong_bits(tmp_path):
    class Damage(Callback):
        def after_step(self, run, step):
            run.trainer.strategy.values[0] += run.world.rank == 2

    with pytest.raises(WrongBits, match="check the memory"):
        virtual.run(lambda world: fit(trainer(world, lr=lambda step, steps: 0.1), tmp_path, callbacks=[Damage()]), 3)


class Adding(Callback):
    def __init__(self, entries):
        self._entries = entries

    def on_end(self, run):
        run.summary.update(self._entries)


@pytest.mark.parametrize("order", [1, -1])
def test_a_callback_may_use_all_our_keys_in_the_summary(here, capsys, order):
    ours = fit(trainer(), "plain", callbacks=[KeepBest("loss")])
    optional = [
        "failures",
        "useful_share",
        "stopped",
        "apart",
        "shares",
        "learners",
        "expert_loads",
        "test_note",
    ]
    entries = dict.fromkeys({*ours, *optional} - {"folder"}, "not ours") | {"test_auc": 0.8125}
    summary = fit(trainer(), "runs/own", callbacks=[Adding(entries), KeepBest("loss")][::order], progress="plain")
    assert entries.items() <= summary.items()
    assert entries.items() <= json.loads(Path("runs/own/summary.json").read_text()).items()

    table = capsys.readouterr().out
    assert here("report", "runs/own")[::2] == (0, "")
    page = Path("report.html").read_text()
    for shown in (table, here("runs")[1], page):
        assert ours["shown_score"] in shown and "not ours" not in shown and "damaged" not in shown
    assert "in epoch 1, step 4" in table and "0.8125" in page


def test_without_progress_nothing_goes_to_stdout(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mpitrain.base.messages.log.logger, "propagate", False)  # as in a program without handlers
    Path("rows.csv").write_text("a,kind\n" + "".join(f"{a},{'xy'[b]}\n" for a, b in zip(X[:, 0], Y, strict=True)))
    samples = data.load("rows.csv", target="kind")

    def printed(steps, progress):
        world, model = mpitrain.init("solo"), nn.Sequential(nn.Linear(1, 2))
        training = Trainer(world, model, models.CLASSES, samples, lr=0.1, global_batch=8, steps=steps)
        fit(training, "run", progress=progress)
        return capsys.readouterr()

    assert printed(1, "none") == printed(2, "none") == ("", "")
    assert printed(2, "none") == ("", "run is at step 2, the run ends at 2: there is nothing left to do\n")
    assert "continues at step 2" in printed(3, "plain").out


class Rounding(Trainer):
    @contextmanager
    def consensus(self):
        with super().consensus():
            exact = self.strategy.masters.copy()
            self.strategy.masters[...] = exact.round(1)
            yield
            self.strategy.masters[...] = exact


def test_the_weights_and_the_best_weights_obey_an_overridden_consensus(tmp_path):
    fit(training := trainer(kind=Rounding), tmp_path, callbacks=[KeepBest("loss")])
    weights, exact = dict(training.weights()), dict(training.parameters())
    np.testing.assert_equal(weights, {name: array.round(1) for name, array in exact.items()})
    for name in "best", "weights":
        np.testing.assert_equal(load_file(tmp_path / f"{name}.safetensors"), weights)
    assert (weights["0.weight"] != exact["0.weight"]).all()


def test_an_overridden_consensus_may_read_the_weights():
    class Reading(Rounding):
        def consensus(self):
            self.seen = dict(self.weights())
            return super().consensus()

    with trainer(kind=Reading) as training:
        for _ in range(2):
            np.testing.assert_equal(dict(training.weights())["0.weight"], training.seen["0.weight"].round(1))
        np.testing.assert_equal(training.seen, dict(training.parameters()))


def test_a_callback_may_change_or_remove_the_best_result_of_the_summary(tmp_path):
    def summary(name, change):
        changing = type("Changing", (Callback,), {"on_end": lambda self, run: change(run.summary)})
        return fit(trainer(), tmp_path / name, callbacks=[KeepBest("loss"), changing()])

    assert "best" not in summary("a", lambda entries: entries.pop("best"))
    changed = summary("b", lambda entries: entries["best"].update(value="low"))
    assert changed["best"]["value"] == "low" and changed["mpitrain.callbacks"]["ours"]["best"]["value"] > 0


def test_a_subclass_may_say_that_the_statistics_of_its_ranks_differ():
    class OwnNorm(nn.BatchNorm):
        pass

    class Averaging(Trainer):
        statistics_differ = True

    def program(world):
        model = nn.Sequential(OwnNorm(4), nn.Linear(4, 2))
        with Averaging(world, model, models.CLASSES, POINTS, lr=0.1, global_batch=15) as training:
            training.replica.buffers[...] = world.rank
            return dict(training.weights())["0.mean"]

    np.testing.assert_allclose(virtual.run(program, 3).results, 1)


def test_a_metric_with_its_own_constructor_can_be_replaced():
    class TopK(models.Metric):
        def __new__(cls, k):
            metric = super().__new__(cls, f"top{k}", np.add, np.sum, whole=True)
            metric.k = k
            return metric

    renamed = TopK(3)._replace(name="best3")
    assert (type(renamed), renamed.k, renamed.whole, *renamed) == (TopK, 3, True, "best3", np.add, np.sum, None)
    assert not renamed._replace(whole=False).whole and renamed.whole


def test_samples_are_normalised_by_the_statistics_of_others():
    rows = np.random.default_rng(0).normal(3, 2, (12, 2)).astype(np.float32)
    old, new = (mpitrain.data.Features("rows", None, k * rows, rows, k * rows, rows) for k in (1, 5))
    inputs, _ = new.normalised_by(old.statistics).test_batch(slice(None))
    np.testing.assert_allclose(inputs, (5 * rows - rows.mean(axis=0)) / rows.std(axis=0), rtol=1e-5, atol=1e-5)


def test_a_trainers_slowdown_may_be_read_and_changed_between_steps():
    def program(world):
        with trainer(world, slowdown=2) as training:
            given, first = training.slowdown, training.step()
            training.slowdown = 6
            second = training.step()
            return given, training.slowdown, (second.ended - second.begun) / (first.ended - first.begun)

    assert virtual.run(program, 1).results == [(2, 6, pytest.approx(3, rel=0.2))]  # on the modelled clock
