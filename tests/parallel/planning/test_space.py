"""The planner knows space ranks: where they suit, and the time and memory that they take."""

import gc
import tracemalloc

import numpy as np
import pytest
from fields import Fields

from mpitrain import Trainer, nn, virtual
from mpitrain.base import memory
from mpitrain.interconnect import read
from mpitrain.models import NUMBERS, unet
from mpitrain.parallel.planning.job import Arrangement, Job, Sides
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner


def planner_of(network, shape, batch, on="cluster"):
    job = Job(network=network, inputs=np.empty((0, *shape)), global_batch=batch, dtype=np.dtype(np.float32), state=1)
    return Planner(job, Machine(read(on)))


@pytest.mark.gate
@pytest.mark.thorough
def test_one_field_is_split_and_many_are_dealt():
    def chosen(batch):
        return str(planner_of(unet((512, 512, 1), 1), (512, 512, 1), batch).fastest(8)[0].arrangement.sides)

    assert [chosen(1), chosen(2), chosen(64)] == ["data=1,space=8", "data=2,space=4", "data=8"]


def test_a_network_that_refuses_slabs_gets_none():
    recurrent = nn.Sequential(nn.Conv1d(1, 2, 3), nn.GRU(2, 2))
    assert not planner_of(recurrent, (64, 1), 1).cuts.suits(Sides(space=2))
    cuts = planner_of(nn.Conv1d(1, 2, 3), (64, 1), 1).cuts
    assert cuts.suits(Sides(space=64)) and not cuts.suits(Sides(space=65))


@pytest.mark.thorough
@pytest.mark.parametrize(("on", "mesh"), [("cluster", "data=1,space=4"), ("ethernet", "data=2,space=3")])
def test_time_and_bytes_are_those_of_virtual_ranks(on, mesh):
    shape, arrangement = (96, 128, 2), Arrangement.of(f"--mesh {mesh} --microbatches 1")

    def program(world):
        trainer = Trainer(world, unet(shape, 2), NUMBERS, Fields(shape, shape), lr=0.01, global_batch=2, mesh=mesh)
        return [(trainer.step().ended, world._rank.nbytes) for _ in range(2)]

    found = np.array(virtual.run(program, arrangement.sides.size(), read(on)).results)
    timing = planner_of(unet(shape, 2), shape, 2, on).forecast(arrangement).timing
    assert timing.seconds == pytest.approx(np.diff(found[..., 0].max(axis=0))[0], rel=0.1)
    assert timing.sent == pytest.approx(np.diff(found[..., 1]).max(), rel=0.1)


@pytest.mark.thorough
def test_memory_is_what_a_trainer_takes(monkeypatch):
    """Without the pool, tracemalloc hears of every array."""
    shape = (256, 256, 2)
    samples = Fields(shape, shape)
    monkeypatch.setattr(memory, "SMALLEST", 1 << 60)

    def program(world):
        Trainer(world, unet(shape, 2), NUMBERS, samples, lr=0.01, global_batch=2, mesh="space=2").step()

    virtual.run(program, 2)  # modules are imported, and schedules proved
    gc.collect()
    tracemalloc.start()
    try:
        virtual.run(program, 2)
        peak = tracemalloc.get_traced_memory()[1] / 2
    finally:
        tracemalloc.stop()
    forecast = planner_of(unet(shape, 2), shape, 2).forecast(Arrangement(Sides(space=2)))
    assert forecast.memory.total == pytest.approx(peak, rel=0.15)


@pytest.mark.thorough(except_for=["shape1", "shape2"])
@pytest.mark.parametrize("shape", [(1 << 30, 2), (1 << 16, 1 << 16, 2), (2048, 2048, 2048, 2)])
def test_a_field_that_fits_into_no_memory_is_planned(shape):
    planner = planner_of(unet(shape, 2, (4, 4)), shape, 1)
    one, many = (planner.forecast(Arrangement(Sides(space=ranks))).memory.activations for ranks in (1, 128))
    assert one > 1 << 37 and many == pytest.approx(one / 128, rel=0.2)


class Changes(nn.Module):
    def __init__(self, body):
        self.body = body

    def __call__(self, x):
        return x + self.body(x)


def test_a_module_is_planned_from_a_slab_of_a_large_field():
    shape = (1 << 24, 1 << 10, 2)
    plain, module = (
        planner_of(wrap(unet(shape, 2, (4, 4))), shape, 1).forecast(Arrangement(Sides(space=64)))
        for wrap in (nn.Residual, Changes)
    )
    assert module.timing.seconds == pytest.approx(plain.timing.seconds, rel=0.02)
    assert module.memory.total == pytest.approx(plain.memory.total, rel=0.2)
