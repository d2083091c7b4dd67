"""A trainer with L-BFGS against torch.optim.LBFGS, iteration by iteration."""

from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpitrain import Trainer, nn, virtual  # noqa: E402
from mpitrain.data import Stream  # noqa: E402
from mpitrain.models import Task  # noqa: E402
from mpitrain.optim import LBFGS  # noqa: E402
from mpitrain.parallel import SHARDED  # noqa: E402

pytestmark = pytest.mark.torch

ITERATIONS = 20


def torchs(weights, inputs, targets, lr, history):
    """Return the loss before each iteration, the weights after the last, and at how many points it has evaluated."""
    own, points = {name: torch.tensor(array, requires_grad=True) for name, array in weights.items()}, []
    options = {"max_iter": 1, "max_eval": 26, "history_size": history, "line_search_fn": "strong_wolfe"}
    optimiser = torch.optim.LBFGS(own.values(), lr, **options)

    def closure():
        optimiser.zero_grad()
        hidden = torch.tanh(torch.tensor(inputs) @ own["0.weight"] + own["0.bias"])
        loss = ((hidden @ own["1.weight"] + own["1.bias"] - torch.tensor(targets)) ** 2).mean()
        loss.backward()
        points.append(loss.item())
        return loss

    losses = [optimiser.step(closure).item() for _ in range(ITERATIONS)]
    return losses, {name: array.detach().numpy() for name, array in own.items()}, len(set(points))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("ranks", "shard", "lr", "history"),
    [(1, None, 1.0, 100), (3, "optimiser", 1.0, 5), (2, None, 30.0, 100), (1, None, 0.003, 3)],
)
def test_it_follows_pytorch(ranks, shard, lr, history, seed):
    inputs = np.random.default_rng(seed).standard_normal((41, 3))
    targets = np.sin(inputs.sum(axis=1, keepdims=True))

    def program(world):
        passes = []
        task = Task.from_function(lambda outputs, wanted: ((outputs - wanted) ** 2)[:, 0])
        own = slice(world.rank, None, world.size)
        samples = Stream(lambda step: (inputs[own], targets[own]), ITERATIONS, example=inputs)
        model = nn.Sequential(nn.Linear(3, 7, activation="tanh"), nn.Linear(7, 1))
        optimiser = partial(LBFGS, history_size=history)
        trainer = Trainer(world, model, task, samples, optimiser, SHARDED[shard], lr=lr, precision="fp64", seed=seed)
        trainer.strategy.scored = lambda *sums, scored=trainer.strategy.scored: passes.append(scored(*sums))
        first = dict(trainer.weights())
        return first, [trainer.step().loss for _ in range(ITERATIONS)], dict(trainer.weights()), len(passes)

    first, losses, last, passes = virtual.run(program, ranks).results[0]
    expected_losses, expected, points = torchs(first, inputs, targets, lr, history)
    np.testing.assert_allclose(losses, expected_losses, rtol=1e-8)
    for name, array in expected.items():
        np.testing.assert_allclose(last[name], array, atol=1e-8)
    assert passes == points
