"""What a run reports is true of what it stores, and what it stores serves whichever strategy goes on."""

import numpy as np
import pytest
from states_in_memory import load_state

import mpitrain
from mpitrain import models, nn, virtual
from mpitrain.data import Features
from mpitrain.parallel import strategy_named
from mpitrain.parallel.strategies.catalogue import COMPRESSED, STRATEGIES
from mpitrain.training.store.checkpoint import Checkpoint, Origin, Weights, read
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.state import load_saved, state_of
from mpitrain.training.weights.saving import MADE_BY

RANDOM = np.random.default_rng(0)
LABELS = RANDOM.integers(0, 4, 301)
POINTS = (RANDOM.normal(size=(4, 8))[LABELS] + RANDOM.normal(size=(301, 8))).astype(np.float32)
BLOBS = Features("blobs", 4, POINTS[:240], LABELS[:240], POINTS[240:], LABELS[240:])


def network():
    return nn.Sequential(a=nn.Linear(8, 8), norm=nn.BatchNorm(8), relu=nn.ReLU(), b=nn.Linear(8, 4))


def trainer_of(world, text, samples=BLOBS, **options):
    making = strategy_named(*text.split("+"))
    return mpitrain.Trainer(
        world, network(), models.CLASSES, samples, strategy=making, lr=0.02, global_batch=40, **options
    )


def scores_of(logits):
    picked = nn.log_softmax(logits)[np.arange(len(logits)), LABELS[240:]]
    return -picked.mean(), np.mean(logits.argmax(axis=1) == LABELS[240:])


EVERY = [*STRATEGIES, *(f"{name}+topk" for name in COMPRESSED)]


@pytest.mark.thorough(except_for=["sgp-4", "gossip+topk-4"], one_in=3)
@pytest.mark.parametrize("ranks", [pytest.param(one, marks=pytest.mark.thorough) for one in (1, 2, 3, 8)] + [4])
@pytest.mark.parametrize("text", EVERY)
def test_the_score_of_the_summary_is_that_of_the_stored_weights(tmp_path, text, ranks):
    def program(world):
        with trainer_of(world, text, slowdown=3.0 if world.rank == 1 else 1.0) as trainer:
            return mpitrain.fit(trainer, tmp_path, progress="none"), trainer.predict(POINTS[240:])

    summary, predicted = virtual.run(program, ranks).results[0]
    logits = mpitrain.load(tmp_path, network()).predict(POINTS[240:])
    np.testing.assert_allclose([summary["test_loss"], summary["test_accuracy"]], scores_of(logits), rtol=1e-5)
    np.testing.assert_allclose(predicted, logits, atol=1e-5)


def states_after(text, ranks, steps, samples=lambda rank: BLOBS, **options):
    def program(world):
        with trainer_of(world, text, samples(world.rank), epochs=2, **options) as trainer:
            for _ in range(steps):
                trainer.step()
            return {
                key: np.array(one) if isinstance(one, np.ndarray) else one for key, one in state_of(trainer).items()
            }

    return virtual.run(program, ranks).results


def loaded(text, states, run=None):
    """Return what a strategy does not take of some states, and what each rank has afterwards."""

    def program(world):
        with trainer_of(world, text, epochs=2, average=0.9) as trainer:
            left = load_saved(trainer, SavedState(states), run=run)
            kept = trainer.strategy.state() | trainer.strategy.own_state()
            return left, {name: np.array(one) for name, one in kept.items()}

    results = virtual.run(program, len(states)).results
    return results[0][0], [kept for _, kept in results]


OF_LOCAL = ["earlier_write", "error", "largest_write", "start"]


def vector(state, name):
    return np.sort(np.concatenate([one.ravel() for key, one in state.items() if key.split("/")[0].endswith(name)]))


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    ("was", "now", "left"),
    [
        ("local+topk", "diloco(every=8)+bf16", OF_LOCAL),
        pytest.param("local+topk", "local(every=2)+topk(share=0.5)", [], marks=pytest.mark.thorough),
        pytest.param("local+topk", "local+bf16", OF_LOCAL, marks=pytest.mark.thorough),
        pytest.param("sync+topk", "local+topk", ["error"], marks=pytest.mark.thorough),
        pytest.param("dpsgd", "diloco", [], marks=pytest.mark.thorough),
        pytest.param("sgp", "dpsgd", ["average_weight", "weight"], marks=pytest.mark.thorough),
    ],
)
def test_state_is_taken_only_by_the_strategy_that_made_it(was, now, left, is_old):
    states, run = states_after(was, 3, 11, average=0.9), None
    if is_old:  # as up to 0.7.0
        states[0].pop(MADE_BY, None)
        run = {"options": {"compress": was.partition("+")[2]}}
    found, kept = loaded(now, states, run)
    assert found == left
    for name in ("optimiser.velocity", "average.average"):
        np.testing.assert_array_equal(np.sort(kept[0][name]), vector(states[0], name))
    if "share" in now:
        np.testing.assert_array_equal(np.sort(kept[1]["error"]), vector(states[1], "error"))
        return
    mean = Weights(Checkpoint(None, Origin(11, 3, 1, {}, None), states), latest=True)
    expected = np.sort(np.concatenate([mean[name].ravel() for name in mean if "norm.mean" != name != "norm.variance"]))
    for one in kept:  # else the replicas would return to different anchors for ever
        assert not np.any(one.get("error", 0))
        for name in one.keys() & {"values", "start"}:
            np.testing.assert_allclose(np.sort(one[name]), expected, atol=1e-6)


@pytest.mark.thorough
def test_an_old_state_may_lack_a_number_that_its_strategy_keeps_today():
    states = [
        {key: one for key, one in state.items() if key != MADE_BY and "average_weight" not in key}
        for state in states_after("sgp", 3, 5, average=0.9)
    ]
    left, kept = loaded("sgp", states, {"strategy": "SGP"})
    assert not left
    np.testing.assert_array_equal(np.sort(kept[1]["values"]), vector(states[1], "values"))


@pytest.mark.thorough
def test_another_graph_gets_the_mean_of_the_state():
    """CHOCO's `heard` is a weighted sum of the neighbours' `shown`: on any graph, that holds if all are equal."""
    left, kept = loaded("dpsgd(graph=direct)+topk", states_after("dpsgd+topk", 5, 5, average=0.9))
    assert not left
    assert kept[0]["shown"].any()
    for one in kept:
        np.testing.assert_allclose(one["heard"], kept[0]["shown"], atol=1e-6)


class Faulty:
    """The blobs, whose inputs to train on are multiplied by a `factor`."""

    count, test_count = 240, 61

    def __init__(self, factor):
        self.factor = np.float32(factor)

    def batch(self, indices):
        return self.factor * POINTS[:240][indices], LABELS[:240][indices]

    def test_batch(self, indices):
        return POINTS[240:][indices], LABELS[240:][indices]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("text", "factor", "mesh", "ranks"),
    [
        ("median", 1000, "data=3", 3),
        pytest.param("median", np.nan, "data=5", 5, marks=pytest.mark.thorough),
        pytest.param("trimmed_mean", np.nan, "data=4,shard=2", 8, marks=pytest.mark.thorough),
        pytest.param("trimmed_mean", 1000, "data=3,pipeline=2", 6, marks=pytest.mark.thorough),
    ],
)
def test_a_faulty_first_rank_does_not_spoil_the_running_statistics(tmp_path, text, factor, mesh, ranks):
    def program(world, factor, folder):
        with trainer_of(world, text, Faulty(factor if world.rank == 0 else 1), epochs=4, mesh=mesh) as trainer:
            return mpitrain.fit(trainer, tmp_path / folder, progress="none", save_every=20)["test_accuracy"]

    def resumed(world, text, states):
        with trainer_of(world, text, Faulty(1), epochs=4) as trainer:
            load_state(trainer, *states)
            return trainer.evaluate().score

    sound = virtual.run(lambda world: program(world, 1, "sound"), ranks).results[0]
    scores = [virtual.run(lambda world: program(world, factor, "run"), ranks).results[0]]
    within_an_epoch = tmp_path / "run/checkpoints/20"
    for path in (tmp_path / "run", within_an_epoch):
        scores.append(scores_of(mpitrain.load(path, network()).predict(POINTS[240:]))[1])
    states = read(within_an_epoch).states
    for other, size in ((text, 1), ("sync", ranks)):
        scores.append(virtual.run(lambda world, other=other: resumed(world, other, states), size).results[0])
    assert sound > 0.7
    assert min(scores) > sound - 0.1
