"""Forecasts beside what trainers do: the time and the bytes of virtual ranks, and the memory that NumPy hands out."""

import gc
import json
import tracemalloc
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT
from planner import MEMORY, VIRTUAL, drawn, planned, second_step
from suites import FULL

from mpitrain import virtual
from mpitrain.base import memory
from mpitrain.cli.mesh import planner_for
from mpitrain.data import load
from mpitrain.engines.solo import SoloWorld
from mpitrain.interconnect import Network, read
from mpitrain.models import NEXT_TOKEN, Pretrained
from mpitrain.models.gpt import gpt
from mpitrain.models.published.source import Published
from mpitrain.models.recipe import Size
from mpitrain.nn.cost import counting
from mpitrain.nn.layer import Call
from mpitrain.nn.layout import Layout
from mpitrain.nn.selection import frozen_parameters
from mpitrain.nn.stored_weights import start_from
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel import SHARDED
from mpitrain.parallel.planning.job import Arrangement, Job
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner
from mpitrain.parallel.survey import survey
from mpitrain.training.command.config import Config
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.auto_mesh import applied

LLAMA = {
    "model_type": "llama", "hidden_size": 64, "intermediate_size": 160, "num_hidden_layers": 4, "vocab_size": 256,
    "num_attention_heads": 8, "num_key_value_heads": 2,
}  # fmt: skip
WINDOWED = LLAMA | {"model_type": "mistral", "head_dim": 24, "sliding_window": 5}
GATED = LLAMA | {
    "model_type": "qwen3_moe", "head_dim": 16, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 96,
}  # fmt: skip
BUCKET = 1 << 16
SHARDED_ON_NODES = "--mesh data=12 --shard parameters --microbatches 2"
BENCHMARK = str(Path(__file__).parents[3] / "benchmarks" / "planner.py")


def published(folder, config, **options):
    (folder / "config.json").write_text(json.dumps(config))
    return Pretrained(Published(folder), **options)


def in_halves(folder):
    """Return a deep decoder with adapters, whose other weights are stored in float16."""
    network = published(folder, LLAMA | {"num_hidden_layers": 9}, lora=2)
    shapes = Layout.of(network).shapes
    start_from(network, {name: np.zeros(shape, np.float16) for name, shape in shapes.items() if "lora" not in name})
    return network


@pytest.fixture
def networks(tmp_path):
    """Functions that build small transformers, by name."""
    size = Size(layers=4, width=64, heads=4, sequence=64)
    return {
        "gpt": partial(gpt, size),
        "experts": partial(gpt, size, experts=4),
        "llama": partial(published, tmp_path, LLAMA),
        "lora": partial(published, tmp_path, LLAMA, lora=4),
        "windowed": partial(published, tmp_path, WINDOWED),
        "gated": partial(published, tmp_path, GATED),
        "large": partial(published, tmp_path, LLAMA | {"model_type": "gemma2", "head_dim": 16, "vocab_size": 20000}),
        "qwen3": partial(published, tmp_path, LLAMA | {"model_type": "qwen3", "head_dim": 24}),
        "halves": partial(in_halves, tmp_path),
        "olmo2": partial(published, tmp_path, LLAMA | {"model_type": "olmo2", "num_key_value_heads": 4}),
    }


def job_of(network, samples, batch, precision="fp32"):
    return Job(
        network=network,
        inputs=samples.test_batch(slice(0, 1))[0],
        global_batch=batch,
        dtype=PRECISIONS[precision].dtype,
        frozen=frozen_parameters(network, ()),
        bucket_bytes=BUCKET,
    )


def forecast_of(network, samples, arrangement, machine, batch, precision="fp32"):
    return Planner(job_of(network, samples, batch, precision), machine).forecast(arrangement)


def trainer_of(world, network, samples, arrangement, batch, precision="fp32"):
    sides, shard, microbatches, recompute, pipeline = arrangement
    return Trainer(
        world, network, NEXT_TOKEN, samples, OPTIMISERS["adamw"], partial(SHARDED[shard], bucket_bytes=BUCKET),
        lr=1e-3, global_batch=batch, mesh=str(sides), microbatches=microbatches, recompute=recompute,
        pipeline=pipeline, precision=precision,
    )  # fmt: skip


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("name", "network", "options"),
    [
        ("gpt", "flat", "--mesh data=3 --microbatches 1"),
        ("gpt", "ethernet", "--mesh data=8 --shard optimiser --microbatches 1"),
        ("gpt", "cluster", "--mesh data=4 --shard gradients --microbatches 3"),
        ("gpt", "fat_tree", "--mesh data=4 --shard parameters --microbatches 3 --recompute"),
        ("gpt", "cluster", "--mesh data=3,shard=8 --shard parameters --microbatches 1"),
        ("gpt", "ethernet", "--mesh data=2,shard=2 --shard gradients --microbatches 3"),
        ("gpt", "cluster", "--mesh data=2,pipeline=2,shard=2 --shard optimiser --microbatches 3"),
        ("gpt", "fat_tree", "--mesh data=1,tensor=4 --microbatches 2"),
        ("gpt", "ethernet", "--mesh data=2,pipeline=3 --microbatches 4"),
        ("gpt", "cluster", "--mesh data=1,pipeline=2 --microbatches 12 --pipeline interleaved"),
        ("gpt", "flat", "--mesh data=1,pipeline=4 --microbatches 6 --pipeline zero_bubble --recompute"),
        ("gpt", "torus", "--mesh data=1,sequence=4 --microbatches 1"),
        ("experts", "cluster", "--mesh data=2,expert=2 --microbatches 1"),
        ("llama", "ethernet", "--mesh data=1,pipeline=2,sequence=2,tensor=2 --microbatches 2 --pipeline gpipe"),
        ("lora", "cluster", "--mesh data=2,tensor=2 --shard optimiser --microbatches 1"),
        pytest.param("windowed", "cluster", "--mesh data=1,sequence=2 --microbatches 1", marks=pytest.mark.thorough),
        pytest.param("gated", "cluster", "--mesh data=1,expert=2 --microbatches 1", marks=pytest.mark.thorough),
        pytest.param("olmo2", "ethernet", "--mesh data=1,tensor=3 --microbatches 1", marks=pytest.mark.thorough),
        pytest.param("halves", "cluster", SHARDED_ON_NODES, marks=pytest.mark.thorough),
    ],
)
def test_time_and_bytes_are_those_of_virtual_ranks(networks, name, network, options):
    arrangement, samples = Arrangement.of(options), load("topics", sequence=32)

    def program(world):
        trainer = trainer_of(world, networks[name](), samples, arrangement, 24)
        return [(trainer.step().ended, world._rank.nbytes) for _ in range(2)]

    found = np.array(virtual.run(program, arrangement.sides.size(), read(network)).results)
    timing = forecast_of(networks[name](), samples, arrangement, Machine(read(network)), 24).timing
    assert timing.seconds == pytest.approx(np.diff(found[..., 0].max(axis=0))[0], rel=0.15 if name == "halves" else 0.1)
    assert timing.sent == pytest.approx(np.diff(found[..., 1]).max(), rel=0.1)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(("options", "ranks"), [(options, ranks) for options, ranks, _ in VIRTUAL])
def test_arrangements_at_random_take_the_time_of_virtual_ranks(options, ranks):
    config, samples, planner = planned(Machine(read("cluster")), **options)
    for arrangement in drawn(planner, ranks, 6 if FULL else 2, "test"):
        program = partial(second_step, config=applied(config, arrangement), samples=samples)
        seconds = virtual.run(program, ranks, read("cluster")).results[0]
        assert planner.forecast(arrangement).timing.seconds == pytest.approx(seconds, rel=0.1), arrangement.options


def test_the_idle_share_of_a_pipeline_is_the_papers():
    """(p - 1) / (m + p - 1) for equal stages on a free network: Huang et al., GPipe, section 2.3."""
    network, samples = gpt(Size(layers=16, width=512, heads=4, sequence=32)), load("topics", sequence=32)
    arrangement = Arrangement.of("--mesh data=1,pipeline=4 --microbatches 9 --pipeline gpipe")
    free = Machine(Network.flat(0, 0, 0))
    assert forecast_of(network, samples, arrangement, free, 90).timing.idle == pytest.approx(3 / 12, abs=0.01)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("name", "precision", "options"),
    [
        ("gpt", "fp32", "--mesh data=1 --microbatches 1"),
        ("gpt", "fp32", "--mesh data=1 --microbatches 4"),
        ("gpt", "fp32", "--mesh data=1 --microbatches 1 --recompute"),
        ("gpt", "bf16", "--mesh data=1 --microbatches 2"),
        ("experts", "fp32", "--mesh data=1 --microbatches 1"),
        ("lora", "fp32", "--mesh data=1 --microbatches 1"),
        ("llama", "fp32", "--mesh data=1 --microbatches 1 --recompute"),
        ("llama", "fp32", "--mesh data=1,sequence=2 --shard parameters --microbatches 1"),
        pytest.param("gated", "fp32", "--mesh data=1 --microbatches 1", marks=pytest.mark.thorough),
        pytest.param("olmo2", "fp32", "--mesh data=1 --microbatches 1", marks=pytest.mark.thorough),
        *(
            pytest.param(name, "fp32", "--mesh data=1,tensor=2 --microbatches 1", marks=pytest.mark.thorough)
            for name in ("lora", "olmo2", "gated", "qwen3", "large")
        ),
    ],
)
def test_memory_is_what_a_trainer_takes(networks, monkeypatch, name, precision, options):
    """Without the pool, tracemalloc hears of every array. These ranks are alike, and reach their peaks together."""
    arrangement, samples = Arrangement.of(options), load("topics", sequence=64)
    monkeypatch.setattr(memory, "SMALLEST", 1 << 60)

    def program(world):
        trainer_of(world, networks[name](), samples, arrangement, 24, precision).step()

    ranks = arrangement.sides.size()
    tracemalloc.start()
    try:
        for _ in range(2):  # the first time, modules are imported and schedules are proved
            gc.collect()
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            program(SoloWorld()) if ranks == 1 else virtual.run(program, ranks)
        peak = (tracemalloc.get_traced_memory()[1] - before) / ranks
    finally:
        tracemalloc.stop()
    found = forecast_of(networks[name](), samples, arrangement, Machine(read("flat")), 24, precision)
    assert found.memory.total == pytest.approx(
        peak, rel=0.2 if name == "large" else 0.15
    )  # virtual messages are copies


@pytest.mark.jobs
@pytest.mark.parametrize("case", [2, 6, 14], ids=lambda case: MEMORY[case][1])
def test_memory_is_what_real_ranks_take(launch, tmp_path, case):
    ranks = Arrangement.of(MEMORY[case][1]).sides.size()
    process = launch(ranks, BENCHMARK, "case", str(case), "--out", "case.json", MPITRAIN_CHECK="0")
    assert process.communicate(timeout=LIMIT)[1] == ""
    forecast, measured = json.loads((tmp_path / "case.json").read_text())
    assert forecast == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize(
    ("config", "classes", "inputs"),
    [
        (LLAMA, None, np.zeros((2, 24), int)),
        (LLAMA | {"model_type": "qwen3", "head_dim": 24}, None, np.zeros((2, 24), int)),
        ({"model_type": "gpt2", "n_layer": 1, "n_embd": 48, "vocab_size": 99}, None, np.zeros((2, 24), int)),
        ({"model_type": "bert", "num_hidden_layers": 2, "hidden_size": 48}, 3, np.zeros((2, 24), int)),
        ({"model_type": "resnet", "depths": [1, 1], "hidden_sizes": [32, 64]}, 3, np.zeros((2, 64, 64, 3), "f4")),
    ],
    ids=lambda value: value["model_type"] if isinstance(value, dict) else "",
)
def test_no_samples_show_what_real_ones_keep(tmp_path, config, classes, inputs):
    network = published(tmp_path, config, classes=classes)
    surveyed = sum(layer.kept for layer in survey(network, inputs, 4))
    layout = Layout.of(network)
    layout.bind(network, vector := np.zeros(layout.count, np.float32), vector)
    with counting(network, vector) as forwards:
        network.forward(inputs, Call(True))
    assert surveyed == pytest.approx((forwards[0].total + forwards[0].inputs) / 2, rel=0.01)


def test_frozen_weights_count_in_their_stored_type(networks):
    def parameters(dtype):
        network = networks["lora"]()
        start_from(network, {"embed.weight": np.zeros((256, 64), dtype)})
        alone = Arrangement.of("--mesh data=1 --microbatches 1")
        return forecast_of(network, load("topics", sequence=32), alone, Machine(read("flat")), 4).memory.parameters

    assert parameters(np.float32) - parameters(np.float16) == 2 * 256 * 64


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--mesh data=6", marks=pytest.mark.thorough),
        "--mesh data=6 --shard parameters",
        pytest.param("--mesh data=3,tensor=2 --shard parameters", marks=pytest.mark.thorough),
    ],
)
def test_frozen_weights_count_as_the_nodes_hold_them(networks, options):
    arrangement, samples = Arrangement.of(f"{options} --microbatches 3"), load("topics", sequence=8)
    nodes = Network.nodes(2, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10)

    def program(world):
        _, piece = next(trainer_of(world, networks["halves"](), samples, arrangement, 24).replica.frozen.pieces())
        return piece.array.base.nbytes  # all of the node's

    planner = Planner(job_of(networks["halves"](), samples, 24), Machine(nodes))
    forecast = max(planner._gauge._frozen(arrangement.sides, 1, arrangement.shard == "parameters"))
    assert 2 * forecast == pytest.approx(max(virtual.run(program, 6, nodes).results), rel=0.01)


def test_a_published_model_counts_in_the_type_that_its_settings_name(tmp_path):
    def parameters(dtype, **options):
        network = published(tmp_path, LLAMA | {"torch_dtype": dtype}, lora=4)
        config = Config(model=str(tmp_path), mesh="auto", data="letters.txt", **options).completed()
        planner = planner_for(config, network, np.zeros((1, 8), int), 4, Machine.real(4, on_host=True))
        return planner.forecast(Arrangement.of("--mesh data=4 --microbatches 1")).memory.parameters

    matrices = 2 * 256 * 64 + 4 * 64 * (96 + 64 + 3 * 160)
    assert parameters("float32") - parameters("bfloat16") == (4 - 2 / 4) * matrices + 3 / 4 * 4 * 9 * 64
    assert parameters("bfloat16", from_scratch=True) == parameters("float32")


@pytest.mark.gate
@pytest.mark.thorough
def test_the_table_of_zero(tmp_path):
    """Rajbhandari et al. 2020, figure 1: 7.5 billion parameters on 64 ranks, Adam in mixed precision.

    Beyond the paper's count, a rank keeps its shard in 16 bits, too, and sums its shard of the gradients in 32: each
    is 2 bytes for each parameter of the shard. The paper also leaves out the buffer of the layers at work.
    """
    sizes = {"hidden_size": 2560, "intermediate_size": 6912, "num_hidden_layers": 92, "vocab_size": 40000}
    network = published(tmp_path, {"model_type": "llama"} | sizes)
    assert Layout.of(network).size == pytest.approx(7.5e9, rel=1e-3)
    job = Job(network=network, inputs=np.zeros((1, 8), int), global_batch=64, dtype=PRECISIONS["fp16"].dtype)
    planner, shard = Planner(job, Machine(read("cluster"))), 2 * 7.5 / 64
    buffer = 2 * (40000 * 2560 + 4 * 2560**2 + 3 * 2560 * 6912) / 1e9  # a table and the block beside it
    table = {
        "": 120,
        " --shard optimiser": 31.4 + shard,
        " --shard gradients": 16.6 + 2 * shard + buffer,
        " --shard parameters": 1.9 + shard + 2 * buffer,
    }
    for option, gigabytes in table.items():
        found = planner.forecast(Arrangement.of(f"--mesh data=64{option} --microbatches 1")).memory
        assert (found.total - found.activations) / 1e9 == pytest.approx(gigabytes, abs=0.05), option
