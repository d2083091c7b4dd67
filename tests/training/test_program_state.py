"""Callbacks, streams and the global generators go on after a resume as in an unbroken run, on each rank."""

import itertools
import queue
import random
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback, EarlyStopping
from mpitrain.data import Features, Stream
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.training.store.checkpoint import newest_in

POINTS = np.random.default_rng(0).standard_normal((30, 3)).astype(np.float32)
SAMPLES = Features("points", None, POINTS[6:], POINTS[6:, :1], POINTS[:6], POINTS[:6, :1])


def train(world, folder, epochs, callbacks=(), lr=0.05):
    trainer = Trainer(world, nn.Linear(3, 1), NUMBERS, SAMPLES, lr=lr, global_batch=8, epochs=epochs)
    fit(trainer, folder, callbacks=callbacks, progress="none")
    return trainer


class Stated(Callback):
    def __init__(self, rank):
        self._rank, self.seen, self.names = rank, np.zeros(1 + rank), []

    def after_step(self, run, step):
        self.seen += 1 + 100 * self._rank
        self.names.append(f"rank {self._rank}")

    def state(self):
        return {"seen": self.seen, "names": self.names} if self._rank != 1 else {"seen": self.seen}

    def load_state(self, state):
        self.seen, self.names = state["seen"], state.get("names", [])


@pytest.mark.thorough
def test_each_rank_gets_its_own_state_back(tmp_path):
    def main(world, epochs):
        train(world, tmp_path, epochs, [callback := Stated(world.rank)])
        return callback.seen.tolist(), len(callback.names)

    virtual.run(partial(main, epochs=1), ranks=3)
    assert list(virtual.run(partial(main, epochs=2), ranks=3).results) == [([6], 6), ([606] * 2, 3), ([1206] * 3, 6)]
    assert list(virtual.run(partial(main, epochs=2), ranks=2).results) == [([6], 6), ([606] * 2, 0)]
    assert virtual.run(partial(main, epochs=2), ranks=4).results[3] == ([6], 6)  # a new rank gets rank 0's


@pytest.mark.thorough
def test_equal_states_are_written_once_and_large_ones_in_files_of_one_kind(tmp_path):
    virtual.run(lambda world: train(world, tmp_path / "equal", 1, [Stated(0)]), ranks=5)
    assert len(newest_in(tmp_path / "equal").states) == 1
    virtual.run(lambda world: train(world, tmp_path / "own", 1, [Stated(1000 * world.rank)]), ranks=5)
    assert (tmp_path / "own/checkpoints/3/manifest.json").read_text().count('"program.each"') == 2


class Schedule(Callback):
    """Has no `state`, and decides the rate by a counter, a history, a generator, and what it has drawn at the start."""

    def __init__(self, rank):
        self.rate, self.history, self.start = 0.05, [], None
        self.generator, self.own = np.random.default_rng(0), np.random.default_rng(rank)
        self.drawn = []

    def on_start(self, run):
        self.run, self._count = run, 0
        if run.step == 0:
            self.start = self.generator.random()

    def after_step(self, run, step):
        self._count += 1
        self.history.append(step)
        self.drawn.append(self.own.random())
        self.rate = 0.05 * self.start * self.generator.random() / self._count + self.history[0].loss / 1000


def scheduled(world, folder, epochs):
    schedule = Schedule(world.rank)
    trainer = train(world, folder, epochs, [schedule], lr=lambda step, steps: schedule.rate)
    return trainer.values, [one.step for one in schedule.history], schedule.drawn


@pytest.mark.thorough
def test_a_callback_without_state_trains_as_in_an_unbroken_run(tmp_path):
    whole = virtual.run(partial(scheduled, folder=tmp_path / "whole", epochs=3), ranks=2).results
    for epochs in (1, 2, 3):
        resumed = virtual.run(partial(scheduled, folder=tmp_path / "broken", epochs=epochs), ranks=2).results
    np.testing.assert_equal(resumed, whole)


@pytest.mark.thorough
def test_on_more_ranks_none_draws_the_numbers_of_another(tmp_path):
    whole = scheduled(SoloWorld(), tmp_path / "whole", 2)
    scheduled(SoloWorld(), tmp_path / "broken", 1)
    resumed = virtual.run(partial(scheduled, folder=tmp_path / "broken", epochs=2), ranks=3).results
    np.testing.assert_allclose(resumed[2][0], whole[0], atol=1e-6)
    drawn = [*whole[2][:3], *(number for result in resumed for number in result[2][3:])]
    assert len(set(drawn)) == 3 + 3 * 3


def test_a_subclass_of_ours_keeps_its_attributes_too_but_those_not_stored(tmp_path):
    class Counting(EarlyStopping):
        not_stored = ("here",)
        total = here = 0

        def after_step(self, run, step):
            self.total += 1
            self.here += 1

    for epochs in (1, 2):
        train(SoloWorld(), tmp_path, epochs, [callback := Counting()])
    assert (callback.total, callback.here) == (6, 3)


def test_an_iterator_in_a_callback_is_refused_but_not_a_file(tmp_path):
    class Writing(Callback):
        def after_step(self, run, step):
            print(next(self.numbers), file=self.file)

    callback = Writing()
    with (tmp_path / "log").open("w") as callback.file:
        callback.numbers = itertools.count()
        with pytest.raises(UsageError, match=r"callback Writing: self.numbers holds an iterator"):
            train(SoloWorld(), tmp_path / "a", 1, [callback])
        callback.not_stored = ("numbers",)
        train(SoloWorld(), tmp_path / "a", 1, [callback])


@pytest.mark.parametrize("name", ["on_epoch_end", "after_eval", "afterstep", "before_step", "after_evalutaion"])
def test_a_misspelt_hook_is_refused_before_the_training(tmp_path, name):
    kind = type("Mine", (Callback,), {name: lambda self, run, results: None, "on_end": lambda self, run: None})
    with pytest.raises(UsageError, match=f"callback Mine: nothing calls {name}, expected one of the hooks on_start"):
        train(SoloWorld(), tmp_path, 1, [kind()])
    assert not list(tmp_path.glob("checkpoints/*"))


def test_a_method_that_the_callback_calls_itself_is_no_misspelt_hook(tmp_path):
    class Base(Callback):
        after_steps = 2

        def after_step(self, run, step):
            if self.after_warmup(step):
                run.stop("warm")

    class Warm(Base):
        def after_warmup(self, step):
            return step.step >= self.after_steps

    assert train(SoloWorld(), tmp_path, 1, [Warm()]).done == 2


# Each of these returns the function of a stream, which gives one number for each step.


def of_a_closure(rank):
    generator = np.random.default_rng(rank)
    return lambda step: generator.random() + step


def of_a_position(rank):
    position = rank

    def draw(step):
        nonlocal position
        position += 10
        return position / 100

    return draw


def of_an_iterator(rank):
    numbers = (number / 100 for number in itertools.count(rank, 10))
    return lambda step: next(numbers)


def of_an_iterator_with_noise(rank):
    numbers, generator = itertools.count(rank, 10), np.random.default_rng(0)
    return lambda step: next(numbers) / 100 + generator.random() / 1e12


def of_a_library(rank):
    numbers = queue.SimpleQueue()
    for number in range(rank, 100, 10):
        numbers.put(number / 100)
    return lambda step: numbers.get()


class Walk:
    def __init__(self, rank):
        self.place, self.generator = np.zeros(1), random.Random(rank)

    def __call__(self, step):
        self.place += self.generator.random()
        return self.place[0]


def of_numpy(rank):
    np.random.seed(rank)
    return lambda step: np.random.random() + random.Random(step).random()


def of_the_step(rank):
    return lambda step: step % 3 + rank / 10


def streamed(world, kind, folder, epochs):
    draw, last = kind(world.rank), {}

    def next_batch(step):
        last[step] = number = float(draw(step))
        return np.full((2, 3), number, np.float32), np.ones((2, 1), np.float32)

    next_batch.not_stored = ("last",)
    stream = Stream(next_batch, 3, example=POINTS[:1])
    trainer = Trainer(world, nn.Linear(3, 1), NUMBERS, stream, lr=0.001, epochs=epochs, schedule="constant")
    fit(trainer, folder, progress="none")
    return trainer.values, [last[step] for step in range(3 * epochs - 3, 3 * epochs)]


KINDS = [of_a_closure, of_a_position, of_an_iterator, of_an_iterator_with_noise, of_a_library, Walk, of_the_step]


@pytest.mark.thorough(except_for=["of_an_iterator-1"])
@pytest.mark.parametrize(
    ("kind", "ranks"),
    [(of_numpy, 1), (of_an_iterator, 1), *(pytest.param(kind, 2, marks=pytest.mark.thorough) for kind in KINDS)],
)
def test_a_resumed_stream_gives_the_batches_of_an_unbroken_one(tmp_path, kind, ranks):
    whole = virtual.run(partial(streamed, kind=kind, folder=tmp_path / "whole", epochs=3), ranks=ranks).results
    for epochs in (1, 2, 3):
        main = partial(streamed, kind=kind, folder=tmp_path / "broken", epochs=epochs)
        resumed = virtual.run(main, ranks=ranks).results
    np.testing.assert_equal(resumed, whole)


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS[:-1])
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 2)])
def test_on_other_ranks_a_stream_repeats_no_batch(tmp_path, kind, before, after):
    numbers = []
    for ranks, epochs in ((before, 1), (after, 2)):
        results = virtual.run(partial(streamed, kind=kind, folder=tmp_path, epochs=epochs), ranks=ranks).results
        numbers += [round(number % 1, 9) for _, some in results for number in some]
    assert len(set(numbers)) == 3 * (before + after)


@pytest.mark.thorough
def test_a_model_may_end_the_program_on_inputs_that_a_trial_invents(tmp_path):
    class InKelvin(nn.Module):
        def __init__(self):
            self.head = nn.Linear(3, 2)

        def __call__(self, x):
            if (x < 100).any():
                raise SystemExit("temperatures must be in kelvin")
            return self.head(x - 280)

    kelvin = np.random.default_rng(0).normal(280, 1, (40, 3)).astype(np.float32)
    items = list(zip(kelvin, kelvin[:, :2] - 280, strict=True))

    def train(world, steps):
        samples = mpitrain.data.from_dataset(items[8:], items[:8])
        trainer = Trainer(world, InKelvin(), NUMBERS, samples, lr=0.1, global_batch=8, steps=steps)
        return fit(trainer, tmp_path, progress="none")["steps"]

    assert [virtual.run(partial(train, steps=steps), ranks=2).results[0] for steps in (2, 4)] == [2, 4]
    assert mpitrain.load(tmp_path, InKelvin()).predict(kelvin).shape == (40, 2)
