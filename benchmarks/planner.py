"""The planner beside what it forecasts. docs/guides/share-a-model-between-ranks.md has the results.

python benchmarks/planner.py virtual            the time of a step, beside virtual ranks
python benchmarks/planner.py memory             the peak of memory, beside that of real ranks, which it starts
mpirun -n 2 python benchmarks/planner.py choice the first choice, beside the fastest that is measured
"""

import argparse
import gc
import json
import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import mpitrain
from mpitrain import virtual
from mpitrain.base.memory import give_back
from mpitrain.cli.mesh import planner_for
from mpitrain.data import Form
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.interconnect import read
from mpitrain.parallel.planning.job import Arrangement
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.trainer.auto_mesh import applied
from mpitrain.world import World


def planned(machine: Machine, **options: Any) -> tuple[Config, Any, Planner]:
    """Return the configuration of a training with `--mesh auto`, its samples, and its planner."""
    config = Config(mesh="auto", epochs=1000, **options).completed()
    samples = config.load()
    network, inputs = config.build_network(Form.of(samples)), samples.test_batch(slice(0, 1))[0]
    return config, samples, planner_for(config, network, inputs, options["global_batch"], machine)


# Beside virtual ranks.

SHORT = {"model": "gpt", "sequence": 32, "global_batch": 16}
WIDE = {"model": "mlp", "hidden": (512, 512, 512), "global_batch": 256}
VIRTUAL = (
    (SHORT, 8, ("cluster", "flat", "fat_tree", "ethernet")),
    (SHORT | {"global_batch": 32}, 16, ("cluster", "ethernet")),
    (SHORT | {"global_batch": 20}, 6, ("cluster", "ethernet")),
    (SHORT | {"experts": 4}, 8, ("cluster", "ethernet")),
    (WIDE, 8, ("cluster", "torus", "ethernet")),
    ({"model": "resnet20", "global_batch": 16}, 4, ("cluster", "fat_tree")),
)
"""Trainings, their ranks, and networks."""


def drawn(planner: Planner, ranks: int, count: int, seed: str) -> list[Arrangement]:
    """Return so many arrangements at random, each with another mesh or sharding."""
    alike: dict[Any, list[Arrangement]] = {}
    for arrangement in planner.arrangements(ranks):
        alike.setdefault(arrangement[:2], []).append(arrangement)
    lots = random.Random(seed)
    return [lots.choice(alike[key]) for key in lots.sample(list(alike), min(count, len(alike)))]


def second_step(world: World, config: Config, samples: Any) -> float:
    """Return when the second step ends, from the end of the first one on the last rank."""
    trainer = build(world, config, samples)
    ends = np.array([trainer.step().ended for _ in range(2)])
    return float(np.diff(world.allreduce(ends, "max"))[0])


def beside_virtual(count: int) -> None:
    limit_blas_threads(1)
    print("errors of the time of a step: cases, median, largest, cases above 10 %")
    for options, ranks, networks in VIRTUAL:
        for name in networks:
            config, samples, planner = planned(Machine(read(name)), **options)
            errors = []
            for arrangement in drawn(planner, ranks, count, name):
                program = partial(second_step, config=applied(config, arrangement), samples=samples)
                seconds = virtual.run(program, ranks, read(name)).results[0]
                errors.append(abs(planner.forecast(arrangement).timing.seconds / seconds - 1))
            title = f"{options['model']}{' with experts' * ('experts' in options)}, {ranks} ranks, {name}"
            figures = f"{statistics.median(errors):6.1%} {max(errors):6.1%} {sum(one > 0.1 for one in errors):3}"
            print(f"{title:40} {len(errors):3} {figures}", flush=True)


# Beside the memory of real ranks.

LONG = {"model": "gpt", "sequence": 256, "global_batch": 48}
SMALL = {"model": "gpt", "size": "small", "sequence": 128, "global_batch": 4}
MEMORY = (
    (LONG, "--mesh data=2 --microbatches 1"),
    (LONG, "--mesh data=2 --microbatches 1 --recompute"),
    (LONG, "--mesh data=1,tensor=2 --microbatches 1"),
    (LONG, "--mesh data=1,sequence=4 --microbatches 1"),
    (LONG, "--mesh data=1,pipeline=2 --microbatches 4"),
    (LONG, "--mesh data=1,pipeline=2 --microbatches 4 --pipeline gpipe"),
    (LONG, "--mesh data=1,pipeline=2 --microbatches 4 --pipeline zero_bubble"),
    (LONG, "--mesh data=1,pipeline=2 --microbatches 4 --pipeline interleaved"),
    (LONG, "--mesh data=1,pipeline=2,tensor=2 --microbatches 2 --recompute"),
    (LONG | {"experts": 4}, "--mesh data=1,expert=2 --microbatches 1"),
    (LONG | {"precision": "bf16"}, "--mesh data=2 --microbatches 1"),
    (SMALL, "--mesh data=2 --microbatches 1"),
    (SMALL, "--mesh data=2 --shard optimiser --microbatches 1"),
    (SMALL, "--mesh data=2 --shard gradients --microbatches 2"),
    (SMALL, "--mesh data=4 --shard parameters --microbatches 1 --recompute"),
    (SMALL, "--mesh data=1,pipeline=2,tensor=2 --microbatches 2"),
    (SMALL | {"reproducible": True, "reproducible_parts": 4}, "--mesh data=2 --microbatches 2"),
    ({"model": "resnet20", "global_batch": 384}, "--mesh data=2 --microbatches 1"),
    ({"model": "mlp", "hidden": (4096, 4096), "global_batch": 2048}, "--mesh data=2 --microbatches 1"),
)


def figures(path: str) -> dict[str, int]:
    """Return the bytes of each line `name: 12 kB` of a file."""
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {words[0][:-1]: int(words[1]) << 10 for words in lines if words[2:] == ["kB"]}


def peak_of(world: World, config: Config, samples: Any) -> int:
    """Return by how much two steps and their trainer raise the resident memory of the rank that needs most.

    A page that several ranks share counts for each by its share.
    """
    gc.collect()
    give_back()
    Path("/proc/self/clear_refs").write_text("5")
    before = figures("/proc/self/smaps_rollup")["Pss"]
    with build(world, config, samples) as trainer:
        for _ in range(2):
            trainer.step()
        status = figures("/proc/self/status")
        peak = figures("/proc/self/smaps_rollup")["Pss"] + status["VmHWM"] - status["VmRSS"]
        return int(world.allreduce(np.array([peak - before]), "max")[0])


def one_case(number: int, out: Path) -> None:
    options, text = MEMORY[number]
    with mpitrain.init() as world:
        config, samples, planner = planned(Machine.real(world.size, on_host=True), **options)
        forecast = planner.forecast(Arrangement.of(text)).memory.total
        measured = peak_of(world, applied(config, Arrangement.of(text)), samples)
        if world.rank == 0:
            out.write_text(json.dumps([forecast, measured]))


def beside_memory(numbers: list[int]) -> None:
    print("MiB of the rank that needs most: forecast, measured, error")
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "case.json")
        for number in numbers or range(len(MEMORY)):
            options, text = MEMORY[number]
            launch = [sys.executable, "-m", "mpitrain", "run", "-n", str(Arrangement.of(text).sides.size())]
            subprocess.run([*launch, __file__, "case", str(number), "--out", str(out)], check=True)
            forecast, measured = json.loads(out.read_text())
            title = " ".join(f"{value}" for value in options.values())
            print(
                f"{title:24} {text:68} {forecast >> 20:5} {measured >> 20:5} {forecast / measured - 1:+6.1%}",
                flush=True,
            )


# Beside the times of real ranks.

CHOICE = (
    {"model": "gpt", "global_batch": 16},
    {"model": "gpt", "sequence": 1024, "global_batch": 1},
    {"model": "gpt", "experts": 8, "global_batch": 8},
    {"model": "gpt", "size": "small", "sequence": 32, "global_batch": 2},
    {"model": "mlp", "hidden": (1024, 1024), "global_batch": 128},
    {"model": "mlp", "hidden": (2048, 2048, 2048), "global_batch": 16, "optimiser": "adamw"},
    {"model": "cnn", "global_batch": 64},
    {"model": "resnet20", "global_batch": 64},
    {"model": "dlrm", "global_batch": 512},
    {"model": "drive", "global_batch": 32},
    {"model": "gpt", "sequence": 256, "global_batch": 3},
)


def rivals(planner: Planner, ranks: int) -> Iterator[Arrangement]:
    """Yield the best choice of each mesh and sharding, and a pipeline's with half and twice the microbatches."""
    for forecast in planner.fastest(ranks, count=100):
        yield (best := forecast.arrangement)
        for count in (best.microbatches // 2, best.microbatches * 2) if best.sides.pipeline > 1 else ():
            if 1 <= count <= planner.job.global_batch and (best.pipeline != "interleaved" or count % ranks == 0):
                yield best._replace(microbatches=count)


def timed(world: World, trainer: Any, steps: int) -> float:
    """Return the seconds of a step on the slowest rank."""
    world.barrier()
    began = world.now()
    for _ in range(steps):
        trainer.step()
    return float(world.allreduce(np.array([world.now() - began]), "max")[0]) / steps


def beside_choices(numbers: list[int], rounds: int) -> None:
    """All choices of a training take turns. Each has the median of its rounds."""
    with mpitrain.init() as world:
        for options in (CHOICE[number] for number in numbers or range(len(CHOICE))):
            config, samples, planner = planned(Machine.real(world.size, on_host=True), **options)
            trainers = {one: build(world, applied(config, one), samples) for one in rivals(planner, world.size)}
            steps = max(1, round(0.05 / min(timed(world, trainer, 2) for trainer in trainers.values())))
            turns = [[timed(world, trainer, steps) for trainer in trainers.values()] for _ in range(rounds)]
            usual = np.median(turns, axis=1, keepdims=True)  # of each round: the machine's speed changes over time
            seconds = np.median(turns / usual, axis=0) * np.median(usual)
            for trainer in trainers.values():
                trainer.close()
                trainer.mesh.close()
            if world.rank == 0:
                print(f"\n{options}: the first choice takes {seconds[0] / seconds.min():.3f} of the best; ms a step")
                for one, measured in zip(trainers, seconds, strict=True):
                    forecast = planner.forecast(one).timing.seconds
                    print(
                        f"  forecast {forecast * 1e3:8.2f}  measured {measured * 1e3:8.2f}  {one.options}", flush=True
                    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("part", choices=("virtual", "memory", "choice", "case"))
    parser.add_argument("cases", type=int, nargs="*", help="only these, by their number from 0")
    parser.add_argument("--count", type=int, default=12, help="arrangements for each network")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--out", type=Path)
    given = parser.parse_args()
    if given.part == "virtual":
        beside_virtual(given.count)
    elif given.part == "memory":
        beside_memory(given.cases)
    elif given.part == "choice":
        beside_choices(given.cases, given.rounds)
    else:
        one_case(given.cases[0], given.out)


if __name__ == "__main__":
    main()
