"""Custom optimisers and unused parameters on the emulated device, beside the host."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn, optim
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS

pytestmark = pytest.mark.kernels
X = np.random.default_rng(0).standard_normal((12, 3)).astype(np.float32)
SAMPLES = Features("points", None, X, X[:, :2], X, X[:, :2])


class WithSpare(nn.Module):
    static = True

    def __init__(self):
        self.first, self.spare, self.last = nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, 2)

    def __call__(self, x):
        return self.last(self.first(x))


class Slowing(optim.Optimiser):
    def __init__(self, values):
        super().__init__(values)
        self.t, self.velocity = 0, values * 0

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.t += 1
        self.velocity = 0.5 * self.velocity + gradients
        self.values -= lr / self.t * (self.velocity + self.values)


@pytest.mark.parametrize(("optimiser", "graphs"), [(Slowing, False), (partial(optim.AdamW, weight_decay=0.5), True)])
def test_a_run_that_resumes_on_a_device_ends_as_on_the_host(tmp_path, optimiser, graphs):
    def trained(folder, epochs, **options):
        options |= {"lr": 0.1, "clip": 0.1, "global_batch": 4, "epochs": epochs}
        with Trainer(SoloWorld(), WithSpare(), NUMBERS, SAMPLES, optimiser, **options) as trainer:
            fit(trainer, tmp_path / folder, progress="none")
            return dict(trainer.weights())

    first, last = (trained("device", epochs, device=find("emulated"), graphs=graphs) for epochs in (1, 2))
    assert np.array_equal(first["spare.weight"], last["spare.weight"])
    for name, expected in trained("host", 2).items():
        np.testing.assert_allclose(last[name], expected, atol=1e-5)
