"""Plain and replayed steps beside our explicit layers, PyTorch and JAX. One core, float32, in turns.

    python benchmarks/modules.py                    all of it
    python benchmarks/modules.py --only vae graph
    taskset -c 0 python benchmarks/modules.py --compilers jax torch       JAX would take all cores

A step is the forward, the backward and the update. Both sides start from the same values, and their first losses are
compared. Times are medians of the processor's time; a ratio above 1 says how many times faster the module is.
"""

import itertools
import math
import time
import timeit
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import cyclopts
import module_networks as ours
import numpy as np
import torch
import torch_models as theirs
from rich.console import Console
from rich.table import Table

import mpitrain
from mpitrain import nn
from mpitrain.base import memory
from mpitrain.base.files import write_json
from mpitrain.engines.cores import limit_threads
from mpitrain.models import CLASSES, Task, gpt, resnet
from mpitrain.models.recipe import SIZES
from mpitrain.optim import SGD, AdamW
from mpitrain.world import World

LR = 1e-3
CHECKED_STEPS = 3
rng = np.random.default_rng(0)


class Batches:
    """The samples of some `batches`. Each has so many `predictions`, so that no step has to count its targets."""

    def __init__(self, inputs: Any, targets: np.ndarray, batches: int = 1):
        self.inputs, self.targets, self.size = inputs, targets, len(targets) // batches
        self.count = self.test_count = len(targets)
        self.predictions = math.prod(targets.shape[1 : -1 if targets.dtype.kind == "f" else None])

    def batch(self, indices: Any) -> tuple[Any, np.ndarray]:
        if isinstance(self.inputs, tuple):
            return tuple(part[indices] for part in self.inputs), self.targets[indices]
        return self.inputs[indices], self.targets[indices]

    test_batch = batch


def floats(*shape: int) -> np.ndarray:
    return rng.standard_normal(shape, np.float32)


def trainer_of(world: World, model: nn.Layer, task: Task, samples: Batches, optimiser: Any, **options: Any) -> Any:
    return mpitrain.Trainer(
        world, model, task, samples, optimiser, lr=LR, global_batch=samples.size, epochs=10**6, **options
    )


def in_turns(ways: Sequence[Callable[[], object]], rounds: int, calls: int) -> list[float]:
    """Return the median seconds of a call of each way. The first call of a turn finds another's data in the caches."""
    seconds = np.empty((rounds, len(ways)))
    for row in seconds:
        for number, way in enumerate(ways):
            if calls > 1:
                way()
            began = time.process_time()
            for _ in range(calls):
                way()
            row[number] = (time.process_time() - began) / calls
    return list(np.median(seconds, axis=0).tolist())


def check(name: str, steps: Sequence[Callable[[], float]], tolerance: float) -> None:
    """Raise ArithmeticError if the losses of the first steps differ."""
    for number in range(1, CHECKED_STEPS + 1):
        found, *expected = (step() for step in steps)
        if not np.allclose(found, expected, rtol=tolerance, atol=0):
            raise ArithmeticError(f"{name}, step {number}: the module has a loss of {found}, expected {expected}")


# Beside today's networks


def peak_bytes(step: Callable[[], object]) -> int:
    """Return the most memory that a step takes at once besides what stays: NumPy's arrays, and the pool's."""
    memory.pool.trim()
    before = memory.pool.figures().used
    highest, take = 0, memory.pool.take

    def counted(nbytes: int) -> tuple[int, int]:
        nonlocal highest
        taken = take(nbytes)
        highest = max(highest, memory.pool.figures().used - before + tracemalloc.get_traced_memory()[0])
        return taken

    memory.pool.take = counted
    tracemalloc.start()
    try:
        step()
        return max(highest, tracemalloc.get_traced_memory()[1])
    finally:
        tracemalloc.stop()
        del memory.pool.take


def beside_explicit(world: World, name: str, rounds: int) -> dict[str, Any]:
    if name == "gpt":
        ids = rng.integers(0, 256, (16, 129))
        explicit, module, optimiser = gpt(SIZES["nano"]), ours.GPT(SIZES["nano"]), AdamW
        samples = Batches(ids[:, :-1], ids[:, 1:])
    else:
        explicit, module, optimiser = resnet(20, (28, 28, 1), 10, "local"), ours.ResNet20(1, 10), SGD
        samples = Batches(floats(64, 28, 28, 1), rng.integers(0, 10, 64))
    today = trainer_of(world, explicit, CLASSES, samples, optimiser, graphs=False)
    values = dict(today.weights())
    pairs = zip((*explicit.parameters(), *explicit.buffers()), (*module.parameters(), *module.buffers()), strict=True)
    taped = trainer_of(world, module, CLASSES, samples, optimiser, initial={b.name: values[a.name] for a, b in pairs})
    check(name, [lambda: taped.step().loss, lambda: today.step().loss], 1e-4)
    seconds = dict(zip(("plain", "explicit"), in_turns([taped.step, today.step], rounds, 1), strict=True))
    return {"seconds": seconds, "bytes": [peak_bytes(taped.step), peak_bytes(today.step)]}


# Beside PyTorch


class Job(NamedTuple):
    """A network that both sides have by one name, its arguments, its batch, and the steps of a turn."""

    network: str
    arguments: tuple[int, ...]
    batch: Callable[[], tuple[Any, ...]]
    turn: int


def pictures() -> tuple[np.ndarray, np.ndarray, int]:
    pixels = rng.random((50 * 128, 784), np.float32)
    return pixels, pixels, 50


def graph() -> tuple[tuple[np.ndarray, ...], np.ndarray]:
    return (floats(1, 10_000, 64), *rng.integers(0, 10_000, (2, 1, 100_000))), floats(1, 10_000)


def rows(batch: int, features: int, classes: int) -> tuple[np.ndarray, np.ndarray, int]:
    return floats(200 * batch, features), rng.integers(classes, size=200 * batch), 200


JOBS = {
    "mlp": Job("perceptron", (784, 128, 10), partial(rows, 32, 784, 10), 20),
    "mlp-wide": Job("perceptron", (520, 760, 380, 26), partial(rows, 96, 520, 26), 8),
    "vae": Job("VAE", (784, 512, 32), pictures, 5),
    "fourier": Job("FourierOperator", (32, 4, 12), lambda: (floats(16, 64, 64, 1), floats(16, 64, 64, 1)), 1),
    "graph": Job("GraphNetwork", (64, 3), graph, 1),
    "physics": Job("HeatResidual", (64, 4), lambda: (floats(4096, 2), np.zeros((4096, 1), np.float32)), 2),
    "physics-small": Job("HeatResidual", (32, 3), lambda: (floats(256, 2), np.zeros((256, 1), np.float32)), 10),
}


def cross_entropy(logits: np.ndarray, pixels: np.ndarray) -> np.ndarray:
    return (np.logaddexp(0, logits) - pixels * logits).sum(axis=-1)


def squared_error(output: np.ndarray, targets: np.ndarray) -> np.ndarray:
    return ((output - targets) ** 2).sum(axis=-1)


def batches_of(trainer: Any) -> list[np.ndarray]:
    """Return the samples of each step of a trainer's first epoch."""
    return [trainer.batches.dealt(step, 0).samples for step in range(trainer.steps_an_epoch)]


def torch_step(job: Job, trainer: Any, samples: Batches, compiles: bool = False) -> Callable[[], float]:
    """Return a step of the job's twin, from the trainer's weights, with the same loss and the fused optimiser."""
    name = "FunctionalHeatResidual" if compiles and job.network == "HeatResidual" else job.network
    model = getattr(theirs, name)(*job.arguments)
    weights, shapes = dict(trainer.weights()), {name: one.shape for name, one in model.state_dict().items()}
    turned = {name: (array.T if name.endswith(".weight") else array).copy() for name, array in weights.items()}
    model.load_state_dict({name: torch.from_numpy(array).reshape(shapes[name]) for name, array in turned.items()})
    kind = partial(torch.optim.SGD, momentum=0.9) if job.network == "perceptron" else torch.optim.AdamW
    optimiser = kind(model.parameters(), LR, weight_decay=0, fused=True)
    inputs = [*map(torch.from_numpy, samples.inputs if isinstance(samples.inputs, tuple) else (samples.inputs,))]
    every, predictions = [*inputs, torch.from_numpy(samples.targets)], samples.size * samples.predictions
    batches = itertools.cycle(map(torch.from_numpy, batches_of(trainer)))

    def loss_of(inputs: list[torch.Tensor], targets: torch.Tensor) -> torch.Tensor:
        if job.network == "perceptron":
            return torch.nn.functional.cross_entropy(model(*inputs), targets)
        if job.network == "VAE":
            logits, divergence = model(*inputs)
            error = torch.nn.functional.binary_cross_entropy_with_logits(logits, targets, reduction="sum")
            return error / predictions + divergence
        return torch.nn.functional.mse_loss(model(*inputs), targets, reduction="sum") / predictions

    forward = torch.compile(loss_of, dynamic=False) if compiles else loss_of

    def step() -> float:
        chosen = next(batches)
        *inputs, targets = (array.index_select(0, chosen) for array in every)
        loss = forward(inputs, targets)
        optimiser.zero_grad(set_to_none=True)
        loss.backward()
        optimiser.step()
        return float(loss.item())

    return step


def beside_peers(world: World, name: str, rounds: int, compilers: Sequence[str]) -> dict[str, Any]:
    job = JOBS[name]
    samples = Batches(*job.batch())
    task = Task.from_function(cross_entropy if name == "vae" else squared_error)
    task, optimiser = (CLASSES, SGD) if job.network == "perceptron" else (task, partial(AdamW, weight_decay=0))

    def trainer(graphs: bool) -> Any:
        return trainer_of(world, getattr(ours, job.network)(*job.arguments), task, samples, optimiser, graphs=graphs)

    plain = trainer(graphs=False)
    ways = {"plain": lambda: plain.step().loss, "PyTorch": torch_step(job, plain, samples)}
    if getattr(plain.model, "static", True):
        replayed = trainer(graphs=True)
        ways = {"replayed": lambda: replayed.step().loss} | ways
        if "torch" in compilers:
            ways["torch.compile"] = torch_step(job, plain, samples, compiles=True)
        if "jax" in compilers:
            from jax_models import jitted_step

            ways["jax.jit"] = jitted_step(
                job.network, dict(plain.weights()), LR, map(samples.batch, itertools.cycle(batches_of(plain)))
            )
    check(name, list(ways.values()), 0.03 if name == "vae" else 1e-3)  # their noise differs
    return {"seconds": dict(zip(ways, in_turns(list(ways.values()), rounds, job.turn), strict=True))}


OPERATIONS = {
    "a + b": "a + b",
    "a * b": "a * b",
    "a * 2.0": "a * 2.0",
    "np.tanh(a)": "torch.tanh(a)",
    "a.sum()": "a.sum()",
    "a[1:]": "a[1:]",
    "a.reshape(2, 8)": "a.reshape(2, 8)",
    "a @ b": "a @ b",
}
"""Ours and PyTorch's, on matrices of 4 x 4."""


def recording(ours: str, theirs: str, rounds: int, calls: int = 200) -> dict[str, float]:
    """Return the seconds of one operation with a gradient on both sides. Both keep all that they record."""
    found = np.empty((rounds, 2))

    def timed(text: str, a: Any, b: Any) -> float:
        names = {"a": a * 1, "b": b * 1, "np": np, "torch": torch, "kept": []}
        return timeit.timeit(f"kept.append({text})", "import gc; gc.enable()", number=calls, globals=names) / calls

    for row in found:
        row[0] = mpitrain.grad(lambda a: (0.0, timed(ours, a, a)), has_aux=True)(floats(4, 4))[1]
        row[1] = timed(theirs, *torch.randn(2, 4, 4, requires_grad=True))
    return dict(zip(("plain", "PyTorch"), np.median(found, axis=0).tolist(), strict=True))


def main(
    *,
    only: list[str] | None = None,
    compilers: list[Literal["jax", "torch"]] | None = None,
    rounds: int = 30,
    json: Path | None = None,
) -> None:
    """Measure, and print a table.

    Parameters
    ----------
    only
        Some of gpt, resnet20, mlp, mlp-wide, vae, fourier, graph, physics, physics-small and operations.
    compilers
        Further peers of the steps that are replayed: jax.jit, which needs JAX installed, and torch.compile.
    """
    torch.set_num_threads(1)
    limit_threads(1)
    measured: dict[str, dict[str, Any]] = {}
    with mpitrain.init("solo") as world:
        for name in only or ("gpt", "resnet20", *JOBS, "operations"):
            if name == "operations":
                measured |= {one: {"seconds": recording(one, OPERATIONS[one], 5 * rounds)} for one in OPERATIONS}
            elif name in JOBS:
                measured[name] = beside_peers(world, name, rounds, compilers or ())
            else:
                measured[name] = beside_explicit(world, name, rounds)
    table = Table("", "ours", "ms", "beside", "its ms", "ratio", "peak, MB", "its peak, MB")
    for name, found in measured.items():
        peaks = [f"{nbytes / 1e6:.2f}" for nbytes in found.get("bytes", ())]
        for (way, own), (peer, other) in itertools.combinations(found["seconds"].items(), 2):
            if way == "replayed" or (way == "plain" and peer in ("PyTorch", "explicit")):
                times = way, f"{own * 1e3:.4g}", peer, f"{other * 1e3:.4g}", f"{other / own:.3f}"
                table.add_row(name.replace("[", "\\["), *times, *peaks)
    Console().print(table)
    if json is not None:
        write_json(json, measured)


if __name__ == "__main__":
    app = cyclopts.App(default_parameter=cyclopts.Parameter(consume_multiple=True))
    app.default(main)
    app()
