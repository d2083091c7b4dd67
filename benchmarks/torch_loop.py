"""A step under `mpitrain.torch.State` beside PyTorch's own, in one job and in turns.

docs/guides/bring-your-pytorch-training.md has the results.

    python benchmarks/torch_loop.py --model mlp --batch 256     beside a plain loop
    mpirun -n 2 python benchmarks/torch_loop.py --model gpt     beside DistributedDataParallel over gloo
    python benchmarks/torch_loop.py --reproducible              beside as many microbatches without
    python benchmarks/hosts/hosts.py --hosts 2 --rate 1gbit --mtu 9000 -- benchmarks/torch_loop.py --model gpt50

All loops read and collate their samples. Ours also writes its metrics.
"""

import tempfile
import time
from collections.abc import Iterator
from itertools import islice
from statistics import median
from typing import Any, Literal

import cyclopts
import torch
import torch.distributed as dist
from gloo_group import join
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset
from torch_backend import network
from torch_models import GPT

from mpitrain.torch import State
from mpitrain.torch.engine import WORLD

STEPS = 4  # in a turn
PARTS = 8
WIDTHS = {"gpt": 256, "gpt50": 512, "gpt80": 640}  # with 13, 51 and 80 MB of gradients


def training(name: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    if name not in WIDTHS:
        model = network(name)
        return model, torch.optim.SGD(model.parameters(), lr=1e-4)
    model = GPT(256, layers=4, width=WIDTHS[name], heads=WIDTHS[name] // 64, sequence=64)
    for table in (model.embed, model.positions):  # as in GPT-2
        nn.init.normal_(table.weight, std=0.02)
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4)


def loss_of(model: nn.Module, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(inputs).flatten(0, -2), labels.flatten())


def theirs(name: str, dataset: Any, batch: int) -> Iterator[None]:
    model, optimiser = training(name)
    model = nn.parallel.DistributedDataParallel(model) if dist.get_world_size() > 1 else model
    for samples in DataLoader(Subset(dataset, range(len(dataset) // dist.get_world_size())), batch, shuffle=True):
        optimiser.zero_grad()
        loss_of(model, *samples).backward()
        optimiser.step()
        yield


def ours(name: str, dataset: Any, batch: int, **options: Any) -> Iterator[None]:
    model, optimiser = training(name)
    with tempfile.TemporaryDirectory() as folder:
        state = State(folder, progress="none", model=model, optimiser=optimiser)
        for step in state.steps(dataset, global_batch=batch * state.world.size, **options):
            optimiser.zero_grad()
            for samples in step:
                step.backward(loss_of(model, *samples))
            optimiser.step()
            yield


def main(
    *,
    model: Literal["mlp", "cnn", "gpt", "gpt50", "gpt80"] = "mlp",
    batch: int = 0,
    turns: int = 40,
    reproducible: bool = False,
) -> None:
    """Measure, and print medians. `batch`: of a rank; by default 8 sequences or 64 images."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    join(WORLD)
    batch, ranks = batch or (8 if model in WIDTHS else 64), dist.get_world_size()
    count = (turns + 1) * STEPS * batch * ranks
    if model in WIDTHS:
        dataset = TensorDataset(*torch.randint(256, (2, count, 64)))
    else:
        dataset = TensorDataset(torch.randn(count, 1, 28, 28), torch.randint(10, (count,)))
    peer = ours(model, dataset, batch, microbatches=PARTS // ranks) if reproducible else theirs(model, dataset, batch)
    loops = peer, ours(model, dataset, batch, reproducible=reproducible)
    seconds: tuple[list[float], list[float]] = [], []
    for _ in range(turns + 1):
        for loop, own in zip(loops, seconds, strict=True):
            dist.barrier()
            begun = time.perf_counter()
            list(islice(loop, STEPS))
            own.append((time.perf_counter() - begun) / STEPS)
    for loop in reversed(loops):
        list(loop)
    if dist.get_rank() == 0:
        ratio = median([ours / peer for peer, ours in zip(*seconds, strict=True)][1:])  # the first turn warms up
        shown = " beside ".join(f"{1e3 * median(own):.2f} ms" for own in reversed(seconds))
        print(f"{model}, {ranks} ranks: {shown}: {ratio:.3f} of the time, {1 / ratio:.2f} times as fast")
    dist.destroy_process_group()


if __name__ == "__main__":
    cyclopts.run(main)
