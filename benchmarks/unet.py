"""A training step of a U-Net that is written as a module, beside the same in PyTorch: on one core, in turns.

    python benchmarks/unet.py

A step takes 16 images of 64 x 64 in float32 through the network, a cross-entropy of each pixel, the backward and Adam.
Both sides start from the same values and get the same samples; that is checked first, by their losses. PyTorch gets a
fused optimiser and ReLUs that work in place, and the faster of its two memory formats counts. The times are medians of
the process's own time. A ratio above 1 says how many times faster ours is.
"""

import statistics
import time
from collections.abc import Callable
from pathlib import Path

import cyclopts
import numpy as np
import torch
from rich.console import Console
from rich.table import Table

import mpitrain
from mpitrain import nn
from mpitrain.base.files import write_json
from mpitrain.base.native import kernel_path
from mpitrain.data import Stream
from mpitrain.engines.cores import limit_threads
from mpitrain.models import CLASSES
from mpitrain.optim import Adam
from mpitrain.training.command.flags import Whole

BATCH, SIDE, COLOURS, KINDS = 16, 64, 3, 4
LR = 1e-3
CHECKED_STEPS = 3
TOLERANCE = 1e-3  # of a loss: float32 sums in another order, over a few steps
FORMATS = {"PyTorch": torch.contiguous_format, "PyTorch, channels last": torch.channels_last}


def block(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1),
        nn.ReLU(in_place=True),
        nn.Conv2d(outputs, outputs, 3, padding=1),
        nn.ReLU(in_place=True),
    )


class UNet(nn.Module):
    def __init__(self) -> None:
        self.down = [block(COLOURS, 16), block(16, 32)]
        self.bottom = block(32, 64)
        self.up = [block(32 + 64, 32), block(16 + 32, 16)]
        self.head = nn.Conv2d(16, KINDS, 1)
        self.pool, self.enlarge = nn.MaxPool2d(2), nn.Upsample(2)

    def __call__(self, x: np.ndarray) -> np.ndarray:
        skipped = []
        for down in self.down:
            skipped.append(down(x))
            x = self.pool(skipped[-1])
        x = self.bottom(x)
        for up in self.up:
            x = up(np.concatenate([skipped.pop(), self.enlarge(x)], axis=-1))
        return self.head(x)


def torch_block(inputs: int, outputs: int) -> torch.nn.Sequential:
    return torch.nn.Sequential(
        torch.nn.Conv2d(inputs, outputs, 3, padding=1),
        torch.nn.ReLU(inplace=True),
        torch.nn.Conv2d(outputs, outputs, 3, padding=1),
        torch.nn.ReLU(inplace=True),
    )


class TorchUNet(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down = torch.nn.ModuleList([torch_block(COLOURS, 16), torch_block(16, 32)])
        self.bottom = torch_block(32, 64)
        self.up = torch.nn.ModuleList([torch_block(32 + 64, 32), torch_block(16 + 32, 16)])
        self.head = torch.nn.Conv2d(16, KINDS, 1)
        self.pool, self.enlarge = torch.nn.MaxPool2d(2), torch.nn.Upsample(scale_factor=2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        skipped = []
        for down in self.down:
            skipped.append(down(x))
            x = self.pool(skipped[-1])
        x = self.bottom(x)
        for up in self.up:
            x = up(torch.cat([skipped.pop(), self.enlarge(x)], dim=1))
        return self.head(x)


def torch_step(
    ours: mpitrain.Trainer, images: np.ndarray, labels: np.ndarray, memory: torch.memory_format
) -> Callable[[], float]:
    """Return a function that does one step in PyTorch, from the values that `ours` has now, and returns its loss."""
    model = TorchUNet()
    values = nn.in_torch(ours.model, dict(ours.weights()))
    model.load_state_dict({name: torch.from_numpy(value) for name, value in values})
    optimiser = torch.optim.Adam(model.to(memory_format=memory).parameters(), LR, fused=True)
    inputs = torch.from_numpy(images.transpose(0, 3, 1, 2)).contiguous(memory_format=memory)

    def step() -> float:
        loss = torch.nn.functional.cross_entropy(model(inputs), torch.from_numpy(labels))
        optimiser.zero_grad(set_to_none=True)
        loss.backward()
        optimiser.step()
        return loss.item()

    return step


def check(steps: dict[str, Callable[[], float]]) -> None:
    """Raise ArithmeticError if the losses of the first steps differ."""
    for number in range(1, CHECKED_STEPS + 1):
        losses = {name: step() for name, step in steps.items()}
        if not np.allclose(list(losses.values()), losses["mpitrain"], rtol=TOLERANCE, atol=0):
            raise ArithmeticError(f"step {number}: the losses are {losses}, expected them equal")


def seconds_of(step: Callable[[], float]) -> float:
    began = time.process_time()
    step()
    return time.process_time() - began


def main(*, steps: Whole = 20, json: Path | None = None) -> None:
    """Measure, and print a table."""
    torch.set_num_threads(1)
    limit_threads(1)
    images = np.random.default_rng(0).standard_normal((BATCH, SIDE, SIDE, COLOURS), np.float32)
    labels = (images[..., 0] > 0) + 2 * (images[..., 1] > 0)
    samples = Stream(lambda step: (images, labels), steps=CHECKED_STEPS + steps, example=images[:1], name="noise")
    with mpitrain.init() as world:
        ours = mpitrain.Trainer(world, UNet(), CLASSES, samples, Adam, lr=LR, epochs=1)
        sides = {"mpitrain": lambda: ours.step().loss}
        sides |= {name: torch_step(ours, images, labels, memory) for name, memory in FORMATS.items()}
        check(sides)
        turns = [{name: seconds_of(step) for name, step in sides.items()} for _ in range(steps)]
    seconds = {name: statistics.median(turn[name] for turn in turns) for name in sides}
    ratio = min(seconds[name] for name in FORMATS) / seconds["mpitrain"]
    table = Table("", "ms", "/ mpitrain", title=f"U-Net, 1 core, {kernel_path().name}", title_justify="left")
    for name, own in seconds.items():
        table.add_row(name, f"{1e3 * own:.1f}", f"{own / seconds['mpitrain']:.2f}")
    Console().print(table)
    if json is not None:
        write_json(
            json, {"torch": torch.__version__, "kernels": kernel_path().name, "seconds": seconds, "ratio": ratio}
        )


if __name__ == "__main__":
    cyclopts.run(main)
