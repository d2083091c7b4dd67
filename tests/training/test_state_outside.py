"""State that a model keeps elsewhere than on `self` is refused before the first step, if its outputs depend on it."""

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn, virtual
from mpitrain.data import Features
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES

POINTS = np.random.default_rng(0).normal(size=(40, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])

SCALE, CALLS, TABLES, NOISE = np.ones(2, np.float32), [], {}, np.random.default_rng(0)


def in_a_global(self, x):
    if self.training:
        SCALE[:] = 0.99 * SCALE + 0.02
        return x
    return x * SCALE


def in_the_class(self, x):
    type(self).steps += self.training
    return x * (1 + 0.01 * self.steps)


def in_a_closure(count=[0]):  # noqa: B006
    def warmed_up(self, x):
        count[0] += self.training
        return x * (1 + 0.01 * count[0]) if self.training else x

    return warmed_up


def on_self(self, x):
    self.own = getattr(self, "own", 0) + self.training
    return x * (1 + 0.01 * self.own)


def counted(self, x):
    CALLS.append(len(x))
    return x


def cached(self, x):
    return x * TABLES.setdefault(x.shape[1], np.arange(1, 3, dtype=np.float32))


def noisy(self, x):
    draws = np.random.normal(), NOISE.normal(), np.random.default_rng().normal()
    return x + np.float32(0.1 * sum(draws)) if self.training else x


def seeded(self, x):
    return x + np.float32(0.1 * NOISE.normal()) if self.training else x


def train(change, folder, mesh):
    class Changing(nn.Module):
        steps, local_batch = 0, True

        def __call__(self, x):
            return change(self, x)

    def program(world):
        model = nn.Sequential(nn.Linear(2, 2), Changing(), nn.Linear(2, 2))
        fit(Trainer(world, model, CLASSES, SAMPLES, lr=0.1, global_batch=16, mesh=mesh), folder, progress="none")

    virtual.run(program, int(mesh.partition("=")[2]))


MESHES = ["data=1", *(pytest.param(one, marks=pytest.mark.thorough) for one in ("data=3", "pipeline=2"))]


@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("change", [in_a_global, in_the_class, in_a_closure()])
def test_state_that_no_checkpoint_has_is_refused(tmp_path, change, mesh):
    with pytest.raises(UsageError, match="expected such state on self"):
        train(change, tmp_path / "run", mesh)
    assert (SCALE == 1).all() and not (tmp_path / "run").exists()


@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("change", [on_self, counted, cached, noisy, seeded])
def test_its_healthy_neighbours_train(tmp_path, change, mesh):
    train(change, tmp_path, mesh)
    assert (tmp_path / "summary.json").exists()
