"""Steps with --precision int16 beside ours in float32 and PyTorch's, in one job and in turns.

    python benchmarks/int16_speed.py bert smollm2 gpt
    mpirun -n 2 python benchmarks/int16_speed.py bert

The jobs and PyTorch's settings are those of pretrained_speed.py and versus_torch.py. On a processor with bfloat16
instructions, PyTorch also runs under autocast. To measure the path for AVX2 on a processor with AVX-512, hold both
sides to it:

    export MPITRAIN_KERNELS=avx2 ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2 ONEDNN_MAX_CPU_ISA=AVX2
"""

import gc
import re
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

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
from mpitrain.ops.product_precision import lack_of_integers
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.build import build
from mpitrain.training.command.flags import Whole
from mpitrain.world import World

PRECISIONS = ("fp32", "int16")


def sides_of(world: World, name: str, steps: int, folder: str) -> list[Any]:
    """Return a job's trainers in both precisions, and their twin in PyTorch."""
    if name in step_jobs.JOBS:
        config = lasting(step_jobs.JOBS[name].config, 2 * steps)
        samples = load(config.recipe.data, sequence=config.recipe.gpt_size.sequence)
        ours = [build(world, replace(config, precision=precision), samples) for precision in PRECISIONS]
        return [*ours, versus_torch.Twin(ours[0], config, versus_torch.VARIANTS["PyTorch"])]
    job = pretrained_speed.with_files(pretrained_speed.JOBS[name], folder)
    ours = [pretrained_speed.our_trainer(world, job, steps, precision) for precision in PRECISIONS]
    layout = torch.channels_last if name == "resnet" else torch.contiguous_format
    return [*ours, pretrained_speed.Twin(ours[0], job, layout)]


def measure(world: World, name: str, rounds: int) -> list[float]:
    """Return the median seconds of a step: in float32, with int16, in PyTorch, and perhaps with its autocast."""
    with tempfile.TemporaryDirectory() as folder:
        floats, integers, twin = sides_of(world, name, 2 + rounds, folder)
    expected, found = floats.step().loss, integers.step().loss
    if not abs(found - expected) <= versus_torch.TOLERANCE * expected:
        raise ArithmeticError(f"{name}: int16 has a loss of {found}, expected that of float32, {expected}")
    steps: list[Callable[[], object]] = [floats.step, integers.step, twin.step]
    if re.search(r"\b(amx|avx512)_bf16\b", Path("/proc/cpuinfo").read_text()):
        steps.append(torch.autocast("cpu", torch.bfloat16)(twin.step))
    seconds: list[float] = np.median(take_turns(world, steps, rounds), axis=0).tolist()
    floats.close()
    integers.close()
    return seconds


def main(*jobs: pretrained_speed.JobName | step_jobs.JobName, rounds: Whole = 5) -> None:
    """Measure, and print a row for each job."""
    if lack := lack_of_integers():
        raise SystemExit(f"{lack}: expected kernels with products on integers, as with MPITRAIN_KERNELS=avx2")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    with mpitrain.init() as world:
        limit_threads(1)
        if world.size > 1:
            versus_torch.join(world)
        if world.rank == 0:
            print("| job | fp32: ms | fp32 / PyTorch | int16 / fp32 | int16 / PyTorch | int16 / its autocast |")
        for name in jobs:
            floats, integers, *theirs = measure(world, name, rounds)
            ratios = [theirs[0] / floats, floats / integers, *(seconds / integers for seconds in theirs)]
            if world.rank == 0:
                print(f"| {name} | {1e3 * floats:.0f} | {' | '.join(f'{one:.2f}' for one in ratios)} |", flush=True)
            gc.collect()
            give_back()
        if world.size > 1:
            torch.distributed.destroy_process_group()


if __name__ == "__main__":
    cyclopts.run(main)
