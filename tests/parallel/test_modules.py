"""Modules on meshes: whatever order their code calls its layers in, many ranks compute what one rank computes."""

from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import UsageError, nn, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn.initialise import normal
from mpitrain.parallel import DataParallel, ShardedGradients, ShardedOptimiser, ShardedParameters
from mpitrain.testing import assert_equals_serial, check_gradients

WIDTH = 6
rng = np.random.default_rng(0)
POINTS, LABELS = rng.standard_normal((47, WIDTH)).astype(np.float32), rng.integers(0, 3, 47)
SAMPLES = Features("points", 3, POINTS[7:], LABELS[7:], POINTS[:7], LABELS[:7])

# With buckets of one byte each block is a bucket, and two of them take turns in one memory.
STRATEGIES = {
    kind.__name__: partial(kind, bucket_bytes=1)
    for kind in (DataParallel, ShardedOptimiser, ShardedGradients, ShardedParameters)
}


class Block(nn.Module):
    def __init__(self):
        self.norm = nn.LayerNorm(WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 8), nn.Linear(8, WIDTH)
        self.drop = nn.Dropout(0.25)
        self.gain = nn.Weight((WIDTH,), normal(0.5))

    def __call__(self, x, shift=0.0):
        self.add_loss("size", (x**2).mean(axis=1) / 10)
        noise = self.random.normal(x.shape) / 10 if self.training else 0
        return x + self.gain * self.drop(self.down(np.tanh(self.up(self.norm(x))))) + noise + shift


class Unruly(nn.Module):
    """Calls its layers out of order, twice and never, and reads a weight of one of them."""

    def __init__(self):
        self.head = nn.Linear(WIDTH, 3)
        self.never = nn.Linear(2, 2)
        self.layers = [Block() for _ in range(3)]
        self.named = {"mix": nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(in_place=True), Block())}
        self.last = nn.Linear(WIDTH, WIDTH)
        self.twin = nn.Linear(WIDTH, WIDTH)
        self.ties = {"twin.weight": "last.weight"}

    def __call__(self, x):
        x = self.last(x)
        for number in (2, 0, 2, 1):
            x = self.layers[number](x, shift=x.mean(axis=1, keepdims=True))
        x = self.named["mix"](x) + self.twin(x) / 4
        return self.head(x) + x @ self.head.values["weight"] / 2


def gradients(model, **options):
    with mpitrain.init("solo") as world:
        trainer = mpitrain.Trainer(world, model, CLASSES, SAMPLES, lr=0.01, global_batch=8, precision="fp64", **options)
        trainer.step()
        trainer.step()
        return trainer.gradients()


@pytest.mark.thorough
def test_the_gradients_of_an_unruly_module_are_its_finite_differences():
    check_gradients(Unruly(), POINTS[:4])


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(
    "options", [{}, {"microbatches": 2, "recompute": True, "freeze": ["layers.1.up", "last.bias"]}]
)
def test_three_ranks_equal_one_with_every_sharding(strategy, options):
    assert_equals_serial(Unruly(), SAMPLES, mesh="data=3", strategy=STRATEGIES[strategy], steps=2, **options)


@pytest.mark.thorough(except_for=["ShardedParameters"])
@pytest.mark.parametrize(
    "options",
    [{"microbatches": 3}, {"recompute": True}, *({"strategy": one} for one in STRATEGIES.values())],
    ids=["microbatches", "recompute", *STRATEGIES],
)
def test_no_option_changes_the_gradients(options):
    expected, found = gradients(Unruly()), gradients(Unruly(), **options)
    assert not expected["never.weight"].any()
    assert all(array.any() for name, array in expected.items() if not name.startswith("never"))
    for name, array in expected.items():
        np.testing.assert_allclose(found[name], array, rtol=1e-10, atol=1e-14, err_msg=name)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "pipeline", ["zero_bubble", *(pytest.param(one, marks=pytest.mark.thorough) for one in ("1f1b", "interleaved"))]
)
def test_a_sequential_of_modules_is_a_pipeline(pipeline):
    twice = Block()
    model = nn.Sequential(Block(), twice, Block(), twice, Unruly())
    assert_equals_serial(model, SAMPLES, mesh="data=2,pipeline=2", microbatches=2, pipeline=pipeline, steps=2)


class Routed(nn.Module):
    """Each sample takes one of four layers, so a rank calls only some. All ranks call the batch norms between."""

    def __init__(self):
        self.first = nn.Linear(WIDTH, WIDTH)
        self.stages = [
            {"routes": [nn.Linear(WIDTH, WIDTH) for _ in range(4)], "norm": nn.SyncBatchNorm(WIDTH)} for _ in range(2)
        ]
        self.head = nn.Linear(WIDTH, 3)

    def __call__(self, x):
        chosen, x = x[:, :4].argmax(axis=1), self.first(x)
        for stage in self.stages:
            y = np.zeros_like(x)
            for route in np.unique(chosen).tolist():
                y[chosen == route] = self.stages[-1]["routes"][route](stage["routes"][route](x[chosen == route]))
            x = stage["norm"](x + y)
        return self.head(x)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [2, 5])
@pytest.mark.parametrize("strategy", ["DataParallel", "ShardedGradients"])
def test_ranks_may_call_different_layers_between_those_that_communicate(strategy, ranks):
    assert_equals_serial(
        Routed(), SAMPLES, mesh=f"data={ranks}", strategy=STRATEGIES[strategy], global_batch=7, steps=3
    )


class OnOneRank(nn.Module):
    def __init__(self, layer, rank):
        self.first, self.some, self.rank = nn.Linear(WIDTH, 3), [layer], rank

    def __call__(self, x):
        x = self.first(x)
        return self.some[0](x) if self.rank == 1 and self.training else x


@pytest.mark.parametrize(
    ("layer", "strategy"),
    [(partial(nn.SyncBatchNorm, 3), "DataParallel"), (partial(nn.Linear, 3, 3), "ShardedParameters")],
)
def test_a_layer_that_communicates_on_one_rank_alone_is_named(layer, strategy):
    def train(world):
        model = OnOneRank(layer(), world.rank)
        trainer = mpitrain.Trainer(
            world, model, CLASSES, SAMPLES, strategy=STRATEGIES[strategy], lr=0.1, global_batch=6
        )
        with pytest.raises(UsageError) as caught:
            trainer.step()
        return str(caught.value)

    for text in virtual.run(train, 3).results:
        assert text.startswith("the ranks call different layers: ranks 0, 2 at the end of the model, rank 1 at some.0;")
