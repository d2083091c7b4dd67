"""The time of a step with each strategy, and how far a fast rank outruns a late one.

    mpirun -n 2 python benchmarks/strategies_speed.py alone sync gossip dpsgd sgp adpsgd server
    mpirun -n 2 python benchmarks/strategies_speed.py alone sync+qsgd sync+fp16 sync+sign dpsgd+topk
    python benchmarks/hosts/hosts.py --rate 1gbit -- benchmarks/strategies_speed.py sync adpsgd server
    python benchmarks/hosts/hosts.py --rate none -- benchmarks/strategies_speed.py adpsgd server --late 0

The strategies take turns. A row has the median time of a global batch, and the median of its ratios to the first
row's in the same round. `alone` exchanges nothing, and a compressor follows a `+`. With --late, that rank sleeps for
50 ms in each step.

The time of a step over that of the first row, on 2 cores of an AMD EPYC, as medians of two or three jobs. Hosts are
simulated, with one rank each. The sizes are those of the model.

                 2 ranks of one node, 7.5 MB  2 hosts at 1 Gb/s, 7.5 MB  4 hosts at 200 Mb/s, 0.4 MB
    no exchange                            1
    sync                                1.18                          1                            1
    gossip                              1.64                       1.03                         0.71
    dpsgd                               1.39                       1.02                         1.28
    sgp                                 1.36                       1.00                         0.74
    adpsgd                              1.29                       1.16                         0.42
    server                              1.70                       1.57                         1.34

A step of gossip over one of `ring` on those 2 ranks, in one job each, by --hidden and --batch:

    --optimiser    128; 32    600 300; 128    1024 1024; 64
    sgd               1.28            1.29             1.24
    adamw             1.95            1.71             1.80
    lion              1.70            1.55             1.91

If one of two hosts is 50 ms late in each step, adpsgd and server let the other take 7 to 35 times as many steps with
the small model, and 3 to 9 times with the large one.
"""

import argparse
import statistics
import time

import numpy as np

import mpitrain
from mpitrain.data import Features
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, mlp
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

LATE = 0.05


def trainer_of(world: World, name: str, samples: Features, given: argparse.Namespace) -> Trainer:
    """Return the trainer of a perceptron with the `given` hidden layers, optimiser and samples a rank."""
    if name == "alone":
        world, name = SoloWorld(), "sync"
    model = mlp(784, 10, tuple(given.hidden))
    strategy, _, compress = name.partition("+")
    options = {"algorithm": "ring"} if name == "ring" else {"compress": compress or None}
    options |= {"lr": 0.002 if given.optimiser == "sgd" else 1e-4, "batch": given.batch, "epochs": 10_000}
    return Trainer(world, model, CLASSES, samples, given.optimiser, "sync" if name == "ring" else strategy, **options)


def train(trainer: Trainer, steps: int, delay: float = 0.0) -> int:
    """Train on so many global batches. Return the number of steps that this rank has taken."""
    if trainer.pace is None:
        for _ in range(steps):
            trainer.step()
        return steps
    trainer.pace.until, taken = trainer.done + steps, 0
    while not trainer.step().met:
        taken += 1
        if delay:
            time.sleep(delay)
    return taken


def compare_times(world: World, trainers: dict[str, Trainer], rounds: int, steps: int) -> None:
    """Print the time of a global batch with each trainer."""
    times: dict[str, list[float]] = {name: [] for name in trainers}
    for _ in range(1 + rounds):
        for name, trainer in trainers.items():
            world.barrier()
            began = world.now()
            train(trainer, steps)
            times[name].append(world.allreduce(np.array([world.now() - began]), "max")[0] / steps)
    first = next(iter(times.values()))
    for name, own in times.items() if world.rank == 0 else ():
        ratio = statistics.median(np.divide(own, first)[1:])
        print(f"{name:24} {statistics.median(own[1:]) * 1e3:8.2f} ms {ratio:6.2f}", flush=True)


def compare_paces(world: World, trainers: dict[str, Trainer], late: int, steps: int) -> None:
    """Print how many steps each rank takes if one is `late`."""
    for name, trainer in trainers.items():
        taken = np.zeros(world.size, np.int64)
        taken[world.rank] = train(trainer, steps, LATE * (world.rank == late))
        world.allreduce(taken)
        if world.rank == 0:
            print(f"{name:24} steps {taken}, most over fewest {taken.max() / taken.min():.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("strategies", nargs="+")
    parser.add_argument("--hidden", type=int, nargs="+", default=[1024, 1024], help="the default is 7.5 MB")
    parser.add_argument("--optimiser", default="sgd")
    parser.add_argument("--batch", type=int, default=64, help="the samples of each rank")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--late", type=int, help="the rank that is late")
    given = parser.parse_args()
    limit_blas_threads(1)
    points = np.random.default_rng(0).standard_normal((4096, 784), np.float32)
    labels = points[:, :10].argmax(axis=1)
    samples = Features("points", 10, points, labels, points[:64], labels[:64])
    with mpitrain.init() as world:
        trainers = {name: trainer_of(world, name, samples, given) for name in given.strategies}
        if given.late is None:
            compare_times(world, trainers, given.rounds, given.steps)
        else:
            compare_paces(world, trainers, given.late, given.rounds * given.steps)
        for trainer in trainers.values():
            trainer.close()


if __name__ == "__main__":
    main()
