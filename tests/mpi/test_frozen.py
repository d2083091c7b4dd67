"""Real ranks of a node share one copy of frozen weights in a half type, on the CPU and beside an emulated device."""

import errno
import gc
from contextlib import nullcontext
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI

from mpitrain import Trainer
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.agreement import texts
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential
from mpitrain.nn.layout import Layout
from mpitrain.parallel import ShardedParameters, frozen

pytestmark = pytest.mark.mpi

X = np.random.default_rng(0).standard_normal((30, 67)).astype(np.float32)
SAMPLES = Features("signs", 2, X[10:], (X[10:, 0] > 0) * 1, X[:10], (X[:10, 0] > 0) * 1)


def trainer(world, dtype=ml_dtypes.bfloat16, **options):
    model = Sequential(a=Linear(67, 35, activation="tanh"), b=Linear(35, 301), c=Linear(301, 2))
    generator, shapes = np.random.default_rng(1), Layout.of(model).shapes
    initial = {name: (generator.integers(-16, 17, shape) / 128).astype(dtype) for name, shape in shapes.items()}
    return Trainer(world, model, CLASSES, SAMPLES, lr=0.1, global_batch=10, freeze="!a", initial=initial, **options)


def mapped_file(array):
    """Return the inode of the file in which an array lies; "0" for private memory."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= array.ctypes.data < stop:
            return line.split()[4]


def check(training):
    """Compare two steps with one rank's in float32, and return the file in which the frozen weights lie."""
    alone = trainer(SoloWorld(), np.float32)
    for _ in range(2):
        assert training.step().loss == pytest.approx(alone.step().loss, rel=1e-5)
    return mapped_file(dict(training.replica.frozen.pieces())["b.weight"].array)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["cpu", "emulated"])
def test_all_ranks_of_a_node_map_one_file(world, name):
    device = find(name)
    with (
        nullcontext(world) if device.on_host else reach_devices(world, device) as reaching,
        trainer(reaching, device=device) as training,
    ):
        own = check(training)
    assert (own != "0") == (world.node_size > 1)
    assert {text for text in texts(world, f"{world.node} {own}") if text.split()[0] == str(world.node)} == {
        f"{world.node} {own}"
    }


def test_they_outlive_the_rank_that_made_them(world):
    with trainer(world) as training:
        weight = dict(training.replica.frozen.pieces())["b.weight"].array
        expected = weight.copy()
    if world.node_rank == 0:
        training = weight = expected = None
        gc.collect()
        world.empty(1 << 16)[...] = 7
    world.barrier()
    assert np.array_equal(weight, expected)


def test_without_shared_memory_each_rank_has_its_own(world, monkeypatch, caplog):
    def full(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.posix_fallocate", full)
    monkeypatch.setattr(arena, "backing_folder", lambda: "/dev/shm")
    with trainer(world) as training:
        assert check(training) == "0"
    said = "cannot share the frozen weights, so each holds its own: No space left" in caplog.text
    assert said == (world.node_rank == 0 and world.node_size > 1)


@pytest.mark.thorough
@pytest.mark.parametrize(("on_a_node", "can_share"), [(1, True), (2, True), (2, False)])
def test_nodes_divide_them_with_sharded_parameters(monkeypatch, on_a_node, can_share):
    """If the ranks of a node cannot share memory, each rank stands for a node."""

    def deep(world):
        layers = {f"fc{number}": Linear(67, 67, activation="tanh") for number in range(7)}
        model = Sequential(first=Linear(67, 67), **layers, head=Linear(67, 2))
        generator, shapes = np.random.default_rng(1), Layout.of(model).shapes
        initial = {
            name: (generator.integers(-32, 33, shape) / 128).astype("bfloat16") for name, shape in shapes.items()
        }
        options = {"lr": 0.1, "global_batch": 10, "freeze": "fc*", "initial": initial}
        with Trainer(world, model, CLASSES, SAMPLES, strategy=ShardedParameters, **options) as training:
            losses = [training.step().loss, training.step().loss, training.evaluate().loss]
        assert np.array_equal(dict(training.weights())["fc3.weight"], initial["fc3.weight"])
        return losses, dict(training.replica.frozen.pieces())["fc3.weight"].array

    def refusing(node, nbytes):
        raise OSError("not allowed")

    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(on_a_node))
    if not can_share:
        monkeypatch.setattr(frozen, "node_memory", refusing)
    with MPIWorld(MPI.COMM_WORLD) as world:
        losses, held = deep(world)
        nodes = -(-world.size // on_a_node)
        assert held.size == pytest.approx(67 * 67 / (nodes if can_share or nodes == 1 else world.size), abs=1)
        assert (mapped_file(held) != "0") == (can_share and world.node_size > 1)
        monkeypatch.setattr(frozen, "division_of", lambda *given: None)
        assert losses == deep(world)[0]
