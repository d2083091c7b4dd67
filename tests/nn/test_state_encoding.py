"""What a program keeps in attributes comes back as it was: from JSON and arrays, and after a trial."""

import enum
import itertools
import json
import pickle
import random
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import ml_dtypes
import numpy as np
import pytest

from mpitrain import UsageError, nn
from mpitrain.callbacks import Evaluation, StepDone
from mpitrain.nn.program_state import state_put_back
from mpitrain.nn.state_encoding import Attributes, Decoder, Encoder, foreign_checksum, holds_iterator
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.scoring.own_scores import OwnScores
from mpitrain.training.store.rank_states import pack, unpack


class Phase(enum.Enum):
    WARM = 1


class Pair(NamedTuple):
    left: int
    right: np.ndarray


@dataclass
class Moments:
    count: int
    mean: np.ndarray


@dataclass(slots=True, frozen=True)
class Slotted:
    value: float


VALUES = [
    *(None, True, 3, 2**80, -0.0, float("inf"), "text", 1j, b"\0a", Path("a/b"), datetime(2001, 2, 3), Phase.WARM),
    *(np.float32(0.1), np.int8(3), np.bool_(True), np.zeros((0, 3)), np.array(2.5), np.array([2**62 + 1])),
    *(np.array([[1 + 2j]], np.complex64), np.array([0.1], ml_dtypes.bfloat16), np.array([0.1], np.float16)),
    *(np.array(["ab", "c"]), np.array([b"ab"]), np.array(["2001-02-03"], "M8[D]"), np.ones(2, np.longdouble)[:1]),
    *([1, (2.5, np.arange(3))], {1: np.ones(1), "1": np.zeros(1), (2, 3): None}, {4}, frozenset({5})),
    *(deque([1, 2], 2), Counter("aab"), OrderedDict(b=1, a=2), defaultdict(list, a=[1]), SimpleNamespace(a=1)),
    *(Pair(1, np.ones(2)), Moments(2, np.ones(2)), Slotted(0.5)),
]


def through_a_file(value, own=None):
    return Decoder().restored(unpack(pack({"a": Encoder().encode("a", value)}))[0]["a"], own)


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_comes_back_with_its_type_and_its_bits(value):
    found = through_a_file(value)
    assert type(found) is type(value)
    assert repr(found) == repr(value)
    assert getattr(found, "dtype", None) == getattr(value, "dtype", None)


@pytest.mark.parametrize(
    "make",
    [np.random.default_rng, np.random.RandomState, random.Random, lambda n: np.random.Generator(np.random.Philox(n))],
)
def test_a_generator_goes_on_where_it_was(make):
    generator = make(1)
    generator.random()
    assert through_a_file(generator).random() == through_a_file(generator, make(2)).random() == generator.random()


def test_a_foreign_object_stays_where_the_program_has_put_it():
    assert through_a_file({"log": json, "n": 1}, {"log": json, "n": 0}) == {"log": json, "n": 1}
    assert through_a_file({"log": json, "n": 1}) == {"n": 1}
    assert through_a_file([json, 1]) == [None, 1]


def test_only_an_array_that_was_changed_in_place_is_restored_in_place():
    def built():
        return {"shared": np.zeros(2), **dict.fromkeys("ab", np.zeros(2))}

    trained, fresh = Attributes(built()), Attributes(built())
    trained.space["shared"] += 1
    trained.space["a"] = np.full(2, 2.0)
    held_elsewhere = fresh.space["shared"]
    for name, value in trained.changed().items():
        fresh.restore(name, value)
    assert [held_elsewhere[0], fresh.space["a"][0], fresh.space["b"][0]] == [1, 2, 0]


class Restless(nn.Module):
    def __init__(self):
        self.norm, self.gain = nn.BatchNorm(2), nn.Weight(np.ones(2))
        self.total, self.calls, self.generator = np.zeros(2), 0, np.random.default_rng(0)
        self.seen = None
        self.kept = {"inputs": [], "moments": Moments(0, np.zeros(2))}

    def __call__(self, x):
        self.total += self.generator.random(2)
        self.calls += 1
        self.kept["inputs"].append(x)
        self.kept["moments"].count += 1
        self.last = x
        if self.seen is None:
            self.seen = x.sum(axis=0)
        self.seen += 1
        return self.norm(x) * self.gain


def test_a_trial_leaves_no_trace():
    nn.init_weights(model := Restless())
    model(np.ones((3, 2)))
    del model.last

    def state():
        return pickle.dumps([model.total, model.calls, model.generator, model.kept, model.seen])

    before, total = state(), model.total
    with state_put_back(model):
        model(np.ones((3, 2)))
    assert state() == before
    assert model.total is total
    assert not hasattr(model, "last")


def test_a_weight_is_not_replaced_by_a_constant():
    model = Restless()
    model.gain = np.ones(2)  # while it is built
    model.gain = nn.Weight(np.ones(2))
    nn.init_weights(model)
    with pytest.raises(UsageError, match=r'would be replaced by a constant.*gain.values\[""\]\[...\] = new'):
        model.gain = np.zeros(2)
    model.gain.values[""][...] = 0
    assert not model(np.ones((1, 2))).any()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "make",
    [
        itertools.count,
        lambda: itertools.repeat(0, 9),
        lambda: itertools.cycle("abc"),
        lambda: itertools.islice(itertools.count(0.5), 9),
        lambda: itertools.chain([1], range(9)),
    ],
)
def test_a_checksum_shows_that_an_iterator_in_a_foreign_object_has_moved(make):
    one, other = (UserDict(numbers=make()) for _ in range(2))
    assert foreign_checksum(one) == foreign_checksum(other) is not None
    next(one["numbers"])
    assert foreign_checksum(one) not in (foreign_checksum(other), None)


def test_a_file_is_an_iterator_only_while_it_is_open_to_read():
    with open(__file__) as file:
        assert holds_iterator([file]) and foreign_checksum(file) is None
    assert not holds_iterator([file])


@pytest.mark.parametrize(
    ("result", "module"),
    [
        (Evaluation(0.5, 0.9, {"loss": 0.5}), "training.trainer.evaluation"),
        (OwnScores(0.9, 0.8, 100), "training.trainer.own_scores"),
        (Exchanged(1.0, 2.0, 0.0, 0.0, 0.0), "parallel.strategies.strategy"),
        (StepDone(1, 1, 0.5, 0.9, 8, 0.1, 0.0, 1.0, None), "training.trainer.base"),
    ],
)
def test_results_that_a_callback_keeps_are_stored_under_the_names_of_0_8_0(result, module):
    encoded = Encoder().encode("history", result)
    assert (encoded.tree["module"], encoded.tree["class"]) == (f"mpitrain.{module}", type(result).__name__)
    found = Decoder().restored(encoded)
    assert type(found) is type(result) and found == result
