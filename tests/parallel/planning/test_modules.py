"""The planner and the count of operations see a module's own code: its products, and what its tape keeps."""

import gc
import tracemalloc
from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, grad, nn, virtual
from mpitrain.base import memory
from mpitrain.data import from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.interconnect import read
from mpitrain.models import CLASSES
from mpitrain.nn.cost import cost, counting
from mpitrain.nn.initialise import normal
from mpitrain.optim import AdamW
from mpitrain.parallel import SHARDED
from mpitrain.parallel.planning.job import Arrangement, Job
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner
from mpitrain.parallel.survey import survey

WIDTH, LENGTH, BATCH = 64, 32, 48
POINTS = np.random.default_rng(0).standard_normal((BATCH, LENGTH, WIDTH)).astype(np.float32)
SAMPLES = from_dataset([(points, number % 3) for number, points in enumerate(POINTS)])
thorough = partial(pytest.param, marks=pytest.mark.thorough)


class OfWeights(nn.Module):
    def __init__(self):
        self.up, self.down = nn.Weight((WIDTH, 4 * WIDTH), normal(0.1)), nn.Weight((4 * WIDTH, WIDTH), normal(0.1))

    def __call__(self, x):
        return x + np.tanh(x @ self.up) @ self.down


class OfLargeWeights(nn.Module):
    def __init__(self):
        self.mix = nn.Weight((LENGTH * WIDTH, 2 * WIDTH), normal(0.01))

    def __call__(self, x):
        return x + (x.reshape(len(x), LENGTH * WIDTH) @ self.mix)[:, np.newaxis, ::2]


class OfLayers(nn.Module):
    def __init__(self):
        self.norm, self.attend, self.never = nn.LayerNorm(WIDTH), nn.Attention(WIDTH, 4), nn.Attention(WIDTH, 4)
        self.twice = nn.Linear(WIDTH, WIDTH)

    def __call__(self, x):
        x = x + self.attend(self.norm(x))
        return x + self.twice(np.sin(self.twice(x))) * np.exp(-x * x)


class OfSlopes(nn.Module):
    def __init__(self):
        self.net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh())

    def __call__(self, x):
        return x + grad(lambda at: self.net(at).sum())(x)


class Stack(nn.Module):
    def __init__(self, kind):
        self.first, self.blocks, self.head = nn.Linear(WIDTH, WIDTH), [kind() for _ in range(6)], nn.Linear(WIDTH, 3)

    def __call__(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x.mean(axis=1))


def in_turn(kind):
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), kind(), kind(), Stack(kind))


def planner_of(network):
    job = Job(network=network, inputs=POINTS[:1], global_batch=BATCH, dtype=np.dtype(np.float32), bucket_bytes=1 << 16)
    return Planner(job, Machine(read("flat")))


def trainer_of(world, network, arrangement):
    sides, shard, microbatches, recompute, pipeline = arrangement
    options = {"mesh": str(sides), "microbatches": microbatches, "recompute": recompute, "pipeline": pipeline}
    strategy = partial(SHARDED[shard], bucket_bytes=1 << 16)
    return Trainer(world, network, CLASSES, SAMPLES, AdamW, strategy, lr=1e-3, global_batch=BATCH, epochs=2, **options)


def test_products_cost_two_operations_for_each_term():
    model, product = OfWeights(), 2 * LENGTH * WIDTH * 4 * WIDTH
    nn.init_weights(model)
    found = cost(model, POINTS[:3])
    assert (found.forward, sum(found.backward.values()) + found.input) == (2 * product, 4 * product)
    assert sum(seen.flops for seen in survey(model, POINTS[:1], 4)) == 2 * product


def test_a_layer_costs_as_often_as_it_is_called():
    model = OfLayers()
    nn.init_weights(model)
    once = model.twice.flops((1, LENGTH, WIDTH), (1, LENGTH, WIDTH))
    found = cost(model, POINTS[:2]).leaves
    assert (found["twice"], found["never"]) == (2 * once, 0)
    assert [seen.flops for seen in survey(model, POINTS[:1], 4) if seen.path == "twice"] == [once, once]


def test_what_a_tape_keeps_is_counted_for_each_sample_and_for_any_batch():
    class Scaled(OfWeights):
        def __call__(self, x):
            return np.tanh(x @ np.exp(self.up))

    model, row = Scaled(), 4 * LENGTH * WIDTH
    *_, seen = survey(model, POINTS[:1], 4)
    assert (seen.kept, seen.fixed_kept) == (row + 4 * row, pytest.approx(4 * model.up.size, abs=8))
    nn.init_weights(model)
    with counting(model, [model.up.values[""]]) as kept:
        model.forward(POINTS[:3].copy(), nn.Call(True))
    assert kept[0].total == 3 * 4 * row + 4 * model.up.size


@pytest.mark.parametrize(
    ("build", "kind", "options"),
    [
        (Stack, OfWeights, "--mesh data=1 --microbatches 1"),
        thorough(Stack, OfWeights, "--mesh data=1 --microbatches 1 --recompute"),
        thorough(Stack, OfLayers, "--mesh data=1 --microbatches 1"),
        thorough(Stack, OfLayers, "--mesh data=1 --microbatches 2 --recompute"),
        thorough(Stack, OfLayers, "--mesh data=2 --shard parameters --microbatches 1"),
        thorough(Stack, OfWeights, "--mesh data=2 --shard parameters --microbatches 1"),
        thorough(Stack, OfLargeWeights, "--mesh data=3 --shard parameters --microbatches 1"),
        thorough(Stack, OfSlopes, "--mesh data=1 --microbatches 1"),
        thorough(Stack, OfSlopes, "--mesh data=1 --microbatches 1 --recompute"),
        thorough(in_turn, OfLayers, "--mesh data=1 --microbatches 1 --recompute"),
    ],
)
def test_memory_is_what_a_trainer_takes(monkeypatch, build, kind, options):
    """Without the pool, tracemalloc hears of every array."""
    arrangement = Arrangement.of(options)
    ranks = arrangement.sides.size()
    monkeypatch.setattr(memory, "SMALLEST", 1 << 60)

    def run():
        def program(world):
            trainer_of(world, build(kind), arrangement).step()

        program(SoloWorld()) if ranks == 1 else virtual.run(program, ranks)

    run()  # the first time, modules are imported and schedules are proved
    gc.collect()
    tracemalloc.start()
    try:
        run()
        peak = tracemalloc.get_traced_memory()[1] / ranks
    finally:
        tracemalloc.stop()
    assert planner_of(build(kind)).forecast(arrangement).memory.total == pytest.approx(peak, rel=0.15)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("build", "kind", "options"),
    [
        (Stack, OfWeights, "--mesh data=3 --microbatches 1"),
        (Stack, OfSlopes, "--mesh data=2 --microbatches 2 --recompute"),
        (Stack, OfLayers, "--mesh data=3 --shard parameters --microbatches 1"),
        (Stack, OfLayers, "--mesh data=1,tensor=2 --microbatches 1"),
        (in_turn, OfLayers, "--mesh data=2,pipeline=2 --microbatches 4"),
    ],
)
def test_the_time_is_that_of_virtual_ranks(build, kind, options):
    arrangement = Arrangement.of(options)

    def program(world):
        trainer = trainer_of(world, build(kind), arrangement)
        trainer.step()
        world.barrier()
        done = trainer.step()
        return done.ended - done.begun

    seconds = max(virtual.run(program, arrangement.sides.size(), read("flat")).results)
    assert planner_of(build(kind)).forecast(arrangement).timing.seconds == pytest.approx(seconds, rel=0.15)
