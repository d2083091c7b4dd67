"""Ranks that hold or compute wrong bits are found, and no others. On virtual ranks."""

import json
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import mpitrain
from mpitrain import nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features
from mpitrain.errors import UsageError, WrongBits
from mpitrain.models import CLASSES
from mpitrain.optim import SGD, AdamW
from mpitrain.training.checks.hardware import Comparisons, Vote, dissent_among, hash_of
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.pretrained import with_model
from mpitrain.training.command.reading import samples_for
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.summary import digest

INPUTS = Path(__file__).parents[1] / "released" / "inputs"
POINTS = np.random.default_rng(0).uniform(-1, 1, (100, 2)).astype(np.float32)
INSIDE = (np.hypot(*POINTS.T) < 0.8).astype(np.int64)
DISC = Features("disc", 2, POINTS[20:], INSIDE[20:], POINTS[:20], INSIDE[:20])


@pytest.mark.parametrize("count", [1, 2, 2045, 2046, 2047, 10007])
def test_every_flipped_bit_changes_the_hash(count):
    generator = np.random.default_rng(count)
    array = generator.standard_normal(count).astype(np.float32)
    whole = hash_of([array])
    for place in {0, count - 1, *generator.integers(0, count, 5).tolist()}:
        for bit in range(32):
            flipped = array.copy()
            flipped.view(np.uint32)[place] ^= np.uint32(1 << bit)
            assert hash_of([flipped]) != whole
    assert hash_of([array.copy()]) == whole


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        ("a1 a1 a1", None),
        ("a1 b2 b2 c3", None),  # other processors
        ("a1 a1 a2", ([2], True)),
        ("a2 a1 a1 a3 a1", ([0, 3], True)),
        ("a1 a2", ([0, 1], False)),
        ("a1 a1 a2 a2", ([0, 1, 2, 3], False)),
        ("a1 b2 a1 b3 b3", ([1], True)),
    ],
)
def test_the_majority_of_like_ranks_is_right(said, expected):
    found = dissent_among(Vote(word[0], rank, "h", [(0, int(word[1]))]) for rank, word in enumerate(said.split()))
    assert (found and (found.ranks, found.outvoted)) == expected


class Wrong(nn.Linear):
    """Errs in the forward or in the backward, once it is told to."""

    errs = ""

    def forward(self, x, call):
        y, context = super().forward(x, call)
        return y + np.float32(1e-4 * (self.errs == "forward")), context

    def backward(self, context, dy, *how, **options):
        return super().backward(context, dy * np.float32(1 + 1e-4 * (self.errs == "backward")), *how, **options)


def trainer_of(world, optimiser=AdamW, **options):
    model = nn.Sequential(a=Wrong(2, 8), b=nn.Tanh(), c=Wrong(8, 8), head=Wrong(8, 2))
    return mpitrain.Trainer(world, model, CLASSES, DISC, optimiser, global_batch=24, epochs=3, **{"lr": 0.01} | options)


@pytest.mark.thorough
@pytest.mark.parametrize("errs", ["forward", "backward"])
@pytest.mark.parametrize(
    ("ranks", "options", "victim", "named"),
    [
        (2, {}, 1, [0, 1]),
        (3, {"strategy": mpitrain.parallel.ShardedParameters}, 0, [0]),
        (5, {"strategy": "local"}, 3, [3]),
        (6, {"mesh": "pipeline=2"}, 2, [2]),
        (6, {"mesh": "pipeline=2"}, 5, [5]),
        (8, {"mesh": "pipeline=2", "pipeline": "zero_bubble"}, 3, [3]),
    ],
)
def test_a_wrong_core_is_named_and_not_the_stages_that_get_its_numbers(ranks, options, victim, named, errs):
    def program(world):
        with trainer_of(world, **options) as trainer:
            trainer.step()
            before = Comparisons(trainer).of_cores()
            for layer in trainer.partition.model.layers.values() if world.rank == victim else ():
                layer.errs = errs
            found, is_telling = Comparisons(trainer).of_cores()
            return before, found.ranks, is_telling

    assert list(virtual.run(program, ranks).results) == [((None, True), named, True)] * ranks


def test_a_stage_is_not_blamed_for_what_another_processor_has_sent_it(monkeypatch):
    """The error stands for other rounding."""
    monkeypatch.setattr(Comparisons, "_kind", lambda self: "other" if self.main_learner.world.rank == 0 else "usual")

    def program(world):
        with trainer_of(world, mesh="pipeline=2") as trainer:
            for layer in trainer.partition.model.layers.values() if world.rank == 0 else ():
                layer.errs = "forward"
            return Comparisons(trainer).of_cores()

    assert set(virtual.run(program, 6).results) == {(None, True)}


@pytest.mark.thorough(except_for=["3"])
@pytest.mark.parametrize("ranks", [2, 3])
def test_a_model_with_random_numbers_of_its_own_blames_no_core(ranks):
    class Noisy(Wrong):
        def forward(self, x, call):
            y, context = super().forward(x, call)
            return y + noise.random(y.shape, np.float32), context

    def program(world):
        model = nn.Sequential(Noisy(2, 2))
        with mpitrain.Trainer(world, model, CLASSES, DISC, lr=0.01, global_batch=24) as trainer:
            return Comparisons(trainer).of_cores()[1]

    noise = np.random.default_rng(1)
    assert not any(virtual.run(program, ranks).results)


@pytest.mark.parametrize("ranks", [2, 3])
def test_cores_get_the_same_numbers_from_a_data_set_with_noise(ranks):
    class Noisy:
        def __init__(self):
            self.noise = np.random.default_rng(1)

        def __len__(self):
            return len(POINTS)

        def __getitem__(self, at):
            return POINTS[at] + self.noise.random(2, np.float32), INSIDE[at]

    def program(world):
        samples = mpitrain.data.from_dataset(items := Noisy())
        with mpitrain.Trainer(world, nn.Linear(2, 2), CLASSES, samples, lr=0.01, global_batch=24) as trainer:
            items.noise.random(world.rank)  # as after ranks have read different numbers of items
            return Comparisons(trainer).of_cores()

    assert set(virtual.run(program, ranks).results) == {(None, True)}


@pytest.mark.thorough(except_for=["once"])
@pytest.mark.parametrize(
    ("passes", "repeats", "is_telling"),
    [({1: [0]}, 0, True), ({1: range(0, 99, 2)}, 8, True), ({1: range(99), 2: [5]}, 16, False)],
    ids=["once", "every other time", "another rank, too"],
)
def test_a_difference_is_repeated_before_it_counts(passes, repeats, is_telling):
    def program(world):
        with trainer_of(world) as trainer:
            comparisons, numbers = Comparisons(trainer), iter(range(99))
            comparisons._compute = lambda: {0: world.rank * (next(numbers) in passes.get(world.rank, ()))}
            found, is_telling = comparisons.of_cores()
            return found.ranks, found.repeats, is_telling

    assert list(virtual.run(program, 3).results) == [([1], repeats, is_telling)] * 3


GPT = {"model": "gpt", "sequence": 16, "global_batch": 8}
LLAMA = {"model": str(INPUTS / "tiny-llama"), "data": str(INPUTS / "chats.jsonl"), "global_batch": 4}
MLP = {"hidden": (8, 8), "global_batch": 12}
STRATEGIES = ["local", "diloco", "dpsgd", "sgp", "median", "gossip", "relaysum"]
OPTIONS = [
    GPT | {"shard": "parameters", "reproducible": True},
    GPT | {"mesh": "pipeline=2", "reproducible": True},
    GPT | {"mesh": "pipeline=2", "pipeline": "interleaved", "shard": "optimiser"},
    GPT | {"mesh": "pipeline=2", "pipeline": "zero_bubble", "recompute": True},
    GPT | {"mesh": "tensor=2", "dropout": 0.1, "microbatches": 2},
    GPT | {"mesh": "sequence=2", "shard": "gradients"},
    GPT | {"mesh": "expert=2", "experts": 4},
    GPT | {"precision": "bf16", "shard": "optimiser", "microbatches": 2},
    GPT | {"precision": "fp16", "average": 0.9},
    LLAMA | {"lora": 2, "shard": "parameters"},
    LLAMA | {"mesh": "pipeline=2"},
    {"model": "resnet20", "global_batch": 8, "batch_norm": "local"},
    {"model": "resnet20", "global_batch": 8},
    MLP | {"compress": "topk"},
    MLP | {"balance": True},
    *(MLP | {"strategy": name} for name in STRATEGIES),
]


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    "options", OPTIONS, ids=lambda one: " ".join(Path(str(v)).name for v in one.values() if v != 16 and v != 8)
)
def test_sound_ranks_agree_and_train_as_if_nobody_had_compared_them(options):
    def program(compares, world):
        config = with_model(world, replace(Config(**options), progress="none").completed(), None, Signals())
        with build(world, config, samples_for(world, config, None, signals=Signals())) as trainer:
            comparisons, losses = Comparisons(trainer), []
            for _ in range(3):
                losses.append(trainer.step().loss)
                assert not compares or (comparisons.of_replicas(), comparisons.of_cores()) == (None, (None, True))
            return losses, digest(trainer), trainer.replica.buffers.tobytes()

    assert virtual.run(partial(program, True), 4).results == virtual.run(partial(program, False), 4).results


class Flip(Callback):
    """Flips a bit of a vector on one rank, in the second epoch."""

    def __init__(self, victim, vector):
        self.victim, self.vector = victim, vector

    def after_step(self, run, done):
        if run.world.rank == self.victim and done.step == 6:
            state = run.trainer.strategy.state() | {"copy": run.trainer.strategy.values}
            state[next(name for name in state if self.vector in name)].view(np.uint32)[3] ^= 1 << 22


def fit(ranks, folder, callback, **options):
    """Return what each rank has raised or returned."""

    def program(world):
        try:
            return mpitrain.fit(trainer_of(world, **options), folder, callbacks=[callback], progress="none")
        except WrongBits as error:
            return str(error)

    return virtual.run(program, ranks).results


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "victim", "vector", "options", "named"),
    [
        (2, 1, "values", {}, "ranks 0, 1 on host {} differ from each other"),
        (3, 0, "values", {}, "rank 0 on host {} differ from those of the other replicas"),
        (5, 4, "optimiser.", {}, "rank 4 on host {} differ from those of the other replicas"),
        (6, 3, "values", {"mesh": "pipeline=2"}, "rank 3 on host {} differ from those of the other replicas"),
    ],
)
def test_a_replica_that_differs_is_named_and_nothing_of_it_is_saved(tmp_path, ranks, victim, vector, options, named):
    (line,) = set(fit(ranks, tmp_path, Flip(victim, vector), **options))
    assert line.startswith(f"step 8: the parameters or the optimiser's state of {named.format(socket.gethostname())}, ")
    assert [path.parent.name for path in tmp_path.glob("checkpoints/*/manifest.json")] == ["4"]
    assert not (tmp_path / "weights.safetensors").exists()
    summary = fit(ranks, tmp_path, Callback(), **options)[0]
    assert summary["parameters_sha256"] == fit(ranks, tmp_path / "whole", Callback(), **options)[0]["parameters_sha256"]


def test_replicas_with_a_custom_optimiser_must_not_differ(tmp_path):
    class Custom(SGD):
        pass

    with pytest.raises(
        UsageError, match=r"step 8: .* of rank 2 on host .* by 0\.005 of their size, expected one model"
    ):
        fit(3, tmp_path, Flip(2, "values"), optimiser=Custom)
    assert [path.parent.name for path in tmp_path.glob("checkpoints/*/manifest.json")] == ["4"]


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize("option", ["lr", "seed", "initial"])
def test_replicas_that_a_program_sets_apart_are_refused(option):
    def program(world):
        with trainer_of(world) as usual:
            weights = {name: array + world.rank for name, array in usual.weights()}
        value = {"lr": 0.01 * (1 + world.rank), "seed": world.rank, "initial": weights}[option]
        trainer_of(world, **{option: value})

    with pytest.raises(UsageError, match="expected the same on all ranks, which train one model"):
        virtual.run(program, 2)


@pytest.mark.thorough
def test_other_processors_raise_no_alarm(tmp_path, monkeypatch):
    """The flipped bit stands for other rounding."""
    monkeypatch.setattr(Comparisons, "_kind", lambda self: "other" if self.main_learner.world.rank == 2 else "usual")
    assert fit(3, tmp_path, Flip(2, "values"))[0]["steps"] == 12


@pytest.mark.thorough
@pytest.mark.parametrize(("keep", "eval_every", "count"), [(2, None, 1), (2, 1000, 1), (3, 1000, 20)])
def test_a_full_batch_training_saves_by_the_clock(tmp_path, keep, eval_every, count):
    """Virtual ranks take far less than 10 s for these steps."""

    class Watch(Callback):
        def after_step(self, run, done):
            seen.update(path.name for path in tmp_path.glob("checkpoints/*"))

        def on_end(self, run):
            self.after_step(run, None)

    def program(world):
        trainer = mpitrain.Trainer(world, nn.Linear(2, 2), CLASSES, DISC, lr=0.01, global_batch=80, epochs=20)
        return mpitrain.fit(trainer, tmp_path, callbacks=[Watch()], keep=keep, eval_every=eval_every, progress="none")

    seen = set()
    virtual.run(program, 2)
    assert len(seen) == count and "20" in seen
    lines = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert [line["step"] for line in lines if line["kind"] == "epoch"] == list(range(1, 21))
