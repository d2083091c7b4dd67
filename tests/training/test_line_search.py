"""A trainer with L-BFGS: what its repeated passes see and leave, on any ranks."""

import json
from functools import cache, partial

import numpy as np
import pytest
from fields import Fields, mixed_network
from sequences import Sequences, tiny_gpt
from states_in_memory import load_state

from mpitrain import Network, Trainer, nn, virtual
from mpitrain.data import Graph, Stream
from mpitrain.data.samples.batch import as_batch
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError
from mpitrain.models import NUMBERS, Task
from mpitrain.optim import LBFGS, SGD
from mpitrain.parallel import SHARDED, SharedWeights
from mpitrain.parallel import products as over_ranks
from mpitrain.parallel.footprint import state_numbers
from mpitrain.testing import assert_equals_serial
from mpitrain.training.trainer.line_search import _checksum
from mpitrain.training.trainer.state import state_of

INPUTS = np.random.default_rng(0).standard_normal((23, 3))
TARGETS = np.sin(INPUTS.sum(axis=1, keepdims=True))
SQUARED = Task.from_function(lambda outputs, targets: ((outputs - targets) ** 2).sum(axis=1))
SHORT = partial(LBFGS, history_size=3)


class Points:
    """Samples that count how often they are read. With `noise`, each reading differs."""

    count, test_count, predictions = 23, 5, 1

    def __init__(self, noise=0.0):
        self.noise, self.reads = noise, 0

    def batch(self, indices):
        self.reads += 1
        return INPUTS[indices] + self.noise * self.reads, TARGETS[indices]

    def test_batch(self, indices):
        return INPUTS[:5][indices].copy(), TARGETS[:5][indices]


class Spy(nn.Layer):
    """Notes what it sees in training, and then doubles its input in place."""

    def __init__(self):
        self.seen = []

    def forward(self, x, call):
        if call.training and len(x) > 1:
            self.seen.append(x.copy())
        x *= 2
        return x, None

    def backward_input(self, context, dy):
        return 2 * dy


def network(**first):
    return nn.Sequential(**first, fc1=nn.Linear(3, 4, activation="tanh"), fc2=nn.Linear(4, 1))


class Penalised(nn.Module):
    """Has running statistics, and a term in its loss."""

    def __init__(self, outputs=1):
        self.factors = {"size": 0.1}
        self.fc1, self.norm, self.fc2 = nn.Linear(3, 4), nn.SyncBatchNorm(4), nn.Linear(4, outputs)

    def __call__(self, x):
        hidden = np.tanh(self.norm(self.fc1(x)))
        self.add_loss("size", self.factors["size"] * (hidden**2).sum(axis=1))
        return self.fc2(hidden)


def trainer_of(world=None, model=None, samples=None, optimiser=SHORT, task=SQUARED, **options):
    batch = {} if isinstance(samples, Stream) else {"global_batch": 23}
    options = {"lr": 1, "epochs": 99, "precision": "fp64"} | batch | options
    return Trainer(world or SoloWorld(), model or network(), task, samples or Points(), optimiser, **options)


def results(trainer, steps):
    done = [trainer.step() for _ in range(steps)]
    return [(one.loss, one.terms) for one in done], {name: array.tobytes() for name, array in trainer.weights()}


def count_trials(trainer):
    """Return a list that gets the number of trials of each step."""
    counts, search = [], trainer.update.search

    def counting(loss, gradients, evaluate, lr):
        counts.append(0)

        def trial():
            counts[-1] += 1
            return evaluate()

        return search(loss, gradients, trial, lr)

    trainer.update.search = counting
    return counts


def test_it_solves_least_squares_and_then_rests():
    trainer = trainer_of(model=nn.Linear(3, 1), optimiser=LBFGS)
    trials = count_trials(trainer)
    loss = results(trainer, 25)[0][-1][0]
    expected, squares = np.linalg.lstsq(np.c_[INPUTS, np.ones(23)], TARGETS, rcond=None)[:2]
    weights = dict(trainer.weights())
    np.testing.assert_allclose(np.r_[weights["weight"].ravel(), weights["bias"]], expected.ravel(), atol=1e-8)
    assert loss == pytest.approx(squares[0] / 23, rel=1e-12) and trials[-3:] == [0, 0, 0]


@pytest.mark.parametrize("samples", [Points(), Stream(lambda step: (INPUTS, TARGETS), 3, example=INPUTS.copy())])
def test_with_one_batch_no_pass_is_computed_twice(samples):
    trainer = trainer_of(model=network(spy=(spy := Spy()), module=Penalised(3)), samples=samples)
    trials = count_trials(trainer)
    for _ in range(8):
        trainer.step()
        if samples.test_count:
            trainer.evaluate()
    assert len(spy.seen) == 1 + sum(trials) > 9


@pytest.mark.parametrize(
    ("dropout", "noise", "batch"), [(0.3, 0.0, 23), (0.0, 0.1, 23), (0.0, 0.0, 12)], ids=["dropout", "noise", "batches"]
)
def test_steps_that_differ_pass_anew_but_their_trials_do_not_differ(dropout, noise, batch):
    spy, samples = Spy(), Points(noise)
    trainer = trainer_of(model=network(drop=nn.Dropout(dropout), spy=spy), samples=samples, global_batch=batch, lr=9)
    trials, firsts, samples.reads = count_trials(trainer), set(), 0
    for _ in range(4):
        spy.seen.clear()
        trainer.step()
        assert len(spy.seen) == 1 + trials[-1] and len({x.tobytes() for x in spy.seen}) == 1
        firsts.add(spy.seen[0].tobytes())
    assert len(firsts) == samples.reads == 4 < sum(trials)


def test_a_step_reports_and_leaves_what_one_pass_does():
    """That is what SGD does with a rate of 0, from the same weights."""
    trainer = trainer_of(model=Penalised(), lr=9)
    for _ in range(3):
        resting = trainer_of(model=Penalised(), optimiser=SGD, lr=0, initial=dict(trainer.weights()))
        done, expected = trainer.step((1.0, 0.0, 2.0)), resting.step()
        assert (done.loss, done.terms["size"]) == pytest.approx((expected.loss, expected.terms["size"]), rel=1e-12)
        assert done.samples == 23 and done.exchanged.asked == (1, 0, 2)
        np.testing.assert_allclose(trainer.replica.buffers, resting.replica.buffers, rtol=1e-6)
        for name, gradient in resting.gradients().items():
            np.testing.assert_allclose(trainer.gradients()[name], gradient, atol=1e-12)


def test_weights_that_change_between_steps_are_passed_anew():
    trainer = trainer_of()
    trainer.step()
    trainer.strategy.masters[...] = 0
    assert trainer.step().loss == pytest.approx(np.mean(TARGETS**2))


def test_a_module_whose_attribute_changes_between_steps_is_passed_anew():
    trainer = trainer_of(model=(model := Penalised()))
    assert trainer.step().terms["size"] > 0
    model.factors["size"] = 0.0
    assert trainer.step().terms["size"] == 0


@pytest.mark.filterwarnings("ignore:invalid value")
@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=pytest.mark.thorough)])
def test_a_trial_that_gives_nan_is_shortened_but_such_a_start_diverges(ranks):
    task = Task.from_function(lambda outputs, targets: (outputs - np.log(outputs))[:, 0])

    def program(world, bias):
        initial = {"weight": np.zeros((3, 1)), "bias": np.array([bias])}
        trainer = trainer_of(world, nn.Linear(3, 1), task=task, initial=initial, lr=50, strategy=SHARDED["optimiser"])
        return results(trainer, 12)[0][-1][0]

    assert virtual.run(partial(program, bias=3.0), ranks).results == pytest.approx([1.0] * ranks, abs=1e-6)
    with pytest.raises(Diverged, match=r"step 1.*: NaN first in the loss, at .* \(np.log\)"):
        virtual.run(partial(program, bias=-3.0), ranks)


@pytest.mark.parametrize(
    ("mesh", "options"),
    [
        ("data=3", {"microbatches": 2, "average": 0.5}),
        ("data=2", {"strategy": SHARDED["gradients"], "global_batch": 11, "decays": "weights"}),
        pytest.param("data=5", {"strategy": SHARDED["parameters"], "freeze": "fc1"}, marks=pytest.mark.thorough),
        pytest.param("data=8", {"strategy": SHARDED["optimiser"], "global_batch": 7}, marks=pytest.mark.thorough),
    ],
)
def test_ranks_do_what_one_does(mesh, options):
    optimiser, options = partial(SHORT, weight_decay=0.01), {"lr": 1, "global_batch": 23} | options
    assert_equals_serial(network(), Points(), SQUARED, mesh=mesh, optimiser=optimiser, **options)


@pytest.mark.thorough
def test_ranks_that_share_their_weights_do_what_one_does():
    node = Network.nodes(4, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10)
    found = virtual.run(lambda world: results(trainer_of(world, strategy=SharedWeights, lr=9), 6)[0], 3, node).results
    assert found[0] == found[1] == found[2]
    assert [loss for loss, _ in found[0]] == pytest.approx([loss for loss, _ in results(trainer_of(lr=9), 6)[0]])


@pytest.mark.thorough
@pytest.mark.parametrize("shard", [None, "parameters"])
def test_sequence_ranks_do_what_one_does(shard):
    options = {"optimiser": SHORT, "lr": 1, "strategy": SHARDED[shard], "steps": 3}
    assert_equals_serial(tiny_gpt(), Sequences(), mesh="data=2,sequence=2", **options)


@pytest.mark.thorough
@pytest.mark.parametrize(("mesh", "shard", "batch"), [("space=3", None, 6), ("data=2,space=2", "parameters", 4)])
@pytest.mark.parametrize("in_slabs", [False, True])
def test_space_ranks_do_what_one_does(mesh, shard, batch, in_slabs):
    samples = Fields((7, 5, 2), (7, 5, 2))
    options = {"optimiser": SHORT, "lr": 1, "strategy": SHARDED[shard], "steps": 3, "global_batch": batch}
    samples = samples.as_arrays() if in_slabs else samples
    assert_equals_serial(mixed_network(), samples, NUMBERS, mesh=mesh, tolerance=1e-8, **options)


def test_graphs_of_the_same_shapes_are_told_apart():
    class Summing(nn.Module):
        def __init__(self):
            self.fc = nn.Linear(3, 1)

        def __call__(self, graph):
            return nn.segment_sum(self.fc(graph.nodes), graph.batch, len(graph))

    def graphs(step):
        return [Graph(INPUTS[n : 2 * n] + step, []) for n in range(1, 6)], list(TARGETS[:5, None])

    trainer = trainer_of(model=Summing(), samples=Stream(graphs, 3, held_out=graphs(0)))
    trainer.step()
    inputs, targets = graphs(1)
    expected = np.mean((np.ravel(trainer.predict(inputs)) - np.ravel(targets)) ** 2)
    assert trainer.step().loss == pytest.approx(expected, rel=1e-5)


def test_named_targets_of_graphs_count_by_their_content():
    def checksum(shift):
        graphs = [Graph(INPUTS[:n], []) for n in (2, 3)]
        return _checksum(as_batch((graphs, [{"rows": INPUTS[:n] + shift} for n in (2, 3)]), "graphs"))

    assert checksum(0) == checksum(0) != checksum(1)


@pytest.mark.parametrize("exact", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_all_products_of_a_sharded_history_take_one_allreduce(monkeypatch, exact):
    sizes, sum_products = [], over_ranks.sum_products

    class Counting:
        def __init__(self, world):
            self.rank, self.size, self.compute, self._world = world.rank, world.size, world.compute, world

        def allreduce(self, array):
            sizes.extend([array.size] * (self.rank == 0))
            return self._world.allreduce(array)

    monkeypatch.setattr(
        over_ranks, "sum_products", lambda world, *some, **how: sum_products(Counting(world), *some, **how)
    )

    def program(world):
        trainer = trainer_of(world, strategy=SHARDED["optimiser"], reproducible=exact, reproducible_parts=8 - 4 * exact)
        trials = count_trials(trainer)
        results(trainer, 6)
        return trials, trainer.update.optimiser.state()["s2"].size

    found = virtual.run(program, 3).results
    assert [size for _, size in found] == [7, 7, 7] and found[0][0] == found[1][0] == found[2][0]
    assert len(sizes) == 6 + sum(found[0][0]) and sum(size > min(sizes) for size in sizes) == 6


def reproducibly(world, shard, precision):
    options = {"reproducible": True, "precision": precision, "strategy": partial(SHARDED[shard], bucket_bytes=16)}
    return trainer_of(world, Penalised(), optimiser=partial(SHORT, weight_decay=0.01), **options)


@cache
def on_one_rank(precision):
    return results(reproducibly(SoloWorld(), None, precision), 6)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "shard", "then", "sharded", "precision"),
    [(2, "optimiser", 3, None, "fp32"), (5, None, 8, "parameters", "fp64"), (3, "gradients", 1, None, "fp64")],
)
def test_a_reproducible_run_continues_on_other_ranks_with_the_same_bits(ranks, shard, then, sharded, precision):
    def begin(world):
        trainer = reproducibly(world, shard, precision)
        return results(trainer, 4)[0], state_of(trainer)

    def end(world):
        trainer = reproducibly(world, sharded, precision)
        assert not load_state(trainer, *states)
        return results(trainer, 2)

    earlier, states = zip(*virtual.run(begin, ranks).results, strict=True)
    for later, weights in virtual.run(end, then).results:
        assert (earlier[0] + later, weights) == on_one_rank(precision)


@pytest.mark.parametrize("batch", [23, 9])
def test_it_resumes_bit_for_bit(batch):
    through, resumed = (trainer_of(model=Penalised(), global_batch=batch, precision="fp32") for _ in range(2))
    results(through, 4)
    load_state(resumed, state_of(through))
    assert results(resumed, 3) == results(through, 3)


@pytest.mark.kernels
def test_a_device_follows_the_host():
    device, optimiser = find("emulated"), partial(SHORT, weight_decay=0.01)
    with reach_devices(SoloWorld(), device) as world:
        found = results(trainer_of(world, device=device, optimiser=optimiser, precision="fp32"), 5)[0]
    expected = results(trainer_of(optimiser=optimiser, precision="fp32"), 5)[0]
    assert [loss for loss, _ in found] == pytest.approx([loss for loss, _ in expected], rel=1e-4)


def test_a_subclass_searches_too_and_is_refused_alike():
    class Mine(LBFGS):
        pass

    assert results(trainer_of(optimiser=Mine), 3) == results(trainer_of(optimiser=LBFGS), 3)
    with pytest.raises(UsageError, match=r"clip=1\.0: expected none with optimiser=LBFGS"):
        trainer_of(optimiser=lambda values: LBFGS(values), clip=1.0)


def test_the_memory_check_counts_the_history():
    assert [state_numbers(optimiser) for optimiser in (SHORT, LBFGS)] == [2 * 3 + 5, 2 * 100 + 5]


@pytest.mark.thorough
def test_the_command_line_has_defaults_for_it_and_resumes(here, tmp_path):
    np.savez(tmp_path / "sines.npz", x=INPUTS, y=TARGETS[:, 0])
    options = [
        "--data",
        "sines.npz",
        "--optimiser",
        "lbfgs",
        "--hidden",
        "4",
        "--epochs",
        "6",
        "--reproducible",
        "--reproducible-parts",
        "4",
    ]
    assert here(*options, "--name", "whole")[0] == 0
    assert here(*options, "--name", "parts", "--virtual", "3", "--shard", "optimiser", "--steps", "3")[0] == 0
    (whole,), (parts,) = (tmp_path.glob(f"runs/*-{name}") for name in ("whole", "parts"))
    assert here("--resume", str(parts), "--virtual", "2", "--steps", "6")[0] == 0
    lines = [json.loads(line) for line in (whole / "metrics.jsonl").read_text().splitlines()]
    assert [line["lr"] for line in lines if line["kind"] == "step"] == [1.0] * 6
    assert lines[-1]["train_loss"] < 0.9 * lines[0]["loss"]
    assert len({json.loads((run / "summary.json").read_text())["parameters_sha256"] for run in (whole, parts)}) == 1
