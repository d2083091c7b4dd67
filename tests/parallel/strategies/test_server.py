"""The parameter server gets gradients and holds the optimiser, so without staleness it computes what `sync` does."""

from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import data, models, nn, optim, virtual
from mpitrain.interconnect import Network, Straggler
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

RANDOM = np.random.default_rng(0)
POINTS, LABELS = RANDOM.normal(size=(252, 8)), RANDOM.integers(0, 3, 252)
SAMPLES = data.Features("noise", 3, POINTS[:202], LABELS[:202], POINTS[202:], LABELS[202:])  # the last batch has 2


class Normalised(optim.Optimiser):
    """A user's optimiser, which needs all gradients at once and declares no state."""

    def __init__(self, values):
        self.values, self.last = values, np.zeros_like(values)

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.last = 0.5 * self.last + scale * gradients
        self.values -= lr * self.last / np.linalg.norm(self.last)

    def state(self):
        return {}

    def load_state(self, state):
        pass


CASES = {
    "adamw": {"optimiser": optim.AdamW},
    "clip": {"clip": 0.05},
    "lamb": {"optimiser": optim.LAMB},
    "muon": {"optimiser": optim.Muon},
    "custom": {"optimiser": Normalised},
    "average": {"average": 0.8, "microbatches": 2},
}


def trainer_of(world, strategy, **options):
    model = nn.Sequential(nn.Linear(8, 6), nn.BatchNorm(6), nn.ReLU(), nn.Linear(6, 6), nn.ReLU(), nn.Linear(6, 3))
    options = {"lr": 0.02, "global_batch": 50, "epochs": 2, "precision": "fp64"} | options
    return mpitrain.Trainer(world, model, models.CLASSES, SAMPLES, strategy=strategy, **options)


def weights(strategy, ranks, folder=None, **options):
    def main(world):
        with trainer_of(world, strategy, **options) as trainer:
            mpitrain.fit(trainer, folder, progress="none")
            return np.concatenate([np.ravel(array) for _, array in trainer.weights()])

    return virtual.run(main, ranks).results[0]


@pytest.mark.thorough(one_in=8)
@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
@pytest.mark.parametrize("case", CASES)
def test_without_staleness_it_is_sync(case, ranks):
    found = weights("server(staleness=0)", ranks, **CASES[case])
    np.testing.assert_allclose(found, weights("sync", ranks, **CASES[case]), atol=1e-6)


@pytest.mark.thorough(except_for=["adamw"])
@pytest.mark.parametrize("case", CASES)
def test_one_worker_has_no_stale_gradient(case):
    np.testing.assert_allclose(weights("server", 1, **CASES[case]), weights("sync", 1, **CASES[case]), atol=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_has_the_servers_optimiser(case, tmp_path):
    """Five ranks stop, and three go on: other ranks serve other parts."""
    weights("server(staleness=0)", 5, tmp_path / "run", steps=4, **CASES[case])
    found = weights("server(staleness=0)", 3, tmp_path / "run", **CASES[case])
    np.testing.assert_allclose(found, weights("sync", 1, **CASES[case]), atol=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["server", "server(servers=1)", "server(staleness=2)"])
def test_each_gradient_counts_once_by_its_samples(name):
    """With a tiny rate, staleness does not matter: plain SGD goes down the gradient of all samples."""
    options = {"optimiser": partial(optim.SGD, momentum=0), "lr": 1e-6, "global_batch": 202, "epochs": 3}
    slow = Network.flat(1e-6, 1e-10, 0, speed=1e8, stragglers=(Straggler(5.0, ranks=(0,)),))

    def change(strategy, world):
        model = nn.Sequential(nn.Linear(8, 3))
        trainer = mpitrain.Trainer(
            world, model, models.CLASSES, SAMPLES, strategy=strategy, precision="fp64", **options
        )
        before = trainer.strategy.masters.copy()
        mpitrain.fit(trainer, progress="none")
        return trainer.strategy.masters - before

    found, expected = (virtual.run(partial(change, one), 5, slow).results[0] for one in (name, "sync"))
    np.testing.assert_allclose(found, expected, atol=1e-11)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [2, 8])
def test_stale_gradients_cost_no_accuracy_at_the_rate_of_sync(ranks, tmp_path):
    """At this rate, momentum with a delay of one step is unstable, unless the workers look ahead."""

    def loss(name):
        settings = Config(strategy=name, virtual=ranks, epochs=5, progress="none", run_dir=tmp_path).completed()
        return virtual.run(lambda world: run_training(world, settings), ranks).results[0]["test_loss"]

    assert loss("server") < 1.08 * loss("sync")


def test_every_ranks_own_model_is_the_servers_moving_average():
    def main(world):
        return mpitrain.fit(trainer_of(world, "server(staleness=0)", average=0.8), progress="none")

    summary = virtual.run(main, 3).results[0]
    assert (summary["worst_own_score"], summary["apart"]) == (summary["test_accuracy"], 0)


def test_an_error_of_the_optimiser_reaches_the_program():
    class Broken(Normalised):
        def step(self, gradients, lr, scale=1.0, copy=None):
            raise ZeroDivisionError("in the optimiser")

    with pytest.raises(ZeroDivisionError, match="in the optimiser"):
        weights("server", 3, optimiser=Broken)


@pytest.mark.thorough
def test_without_staleness_it_reports_the_rate_of_all_ranks(tmp_path):
    def program(world):
        return mpitrain.fit(trainer_of(world, "server(staleness=0)"), tmp_path, progress="none")

    summary = virtual.run(program, 4).results[0]
    assert summary["samples_per_second"] == pytest.approx(sum(summary["samples_per_second_of_ranks"]))
