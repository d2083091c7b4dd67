"""Training by each strategy: who waits for whom, what is saved, what cannot be combined."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from refusals import refused
from safetensors.numpy import load_file
from states_in_memory import load_state

from mpitrain import virtual
from mpitrain.base.messages.spelling import as_flags
from mpitrain.data import load
from mpitrain.errors import Diverged, UsageError
from mpitrain.interconnect import Network, Straggler
from mpitrain.parallel.strategies.catalogue import strategy_named
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training
from mpitrain.training.store.checkpoint import newest_in
from mpitrain.training.store.run_folder import RunFolder

pytestmark = pytest.mark.thorough


def config(tmp_path, **options):
    common = {"hidden": (8,), "global_batch": 500, "epochs": 2, "progress": "plain", "run_dir": tmp_path, "virtual": 1}
    return Config(**common | options).completed()


def run(settings, ranks, resumed=None, network="flat"):
    """The summary of a run on virtual ranks; None if it has not reached its end."""
    return virtual.run(lambda world: run_training(world, settings, resumed), ranks, network).results[0]


@pytest.mark.parametrize("name", ["local", "sgp", "adpsgd"])
def test_a_run_continues_on_other_ranks(tmp_path, name):
    """From the mean of the models that were saved."""
    settings = config(tmp_path, strategy=name)
    run(replace(settings, steps=10), 4)
    (folder,) = tmp_path.iterdir()
    mean = load_file(folder / "weights.safetensors")
    own = newest_in(folder)
    every = [state[f"{rank}:values/fc1.weight"] for rank, state in enumerate(own.states)]
    np.testing.assert_allclose(np.mean(every, axis=0), mean["fc1.weight"], atol=1e-6)

    def program(world):
        trainer = build(world, settings, load("fashion"))
        load_state(trainer, *newest_in(folder).states)
        return dict(trainer.parameters())["fc1.weight"]

    for found in virtual.run(program, 3).results:
        np.testing.assert_allclose(found, mean["fc1.weight"], atol=1e-6)


OWN = str(Path(__file__).parents[3] / "examples/own_strategy.py")


@pytest.mark.parametrize("name", ["local(every=3)", "dpsgd", "sgp", "adpsgd", "diloco(every=3)", f"{OWN}(every=3)"])
def test_the_network_computes_with_the_model_that_came(tmp_path, name):
    """Its numbers are those of the masters, in 16 bits."""

    def program(world):
        trainer = build(world, config(tmp_path, strategy=name, precision="bf16"), load("fashion"))
        for _ in range(9):
            trainer.step()
            own, read = trainer.strategy.masters, trainer.strategy.values.astype(np.float32)
            np.testing.assert_allclose(read, own, rtol=1 / 256)

    virtual.run(program, 3)


def test_own_strategies_that_cannot_be_made(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(
        "from mpitrain.parallel.strategies.own_models import OwnModels\n"
        "class Mine(OwnModels):\n    def __init__(self, every=5):\n        pass\n"
    )
    with pytest.raises(
        UsageError, match=r"mine.py': Mine.__init__: .*: expected the arguments \(world, layout, updating"
    ):
        strategy_named(f"{path}(every=3)")


@pytest.mark.parametrize("name", ["local", OWN])
def test_a_run_continues_bit_by_bit(tmp_path, name):
    """In the midst of what a strategy gathers over several steps, too."""
    whole, part = (config(tmp_path / folder, strategy=name) for folder in "ab")
    run(whole, 4)
    run(replace(part, steps=15), 4)
    (folder,) = (tmp_path / "b").iterdir()
    run(part, 4, folder)
    (first,) = tmp_path.glob("a/*/weights.safetensors")
    assert first.read_bytes() == (folder / "weights.safetensors").read_bytes()


@pytest.mark.parametrize("name", ["adpsgd", "server"])
def test_nobody_waits_for_a_slow_rank(tmp_path, name):
    """With rank 1 four times as slow, synchronous training goes at its pace; here the others hardly notice."""

    def rates(strategy, slowdown):
        settings = config(tmp_path, strategy=strategy, global_batch=160, steps=3)
        network = replace(Network.flat(1e-6, 1e-10, 0, speed=1e9), stragglers=(Straggler(slowdown, ranks=(1,)),))
        found = run(settings, 16, network=network)
        return found.get("samples_per_second_of_ranks") or [found["samples_per_second"]]

    assert rates(name, 4.0)[0] > 0.85 * rates(name, 1.0)[0]
    assert rates("sync", 4.0)[0] < 0.3 * rates("sync", 1.0)[0]


def test_ranks_at_their_own_pace_use_each_sample_once(tmp_path):
    """The slow one gets fewer."""
    taken = {}

    def program(world):
        samples, own = load("fashion"), taken.setdefault(world.rank, [])

        class Noted:
            def __getattr__(self, name):
                return getattr(samples, name)

            def batch(self, places):
                own.extend(places.tolist())
                return samples.batch(places)

        trainer = build(world, config(tmp_path, strategy="adpsgd", epochs=1), Noted())
        trainer.pace.until = trainer.steps_an_epoch
        own.clear()
        while trainer.done < trainer.steps_an_epoch:
            trainer.step()
        return trainer.samples.count

    network = replace(Network.flat(1e-6, 1e-10, 0, speed=1e9), stragglers=(Straggler(3.0, ranks=(2,)),))
    count = virtual.run(program, 3, network).results[0]
    assert sorted(place for own in taken.values() for place in own) == list(range(count))
    assert len(taken[2]) < 0.5 * len(taken[0])


def test_local_steps_with_plain_sgd_are_data_parallel_training():
    """Stich 2019: with one step between two exchanges; also with momentum, which is linear, too."""

    def losses(**options):
        def program(world):
            settings = Config(global_batch=60, hidden=(8,), precision="fp64", **options).completed()
            trainer = build(world, settings, load("fashion"))
            for _ in range(10):
                trainer.step()
            with trainer.consensus():
                return trainer.values

        return virtual.run(program, 4).results[0]

    np.testing.assert_allclose(losses(strategy="local(every=1)"), losses(), atol=1e-12)
    np.testing.assert_allclose(losses(strategy="server(staleness=0)"), losses(), atol=1e-12)
    np.testing.assert_allclose(losses(strategy="dpsgd(graph=direct)"), losses(), atol=0.05)


@pytest.mark.parametrize("mesh", ["data=2,tensor=2", "data=2,pipeline=2"])
@pytest.mark.parametrize("name", ["local(every=2)", "dpsgd", "sgp"])
def test_replicas_of_several_ranks_do_what_single_ones_do(name, mesh):
    def weights(sides, ranks):
        def program(world):
            settings = Config(
                model="gpt", size="nano", global_batch=8, microbatches=2, precision="fp64", strategy=name, clip=0.1
            )
            samples = load("topics", sequence=16)
            trainer = build(world, replace(settings, mesh=sides, sequence=16).completed(), samples)
            for _ in range(4):
                trainer.step()
            return dict(trainer.weights())

        return virtual.run(program, ranks).results[0]

    together, alone = weights(mesh, 4), weights(None, 2)
    for parameter, array in alone.items():
        np.testing.assert_allclose(together[parameter], array, atol=1e-9, err_msg=parameter)


def test_a_rank_that_diverges_is_named(tmp_path):
    settings = config(tmp_path, strategy="dpsgd", lr=1e30)
    with pytest.raises(Diverged, match=r"^step \d, rank \d: .*has diverged.*try a smaller learning rate"):
        run(settings, 3)


WRONG = {
    "lokal": "--strategy lokal: expected sync, local, diloco, gossip, dpsgd, sgp, tracking, d2, quasi_global, "
    "relaysum, adpsgd, server, median or trimmed_mean",
    "local(ever=3)": "--strategy local(ever=3): unknown parameter 'ever': it has every, share",
    "local(every=x)": "--strategy local(every=x): every=x: expected a number such as 8",
    "local(every=0)": "--strategy local(every=0): every=0: expected 1 or more",
    "local(every": "--strategy local(every: expected a name, or a name and parameters such as local(every=8)",
    "no.py": "--strategy no.py: cannot be read: No such file or directory",
}


@pytest.mark.parametrize("text", WRONG)
def test_wrong_names_say_what_was_expected(text):
    assert refused(as_flags()(strategy_named), text) == WRONG[text]


def test_what_cannot_be_combined_is_refused_by_name(tmp_path):
    for options, text in (
        ({"strategy": "sgp", "compress": "sign"}, "--compress sign: expected none with --strategy sgp; sync, local, "),
        ({"strategy": "local", "shard": "optimiser"}, "--shard optimiser: expected none with --strategy local"),
        ({"strategy": "sgp", "algorithm": "ring"}, "--algorithm ring: expected auto with --strategy sgp"),
        ({"slow": "1"}, "--slow 1: expected a rank and a factor of 1 or more, such as 1:4.0"),
    ):
        assert refused(config, tmp_path, **options).startswith(text)
    with pytest.raises(UsageError, match="mesh data=2,tensor=2: expected data parallel ranks alone"):
        run(config(tmp_path, strategy="adpsgd", mesh="data=2,tensor=2"), 4)


def test_a_strategy_from_a_file_of_ones_own(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(
        "from mpitrain.parallel.strategies.own_models import OwnModels\n"
        "class Alone(OwnModels):\n    '''Never exchanges anything.'''\n"
    )
    assert run(config(tmp_path / "runs", strategy=str(path)), 2)["apart"] > 0.01
    assert strategy_named(f"{path}:Alone").func.__name__ == "Alone"
    with pytest.raises(UsageError, match=r"mine\.py:Other': expected .*mine\.py:Alone"):
        strategy_named(f"{path}:Other")


def test_the_parameters_of_a_custom_strategy_are_what_was_typed(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(
        "from mpitrain.parallel import OwnModels\n"
        "class Mine(OwnModels):\n    def __init__(self, *given, late=True, mu=0.01, warm=5, **options): ...\n"
    )
    assert strategy_named(f"{path}(late=False, mu=10, warm=0)").keywords == {"late": False, "mu": 10, "warm": 0}
    assert strategy_named(f"{path}(late=true)").keywords == {"late": True}
    assert refused(strategy_named, f"{path}(late=off)").endswith("late=off: expected true or false")


OWN = """
from mpitrain.parallel.strategies.own_models import OwnModels

class Blocking(OwnModels):
    def learn(self, lr):
        moved = super().learn(lr)
        self.world.allreduce(self.masters, "mean")
        return moved

class Started(OwnModels):
    def learn(self, lr):
        moved = super().learn(lr)
        with self.exchanging():
            work = self.world.start_allreduce(self.masters, "mean")
        work.wait()
        return moved

class Rebinds(OwnModels):
    def learn(self, lr):
        self.masters = self.masters - lr * self.gradients
        return True

class Counts(OwnModels):
    total, kept = 0, ("total",)
    def learn(self, lr):
        assert self.total == self.number / 4
        self.total += 0.25
        return True

class KeepsNothingYet(OwnModels):
    centre, kept = None, ("centre",)

class Grows(Counts):
    def learn(self, lr):
        self.total = self.total + self.gradients
        return True
"""


@pytest.mark.parametrize("name", ["Blocking", "Started"])
def test_the_network_reads_what_a_strategy_of_ones_own_has_changed(tmp_path, name):
    """In half precision it computes with a copy. The mean after each step is local SGD, wherever the exchange ends."""
    (tmp_path / "mine.py").write_text(OWN)
    weights = []
    for folder, strategy in (("own", f"{tmp_path}/mine.py:{name}"), ("local", "local(every=1)")):
        summary = run(config(tmp_path / folder, strategy=strategy, precision="bf16", steps=4), 2)
        assert summary["communicating_seconds"] >= 4 * 1.5e-6  # the latency of a message in each step
        weights.append(load_file(next((tmp_path / folder).glob("*/weights.safetensors")))["fc1.weight"])
    np.testing.assert_array_equal(*weights)


@pytest.mark.parametrize(
    ("name", "told"),
    [("Rebinds", r"masters\[\.\.\.\] = new"), ("KeepsNothingYet", "self.centre is None"), ("Grows", "has changed")],
)
def test_a_strategy_that_would_lose_its_numbers_is_refused(tmp_path, name, told):
    (tmp_path / "mine.py").write_text(OWN)
    with pytest.raises(UsageError, match=told):
        run(config(tmp_path / "runs", strategy=f"{tmp_path}/mine.py:{name}"), 2)


def test_a_kept_number_may_begin_as_an_integer(tmp_path):
    (tmp_path / "mine.py").write_text(OWN)
    settings = config(tmp_path / "runs", strategy=f"{tmp_path}/mine.py:Counts", steps=3)
    run(settings, 2)
    assert run(replace(settings, steps=5), 2, *(tmp_path / "runs").iterdir())["steps"] == 5


@pytest.mark.parametrize("name", ["adpsgd", "server"])
def test_a_batch_with_fewer_samples_than_ranks(tmp_path, name):
    """A step without samples is a step; it is not the end of the epoch."""
    assert run(config(tmp_path, strategy=name, global_batch=1666), 3)["steps"] == 8


@pytest.mark.parametrize("name", ["local", "median", "sync"])
def test_all_ranks_of_a_mesh_save_at_one_step(tmp_path, name):
    """Rank 0 alone looks at the clock."""
    settings = config(tmp_path, strategy=name, mesh="data=2,tensor=2", save_every="1s")
    slow = Network.flat(1e-6, 1e-10, 0, speed=1e5)
    assert run(settings, 4, network=slow)["steps"] == 20


def test_metrics_of_an_epoch_that_was_interrupted(tmp_path):
    """They are those of a run that never stopped."""
    whole, part = (config(tmp_path / folder, strategy="local", save_every="5") for folder in "ab")
    run(whole, 4)
    run(replace(part, steps=5), 4)
    (folder,) = (tmp_path / "b").iterdir()
    run(part, 4, folder)
    (whole_folder,) = (tmp_path / "a").iterdir()
    records = [map(json.loads, RunFolder(path).metrics.read_text().splitlines()) for path in (whole_folder, folder)]
    losses, again = ([one["train_loss"] for one in lines if one["kind"] == "epoch"] for lines in records)
    assert losses == pytest.approx(again)


def test_a_graph_from_a_file_of_ones_own(tmp_path):
    path = tmp_path / "star.py"
    path.write_text(
        "from mpitrain.collectives.algorithm import collective, whole\n"
        "from mpitrain.collectives.mixing import push\n"
        '@collective("gossip", chunks=whole)\n'
        "def star(rank, size):\n"
        "    others = [*range(1, size)] if rank == 0 else [0]\n"
        "    if size > 1:\n        yield push(others, others)\n"
    )
    settings = config(tmp_path / "runs", strategy=f"sgp(graph={path})")
    assert run(settings, 4)["bytes_a_step"] > 0
    for compress in (None, "bf16"):
        with pytest.raises(UsageError, match="its ranks do not take means; use sgp"):
            run(replace(settings, strategy=f"dpsgd(graph={path})", compress=compress), 4)


def test_the_record_of_a_partial_calls_what_the_partial_calls():
    class Doubling(partial):
        def __call__(self, *given, **keywords):
            return 2 * super().__call__(*given, **keywords)

    def digits(a, b, c=0, d=0):
        return 1000 * a + 100 * b + 10 * c + d

    for given in (partial(digits, 1, c=3), partial(partial(digits, c=5), 1, c=3), Doubling(digits, 1, c=3)):
        assert Maker.of(given).with_arguments(d=4)(2) == given(2, d=4)
