"""Every option of a run, declared once. A new option is a field here, and its use.

The values are plain, and None stands for a default that depends on other options, on the model or on the data.
"""

import inspect
import json
import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

from mpitrain.base.messages.sizes import parse_size
from mpitrain.base.messages.spelling import flag
from mpitrain.base.scalars import native_arguments
from mpitrain.data.catalogue import NAMES
from mpitrain.data.loading import request
from mpitrain.errors import UsageError
from mpitrain.models import MODELS, Recipe
from mpitrain.models.loss import REGRESSION_LOSSES
from mpitrain.models.recipe import SIZES
from mpitrain.ops.product_precision import INTERCHANGEABLE
from mpitrain.optim import OPTIMISERS
from mpitrain.optim import SCHEDULES as RATES
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import SIDES, sides_of
from mpitrain.parallel.pipeline_schedules import SCHEDULES
from mpitrain.training.description.fields import (
    FINITE,
    NOT_NEGATIVE,
    POSITIVE,
    SECONDS,
    SHARE,
    UTF8,
    WHOLE,
    WIDTHS,
    OnResume,
    Range,
    between,
    declarations,
    option,
)
from mpitrain.training.description.precision import PRECISIONS

AUTO = "auto"
"""The value of `mesh` that leaves it to the planner."""

ARRANGED = ("mesh", "shard", "microbatches", "recompute", "pipeline")
"""The options that the planner chooses."""

PARTS = 8
"""The parts of a reproducible run that names no number."""

Engine = Literal["auto", "mpi", "shared", "plain", "solo"]
"""The engine of a world."""


OWN = "own"
"""The `non_iid` of a program that gives each replica its samples."""


def _is_deal(text: str) -> bool:
    from mpitrain.data.non_iid import NonIID

    return text in ("none", OWN) or bool(NonIID.parse(text))


HEADINGS = (
    FIRST := "Model and data",
    STRATEGY := "Strategy",
    COMMUNICATION := "Communication",
    VIRTUAL := "Virtual ranks",
    FROM_FILES := "Resuming, and options from files",
    NETWORK := "Architecture",
    DATA := "Batches",
    OPTIMISATION := "Optimisation",
    COMPUTATION := "Computation",
    PARALLELISM := "Parallelism",
    OUTPUT := "Output",
    COLUMNS := "What to read from the data",
    FILES := "How a file is written",
)
"""The groups of options, in the order of --help."""

NOTED, FREE, DROPPED = OnResume.NOTED, OnResume.FREE, OnResume.DROPPED
ASKED_ANEW, LOCAL = OnResume.ASKED_ANEW, OnResume.LOCAL


def _is_mesh(text: str) -> bool:
    try:
        return text == AUTO or bool(sides_of(text))
    except UsageError:
        return False


FACTOR = r"\d{1,9}:0*[1-9]\d*(\.\d+)?"

MESH = Range(f"sizes such as data=2,tensor=2, of the dimensions {', '.join(SIDES)}", _is_mesh)
SLOW = Range("a rank and a factor of 1 or more, such as 1:4.0", re.compile(f"{FACTOR}(,{FACTOR})*").fullmatch)
PERIOD = Range("steps such as 500, or a time such as 30s, 10m or 2h", re.compile(r"0*[1-9]\d{0,8}[smh]?").fullmatch)
SEED = Range("0 or more", lambda seed: min(seed if isinstance(seed, tuple | list) else [seed]) >= 0)  # as in NumPy
LATENCY_HELP = "Instead of --network, a flat interconnect with this time for each message: 5ms, 1.5us (the default)."
BANDWIDTH_HELP = (
    "Instead of --network, a flat interconnect with this rate for each rank, in bits or bytes: 100Mb/s, 12.5GB/s, "
    "100Gbps (the default)."
)
FOLDER_NAME = Range("a name without /", lambda name: name not in ("", ".", "..") and "/" not in name)
IMAGE_SIZE = Range(
    "a side, or height and width, of 1 to 16384",
    lambda sides: len(sides) <= 2 and all(1 <= side <= 16384 for side in sides),
)


@dataclass(frozen=True, kw_only=True)
class FileOptions:
    """The options that differ from file to file, and so are not part of a run's schema."""

    target: str | None = option(
        FIRST,
        None,
        "Column of a table, or array, that is to be predicted. Several columns of numbers: a,b. For a folder with a "
        "folder of text files for each class: folder. For a pretrained model that continues text: the answers, or "
        "chosen,rejected to train preferences.",
        UTF8,
    )
    inputs: tuple[str, ...] | None = option(
        COLUMNS,
        None,
        "Columns or arrays to learn from. Default: all other columns; the array with a usual name, such as images or "
        "x.",
        UTF8,
    )
    numbers: tuple[str, ...] | None = option(
        COLUMNS,
        None,
        "Columns whose cells are plain numbers, though they look like classes, row numbers, dates or codes for missing "
        "cells.",
        UTF8,
    )
    missing: tuple[str, ...] | None = option(
        COLUMNS,
        None,
        "Numbers or words that stand for a missing cell of a table, such as -9999; in one column only: age=999.",
        UTF8,
    )
    serial_dates: tuple[str, ...] | None = option(
        COLUMNS, None, "Columns whose numbers are dates as Excel counts them: 45292 is 1 January 2024.", UTF8
    )
    lead: int | None = option(
        COLUMNS,
        None,
        "Learn a forecast from NetCDF, HDF5 or Zarr files with a time axis: the target is this many steps later.",
        POSITIVE,
    )
    history: int | None = option(
        COLUMNS, None, "Steps in the inputs of a forecast, each --lead after the one before. Default: 1.", POSITIVE
    )
    rollout: int | None = option(
        COLUMNS,
        None,
        "Steps of a forecast, each predicted from the one before. Default: 1, or as in the run that is used.",
        POSITIVE,
    )
    axes: str | None = option(
        COLUMNS,
        None,
        "Roles of the axes of fields, such as level=channel,step=time: time, space, member or channel. Default: by "
        "their coordinates.",
        UTF8,
    )
    separator: str | None = option(FILES, None, 'Delimiter between the cells of a CSV file, such as ";", tab or space.')
    decimal: str | None = option(FILES, None, "Decimal mark of the numbers in a table.", choices=(".", ","))
    encoding: str | None = option(
        FILES, None, "Encoding of a text file that is not UTF-8, such as windows-1252 or cp1251.", resume=OnResume.FREE
    )
    token_bits: int | None = option(
        FILES,
        None,
        "Bits of each token in a .bin or .npy file without a header or an index: 8, 16, 32 or 64.",
        Range("8, 16, 32 or 64", lambda bits: bits in (8, 16, 32, 64)),
        resume=OnResume.FREE,
    )
    header: int | None = option(
        FILES,
        None,
        "Number of the line that has the names of the columns; 0 if there is none.",
        Range("the number of a line, or 0 for no header", NOT_NEGATIVE.holds),
    )
    dates: str | None = option(
        FILES,
        None,
        "Whether the day (dmy) or the month (mdy) comes first in dates such as 01/02/2024.",
        choices=("dmy", "mdy"),
    )
    sheet: str | None = option(
        FILES, None, "Sheet of an xlsx file, or the key of a JSON file that holds the table.", UTF8
    )
    keep_rows: bool | None = option(
        FILES, None, "Use the rows of a table that look like totals, notes or a header, too."
    )

    def for_reader(self, **more: Any) -> request.Options:
        """Return the options that are given here, and `more`, as a reader takes them."""
        given = {name: getattr(self, name, None) for name in request.Options.__dataclass_fields__ if name in OPTIONS}
        given |= {"target": None if self.target is None else (self.target,)} | more
        return request.Options(**{name: value for name, value in given.items() if value is not None})


@dataclass(frozen=True, kw_only=True)
class DataOptions(FileOptions):
    """The options that decide the schema of a run, besides the data."""

    ignore: tuple[str, ...] | None = option(COLUMNS, None, "Columns of a table that are left out.", UTF8)
    categories: tuple[str, ...] | None = option(
        COLUMNS,
        None,
        "Columns whose cells are categories, though they look like numbers; for the target: classes.",
        UTF8,
    )
    image_size: tuple[int, ...] | None = option(
        COLUMNS,
        None,
        "Side, or height and width, to which image files are scaled. Default: their own, up to 64, or that of a "
        "pretrained model.",
        IMAGE_SIZE,
    )
    tokenizer: str | None = option(
        COLUMNS,
        None,
        "Turn text into tokens: a tokenizer.json, or a model's name on the Hugging Face hub. Default: bytes, or the "
        "tokenizer of a pretrained model.",
        UTF8,
    )
    sequence: int | None = option(
        COLUMNS,
        None,
        "Length of a sample: bytes or tokens of text, or samples of audio. Default: depends on --size, or on the data.",
        POSITIVE,
    )


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What is trained, and on what. As the last base of `Options`, these come first in --help and config.toml."""

    model: str = option(
        FIRST,
        "auto",
        "Model to train: mlp, cnn, resnet20, resnet56, gpt, wav, textcnn, dlrm, drive, unet; auto: one that "
        "suits the data; or a pretrained model, by its folder or its name on the Hugging Face hub, such as "
        "distilbert/distilgpt2. Each has a recipe: defaults for the options that show none here. `mpitrain models` "
        "lists them.",
        UTF8,
    )
    data: str | None = option(
        FIRST,
        None,
        "A file or folder: a table, images, arrays, text, audio, series or ratings; `mpitrain data PATH` shows how "
        "it is read. Or a pattern of token, NetCDF, HDF5 or Zarr files, in quotes: 'runs/*.nc'. Or a name. Included: "
        "fashion, topics, vowels, lectures and road. Read from --data-dir: mnist, idx, cifar10, cifar100, arrays, "
        "safetensors, drive, wav, text, series and ratings. Default: the model's own.",
        UTF8,
    )


@native_arguments
@dataclass(frozen=True, kw_only=True)
class Options(DataOptions, Subject):
    """All options of a run."""

    from_scratch: bool | None = option(
        NETWORK, None, "Take only the architecture of a pretrained model, and start from random weights."
    )
    lora: int | None = option(
        NETWORK,
        None,
        "Train only low-rank adapters (LoRA) of this rank, such as 8, beside the frozen weights of a pretrained model. "
        "If --model is an adapter of PEFT, its rank goes on training it; without --lora it is merged.",
        POSITIVE,
    )
    lora_alpha: float | None = option(
        NETWORK,
        None,
        "The adapters are scaled by alpha / rank, as in PEFT. Default: twice the rank.",
        Range("a finite number above 0", lambda value: 0 < value < math.inf),
    )
    lora_modules: tuple[str, ...] | None = option(
        NETWORK,
        None,
        "The modules that get adapters, by PEFT's names: q_proj v_proj, or all-linear. Default: the linear ones of "
        "the blocks.",
        UTF8,
    )
    hidden: tuple[int, ...] | None = option(
        NETWORK, None, "Widths of the hidden linear layers, such as 1024 1024 (mlp, cnn).", WIDTHS
    )
    channels: tuple[int, ...] | None = option(
        NETWORK, None, "Channels of the one or two convolutions (cnn), or of each grid (unet).", WIDTHS
    )
    size: str | None = option(
        NETWORK,
        None,
        "Size of gpt: nano (4 blocks of width 128), or one of GPT-2: small or 124M, medium or 350M, large or 774M, xl "
        "or 1558M.",
        choices=SIZES,
    )
    layers: int | None = option(NETWORK, None, "Blocks of gpt. Default: by --size.", between(1, 1024))
    width: int | None = option(NETWORK, None, "Features at each position of gpt. Default: by --size.", POSITIVE)
    heads: int | None = option(NETWORK, None, "Attention heads of gpt. Default: by --size.", POSITIVE)
    experts: int | None = option(
        NETWORK,
        None,
        "Replace each mlp of gpt by a mixture of this many experts. --mesh expert=2 divides them between 2 ranks.",
        between(1, 1024),
    )
    experts_per_token: int | None = option(
        NETWORK, None, "How many of the experts each token goes to. Default: 2.", between(1, 1024)
    )
    dropout: float | None = option(
        NETWORK,
        None,
        "Dropout probability at the end of each residual branch (gpt). For a pretrained model it replaces every "
        "dropout; 0 switches them off.",
        SHARE,
    )
    batch_norm: str | None = option(
        NETWORK,
        None,
        "Normalise over the samples of all ranks (sync), or of each alone (local) (resnet20, resnet56, wav, unet).",
        choices=("sync", "local"),
    )
    data_dir: Path | None = option(
        DATA, None, "Folder or file to read, if --data is a name such as mnist.", UTF8, resume=LOCAL
    )
    augment: bool | None = option(DATA, None, "Shift and mirror the images at random in training.")
    batch: int | None = option(
        DATA, None, "Samples for each rank in each step.", POSITIVE, WHOLE, alias="--batch-size", keyword=True
    )
    global_batch: int | None = option(
        DATA, None, "Samples of all ranks together in each step, instead of --batch.", POSITIVE, WHOLE, keyword=True
    )
    microbatches: int | None = option(
        DATA,
        None,
        "Cut each rank's samples into this many parts, which go through the model one after the other; their "
        "gradients are added (gradient accumulation). This needs less memory. Batch normalisation sees one part at a "
        "time. Default: 1, and 4 for each stage of a pipeline if there are enough samples; for a pretrained model, "
        "enough to have at most 2,048 tokens in each; for gpt on your own data, to need about 2 GiB, or 8 on a GPU.",
        POSITIVE,
        WHOLE,
        resume=FREE,
        keyword=True,
    )
    epochs: int | None = option(
        OPTIMISATION,
        None,
        "Passes over the training data. The schedule of the learning rate ends with the last one.",
        POSITIVE,
        resume=FREE,
        keyword=True,
    )
    schedule_steps: int | None = option(
        OPTIMISATION,
        None,
        "Length of the training in steps, instead of --epochs. The schedule of the learning rate ends with it.",
        POSITIVE,
        WHOLE,
        resume=FREE,
        keyword=True,
    )
    steps: int | None = option(
        OPTIMISATION,
        None,
        "Stop after this many steps. The schedule of the learning rate stays the same, and --resume continues from "
        "there.",
        POSITIVE,
        resume=ASKED_ANEW,
        keyword=True,
    )
    eval_every: int | None = option(
        OPTIMISATION,
        None,
        "Evaluate on the held-out (validation) data every this many steps, and at the end. Default: after each epoch.",
        POSITIVE,
        WHOLE,
        resume=FREE,
    )
    eval_samples: int | None = option(
        OPTIMISATION,
        None,
        "Evaluate on only this many held-out samples, always the same ones. 0: on all. Default: all, but of a text at "
        "most a million tokens.",
        NOT_NEGATIVE,
        WHOLE,
        keyword=True,
    )
    patience: int | None = option(
        OPTIMISATION,
        None,
        "Stop when the held-out score has not improved in this many evaluations in a row. The weights of the best "
        "evaluation are always kept, in best.safetensors.",
        POSITIVE,
        resume=FREE,
    )
    freeze: tuple[str, ...] | None = option(
        OPTIMISATION,
        None,
        "Parameters that are not trained: layers such as conv1, or patterns such as 'block[12]' or '*.bias'. A pattern "
        "that begins with ! makes an exception: '!fc2' freezes all but fc2.",
        UTF8,
        keyword=True,
    )
    optimiser: str | None = option(
        OPTIMISATION, None, "Optimiser.", choices=OPTIMISERS, alias="--optimizer", keyword=True
    )
    lr: float | None = option(
        OPTIMISATION,
        None,
        "Learning rate, at its peak. Default: that of the recipe, scaled to the global batch.",
        NOT_NEGATIVE,
        FINITE,
        resume=NOTED,
        keyword=True,
        alias="--learning-rate",
    )
    scale_lr: bool = option(
        OPTIMISATION,
        False,
        "Scale --lr from the recipe's batch to the global batch, as the recipe's own rate is.",
        resume=FREE,
    )
    min_lr: float | None = option(
        OPTIMISATION,
        None,
        "Learning rate towards which the schedule falls. Default: 0.",
        NOT_NEGATIVE,
        FINITE,
        resume=NOTED,
        keyword=True,
    )
    schedule: str | None = option(
        OPTIMISATION, None, "How the learning rate changes after the warm-up.", choices=RATES, keyword=True
    )
    momentum: float | None = option(OPTIMISATION, None, "Momentum of SGD and LARS. Default: 0.9.", SHARE, keyword=True)
    nesterov: bool = option(OPTIMISATION, False, "Nesterov's momentum, for SGD.", keyword=True)
    betas: tuple[float, ...] | None = option(
        OPTIMISATION,
        None,
        "The two decay rates of Adam and its like, such as 0.9 0.95. Default: 0.9 0.999; for lion 0.9 0.99.",
        Range("two numbers of 0 or more and less than 1", lambda two: len(two) == 2 and all(map(SHARE.holds, two))),
        keyword=True,
    )
    weight_decay: float | None = option(
        OPTIMISATION,
        None,
        "Weight decay: an L2 penalty, or decoupled (adamw, lamb, lion).",
        NOT_NEGATIVE,
        FINITE,
        keyword=True,
    )
    warmup_steps: int | None = option(
        OPTIMISATION,
        None,
        "Steps in which the learning rate rises to its full value; at most half of all steps.",
        NOT_NEGATIVE,
        WHOLE,
        keyword=True,
    )
    clip: float | None = option(
        OPTIMISATION,
        None,
        "Limit for the norm of the gradient; a larger one is scaled down to it. 0: no limit.",
        Range("a number above 0, or 0 for no limit", NOT_NEGATIVE.holds),
        resume=NOTED,
        keyword=True,
    )
    loss: str | None = option(
        OPTIMISATION,
        None,
        "The loss for regression targets, on normalised targets. Default: huber, which is squared up to an error of 1, "
        "and absolute beyond.",
        choices=REGRESSION_LOSSES,
        keyword=True,
    )
    class_weights: str | None = option(
        OPTIMISATION,
        None,
        "balanced: each class counts equally in the training loss, however rare it is. --patience and the best "
        "weights then go by the balanced accuracy, the mean recall of the classes.",
        choices=("balanced", "none"),
        keyword=True,
    )
    average: float = option(
        OPTIMISATION,
        0.0,
        "Decay of a moving average of the weights, such as 0.999. The average is what is evaluated and saved.",
        SHARE,
        keyword=True,
    )
    init_weights: Path | None = option(
        NETWORK,
        None,
        "Start from the weights in this .safetensors file, or in the folder of another run, instead of random ones. "
        "Without --model, take that run's model; and then its data, unless you name others.",
        UTF8,
        keyword=True,
    )
    reinitialise: tuple[str, ...] | None = option(
        NETWORK,
        None,
        "Layers that start from random weights despite --init-weights or a pretrained model, such as a last layer for "
        "other classes. Patterns as for --freeze.",
        UTF8,
        keyword=True,
    )
    seed: int = option(
        DATA,
        0,
        "Seed of the initial values and of the order of samples. `--seed array`: the job's number in its SLURM array.",
        SEED,
        keyword=True,
    )
    non_iid: str | None = option(
        DATA,
        None,
        'Give each replica training samples of its own: "dirichlet(0.1)" divides each class in random shares, the less '
        'equal the smaller the number; "classes(2)" gives each replica so many classes; "by(site)" follows a column of '
        "a table. Held-out samples stay common. Default: none.",
        Range("dirichlet(0.1) or classes(2) with any number above 0, by(COLUMN), or none", _is_deal),
        keyword=True,
    )
    replica_weights: str | None = option(
        DATA,
        None,
        "How much replicas count that have samples of their own: by their samples, as if the data were pooled, or all "
        "equally. Default: samples.",
        choices=("samples", "equal"),
        keyword=True,
    )
    device: str = option(
        COMPUTATION,
        "cpu",
        "cpu; cuda (or gpu): the GPUs of the nodes, which ranks may share; emulated: the code for GPUs, run on the CPU "
        "for tests.",
        choices=("cpu", "cuda", "gpu", "emulated"),
        resume=FREE,
        keyword=True,
    )
    precision: str = option(
        COMPUTATION,
        "fp32",
        "Type of the numbers in the model: fp32, int16 (large products on 16-bit integers, on CPUs), tf32 "
        "(products on tensor cores, with cuda), bf16 (the fastest with AMX or AVX-512 BF16) or fp16. "
        "Parameters are kept in float32.",
        choices=PRECISIONS,
        interchangeable=INTERCHANGEABLE,
        keyword=True,
    )
    graphs: bool | None = option(
        COMPUTATION,
        None,
        "Record the pass over a microbatch once, and replay it, so that small steps do not wait for Python. On a GPU "
        "it is a CUDA graph. Default: on GPUs for built-in and pretrained models, and on CPUs for small built-in "
        "ones; --graphs=false switches that off.",
        resume=FREE,
        keyword=True,
    )
    mesh: str | None = option(
        PARALLELISM,
        None,
        "How the ranks share the work, such as data=2,pipeline=2,tensor=2. data: replicas, each with its samples. "
        "shard: the ranks of a replica divide its samples and its parameters (HSDP). pipeline: the model, "
        "stage by stage. tensor: the large layers. sequence: the positions of each sequence (context parallel, by "
        "ring attention). expert: the experts. space: slabs of each field (domain decomposition). `mpitrain mesh` "
        "lists what is possible. auto: the fastest that fits into memory, with its --shard, --microbatches, "
        "--pipeline and --recompute, unless those are given. Default: data only.",
        MESH,
        resume=DROPPED,
        keyword=True,
    )
    memory: str | None = option(
        PARALLELISM,
        None,
        "Memory of a rank for --mesh auto, such as 16G. Default: 85 % of what is free; no limit for virtual ranks.",
        Range("the memory of a rank, such as 512M or 16G", parse_size),
        resume=FREE,
        keyword=True,
    )
    chosen: str | None = option(
        PARALLELISM,
        None,
        "What --mesh auto has chosen. A run stores it, and keeps it as long as it suits the ranks and the options.",
        resume=FREE,
        keyword=True,
        is_internal=True,
    )
    pipeline: str | None = option(
        PARALLELISM,
        None,
        "Schedule of the stages, with --mesh pipeline=2 or more: `mpitrain draw pipeline` shows them. Cut the batch "
        "into several --microbatches, so that the stages can work at the same time. Default: 1f1b.",
        choices=SCHEDULES,
        resume=DROPPED,
        keyword=True,
    )
    shard: str | None = option(
        PARALLELISM,
        None,
        "What the ranks divide among them, to save memory. optimiser: its state (ZeRO-1). gradients: these, too "
        "(ZeRO-2). parameters: all three (ZeRO-3, FSDP). On a mesh with shard, only the ranks of a replica divide "
        "them, and the default is parameters, or optimiser with a pipeline. Else the default is none.",
        choices=("none", *filter(None, SHARDED)),
        resume=DROPPED,
        keyword=True,
    )
    strategy: str = option(
        STRATEGY,
        "sync",
        "How replicas learn from each other. By allreduce: sync, in each step; local and diloco, once in several. "
        "By gossip with neighbours: gossip, which also suits unequal data; the published dpsgd, sgp, tracking, d2, "
        "quasi_global and relaysum; and the asynchronous adpsgd. Also server, median, trimmed_mean, or a file with "
        "your own. fedavg means local, and choco means dpsgd with --compress. Parameters follow the name, such as "
        '"local(every=4)". docs/guides/strategies.md says when to take which.',
        resume=FREE,
        keyword=True,
    )
    topology: str | None = option(
        STRATEGY,
        None,
        "Graph of a gossip strategy, or of the outer steps of diloco: ring, torus, star, chain, exponential, "
        "one_peer_exponential, direct, random_regular(4), random_matching or base(2); or a file with edges, a matrix "
        "or Python. See docs/guides/topologies.md. Default: depends on the strategy.",
        UTF8,
        resume=DROPPED,
        keyword=True,
    )
    compress: str | None = option(
        STRATEGY,
        None,
        "Send less: bf16, fp16, topk(share=0.01), qsgd, sign or powersgd(rank=4). With sync, local, diloco and dpsgd. "
        "Default: none.",
        resume=FREE,
        keyword=True,
    )
    slow: str | None = option(
        STRATEGY,
        None,
        "Slow some ranks down, to test a strategy with stragglers: 1:4.0 makes rank 1 take four times as long.",
        SLOW,
        resume=DROPPED,
        keyword=True,
    )
    weights: str = option(
        PARALLELISM,
        "own",
        "own: every rank has a copy of the parameters. shared: the ranks of one node have one copy in shared memory, "
        "and each updates a part of it; on several nodes, that needs a mesh with shard.",
        choices=("own", "shared"),
        resume=DROPPED,
        keyword=True,
    )
    balance: bool | None = option(
        PARALLELISM,
        None,
        "For nodes of different speed: faster data parallel replicas take larger shares of each batch. The result "
        "stays the same, up to rounding.",
        resume=DROPPED,
        keyword=True,
    )
    recompute: bool = option(
        PARALLELISM,
        False,
        "Keep only the input of each block for the backward pass, and compute the rest again (activation "
        "checkpointing). This needs less memory, and a third more time.",
        resume=FREE,
        keyword=True,
    )
    reproducible: bool | None = option(
        PARALLELISM,
        None,
        "Compute the same bits on any number of ranks: every loss, and the final weights. The global batch is cut "
        "into a fixed number of parts, which are the microbatches; --batch is the size of one.",
        keyword=True,
    )
    reproducible_parts: int | None = option(
        PARALLELISM,
        None,
        "The number of parts for --reproducible: the most data parallel ranks that the run can use. Default: 8.",
        between(1, 65536),
        keyword=True,
    )
    algorithm: str = option(
        COMMUNICATION,
        "auto",
        "Allreduce algorithm for the gradients: auto; ring, tree (binomial_tree), or another that `mpitrain "
        "algorithms` lists; library (that of MPI, or of NCCL on GPUs); or a file with your own, such as my_ring.py or "
        "my_ring.py:my_allreduce. For gossip, see --strategy.",
        resume=DROPPED,
        keyword=True,
    )
    engine: Engine = option(
        COMMUNICATION,
        "auto",
        "How data move: mpi (messages), shared (memory that the ranks of one node share), plain (slow messages, by "
        "the readable engines/plain.py), solo (one process without MPI), or auto.",
        choices=get_args(Engine),
        resume=DROPPED,
    )
    tuning: Path | None = option(
        COMMUNICATION,
        None,
        "File from `mpitrain tune`, for --algorithm auto. Default: the one that MPITRAIN_TUNING names, if any.",
        UTF8,
        resume=LOCAL,
    )
    explain: bool = option(
        COMMUNICATION,
        False,
        "Print first which algorithm runs for each bucket of gradients, why, and what is next best.",
        resume=FREE,
        keyword=True,
    )
    bucket_bytes: int = option(
        COMMUNICATION,
        1 << 20,
        "Exchange gradients in buckets of at least this many bytes, while the others are still computed.",
        POSITIVE,
        resume=FREE,
        keyword=True,
    )
    virtual: int | None = option(
        VIRTUAL,
        None,
        "Train on this many virtual ranks in one process, without MPI, on a modelled interconnect.",
        POSITIVE,
        resume=FREE,
    )
    network: str | None = option(
        VIRTUAL,
        None,
        "Interconnect of the virtual ranks: a TOML file, or the name of one that is included, such as cluster or "
        "ethernet. Default: flat. For real ranks, the interconnect that --mesh auto plans for.",
        resume=DROPPED,
        keyword=True,
    )
    latency: str | None = option(VIRTUAL, None, LATENCY_HELP, resume=FREE)
    bandwidth: str | None = option(VIRTUAL, None, BANDWIDTH_HELP, resume=FREE)
    trace: Path | None = option(
        VIRTUAL,
        None,
        "Write what every virtual rank did, and when, to this file. Open it in ui.perfetto.dev.",
        UTF8,
        resume=ASKED_ANEW,
    )
    run_dir: Path = option(
        OUTPUT, Path("runs"), "Folder for all runs; each run gets its own folder in it.", UTF8, resume=LOCAL
    )
    name: str | None = option(
        OUTPUT, None, "Name of the run. Default: the name of the model.", UTF8, FOLDER_NAME, resume=LOCAL
    )
    save_every: str = option(
        OUTPUT,
        "10m",
        "How often to save the run: steps, such as 500, or time, such as 30s, 10m or 2h. It is also saved after each "
        "epoch, and when a signal ends it.",
        PERIOD,
        resume=FREE,
    )
    keep: int = option(
        OUTPUT,
        2,
        "Keep this many checkpoints, the newest. If one is damaged, --resume takes the one before.",
        POSITIVE,
        resume=FREE,
    )
    tensorboard: bool = option(
        OUTPUT,
        False,
        "Write the metrics for TensorBoard, too, into the run's folder. Needs the extra [tensorboard].",
        resume=FREE,
    )
    profile: bool = option(
        OUTPUT,
        False,
        "Time each layer in five of the first steps. Print a table with GFlop/s and memory, and add it to the report.",
        resume=ASKED_ANEW,
    )
    stall_warn: float = option(
        COMMUNICATION,
        30.0,
        "Report ranks that wait in one call for more than this many seconds: who is missing, and where every rank is.",
        SECONDS,
        resume=FREE,
    )
    stall_abort: float | None = option(
        COMMUNICATION,
        None,
        "End the job if a rank waits in one call for this many seconds. Default: never.",
        SECONDS,
        resume=FREE,
    )
    progress: str = option(
        OUTPUT,
        "auto",
        "live: a progress bar; plain: one line for each epoch; auto: live on a terminal; none.",
        choices=("auto", "live", "plain", "none"),
        resume=FREE,
    )

    @property
    def is_published(self) -> bool:
        """Whether the model is none of ours, but a folder or a name on the hub."""
        return self.model != "auto" and self.model not in MODELS

    @property
    def has_path(self) -> bool:
        """Whether the data are given as a path, not by a name."""
        return bool(self.data) and self.data not in NAMES

    @property
    def parts(self) -> int | None:
        """Into how many parts a reproducible run cuts its global batch. None for another run."""
        return (self.reproducible_parts or PARTS) if self.reproducible else None

    @property
    def sides(self) -> dict[str, int]:
        """The sizes of the sides that the mesh names; none if the planner is to choose them."""
        return {} if self.mesh is None or self.mesh == AUTO else sides_of(self.mesh)

    @property
    def is_hybrid(self) -> bool:
        """Whether the mesh has the side `shard`: weights are divided within each replica, not between replicas."""
        return self.sides.get("shard", 1) > 1

    @property
    def sharding(self) -> str | None:
        """What is sharded: the option `shard`, or the default of the mesh."""
        if self.shard is None and self.is_hybrid and self.weights != "shared":
            return "optimiser" if self.stages > 1 else "parameters"
        return None if self.shard == "none" else self.shard

    @property
    def stages(self) -> int:
        """The number of stages of the pipeline."""
        return self.sides.get("pipeline", 1)

    @property
    def slowdowns(self) -> dict[int, float]:
        """The factor of each rank that `slow` names."""
        pairs = [part.partition(":") for part in (self.slow or "").split(",") if part]
        return {int(rank): float(factor) for rank, _, factor in pairs}

    def values(self) -> dict[str, Any]:
        """Return the value of each option by its name, without the fields that a subclass adds."""
        return {name: getattr(self, name) for name in OPTIONS}

    def toml(self) -> str:
        """Return every option that has a value, one a line, as --config reads them."""
        names = sorted(OPTIONS, key=lambda name: name in declarations(DataOptions))
        lines = [(flag(name)[2:], _in_toml(getattr(self, name))) for name in names]
        return "".join(f"{key} = {value}\n" for key, value in lines if value)


OPTIONS = declarations(Options)

RECIPE_OPTIONS = OPTIONS.keys() & Recipe.__dataclass_fields__.keys()
"""The options whose defaults a model's recipe has."""


def _in_toml(value: object) -> str:
    if value is None or value == ():
        return ""
    if isinstance(value, Path):
        value = value.absolute()  # to run again from anywhere
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, tuple):
        return f"[{', '.join(map(_in_toml, value))}]"
    return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")  # else JSON's strings are TOML's


def unused_options(optimiser: str) -> list[str]:
    """Return the options of optimisers that this one does not take."""
    taken = inspect.signature(OPTIMISERS[optimiser]).parameters
    return [name for name in ("momentum", "nesterov", "betas") if name not in taken]


class Every(NamedTuple):
    """How often something happens: after so many steps, or so many seconds; the other is infinite."""

    steps: float
    seconds: float


def every(text: str) -> Every:
    """Return the period that a text such as 500, 30s, 10m or 2h names."""
    if text[-1].isdigit():
        return Every(int(text), math.inf)
    return Every(math.inf, int(text[:-1]) * {"s": 1, "m": 60, "h": 3600}[text[-1]])
