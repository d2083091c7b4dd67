"""Training on the emulated device, on real ranks."""

import json
import time
from functools import partial

import numpy as np
import pytest
from published import OneBatch, batch_for, write_model
from skipping import compute_all, skip
from suite_device import *  # noqa: F403
from suite_device import SMALL, STEPS, device_trainer

from mpitrain import Trainer, fit, nn, virtual
from mpitrain.data import Batch, Features
from mpitrain.device import find
from mpitrain.engines.devices.streams import DeviceWork
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.models import CLASSES, NEXT_TOKEN, pretrained
from mpitrain.nn import packing
from mpitrain.optim import SGD
from mpitrain.parallel import ShardedParameters
from mpitrain.parallel.mesh import Mesh

pytestmark = pytest.mark.mpi


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_training_waits_for_what_it_uses(world, precision, monkeypatch):
    """A device may do what it was given as late as the wait for it: then sums are as wrong as can be before."""
    options = {"model": "mlp", "precision": precision, "bucket_bytes": 512, **SMALL["mlp"]}
    with device_trainer(world, **options) as at_once:
        losses = [at_once.step().loss for _ in range(STEPS)]
        values = at_once.values.get()
    monkeypatch.setattr(DeviceWork, "wait_and_move", DeviceWork.begin)
    monkeypatch.setattr(DeviceWork, "begin", lambda work: None)
    with device_trainer(world, **options) as late:
        assert [late.step().loss for _ in range(STEPS)] == losses
        np.testing.assert_array_equal(late.values.get(), values)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("side", "options"),
    [
        ("data", {"strategy": ShardedParameters, "recompute": True}),
        ("pipeline", {"microbatches": 3, "pipeline": "zero_bubble"}),
    ],
)
@pytest.mark.parametrize(
    ("name", "architecture"), [("qwen3", "Qwen3ForCausalLM"), ("bert", "BertForSequenceClassification")]
)
def test_packed_samples_give_the_results_of_padded_ones_on_the_cpu(
    world, name, architecture, side, options, tmp_path, monkeypatch
):
    make = partial(pretrained, write_model(tmp_path / f"model{world.rank}", name), dropout=0.2)
    stages = world.size if side == "pipeline" and world.size <= 3 else 1

    def results(ranks, **more):
        mesh, samples = Mesh(ranks, data=world.size // stages, pipeline=stages), OneBatch(batch_for(architecture))
        with Trainer(ranks, make(), NEXT_TOKEN, samples, SGD, lr=0.1, global_batch=6, epochs=2, mesh=mesh, **more) as t:
            return {"losses": [t.step().loss, t.step().loss, t.evaluate().loss]} | dict(t.weights())

    compute_all(monkeypatch)
    expected, gathers, gather = results(world), [], packing.gather
    skip(monkeypatch)
    monkeypatch.setattr(packing, "gather", lambda *arguments: gathers.append(None) or gather(*arguments))
    with reach_devices(world, device := find("emulated")) as reaching:
        found = results(reaching, device=device, **options)
    assert world.allreduce(np.array([len(gathers)]))[0]
    for key, numbers in found.items():
        np.testing.assert_allclose(numbers, expected[key], rtol=1e-3, atol=1e-4, err_msg=key)


@pytest.mark.thorough
def test_checked_calls_of_two_worlds_reach_nccl_in_the_order_of_the_program(world, monkeypatch):
    """The comparison of the second call ends first, since its world lacks the ranks that are late."""
    device, begun, begin = find("emulated"), [], DeviceWork.begin
    with reach_devices(world, device, "nccl") as every, every.split(world.rank // 2) as pair:
        plans = [one.plan("allreduce", device.xp.zeros(count, np.float32)) for one, count in ((every, 3), (pair, 5))]
        monkeypatch.setattr(DeviceWork, "begin", lambda work: begun.append(work.result.size) or begin(work))
        time.sleep(0.5 * (world.rank > 1))
        for work in [plan.start() for plan in plans]:
            work.wait()
    assert begun == [3, 5] or pair.size == 1


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["server", "adpsgd"])
def test_asynchronous_strategies_learn_on_a_device(world, strategy):
    """Their result depends on the timing. On the CPU the same steps reach about 75 %, and guessing 10 %."""
    options = {"model": "mlp", "hidden": (16,), "batch": 32, "steps": 40, "lr": 0.05, "warmup_steps": 0}
    with device_trainer(world, strategy=strategy, **options) as trainer:
        while trainer.done < 40:
            trainer.step()
        assert trainer.evaluate().metrics["accuracy"] > 0.55


def fitted_on(world, folder, ids, **options):
    """Return the weights, and the losses and norms, of a model with a batch norm and several buckets."""
    model = nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 8), nn.BatchNorm(8), nn.Dropout(0.2), nn.Linear(8, 3))
    ours = type("Ours", (OneBatch,), {"__module__": "mpitrain.data", "predictions": 1})  # a program's would wait
    samples = ours(Batch(ids, np.arange(len(ids)) % 3))
    options |= {"lr": 0.01, "global_batch": 10, "epochs": 2, "bucket_bytes": 64, "device": "emulated"}
    with Trainer(world, model, CLASSES, samples, "adamw", **options) as trainer:
        fit(trainer, folder, progress="none")
        lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines() if world.rank == 0 else ())
        numbers = [(line["loss"], line["gradient_norm"]) for line in lines if "gradient_norm" in line]
        return np.concatenate([weight.ravel() for _, weight in trainer.weights()]).tobytes(), numbers


@pytest.mark.thorough(except_for=["staged-options0"])
@pytest.mark.parametrize(
    "options",
    [
        {"clip": 0.5},
        {"precision": "fp16", "microbatches": 2},
        {"strategy": "gossip"},
        {"strategy": "gossip", "precision": "fp16", "clip": 0.5},
        {"shard": "optimiser"},
    ],
)
@pytest.mark.parametrize("transport", ["staged", "nccl"])
def test_graphs_in_parts_and_steps_ahead_have_the_bits_of_plain_steps(world, folder, transport, options):
    """The last step of an epoch leaves a rank without samples."""
    with reach_devices(world, find("emulated"), transport) as reaching:
        given = np.arange(61) % 9
        found, expected = (fitted_on(reaching, folder / f"{g}", given, graphs=g, **options) for g in (None, False))
    assert found == expected


class Normalising(nn.Module):
    static = True

    def __init__(self):
        self.first, self.norm, self.last = nn.Linear(2, 4), nn.BatchNorm(4), nn.Linear(4, 2)

    def __call__(self, x):
        return self.last(np.tanh(self.norm(self.first(x))))


def module_weights(world, graphs):
    """Return the weights after steps in which ranks have unequal microbatches, and so record at different times."""
    x = np.random.default_rng(0).normal(size=(73, 2)).astype(np.float32)
    samples = Features("points", 2, x, (x[:, 0] > 0).astype(int), x[:4], np.arange(4) % 2)
    options = {"lr": 0.1, "global_batch": 21, "microbatches": 4, "epochs": 3, "device": "emulated", "graphs": graphs}
    with Trainer(world, Normalising(), CLASSES, samples, **options) as trainer:
        for _ in range(9):
            trainer.step()
        return np.concatenate([weight.ravel() for _, weight in trainer.weights()]).tobytes()


def test_a_module_with_a_batch_norm_over_several_ranks_runs_in_graphs(world):
    assert module_weights(world, True) == module_weights(world, False)
    if world.rank == 0:
        found, expected = (virtual.run(partial(module_weights, graphs=g), 2).results for g in (True, False))
        assert found == expected


def test_a_message_may_end_within_an_element_of_the_buffer(world):
    device = find("emulated")
    with reach_devices(world, device, "staged") as reaching:
        sending = reaching.start_send(device.xp.asarray(np.arange(6, dtype=np.uint8)), (world.rank + 1) % world.size)
        found = reaching.recv(device.xp.zeros(2, np.int32), (world.rank - 1) % world.size)
        sending.wait()
    assert found.get().tobytes() == bytes([0, 1, 2, 3, 4, 5, 0, 0])
