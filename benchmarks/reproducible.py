"""What --reproducible costs: mpirun -n 2 python benchmarks/reproducible.py

Each model's recipe runs with it, and with as many microbatches without it. The two take turns. A row has the median
times of a step on the slowest rank, and the median of their ratios.
"""

import argparse
import math
import statistics

import numpy as np

import mpitrain
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

PARTS = 8
CASES = {
    "mlp": {"model": "mlp", "global_batch": 256},
    "mlp 784-1024-1024-10": {"model": "mlp", "hidden": (1024, 1024), "global_batch": 256},
    "cnn": {"model": "cnn", "global_batch": 256},
    "resnet20": {"model": "resnet20", "global_batch": 128, "batch_norm": "local"},
    "gpt nano": {"model": "gpt"},
    "gpt nano, --shard parameters": {"model": "gpt", "shard": "parameters"},
}


def seconds(world: World, trainer: Trainer, steps: int) -> float:
    """Return the time of a step on the slowest rank, as the mean of some."""
    world.barrier()
    began = world.now()
    for _ in range(steps):
        trainer.step()
    return float(world.allreduce(np.array([world.now() - began]), "max")[0]) / steps


def main(world: World, rounds: int) -> None:
    for name, options in CASES.items():
        ways = {"reproducible": True}, {"microbatches": math.ceil(PARTS / world.size)}
        configs = [Config(**options, **way, epochs=1000, lr=1e-3).completed() for way in ways]
        samples = configs[0].load()
        trainers = [build(world, config, samples) for config in configs]
        steps = math.ceil(0.1 / min(seconds(world, trainer, 2) for trainer in trainers))
        times = [[seconds(world, trainer, steps) for trainer in trainers] for _ in range(rounds)]
        own, plain = (1e3 * statistics.median(column) for column in zip(*times, strict=True))
        if world.rank == 0:
            ratio = statistics.median(a / b for a, b in times)
            print(f"{name:30} {own:8.2f} ms   without {plain:8.2f} ms   ratio {ratio:.2f}", flush=True)
        for trainer in trainers:
            trainer.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    with mpitrain.init() as everybody:
        main(everybody, parser.parse_args().rounds)
