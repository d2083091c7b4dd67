"""Training steps of networks for simulated fields, beside the same in PyTorch: on one core, in turns.

    python benchmarks/field_networks.py

A rollout applies two 3 x 3 convolutions with periodic padding and a tanh between them, from 3 variables to 16 or 64
channels and back, four times, each time adding the result to the field. The other network is `unet` on volumes. A step
is the forward, Huber's loss, the backward and Adam, in float32.

Both sides start from the same values and get the same samples; that is checked first, by their losses. PyTorch gets a
fused optimiser, and the faster of its two memory formats counts. Times are those of the thread. The ratio is the median
over the rounds; above 1 it says how many times faster ours is.
"""

import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import cyclopts
import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from unet import CHECKED_STEPS, check

import mpitrain
from mpitrain import nn
from mpitrain.base.files import write_json
from mpitrain.base.native import kernel_path
from mpitrain.data import Stream
from mpitrain.engines.cores import limit_threads
from mpitrain.models import NUMBERS, unet
from mpitrain.optim import Adam
from mpitrain.training.command.flags import Whole

VARIABLES, UNROLLED = 3, 4
LR = 1e-4
CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}  # by the number of axes
TORCH_SIDES = ("PyTorch", "PyTorch, channels last")


class Rollout(nn.Module):
    def __init__(self, channels: int):
        self.first = nn.Conv2d(VARIABLES, channels, 3, padding=1, padding_mode="periodic")
        self.second = nn.Conv2d(channels, VARIABLES, 3, padding=1, padding_mode="periodic")

    def __call__(self, x: np.ndarray) -> np.ndarray:
        for _ in range(UNROLLED):
            x = x + self.second(np.tanh(self.first(x)))
        return x


class TorchRollout(torch.nn.Module):
    def __init__(self, ours: Rollout):
        super().__init__()
        self.first = torch.nn.Conv2d(VARIABLES, ours.first.outputs, 3, padding=1, padding_mode="circular")
        self.second = torch.nn.Conv2d(ours.first.outputs, VARIABLES, 3, padding=1, padding_mode="circular")

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for _ in range(UNROLLED):
            x = x + self.second(torch.tanh(self.first(x)))
        return x


class TorchSkip(torch.nn.Module):
    def __init__(self, body: torch.nn.Module):
        super().__init__()
        self.body = body

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([x, self.body(x)], dim=1)


def in_torch(layer: nn.Layer) -> torch.nn.Module:
    """Return PyTorch's form of a rollout, or of a U-Net for volumes or one of its layers."""
    match layer:
        case Rollout():
            return TorchRollout(layer)
        case nn.Conv3d():
            sizes = layer.kernel, layer.stride, layer.padding
            return torch.nn.Conv3d(layer.inputs, layer.outputs, *sizes, bias=layer.bias)
        case nn.BatchNorm():
            return torch.nn.BatchNorm3d(layer.channels)
        case nn.ReLU():
            return torch.nn.ReLU(inplace=True)
        case nn.Upsample():
            return torch.nn.Upsample(scale_factor=layer.factor)
        case nn.Skip():
            return TorchSkip(in_torch(layer.layers["body"]))
    sequence = torch.nn.Sequential()
    for name, child in layer.children().items():
        sequence.add_module(name, in_torch(child))
    return sequence


class Case(NamedTuple):
    name: str
    build: Callable[[], nn.Layer]
    batch: int
    sides: tuple[int, ...]


CASES = [
    *(
        Case(f"rollout, {channels} channels", partial(Rollout, channels), batch, sides)
        for batch, sides in ((16, (24, 48)), (2, (128, 256)))
        for channels in (16, 64)
    ),
    Case("U-Net", partial(unet, (32, 32, 32, VARIABLES), VARIABLES), 2, (32, 32, 32)),
    Case("U-Net", partial(unet, (64, 64, 64, VARIABLES), VARIABLES), 1, (64, 64, 64)),
]


def torch_step(ours: mpitrain.Trainer, fields: np.ndarray, memory: torch.memory_format) -> Callable[[], float]:
    """Return a function that does one step in PyTorch, from the values that `ours` has now, and returns its loss."""
    model = in_torch(ours.model)
    values = nn.in_torch(ours.model, dict(ours.weights()))
    model.load_state_dict({name: torch.from_numpy(value) for name, value in values})
    optimiser = torch.optim.Adam(model.to(memory_format=memory).parameters(), LR, fused=True)
    inputs, targets = (torch.from_numpy(one).movedim(-1, 1).contiguous(memory_format=memory) for one in fields)

    def step() -> float:
        loss = VARIABLES * torch.nn.functional.huber_loss(model(inputs), targets)  # ours sums over the variables
        optimiser.zero_grad(set_to_none=True)
        loss.backward()
        optimiser.step()
        return loss.item()

    return step


def seconds_of(step: Callable[[], float]) -> float:
    began = time.thread_time()
    step()
    return time.thread_time() - began


def measure(world: mpitrain.World, case: Case, rounds: int) -> dict[str, float]:
    """Return the median seconds of a step on each side, and the `ratio`."""
    fields = np.random.default_rng(0).standard_normal((2, case.batch, *case.sides, VARIABLES), np.float32)
    samples = Stream(lambda step: tuple(fields), steps=CHECKED_STEPS + rounds, example=fields[0, :1], name="noise")
    with mpitrain.Trainer(world, case.build(), NUMBERS, samples, Adam, lr=LR, epochs=1) as ours:
        sides = {"mpitrain": lambda: ours.step().loss}
        formats = torch.contiguous_format, CHANNELS_LAST[fields[0].ndim]
        sides |= {name: torch_step(ours, fields, memory) for name, memory in zip(TORCH_SIDES, formats, strict=True)}
        check(sides)
        turns = [{name: seconds_of(step) for name, step in sides.items()} for _ in range(rounds)]
    seconds = {name: statistics.median(turn[name] for turn in turns) for name in sides}
    better = min(TORCH_SIDES, key=seconds.__getitem__)
    return seconds | {"ratio": statistics.median(turn[better] / turn["mpitrain"] for turn in turns)}


def main(*, rounds: Whole = 9, only: str = "", json: Path | None = None) -> None:
    """Measure, and print a table.

    Args:
        rounds: Steps of each side.
        only: Measure the networks whose name contains this.
        json: Write the results there, too.
    """
    torch.set_num_threads(1)
    limit_threads(1)
    title = f"ms a step, 1 core, {kernel_path().name}"
    table = Table("network", "batch", "mpitrain", *TORCH_SIDES, "ratio", title=title, title_justify="left")
    results = []
    with mpitrain.init() as world:
        for case in (case for case in CASES if only in case.name):
            found = measure(world, case, rounds)
            times = (f"{1e3 * found[name]:.1f}" for name in ("mpitrain", *TORCH_SIDES))
            table.add_row(case.name, " x ".join(map(str, (case.batch, *case.sides))), *times, f"{found['ratio']:.2f}")
            results.append({"network": case.name, "batch": case.batch, "sides": case.sides} | found)
    Console().print(table)
    if json is not None:
        write_json(json, {"torch": torch.__version__, "kernels": kernel_path().name, "results": results})


if __name__ == "__main__":
    cyclopts.run(main)
