"""What it costs to store a program's state: messages, files, bytes and values visited. They are counted, not timed."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn, optim, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features, Stream
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.nn.state_encoding import Attributes, Encoder
from mpitrain.training.store.checkpoint import newest_in

POINTS = np.random.default_rng(0).standard_normal((40, 3)).astype(np.float32)
SAMPLES = Features("points", None, POINTS[8:], POINTS[8:, :2] ** 2, POINTS[:8], POINTS[:8, :2] ** 2)


class Counting(nn.Module):
    def __init__(self, rank=0):
        self.linear, self.waves, self.of_rank, self.calls = nn.Linear(3, 2), np.arange(3.0), np.array([rank]), 0

    def __call__(self, x):
        self.calls += self.training
        return self.linear(x + np.float32(self.waves))


def trainer_of(world, model, steps=3, optimiser=optim.SGD, **options):
    return Trainer(
        world, model, NUMBERS, SAMPLES, optimiser, lr=0.05, global_batch=8, steps=steps, schedule="constant", **options
    )


def test_one_rank_alone_takes_the_weights_while_the_training_keeps_the_attributes_alike():
    def main(world):
        trainer, found = trainer_of(world, Counting(world.rank)), []
        for _ in range(3):
            before = world.progress.tally.collectives
            found.append(dict(trainer.weights()) if world.rank == 0 else {})
            assert world.progress.tally.collectives == before
            trainer.step()
        return found[-1]

    weights = virtual.run(main, ranks=3).results[0]
    assert (weights["calls"], weights["waves"].tolist(), "of_rank" in weights) == (2, [0, 1, 2], False)


def test_an_evaluation_finds_attributes_that_have_begun_to_differ():
    def main(world):
        trainer = trainer_of(world, model := Counting(), steps=9)
        for _ in range(3):
            trainer.step()
        model.waves += world.rank
        trainer.evaluate()
        return dict(trainer.weights())["waves"].tolist()

    assert list(virtual.run(main, ranks=3).results) == [[1, 2, 3]] * 3


@pytest.mark.parametrize("count", [300, 3000])
def test_the_items_of_a_constant_corpus_or_vocabulary_are_not_encoded(tmp_path, monkeypatch, count):
    class Reader:
        documents, at = None, 0

        def __call__(self, step):
            self.at += 1
            return np.stack(self.documents[self.at : self.at + 4]), np.zeros((4, 2), np.float32)

    reader, model, visited, encode = Reader(), Counting(), [], Encoder._tree
    reader.documents, model.words = list(np.resize(POINTS, (count, 3))), {f"w{at}": at for at in range(count)}
    monkeypatch.setattr(Encoder, "_tree", lambda self, name, value: visited.append(name) or encode(self, name, value))
    fit(Trainer(SoloWorld(), model, NUMBERS, Stream(reader, 2, example=POINTS[:1]), lr=0.01), tmp_path, progress="none")
    assert len(visited) < 300


def test_a_large_list_that_one_rank_has_changed_comes_back_to_each_rank_as_it_was(tmp_path):
    def main(world, steps):
        model = Counting()
        model.table = list(range(300))
        trainer = trainer_of(world, model, steps)
        if steps == 1 and world.rank == 0:
            model.table.reverse()
        fit(trainer, tmp_path, progress="none")
        common = model.table[0]
        trainer.step()
        return common, model.table[0]

    for steps in (1, 2):
        assert list(virtual.run(partial(main, steps=steps), ranks=2).results) == [(299, 299), (299, 0)]


@dataclass
class Sample:
    tokens: list
    path: Path


CHANGES = {
    "a value": (lambda: dict.fromkeys(range(300), 0), lambda one: one.update({7: 0.0})),
    "the order": (lambda: list(range(300)), list.reverse),
    "a member": (lambda: set(map(str, range(300))), lambda one: (one.remove("7"), one.add("x"))),
    "an array": (lambda: list(np.zeros((300, 2))), lambda one: one[299].fill(1)),
    "a pair": (lambda: [(np.zeros(2), "a") for _ in range(300)], lambda one: one[5][0].fill(1)),
    "a boundary": (lambda: [[1] for _ in range(300)], lambda one: one[0].append(one[1].pop())),
    "an object": (lambda: [Sample([1], Path("a")) for _ in range(300)], lambda one: one[9].tokens.append(2)),
}


@pytest.mark.parametrize(("make", "change"), CHANGES.values(), ids=CHANGES)
def test_any_change_in_a_large_container_is_stored(make, change):
    trained, fresh = (Attributes({"a": {"large": make(), "steps": 0}}) for _ in range(2))
    assert not trained.changed()
    trained.space["a"]["steps"] = 1
    assert len(str(trained.changed())) < 500
    fresh.restore("a", trained.changed()["a"])
    change(trained.space["a"]["large"])
    fresh.restore("a", trained.changed()["a"])
    found, expected = (one.space["a"]["large"] for one in (fresh, trained))
    assert found == expected if isinstance(found, set) else repr(found) == repr(expected)


class Moments(optim.Optimiser):
    def __init__(self, values):
        super().__init__(values)
        self.moments = np.zeros((1000, len(values)), np.float32)

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.moments += gradients
        self.values -= lr * self.moments[-1]


def test_the_matrices_of_a_custom_optimiser_take_their_own_bytes(tmp_path):
    fit(trainer_of(SoloWorld(), nn.Linear(3, 2), 1, Moments), tmp_path, progress="none")
    (size,) = newest_in(tmp_path).state.find("attributes.first").shape
    assert 4 * 8 * 1000 <= size < 1.05 * 4 * 8 * 1000


@pytest.mark.thorough
def test_each_stage_gets_its_optimisers_matrices_on_a_mesh_with_other_replicas(tmp_path):
    def train(folder, steps, ranks):
        def main(world):
            model = nn.Sequential(first=nn.Linear(3, 4), second=nn.Linear(4, 2))
            fit(trainer := trainer_of(world, model, steps, Moments, mesh="pipeline=2"), folder, progress="none")
            return trainer.values

        return virtual.run(main, ranks=ranks).results[0]

    train(tmp_path / "resumed", 2, 2)
    np.testing.assert_allclose(train(tmp_path / "resumed", 4, 4), train(tmp_path / "whole", 4, 2), atol=1e-5)


class History(Callback):
    def __init__(self):
        self.ranks = []

    def after_step(self, run, step):
        self.ranks.append(run.world.rank)


def test_small_states_of_all_ranks_are_in_one_file(tmp_path):
    def main(world, steps):
        fit(trainer_of(world, nn.Linear(3, 2), steps), tmp_path, callbacks=[history := History()], progress="none")
        return history.ranks

    virtual.run(lambda world: main(world, 1), ranks=3)
    assert len(newest_in(tmp_path).states) == 1
    assert list(virtual.run(lambda world: main(world, 2), ranks=3).results) == [[0, 0], [1, 1], [2, 2]]


def test_no_row_of_a_long_history_is_visited_and_all_come_back(tmp_path, monkeypatch):
    class History(Callback):
        def __init__(self):
            self.rows = [{"step": -step, "loss": np.float32(step)} for step in range(2000)]

        def after_step(self, run, done):
            self.rows.append({"step": done.step, "loss": np.float32(done.loss), "norms": np.ones(3)})

    visits, visit = [], Encoder._tree
    monkeypatch.setattr(Encoder, "_tree", lambda *arguments: visits.append(1) or visit(*arguments))
    fit(trainer_of(SoloWorld(), Counting()), tmp_path, callbacks=[first := History()], progress="none")
    assert len(visits) < 2000
    fit(trainer_of(SoloWorld(), Counting(), steps=4), tmp_path, callbacks=[second := History()], progress="none")
    assert repr(second.rows[:-1]) == repr(first.rows)
