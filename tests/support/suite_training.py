"""Training on many ranks: one rank's mathematics, on any number of ranks and with every algorithm."""

import json
import math
import re
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
from cases import THE_LIBRARY
from safetensors.numpy import load_file

from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.data import Images, load
from mpitrain.data.text.windows import Memory
from mpitrain.engines.agreement import agreed
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError
from mpitrain.training import loop
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training
from mpitrain.training.description.options import Every
from mpitrain.training.loop import steps as run_module
from mpitrain.training.loop.signals import Asked, Signals
from mpitrain.training.loop.summary import replicas_alike
from mpitrain.training.store.checkpoint import Checkpoint, Origin, Writer, newest
from mpitrain.training.store.run_folder import RunFolder

STEPS = 10


@pytest.fixture(scope="module")
def fashion():
    return load("fashion")


@pytest.fixture(scope="module")
def alone(fashion):
    """The losses of one rank, on global batches of 61 (no number of ranks divides it)."""
    trainer = build(SoloWorld(), config(), fashion)
    return [trainer.step().loss for _ in range(STEPS)], trainer.values


def config(**options):
    return Config(**{"global_batch": 61, "hidden": (32,), "epochs": 2} | options).completed()


GIVEN = "hierarchical(ranks_per_node=2, inner=ring, outer=swing)"


@pytest.mark.parametrize("algorithm", [*CATALOGUE["allreduce"], GIVEN, THE_LIBRARY, "auto"])
@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
def test_many_ranks_do_the_mathematics_of_one(world, fashion, alone, algorithm, bucket_bytes):
    trainer = build(world, config(algorithm=algorithm, bucket_bytes=bucket_bytes), fashion)
    assert len(trainer.strategy.buckets) == (2 if bucket_bytes == 1 else 1)
    losses = [trainer.step().loss for _ in range(STEPS)]
    np.testing.assert_allclose(losses, alone[0], rtol=2e-4)
    np.testing.assert_allclose(trainer.values, alone[1], atol=2e-5)
    assert replicas_alike(trainer)
    assert algorithm == "auto" or trainer.strategy.algorithms == algorithm


@pytest.mark.thorough
def test_the_cnn_too(world, fashion):
    options = config(model="cnn", channels=(4, 8), hidden=(16,))
    trainer, reference = build(world, options, fashion), build(SoloWorld(), options, fashion)
    for _ in range(5):
        np.testing.assert_allclose(trainer.step().loss, reference.step().loss, rtol=1e-4)
    assert trainer.evaluate().score == pytest.approx(reference.evaluate().score, abs=0.003)
    assert replicas_alike(trainer)


@pytest.mark.thorough
@pytest.mark.parametrize("microbatches", [2, 5])
def test_microbatches_do_the_mathematics_of_the_batch(world, fashion, alone, microbatches):
    """In parts of 61 samples over up to 8 ranks: uneven ones, and some without samples."""
    trainer = build(world, config(microbatches=microbatches), fashion)
    np.testing.assert_allclose([trainer.step().loss for _ in range(STEPS)], alone[0], rtol=2e-4)
    np.testing.assert_allclose(trainer.values, alone[1], atol=2e-5)


@pytest.mark.thorough
@pytest.mark.parametrize("microbatches", [2, 3])
def test_batch_norm_over_all_ranks_sees_the_same_microbatches(world, microbatches):
    options = Config(model="wav", microbatches=microbatches, channels=(8, 8, 8)).completed()
    vowels = load("vowels")
    trainer, reference = build(world, options, vowels), build(SoloWorld(), options, vowels)
    for _ in range(2):
        np.testing.assert_allclose(trainer.step().loss, reference.step().loss, rtol=1e-4)


@pytest.mark.parametrize(
    ("model", "data", "text"),
    [
        ("mlp", "topics", "text, expected images or features for model mlp; use other data, or a model for text (gpt)"),
        ("drive", "fashion", "classes to predict, expected numbers for model drive; `mpitrain models` lists "),
    ],
)  # fmt: skip
def test_data_of_another_kind_are_refused(world, model, data, text):
    with pytest.raises(UsageError, match=f"^--data {data}: {re.escape(text)}"):
        build(world, Config(model=model, data=data).completed(), load(data))


def test_ranks_without_samples_take_part(world, fashion):
    """Fewer samples than ranks: 3 samples in batches of 2, the last of 1."""
    few = Images("few", 10, fashion.train_inputs[:3], fashion.train_targets[:3], *few_held_out(fashion))
    options = replace(config(), global_batch=2, epochs=3)
    trainer, reference = build(world, options, few), build(SoloWorld(), options, few)
    for _ in range(6):
        done, wanted = trainer.step(), reference.step()
        assert (done.samples, done.score) == (wanted.samples, wanted.score)
        np.testing.assert_allclose(done.loss, wanted.loss, rtol=1e-4)
    assert trainer.evaluate().loss == pytest.approx(reference.evaluate().loss, rel=1e-4)


class Recorded:
    """Data that remember which samples to train on were read."""

    def __init__(self, dataset):
        self.dataset, self.reads = dataset, []

    def __getattr__(self, name):
        return getattr(self.dataset, name)

    def batch(self, indices):
        self.reads.append(indices.tolist())
        return self.dataset.batch(indices)


@pytest.mark.thorough
def test_what_is_streamed_is_read_ahead_and_the_same_as_in_memory(world, folder):
    """A file of text, in two steps of two microbatches, the second step smaller. Ranks without samples take part."""
    content = np.random.default_rng(0).integers(97, 105, 320, np.uint8).tobytes()
    if world.rank == 0:
        (folder / "text").write_bytes(content)
    world.barrier()
    options = config(model="gpt", sequence=8, global_batch=20, microbatches=2, epochs=1)
    streamed = Recorded(load("text", folder / "text", sequence=8))
    in_memory = Recorded(replace(streamed.dataset, source=Memory(content)))
    assert streamed.streamed and not in_memory.streamed and streamed.count == 35
    ahead, plain = (build(world, options, dataset) for dataset in (streamed, in_memory))
    for step in range(2):
        assert ahead.step().loss == plain.step().loss
        ahead.batches.close()  # waits for the read that is under way
        if step == 0:
            assert len(streamed.reads) == 3 and len(in_memory.reads) == 2
    assert np.array_equal(ahead.values, plain.values)
    first, second, third, last = in_memory.reads
    assert streamed.reads == [first, second, third, third, last]  # again what was read when it was closed


def few_held_out(fashion):
    return fashion.test_inputs[:1], fashion.test_targets[:1]


@pytest.mark.thorough
def test_a_resumed_run_is_one_that_never_stopped(world, folder):
    """Stopped within an epoch, bit by bit: parameters, velocity, and all losses on record."""
    options = replace(config(progress="plain", momentum=0.9), run_dir=folder, global_batch=500, epochs=2)
    straight = run_training(world, replace(options, name="straight"))
    stopped = run_training(world, replace(options, name="stopped", steps=7))
    assert stopped["steps"] == 7
    path = next(folder.glob("*-stopped"))
    resumed = run_training(world, replace(options, name="stopped"), path)
    assert resumed["steps"] == straight["steps"] == 20
    assert resumed["parameters_sha256"] == straight["parameters_sha256"]
    assert resumed["train_loss"] == straight["train_loss"]
    if world.rank == 0:
        runs = [next(folder.glob(f"*-{name}")) for name in ("straight", "stopped")]
        states = [newest(SoloWorld(), RunFolder(run)).states[0] for run in runs]
        assert np.array_equal(states[0]["optimiser.velocity/fc1.weight"], states[1]["optimiser.velocity/fc1.weight"])
        records = [[json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()] for run in runs]
        timeless = [[strip_times(record) for record in records_of_run] for records_of_run in records]
        assert timeless[0] == timeless[1]
    again = run_training(world, replace(options, name="stopped"), path)  # there is nothing left to do
    assert again == json.loads((path / "summary.json").read_text()) | {"folder": str(path)}


def strip_times(record):
    timed = ("seconds", "samples_per_second", "slowest_rank")
    return {key: value for key, value in record.items() if not any(word in key for word in timed)}


@pytest.mark.thorough
@pytest.mark.parametrize("batch", [{}, {"global_batch": 500}])
def test_a_run_goes_on_with_another_number_of_ranks(world, folder, batch):
    """From one rank to all of this world: the global batches and the order of the samples stay."""
    options = replace(config(progress="plain"), run_dir=folder, **{"global_batch": None, "batch": 500} | batch)
    if world.rank == 0:
        straight = run_training(SoloWorld(), replace(options, name="straight"))
        run_training(SoloWorld(), replace(options, name="stopped", steps=7))
    world.barrier()
    resumed = run_training(world, replace(options, name="stopped"), next(folder.glob("*-stopped")))
    assert (resumed["steps"], resumed["global_batch"]) == (20, 500)
    if world.rank == 0:
        assert resumed["train_loss"] == pytest.approx(straight["train_loss"], rel=1e-4)


@pytest.mark.thorough
def test_statistics_that_each_rank_keeps_survive_a_stop(world, folder):
    """In the middle of an epoch, when they differ."""
    options = Config(model="wav", batch_norm="local", epochs=2, channels=(4, 4, 4), progress="plain").completed()
    options = replace(options, run_dir=folder)
    straight = run_training(world, replace(options, name="straight"))
    assert run_training(world, replace(options, name="stopped"), signals=Asking(Asked(to_end=1), 5)) is None
    resumed = run_training(world, replace(options, name="stopped"), next(folder.glob("*-stopped")))
    assert resumed["parameters_sha256"] == straight["parameters_sha256"]
    assert resumed["test_loss"] == straight["test_loss"]


@pytest.mark.thorough
def test_resuming_writes_what_a_kill_left_out(world, folder):
    """Between the last checkpoint and the summary."""
    options = replace(config(progress="plain"), run_dir=folder, global_batch=500)
    whole = run_training(world, options)
    path = next(folder.iterdir())
    if world.rank == 0:
        weights = (path / "weights.safetensors").read_bytes()
        (path / "weights.safetensors").unlink()
        (path / "summary.json").unlink()
    world.barrier()
    again = run_training(world, options, path)
    same = ("steps", "test_loss", "train_loss", "parameters_sha256")
    assert [again[name] for name in same] == [whole[name] for name in same]
    if world.rank == 0:
        assert (path / "weights.safetensors").read_bytes() == weights
        assert json.loads((path / "summary.json").read_text())["steps"] == 20


@pytest.mark.thorough
def test_a_run_on_a_mesh_continues_on_any_other(world, folder):
    """Each rank writes its part of the parameters and of what the optimiser keeps; what one has written, all take."""
    options = replace(config(progress="plain", momentum=0.9), run_dir=folder, global_batch=500, epochs=1)
    straight = run_training(world, replace(options, name="straight"))
    mesh = replace(options, name="stopped", mesh=f"tensor={world.size}", shard="optimiser")
    assert run_training(world, replace(options, name="stopped", steps=4))["steps"] == 4
    path = next(folder.glob("*-stopped"))
    assert run_training(world, replace(mesh, steps=7), path)["steps"] == 7
    assert len(list(path.glob("checkpoints/7/*.safetensors"))) == world.size
    world.barrier()
    resumed = run_training(world, replace(options, name="stopped"), path)
    assert resumed["train_loss"] == pytest.approx(straight["train_loss"], rel=1e-4)
    if world.rank == 0:
        assert len(list(path.glob("checkpoints/10/*.safetensors"))) == 1
        weights = [
            load_file(next(folder.glob(f"*-{name}")) / "weights.safetensors") for name in ("straight", "stopped")
        ]
        for name, array in weights[0].items():
            np.testing.assert_allclose(weights[1][name], array, atol=1e-5)


@pytest.mark.thorough
def test_a_state_of_another_network_is_refused(world, folder):
    options = replace(config(progress="plain"), run_dir=folder, global_batch=500, steps=1)
    run_training(world, options)
    path = next(folder.iterdir())
    if world.rank == 0:
        saved = newest(SoloWorld(), RunFolder(path))
        writer = Writer(SoloWorld(), RunFolder(path).checkpoints, 1)
        writer.begin(saved.origin, {**saved.states[0], "optimiser.velocity/fc1.weight": np.ones(1, np.float32)})
        writer.finish()
    world.barrier()
    with pytest.raises(
        UsageError,
        match=r"1: fc1.weight in the saved optimiser.velocity is \(1,\) float32, expected \(784, 32\)",
    ):
        run_training(world, replace(options, steps=None), path)


class Asking(Signals):
    """Signals that are heard before a step."""

    in_a_hurry, code = False, 75
    are_deferred = False

    def __init__(self, asked, at):
        super().__init__()
        self.asked, self.left, self.told = asked, at, []

    def take(self):
        self.left -= 1
        return self.asked if self.left == 0 else Asked()

    def seen_to(self):
        return nullcontext()

    def answer(self, text):
        self.told.append(text)


@pytest.mark.thorough
def test_a_rank_that_is_asked_to_end_ends_all_at_one_step(world, folder):
    options = replace(config(progress="plain"), run_dir=folder, global_batch=500)
    signals = Asking(Asked(to_end=1) if world.rank == world.size - 1 else Asked(), 13)
    assert run_training(world, options, signals=signals) is None
    path = next(folder.iterdir())
    if world.rank == 0:
        assert signals.told == [f"mpitrain: saved at step 13; continue with --resume {path}"]
        assert not (path / "summary.json").exists()
    world.barrier()
    assert run_training(world, options, into=path)["steps"] == 20
    assert len(list(folder.iterdir())) == 1


SAVED = []
"""(rank, step), of the ranks of this process."""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("every", "steps"), [(Every(3, math.inf), [3, 6, 9, 10]), (Every(math.inf, -1.0), [*range(1, 11)])]
)
def test_a_run_saves_itself_within_an_epoch(world, folder, every, steps, monkeypatch):
    SAVED.clear()
    monkeypatch.setattr(loop, "every", lambda text: every)
    monkeypatch.setattr(
        Writer, "begin", lambda writer, origin, state: SAVED.append((writer.world.rank, state.get("done")))
    )
    saved = property(lambda files: {10: folder} if SAVED else {})
    monkeypatch.setattr(loop.RunFolder, "saved", saved)
    monkeypatch.setattr(run_module, "write_weights", lambda path, arrays, omitted: None)
    monkeypatch.setattr(run_module, "read", lambda path: Checkpoint(path, Origin(10, 1, 1, {}, None), ()))
    run_training(world, replace(config(progress="plain", epochs=1), run_dir=folder, global_batch=500))
    steps = steps + [10] * (getattr(world, "engine", "") != "virtual")  # before the first evaluation, and after it
    assert [done for rank, done in SAVED if rank == world.rank] == (steps if world.rank == 0 else [None] * len(steps))


def test_a_loss_that_is_no_number_stops_all_ranks(world, fashion, folder):
    """One bad image, seen by one rank, in the third step: the parameters stay those of the second."""
    options = replace(config(), global_batch=world.size, seed=3)
    trainer = build(world, options, PoisonedDataset(fashion, world, at_step=3))
    for _ in range(2):
        trainer.step()
    kept = trainer.values.copy()
    with pytest.raises(Diverged) as failure:
        trainer.step()
    rank = f", rank {world.size - 1}" * (world.size > 1)
    assert str(failure.value).startswith(f"step 3{rank}: NaN first in the data: sample ")
    assert np.array_equal(trainer.values, kept)


class PoisonedDataset:
    """The last rank's images are NaN in one step."""

    def __init__(self, dataset, world, at_step):
        self.dataset, self.last, self.left = dataset, world.rank == world.size - 1, at_step

    def __getattr__(self, name):
        return getattr(self.dataset, name)

    def batch(self, indices):
        images, labels = self.dataset.batch(indices)
        self.left -= 1
        return (images * math.nan if self.last and self.left == 0 else images), labels


def test_an_error_on_one_rank_is_an_error_on_all(world):
    def action():
        if world.rank == world.size - 1:
            raise UsageError("file x: no such file")
        return 5

    where = f" (on rank {world.size - 1} of {world.size})" if world.size > 1 else ""
    with pytest.raises(UsageError) as failure:
        agreed(world, action)
    assert str(failure.value) == f"file x: no such file{where}"
    assert agreed(world, lambda: 5) == 5
