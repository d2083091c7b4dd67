"""Trainings on virtual ranks in which a crash ends: the rank rejoins its gossip with all that it had.

Each rank has the samples of one class, and these tell nothing about it. So the best model gives each class the share
that it has among the ranks whose data count. Step n, from 0, begins at n + 1 seconds.
"""

import json

import numpy as np
import pytest

import mpitrain
from mpitrain import models, nn, optim, virtual
from mpitrain.data import Features
from mpitrain.errors import UsageError
from mpitrain.virtual import Deadlock, Fault, Network

STRATEGIES = ["gossip", "dpsgd", "sgp", "quasi_global"]
DIRECTED_RING = (np.eye(5) + np.roll(np.eye(5), 1, axis=0)) / 2


def away(rank, first, steps):
    """Return a crash for which a rank misses so many `steps`, from the `first` on."""
    return Fault("crash", rank, first + 0.5, steps)


def trained(strategy, size, faults, steps, look, begin=lambda trainer: None, model=None, **options):
    """Return what `look(trainer, done)` gives after each step on each rank, and the summary's faults."""
    classes = max(2, size)
    points, labels = np.zeros((8 * classes, 1), np.float32), np.arange(8 * classes) % classes
    samples = Features("nothing", classes, points, labels, points, labels)
    given = {"strategy": strategy, "batch": 2, "epochs": steps, "non_iid": "classes(1)" if size > 1 else None} | options

    def program(world):
        layers = model() if model else nn.Sequential(fc=nn.Linear(1, classes))
        with mpitrain.Trainer(world, layers, models.CLASSES, samples, **given) as trainer:
            begin(trainer)
            seen = []
            for step in range(steps):
                world.sleep(max(0, step + 1 - world.now()))
                seen.append(look(trainer, trainer.step()))
            return seen, trainer.main_learner.survivors.summary()

    network = Network.flat(1e-4, 1e-9, 0, faults=tuple(faults), gossip_wait=0.01)
    seen, summaries = zip(*virtual.run(program, size, network).results, strict=True)
    return seen, summaries[0]


def shares(trainer, done):
    logits = trainer.model.forward(np.zeros((1, 1), np.float32), nn.layer.Call(False))[0]
    return np.exp(nn.log_softmax(logits))[0]


def spread_out(trainer):
    trainer.strategy.masters[...] = trainer.world.rank**2
    trainer.strategy.publish()


def first_value(trainer, done):
    return float(trainer.strategy.values[0])


def weight(trainer, done):
    return float(trainer.strategy.weight[0])


def falling(step, steps):
    return 0.2 * min(1, 0.94 ** (step - 90))


@pytest.mark.thorough(except_for=["gossip-3"])
@pytest.mark.parametrize("size", [2, 3, 5, 8])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_models_agree_again_and_the_data_of_the_rank_count_again(strategy, size):
    rate = (
        falling if strategy != "quasi_global" else lambda step, steps: 10 * falling(step, steps)
    )  # its steps are shorter
    seen, faults = trained(strategy, size, [away(1, 2, 40)], 170, shares, lr=rate)
    found = np.array(seen)
    assert found[0, 41].min() < 0.5 / size
    np.testing.assert_allclose(found[:, -1], 1 / size, atol=0.01)
    assert (faults["crashed_ranks"], faults["returned_ranks"]) == ([], [1])


@pytest.mark.thorough
def test_the_data_count_again_with_adam():
    found = np.array(trained("gossip", 5, [away(1, 2, 40)], 170, shares, lr=falling, optimiser=optim.Adam)[0])
    assert found[0, 41].min() < 0.1
    np.testing.assert_allclose(found[:, -1], 0.2, atol=0.01)


@pytest.mark.parametrize(
    ("faults", "missed"),
    [
        ([away(1, 2, 2), away(1, 6, 1)], {2, 3, 6}),
        ([away(1, 2, 3), away(1, 3, 4), away(1, 3, 1)], {2, 3, 4, 5, 6}),
        ([away(1, 2, 3), Fault("crash", 1, 3.5)], {2, 3, 4, 5, 6, 7, 8}),
        ([away(1, 2, 1), away(1, 7, 100)], {2, 7, 8}),
    ],
    ids=["twice", "overlapping", "then for ever", "beyond the end"],
)
def test_a_rank_misses_the_steps_of_all_its_crashes(faults, missed):
    seen, summary = trained("gossip", 3, faults, 9, lambda _, done: done.samples, lr=0.1)
    assert [{step for step, samples in enumerate(one) if not samples} for one in seen] == [set(), missed, set()]
    assert (summary["crashed_ranks"], summary.get("returned_ranks")) == (([1], None) if 8 in missed else ([], [1]))


@pytest.mark.thorough
@pytest.mark.parametrize("size", [1, 2, 3])
def test_if_all_have_crashed_the_training_waits_for_the_first_to_return(size):
    faults = [away(rank, 2, 100 + rank) for rank in range(size)]
    seen, _ = trained("gossip", size, faults, 5, lambda one, done: (done.samples, one.evaluate().loss), lr=0.1)
    assert [samples for samples, _ in seen[0]] == [2] * 5


@pytest.mark.thorough
def test_an_evaluation_takes_those_that_will_return_if_no_rank_has_counted_in_the_last_step():
    def look(trainer, done):
        return trainer.evaluate().loss if done.step == 3 else None

    def delay(trainer):
        step = trainer.step
        trainer.step = lambda: (trainer.world.sleep(0.4 * trainer.world.rank), step())[1]

    seen, _ = trained("gossip", 2, [Fault("crash", 0, 2.9, 0.2), Fault("crash", 1, 3.3, 0.2)], 3, look, delay, lr=0.1)
    assert seen[0][-1] == pytest.approx(np.log(2), abs=0.3)


@pytest.mark.thorough(except_for=["5-None"])
@pytest.mark.parametrize(("size", "topology"), [(2, None), (3, None), (5, None), (8, None), (5, DIRECTED_RING)])
def test_push_sum_keeps_its_mass_whenever_ranks_crash_and_return(size, topology):
    """Ranks begin their steps at different times, so that crashes strike between their messages."""
    random = np.random.default_rng(size)
    faults = [Fault("crash", int(random.integers(size)), *random.uniform((1, 0), (20, 6))) for _ in range(3 * size)]

    def look(trainer, done):
        trainer.world.sleep(random.uniform(0, 1.5))
        if done.step % 7 == 0:
            trainer.evaluate()
        return first_value(trainer, done)

    seen, _ = trained("sgp", size, [*faults, Fault("lose", 0.1)], 110, look, spread_out, lr=0, topology=topology)
    np.testing.assert_allclose(np.array(seen)[:, -1], np.mean(np.arange(size) ** 2), rtol=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize(("strategy", "topology"), [("dpsgd", None), ("gossip", "ring"), ("sgp", DIRECTED_RING)])
def test_a_graph_that_is_cut_apart_for_a_while_goes_on(strategy, topology):
    faults = [away(0, 2, 40), away(2, 5, 30)]
    found = np.array(trained(strategy, 5, faults, 170, shares, lr=falling, topology=topology)[0])
    np.testing.assert_allclose(found[:, -1], 0.2, atol=0.01)


@pytest.mark.thorough
def test_push_sum_gives_no_weight_to_ranks_that_cannot_give_any_back():
    """Without rank 0 the ring is a chain, whose first rank would halve its weight in every step."""
    seen, _ = trained("sgp", 5, [away(0, 2, 30)], 40, weight, lr=0.1, topology=DIRECTED_RING)
    assert np.min(seen) > 0.1


@pytest.mark.thorough
def test_a_graph_that_stays_cut_apart_after_the_return_stops():
    faults = [away(4, 1, 100), Fault("crash", 0, 3.5), Fault("crash", 2, 3.5)]
    with pytest.raises(Deadlock, match="have cut ranks 3, 4 off from rank 1"):
        trained("dpsgd", 5, faults, 5, first_value, lr=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["gossip", "dpsgd", "sgp"])
def test_a_crashed_rank_learns_nothing_and_evaluations_change_nothing(strategy):
    def model():
        return nn.Sequential(fc=nn.Linear(1, 3), norm=nn.BatchNorm(3))

    def states(evaluates):
        def look(trainer, done):
            state = {name: one.copy() for name, one in trainer.update.state().items()}
            state |= {"values": trainer.strategy.values.copy(), "buffers": trainer.replica.buffers.copy()}
            if evaluates:
                trainer.evaluate()
            return state

        options = {"model": model, "lr": 0.1, "optimiser": optim.Adam, "average": 0.9}
        return trained(strategy, 3, [away(1, 3, 12)], 18, look, **options)[0]

    plain, evaluated = states(False), states(True)
    np.testing.assert_equal(evaluated, plain)
    np.testing.assert_equal(plain[1][14], plain[1][2])
    assert (plain[1][15]["values"] != plain[1][2]["values"]).any()


@pytest.mark.thorough
def test_the_corrections_add_up_to_0_after_the_return():
    seen, _ = trained(
        "gossip(graph=ring)", 5, [away(1, 10, 20)], 50, lambda one, _: one.strategy.drift.vector.copy(), lr=0.1
    )
    drifts = np.array(seen)[:, -1]
    assert np.linalg.norm(drifts.sum(axis=0)) < 1e-3 * np.linalg.norm(drifts[1])


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["gossip", "sgp"])
def test_the_command_saves_during_a_crash_and_says_who_has_returned(mpitrain, tmp_path, strategy):
    (tmp_path / "net.toml").write_text(
        'latency = "1 ms"\nbandwidth = "1 Gb/s"\ngossip_wait = "5 ms"\n'
        '[[fault]]\ncrash = 0\nat = "0.25 s"\nlasting = "0.1 s"\n'
    )
    options = ("--strategy", strategy, "--hidden", 16, "--steps", 100, "--batch", 16, "--save-every", 10)
    code, out, err = mpitrain(
        "train", "--virtual", 3, "--network", tmp_path / "net.toml", *options, "--folder", tmp_path / "run"
    )
    assert (code, err) == (0, "") and "rank 0 crashed and returned; " in out
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["faults"]["crashed_ranks"], summary["faults"]["returned_ranks"]) == ([], [0])
    lines = map(json.loads, (tmp_path / "run" / "metrics.jsonl").read_text().splitlines())
    samples = [line["samples"] for line in lines if line["kind"] == "step"]
    assert (samples[0], min(samples), samples[-1]) == (48, 32, 48)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["gossip", "sgp"])
def test_what_is_stored_during_a_crash_is_the_same_whether_it_ends_or_not(tmp_path, strategy):
    points = np.random.default_rng(0).normal(size=(60, 2)).astype(np.float32)
    samples = Features("points", 2, points, np.arange(60) % 2, points, np.arange(60) % 2)

    def model():
        return nn.Sequential(fc=nn.Linear(2, 2), norm=nn.BatchNorm(2))

    def stored(lasting):
        def program(world):
            options = {"strategy": strategy, "lr": 0.1, "batch": 4, "epochs": 3}
            with mpitrain.Trainer(world, model(), models.CLASSES, samples, **options) as trainer:
                return mpitrain.fit(trainer, tmp_path / str(lasting), progress="none")

        network = Network.flat(1e-4, 1e-9, 0, faults=(Fault("crash", 0, 0, lasting),), gossip_wait=0.01)
        assert virtual.run(program, 3, network).results[0]["faults"]["crashed_ranks"] == [0]
        return mpitrain.load(tmp_path / str(lasting), model()).predict(points)

    np.testing.assert_array_equal(stored(1000), stored(None))


def test_a_strategy_that_outlives_no_crash_says_so():
    text = "rank 1 has crashed at 2.5 s, and cannot return after `lasting`: the strategy sync cannot go on after a"
    with pytest.raises(Deadlock, match=text):
        trained("sync", 2, [away(1, 2, 2)], 5, first_value, lr=0.1)


@pytest.mark.parametrize("wait", [None, 0.01])
def test_a_plain_program_is_refused_unless_it_has_ended_before_the_crash(wait):
    network = Network.flat(1e-4, 1e-9, 0, faults=(Fault("crash", 1, 2, 3),), gossip_wait=wait)
    with pytest.raises(UsageError) as error:
        virtual.run(lambda world: world.sleep(10), 2, network)
    assert str(error.value) == (
        "rank 1 has crashed at 2 s, and cannot return after `lasting`: only a training by gossip takes a rank back; "
        "omit `lasting`, or use `freeze` for a pause"
    )
    assert virtual.run(lambda world: world.sleep(1), 2, network).crashed == {}
