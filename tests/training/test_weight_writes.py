"""A write into a weight takes effect on all ranks, is refused, or gets a warning. It is never lost."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, UsageError, nn, virtual
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.optim import SGD
from mpitrain.parallel import ShardedGradients, ShardedOptimiser, SharedWeights

POINTS = np.random.default_rng(0).standard_normal((12, 3)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS[:, :2], POINTS, POINTS[:, :2])
START = {"weight": np.linspace(-1, 1, 6, dtype=np.float32).reshape(3, 2), "bias": np.zeros(2, np.float32)}
LIMIT = 0.25


def clip(weight):
    np.clip(weight, -LIMIT, LIMIT, out=weight)


def trained(world, write=clip, is_first=False, of_learner=None, **options):
    """Return the weight after 3 steps of plain SGD, each with a `write` after its update, or before."""
    net = Learner(nn.Linear(3, 2), partial(SGD, momentum=0), lr=0.125, initial=START, **of_learner or {})

    def step(batch):
        for turn in (True, False):
            if turn == is_first:
                write(net.network.values["weight"])
            if turn:
                net.learn(lambda x: net(x).sum(axis=1), batch.inputs + 1)

    with StepTrainer(world, {"net": net}, step, SAMPLES, global_batch=12, epochs=3, **options) as trainer:
        for _ in range(3):
            trainer.step()
        return dict(trainer.weights())["net.weight"]


def by_numpy(is_first):
    weight, step = START["weight"], 0.125  # the gradient is the mean of the inputs: 0 after normalisation, plus 1
    for _ in range(3):
        weight = np.clip(weight, -LIMIT, LIMIT) - step if is_first else np.clip(weight - step, -LIMIT, LIMIT)
    return weight


@pytest.mark.thorough(except_for=["2-options1-True"])
@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, {}),
        (2, {"precision": "bf16"}),
        (3, {"strategy": ShardedOptimiser}),
        (5, {"strategy": ShardedGradients}),
    ],
)
def test_clipped_weights_are_those_of_numpy(ranks, options, is_first):
    for found in virtual.run(partial(trained, is_first=is_first, **options), ranks).results:
        np.testing.assert_allclose(found, by_numpy(is_first), atol=5e-3 if "precision" in options else 1e-6)


@pytest.mark.thorough(except_for=["scaled-options1"])
@pytest.mark.parametrize("options", [{"precision": "bf16"}, {"strategy": ShardedOptimiser}])
@pytest.mark.parametrize("way", ["fetched before the run", "in the loss", "assigned", "scaled"])
def test_no_way_to_write_is_lost(way, options):
    def program(world):
        net = Learner(nn.Linear(3, 2), SGD, lr=0.0, initial=START)

        def loss(x, lent):
            if way == "in the loss":
                lent["weight"][...] = 0
            return net(x).sum(axis=1)

        def step(batch):
            net.learn(loss, batch.inputs, dict(net.network.values))
            if way == "fetched before the run":
                early[...] = 0
            elif way == "assigned":
                net.network.values["weight"] = 0
            elif way == "scaled":
                net.network.values["weight"] *= 0

        with StepTrainer(world, {"net": net}, step, SAMPLES, global_batch=12, **options) as trainer:
            early = net.network.values["weight"]
            trainer.step()
            assert not trainer._weights._lent  # else each later step would compare them
            return dict(trainer.weights())["net.weight"]

    assert not np.any(virtual.run(program, 2).results)


class Scaled(nn.Module):
    def __init__(self):
        self.scale, self.last = nn.Weight(np.ones((3, 3))), nn.Linear(3, 2)

    def __call__(self, x):
        return self.last(x @ self.scale)


@pytest.mark.parametrize(
    "code",
    [
        "net.scale[0] = 0",
        "net.scale[0][:] = 0",
        "net.scale.T[...] = 0",
        "row = net.scale[0]; row *= 0",
        "net.scale.reshape(-1)[:4] = 0",
        "net.scale = np.clip(net.scale, 0, 0)",
        "nn.load_weights(net.last, START)",
        "net.last.values = START",
    ],
)
def test_what_would_not_reach_the_weights_is_refused_with_the_way_that_does(code):
    def step(batch):
        exec(code, globals(), {"net": learner.network})

    learner = Learner(Scaled(), SGD, lr=0.1)
    with pytest.raises(UsageError, match=r'\.values\["\w*"\]\[.*\] = '):
        StepTrainer(SoloWorld(), {"net": learner}, step, SAMPLES, global_batch=6).step()


@pytest.mark.thorough
def test_a_write_reaches_the_masters_on_a_device():
    with reach_devices(SoloWorld(), device := find("emulated")) as world:
        found = trained(world, lambda weight: weight.fill(LIMIT), device=device, precision="bf16")
    assert np.all(found == LIMIT)


def test_numbers_that_are_not_written_keep_their_full_precision():
    def prune(weight):
        weight[0, 0] = 0

    found, unwritten = (trained(SoloWorld(), write, precision="bf16") for write in (prune, lambda weight: None))
    assert found[0, 0] == 0 and found.ravel()[1:].tolist() == unwritten.ravel()[1:].tolist()


def test_ranks_that_write_different_numbers_are_refused():
    with pytest.raises(UsageError, match=r"after a write into net\.weight .* the same writes into weights, on all"):
        virtual.run(lambda world: trained(world, lambda weight: weight.fill(world.rank)), 3)


@pytest.mark.parametrize(
    ("options", "why"),
    [({"of_learner": {"freeze": "weight"}}, "it is frozen"), ({"strategy": SharedWeights}, "the ranks share its")],
)
def test_a_write_that_cannot_be_kept_is_refused(options, why):
    with pytest.raises(UsageError, match=rf"^net\.weight is changed in place, but {why}"):
        trained(SoloWorld(), **options)


class Careless(nn.Module):
    def __init__(self, writes=False):
        self.used, self.writes = nn.Linear(3, 2), writes

    def __call__(self, x):
        if self.writes:
            self.used.values["weight"][0] = 0
        return self.used(x)


def test_a_write_in_a_module_is_refused_on_all_ranks():
    def program(world):
        with pytest.raises(UsageError, match=r"a write into used\.weight in a module or a loss would change only"):
            Trainer(world, Careless(writes=True), NUMBERS, SAMPLES, lr=0.1, global_batch=6).step()

    virtual.run(program, 3)
