"""Trainings on virtual ranks with faults: a gossip goes on with the living, and all else stops and says why."""

import json
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import models, nn, virtual
from mpitrain.data import Features
from mpitrain.nn.layer import Call
from mpitrain.virtual import Deadlock, Fault, Network, RankFailed

LATE = 1000.0
"""Seconds. The programs sleep until then after their first steps."""

CRASH, CUT, LOSE = Fault("crash", 0, LATE), Fault("cut", (0, 1), LATE), Fault("lose", 0.1, LATE)
EDGES = np.array([[1, 0, 0, 0, 1], [1, 1, 0, 1, 1], [0, 1, 1, 0, 0], [0, 1, 1, 1, 0], [0, 0, 1, 1, 1]])
DIRECTED = EDGES / EDGES.sum(axis=0)
"""A graph for push-sum, which stays connected without rank 0."""


def trained(strategy, faults, then=lambda trainer: None, size=5, steps=12, wait=0.01, **options):
    samples = mpitrain.data.load("fashion")

    def program(world):
        model = models.mlp((28, 28, 1), 10, hidden=(8,))
        given = {"lr": 0.02, "batch": 8, "epochs": 100} | options
        with mpitrain.Trainer(world, model, models.CLASSES, samples, strategy=strategy, **given) as trainer:
            for step in range(steps):
                if step == 4:
                    world.sleep(LATE)
                done = trainer.step()
            return done, then(trainer)

    network = Network.flat(1e-4, 1e-9, 0, faults=tuple(faults), gossip_wait=wait)
    return virtual.run(program, size, network)


def own_and_mean(trainer):
    strategy = trainer.strategy
    masters, weight = strategy.masters.copy(), float(getattr(strategy, "weight", [1])[0])
    with trainer.consensus():
        return masters, weight, strategy.masters.copy()


@pytest.mark.thorough(except_for=["gossip"])
@pytest.mark.parametrize("strategy", ["gossip", "dpsgd", "quasi_global", "sgp"])
def test_what_is_evaluated_is_the_mean_of_the_living(strategy):
    outcome = trained(strategy, [CRASH, LOSE], own_and_mean)
    masters, weights, means = zip(*(found for _, found in outcome.results), strict=True)
    np.testing.assert_allclose(means[0], np.sum(masters[1:], axis=0) / sum(weights[1:]), atol=1e-6)
    assert abs(means[0] - np.mean(masters, axis=0)).max() > 1e-4
    assert [done.samples for done, _ in outcome.results] == [0, 8, 8, 8, 8]
    assert outcome.crashed == {0: LATE}


@pytest.mark.thorough
def test_push_sum_divides_by_the_weight_of_the_living():
    outcome = trained("sgp", [CRASH, LOSE], own_and_mean, topology=DIRECTED)
    masters, weights, means = zip(*(found for _, found in outcome.results[1:]), strict=True)
    assert abs(sum(weights) - 4) > 0.05
    np.testing.assert_allclose(means[0], np.sum(masters, axis=0) / sum(weights), atol=1e-6)


def mixed_by_sgp(faults, evaluates=False, steps=40, **options):
    """Return a number of each rank's model after some steps that only mix. Rank r begins with r * r."""
    points, labels = np.eye(10, 2, dtype=np.float32), np.arange(10) % 2
    samples = Features("points", 2, points, labels, points, labels)

    def program(world):
        given = {"strategy": "sgp", "lr": 0, "batch": 2, "epochs": steps} | options
        with mpitrain.Trainer(world, nn.Sequential(nn.Linear(2, 2)), models.CLASSES, samples, **given) as trainer:
            trainer.strategy.masters[...] = world.rank**2
            for step in range(steps):
                trainer.step()
                if evaluates and step < 4:
                    trainer.evaluate()
            return trainer.strategy.values[0]

    return virtual.run(program, 5, Network.flat(1e-4, 1e-9, 0, faults=tuple(faults), gossip_wait=0.01)).results


@pytest.mark.thorough
@pytest.mark.parametrize(("fault", "mean"), [(Fault("crash", 0), 7.5), (Fault("cut", (0, 1)), 6)])
def test_sgp_keeps_the_mean_of_the_living_on_its_default_graph(fault, mean):
    np.testing.assert_allclose(mixed_by_sgp([fault, Fault("lose", 0.1)], steps=60)[1:], mean, atol=0.02)


@pytest.mark.thorough
def test_an_evaluation_does_not_change_what_sgp_computes():
    found = (mixed_by_sgp([Fault("lose", 0.3)], evaluates, 8, topology=DIRECTED) for evaluates in (False, True))
    np.testing.assert_array_equal(*found)


@pytest.mark.thorough
def test_own_scores_are_those_of_the_living():
    results = trained("dpsgd", [CRASH], lambda one: (score_of(one.model), one.evaluate().own), steps=20).results
    scores, own = zip(*(found for _, found in results), strict=True)
    assert own[0][:2] == pytest.approx((np.mean(scores[1:]), min(scores[1:])))


@pytest.mark.thorough
def test_the_corrections_of_the_living_add_up_to_0_again():
    outcome = trained(
        "gossip(graph=ring)", [CRASH], lambda one: one.strategy.drift.vector, steps=30, non_iid="classes(2)"
    )
    drifts = np.array([drift for _, drift in outcome.results[1:]])
    assert np.linalg.norm(drifts.sum(axis=0)) < 1e-3 * np.linalg.norm(drifts[0])


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["crash", "cut", "lose"])
@pytest.mark.parametrize("size", [2, 3, 8])
def test_a_fault_may_be_there_from_the_start(size, kind):
    fault = Fault(kind, {"crash": 0, "cut": (0, 1), "lose": 0.1}[kind], lasting=LATE)
    outcome = trained("gossip", [fault], lambda trainer: trainer.evaluate().score, size, steps=30)
    assert outcome.results[0][1] > 0.25


@pytest.mark.thorough(except_for=["sync"])
@pytest.mark.parametrize(
    ("strategy", "faults", "text"),
    [
        ("sync", [LOSE], "is lost at 1000.* the strategy sync cannot go on after lost messages; gossip, dpsgd and"),
        ("sync", [CRASH], "rank 0 crashed at 1000 s.*the strategy sync cannot go on after a crashed rank"),
        ("sync", [CUT], "the strategy sync cannot go on after a cut link.*fault in force: cut 0 - 1 "),
        ("relaysum", [LOSE], "the strategy relaysum cannot"),
        ("adpsgd", [LOSE], "the strategy adpsgd cannot"),
        ("diloco(every=2, graph=ring)", [CRASH], "the strategy diloco cannot"),
        ("tracking", [CRASH], "crashed at 1000 s.*the strategy tracking cannot"),
        ("tracking", [Fault("lose", 0.1), CRASH], "crash rank 0 from 1000 s on: .*cannot go on after a crashed rank"),
        ("d2", [Fault("lose", 0.1), CUT], "cut 0 - 1 from 1000 s on: the strategy d2 cannot go on after a cut link"),
        ("d2", [CUT], "the strategy d2 cannot"),
        ("d2", [Fault("lose", 0.3)], "d2 is unstable if more than 10 % of the messages are lost"),
        ("gossip(average=5)", [LOSE], "omit average"),
        ("dpsgd", [CRASH, Fault("crash", 2, LATE)], "have cut ranks 3, 4 off from rank 1 in the graph ring"),
        ("gossip", [Fault("crash", rank, LATE) for rank in range(5)], "all ranks have crashed"),
    ],
)
def test_what_cannot_go_on_stops_and_says_why(strategy, faults, text):
    with pytest.raises((Deadlock, RankFailed), match=f"(?s){text}"):
        trained(strategy, faults)


@pytest.mark.thorough
def test_a_crash_after_the_end_changes_nothing_for_a_strategy_that_outlives_only_lost_messages():
    lossy, later = (trained("tracking", [LOSE, *more], own_and_mean) for more in ([], [Fault("crash", 0, 2 * LATE)]))
    np.testing.assert_array_equal(lossy.results[0][1][0], later.results[0][1][0])


@pytest.mark.thorough
def test_a_gossip_without_a_wait_is_told_of_it():
    with pytest.raises(RankFailed, match="gossip goes on after faults if the interconnect has a wait"):
        trained("gossip", [CRASH], wait=None)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("average", [0, 0.9])
@pytest.mark.parametrize("strategy", ["gossip", "sgp"])
def test_the_stored_model_is_the_one_that_is_scored_and_has_nothing_of_a_crashed_rank(tmp_path, strategy, average):
    random = np.random.default_rng(0)
    labels = random.integers(0, 4, 300)
    points = (random.normal(size=(4, 8))[labels] + random.normal(size=(300, 8))).astype(np.float32)
    samples = Features("blobs", 4, points[:240], labels[:240], points[240:], labels[240:])

    def model():
        return nn.Sequential(a=nn.Linear(8, 8), norm=nn.BatchNorm(8), relu=nn.ReLU(), b=nn.Linear(8, 4))

    def program(world, folder, spoils):
        options = {"lr": 0.02, "global_batch": 40, "epochs": 2, "average": average}
        options |= {"topology": DIRECTED} if strategy == "sgp" else {}
        with mpitrain.Trainer(world, model(), models.CLASSES, samples, strategy=strategy, **options) as trainer:
            if spoils and world.rank == 0:
                trainer.replica.buffers[...] = 100
                trainer.strategy.masters *= 2
            return mpitrain.fit(trainer, folder, progress="none")

    network = Network.flat(1e-4, 1e-9, 0, faults=(Fault("crash", 0), Fault("lose", 0.1)), gossip_wait=0.01)
    logits = []
    for spoils in (False, True):
        folder = tmp_path / str(spoils)
        summary = virtual.run(partial(program, folder=folder, spoils=spoils), 5, network).results[0]
        logits.append(mpitrain.load(folder, model()).predict(points[240:]))
        loss = -nn.log_softmax(logits[-1])[np.arange(60), labels[240:]].mean()
        assert summary["test_loss"] == pytest.approx(loss, rel=1e-5)
    np.testing.assert_array_equal(*logits)


@pytest.mark.thorough
def test_the_command_goes_on_without_rank_0_and_says_what_happened(mpitrain, tmp_path):
    (tmp_path / "net.toml").write_text(
        'latency = "1 ms"\nbandwidth = "1 Gb/s"\ngamma = "20 GB/s"\ngossip_wait = "5 ms"\n'
        '[[fault]]\ncrash = 0\nat = "0 s"\n[[fault]]\nlose = 0.1\n'
    )
    options = ("--strategy", "gossip", "--hidden", 16, "--steps", 40, "--batch", 16, "--folder", tmp_path / "run")
    code, out, err = mpitrain("train", "--virtual", 5, "--network", tmp_path / "net.toml", *options)
    assert (code, err) == (0, "") and "rank 0 crashed; " in out
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    faults = summary["faults"]
    assert (faults["crashed_ranks"], faults["silenced_messages"]) == ([0], 40)
    assert faults["arrived_messages"] + faults["lost_messages"] == 3 * 40
    assert summary["step_seconds"] > 0.001 and summary["samples_per_second_of_ranks"][0] == 0
    assert faults["drift"] > 0 and summary["worst_own_score"] > 0.3
    lines = map(json.loads, (tmp_path / "run" / "metrics.jsonl").read_text().splitlines())
    assert {line["samples"] for line in lines if line["kind"] == "step"} == {4 * 16}


def score_of(model):
    samples = mpitrain.data.load("fashion")
    inputs, labels = samples.test_batch(slice(0, samples.test_count))
    return np.mean(model.forward(inputs, Call(False))[0].argmax(axis=1) == labels)


@pytest.mark.thorough
@pytest.mark.parametrize("faults", [[LOSE], [CRASH, Fault("crash", 5, LATE)]], ids=["lost", "dead"])
def test_gossip_ends_within_a_point_of_a_sound_run(faults):
    def score(faults):
        outcome = trained("gossip", faults, lambda one: one.evaluate().score, 16, 200, batch=32, lr=0.01)
        return outcome.results[0][1]

    assert score(faults) > score([]) - 0.01
