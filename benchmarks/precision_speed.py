"""Steps with --precision bf16 or int16, beside ours in float32 and PyTorch's, in one job and in turns.

    python benchmarks/precision_speed.py gpt-384 bert resnet20 --compile
    python benchmarks/precision_speed.py gpt-384 --threads 2
    mpirun -n 2 python benchmarks/precision_speed.py bert
    python benchmarks/precision_speed.py bert smollm2 gpt --precision int16

The jobs and PyTorch's settings are those of pretrained_speed.py and versus_torch.py; of its eager variants the fastest
counts. On a processor with bfloat16 instructions, PyTorch also runs its forward and its loss under autocast. A name
such as 3x320x5x200x3 is a GPT: layers, width, heads, positions and samples of a rank.

To measure another path than the processor's best, hold both sides to it:

    export MPITRAIN_KERNELS=avx2 ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2 ONEDNN_MAX_CPU_ISA=AVX2
"""

import gc
import math
import tempfile
import time
import warnings
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import cyclopts
import numpy as np
import pretrained_speed
import step_jobs
import torch
import transformers
import versus_torch

import mpitrain
from mpitrain.base.memory import give_back
from mpitrain.cli.bench_step import lasting
from mpitrain.data import load
from mpitrain.engines.cores import limit_threads
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole
from mpitrain.training.loop.summary import describe_kernels
from mpitrain.world import World

TOLERANCES = {"int16": versus_torch.TOLERANCE, "bf16": 2e-2}  # of the first loss, beside float32
TURN_SECONDS = 0.1  # a side takes several steps in a turn if they are shorter
MOST_TURN = 20
FIRST_STEPS = 12  # in which our passes are recorded for replays, as torch.compile does in its first


def gpt(layers: int, width: int, heads: int, sequence: int, batch: int) -> Config:
    return Config(model="gpt", layers=layers, width=width, heads=heads, sequence=sequence, batch=batch)


CONFIGS = {name: job.config for name, job in step_jobs.JOBS.items()} | {
    "gpt-256": gpt(4, 256, 4, 128, 8),
    "gpt-384": gpt(2, 384, 6, 256, 4),
    "gpt-512": gpt(4, 512, 8, 512, 2),
    "gpt-768": gpt(4, 768, 12, 1024, 1),
    "mlp-wide": Config(model="mlp", hidden=(2048, 2048, 2048), batch=512, lr=0.01),
}


def sides_of(world: World, name: str, precision: str, steps: int, compile: bool, folder: str) -> dict[str, Any]:
    """Return a job's trainers and their twins in PyTorch. The name of a twin begins with that of its column."""
    has_autocast = torch.cpu._is_avx512_bf16_supported()
    columns = {"torch": False, "autocast": True} if has_autocast else {"torch": False}
    if name in pretrained_speed.JOBS:
        job = pretrained_speed.with_files(pretrained_speed.JOBS[name], folder)
        ours = {one: pretrained_speed.our_trainer(world, job, steps, one) for one in ("fp32", precision)}
        layout = torch.channels_last if name == "resnet" else torch.contiguous_format
        return ours | {column: pretrained_speed.Twin(ours["fp32"], job, layout, on) for column, on in columns.items()}
    config = lasting(CONFIGS.get(name) or gpt(*map(int, name.split("x"))), steps)
    samples = load(config.recipe.data, sequence=config.recipe.gpt_size.sequence)
    sides: dict[str, Any] = {one: build(world, replace(config, precision=one), samples) for one in ("fp32", precision)}
    twin, variants = partial(versus_torch.Twin, sides["fp32"], config), versus_torch.variants_for(config, world)
    for column, on in columns.items():
        sides |= {f"{column} {label}": twin(one._replace(autocast=on)) for label, one in variants.items()}
    if compile:
        torch.compiler.reset()
        sides["compiled"] = twin(list(variants.values())[-1]._replace(compiled=True, autocast=has_autocast))
    return sides


def measure(world: World, name: str, precision: str, rounds: int, compile: bool) -> dict[str, float]:
    """Return the median seconds of a step for each column. Raises ArithmeticError if our first losses differ."""
    with tempfile.TemporaryDirectory() as folder:
        sides = sides_of(world, name, precision, 2 + FIRST_STEPS + (1 + rounds) * MOST_TURN, compile, folder)
    expected, found = sides["fp32"].step().loss, sides[precision].step().loss
    if not abs(found - expected) <= TOLERANCES[precision] * expected:
        raise ArithmeticError(f"{name}: {precision} has a loss of {found}, expected that of float32, {expected}")
    for _ in range(0 if name in pretrained_speed.JOBS else FIRST_STEPS):
        sides["fp32"].step()
        sides[precision].step()
    began = time.perf_counter()
    sides[precision].step()
    longest = world.allreduce(np.array([time.perf_counter() - began]), "max")[0]
    turn = min(MOST_TURN, math.ceil(TURN_SECONDS / longest))
    medians = np.median(take_turns(world, [side.step for side in sides.values()], rounds, turn), axis=0)
    sides["fp32"].close()
    sides[precision].close()
    seconds: dict[str, float] = {}
    for label, median in zip(sides, medians.tolist(), strict=True):
        column = label.split()[0]
        seconds[column] = min(median, seconds.get(column, math.inf))
    return seconds


def main(
    *jobs: str,
    precision: Literal["bf16", "int16"] = "bf16",
    threads: Whole = 1,
    compile: bool = False,
    rounds: Whole = 7,
) -> None:
    """Measure, and print a row for each job: our time, and the time of each other side divided by it.

    Parameters
    ----------
    threads
        Of each rank, on both sides.
    compile
        Add torch.compile, for the built-in models.
    """
    warnings.filterwarnings("ignore", "Grad strides do not match")  # of a filter with one channel, channels last
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(threads)
    with mpitrain.init() as world:
        limit_threads(threads)
        if world.size > 1:
            versus_torch.join(world)
        if world.rank == 0:
            print(f"ranks: {world.size}; {describe_kernels(precision)}; PyTorch {torch.__version__}")
            print(f"| job | {precision}: ms | our fp32 | PyTorch's fp32 | its autocast | torch.compile |")
        for name in jobs:
            seconds = measure(world, name, precision, rounds, compile)
            others = (seconds.get(column) for column in ("fp32", "torch", "autocast", "compiled"))
            ratios = [f"{other / seconds[precision]:.2f}" if other else "" for other in others]
            if world.rank == 0:
                print(f"| {name} | {1e3 * seconds[precision]:.1f} | {' | '.join(ratios)} |", flush=True)
            gc.collect()
            give_back()
        if world.size > 1:
            torch.distributed.destroy_process_group()


if __name__ == "__main__":
    cyclopts.run(main)
