"""Indices on a device, where CuPy wraps those that are out of range, and lets any of several writes win."""

import re

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, nn
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.ops import emulated
from mpitrain.ops.tape.traced import constant, plain
from mpitrain.optim import SGD

pytestmark = pytest.mark.kernels

TABLE = np.arange(30.0).reshape(5, 2, 3)


def written(x, index, values):
    x = x * 1
    x[index] = values
    return x


USES = {
    "rows": (lambda x, ids: x[ids], 5),
    "one row": (lambda x, ids: x[ids[1, ...]], 5),
    "last axis": (lambda x, ids: x[None, ..., ids], 3),
    "after a mask": (lambda x, ids: x[np.eye(5, 2, dtype=bool), ids], 3),
    "beside an integer": (lambda x, ids: x[0, ids], 2),
    "take": (lambda x, ids: np.take(x, ids), 30),
    "take_along_axis": (lambda x, ids: np.take_along_axis(x, ids.reshape(1, 1, 2), 2), 3),
    "write": (lambda x, ids: written(x, ids, 7.0), 5),
    "write of traced values": (lambda x, ids: written(x, (slice(None), ids), x * x), 2),
}


def gradient(use, ids, place, place_ids):
    return mpitrain.grad(lambda x: (use(x, place_ids(np.array(ids, np.int32))) ** 2).sum())(place(TABLE))


@pytest.mark.parametrize("ids_on_device", [False, True])
@pytest.mark.parametrize("name", USES)
def test_an_index_is_valid_from_minus_the_size_to_below_the_size(name, ids_on_device):
    (use, size), xp = USES[name], find("emulated").xp
    places = xp.asarray, xp.asarray if ids_on_device else np.asarray
    for bad in (size, -size - 1):
        line = f"{__file__}:\\d+: index {bad} is out of range for size {size}, expected -{size} to {size - 1}$"
        with pytest.raises(IndexError, match=line):
            gradient(use, [0, bad], *places)
    ends = [size - 1, -size]
    np.testing.assert_array_equal(gradient(use, ends, *places).get(), gradient(use, ends, np.asarray, np.asarray))


def test_an_integer_beside_an_array_an_empty_axis_and_a_segment():
    xp = find("emulated").xp
    for use, words in [
        (lambda x, ids: x[ids, 2], "index 2 is out of range for size 2"),
        (lambda x, ids: x[:0][ids], "index 0 is out of range for size 0, expected no index"),
        (lambda x, ids: x[ids, 0, 0, 0], r"too many indices for an array of shape \(5, 2, 3\)"),
        (lambda x, ids: nn.segment_sum(x[:2], ids, 4), "segment_sum: index -1 is .* size 4, expected 0 to 3"),
    ]:
        with pytest.raises(IndexError, match=words):
            gradient(use, [0, -1], xp.asarray, xp.asarray)


def test_the_host_waits_once_for_all_indices_and_not_without_any():
    x, ids = emulated.asarray(TABLE), emulated.asarray([1, 1, -2])
    for function, waits in [
        (lambda x: (written(x, ids, x[ids])[ids][:, ids % 2]).sum(), 1),
        (lambda x: x[[1, 1, -2], 1:].sum(), 0),
    ]:
        before = emulated.synchronisations()
        mpitrain.grad(function)(x)
        assert emulated.synchronisations() - before == waits


def test_the_last_of_repeated_writes_stays_and_gets_the_gradient():
    xp, ids = find("emulated").xp, np.arange(300) % 3 - 3 * (np.arange(300) % 2)  # more than a block of threads
    values, zeros = np.arange(300.0), constant(xp.zeros(3))
    for given in (values, values.tolist(), xp.asarray(values), constant(xp.asarray(values))):
        assert plain(written(zeros, xp.asarray(ids), given)).tolist() == [297, 298, 299]
    found = mpitrain.grad(lambda v: (written(zeros, ids, v) ** 2).sum())(xp.asarray(values))
    assert found.tolist() == [0] * 297 + [594, 596, 598]


class Lookup(nn.Module):
    static = True

    def __init__(self):
        self.linear = nn.Linear(1, 5)

    def __call__(self, ids):
        scores = self.linear(np.ones_like(ids, np.float32))
        scores[:, 0 * np.concatenate([ids[0], ids[0]])] = scores[:, 1:3]
        return scores[:, :2] * np.take_along_axis(scores, ids, 1)


MODELS = {
    "module": (Lookup, rf"{re.escape(__file__)}:\d+: index 9 is out of range for size 5, expected -5 to 4"),
    "embedding": (
        lambda: nn.Sequential(words=nn.Embedding(5, 2), flat=nn.Flatten()),
        r"embedding \S*words: index 9 is out of range for size 5, expected 0 to 4",
    ),
}
IDS, LABELS = np.arange(8).reshape(8, 1) % 5, np.arange(8) % 2


class BadIds:
    """Has the id 9 in its held-out samples, and in the others once it is `spoilt`."""

    count = test_count = len(IDS)
    spoilt = False

    def batch(self, indices):
        return self.test_batch(indices) if self.spoilt else (IDS[indices], LABELS[indices])

    def test_batch(self, indices):
        return np.where(IDS == 4, 9, IDS)[indices], LABELS[indices]


@pytest.fixture
def world():
    with reach_devices(SoloWorld(), find("emulated")) as reaching:
        yield reaching


@pytest.mark.parametrize("graphs", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_a_trainer_raises_before_the_update(world, name, graphs):
    (model, words), samples, options = MODELS[name], BadIds(), {"lr": 0.1, "global_batch": 8, "epochs": 9}
    with Trainer(SoloWorld(), model(), CLASSES, samples, **options) as on_host:
        losses = [on_host.step().loss for _ in range(4)]
    with Trainer(world, model(), CLASSES, samples, device=find("emulated"), graphs=graphs, **options) as trainer:
        assert [trainer.step().loss for _ in range(4)] == pytest.approx(losses, rel=1e-5)
        samples.spoilt, before = True, trainer.values.get()
        bad = np.array([[1], [9]])
        for call in (trainer.step, trainer.evaluate, lambda: trainer.predict(bad), lambda: trainer.model.predict(bad)):
            with pytest.raises(UsageError, match=words):
                call()
        np.testing.assert_array_equal(trainer.values.get(), before)
        assert np.isfinite(trainer.model.predict(IDS)).all()


@pytest.mark.parametrize("in_loss", [False, True])
def test_a_step_trainer_raises(world, in_loss):
    model, words = MODELS["embedding"]
    learner = Learner(network := model(), SGD, lr=0.1)

    def results(batch):
        return {"size": network(batch.inputs).sum(axis=1)}

    def step(batch):
        return {"loss": learner.learn(lambda: results(batch)["size"])} if in_loss else results(batch)

    samples, options = BadIds(), {"evaluate": results, "global_batch": 8, "device": find("emulated")}
    with StepTrainer(world, {"one": learner}, step, samples, **options) as trainer:
        samples.spoilt, before = True, trainer.values.get()
        for call in (trainer.step, trainer.evaluate):
            with pytest.raises(UsageError, match=words):
                call()
        np.testing.assert_array_equal(trainer.values.get(), before)
