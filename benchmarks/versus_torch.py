"""A step of training beside PyTorch's, in one job and in turns: on one rank, or on many with DistributedDataParallel.

    python benchmarks/versus_torch.py --model gpt --compile
    python benchmarks/versus_torch.py --model resnet20 --threads 2
    mpirun -n 2 python benchmarks/versus_torch.py --model mlp

Both sides start from the same values and do the same mathematics on the same samples, with as many threads; that is
checked first, by their losses. PyTorch gets what makes it fast: fused optimisers and attention, data that are
normalised and dealt beforehand, gradients that are views of DDP's buckets; and of several eager variants the fastest
counts. Medians, on the rank where they are largest; a ratio above 1 says how many times faster ours is.

The share of the peak is a step's operations (mpitrain/nn/cost.py) against those of a loop of multiply-adds in registers
(peak.c), at the best of its turns. Operations are counted as in the plain sums, also where Winograd's method needs
fewer.

PyTorch comes with the extra `[test-torch]`. Its usual wheel brings gigabytes of CUDA along; one for processors alone:

    pip install torch --index-url https://download.pytorch.org/whl/cpu
"""

import ctypes
import math
import os
import subprocess
import tempfile
import warnings
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import cyclopts
import numpy as np
import torch
from gloo_group import join
from rich.console import Console
from rich.table import Table
from step_jobs import JOBS, JobName
from torch import distributed, nn
from torch_models import GPT, ResNet

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.base.native import kernel_path, set_kernel_threads
from mpitrain.cli.bench_step import lasting
from mpitrain.data import load
from mpitrain.engines.cores import limit_threads
from mpitrain.nn import Conv2d, Flatten, Linear, MaxPool2d, ReLU, in_torch
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole
from mpitrain.training.description.options import Engine
from mpitrain.training.trainer import Trainer
from mpitrain.world import World

CHECKED_STEPS = 3
TOLERANCE = 1e-3  # of a loss: float32 sums in another order, over a few steps
COMPILED = "torch.compile"
PEAK_TURNS = 4_000_000  # some 8 ms


class Variant(NamedTuple):
    bucket_mb: int
    memory: torch.memory_format
    compiled: bool = False
    autocast: bool = False  # to bfloat16


VARIANTS = {
    "PyTorch": Variant(25, torch.contiguous_format),  # its defaults
    "PyTorch, 1 MB buckets": Variant(1, torch.contiguous_format),
    "PyTorch, channels last": Variant(1, torch.channels_last),
}


def variants_for(config: Config, world: World) -> dict[str, Variant]:
    """Return the eager variants that differ for this job."""
    convolves = config.model in ("cnn", "resnet20")
    return {
        name: variant
        for name, variant in VARIANTS.items()
        if (convolves or variant.memory != torch.channels_last) and (world.size > 1 or "buckets" not in name)
    }


LAYERS: dict[type, Callable[[Any], nn.Module]] = {
    Conv2d: lambda conv: nn.Conv2d(
        conv.inputs, conv.outputs, conv.window.kernel, conv.window.stride, conv.window.padding
    ),
    MaxPool2d: lambda pool: nn.MaxPool2d(pool.window.kernel, pool.window.stride),
    ReLU: lambda relu: nn.ReLU(inplace=True),
    Flatten: lambda flatten: nn.Flatten(),
    Linear: lambda linear: nn.Linear(linear.inputs, linear.outputs),
}


class Twin:
    """What `ours` does from its start, in PyTorch, on all ranks."""

    def __init__(self, ours: Trainer, config: Config, variant: Variant):
        self.ours, self.clip, self.done = ours, config.recipe.clip, 0
        inputs, targets = ours.samples.batch(slice(None))
        images = ours.samples.kind == "images"
        self.inputs = torch.from_numpy(inputs.transpose(0, 3, 1, 2) if images else inputs)
        if images:
            self.inputs = self.inputs.contiguous(memory_format=variant.memory)
        self.targets = torch.from_numpy(targets)
        self.dealt = [torch.from_numpy(ours.batches.dealt(step, 0).samples) for step in range(ours.batches.steps)]
        self.model: nn.Module = network(ours, config).to(memory_format=variant.memory)
        self.optimiser = optimiser(self.model, ours, config)
        if ours.world.size > 1:
            self.model = nn.parallel.DistributedDataParallel(
                self.model, bucket_cap_mb=variant.bucket_mb, gradient_as_bucket_view=True
            )
        self.autocast = variant.autocast
        self.loss = torch.compile(self._loss) if variant.compiled else self._loss

    def _loss(self, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.model(inputs).flatten(0, -2), targets.flatten())

    def step(self) -> float:
        """One global batch; the mean loss of this rank's share."""
        mine = self.dealt[self.done]
        with torch.autocast("cpu", torch.bfloat16, self.autocast):
            loss = self.loss(self.inputs[mine], self.targets[mine])
        self.optimiser.zero_grad(set_to_none=True)
        loss.backward()
        if self.clip is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.clip, foreach=True)
        for group in self.optimiser.param_groups:
            group["lr"] = self.ours.lr(self.done)
        self.optimiser.step()
        self.done += 1
        return loss.item()


def network(ours: Trainer, config: Config) -> nn.Module:
    """The same network with the same values."""
    values = dict(in_torch(ours.model, dict(ours.weights())))
    if config.model == "gpt":
        size = config.recipe.gpt_size
        made: nn.Module = GPT(256, size.layers, size.width, size.heads, size.sequence)
        del values["head.weight"]  # that of `embed`
        values = {renamed(name): value for name, value in values.items()}
    elif config.model == "resnet20":
        made = ResNet(20, colours=1, classes=10)
        values = {renamed_in_resnet(name): value for name, value in values.items()}
    else:
        made = nn.Sequential(OrderedDict((name, LAYERS[type(one)](one)) for name, one in ours.model.layers.items()))
    made.load_state_dict({name: torch.from_numpy(value) for name, value in values.items()})
    return made


def renamed(name: str) -> str:
    """From our names of a gpt's parameters to those of `torch_models`."""
    block, _, rest = name.partition(".")
    if not block.startswith("block"):
        return name
    for ours, theirs in (
        ("attention.body.norm", "norm1"), ("mlp.body.norm", "norm2"), ("attention.body.attend.in_proj_", "qkv."),
        ("attention.body.attend.out_proj", "out"), ("mlp.body.", ""),
    ):  # fmt: skip
        rest = rest.replace(ours, theirs)
    return f"blocks.{int(block[5:]) - 1}.{rest}"


def renamed_in_resnet(name: str) -> str:
    """The same for resnet20, which has three blocks in each stage."""
    block, _, rest = name.partition(".sum.body.")
    return f"blocks.{3 * (int(block[5]) - 1) + int(block[7]) - 1}.{rest}" if rest else name.replace("fc.", "head.")


def optimiser(network: nn.Module, ours: Trainer, config: Config) -> torch.optim.Optimizer:
    """The recipe's. With AdamW only what has two dimensions or more decays."""
    recipe = config.recipe
    if recipe.optimiser == "sgd":
        momentum = ours.update.optimiser.momentum
        return torch.optim.SGD(network.parameters(), momentum=momentum, weight_decay=recipe.weight_decay, fused=True)
    weights, others = ([p for p in network.parameters() if (p.ndim > 1) == decays] for decays in (True, False))
    groups = [{"params": weights, "weight_decay": recipe.weight_decay}, {"params": others, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, fused=True)


def check(world: World, ours: Trainer, theirs: dict[str, Twin]) -> None:
    """Raise ArithmeticError, on all ranks, if the losses of the first steps differ."""
    for number in range(1, CHECKED_STEPS + 1):
        expected = ours.step().loss
        for name, twin in theirs.items():
            found = float(world.allreduce(np.array([twin.step()]), "mean")[0])
            if not abs(found - expected) <= TOLERANCE * expected:
                raise ArithmeticError(f"step {number}: {name} has a loss of {found}, expected ours, {expected}")


def peak_loop() -> tuple[Callable[[], object], float]:
    """Return a call that keeps a core at its peak, and how many operations it does."""
    with tempfile.TemporaryDirectory() as folder:
        flags = ("-O3", "-march=native", "-ffp-contract=fast", "-shared", "-fPIC")
        subprocess.run(["cc", *flags, Path(__file__).with_name("peak.c"), "-o", f"{folder}/peak.so"], check=True)
        loop = ctypes.CDLL(f"{folder}/peak.so").multiply_and_add
    loop.argtypes = [ctypes.c_long]
    loop.restype = ctypes.c_double
    return lambda: loop(PEAK_TURNS), loop(PEAK_TURNS)


def step_on_one_thread(trainer: Trainer, threads: int) -> None:
    """Take a step with one thread in the kernels, and then give them all `threads` again."""
    set_kernel_threads(1)
    trainer.step()
    set_kernel_threads(threads)


def main(
    *,
    model: JobName = "mlp",
    threads: Whole = 1,
    compile: bool = False,
    steps: Whole | None = None,
    algorithm: str = "auto",
    engine: Engine = "auto",
    json: Path | None = None,
) -> None:
    """Measure, and print a table.

    Parameters
    ----------
    threads
        Of each rank, on both sides. With several, our step on one thread is a further row.
    compile
        Add torch.compile as a further row; it does not count for the ratio.
    """
    warnings.filterwarnings("ignore", "Grad strides do not match")  # of a filter with one channel, channels last
    job = JOBS[model]
    rounds = math.ceil((steps or job.steps) / job.turn)
    config = lasting(job.config, CHECKED_STEPS + 2 * (1 + rounds) * (1 + job.turn), algorithm=algorithm, engine=engine)
    with mpitrain.init(engine) as world:
        if len(os.sched_getaffinity(0)) < threads:
            raise SystemExit(f"--threads {threads}: this rank has fewer cores; start it with mpirun --bind-to none")
        torch.set_num_threads(threads)
        limit_threads(threads)
        if world.size > 1:
            join(world)
        ours = build(world, config, load(config.recipe.data, sequence=config.recipe.gpt_size.sequence))
        variants = variants_for(config, world)
        if compile:
            variants[COMPILED] = list(variants.values())[-1]._replace(compiled=True)
        theirs = {name: Twin(ours, config, variant) for name, variant in variants.items()}
        check(world, ours, theirs)
        flops = ours.flops / CHECKED_STEPS
        sides: dict[str, Callable[[], object]] = {"mpitrain": ours.step}
        sides |= {name: twin.step for name, twin in theirs.items()}
        if threads > 1:
            sides["one thread"] = partial(step_on_one_thread, ours, threads)
        peak, peak_flops = peak_loop()
        ways = [*sides.values(), peak]
        samples = take_turns(world, ways, rounds, job.turn, uncounted=int(job.turn > 1))
        if world.size > 1:
            distributed.destroy_process_group()
        seconds = dict(zip(sides, np.median(samples[:, :-1], axis=0).tolist(), strict=True))
        measured = {
            "model": model,
            "ranks": world.size,
            "threads": threads,
            "batch": ours.global_batch,
            "torch": torch.__version__,
            "kernels": kernel_path().name,
            "engine": world.engine,
            "seconds": seconds,
            "flops": flops,
            "peak": threads * peak_flops / samples[:, -1].min(),
            "ratio": min(seconds[name] for name in theirs if name != COMPILED) / seconds["mpitrain"],
        }
        if world.rank == 0:
            show(measured)
        if world.rank == 0 and json is not None:
            write_json(json, measured)


def show(measured: dict[str, Any]) -> None:
    title = "{model}, global batch {batch}, {ranks} x {threads} cores, {kernels}".format_map(measured)
    table = Table("", "ms", "/ mpitrain", f"of {measured['peak'] / 1e9:.0f} GFlop/s", title=title, title_justify="left")
    for name, seconds in measured["seconds"].items():
        ratio, share = seconds / measured["seconds"]["mpitrain"], measured["flops"] / seconds / measured["peak"]
        table.add_row(name, f"{1e3 * seconds:.2f}", f"{ratio:.2f}", f"{share:.0%}")
    Console().print(table)


if __name__ == "__main__":
    cyclopts.run(main)
