"""Gossip and the asynchronous strategies between simulated hosts, with this environment's MPI library."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest
from deadlines import LIMIT

from mpitrain.launch.library import description

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks" / "hosts"))
import hosts as emulated

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.any_library,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and iproute2"),
]

START = """
import json, sys, time
from pathlib import Path
import numpy as np
import mpitrain
from mpitrain import data, models, optim, virtual

folder, world, random = Path(sys.argv[1]), mpitrain.init(), np.random.default_rng(0)
points = random.normal(size=(600, 200)).astype(np.float32)
samples = data.Features("points", 3, points, points[:, :3].argmax(axis=1), points[:60], points[:60, :3].argmax(axis=1))

def trainer_of(world, name):
    model = models.mlp(200, 3, (400,))  # long enough to travel in pieces
    return mpitrain.Trainer(world, model, models.CLASSES, samples, strategy=name, lr=0.01, global_batch=12, epochs=1)
"""

STANDING_STILL = """
found = {}
for name in ("adpsgd", "server"):
    for late in (0, world.size - 1):
        with trainer_of(world, name) as trainer:
            trainer.step()
            world.barrier()
            ends = [folder / f"{name}-{late}-{rank}" for rank in range(world.size) if rank != late]
            if world.rank == late:  # makes no call of MPI until all others have ended
                while not all(one.exists() for one in ends):
                    time.sleep(0.01)
            else:
                found[f"{name} {late}"] = sum(trainer.step().samples > 0 for _ in range(20))
                (folder / f"{name}-{late}-{world.rank}").touch()
            assert np.isfinite(trainer.evaluate().loss)
(folder / f"{world.rank}.json").write_text(json.dumps(found))
"""

AS_ON_VIRTUAL_RANKS = """
def weights(world, name):
    with trainer_of(world, name) as trainer:
        for _ in range(6):
            trainer.step()
        return np.concatenate([np.ravel(array) for _, array in trainer.weights()])

found = {}
for name, like in json.loads(sys.argv[2]).items():
    real = weights(world, name)
    found[name] = float(abs(real - virtual.run(lambda one: weights(one, like), world.size).results[0]).max())

window = world.window(100_003, "float64")
window.local[...] = np.arange(100_003) + world.rank
window.flush()
world.barrier()
got, peer = np.empty(100_000), (world.rank + 1) % world.size
window.get(got, peer, 3)
window.flush(peer)
found["get"] = float(abs(got - (np.arange(3, 100_003) + peer)).max())
window.free()
(folder / f"{world.rank}.json").write_text(json.dumps(found))
"""


@pytest.fixture(autouse=True)
def windows_over_tcp(monkeypatch):
    """The setting that the manual gives for Open MPI 4.1."""
    if description().startswith("Open MPI v4"):
        monkeypatch.setenv("OMPI_MCA_osc", "ucx,sm")


def results_of(program, hosts, ranks_per_host, folder, *words):
    (folder / "program.py").write_text(START + program)
    with emulated.up(hosts, None, 1500) as up:
        command = emulated.command(up, ranks_per_host, (str(folder / "program.py"), str(folder), *words))
        assert emulated.run(up, command, LIMIT) == 0
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(hosts * ranks_per_host)]


@pytest.mark.parametrize(("hosts", "ranks_per_host"), [(2, 1), (3, 1), (2, 2)])
def test_the_others_go_on_while_the_first_or_the_last_rank_stands_still(hosts, ranks_per_host, tmp_path):
    first, *_, last = results_of(STANDING_STILL, hosts, ranks_per_host, tmp_path)
    assert first == {f"{name} {hosts * ranks_per_host - 1}": 20 for name in ("adpsgd", "server")}
    assert last == {f"{name} 0": 20 for name in ("adpsgd", "server")}


@pytest.mark.parametrize(("hosts", "ranks_per_host"), [(3, 1), (2, 2)])
def test_hosts_compute_what_virtual_ranks_do(hosts, ranks_per_host, tmp_path):
    likes = {"server(staleness=0)": "sync"} | {name: name for name in ("gossip", "dpsgd", "sgp", "relaysum")}
    for found in results_of(AS_ON_VIRTUAL_RANKS, hosts, ranks_per_host, tmp_path, json.dumps(likes)):
        assert found.keys() == {*likes, "get"}
        assert max(found.values()) < 1e-5, found
