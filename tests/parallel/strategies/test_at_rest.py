"""Strategies take means, so a model that gets no step stays as it is, however long the run is."""

import numpy as np
import pytest

import mpitrain
from mpitrain import data, models, nn, virtual
from mpitrain.parallel.strategies.catalogue import STRATEGIES

ON_REAL_RANKS = ("adpsgd", "server")
OPTIONS = {name: {"strategy": name} for name in STRATEGIES if name not in ON_REAL_RANKS} | {
    "gossip on a ring": {"strategy": "gossip", "topology": "ring"},
    "diloco on a ring": {"strategy": "diloco(every=1, graph=ring)"},
    "choco": {"strategy": "dpsgd", "compress": "topk"},
    "sparse loco": {"strategy": "diloco(every=1)", "compress": "topk"},
}


@pytest.mark.thorough(except_for=["d2-3"])
@pytest.mark.parametrize("ranks", [3, 5])
@pytest.mark.parametrize("name", OPTIONS)
def test_weights_without_a_step_keep_their_bits(name, ranks):
    random = np.random.default_rng(0)
    points, labels = random.normal(size=(70, 8)).astype(np.float32), random.integers(0, 4, 70)
    samples = data.Features("noise", 4, points[:60], labels[:60], points[60:], labels[60:])

    def main(world):
        model, seen = nn.Sequential(nn.Linear(8, 64, bias=False), nn.Linear(64, 4, bias=False)), []
        options = {"lr": 1e-25, "global_batch": ranks, "epochs": 100} | OPTIONS[name]
        with mpitrain.Trainer(world, model, models.CLASSES, samples, **options) as trainer:
            for steps in (0, 100, 200):
                for _ in range(steps):
                    trainer.step()
                seen.append(np.concatenate([array.ravel() for _, array in trainer.weights()]))
        return seen

    first, middle, last = virtual.run(main, ranks=ranks).results[0]
    np.testing.assert_array_equal(last, middle)
    # An allreduce rounds its sum, until it has found numbers whose mean is exact.
    np.testing.assert_array_max_ulp(middle, first, 4 if name == "local" else 0)
