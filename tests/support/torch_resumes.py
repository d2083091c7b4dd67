"""Random PyTorch programs that stop and resume: under `mpitrain.torch.State`, and as a plain loop with `torch.save`.

python torch_resumes.py ddp|fsdp SEED...      compares them on the ranks of a job
"""

import random
import sys
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn, optim
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.optim import lr_scheduler as rates
from torch.utils.data import DistributedSampler
from torchdata import nodes
from torchdata.stateful_dataloader import StatefulDataLoader

from mpitrain.data import epoch_order

SAMPLES, BATCH, STEPS, SEED = 23, 6, 12, 3

OPTIMISERS = {
    "sgd": partial(optim.SGD, momentum=0.9, nesterov=True),
    "adamw": optim.AdamW,
    "fused": partial(optim.Adam, fused=True),
    "amsgrad": partial(optim.Adam, amsgrad=True, foreach=True),
    "nadam": optim.NAdam,
    "rmsprop": partial(optim.RMSprop, momentum=0.5, centered=True),
    "adagrad": optim.Adagrad,
}
SCHEDULERS = {
    "none": lambda one: None,
    "step": lambda one: rates.MultiStepLR(one, [2, 7], 0.5),
    "restarts": lambda one: rates.CosineAnnealingWarmRestarts(one, 2, 2),
    "cycle": lambda one: rates.OneCycleLR(one, 0.05, STEPS + 1, cycle_momentum=False),
    "lambda": lambda one: rates.LambdaLR(one, lambda step: 1 / (1 + step)),
    "phases": lambda one: rates.SequentialLR(one, [rates.LinearLR(one, 0.1, 1, 3), rates.ExponentialLR(one, 0.9)], [3]),
    "chained": lambda one: rates.ChainedScheduler([rates.ConstantLR(one, 0.5, 4), rates.StepLR(one, 3)]),
    "plateau": lambda one: rates.ReduceLROnPlateau(one, factor=0.5, patience=1),
}
WRAPPERS = {
    "none": lambda layer: layer,
    "compiled": partial(torch.compile, backend="eager"),
    "recomputed": checkpoint_wrapper,
    "both": lambda layer: torch.compile(checkpoint_wrapper(layer), backend="eager"),
}
OWN_LOADERS = "shuffled", "sampler", "workers", "nodes"
DATA_SETS = {"set": {}, "set_cut": {"microbatches": 2}, "set_workers": {"workers": 2}}
PLACES = "first", "before_backward", "last", "zeros"


class Program(NamedTuple):
    optimiser: str
    scheduler: str
    loader: str
    zero_grad: str
    has_scaler: bool
    stops: list[int]
    wrappers: list[list[str]]  # at each start: of the two blocks, and of the model

    @classmethod
    def draw(cls, seed, loaders=(*OWN_LOADERS, *DATA_SETS)):
        draw = random.Random(seed)
        loader = loaders[seed % len(loaders)]
        stops = sorted(draw.sample(range(1, STEPS), 2))
        wrappers = [draw.choices(list(WRAPPERS), k=3) for _ in range(3)]
        kinds = [draw.choice(list(one)) for one in (OPTIMISERS, SCHEDULERS)]
        return cls(*kinds, loader, draw.choice(PLACES), draw.random() < 0.4, stops, wrappers)


class Average:
    """A moving average that is no module."""

    def __init__(self, model):
        self.shadows = [one.detach().clone() for one in model.parameters()]

    def update(self, model):
        for shadow, one in zip(self.shadows, model.parameters(), strict=True):
            shadow.lerp_(one.detach(), 0.1)

    def state_dict(self):
        return {"shadows": self.shadows}

    def load_state_dict(self, state):
        self.shadows = state["shadows"]


def loader_of(kind, points):
    rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    sampler = DistributedSampler(points, size, rank)
    if kind == "nodes":
        samples = nodes.Mapper(nodes.SamplerWrapper(sampler), points.__getitem__)
        return nodes.Loader(nodes.Mapper(nodes.Batcher(samples, BATCH), torch.stack))
    if kind == "shuffled":
        return StatefulDataLoader(points[rank::size], BATCH, shuffle=True)
    return StatefulDataLoader(points, BATCH, sampler=sampler, num_workers=int(kind == "workers"))


def endless(loader, done):
    """Yield batches, and make each iterator as late as possible."""
    sampler = getattr(loader, "sampler", None)
    for epoch in count(max(done - 1, 0) // len(loader) if isinstance(sampler, DistributedSampler) else 0):
        if isinstance(sampler, DistributedSampler):
            sampler.set_epoch(epoch)
        yield from loader


class Training:
    """The objects of a program at one start."""

    def __init__(self, program, wrappers=("none",) * 3, exchange=""):
        torch.manual_seed(SEED)
        self.program, self.seen = program, []
        self.points = torch.randn(SAMPLES, 4, dtype=torch.float64)
        is_own = program.loader in OWN_LOADERS
        blocks = [nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Dropout(0.2 * is_own)).double() for _ in range(2)]
        self.plain = nn.Sequential(*blocks)
        model = nn.Sequential(*(WRAPPERS[name](block) for name, block in zip(wrappers, blocks, strict=False)))
        if exchange == "fsdp":
            from torch.distributed.device_mesh import init_device_mesh
            from torch.distributed.fsdp import fully_shard

            for block in blocks:
                fully_shard(block, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.model = WRAPPERS[wrappers[2]](nn.parallel.DistributedDataParallel(model) if exchange == "ddp" else model)
        groups = [{"params": blocks[0].parameters()}, {"params": blocks[1].parameters(), "lr": 0.01}]
        self.optimiser = OPTIMISERS[program.optimiser](groups, lr=0.03)
        self.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=4, enabled=program.has_scaler)
        self.others = {
            "optimiser": self.optimiser,
            "scheduler": SCHEDULERS[program.scheduler](self.optimiser),
            "scaler": self.scaler,
            "average": Average(self.plain),
            "loader": loader_of(program.loader, self.points) if is_own else None,
        }
        if program.zero_grad == "last":  # then State cannot ask it where its tensors are
            self.others["average"].loader = self.others["loader"]

    def step(self, number, batches, backward):
        place, scheduler = self.program.zero_grad, self.others["scheduler"]
        if place in ("first", "zeros"):
            self.optimiser.zero_grad(set_to_none=place == "first")
        for batch in batches:
            self.seen += batch.tolist()
            loss = (self.model(batch) - batch).square().mean()
            if place == "before_backward":
                self.optimiser.zero_grad()
            overflows = self.program.has_scaler and number in (2, 7)
            backward(self.scaler.scale(loss * (torch.inf if overflows else 1)))
        self.scaler.step(self.optimiser)
        self.scaler.update()
        if place == "last":
            self.optimiser.zero_grad()
        self.others["average"].update(self.plain)
        if scheduler is not None:
            scheduler.step(*[number % 5] * (self.program.scheduler == "plateau"))

    def result(self):
        tensors = [*self.plain.parameters(), *self.others["average"].shadows]
        whole = [one.full_tensor() if hasattr(one, "placements") else one for one in tensors]
        settings = [*(group["lr"] for group in self.optimiser.param_groups), self.scaler.get_scale()]
        return torch.cat([*(one.detach().ravel() for one in whole), torch.tensor(settings)])


def by_hand(program, folder, exchange=""):
    """Return the final numbers of a program that keeps its own checkpoint, and the samples that it has seen."""
    file, seen = Path(folder, f"{dist.get_rank() if exchange else 0}.pt"), []
    for done, last in zip([0, *program.stops], [*program.stops, STEPS], strict=True):
        training = Training(program, exchange=exchange)
        kept = {name: one for name, one in ({"model": training.plain} | training.others).items() if one is not None}
        if done:
            stored = torch.load(file, weights_only=False)
            for name, one in kept.items():
                one.load_state_dict(stored[name])
            torch.set_rng_state(stored["generator"])
            for own in kept["optimiser"].state.values() if program.optimiser == "nadam" else ():
                own["mu_product"] = own["mu_product"].float()  # as it was: PyTorch's load has widened it
        batches = endless(kept["loader"], done) if "loader" in kept else None
        for number in range(done + 1, last + 1):
            epoch, at = divmod(number - 1, -(-SAMPLES // BATCH))
            indices = epoch_order(SAMPLES, SEED, epoch)[at * BATCH :][:BATCH]
            training.step(number, [next(batches) if batches else training.points[indices]], torch.Tensor.backward)
        torch.save({name: one.state_dict() for name, one in kept.items()} | {"generator": torch.get_rng_state()}, file)
        seen += training.seen
    return training.result(), seen


def under_state(program, folder, start, world=None, exchange=""):
    """Run one `start` of a program, from 0. Return the same as `by_hand` for that part."""
    from mpitrain.torch import State

    training, last = Training(program, program.wrappers[start], exchange), [*program.stops, STEPS][start]
    state = State(folder, world=world, progress="none", save_every=last, model=training.model, **training.others)
    if program.loader in OWN_LOADERS:
        batches = endless(training.others["loader"], state.step)
        for step in state.steps(last):
            training.step(step.number, [next(batches)], torch.Tensor.backward)
        return training.result(), training.seen
    for step in state.steps(training.points, global_batch=BATCH, epochs=3, seed=SEED, **DATA_SETS[program.loader]):
        if step.number > last:
            break
        training.step(step.number, step, step.backward)
    return training.result(), training.seen


if __name__ == "__main__":
    import mpitrain.torch  # noqa: F401

    dist.init_process_group("mpitrain")
    torch.compiler.set_stance("force_eager")
    way = sys.argv[1]
    for seed in map(int, sys.argv[2:]):
        drawn = Program.draw(seed, OWN_LOADERS)
        drawn = drawn._replace(has_scaler=drawn.has_scaler and way == "ddp")  # PyTorch cannot unscale shards on a CPU
        expected, samples = by_hand(drawn, ".", way)
        parts = [under_state(drawn, f"{way}{seed}", start, exchange=way) for start in range(3)]
        assert [one for _, seen in parts for one in seen] == samples, drawn
        assert torch.equal(parts[-1][0], expected), drawn
    dist.destroy_process_group()
