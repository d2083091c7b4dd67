"""The path of a device through the trainer, on the emulated one: what the CPU computes, to float32 rounding."""

from contextlib import contextmanager

import numpy as np
import pytest
from mpi4py import MPI
from sequences import WIDTH, WORDS, Sequences
from states_in_memory import load_state

from mpitrain import Trainer
from mpitrain.data import load
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.models.recipe import SIZES, Size
from mpitrain.nn import Attention, Dropout, Embedding, Linear, Sequential
from mpitrain.nn.initialise import normal
from mpitrain.parallel.pipeline_schedules import SCHEDULES
from mpitrain.parallel.strategies.catalogue import COMPRESSORS
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.loop.summary import replicas_alike
from mpitrain.training.trainer.state import state_of

STEPS = 3
SMALL = {
    "mlp": {"hidden": (32,), "global_batch": 61},
    "cnn": {"channels": (2, 3), "hidden": (8,), "global_batch": 9},
    "gpt": {"sequence": 8, "global_batch": 9},
    "wav": {"channels": (4, 5), "global_batch": 9},
    "dlrm": {"hidden": (8,), "global_batch": 61},
}


@pytest.fixture(scope="module", autouse=True)
def a_small_gpt():
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(SIZES, "nano", Size(layers=2, width=16, heads=2, sequence=8))
        yield


@contextmanager
def device_trainer(world, transport="auto", **options):
    """A trainer on the emulated device."""
    config, device = Config(**options, device="emulated").completed(), find("emulated")
    with reach_devices(world, device, transport) as reaching:
        trainer = build(reaching, config, loaded(config), device)
        yield trainer
        trainer.close()


def loaded(config):
    return load(config.recipe.data, sequence=config.recipe.gpt_size.sequence)


@pytest.mark.thorough
@pytest.mark.parametrize("model", SMALL)
def test_a_device_trains_as_the_cpu_does(world, model):
    config = Config(model=model, **SMALL[model]).completed()
    on_cpu = build(SoloWorld(), config, loaded(config))
    with device_trainer(world, model=model, **SMALL[model]) as trainer:
        for _ in range(STEPS):
            np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=2e-4)
        assert replicas_alike(trainer)


@pytest.mark.parametrize("side", ["tensor", "pipeline", "sequence", "expert"])
def test_devices_share_a_network(world, side):
    """What their layers give goes from device to device."""
    if world.size % 2:
        pytest.skip("an odd number of ranks")
    options = SMALL["gpt"] | {"model": "gpt", "microbatches": 2}
    if side in ("sequence", "expert"):
        options |= {"experts": 3, "dropout": 0.1, "sequence": 7}
    config = Config(**options).completed()
    on_cpu = build(SoloWorld(), config, loaded(config))
    with device_trainer(world, mesh=f"{side}=2", **options) as trainer:
        for _ in range(STEPS):
            np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=2e-4)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        {"shard": "optimiser", "clip": 0.1}, {"shard": "gradients", "clip": 0.1, "bucket_bytes": 64},
        {"shard": "parameters", "clip": 0.1, "optimiser": "lamb"}, {"strategy": "diloco(every=2)"},
        {"strategy": "sgp"}, {"strategy": "median"}, {"compress": "topk"}, {"compress": "powersgd"},
        {"strategy": "dpsgd", "compress": "topk"}, {"model": "wav", "average": 0.9},
    ],
    ids=str,
)  # fmt: skip
def test_padding_changes_no_weight_and_is_not_saved(world, options):
    """The device's state is continued by the CPU, which has no padding, and the other way round."""
    options = {"global_batch": 9} | (SMALL["wav"] if "model" in options else {"hidden": (3, 5)}) | options
    config = Config(**options).completed()
    on_cpu = build(world, config, loaded(config))
    with device_trainer(world, **options) as trainer:
        assert trainer.partition.layout.count > trainer.layout.count == on_cpu.layout.count
        for _ in range(2):
            for _ in range(2):
                np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=2e-4)
            states = [MPI.COMM_WORLD.allgather(state_of(one)) for one in (trainer, on_cpu)]
            assert load_state(on_cpu, *states[0]) == load_state(trainer, *states[1]) == []
        for (_, found), (name, expected) in zip(trainer.weights(), on_cpu.weights(), strict=True):
            np.testing.assert_allclose(found, expected, atol=1e-4, err_msg=name)
    on_cpu.close()


@pytest.mark.parametrize("transport", ["nccl", "cuda_aware", "staged"])
def test_messages_of_arrays_with_gaps(world, transport):
    device, numbers = find("emulated"), np.arange(12.0).reshape(3, 4)
    with reach_devices(world, device, transport) as reaching:
        room = device.xp.zeros((4, 3))
        sending = reaching.start_send(device.array(numbers)[:, :2], (world.rank + 1) % world.size)
        reaching.recv(room.T[:, :2], (world.rank - 1) % world.size)
        sending.wait()
    assert room.get().T.tolist() == (numbers * [1, 1, 0, 0]).tolist()


@pytest.mark.kernels
@pytest.mark.parametrize("compress", COMPRESSORS)
def test_compressed_gradients_keep_replicas_identical(world, compress):
    with device_trainer(world, compress=compress, hidden=(3, 5), global_batch=64, lr=0.01) as trainer:
        before = trainer.values.get()
        for _ in range(STEPS):
            trainer.step()
        assert replicas_alike(trainer) and (trainer.values.get() != before).any()


@pytest.mark.thorough
@pytest.mark.parametrize("transport", ["nccl", "staged"])
@pytest.mark.parametrize("pipeline", SCHEDULES)
def test_pipelines_take_the_transport(world, pipeline, transport, monkeypatch):
    """The stand-in for NCCL blocks in every send until it is received, so a wrong order would hang."""
    if not 1 < world.size < 6:
        pytest.skip("no pipeline, or a long one")
    monkeypatch.setitem(SIZES, "nano", Size(layers=2 * world.size, width=8, heads=2, sequence=4))
    options = {"model": "gpt", "sequence": 4, "global_batch": world.size, "microbatches": world.size}
    config = Config(**options).completed()
    on_cpu = build(SoloWorld(), config, loaded(config))
    with device_trainer(world, transport, mesh=f"pipeline={world.size}", pipeline=pipeline, **options) as trainer:
        for _ in range(2):
            np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=2e-4)


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_half_precisions_come_close(world, precision):
    options = {"hidden": (32,), "global_batch": 61}
    on_cpu = build(SoloWorld(), Config(**options).completed(), load("fashion"))
    with device_trainer(world, precision=precision, **options) as trainer:
        for _ in range(STEPS):
            np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=0.02)
        assert replicas_alike(trainer)


@pytest.mark.kernels
@pytest.mark.parametrize("model", ["mlp", "gpt", "dlrm"])
def test_a_graph_is_the_pass_that_it_records(world, model):
    """Three batches of an epoch: run, recorded, launched again; then its last, smaller one."""
    options = SMALL[model] | {"global_batch": 9}
    with (
        device_trainer(world, model=model, **options) as plain,
        device_trainer(world, model=model, graphs=True, **options) as graphed,
    ):
        for _ in range(4):
            assert graphed.step().loss == plain.step().loss
        np.testing.assert_array_equal(graphed.values.get(), plain.values.get())


@pytest.mark.thorough
def test_ring_attention_with_rotary_positions_and_masks(world):
    def trainer(world, **options):
        attend = Attention(WIDTH, 2, causal=True, rotary=100.0, key_heads=1)
        model = Sequential(Embedding(WORDS, WIDTH, normal(1)), attend, Dropout(0.2), Linear(WIDTH, WORDS))
        return Trainer(world, model, CLASSES, Sequences(padded=True), lr=0.1, global_batch=5, **options)

    on_cpu, device = trainer(SoloWorld()), find("emulated")
    with reach_devices(world, device) as reaching, trainer(reaching, device=device, mesh=f"cp={world.size}") as ring:
        for _ in range(STEPS):
            np.testing.assert_allclose(ring.step().loss, on_cpu.step().loss, rtol=2e-4)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        {"optimiser": "muon", "bucket_bytes": 64},
        {"strategy": "diloco(every=2)", "shard": "gradients"},
        {"strategy": "sgp", "shard": "optimiser", "graphs": True},
        {"strategy": "median", "optimiser": "lamb"},
        {"compress": "sign"},
        {"compress": "qsgd", "precision": "bf16"},
        {"compress": "fp16", "precision": "fp16"},
    ],
    ids=str,
)
def test_groups_of_devices_do_what_those_of_cpus_do(world, options):
    if world.size == 1:
        pytest.skip("no group")
    options = options | {"mesh": f"shard={world.size if world.size % 2 else 2}", "hidden": (7, 5), "global_batch": 13}
    config, rtol = Config(**options | {"graphs": False}).completed(), 0.02 if "compress" in options else 2e-4
    with build(world, config, loaded(config)) as on_cpu, device_trainer(world, **options) as trainer:
        for _ in range(4):
            np.testing.assert_allclose(trainer.step().loss, on_cpu.step().loss, rtol=rtol)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["sync", "diloco(every=2)"])
def test_a_group_of_devices_resumes_with_another_size(world, strategy):
    options = {"strategy": strategy, "hidden": (7, 5), "global_batch": 13}
    with device_trainer(world, mesh=f"shard={world.size}", **options) as first:
        for _ in range(2):
            first.step()
        states, expected = MPI.COMM_WORLD.allgather(state_of(first)), [first.step().loss for _ in range(3)]
    with device_trainer(SoloWorld(), mesh="shard=1", **options) as second:
        assert load_state(second, *states) == []
        np.testing.assert_allclose([second.step().loss for _ in range(3)], expected, rtol=2e-4)
