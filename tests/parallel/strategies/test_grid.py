"""Every strategy, with every compressor that it takes, on any number of ranks: it trains, ends, and continues."""

from dataclasses import replace

import pytest

from mpitrain import virtual
from mpitrain.parallel.strategies.catalogue import COMPRESSED, COMPRESSORS, STRATEGIES
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

pytestmark = pytest.mark.thorough
gate = pytest.mark.gate

IN_GATE = {("sync", 2), ("server", 2), ("adpsgd", 2)}
GRID = [
    pytest.param(name, None, ranks, marks=[gate] * ((name, ranks) in IN_GATE))
    for name in STRATEGIES
    for ranks in (1, 2, 5)
]
GRID += [pytest.param(name, how, 3) for name in COMPRESSED for how in COMPRESSORS]


def run(settings, ranks, resumed=None):
    return virtual.run(lambda world: run_training(world, settings, resumed), ranks).results[0]


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(("name", "compress", "ranks"), GRID)
def test_each_trains_ends_and_continues(tmp_path, name, compress, ranks):
    """Stopped after 13 of 20 steps, and continued. Where ranks go at one pace, not a bit differs from a run that never
    stopped; it has saved itself at that step, too."""
    settings = Config(
        strategy=name, compress=compress, hidden=(8,), global_batch=500, epochs=2, save_every="13", progress="plain",
        virtual=1,
    ).completed()  # fmt: skip
    whole, part = (replace(settings, run_dir=tmp_path / folder) for folder in "ab")
    straight = run(whole, ranks)
    run(replace(part, steps=13), ranks)
    (folder,) = (tmp_path / "b").iterdir()
    resumed = run(part, ranks, folder)
    assert straight["steps"] == resumed["steps"] == 20
    is_one_sparse_step = (name, compress) == ("diloco", "topk")
    assert resumed["test_accuracy"] > (0.15 if is_one_sparse_step else 0.3)
    if not STRATEGIES[name].own_pace:
        assert resumed["parameters_sha256"] == straight["parameters_sha256"]
