"""The scores of the replicas' own models, against those of the same weights on one rank."""

import json
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, fit, nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.mixing import push
from mpitrain.data import Features
from mpitrain.models import CLASSES, NUMBERS
from mpitrain.parallel.strategies.sgp import SGP
from mpitrain.training.scoring import own_scores
from mpitrain.training.scoring.own_scores import consensus_distance

thorough = pytest.mark.thorough


def noise(held_out=41, is_regression=False, kind=Features):
    generator = np.random.default_rng(0)
    x = generator.standard_normal((96 + held_out, 6), np.float32)
    x[96:] = x[96:][np.argsort(x[96:, :3].argmax(axis=1))]  # sorted by class
    y = x[:, :1] * x[:, 1:2] if is_regression else x[:, :3].argmax(axis=1)
    return kind("noise", None if is_regression else 3, x[:96], y[:96], x[96:], y[96:])


def network(outputs=3, norm=False):
    return nn.Sequential(nn.Linear(6, 8), *[nn.BatchNorm(8)] * norm, nn.ReLU(), nn.Linear(8, outputs))


def trained(world, model, task, samples, strategy="local(every=100)", lr=0.2, **options):
    trainer = Trainer(world, model, task, samples, strategy=strategy, lr=lr, global_batch=24, epochs=2, **options)
    for _ in range(6):
        trainer.step()
    return trainer


def score_of(weights, model, task, samples):
    with Trainer(mpitrain.init("solo"), model, task, samples, None, lr=0, global_batch=24, initial=weights) as trainer:
        return trainer.evaluate().score


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (3, {"norm": True}),
        pytest.param(3, {"strategy": "dpsgd", "average": 0.9}, marks=thorough),
        pytest.param(4, {"mesh": "shard=2", "shard": "parameters", "average": 0.9}, marks=thorough),
        pytest.param(6, {"mesh": "pipeline=2", "norm": True}, marks=thorough),
        pytest.param(4, {"mesh": "tensor=2"}, marks=thorough),
    ],
)
def test_each_model_has_the_error_that_it_has_on_one_rank(ranks, options):
    samples, options = noise(is_regression=True), dict(options)
    norm = options.pop("norm", False)

    def program(world):
        with trained(world, network(1, norm), NUMBERS, samples, **options) as trainer:
            learner, average = trainer.main_learner, trainer.update.average
            own = dict(learner.parameter_blocks(None if average is None else average.average))
            own = {name: array.copy() for name, array in own.items()}
            own = {name: array.copy() for name, array in learner.weight_blocks()} | own
            weights = {name: array.reshape(learner.shapes[name]) for name, array in own.items()}
            return weights, trainer.evaluate().own

    results = virtual.run(program, ranks).results
    errors = [score_of(weights, network(1, norm), NUMBERS, samples) for weights, _ in results]
    assert min(errors) < 0.999 * max(errors)
    for _, own in results:
        assert own == pytest.approx((np.mean(errors), max(errors), 41), rel=1e-5)


@collective("gossip", chunks=whole)
def uneven(rank, size):
    """A ring; then rank 0 alone pushes, to rank 1."""
    yield push(to=[(rank + 1) % size], heard=[(rank - 1) % size])
    if rank < 2:
        yield push(to=[1] * (rank == 0), heard=[0] * (rank == 1))
    else:
        yield push(to=[], heard=[])


@thorough
@pytest.mark.parametrize("average", [0.0, 0.9])
def test_the_models_of_push_sum_are_divided_by_their_weights(average):
    """With a rate of 0, x / w is the initial model on all ranks, although x is not."""

    def program(world):
        strategy, samples = partial(SGP, graph=uneven), noise(is_regression=True)
        with trained(world, network(1), NUMBERS, samples, strategy, lr=0.0, average=average) as trainer:
            return float(trainer.strategy.weight[0]), trainer.evaluate(), consensus_distance(trainer.main_learner)

    weight, found, distance = virtual.run(program, 3).results[0]
    assert weight < 0.7 and distance < 1e-6
    assert found.own[:2] == pytest.approx((found.score, found.score), rel=1e-5)


@thorough
@pytest.mark.parametrize("mesh", [None, "pipeline=2", "tensor=2", "shard=2"])
def test_the_distance_is_that_of_whole_models(mesh):
    def program(world):
        with trained(world, network(), CLASSES, noise(), mesh=mesh) as trainer:
            return trainer.values, consensus_distance(trainer.main_learner)

    models, distances = map(np.array, zip(*virtual.run(program, 6).results, strict=True))
    mean = models.mean(axis=0)
    np.testing.assert_allclose(distances, np.linalg.norm(models - mean, axis=1).max() / np.linalg.norm(mean), rtol=1e-4)


@thorough
def test_a_large_held_out_set_costs_a_rank_little_and_gives_about_the_same():
    class Counting(Features):
        read = 0

        def test_batch(self, part):
            batch = super().test_batch(part)
            Counting.read += len(batch[0])
            return batch

    samples = noise(20_000, kind=Counting)

    def program(world, strategy):
        with trained(world, network(), CLASSES, samples, strategy) as trainer:
            world.barrier()
            Counting.read = 0
            world.barrier()
            return dict(trainer.parameters()), trainer.evaluate()

    results = virtual.run(lambda world: program(world, "local(every=100)"), 4).results
    assert Counting.read == 20_000 + (4 + 1) * 2000
    exact = [score_of(weights, network(), CLASSES, samples) for weights, _ in results]
    assert results[0][1].own == pytest.approx((np.mean(exact), min(exact), 2000), abs=0.03)
    _, equal = virtual.run(lambda world: program(world, "local(every=1)"), 4).results[0]
    assert equal.own[:2] == (equal.score, equal.score)


@thorough
def test_the_own_passes_change_no_bit_of_the_training():
    class Drawing(Features):
        def batch(self, indices):
            x, y = super().batch(indices)
            return x * self.generator.uniform(0.5, 1), y

        def test_batch(self, part):
            self.generator.random()
            return super().test_batch(part)

    class Counting(nn.Module):
        calls = 0

        def __call__(self, x):
            self.calls += 1
            return x * (1 + self.calls / 100)

    def program(world):
        samples, model = noise(kind=Drawing), nn.Sequential(network(norm=True), Counting())
        samples.generator = np.random.default_rng(0)
        with trained(world, model, CLASSES, samples, "dpsgd", average=0.9) as trainer:
            trainer.evaluate()
            trainer.step()
            return dict(trainer.parameters()), dict(trainer.weights())

    scored = virtual.run(program, 3).results
    with patch.object(own_scores, "score_own_models"):
        np.testing.assert_equal(virtual.run(program, 3).results, scored)


@thorough
def test_a_run_shows_them_everywhere(here, tmp_path):
    options = ["--virtual", 4, "--hidden", 4, "--epochs", 1, "--global-batch", 500]
    code, table, _ = here("compare", "--strategies", "sync,dpsgd", *options)
    folders = [line.split()[1] for line in table.splitlines() if line.startswith(("sync: ", "dpsgd: "))]
    sync, gossip = (json.loads((tmp_path / folder / "summary.json").read_text()) for folder in folders)
    assert code == 0 and sync["own_score"] == sync["worst_own_score"] == sync["test_accuracy"]
    assert gossip["worst_own_score"] < gossip["own_score"]
    last = json.loads((tmp_path / folders[1] / "metrics.jsonl").read_text().splitlines()[-1])
    assert all(last[key] == gossip[key] for key in ("own_score", "worst_own_score", "apart"))

    here("report", *folders)
    page, screen = (tmp_path / "report.html").read_text(), here("train", "--strategy", "dpsgd", *options)[1]
    for key in ("own_score", "worst_own_score"):
        assert all(f"{gossip[key]:.2%}" in text for text in (table, page, screen))
    assert "accuracy (%) of the worst rank's model" in page


@thorough
def test_a_program_may_log_its_own_own_score(tmp_path):
    class Logging(Callback):
        def after_evaluation(self, run, results):
            run.log(own_score=7)

    def program(world):
        trainer = Trainer(world, network(), CLASSES, noise(), strategy="local", lr=0.1, global_batch=48)
        fit(trainer, tmp_path, callbacks=[Logging()], progress="none")

    virtual.run(program, 2)
    assert json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])["own_score"] == 7
