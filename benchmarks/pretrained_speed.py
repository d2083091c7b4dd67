"""Fine-tuning of published models beside transformers on PyTorch, in one job and in turns.

    python benchmarks/pretrained_speed.py
    python benchmarks/pretrained_speed.py --models bert resnet
    mpirun -n 2 python benchmarks/pretrained_speed.py

A step is the forward, the backward and AdamW, in float32, without dropout, on one thread for each rank. Both sides
start from the published weights, and get the same random samples; their first losses must agree. PyTorch has its fused
AdamW and attention, and on several ranks DistributedDataParallel over gloo, with gradients that are views of its
buckets. Its ResNet runs with channels first and last, and the faster one counts. Batch norms see their own rank's
images on both sides. Medians, on the rank where they are largest; a ratio above 1 says how many times faster ours is.

The Qwen3 has SmolLM2's sizes and random weights. With LoRA the other side is PEFT, with the same modules. In the padded
batches each rank's texts have 128, 64, 40 and 24 tokens, and only the second half of a chat has a loss. PyTorch's
decoder gets no mask there: with padding on the right it needs none, and is faster without.

It needs the extra `[test-torch]`, 2 GB of models from the Hugging Face hub, and up to 7 GB of memory for each rank.
"""

import gc
import tempfile
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import cyclopts
import numpy as np
import peft
import torch
import transformers
from rich.console import Console
from rich.table import Table
from safetensors.torch import save_model
from torch import distributed, nn
from versus_torch import TOLERANCE, join

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.base.memory import give_back
from mpitrain.base.native import kernel_path
from mpitrain.data import IGNORED, Batch
from mpitrain.engines.cores import limit_threads
from mpitrain.models import CLASSES, NEXT_TOKEN, pretrained
from mpitrain.optim import AdamW
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.flags import Whole
from mpitrain.world import World

LR = 1e-5
WEIGHT_DECAY = 0.01
LENGTH = 128  # tokens of a sample
LENGTHS = (128, 64, 40, 24)  # of padded samples, in turns: half of their positions are real
SIDE = 224  # pixels of an image
LABELS = 10
IDS = range(1000, 30_000)  # ordinary tokens in all vocabularies
RANDOM = "random/Qwen3-135M"
QWEN3 = {
    "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536, "num_hidden_layers": 30, "head_dim": 64,
    "num_attention_heads": 9, "num_key_value_heads": 3, "tie_word_embeddings": True,
}  # fmt: skip


class Job(NamedTuple):
    name: str
    kind: Literal["text", "texts", "images"]
    batch: int  # of a rank
    lora: int | None = None
    padded: bool = False


JobName = Literal["gpt2", "smollm2", "bert", "resnet", "qwen3", "distilbert", "vit", "lora", "chats", "reviews"]
JOBS: dict[JobName, Job] = {
    "gpt2": Job("openai-community/gpt2", "text", 4),
    "smollm2": Job("HuggingFaceTB/SmolLM2-135M-Instruct", "text", 4),
    "bert": Job("google-bert/bert-base-uncased", "texts", 4),
    "resnet": Job("microsoft/resnet-50", "images", 8),
    "qwen3": Job(RANDOM, "text", 4),
    "distilbert": Job("distilbert/distilbert-base-uncased", "texts", 4),
    "vit": Job("google/vit-base-patch16-224", "images", 4),
    "lora": Job("HuggingFaceTB/SmolLM2-135M-Instruct", "text", 4, lora=8),
    "chats": Job("HuggingFaceTB/SmolLM2-135M-Instruct", "text", 4, padded=True),
    "reviews": Job("google-bert/bert-base-uncased", "texts", 4, padded=True),
}


def draw_batch(job: Job, count: int) -> Batch:
    """Return `count` samples, the same on every rank."""
    generator = np.random.default_rng(0)
    if job.kind == "images":
        images = generator.standard_normal((count, SIDE, SIDE, 3), np.float32)
        return Batch(images, generator.integers(LABELS, size=count))
    ids = generator.integers(IDS.start, IDS.stop, (count, LENGTH + 1))
    targets = ids[:, 1:] if job.kind == "text" else generator.integers(LABELS, size=count)
    if not job.padded:
        return Batch(ids[:, :-1], targets)
    lengths, places = np.resize(LENGTHS, (count, 1)), np.arange(LENGTH)
    mask = places < lengths
    if job.kind == "text":
        targets = np.where(mask & (places >= lengths // 2), targets, IGNORED)
    return Batch(ids[:, :-1], targets, mask)


class OneBatch:
    """Samples that are one global batch. Each rank gets the same ones in every step."""

    def __init__(self, batch: Batch):
        self.count = self.test_count = len(batch.targets)
        self.batch = self.test_batch = batch.rows

    def order_of_epoch(self, global_batch: int, seed: int, epoch: int) -> np.ndarray:
        return np.arange(self.count)


def our_trainer(world: World, job: Job, steps: int, precision: str = "fp32") -> mpitrain.Trainer:
    """Return a trainer whose data are one global batch, so that each epoch is a step."""
    text = job.kind == "text"
    model = pretrained(job.name, classes=None if text else LABELS, dropout=0.0, batch_norm="local", lora=job.lora)
    task, optimiser = NEXT_TOKEN if text else CLASSES, partial(AdamW, weight_decay=WEIGHT_DECAY)
    samples: Any = OneBatch(draw_batch(job, world.size * job.batch))
    return mpitrain.Trainer(
        world, model, task, samples, optimiser, lr=LR, global_batch=samples.count, epochs=steps, precision=precision
    )


class Twin:
    """The same training as that of `ours`, which has not begun, by transformers."""

    def __init__(self, ours: mpitrain.Trainer, job: Job, memory: torch.memory_format, autocast: bool = False):
        self.autocast = autocast
        self.model = their_network(ours, job).to(memory_format=memory)
        mine = draw_batch(job, ours.global_batch).rows(ours.batches.dealt(0, 0).samples)
        self.inputs, self.targets = torch.from_numpy(mine.inputs), torch.from_numpy(mine.targets)
        self.more = {"attention_mask": torch.from_numpy(mine.mask)} if job.padded and job.kind == "texts" else {}
        if job.kind == "images":
            self.inputs = self.inputs.permute(0, 3, 1, 2).contiguous(memory_format=memory)
        learning = [p for p in self.model.parameters() if p.requires_grad]
        weights, others = ([p for p in learning if (p.ndim > 1) == decays] for decays in (True, False))
        groups = [{"params": weights, "weight_decay": WEIGHT_DECAY}, {"params": others, "weight_decay": 0.0}]
        self.optimiser = torch.optim.AdamW(groups, LR, fused=True)
        if ours.world.size > 1:
            self.model = nn.parallel.DistributedDataParallel(self.model, gradient_as_bucket_view=True)

    def step(self) -> float:
        """Train on this rank's samples, and return their mean loss."""
        with torch.autocast("cpu", torch.bfloat16, self.autocast):
            logits = self.model(self.inputs, **self.more).logits
            loss = nn.functional.cross_entropy(logits.flatten(0, -2), self.targets.flatten())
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
    attention = None if config.model_type == "resnet" else "sdpa"
    network: nn.Module = kind.from_pretrained(
        job.name, config=config, dtype=torch.float32, attn_implementation=attention, ignore_mismatched_sizes=True
    )
    if job.kind != "text":
        new = {"head": [layer for layer in network.modules() if isinstance(layer, nn.Linear)][-1]}
        new |= {"pool.dense": network.get_submodule("pre_classifier")} if config.model_type == "distilbert" else {}
        values = {name: torch.tensor(value.T) for name, value in ours.weights() if name.startswith(tuple(new))}
        for name, layer in new.items():
            layer.load_state_dict({"weight": values[f"{name}.weight"], "bias": values[f"{name}.bias"]})
    if job.lora:
        network = peft.get_peft_model(
            network, peft.LoraConfig(r=job.lora, lora_alpha=2 * job.lora, target_modules="all-linear")
        )
    return network.train()


def with_files(job: Job, folder: str) -> Job:
    """Return the job with a model that can be loaded: a random one is written into `folder`, the same on each rank."""
    if job.name != RANDOM:
        return job
    torch.manual_seed(0)
    model = transformers.Qwen3ForCausalLM(transformers.Qwen3Config(**QWEN3))
    model.config.to_json_file(f"{folder}/config.json")  # `save_pretrained` would write on rank 0 only
    save_model(model, f"{folder}/model.safetensors", {"format": "pt"})
    return job._replace(name=folder)


def measure(world: World, job: Job, rounds: int) -> dict[str, Any]:
    """Return the seconds of a step on each side. Raises ArithmeticError, on all ranks, if their losses differ."""
    ours = our_trainer(world, job, 2 + rounds)
    theirs = {"PyTorch": Twin(ours, job, torch.contiguous_format)}
    if "resnet" in job.name:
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
        "unit": "images" if job.kind == "images" else "tokens",
        "units": ours.global_batch * (1 if job.kind == "images" else LENGTH // 2 if job.padded else LENGTH),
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
            with tempfile.TemporaryDirectory() as folder:
                found = measure(world, with_files(JOBS[model], folder), rounds)
            rows.append({"job": model, "model": JOBS[model].name} | found)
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
    table = Table("job", "side", "ms", "a second", "/ mpitrain", title=title, title_justify="left")
    for row in measured["rows"]:
        for side, seconds in row["seconds"].items():
            rate, ratio = f"{row['units'] / seconds:.1f} {row['unit']}", seconds / row["seconds"]["mpitrain"]
            table.add_row(row["job"], side, f"{1e3 * seconds:.0f}", rate, f"{ratio:.2f}")
    Console().print(table)


if __name__ == "__main__":
    cyclopts.run(main)
