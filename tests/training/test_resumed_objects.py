"""A resume gives callbacks, losses, schedules and samples what the training has changed, and does them no harm."""

import array
import copy
import itertools
import sqlite3
import time
from argparse import Namespace
from concurrent.futures import Future
from datetime import datetime
from fractions import Fraction

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, load, nn, optim, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features, Stream, from_dataset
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


@pytest.mark.thorough(except_for=["now"])
@pytest.mark.parametrize("clock", [time.time, time.monotonic, datetime.now, lambda: time.time() + HOUR])
def test_a_time_that_is_set_once_is_set_again_and_the_counter_goes_on(tmp_path, clock):
    def step(self, run):
        if self.count == 1:
            self._began = clock()

    train(tmp_path, 1, Doing(step, _began=None))
    between = clock()
    train(tmp_path, 2, callback := Doing(step, _began=None))
    assert between < callback._began and callback.count == 6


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


def test_a_resume_is_refused_on_all_ranks_if_one_has_lost_something_unless_that_is_not_stored(tmp_path):
    def step(self, run):
        self.futures += [(run.step, Future())] * run.world.rank

    def main(world):
        train(tmp_path, 1, Doing(step, futures=[]), world)
        with pytest.raises(UsageError, match=r"callback Doing cannot go on .* not_stored = \('futures',\)"):
            train(tmp_path, 2, Doing(step, futures=[]), world)
        train(tmp_path, 2, callback := Doing(step, futures=[], not_stored=("futures",)), world)
        return callback.count, len(callback.futures)

    assert list(virtual.run(main, ranks=2).results) == [(6, 0), (6, 3)]


@pytest.mark.thorough
def test_a_callback_opens_again_what_it_had_opened_and_its_counter_goes_on(tmp_path):
    def step(self, run):
        self.future = self.future or Future()
        self.futures.append(Future())

    callback = resumed(tmp_path, lambda epochs: Doing(step, future=None, futures=[]))
    assert (callback.count, callback.future.done(), len(callback.futures)) == (6, False, 3)


@pytest.mark.thorough
def test_a_callback_whose_counter_keeps_it_from_opening_again_is_told_so(tmp_path):
    def step(self, run):
        self.future = Future() if self.count == 1 else self.future
        self.future.done()

    with pytest.raises(UsageError, match=r"callback Doing: after_step fails .* has not opened its future again"):
        resumed(tmp_path, lambda epochs: Doing(step, future=None))


@pytest.mark.thorough
@pytest.mark.parametrize("use", [len, bool, str, np.asarray, copy.deepcopy, lambda table: table.tolist()])
def test_an_object_that_each_step_replaces_is_refused_only_if_it_is_used_first(tmp_path, use):
    def step(self, run):
        if self.reads and self.table is not None:
            use(self.table)
        self.table = array.array("d", [run.step])

    train(tmp_path, 1, Doing(step, table=None, reads=True))
    with pytest.raises(UsageError, match=r"callback Doing cannot go on .* store its table"):
        train(tmp_path, 2, Doing(step, table=None, reads=True))
    train(tmp_path, 2, callback := Doing(step, table=None, reads=False))
    assert (callback.count, callback.table[0]) == (6, 6)


@pytest.mark.thorough
def test_an_object_that_was_assigned_once_stays_refused_through_later_resumes(tmp_path):
    def step(self, run):
        self.table = array.array("d") if run.step == 1 else self.table

    for epochs in (1, 2, 3):
        train(tmp_path, epochs, callback := Doing(step, table=None))
    with pytest.raises(UsageError, match="no checkpoint can store its table"):
        len(callback.table)


@pytest.mark.thorough
def test_a_schedule_that_has_lost_an_attribute_goes_on_once_its_class_names_that(tmp_path):
    class Caching(Decay):
        table = None

        def rate_of(self, step, steps):
            self.table = self.table or array.array("d", [1])
            return self(step, steps) * self.table[0]

    train(tmp_path / "broken", 1, lr=Caching().rate_of)
    with pytest.raises(UsageError, match=r"function lr cannot go on .* not_stored = \('table',\)"):
        train(tmp_path / "broken", 2, lr=Caching().rate_of)
    Caching.not_stored = ("table",)
    np.testing.assert_equal(*(train(tmp_path / name, 2, lr=Caching().rate_of) for name in ("broken", "whole")))


@pytest.mark.thorough
def test_a_variable_does_not_keep_a_callback_from_opening_again(tmp_path):
    def make(epochs):
        def step(self, run):
            nonlocal calls, future
            calls += 1
            future = Future() if calls == 1 else future
            future.done()

        calls, future = 0, None
        return Doing(step)

    assert resumed(tmp_path, make).count == 6


class Counter:
    __slots__ = ("steps",)


class Counters(Counter):
    __slots__ = ("epochs",)


@pytest.mark.thorough
def test_a_callback_gets_back_its_second_model_its_class_and_what_it_has_deleted(tmp_path):
    def make(epochs):
        class Keeping(Callback):
            history = []  # noqa: RUF012

            def after_step(self, run, step):
                self.second.values["bias"] += 1
                self.share += Fraction(1, 3)
                self.counters.steps += 1
                self.history.append(hasattr(self, "warm"))
                if run.step == 2:
                    del self.warm

        callback = Keeping()
        vars(callback).update(second=nn.Linear(3, 1), share=Fraction(0), counters=Counters(), warm=True)
        nn.load_weights(callback.second, {name: 0 * one for name, one in weights.items()})
        callback.counters.steps = 0
        return callback

    nn.init_weights(layer := nn.Linear(3, 1))
    weights = dict(layer.values)
    callback = resumed(tmp_path, make)
    assert (callback.second.values["bias"].item(), callback.share, callback.counters.steps) == (6, 2, 6)
    assert callback.history == [True, True, False, False, False, False]


@pytest.mark.thorough
def test_callbacks_of_one_class_keep_their_states_if_one_goes(tmp_path):
    def add(self, run):
        self.total += self.by

    for epochs, amounts in ((1, (1, 100)), (2, (100,))):
        callbacks = [Doing(add, by=by, total=0) for by in amounts]
        trainer = Trainer(SoloWorld(), nn.Linear(3, 1), NUMBERS, SAMPLES, lr=0.05, global_batch=8, epochs=epochs)
        fit(trainer, tmp_path, callbacks=callbacks, progress="none")
    assert callbacks[0].total == 600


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


class Noise:
    def __init__(self):
        self.generator, self.mode = np.random.default_rng(0), "weak"

    def __call__(self, x):
        return x + self.generator.normal(0, 0.1 if self.mode == "weak" else 1, 3).astype(np.float32)


class Augmented(Scaled):
    def __init__(self):
        self.transforms = [Noise()]

    def __getitem__(self, at):
        return self.transforms[0](POINTS[at]), POINTS[at, :1]


def with_augmentation():
    data = Augmented()
    callback = Doing(lambda self, run: run.step == 2 and setattr(data.transforms[0], "mode", "strong"))
    return {"samples": from_dataset(data, Scaled()), "callback": callback}


def with_variables():
    class Config:
        heat = 1.0

    class Heated(Tempered):
        def __call__(self, x):
            return self.linear(x) / Config.heat

    def step(self, run):
        nonlocal waited
        waited += 1
        Config.heat *= 1.5 if waited % 2 else 1

    waited = 0
    return {"model": Heated(), "callback": Doing(step)}


def with_a_history():
    class Recording(Callback):
        def after_evaluation(self, run, results):
            self.record(results)

        def record(self, results):
            nonlocal best
            history.append(results["loss"])
            best = dict(best or {"count": 0}, loss=results["loss"])
            best["count"] += 1
            rates[0] = 0.05 / (len(history) + best["count"])

    history, best, rates = [], None, [0.05]
    return {"callback": Recording(), "lr": lambda step, steps: rates[0]}


def with_a_helper():
    class Helper:
        def rate(self):
            rates.append(0.9 * rates[-1])
            return rates[-1]

    def lr(step, steps):
        lr.calls += 1
        return helper.rate() / lr.calls

    helper, rates, lr.calls = Helper(), [0.1], 0
    return {"lr": lr}


def with_samples_in_reserve():
    def use(self, run):
        if run.step >= 3:
            run.trainer.use(self.other)

    other = Features("points", None, -POINTS[6:], POINTS[6:, :1], POINTS[:6], POINTS[:6, :1])
    return {"callback": Doing(use, use, other=other)}


PROGRAMS = {
    "history": with_a_history,
    "helper": with_a_helper,
    "reserve": with_samples_in_reserve,
    "augmentation": with_augmentation,
    "variables": with_variables,
    "loss": lambda: {"task": Task.from_function(WarmLoss())},
    "schedule": lambda: {"lr": Decay()},
    "samples": with_samples,
    "namespace": with_a_namespace,
}


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.thorough(except_for=["history-1"], one_in=3)
def test_a_resumed_run_equals_an_unbroken_one(tmp_path, name, ranks):
    def values(folder, epochs):
        return virtual.run(lambda world: train(folder, epochs, world=world, **PROGRAMS[name]()), ranks=ranks).results

    for epochs in (1, 2, 3):
        broken = values(tmp_path / "broken", epochs)
    np.testing.assert_equal(broken, values(tmp_path / "whole", 3))


@pytest.mark.thorough
def test_a_custom_step_resumes_with_its_variables_and_generators(tmp_path):
    def values(folder, epochs):
        learner = Learner(nn.Linear(3, 1), "sgd", lr=0.05)
        generator, pool, factor = np.random.default_rng(0), [], 1.0

        def step(batch):
            nonlocal factor
            pool.append(batch.inputs.copy())
            x = pool[generator.integers(len(pool))]
            factor *= 0.9
            learner.learn(lambda: factor * ((learner(x) - x[:, :1]) ** 2).sum(axis=1))

        trainer = StepTrainer(SoloWorld(), {"net": learner}, step, SAMPLES, global_batch=8, epochs=epochs)
        fit(trainer, folder, progress="none")
        return dict(trainer.weights())

    values(tmp_path / "broken", 1)
    np.testing.assert_equal(values(tmp_path / "broken", 2), values(tmp_path / "whole", 2))


@pytest.mark.thorough
def test_a_list_that_other_runs_have_filled_stays_and_the_betas_of_a_callback_come_back(tmp_path):
    class Recording(Callback):
        def after_evaluation(self, run, _):
            results.append(run.step)
            optimiser = run.trainer.update.optimiser
            optimiser.betas = (optimiser.betas[0] / 2, 0.99)

    for epochs, results in ((1, []), (2, ["other"])):  # noqa: B007
        trainer = Trainer(SoloWorld(), nn.Linear(3, 1), NUMBERS, SAMPLES, "adam", lr=0.1, global_batch=8, epochs=epochs)
        fit(trainer, tmp_path, callbacks=[Recording()], progress="none")
    assert (results, trainer.update.optimiser.betas) == (["other", 6], (0.225, 0.99))


def with_an_iterator():
    rates = itertools.cycle([0.01, 0.1])
    return {"lr": lambda step, steps: next(rates)}


def with_a_sampler():
    sampler = pytest.importorskip("scipy.stats").qmc.Halton(1, seed=0)
    return {"lr": lambda step, steps: 0.1 * sampler.random().item()}


def with_a_table():
    return {"callback": Doing(lambda self, run: self.table.append(1), table=array.array("d"))}


def with_a_list_in_the_model():
    class Listed(Tempered):
        def __call__(self, x):
            return self.linear(x) / len(marks)

    marks = [0]
    return {"model": Listed(), "callback": Doing(lambda self, run: marks.append(0))}


def with_new_labels():
    def relabel(self, run):
        items[12:] = [(x, 0 * y) for x, y in items[12:]]

    items = [(x, x[:1]) for x in POINTS[:24]]
    return {"samples": from_dataset(items, Scaled()), "callback": Doing(relabel)}


def with_other_samples():
    other = Features("points", None, -POINTS[6:], POINTS[6:, :1], POINTS[:6], POINTS[:6, :1])
    return {"callback": Doing(lambda self, run: run.step == 1 and run.trainer.use(other))}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("make", "message"),
    [
        (with_an_iterator, "no checkpoint can store its rates"),
        (with_a_sampler, "no checkpoint can store its sampler"),
        (with_a_table, "no checkpoint can store its table"),
        (with_a_list_in_the_model, "had changed the model in a way that no checkpoint stores"),
        (with_new_labels, "had changed the targets in a way that no checkpoint stores"),
        (with_other_samples, "had changed the samples in a way that no checkpoint stores"),
    ],
)
def test_a_resume_that_has_lost_a_change_is_refused(tmp_path, make, message):
    train(tmp_path, 1, **make())
    with pytest.raises(UsageError, match=message):
        train(tmp_path, 2, **make())


@pytest.mark.thorough
def test_data_that_on_start_loads_again_resume_and_data_that_grow_are_refused(tmp_path):
    class Loaded(Scaled):
        def __init__(self):
            self.points = POINTS[:24]

        def __len__(self):
            return len(self.points)

        def __getitem__(self, at):
            return self.points[at], POINTS[at, :1]

    def values(folder, epochs, count=24, at_start=True):
        def reload(self, run):
            data.points = POINTS[: count if run.step else 24] * np.float32(1 + run.step // 3)

        data = Loaded()
        return train(folder, epochs, Doing(reload, at_start and reload), samples=from_dataset(data, Scaled()))

    values(tmp_path / "broken", 1)
    with pytest.raises(UsageError, match="make that change again in a callback's on_start"):
        values(tmp_path / "broken", 2, at_start=False)
    np.testing.assert_equal(values(tmp_path / "broken", 2), values(tmp_path / "whole", 2))
    with pytest.raises(UsageError, match="dataset has 30 samples now, expected the 24"):
        values(tmp_path / "grown", 1, count=30)


def test_a_token_beside_the_state_of_a_module_is_in_no_file(tmp_path):
    def build():
        model = Tempered()
        model.settings.hf_token = "hf_0123456789"
        return model

    model = build()
    train(tmp_path, 1, Doing(lambda self, run: setattr(model.settings, "heat", 2.0)), model=model)
    assert not any(b"hf_0123" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
    assert load(tmp_path, build()).settings == model.settings


def test_a_callback_may_not_replace_a_function_of_a_module_unless_that_is_not_stored(tmp_path):
    def run(folder, not_stored):
        model = Tempered()
        model.not_stored = not_stored
        train(folder, 1, Doing(lambda self, run: setattr(model, "activation", np.sin)), model=model)

    with pytest.raises(UsageError, match=r"the model: a callback has replaced the function self\.activation"):
        run(tmp_path / "a", ())
    run(tmp_path / "b", ("activation",))


def assert_resumes_as_unbroken(folder, make):
    """Compare the weights of two runs of the trainer that `make` returns for a number of epochs."""
    found = {}
    for name, epochs in (("whole", 2), ("broken", 1), ("broken", 2)):
        fit(trainer := make(epochs), folder / name, progress="none")
        found[name] = dict(trainer.weights())
    np.testing.assert_equal(found["broken"], found["whole"])


@pytest.mark.thorough
def test_an_optimiser_gets_back_its_variables_and_the_attributes_of_its_class(tmp_path):
    def make(epochs):
        class Slowing(optim.Optimiser):
            count = 0

            def step(self, gradients, lr, scale, copy):
                nonlocal factor
                factor *= 0.9
                Slowing.count += 1
                self.values -= lr * factor * gradients / self.count

        factor = 1.0
        return Trainer(SoloWorld(), nn.Linear(3, 1), NUMBERS, SAMPLES, Slowing, lr=0.1, global_batch=8, epochs=epochs)

    assert_resumes_as_unbroken(tmp_path, make)


@pytest.mark.thorough
def test_a_step_gets_back_a_class_and_its_seeds(tmp_path):
    def make(epochs):
        class Progress:
            steps = 0

            @classmethod
            def advance(cls):
                cls.steps += 1
                return cls.steps

        def step(batch):
            shift = Progress.advance() + parent.spawn(1)[0].normal() + np.random.default_rng(seeds.spawn(1)[0]).normal()
            learner.learn(lambda: ((learner(batch.inputs) - shift) ** 2).sum(axis=1))

        parent, seeds = np.random.default_rng(0), np.random.SeedSequence(1)
        learner = Learner(nn.Linear(3, 1), "sgd", lr=0.05)
        return StepTrainer(SoloWorld(), {"only": learner}, step, SAMPLES, global_batch=8, epochs=epochs)

    assert_resumes_as_unbroken(tmp_path, make)


@pytest.mark.thorough
def test_a_stream_stores_its_place_and_its_text_but_no_secret(tmp_path):
    class Reader:
        def __init__(self):
            self.token, self.signing_key, self.url = "hunter2hunter2", b"hunter2-9f8e7d6c", "ftp://me:hunter2@host"
            self.password, self.key, self.rest = None, "", ""

        def __call__(self, step):
            at = len(self.key + self.rest) % 20
            self.password, self.key, self.rest = "hunter2!", f"{self.key}0123456.tar", f"{self.rest} password: 1"
            return POINTS[at : at + 8], POINTS[at : at + 8, :1]

    def make(epochs):
        stream = Stream(Reader(), 3, example=POINTS[:2])
        return Trainer(SoloWorld(), nn.Linear(3, 1), NUMBERS, stream, lr=0.05, epochs=epochs)

    assert_resumes_as_unbroken(tmp_path, make)
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"0123456.tar" in stored and b"hunter2" not in stored and b"hunter2".hex().encode() not in stored


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "form", "is_stored"),
    [
        ("access_token", "hunter2-{}", False),
        ("token", "hunter2-{}", False),
        ("header", "Bearer hunter2-{}", False),
        ("url", "https://example.org/a?sig=hunter2-{}", False),
        ("next_page_token", "hunter2-{}", True),
    ],
)
def test_a_stream_goes_on_without_the_token_that_it_has_fetched(tmp_path, name, form, is_stored):
    """The token tells the place, too, while other state is stored."""

    class Reader:
        def __init__(self):
            self.login, self.calls = {name: "-0"}, 0

        def __call__(self, step):
            at = int(self.login[name].rpartition("-")[2])
            self.login[name], self.calls = form.format(at + 1), self.calls + 1
            return POINTS[at : at + 8] + self.calls, POINTS[at : at + 8, :1]

    def make(epochs):
        stream = Stream(Reader(), 3, example=POINTS[:2])
        return Trainer(SoloWorld(), nn.Linear(3, 1), NUMBERS, stream, lr=0.01, epochs=epochs)

    assert_resumes_as_unbroken(tmp_path, make)
    assert any(b"hunter2" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()) == is_stored


@pytest.mark.thorough
def test_a_callback_gets_back_the_evaluations_that_it_has_kept(tmp_path):
    def step(self, run):
        self.results.append(run.trainer.evaluate())

    train(tmp_path / "whole", 2, whole := Doing(step, results=[]))
    broken = resumed(tmp_path / "broken", lambda epochs: Doing(step, results=[]))
    assert [one.metrics for one in broken.results] == [one.metrics for one in whole.results]


@pytest.mark.thorough
def test_a_callback_gets_back_texts_that_it_has_collected_and_stores_no_secret_beside_them(tmp_path):
    def step(self, run):
        self.tokens.append(f"something{run.step}")
        self.command.append(f"say password: {run.step}")

    for epochs in (1, 2, 3):
        train(tmp_path, epochs, callback := Doing(step, tokens=[], command=["--api-key=hunter2hunter2"]))
    assert callback.tokens == [f"something{at}" for at in range(1, 10)]
    assert callback.command == ["--api-key=hunter2hunter2", *(f"say password: {at}" for at in range(1, 10))]
    assert not any(b"hunter2" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


@pytest.mark.thorough
def test_a_callback_gets_back_a_list_in_a_class_that_the_schedule_names_too(tmp_path):
    def start(epochs):
        class Shared:
            rate, steps = 0.05, []

        class Noting(Callback):
            def after_step(self, run, step):
                Shared.steps.append(run.step)

        train(tmp_path, epochs, Noting(), lr=lambda step, steps: Shared.rate)
        return Shared.steps

    assert [start(1), start(2)] == [[1, 2, 3], [1, 2, 3, 4, 5, 6]]
