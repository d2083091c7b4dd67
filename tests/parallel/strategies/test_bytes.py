"""What a strategy says that it sends is what goes over the network of virtual ranks."""

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.data import load
from mpitrain.parallel.compressors import COMPRESSORS
from mpitrain.parallel.strategies.catalogue import COMPRESSED, STRATEGIES
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config

pytestmark = pytest.mark.thorough

RANKS = 4
CASES = [(name, None, {}) for name in STRATEGIES] + [(name, how, {}) for name in COMPRESSED for how in COMPRESSORS]
CASES += [("sync", None, {"shard": "optimiser"}), ("sgp(graph=ring, average=5)", None, {})]


@pytest.mark.parametrize(("name", "compress", "options"), CASES)
def test_bytes_of_a_step(name, compress, options):
    def sent(steps):
        def program(world):
            settings = Config(strategy=name, compress=compress, hidden=(64,), virtual=RANKS, **options).completed()
            trainer = build(world, settings, load("fashion"))
            for _ in range(steps):
                trainer.step()
            nbytes = trainer.strategy.nbytes
            world.barrier()
            return nbytes

        outcome = virtual.run(program, RANKS)
        return outcome.nbytes, outcome.results[0]

    steps = 80  # a multiple of all intervals
    (before, _), (after, told) = sent(0), sent(steps)
    found = (after - before) / steps / RANKS
    if compress == "powersgd" and name in ("sync", "local", "diloco"):  # short sums take fewer steps and more bytes
        found *= 3 / 4
    assert found == pytest.approx(told, rel=0.03)


UNEVEN = [
    {"algorithm": "tree"},
    {"algorithm": "linear"},
    {"algorithm": "tree", "strategy": "local"},
    {"algorithm": "tree", "mesh": "data=3,shard=2"},
    {"strategy": "server(servers=2)"},
    {"strategy": "gossip"},
    {"strategy": "median"},
    {"shard": "gradients", "microbatches": 3},
    {"shard": "parameters", "microbatches": 3, "bucket_bytes": 1},
    {"mesh": "data=3,shard=2", "microbatches": 2, "bucket_bytes": 1},
]


@pytest.mark.parametrize("options", UNEVEN, ids=str)
def test_bytes_of_each_rank(options):
    def sent(steps):
        def program(world):
            trainer = build(world, Config(hidden=(64, 64, 64), virtual=6, **options).completed(), load("fashion"))
            for _ in range(steps):
                trainer.step()
            world.barrier()
            return trainer.strategy._local_nbytes

        outcome = virtual.run(program, 6, trace=True)
        messages = [one for one in outcome.activities if one.kind == "send"]
        return np.bincount([one.rank for one in messages], [one.nbytes for one in messages], 6), outcome.results

    (before, _), (after, counted) = sent(0), sent(16)
    assert ((after - before) / 16).tolist() == pytest.approx(counted, rel=0.03)
