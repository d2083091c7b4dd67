"""Hybrid sharding between two hosts, beside sharding over all ranks and PyTorch's HSDP.

docs/reference/rules-and-costs-of-meshes.md has the results.

    python benchmarks/hosts/hosts.py --ranks-per-host 2 --rate 1gbit --seconds 900 -- $PWD/benchmarks/hybrid.py

All take their steps in turns, in one job. Bytes are those that the hosts' interfaces count. PyTorch's FSDP2 runs over
gloo, and sums between the hosts only after the last microbatch, as we do.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import cyclopts
import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch_models import GPT

import mpitrain
from mpitrain import models, optim
from mpitrain.data import load
from mpitrain.models.recipe import Size
from mpitrain.parallel import strategy_named

SIZE, CLASSES, MICROBATCHES, EVERY = Size(layers=8, width=512, heads=8, sequence=128), 256, 4, 30

Step = Callable[[], object]


def ours(world: mpitrain.World, mesh: str | None, *strategy: str) -> Step:
    model, samples = models.gpt(SIZE, CLASSES), load("topics", sequence=SIZE.sequence)
    options = {
        "mesh": mesh,
        "shard": "parameters",
        "microbatches": MICROBATCHES,
        "global_batch": MICROBATCHES * world.size,
    }
    return mpitrain.Trainer(
        world, model, models.NEXT_BYTE, samples, optim.AdamW, strategy_named(*strategy), lr=1e-4, **options
    ).step


def theirs(world: mpitrain.World) -> Step:
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo", "tcp://h1:29500", rank=world.rank, world_size=world.size)
    mesh = dist.init_device_mesh(
        "cpu", (world.size // world.node_size, world.node_size), mesh_dim_names=("data", "shard")
    )
    model = GPT(CLASSES, *SIZE)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    optimiser = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def step() -> None:
        optimiser.zero_grad()
        for number, ids in enumerate(torch.randint(CLASSES, (MICROBATCHES, 1, SIZE.sequence + 1)), 1):
            model.set_requires_all_reduce(number == MICROBATCHES)
            torch.nn.functional.cross_entropy(model(ids[:, :-1])[0], ids[0, 1:]).backward()
        optimiser.step()

    return step


def counters(world: mpitrain.World) -> np.ndarray:
    """Return the time, and the bytes that all hosts have sent. Collective."""
    world.barrier()
    own = int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text()) * (world.node_rank == 0)
    return np.array([time.perf_counter(), world.allreduce(np.array([own]))[0]])


def main(*, turns: int = 5, diloco: bool = True) -> None:
    """Print the median seconds and bytes of a step; for `diloco`, the means of one period."""
    world = mpitrain.init()
    mesh = f"shard={world.node_size}"
    steps = {mesh: ours(world, mesh, "sync"), "--shard parameters": ours(world, None, "sync"), "HSDP": theirs(world)}

    def measure(step: Step, count: int = 1) -> np.ndarray:
        before = counters(world)
        for _ in range(count):
            step()
        return (counters(world) - before) / count

    rounds = np.array([[measure(step) for step in steps.values()] for _ in range(turns + 1)])[1:]
    found = dict(zip(steps, rounds.transpose(1, 2, 0), strict=True))
    if diloco:
        found["DiLoCo"] = measure(ours(world, mesh, f"diloco(every={EVERY})", "qsgd"), EVERY)[:, np.newaxis]
    for name, (seconds, nbytes) in found.items() if world.rank == 0 else ():
        ratio = median(seconds / found[mesh][0])
        print(f"{name}: {median(seconds):.2f} s, {ratio:.2f} of the first; {median(nbytes) / 1e6:,.1f} MB")
    dist.destroy_process_group()


if __name__ == "__main__":
    cyclopts.run(main)
