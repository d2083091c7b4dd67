"""balance=True changes who computes which samples, and nothing else. Times are those of virtual ranks."""

import json
from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, fit, init, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import BatchNorm, Dropout, Linear, Sequential, SyncBatchNorm
from mpitrain.optim import SGD
from mpitrain.parallel import SHARDED
from mpitrain.training.loop.summary import describe_shares
from mpitrain.training.trainer.balance import apportioned

X = np.random.default_rng(0).standard_normal((1000, 8)).astype(np.float32)
Y = (X[:, 0] * X[:, 1] > 0) * 1
SAMPLES = Features("signs", 2, X[101:], Y[101:], X[:101], Y[:101])


def run(program, ranks):
    """On virtual ranks that compute so slowly that their messages take next to no time."""
    return virtual.run(program, ranks, virtual.Network.flat(1e-6, 1e-10, 1e-10, speed=1e6))


def network(norm=False):
    middle = {"norm": SyncBatchNorm(16)} if norm else {"drop": Dropout(0.2)}
    return Sequential(a=Linear(8, 16, activation="tanh"), **middle, b=Linear(16, 16), c=Linear(16, 2))


def trainer(world, slow=None, norm=False, samples=SAMPLES, **options):
    options = {"lr": 0.05, "global_batch": 120, "epochs": 9, "balance": True, "precision": "fp64"} | options
    return Trainer(world, network(norm), CLASSES, samples, SGD, slowdown=(slow or {}).get(world.rank, 1), **options)


def trained(world, steps=10, **options):
    training = trainer(world, **options)
    losses = [training.step().loss for _ in range(steps)]
    return losses, dict(training.weights()), training.evaluate().loss, training.batches.of_replicas().tolist()


@pytest.mark.parametrize("count", [0, 1, 2, 7, 8, 61, 1009])
@pytest.mark.parametrize("replicas", [1, 2, 3, 5, 8])
def test_all_samples_are_dealt_in_proportion(count, replicas):
    speeds = np.random.default_rng([count, replicas]).uniform(1, 5, replicas)
    counts = apportioned(count, speeds)
    assert counts.sum() == count and counts.min() >= (count >= replicas)
    assert np.abs(counts - count * speeds / speeds.sum()).max() <= 1


def test_the_slowest_replica_keeps_a_sample_by_which_it_is_measured():
    assert apportioned(100, np.array([1, 1, 1e-6])).tolist() == [50, 49, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        *((ranks, {}) for ranks in (2, 3, 5, 8)),
        *((3, {"strategy": SHARDED[shard]}) for shard in ("optimiser", "gradients", "parameters")),
        (3, {"microbatches": 3}),
        (3, {"norm": True}),
        (4, {"mesh": "data=2,pipeline=2", "microbatches": 2}),
        (4, {"mesh": "data=2,tensor=2"}),
    ],
    ids=str,
)
def test_the_result_is_that_of_one_rank(ranks, options):
    """Ten steps pass the small last batch of an epoch."""
    same = {name: value for name, value in options.items() if name in ("norm", "microbatches")}
    losses, weights, held_out, _ = trained(init("solo"), balance=False, **same)
    found = run(partial(trained, slow={ranks - 1: 4}, **options), ranks).results
    for own_losses, own_weights, own_held_out, shares in found:
        assert sum(shares) == 120 and shares[-1] < 0.8 * shares[0] and shares == found[0][3]
        np.testing.assert_allclose([*own_losses, own_held_out], [*losses, held_out], rtol=1e-6)
        for name, array in weights.items():
            np.testing.assert_allclose(own_weights[name], array, atol=1e-6, err_msg=name)


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{}, {"norm": True}, {"strategy": SHARDED["parameters"]}], ids=str)
def test_shares_follow_the_speeds_when_these_change(options):
    """Speeds of 3, 3, 3 and 1 divide 120 samples into 36, 36, 36 and 12; waiting for others is not slowness."""

    def program(world):
        training, shares = trainer(world, **options), []
        for slow in (3, 0, None):
            training.slowdown = 3 if world.rank == slow else 1
            for _ in range(24):
                training.step()
            shares.append(training.batches.of_replicas())
        return shares

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("mpitrain.training.trainer.balance.LONGEST_ROUND", (4, 0.0))
        found = run(program, 4).results[0]
    np.testing.assert_allclose(found, [[36, 36, 36, 12], [12, 36, 36, 36], [30, 30, 30, 30]], atol=1)


def test_equal_ranks_compute_the_same_bits_as_without():
    (losses, weights, *_), (plain, plain_weights, *_) = (
        run(partial(trained, balance=balance), 3).results[0] for balance in (True, False)
    )
    assert losses == plain and all(np.array_equal(weights[name], plain_weights[name]) for name in weights)


def test_fewer_samples_than_ranks():
    losses = trained(init("solo"), global_batch=3)[0]
    found = run(partial(trained, global_batch=3, slow={4: 4}), 5).results[0]
    np.testing.assert_allclose(found[0], losses, rtol=1e-6)


def test_batches_that_were_read_ahead_are_read_again():
    class Streamed(Features):
        streamed = True

    samples = Streamed("signs", 2, X[101:], Y[101:], X[:101], Y[:101])
    found = run(partial(trained, samples=samples, slow={0: 3}), 2).results[0]
    assert found[3] == [30, 90]
    np.testing.assert_allclose(found[0], trained(init("solo"))[0], rtol=1e-6)


def test_the_held_out_samples_are_dealt_by_speed_too():
    class Counting(Features):
        def test_batch(self, part):
            self.read.append(len(range(self.test_count)[part]))
            return super().test_batch(part)

    def program(world):
        samples = Counting("signs", 2, X[400:], Y[400:], X[:400], Y[:400])
        object.__setattr__(samples, "read", [])
        training = trainer(world, samples=samples, slow={0: 3})
        for _ in range(3):
            training.step()
        samples.read.clear()
        training.evaluate()
        return sum(samples.read)

    np.testing.assert_allclose(run(program, 2).results, [100, 300], atol=1)


def summary_of(folder, ranks, **options):
    run(lambda world: fit(trainer(world, epochs=2, **options), folder, progress="none"), ranks)
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_continues_on_other_ranks_with_or_without_it(tmp_path):
    whole = summary_of(tmp_path / "whole", 1, balance=False)
    assert summary_of(tmp_path / "cut", 3, slow={0: 2}, steps=5)["shares"] == [24, 48, 48]
    assert "shares" not in summary_of(tmp_path / "cut", 2, balance=False, steps=7)
    last = summary_of(tmp_path / "cut", 2, slow={1: 3}, strategy=SHARDED["gradients"])
    assert (last["resumed_at"], last["shares"]) == (7, [90, 30])
    assert describe_shares(last) == "90, 30 samples of a step, by speed"
    assert last["test_loss"] == pytest.approx(whole["test_loss"], rel=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"slow": {2: 3}}, "even, but rank 2 computes 2.9 times as long as the others: balance=True gives it fewer"),
        ({"slow": {2: 3}, "norm": True}, "even, but rank 2 computes 2.9 times"),
        ({"slow": {2: 3, 3: 3}, "mesh": "data=2,tensor=2"}, "even, but replica 1 computes"),
        ({}, ""),
        ({"slow": {2: 3}, "strategy": "local"}, ""),
    ],
    ids=str,
)
def test_a_run_that_waits_for_one_rank_names_the_option(tmp_path, options, text):
    found = describe_shares(summary_of(tmp_path, 4, balance=False, **options))
    assert found.startswith(text) and bool(found) == bool(text)


def test_many_shares_are_shown_by_their_ends():
    summary = {"mesh": "data=9", "ranks": 9, "shares": [10, 10, 10, 4, 10, 10, 12, 10, 10]}
    assert describe_shares(summary) == "from 4 samples of a step (rank 3) to 12 (rank 6), by speed"


@pytest.mark.thorough
def test_running_statistics_count_by_the_shares():
    """A share of one sample has no variance. An even mean of the two replicas would halve that of the inputs."""

    def program(world):
        model = Sequential(norm=BatchNorm(8, local=True), out=Linear(8, 2))
        options = {"lr": 0.05, "global_batch": 20, "epochs": 2, "balance": True, "slowdown": 1 + 29 * world.rank}
        training = Trainer(world, model, CLASSES, SAMPLES, **options)
        for _ in range(60):
            training.step()
        return training.batches.of_replicas().tolist(), dict(training.weights())["norm.variance"].mean()

    shares, variance = run(program, 2).results[0]
    assert shares == [19, 1] and variance == pytest.approx(1, abs=0.15)
