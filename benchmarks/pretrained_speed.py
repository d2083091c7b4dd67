"""Fine-tuning of published models beside transformers on PyTorch, in one job and in turns.

    python benchmarks/pretrained_speed.py
    python benchmarks/pretrained_speed.py --models bert resnet
    mpirun -n 2 python benchmarks/pretrained_speed.py

A step is the forward, the backward and AdamW, in float32, without dropout, on one thread for each rank. Both sides
start from the published weights, and get the same random samples; their first losses must agree. PyTorch has its fused
AdamW and attention, and on several ranks DistributedDataParallel over gloo, with gradients that are views of its
buckets. Its ResNet runs with channels first and last, and the faster one counts. Batch norms see their own rank's
images on both sides. Medians, on the rank where they are largest; a ratio above 1 says how many times faster ours is.

It needs the extra `[test-torch]`, 1.4 GB of models from the Hugging Face hub, and up to 7 GB of memory for each rank.
"""

import gc
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import cyclopts
import numpy as np
import torch
import transformers
from rich.console import Console
from rich.table import Table
from torch import distributed, nn
from versus_torch import TOLERANCE, join

import mpitrain
from mpitrain.data import from_dataset
from mpitrain.engines.cores import limit_threads
from mpitrain.files import write_json
from mpitrain.measure.alternating import take_turns
from mpitrain.memory import give_back
from mpitrain.models import CLASSES, NEXT_TOKEN, pretrained
from mpitrain.native import kernel_path
from mpitrain.optim import AdamW
from mpitrain.training.command.flags import Whole
from mpitrain.world import World

LR = 1e-5
WEIGHT_DECAY = 0.01
LENGTH = 128  # tokens of a sample
SIDE = 224  # pixels of an image
LABELS = 10
IDS = range(1000, 30_000)  # ordinary tokens in all three vocabularies


class Job(NamedTuple):
    name: str
    kind: Literal["text", "texts", "images"]
    batch: int  # of a rank


JobName = Literal["gpt2", "smollm2", "bert", "resnet"]
JOBS: dict[JobName, Job] = {
    "gpt2": Job("openai-community/gpt2", "text", 4),
    "smollm2": Job("HuggingFaceTB/SmolLM2-135M-Instruct", "text", 4),
    "bert": Job("google-bert/bert-base-uncased", "texts", 4),
    "resnet": Job("microsoft/resnet-50", "images", 8),
}


def draw_batch(job: Job, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the inputs and the targets of `count` samples, the same on every rank."""
    generator = np.random.default_rng(0)
    if job.kind == "images":
        return generator.standard_normal((count, SIDE, SIDE, 3), np.float32), generator.integers(LABELS, size=count)
    ids = generator.integers(IDS.start, IDS.stop, (count, LENGTH + 1))
    return ids[:, :-1], ids[:, 1:] if job.kind == "text" else generator.integers(LABELS, size=count)


def our_trainer(world: World, job: Job, steps: int) -> mpitrain.Trainer:
    """Return a trainer whose data are one global batch, so that each epoch is a step."""
    text = job.kind == "text"
    model = pretrained(job.name, classes=None if text else LABELS, dropout=0.0, batch_norm="local")
    items = list(zip(*draw_batch(job, world.size * job.batch), strict=True))
    task, optimiser = NEXT_TOKEN if text else CLASSES, partial(AdamW, weight_decay=WEIGHT_DECAY)
    samples = from_dataset(items, items)
    return mpitrain.Trainer(world, model, task, samples, optimiser, lr=LR, global_batch=len(items), epochs=steps)


class Twin:
    """The same training as that of `ours`, which has not begun, by transformers."""

    def __init__(self, ours: mpitrain.Trainer, job: Job, memory: torch.memory_format):
        self.model = their_network(ours, job).to(memory_format=memory)
        mine = ours.batches.dealt(0, 0).samples
        self.inputs, self.targets = (torch.from_numpy(part[mine]) for part in draw_batch(job, ours.global_batch))
        if job.kind == "images":
            self.inputs = self.inputs.permute(0, 3, 1, 2).contiguous(memory_format=memory)
        weights, others = ([p for p in self.model.parameters() if (p.ndim > 1) == decays] for decays in (True, False))
        groups = [{"params": weights, "weight_decay": WEIGHT_DECAY}, {"params": others, "weight_decay": 0.0}]
        self.optimiser = torch.optim.AdamW(groups, LR, fused=True)
        if ours.world.size > 1:
            self.model = nn.parallel.DistributedDataParallel(self.model, gradient_as_bucket_view=True)

    def step(self) -> float:
        """Train on this rank's samples, and return their mean loss."""
        loss = nn.functional.cross_entropy(self.model(self.inputs).logits.flatten(0, -2), self.targets.flatten())
        self.optimiser.zero_grad(set_to_none=True)
        loss.backward()
        self.optimiser.step()
        return loss.item()


def their_network(ours: mpitrain.Trainer, job: Job) -> nn.Module:
    """Return the published network without dropout; a classifier gets the new head of ours."""
    config = transformers.AutoConfig.from_pretrained(job.name, use_cache=False)
    config.update({name: 0.0 for name in config.to_dict() if name.endswith(("pdrop", "dropout", "dropout_prob"))})
    config.num_labels = LABELS
    kind: Any = {
        "text": transformers.AutoModelForCausalLM,
        "texts": transformers.AutoModelForSequenceClassification,
        "images": transformers.AutoModelForImageClassification,
    }[job.kind]
    attention = None if job.kind == "images" else "sdpa"
    network: nn.Module = kind.from_pretrained(
        job.name, config=config, dtype=torch.float32, attn_implementation=attention, ignore_mismatched_sizes=True
    )
    if job.kind != "text":
        head = [layer for layer in network.modules() if isinstance(layer, nn.Linear)][-1]
        values = {name: torch.tensor(value.T) for name, value in ours.weights() if name.startswith("head.")}
        head.load_state_dict({"weight": values["head.weight"], "bias": values["head.bias"]})
    return network.train()


def measure(world: World, job: Job, rounds: int) -> dict[str, Any]:
    """Return the seconds of a step on each side. Raises ArithmeticError, on all ranks, if their losses differ."""
    ours = our_trainer(world, job, 2 + rounds)
    theirs = {"PyTorch": Twin(ours, job, torch.contiguous_format)}
    if job.kind == "images":
        theirs["PyTorch, channels last"] = Twin(ours, job, torch.channels_last)
    expected = ours.step().loss
    for name, twin in theirs.items():
        found = float(world.allreduce(np.array([twin.step()]), "mean")[0])
        if not abs(found - expected) <= TOLERANCE * expected:
            raise ArithmeticError(f"{job.name}: {name} has a loss of {found}, expected ours, {expected}")
    sides = {"mpitrain": ours} | theirs
    samples = take_turns(world, [side.step for side in sides.values()], rounds)
    ours.close()
    seconds = dict(zip(sides, np.median(samples, axis=0).tolist(), strict=True))
    return {
        "model": job.name,
        "unit": "images" if job.kind == "images" else "tokens",
        "units": ours.global_batch * (1 if job.kind == "images" else LENGTH),
        "seconds": seconds,
        "ratio": min(seconds[name] for name in theirs) / seconds["mpitrain"],
    }


def main(
    *,
    models: Annotated[tuple[JobName, ...], cyclopts.Parameter(consume_multiple=True)] = tuple(JOBS),
    rounds: Whole = 5,
    json: Path | None = None,
) -> None:
    """Measure, and print a table.

    Parameters
    ----------
    rounds
        Steps of each side that count. Two more come before them.
    """
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    with mpitrain.init() as world:
        limit_threads(1)
        if world.size > 1:
            join(world)
        rows = []
        for model in models:
            rows.append(measure(world, JOBS[model], rounds))
            gc.collect()
            give_back()
        if world.size > 1:
            distributed.destroy_process_group()
        versions = {"torch": torch.__version__, "transformers": transformers.__version__}
        measured = {"ranks": world.size, "kernels": kernel_path().name, **versions, "rows": rows}
        if world.rank == 0:
            show(measured)
        if world.rank == 0 and json is not None:
            write_json(json, measured)


def show(measured: dict[str, Any]) -> None:
    title = "{ranks} x 1 core, {kernels}; PyTorch {torch}, transformers {transformers}".format_map(measured)
    table = Table("model", "side", "ms", "a second", "/ mpitrain", title=title, title_justify="left")
    for row in measured["rows"]:
        for side, seconds in row["seconds"].items():
            rate, ratio = f"{row['units'] / seconds:.1f} {row['unit']}", seconds / row["seconds"]["mpitrain"]
            table.add_row(row["model"].partition("/")[2], side, f"{1e3 * seconds:.0f}", rate, f"{ratio:.2f}")
    Console().print(table)


if __name__ == "__main__":
    cyclopts.run(main)
