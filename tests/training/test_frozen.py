"""Frozen parameters cost nothing, and groups have their own rate and decay."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Layer, Linear, Sequential
from mpitrain.optim import SGD, AdamW, ParameterGroup
from mpitrain.parallel import SHARDED, Mesh
from mpitrain.testing import assert_equals_serial

X = np.random.default_rng(0).standard_normal((40, 64)).astype(np.float32)
SAMPLES = Features("signs", 2, X[10:], (X[10:, 0] > 0) * 1, X[:10], (X[:10, 0] > 0) * 1)


def network():
    return Sequential(a=Linear(64, 64), b=Linear(64, 64, activation="tanh"), c=Linear(64, 2))


def trainer(model=None, world=None, optimiser=AdamW, **options):
    options = {"lr": 0.1, "global_batch": 10} | options
    return Trainer(world or init("solo"), model or network(), CLASSES, SAMPLES, optimiser, **options)


def test_they_have_no_gradient_and_no_state():
    training = trainer(freeze=["a", "b.weight"])
    training.step()
    assert set(training.gradients()) == {"b.bias", "c.weight", "c.bias"}
    assert {array.size for array in training.update.state().values() if array.ndim} == {64 + 130}


def sent_in_a_step(make, ranks):
    def program(steps, world):
        training = make(world)
        for _ in range(steps):
            training.step()

    runs = [virtual.run(partial(program, steps), ranks, trace=True).activities for steps in (1, 2)]
    before, after = (sum(one.nbytes for one in run if one.kind == "send") for run in runs)
    return after - before


@pytest.mark.thorough
@pytest.mark.parametrize("shard", SHARDED)
def test_they_are_not_sent(shard):
    """A step sends what it would send for a network of only the layer that learns."""
    frozen = sent_in_a_step(lambda world: trainer(world=world, strategy=SHARDED[shard], freeze="!c"), 3)
    alone = sent_in_a_step(lambda world: trainer(Sequential(c=Linear(64, 2)), world, strategy=SHARDED[shard]), 3)
    assert frozen == alone > 0


def test_no_gradient_goes_to_a_frozen_stage():
    def sent(freeze):
        return sent_in_a_step(lambda world: trainer(world=world, mesh=Mesh(world, pipeline=2), freeze=freeze), 2)

    assert sent(()) - sent("!c") == 10 * 64 * 4


class Spy(Layer):
    def __init__(self):
        self.seen = []

    def forward(self, x, call):
        return x, None

    def backward_input(self, context, dy):
        self.seen.append(dy)
        return dy


def test_the_backward_stops_below_the_lowest_layer_that_learns():
    spies = [Spy() for _ in range(3)]
    inner = Sequential(b=Linear(8, 8), below=spies[1], c=Linear(8, 8), above=spies[2])
    trainer(Sequential(a=Linear(64, 8), spy=spies[0], inner=inner, d=Linear(8, 2)), freeze="!inner.c").step()
    assert [len(spy.seen) for spy in spies] == [0, 0, 1]


def test_the_others_get_the_gradients_that_they_would_have():
    whole, part = trainer(), trainer(freeze=["b", "c.bias"])
    assert whole.step().loss == part.step().loss
    for name, gradient in part.gradients().items():
        np.testing.assert_array_equal(gradient, whole.gradients()[name])


@pytest.mark.thorough
@pytest.mark.parametrize("freeze", ["a", "c", "c.bias", "a.bias", "!c.weight", ["b", "c.bias", "a.bias"]], ids=str)
@pytest.mark.parametrize(("mesh", "shard"), [("pipeline=3", None), ("data=2", "parameters")])
def test_tied_parameters(freeze, mesh, shard):
    layers = {"a": Linear(64, 64), "b": Linear(64, 64, activation="tanh"), "c": Linear(64, 64)}
    model = Sequential({"c.weight": "a.weight"}, **layers)
    strategy = partial(SHARDED[shard], bucket_bytes=1)
    assert_equals_serial(model, SAMPLES, mesh=mesh, freeze=freeze, strategy=strategy, steps=2)


def test_a_second_trainer_may_freeze_other_layers_of_the_same_network():
    model = network()
    first, second = trainer(model, freeze="a"), trainer(model)
    for _ in range(2):
        second.step()
        moved = dict(second.weights())["a.weight"]
        first.step()
        np.testing.assert_array_equal(dict(first.weights())["a.weight"], moved)
    assert np.abs(second.gradients()["a.weight"]).max() > 0


def test_groups_follow_the_formula_of_sgd():
    groups = [ParameterGroup(["b", "c"], lr_scale=3), ParameterGroup("*.weight", weight_decay=0.5)]
    groups.append(ParameterGroup("c.weight", lr_scale=0.25))
    training = trainer(optimiser=partial(SGD, momentum=0, weight_decay=0.01), groups=groups, precision="fp64")
    training.step()  # the biases are no longer 0
    before = dict(training.weights())
    training.step()
    settings = {"a.weight": (1, 0.5), "a.bias": (1, 0.01), "b.weight": (3, 0.5), "c.weight": (0.25, 0.5)}
    for name, after in training.weights():
        factor, decay = settings.get(name, (3, 0.01))
        step = 0.1 * factor * (training.gradients()[name] + decay * before[name])
        np.testing.assert_allclose(after, before[name] - step, atol=1e-14)


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (
            {"freeze": "*"},
            "freeze: all parameters are frozen, expected some that learn; add an exception, such as '!c'",
        ),
        (
            {"freeze": "a.wieght"},
            "freeze a.wieght: matches no parameter, expected a name or a pattern; did you mean a.weight?",
        ),
        ({"groups": [ParameterGroup("a", -1)]}, "groups a: lr_scale -1: expected 0 or more"),
    ],
)
def test_mistakes_are_one_line(options, line):
    with pytest.raises(UsageError) as error:
        trainer(**options)
    assert str(error.value) == line
