"""Strategies on real ranks."""

from dataclasses import replace

import numpy as np
import pytest

from mpitrain.parallel.strategies.catalogue import STRATEGIES
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

pytestmark = pytest.mark.mpi


@pytest.fixture
def settings(folder):
    return Config(hidden=(8,), global_batch=500, epochs=2, progress="none", run_dir=folder / "runs").completed()


@pytest.mark.thorough(except_for=["dpsgd+qsgd"])
@pytest.mark.parametrize("name", [*STRATEGIES, "sync+topk", "local(every=3)+powersgd", "dpsgd+qsgd"])
def test_each_trains_and_continues(world, settings, name):
    strategy, _, compress = name.partition("+")
    settings = replace(settings, strategy=strategy, compress=compress or None)
    run_training(world, replace(settings, steps=7))
    (folder,) = settings.run_dir.iterdir()
    summary = run_training(world, settings, folder)
    assert (summary["steps"], summary["ranks"]) == (20, world.size)
    assert summary["test_accuracy"] > 0.3  # of ten classes, after 20 steps, in an order that may be chance


def test_nobody_waits_for_a_slow_rank(world):
    """Rank 1 takes a while for each of its steps; the others have all the rest of the epoch meanwhile."""
    from mpitrain.data import load
    from mpitrain.training.command.build import build

    slow = "1:50" if world.size > 1 else None
    settings = Config(hidden=(8,), batch=10, epochs=1, strategy="adpsgd", slow=slow).completed()
    trainer, own = build(world, settings, load("fashion")), 0
    trainer.pace.until = min(trainer.pace.until, 30)
    while trainer.done < trainer.pace.until:
        own += trainer.step().samples > 0
    taken = np.zeros(world.size, int)
    taken[world.rank] = own
    world.allreduce(taken)
    assert taken.sum() == 30 * world.size
    assert world.size == 1 or taken[1] < taken[0]
    trainer.close()
