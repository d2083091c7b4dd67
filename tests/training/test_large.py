"""No rank holds more than its share: not to save, to resume, to evaluate or to keep the best weights."""

import tracemalloc
from contextlib import contextmanager
from functools import partial

import numpy as np
import pytest
from states_in_memory import load_state

import mpitrain
from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.callbacks import KeepBest
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Layer, Linear, Sequential, boxes, layout
from mpitrain.optim import AdamW
from mpitrain.parallel import SHARDED, partition
from mpitrain.parallel.footprint import footprint
from mpitrain.parallel.strategies import strategy
from mpitrain.parallel.strategies.buckets import BucketBuffers
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.testing import assert_equals_serial
from mpitrain.training.loop.summary import digest
from mpitrain.training.scoring import evaluation
from mpitrain.training.store import checkpoint, rank_files
from mpitrain.training.store.checkpoint import Origin, Weights, Writer, newest_in
from mpitrain.training.trainer.state import state_of

POINTS = np.random.default_rng(0).normal(size=(20, 600)).astype(np.float32)
SAMPLES = Features("points", 3, POINTS[:10], np.arange(10) % 3, POINTS[10:], np.arange(10) % 3)
ORIGIN = Origin(1, 1, 1, {}, None)


@pytest.fixture(autouse=True)
def small_is_large(monkeypatch):
    for module in boxes, layout, partition, strategy, checkpoint:
        monkeypatch.setattr(module, "BLOCK", 20_000)
    monkeypatch.setattr(checkpoint, "COPIED", 1000)
    monkeypatch.setattr(rank_files, "AT_ONCE", 1 << 16)
    monkeypatch.setattr(evaluation, "LARGE", 1000)


def network(width=1000):
    return Sequential(a=Linear(600, width, activation="tanh"), b=Linear(width, 10), c=Linear(10, 3))


def trainer(world, model=None, **options):
    return Trainer(world, model or network(), CLASSES, SAMPLES, AdamW, lr=0.01, global_batch=5, **options)


@contextmanager
def traced():
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()


@pytest.mark.thorough
def test_a_run_allocates_no_whole_parameter(tmp_path):
    """Besides its vectors, a run that continues takes less than half of its largest weight, of 2.4 MB."""
    mpitrain.fit(trainer(init("solo"), average=0.9), tmp_path, progress="none")
    training = trainer(init("solo"), average=0.9, epochs=2)
    with traced():
        mpitrain.fit(training, tmp_path, callbacks=[KeepBest()], progress="none")
        assert tracemalloc.get_traced_memory()[1] < 1_200_000
    assert (tmp_path / "best.safetensors").exists()


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "mesh"), [(2, "tensor=2"), (3, "data=3"), (5, "data=5")])
def test_ranks_save_load_and_gather_in_blocks(tmp_path, ranks, mesh):
    """Steps and gathers are not traced, since virtual ranks copy what they send."""

    def program(world):
        training = trainer(world, mesh=mesh, strategy=SHARDED["parameters"])
        writer = Writer(world, tmp_path / "checkpoints", 1)
        world.barrier()
        tracemalloc.start()
        writer.begin(ORIGIN, state_of(training))
        writer.finish()
        load_state(training, *checkpoint.read(tmp_path / "checkpoints" / "1").states)
        world.barrier()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 1_000_000 and max(block.size for _, block in training.main_learner.weight_blocks()) <= 20_000
        return digest(training)

    try:
        found = virtual.run(program, ranks).results
    finally:
        tracemalloc.stop()
    assert set(found) == {digest(trainer(init("solo")))}


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{"average": 0.9}, {"strategy": SHARDED["optimiser"], "freeze": "a"}])
def test_it_resumes_to_the_same_bits(tmp_path, options):
    def program(folder, epochs, world):
        training = trainer(world, network(50), epochs=epochs, **options)
        return mpitrain.fit(training, tmp_path / folder, progress="none")["parameters_sha256"]

    found = [virtual.run(partial(program, *run), 3).results for run in (("a", 3), ("b", 1), ("b", 3))]
    assert found[0] == found[2] != found[1]
    assert len({(tmp_path / folder / "weights.safetensors").read_bytes() for folder in "ab"}) == 1


def test_a_large_state_is_taken_without_a_copy(tmp_path):
    values, writer = np.ones(1_000_000), Writer(init("solo"), tmp_path / "checkpoints", 1)
    with traced():
        writer.begin(ORIGIN, {"values/w": values})
        values[...] = 2
        writer.finish()
        assert tracemalloc.get_traced_memory()[1] < values.nbytes / 10
    assert (Weights(newest_in(tmp_path))["w"] == 1).all()


def test_a_full_disk_does_not_leave_the_step_waiting(tmp_path, monkeypatch):
    def full(path, content):
        raise UsageError("cannot write")

    monkeypatch.setattr(checkpoint, "write_whole", full)
    writer = Writer(init("solo"), tmp_path, 1)
    writer.begin(ORIGIN, {"values/w": np.ones(1000)})
    with pytest.raises(UsageError, match="cannot write"):
        writer.finish()


@pytest.mark.thorough(except_for=["fp16-float16-optimiser-1"])
@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
@pytest.mark.parametrize("shard", SHARDED)
@pytest.mark.parametrize(("precision", "dtype"), [("fp32", np.float32), ("fp16", np.float16)])
def test_a_rank_holds_what_the_formula_says(ranks, shard, precision, dtype):
    making = partial(SHARDED[shard], bucket_bytes=1)

    def program(world):
        kept = trainer(world, network(40), strategy=making, precision=precision).strategy
        owners = {}
        for name in "values", "gradients", "masters", "copy", "own_gradients":
            vector = getattr(kept, name, None)
            for array in (
                vector.rooms.values() if isinstance(vector, BucketBuffers) else [vector] * (vector is not None)
            ):
                owners.setdefault(array.ctypes.data, array.nbytes)
        held = sum(owners.values()) + sum(array.nbytes for array in kept.update.state().values() if array.ndim)
        return held, footprint(kept.layout, ranks, Maker.of(making), 2, dtype).total

    for held, formula in virtual.run(program, ranks).results:
        assert held == pytest.approx(formula, abs=100)


@pytest.mark.thorough
@pytest.mark.parametrize("shard", ["gradients", "parameters"])
def test_large_first_and_last_layers_share_a_buffer(shard):
    model = Sequential(a=Linear(600, 8), b=Linear(8, 8), c=Linear(8, 8, activation="tanh"), d=Linear(8, 600))
    making = partial(SHARDED[shard], bucket_bytes=1)
    assert trainer(init("solo"), model, strategy=making).strategy.gradients.nbytes < 4 * (9 * 600 + 200)
    assert_equals_serial(model, SAMPLES, mesh="data=3", strategy=making)


class Spy(Layer):
    """Notes how it is called."""

    def __init__(self):
        self.calls = []

    def forward(self, x, call):
        self.calls.append((len(x), call.forgetting))
        return x, None

    def backward_input(self, context, dy):
        return dy


@pytest.mark.parametrize(("freeze", "forgets"), [("body.a", [True, False]), ("body", [True, True]), ((), [False] * 2)])
def test_frozen_layers_below_all_that_learn_keep_nothing(freeze, forgets):
    spies = Spy(), Spy()
    model = Sequential(body=Sequential(a=Linear(600, 4), x=spies[0], b=Linear(4, 4), y=spies[1]), c=Linear(4, 3))
    trainer(init("solo"), model, freeze=freeze).step()
    assert [spy.calls[-1][1] for spy in spies] == forgets


def test_a_large_network_evaluates_no_more_at_once_than_it_trains():
    training = trainer(init("solo"), Sequential(a=Linear(600, 3), spy=(spy := Spy())), microbatches=2)
    spy.calls.clear()
    training.evaluate()
    assert [samples for samples, _ in spy.calls] == [3, 3, 3, 1]


def test_the_average_is_swapped_in_once():
    training = trainer(init("solo"), network(50), average=0.9)
    training.step()
    latest, average = training.values, training.update.average.average.copy()
    with training.consensus(), training.consensus():
        np.testing.assert_array_equal(training.values, average)
    np.testing.assert_array_equal(training.values, latest)
    np.testing.assert_array_equal(training.update.average.average, average)
