"""A resume gives callbacks, losses, schedules and samples what the training has changed, and does them no harm."""

import sqlite3
import time
from argparse import Namespace
from concurrent.futures import Future
from datetime import datetime

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features, from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS, Task

POINTS = np.random.default_rng(0).standard_normal((30, 3)).astype(np.float32)
SAMPLES = Features("points", None, POINTS[6:], POINTS[6:, :1], POINTS[:6], POINTS[:6, :1])
HOUR = 3600


def train(folder, epochs, callback=None, world=None, model=None, task=NUMBERS, samples=SAMPLES, lr=None):
    model, lr = model or nn.Linear(3, 1), lr or (lambda step, steps: 0.05)
    trainer = Trainer(world or SoloWorld(), model, task, samples, lr=lr, global_batch=8, epochs=epochs)
    fit(trainer, folder, callbacks=[callback] if callback else [], progress="none")
    return trainer.values


class Doing(Callback):
    def __init__(self, step, start=None, **attributes):
        vars(self).update(attributes, _step=step, _start=start, count=0)

    def on_start(self, run):
        if self._start:
            self._start(self, run)

    def after_step(self, run, step):
        self.count += 1
        self._step(self, run)


def resumed(folder, make):
    """Return the callback of a second start, for three more steps. `make` is given the number of epochs."""
    for epochs in (1, 2):
        train(folder, epochs, callback := make(epochs))
    return callback


@pytest.mark.parametrize("clock", [time.time, time.monotonic, datetime.now, lambda: time.time() + HOUR])
def test_a_time_that_is_set_once_is_set_again(tmp_path, clock):
    def step(self, run):
        if self.count == 1:
            self._began = readings[run.step] = clock()

    readings = {}
    assert resumed(tmp_path, lambda epochs: Doing(step, _began=None))._began is readings[4]


def test_a_counter_and_a_first_loss_go_on_beside_a_time_and_a_cursor(tmp_path):
    def start(self, run):
        self._last, self.cursor = time.time(), connection.cursor()

    def step(self, run):
        self._last, self.first, self.run = time.time(), self.first or run.step + 0.5, run

    connection = sqlite3.connect(":memory:")
    callback = resumed(tmp_path, lambda epochs: Doing(step, start, first=None))
    connection.close()
    assert (callback.count, callback.first) == (6, 1.5)


def test_edited_settings_and_sizes_stay_beside_what_goes_on(tmp_path):
    def start(self, run):
        self.late = [0] * 100 * len(self.marks)

    def step(self, run):
        self.settings["seen"] += 1
        self.marks[run.step - 1] = self.late[100 * run.step - 100] = 1
        self.grown = np.append(self.grown, run.step)

    def make(epochs):
        settings = {"seen": 0, "every": epochs, f"new in {epochs}": [epochs]}
        return Doing(step, start, settings=settings, marks=np.zeros(3 * epochs), grown=np.zeros(0))

    callback = resumed(tmp_path, make)
    assert (callback.settings["seen"], callback.settings["every"], callback.settings["new in 2"]) == (6, 2, [2])
    assert callback.marks.tolist() == callback.late[::100] == [0, 0, 0, 1, 1, 1]
    assert callback.grown.tolist() == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(("not_stored", "count"), [((), 3), (("futures",), 6)])
def test_a_callback_begins_anew_on_all_ranks_if_one_has_what_cannot_be_stored(tmp_path, not_stored, count):
    def step(self, run):
        self.futures += [Future()] * run.world.rank

    def main(world):
        for epochs in (1, 2):
            train(tmp_path, epochs, callback := Doing(step, futures=[], not_stored=not_stored), world)
        return callback.count, len(callback.futures)

    assert list(virtual.run(main, ranks=2).results) == [(count, 0), (count, 3)]


def test_a_flag_does_not_keep_on_start_from_opening_again(tmp_path):
    def start(self, run):
        if not self.is_open:
            self.future, self.is_open = Future(), True
        if not run.step:
            self.base = 7

    callback = resumed(tmp_path, lambda epochs: Doing(lambda self, run: self.future.done(), start, is_open=False))
    assert (callback.count, callback.base) == (6, 7)


class WarmLoss:
    __name__ = "warm"
    calls = 0

    def __call__(self, outputs, targets):
        self.calls += 1
        return ((outputs - targets) ** 2).sum(axis=1) * min(1, self.calls / 50)


class Decay:
    rate = 0.1

    def __call__(self, step, steps):
        self.rate *= 0.8
        return self.rate


class Scaled:
    scale = 1.0

    def __len__(self):
        return 24

    def __getitem__(self, at):
        return POINTS[at] * np.float32(self.scale), POINTS[at, :1]


class Tempered(nn.Module):
    def __init__(self):
        self.linear, self.settings, self.activation = nn.Linear(3, 1), Namespace(heat=1.0), np.tanh

    def __call__(self, x):
        return self.activation(self.linear(x)) / self.settings.heat


def with_samples():
    data = Scaled()
    callback = Doing(lambda self, run: run.step == 3 and setattr(data, "scale", 0.5))
    return {"samples": from_dataset(data, Scaled()), "callback": callback}


def with_a_namespace():
    model = Tempered()
    return {"model": model, "callback": Doing(lambda self, run: setattr(model.settings, "heat", 1 + run.step / 9))}


PROGRAMS = {
    "loss": lambda: {"task": Task.from_function(WarmLoss())},
    "schedule": lambda: {"lr": Decay()},
    "samples": with_samples,
    "namespace": with_a_namespace,
}


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_resumed_run_equals_an_unbroken_one(tmp_path, name, ranks):
    def values(folder, epochs):
        return virtual.run(lambda world: train(folder, epochs, world=world, **PROGRAMS[name]()), ranks=ranks).results

    for epochs in (1, 2, 3):
        broken = values(tmp_path / "broken", epochs)
    np.testing.assert_equal(broken, values(tmp_path / "whole", 3))


def test_a_callback_may_not_replace_a_function_of_a_module_unless_that_is_not_stored(tmp_path):
    def run(folder, not_stored):
        model = Tempered()
        model.not_stored = not_stored
        train(folder, 1, Doing(lambda self, run: setattr(model, "activation", np.sin)), model=model)

    with pytest.raises(UsageError, match=r"the model: a callback has replaced the function self\.activation"):
        run(tmp_path / "a", ())
    run(tmp_path / "b", ("activation",))
