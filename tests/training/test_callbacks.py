"""Callbacks: when they are called, what they log, how they stop a run, and what a checkpoint keeps of them."""

import json
import logging
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import safetensors.numpy
from safetensors.numpy import load_file, save_file

import mpitrain
from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.data import Features, Stream
from mpitrain.models import CLASSES, Metric
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import SGD
from mpitrain.parallel import strategy_named
from mpitrain.tools.pages.report import report_page
from mpitrain.tools.pages.run_data import RunData
from mpitrain.training.loop.callbacks import Monitor, Standing

POINTS = np.random.default_rng(0).normal(100, 10, (60, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 100) * 1
SAMPLES = Features("halves", 2, POINTS[20:], LABELS[20:], POINTS[:20], LABELS[:20])
fit = partial(mpitrain.fit, progress="none")


def network():
    return Sequential(a=Linear(2, 4, activation="tanh"), b=Linear(4, 2))


def trainer(world=None, task=CLASSES, samples=SAMPLES, **options):
    """Return a trainer with 4 steps in an epoch."""
    options = {"lr": 0.05, "global_batch": 10, "epochs": 9} | options
    return Trainer(world or init("solo"), network(), task, samples, **options)


def lines(folder, *kinds):
    every = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line for line in every if line["kind"] in kinds]


class Diary(Callback):
    def __init__(self):
        self.calls = []

    def on_start(self, run):
        self.calls.append(f"start {run.step}")

    def after_step(self, run, step):
        self.calls.append(step.step)
        run.log(twice=2 * step.step)

    def after_evaluation(self, run, results):
        self.calls.append(f"evaluation {run.step} {run.epoch}")
        run.log(gap=results["loss"] - results["train_loss"])

    def on_end(self, run):
        self.calls.append("end")
        run.log(final=np.float32(7))
        run.summary["calls"] = len(self.calls)


def test_hooks_are_called_in_order_and_their_values_are_kept(tmp_path):
    summary = fit(trainer(epochs=2), tmp_path, callbacks=[diary := Diary()])
    assert diary.calls == ["start 0", 1, 2, 3, 4, "evaluation 4 1", 5, 6, 7, 8, "evaluation 8 2", "end"]
    assert [line["twice"] for line in lines(tmp_path, "step")] == [2, 4, 6, 8, 10, 12, 14, 16]
    assert all(line["gap"] == line["test_loss"] - line["train_loss"] for line in lines(tmp_path, "epoch"))
    assert lines(tmp_path, "end") == [{"kind": "end", "step": 8, "epoch": 2, "final": 7}]
    assert summary["calls"] == json.loads((tmp_path / "summary.json").read_text())["calls"] == 12


def test_tensorboard_and_the_report_show_them(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    task = CLASSES.with_metrics(Metric("<b>count", lambda logits, labels: len(labels), float))
    fit(trainer(task=task, epochs=2), tmp_path, callbacks=[Diary(), KeepBest("accuracy")], tensorboard=True)
    tags = EventAccumulator(str(tmp_path / "tensorboard")).Reload().Tags()["tensors"]
    assert {"step/twice", "epoch/gap", "epoch/test_<b>count"} <= set(tags)
    best = max(lines(tmp_path, "epoch"), key=lambda line: line["test_accuracy"])
    page = str(report_page([RunData.of_run(tmp_path, {}, "finished")]))
    assert f"<td>best epoch<td>{best['epoch']} (step {best['step']}): accuracy {best['test_accuracy']:.4g}" in page
    assert "<td>held-out &lt;b&gt;count<td>20" in page and "<b>count" not in page
    assert all(f'"{title}"' in page for title in ("twice", "gap", "learning rate"))


@pytest.mark.thorough(except_for=["server"])
@pytest.mark.parametrize("strategy", ["sync", "local", "server"])
def test_evaluations_every_some_steps(tmp_path, strategy):
    def program(world):
        fit(trainer(world, epochs=2, strategy=strategy_named(strategy)), tmp_path, eval_every=3)

    virtual.run(program, 2)
    found = [(line["kind"], line["step"], "test_loss" in line) for line in lines(tmp_path, "epoch", "evaluation")]
    assert found == [("evaluation", 3, True), ("epoch", 4, False), ("evaluation", 6, True), ("epoch", 8, True)]


class StopAt(Callback):
    def __init__(self, step):
        self.at = step

    def after_step(self, run, step):
        if run.world.rank == run.world.size - 1 and step.step >= self.at:
            run.stop("enough")


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8])
def test_one_rank_stops_all_at_once(tmp_path, ranks):
    summaries = virtual.run(lambda world: fit(trainer(world), tmp_path, callbacks=[StopAt(6)]), ranks).results
    assert {(summary["steps"], summary["stopped"]) for summary in summaries} == {(6, "enough")}


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("strategy", ["local", "sgp", "adpsgd", "server"])
def test_replicas_with_their_own_models_stop_together(tmp_path, strategy):
    def program(world):
        return fit(trainer(world, strategy=strategy_named(strategy), epochs=99), tmp_path, callbacks=[StopAt(6)])

    ((steps, reason),) = {(summary["steps"], summary["stopped"]) for summary in virtual.run(program, 3).results}
    assert 5 <= steps < 140 and reason == "enough"


@pytest.mark.thorough
def test_a_stopped_run_stays_stopped_until_its_callback_changes(tmp_path, capsys):
    fit(trainer(), tmp_path, callbacks=[StopAt(6)])
    assert fit(again := trainer(), tmp_path, callbacks=[StopAt(6)])["steps"] == again.done == 6
    assert f"{tmp_path} was stopped at step 6: enough; to go on, change what stopped it" in capsys.readouterr().err
    (tmp_path / "summary.json").unlink()  # as if it had been killed after its last checkpoint
    assert fit(trainer(), tmp_path, callbacks=[StopAt(6)])["stopped"] == "enough"
    assert fit(trainer(), tmp_path, callbacks=[StopAt(9)])["steps"] == 9
    assert "stopped" not in fit(trainer(), tmp_path)


class Scripted(Callback):
    """Logs one of the `values` after each epoch, on rank 0 alone, and keeps that epoch's weights."""

    def __init__(self, *values):
        self.values, self.weights = values, {}

    def after_evaluation(self, run, results):
        self.weights[run.epoch] = dict(run.trainer.weights())
        if run.world.rank == 0:
            run.log(quality=self.values[run.epoch - 1] if run.step % 4 == 0 else -9)


@pytest.mark.thorough
@pytest.mark.parametrize("pause", [None, 8, 14, 16])
@pytest.mark.parametrize(("min_delta", "last"), [(0, 6), (0.5, 5)])
def test_patience_and_the_best_weights_survive_a_pause(tmp_path, pause, min_delta, last):
    def program(steps, world):
        script = Scripted(1, 3, 3.25, float("nan"), 3.125, 2, 9, 9, 9)
        callbacks = [script, EarlyStopping("quality", 3, min_delta=min_delta, mode="max")]
        return fit(
            trainer(world, steps=steps), tmp_path, callbacks=[*callbacks, KeepBest("quality", mode="max")]
        ), script

    weights = virtual.run(partial(program, pause), 3).results[0][1].weights if pause else {}
    summary, script = virtual.run(partial(program, None), 3).results[2]
    assert (summary["steps"], summary["stopped"]) == (4 * last, "quality has not improved in 3 evaluations")
    assert summary["best"] == {"metric": "quality", "value": 3.25, "step": 12, "epoch": 3}
    for name, array in load_file(tmp_path / "best.safetensors").items():
        np.testing.assert_array_equal(array, (weights | script.weights)[3][name])
    assert ["quality" in line for line in lines(tmp_path, "epoch")][2:5] == [True, False, True]


class Counting(Callback):
    def __init__(self):
        self.seen, self.sums = [], np.zeros((2, 2))

    def after_step(self, run, step):
        self.seen.append(np.int64(step.step))
        self.sums += step.step

    def state(self):
        return {"seen": self.seen, "sums": self.sums}

    def load_state(self, state):
        self.seen, self.sums = state["seen"], state["sums"]


@pytest.mark.gate
@pytest.mark.thorough
def test_the_state_of_a_callback_is_in_the_checkpoint(tmp_path):
    fit(trainer(steps=5), tmp_path, callbacks=[Counting(), Counting()])

    def program(world):
        fit(trainer(world, steps=7), tmp_path, callbacks=[EarlyStopping(), *(counting := [Counting() for _ in "abc"])])
        return [(one.seen, one.sums[1, 1]) for one in counting]

    assert virtual.run(program, 2).results == 2 * [[(list(range(1, 8)), 28)] * 2 + [([6, 7], 13)]]


class Calling(Callback):
    def __init__(self, after_step=None, state=dict):
        self.state = state
        if after_step:
            self.after_step = lambda run, step: after_step(run)


@pytest.mark.parametrize(
    ("callbacks", "line"),
    [
        ([EarlyStopping("f1")], r"EarlyStopping\('f1'\): expected one of loss, accuracy, train_loss; for another"),
        ([KeepBest("f1", mode="max")], r"KeepBest\('f1'\): expected one of loss, accuracy, train_loss; a callback"),
        ([KeepBest(), KeepBest("accuracy")], "KeepBest: found several, expected one"),
        ([Calling(lambda run: run.log(loss=1))], "run.log: the name loss is one of the run's own"),
        ([Calling(lambda run: run.log(x=[1, 2]))], r"run.log: x is \[1, 2\], expected one number"),
        ([Calling(state=lambda: {"x": {1}})], "callback Calling: its state has set inside, expected numbers"),
        ([Calling(state=lambda: {"x": [{1: 2}]})], "callback Calling: its state has the key 1, expected text"),
    ],
)  # fmt: skip
def test_mistakes_are_one_line(tmp_path, callbacks, line):
    with pytest.raises(UsageError, match=f"^{line}"):
        fit(trainer(), tmp_path, callbacks=callbacks)
    assert fit(trainer(epochs=1), tmp_path)["steps"] == 4  # the folder is free again


def test_best_weights_of_a_stranger_are_not_overwritten(tmp_path):
    save_file({"x": np.ones(1)}, tmp_path / "best.safetensors")
    with pytest.raises(UsageError, match=r"holds best\.safetensors, but no checkpoint"):
        fit(trainer(), tmp_path, callbacks=[KeepBest()])


def test_a_stream_without_held_out_samples_resumes(tmp_path):
    def run(folder, steps):
        stream = Stream(lambda step: SAMPLES.batch(np.arange(step, step + 5)), 4, example=POINTS)
        training = trainer(samples=stream, global_batch=None, epochs=3, steps=steps)
        return fit(training, tmp_path / folder, callbacks=[KeepBest("train_loss")])

    run("run", 6)
    summary = run("run", None)
    assert summary["parameters_sha256"] == run("straight", None)["parameters_sha256"] and summary["test_loss"] is None
    assert not RunData.of_run(tmp_path / "run", {}, "finished").damaged


@pytest.mark.gate
@pytest.mark.thorough
def test_predict_normalises_as_the_training_did_also_without_mpi(tmp_path):
    fit(training := trainer(), tmp_path)
    outputs = training.predict(POINTS)
    assert (outputs.argmax(axis=1) == LABELS).mean() > 0.9
    np.testing.assert_allclose(training.model.predict(POINTS), outputs, atol=1e-6)
    assert training.predict(POINTS[:0]).shape == (0, 2)
    program = (
        "import sys, mpitrain\nfrom mpitrain.nn import *\nsys.modules['mpi4py'] = None\n"
        "model = Sequential(a=Linear(2, 4, activation='tanh'), b=Linear(4, 2))\n"
        f"print(mpitrain.load({str(tmp_path)!r}, model).predict({POINTS[:3].tolist()}).tolist())"
    )
    printed = subprocess.run([sys.executable, "-c", program], text=True, capture_output=True, check=True).stdout
    np.testing.assert_allclose(json.loads(printed), outputs[:3], atol=1e-5)
    for arguments, options, line in (
        ((tmp_path,), {}, r"a run of a model of your own, expected that model: load\(folder, model\)"),
        ((tmp_path, network()), {"best": True}, "no best.safetensors there"),
        ((tmp_path, Sequential(a=Linear(2, 5), b=Linear(5, 2))), {}, r"found \(4, 2\) for b.weight, expected shape"),
        ((tmp_path / "none", network()), {}, "no checkpoint there"),
    ):
        with pytest.raises(UsageError, match=line):
            mpitrain.load(*arguments, **options)


def test_load_refuses_a_file_with_a_call_that_loads_it(tmp_path):
    training = trainer()
    fit(training, tmp_path)
    model = network()
    with pytest.raises(UsageError, match="a file, expected the folder of a run; for a file of weights, use ") as caught:
        mpitrain.load(tmp_path / "weights.safetensors", model)
    eval(str(caught.value).partition(", use ")[2], {"nn": mpitrain.nn, "safetensors": safetensors, "model": model})
    np.testing.assert_array_equal(model.layers["b"].values["weight"], dict(training.weights())["b.weight"])


def test_predict_refuses_other_inputs_on_each_rank():
    with pytest.raises(UsageError, match=r"^predict: the ranks have different inputs, expected the same on all"):
        virtual.run(lambda world: trainer(world).predict(POINTS[world.rank :][:5]), 2)


def test_a_program_with_logging_gets_the_messages_there(tmp_path, caplog, capsys):
    fit(trainer(epochs=1), tmp_path)
    fit(trainer(epochs=2, lr=0.01), tmp_path)
    changed = "lr=0.05 has changed to lr=0.01; the run continues with that"
    assert caplog.record_tuples == [
        ("mpitrain", logging.WARNING, f"{tmp_path}/checkpoints/4: {changed}"),
        ("mpitrain", logging.INFO, f"{tmp_path} continues at step 4 of 8"),
    ]
    assert capsys.readouterr() == ("", "")


def test_a_program_without_logging_sees_them_too():
    program = "from mpitrain.base.messages.log import logger; logger.info('a note'); logger.warning('a \\x1b warning')"
    done = subprocess.run([sys.executable, "-c", program], text=True, capture_output=True, check=True)
    assert (done.stdout, done.stderr) == ("a note\n", "a \\x1b warning\n")


def test_callbacks_on_rank_0_alone_are_refused(tmp_path):
    with pytest.raises(UsageError, match=r"^callbacks: rank 0 has \[KeepBest\] and rank 1 has \[\], expected the same"):
        virtual.run(lambda world: fit(trainer(world), tmp_path, callbacks=[KeepBest()][world.rank :]), 2)


def test_a_run_stays_stopped_if_settings_differ_between_ranks(tmp_path):
    for _ in range(2):
        outcome = virtual.run(lambda world: fit(trainer(world), tmp_path, callbacks=[StopAt(5 + world.rank)]), 2)
        assert [summary["steps"] for summary in outcome.results] == [6, 6]


def test_the_best_weights_by_an_earlier_metric_are_kept(tmp_path):
    fit(trainer(epochs=1), tmp_path, callbacks=[KeepBest("accuracy")])
    before = (tmp_path / "best.safetensors").read_bytes()
    assert fit(trainer(epochs=2), tmp_path, callbacks=[KeepBest()])["best"]["step"] == 8
    assert (tmp_path / "best-4.safetensors").read_bytes() == before


def test_the_best_result_on_other_data_does_not_count(tmp_path):
    fit(trainer(epochs=5), tmp_path, callbacks=[KeepBest(), EarlyStopping(patience=1)])
    flipped = Features("halves", 2, POINTS[20:], 1 - LABELS[20:], POINTS[:20], 1 - LABELS[:20])
    summary = fit(trainer(samples=flipped, epochs=6), tmp_path, callbacks=[KeepBest(), EarlyStopping(patience=1)])
    assert summary["best"]["step"] == 24 and "stopped" not in summary and (tmp_path / "best-20.safetensors").exists()


def test_a_hook_of_another_framework_is_refused(tmp_path):
    with pytest.raises(UsageError, match="callback Keras: nothing calls on_epoch_end, expected one of the hooks"):
        fit(trainer(epochs=1), tmp_path, callbacks=[type("Keras", (Callback,), {"on_epoch_end": print})()])


def tied_run(folder, steps, patience, ranks=1):
    """Train with a result that never changes. The held-out loss falls for three epochs, and then rises steeply."""
    task = CLASSES.with_metrics(Metric("flat", lambda logits, labels: [1], lambda total: 1))
    options = {"lr": lambda step, steps: 0.05 if step < 12 else -0.3, "optimiser": partial(SGD, momentum=0)}

    def program(world):
        callbacks = [EarlyStopping("flat", patience, mode="max"), KeepBest("flat", mode="max")]
        return fit(trainer(world, task, steps=steps, **options), folder, callbacks=callbacks)

    summary = virtual.run(program, ranks).results[0]
    return summary["best"]["step"], summary["steps"]


@pytest.mark.thorough
@pytest.mark.parametrize(("pause", "ranks"), [(None, 1), (8, 2), (12, 3), (16, 5)])
def test_the_loss_breaks_ties(tmp_path, pause, ranks):
    if pause:
        tied_run(tmp_path, pause, 2)
    assert tied_run(tmp_path, None, 2, ranks) == (12, 20)
    losses = {line["step"]: line["test_loss"] for line in lines(tmp_path, "epoch")}
    assert min(losses, key=losses.get) == 12
    best = trainer(initial=tmp_path / "best.safetensors")
    assert best.evaluate().loss == pytest.approx(losses[12], rel=1e-5)


@pytest.mark.thorough
@pytest.mark.parametrize(("pause", "best", "last"), [(8, 12, 24), (12, 4, 16)])
def test_a_state_without_the_loss_finds_it_in_the_metrics(tmp_path, monkeypatch, pause, best, last):
    with monkeypatch.context() as patch:  # as 0.3.0, which kept the first evaluation and stored no loss
        patch.setattr(Monitor, "_standing", lambda self, results: Standing(results["flat"], None))
        assert tied_run(tmp_path, pause, 3) == (4, pause)
    assert tied_run(tmp_path, None, 3, ranks=2) == (best, last)
