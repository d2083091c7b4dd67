"""A batch norm takes the statistics of the real positions of the whole batch, however ranks share it."""

import json
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, nn, virtual
from mpitrain.base.array import to_host
from mpitrain.data import Features, from_dataset
from mpitrain.device import find
from mpitrain.interconnect import read
from mpitrain.models import CLASSES, NUMBERS, wav
from mpitrain.parallel.planning.job import Arrangement, Job
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner
from mpitrain.training.store.checkpoint import seal

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(1, 2, size=(50, 4)).astype(np.float32)
Y = (X[:, 0] * X[:, 1] > 0).astype(np.int64)
POINTS = Features("points", 2, X[8:], Y[8:], X[:8], Y[:8])  # in batches of 20, the last has 2 samples
SERIES = [RANDOM.normal(3, 1, size=(length, 4)).astype(np.float32) for length in RANDOM.integers(1, 9, 30)]


def chain(norm=nn.BatchNorm):
    return nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 6), norm(6), nn.Tanh(), nn.Linear(6, 2))


class Tripled(nn.BatchNorm):
    def forward(self, x, call):
        return super().forward(3 * x, call)

    def backward_input(self, context, dy):
        return 3 * super().backward_input(context, dy)


class Sometimes(nn.Module):
    """Normalises the rows that `chosen` selects; if it `skips`, only on ranks that have some."""

    def __init__(self, skips=False, local=False):
        self.first, self.norm, self.head = nn.Linear(4, 6), nn.BatchNorm(6, local=local), nn.Linear(6, 2)
        self.skips = skips

    def __call__(self, x):
        hidden, chosen = self.first(x), np.flatnonzero(np.asarray(x)[:, 0] > 0.5)
        if len(chosen) or not self.skips:
            hidden = hidden + nn.segment_sum(self.norm(hidden[chosen]), chosen, len(x))
        return self.head(hidden)


def trained(ranks, build=chain, samples=POINTS, task=CLASSES, folder=None, **options):
    """Return the weights and running statistics after some steps, as one vector."""

    def program(world):
        given = {"lr": 0.1, "global_batch": 20, "epochs": 9, "steps": 4, "precision": "fp64"} | options
        with Trainer(world, build(), task, samples, **given) as trainer:
            if folder is not None:
                mpitrain.fit(trainer, folder, progress="none")
            while trainer.done < given["steps"]:
                trainer.step()
            return np.concatenate([one.ravel() for _, one in sorted(trainer.weights(), key=lambda pair: pair[0])])

    return virtual.run(program, ranks).results[0]


def assert_same(found, expected):
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.thorough(except_for=["plain"])
@pytest.mark.parametrize(
    ("ranks", "mesh", "options"),
    [
        pytest.param(5, None, {}, id="plain"),
        (8, None, {"microbatches": 3}),
        (3, None, {"recompute": True, "shard": "parameters"}),
        (3, None, {"graphs": True, "steps": 14}),
        (3, None, {"steps": 14, "global_batch": 21}),  # one rank replays these
        (3, None, {"reproducible": True, "reproducible_parts": 4}),
        (3, None, {"freeze": "3"}),
        (3, None, {"build": partial(chain, Tripled)}),
        (5, None, {"build": Sometimes}),
        (4, "shard=2", {"build": Sometimes}),
        (6, "pipeline=2", {"microbatches": 2}),
        (4, "tensor=2", {}),
        (2, "shard=2", {"strategy": "local"}),
    ],
)
def test_ranks_train_as_one(ranks, mesh, options):
    alone = {name: value for name, value in options.items() if name not in ("shard", "strategy")}
    assert_same(trained(ranks, mesh=mesh, **options), trained(1, **alone))


@pytest.mark.thorough
def test_learners_train_as_on_one_rank():
    def program(world):
        learner = Learner(chain(), "sgd", lr=0.1)

        def step(batch):
            learner.learn(lambda x: (learner(x)[:, 0] - batch.targets) ** 2, batch.inputs)

        with StepTrainer(world, {"only": learner}, step, POINTS, global_batch=20, precision="fp64") as trainer:
            for _ in range(3):
                trainer.step()
            return np.concatenate([one.ravel() for _, one in trainer.weights()])

    assert_same(virtual.run(program, 3).results[0], virtual.run(program, 1).results[0])


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["dpsgd", "local", "median", "server"])
def test_ranks_with_their_own_models_have_their_own_statistics(caplog, strategy):
    local = partial(chain, partial(nn.BatchNorm, local=True))
    options = {"strategy": strategy, "graphs": True, "precision": "fp32"}
    np.testing.assert_array_equal(trained(3, **options), trained(3, local, **options))
    assert "no graph" not in caplog.text


@pytest.mark.thorough
def test_a_module_that_skips_the_layer_on_some_ranks_is_refused_with_a_remedy():
    with pytest.raises(UsageError, match=r"the ranks call different layers: .* at norm.* with local=True"):
        trained(8, partial(Sometimes, skips=True))
    assert np.isfinite(trained(8, partial(Sometimes, skips=True, local=True))).all()


def test_the_planner_counts_the_sums_where_they_are_sent():
    def sent(local, **traits):
        model = chain(partial(nn.BatchNorm, local=local))
        job = Job(network=model, inputs=X[:1], global_batch=20, dtype=X.dtype, **traits)
        planner = Planner(job, Machine(read("flat")))
        return planner.forecast(Arrangement.of("--mesh data=2 --microbatches 1")).timing.sent

    assert sent(False) - sent(True) == 2 * 2 * 6 * 8  # two passes, with two sums of float64 for each channel
    for traits in ({"one_model": False}, {"parts": 2}):
        assert sent(False, **traits) == sent(True, **traits)


def as_of_an_earlier_release(folder):
    """Remove the setting `local` from a run's checkpoints: formats up to 15 have none."""
    for path in folder.glob("checkpoints/*"):
        manifest = json.loads((path / "manifest.json").read_text())
        del manifest["checksum"], manifest["description"]["learners"][0]["network"]["3"]["settings"]["local"]
        seal(path, manifest, b"")


@pytest.mark.thorough(except_for=["2"])
@pytest.mark.parametrize("first", [2, 1])
def test_a_stored_run_goes_on_as_it_was_trained(tmp_path, first):
    """One rank has had the whole batch. A new run of the same model has today's statistics."""
    local = partial(chain, partial(nn.BatchNorm, local=True))
    trained(first, local, folder=tmp_path / "old", steps=3)
    as_of_an_earlier_release(tmp_path / "old")
    trained(2, folder=tmp_path / "old", steps=6)
    found = trained(2, folder=tmp_path / "old", steps=9)
    assert_same(found, trained(2, local if first == 2 else chain, folder=tmp_path / "whole", steps=9))


@pytest.mark.thorough
def test_a_new_run_from_such_weights_has_the_whole_batch(tmp_path):
    trained(2, partial(chain, partial(nn.BatchNorm, local=True)), folder=tmp_path, steps=3)
    as_of_an_earlier_release(tmp_path)

    def program(world):
        model = chain()
        with Trainer(world, model, CLASSES, POINTS, lr=0.1, global_batch=20, epochs=2, precision="fp64") as trainer:
            mpitrain.fit(trainer, tmp_path, progress="none")
        with Trainer(world, model, CLASSES, POINTS, lr=0.1, global_batch=20, initial=tmp_path, precision="fp64") as new:
            new.step()
            return dict(new.weights())["3.variance"]

    assert_same(virtual.run(program, 3).results[0], virtual.run(program, 1).results[0])


@pytest.mark.parametrize("padding", [7.0, np.nan])
@pytest.mark.parametrize("axes", [(), (2,)])
@pytest.mark.parametrize("device", ["cpu", pytest.param("emulated", marks=pytest.mark.kernels)])
def test_the_real_positions_get_what_they_get_without_padding(device, axes, padding):
    mask = np.array([[1, 1, 1, 0, 0], [0, 1, 0, 1, 1], [0, 0, 0, 0, 0]], bool)
    x, dy = RANDOM.normal(5, 1, size=(2, *mask.shape, *axes, 3)).astype(np.float32)
    x[~mask] = dy[~mask] = padding

    def outcome(on, x, dy, mask):
        norm = nn.BatchNorm(3)
        vectors = [on.array(np.arange(1, 7, dtype=np.float32)) for _ in range(3)]
        nn.Layout.of(norm).bind(norm, *vectors)
        mask = None if mask is None else on.array(mask)
        y, context = norm.forward(on.array(x), nn.Call(True, mask=mask))
        dx = norm.backward(context, on.array(dy))
        evaluated = norm.forward(on.array(x), nn.Call(False, mask=mask))[0]
        return [to_host(one) for one in (y, dx, evaluated, *vectors[1:])]

    found, expected = outcome(find(device), x, dy, mask), outcome(find("cpu"), x[mask], dy[mask], None)
    for ours, theirs in zip(found[:3], expected[:3], strict=True):
        np.testing.assert_allclose(ours[mask], theirs, atol=1e-4)
        assert not ours[~mask].any()
    np.testing.assert_allclose(found[3:], expected[3:], rtol=1e-4, atol=1e-4)


@pytest.mark.thorough(except_for=["3-None"])
@pytest.mark.parametrize(("ranks", "mesh"), [(3, None), (8, None), (4, "sequence=2"), (4, "pipeline=2")])
def test_a_training_depends_neither_on_the_padding_nor_on_the_ranks(ranks, mesh):
    class Norm(nn.BatchNorm):
        positionwise = True  # sequence ranks take no other

    def build():
        return nn.Sequential(nn.Linear(4, 4), Norm(4), nn.Attention(4, 2), Norm(4), nn.Linear(4, 2))

    def padded(length):
        items = [(one, one[:, :2] ** 2) for one in SERIES]
        return partial(trained, build=build, samples=from_dataset(items, items, length=length), task=NUMBERS, lr=0.01)

    assert_same(padded(12)(ranks, mesh=mesh, microbatches=2), padded(8)(1, microbatches=2))


class Backwards(nn.Module):
    """Normalises a shortened sequence from its end, and then one row for each sample."""

    def __init__(self):
        self.conv, self.pool = nn.Conv1d(4, 3, 3, stride=2, padding=1, bias=False), nn.GlobalAveragePool()
        self.norm, self.pooled, self.head = nn.BatchNorm(3), nn.BatchNorm(3), nn.Linear(3, 2)

    def __call__(self, x):
        return self.head(self.pooled(self.pool(self.norm(self.conv(x)[:, ::-1]))))


@pytest.mark.thorough
@pytest.mark.parametrize("build", [Backwards, partial(wav, 4, 2, (3, 3))])
def test_the_mask_follows_convolutions_to_the_norm(build):
    items = [(one, len(one) % 2) for one in SERIES]
    short, long = (from_dataset(items, items, length=length) for length in (8, 13))
    assert_same(trained(5, build, long), trained(1, build, short))


@pytest.mark.parametrize("shape", [(2, 3, 4), (3, 5, 4), (10, 4)])
def test_a_mask_that_does_not_fit_is_refused(shape):
    norm, call = nn.BatchNorm(4), nn.Call(True, mask=np.arange(10).reshape(2, 5) < 7)
    nn.init_weights(norm)
    with pytest.raises(UsageError, match=r"expected the positions of the padding mask, \(2, 5\).* mask=None"):
        norm.forward(np.ones(shape, np.float32), call)
    for rows in (2, 7):  # one for each sample, as behind a pooling; or the real positions
        np.testing.assert_array_equal(norm.forward(X[:rows], call)[0], norm.forward(X[:rows], nn.Call(True))[0])
