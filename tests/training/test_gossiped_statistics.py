"""Batch norm under `gossip` counts its own batch by a fifth, and what it has heard of all batches by the rest."""

from copy import deepcopy
from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, data, nn, virtual
from mpitrain.data import Stream
from mpitrain.models import CLASSES, NUMBERS
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.state import load_saved, state_of

thorough = pytest.mark.thorough


@pytest.mark.parametrize("size", [pytest.param(2, marks=thorough), 3, pytest.param(5, marks=thorough)])
def test_with_constant_weights_it_ends_at_the_weighted_moments_and_their_gradient(size):
    random = np.random.default_rng(size)
    x, y = random.standard_normal((2, size, 6, 2), np.float32)
    x += np.arange(size, dtype=np.float32)[:, np.newaxis, np.newaxis]

    def program(world):
        model = nn.Sequential(fc := nn.Linear(2, 2, bias=False), norm := nn.BatchNorm(2, momentum=0.3))
        samples = Stream(lambda step: (x[world.rank], y[world.rank]), 60, held_out=(x[0], y[0]))
        with Trainer(world, model, NUMBERS, samples, "sgd", "gossip(graph=direct)", lr=0) as trainer:
            for _ in range(60):
                trainer.step()
            weight, running = fc.values["weight"].copy(), norm.running["mean"].copy()
            return weight, running, fc.gradients["weight"].copy()

    def pooled(values):
        return 0.2 * values.mean(axis=1, keepdims=True) + 0.8 * values.mean(axis=(0, 1))

    weights, running, gradients = map(np.array, zip(*virtual.run(program, size).results, strict=True))
    z = x.astype(float) @ weights[0]
    scale = (pooled(z * z) - pooled(z) ** 2 + 1e-5) ** -0.5
    normal = (z - pooled(z)) * scale
    dy = (normal - y).clip(-1, 1) / 6  # of Huber's loss
    dz = scale * (dy - pooled(dy) - normal * pooled(dy * normal))
    np.testing.assert_allclose(gradients, x.swapaxes(1, 2) @ dz, atol=1e-4)
    np.testing.assert_allclose(running, np.tile(z.mean(axis=(0, 1)), (size, 1)), atol=1e-4)


class Twice(nn.Module):
    def __init__(self, local):
        self.fc, self.norm = nn.Linear(2, 2, bias=False), nn.BatchNorm(2, local=local)

    def __call__(self, x):
        return self.norm(self.fc(x)) * self.norm(self.fc(x * x + 3))


@thorough
def test_a_layer_that_is_called_twice_keeps_to_its_own_batch():
    x, y = np.random.default_rng(0).standard_normal((2, 2, 6, 2), np.float32)

    def program(world, local):
        samples = Stream(lambda step: (x[world.rank], y[world.rank]), 3, held_out=(x[0], y[0]))
        with Trainer(world, Twice(local), NUMBERS, samples, "sgd", "gossip", lr=0.1) as trainer:
            return [trainer.step().loss for _ in range(3)]

    np.testing.assert_allclose(*(virtual.run(partial(program, local=local), 2).results for local in (False, True)))


@thorough
def test_a_replica_that_would_normalise_single_numbers_is_refused():
    def step(world, shape, strategy, batch):
        points, labels = np.arange(48, dtype=np.float32).reshape(8, *shape), np.arange(8) % 2
        model = nn.Sequential(norm=nn.BatchNorm(shape[-1]), flat=nn.Flatten(), fc=nn.Linear(6, 2))
        samples = data.from_dataset(list(zip(points, labels, strict=True)))
        with Trainer(world, model, CLASSES, samples, "sgd", strategy, lr=0.1, batch=batch) as trainer:
            trainer.step()

    with pytest.raises(UsageError, match=r"batch norm norm takes the statistics of a single .* at least 4;"):
        virtual.run(partial(step, shape=(6,), strategy="local", batch=1), 2)
    for shape, strategy, batch in ((6,), "local", 2), ((2, 3), "local", 1), ((6,), "gossip", 1), ((6,), "sync", 1):
        virtual.run(partial(step, shape=shape, strategy=strategy, batch=batch), 2)


def trainer_of(world, strategy="gossip", steps=6, **options):
    layers = nn.Linear(784, 32), nn.BatchNorm(32), nn.ReLU(), nn.Linear(32, 32), nn.BatchNorm(32), nn.ReLU()
    model, images = nn.Sequential(nn.Flatten(), *layers, nn.Linear(32, 10)), data.load("fashion")
    options |= {"lr": 0.05, "schedule": "linear", "global_batch": 192, "epochs": 8, "non_iid": "dirichlet(0.1)"}
    return Trainer(world, model, CLASSES, images, "sgd", strategy, steps=steps, **options)


def weights_after(ranks, **options):
    def program(world):
        with trainer_of(world, **options) as trainer:
            for _ in range(6):
                trainer.step()
            return np.concatenate([np.ravel(array) for _, array in trainer.weights()])

    return virtual.run(program, ranks).results[0]


@thorough
@pytest.mark.parametrize("options", [{"mesh": "pipeline=2"}, {"mesh": "shard=2", "shard": "parameters"}])
def test_a_mesh_changes_nothing(options):
    np.testing.assert_allclose(weights_after(6, **options), weights_after(3), atol=1e-4)


@thorough
def test_recomputing_changes_nothing():
    np.testing.assert_array_equal(weights_after(3, recompute=True), weights_after(3))


@thorough
def test_a_resume_keeps_what_was_heard():
    def steps(world, states=None):
        with trainer_of(world) as trainer:
            if states is None:
                for _ in range(3):
                    trainer.step()
            else:
                load_saved(trainer, SavedState(states))
            return deepcopy(state_of(trainer)), [trainer.step().loss for _ in range(3)]

    states, losses = zip(*virtual.run(steps, 3).results, strict=True)
    assert tuple(one for _, one in virtual.run(partial(steps, states=states), 3).results) == losses


@thorough
def test_own_models_learn_from_unequal_data_nearly_as_well_as_sync():
    def program(world, strategy):
        with trainer_of(world, strategy, 200) as trainer:
            for _ in range(200):
                trainer.step()
            return trainer.evaluate()

    sync, gossip = (virtual.run(partial(program, strategy=name), 8).results[0] for name in ("sync", "gossip"))
    assert gossip.own.mean > sync.score - 0.06
