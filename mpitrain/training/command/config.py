"""A run's configuration: every option with its default, as on the command line and in TOML."""

import inspect
import json
import math
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NoReturn

from cyclopts import Group, Parameter

from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, find, near, own_file
from mpitrain.data.catalogue import EMBEDDED, NAMES, READERS, read
from mpitrain.data.request import Purpose
from mpitrain.data.samples import DescribedSamples, Form
from mpitrain.data.schema import Schema
from mpitrain.data.team import Team
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.models import MODELS, Model, Recipe
from mpitrain.models.catalogue import SUITED
from mpitrain.models.published.family import FINE_TUNING
from mpitrain.models.published.hub import TESTED, meant
from mpitrain.models.recipe import SIZES
from mpitrain.nn.batch_norm import NORMALISATIONS
from mpitrain.nn.layer import Layer
from mpitrain.optim import OPTIMISERS
from mpitrain.optim import SCHEDULES as RATES
from mpitrain.parallel import SHARDED, SharedWeights, Strategy
from mpitrain.parallel.mesh import sides_of
from mpitrain.parallel.pipeline_schedules import SCHEDULES
from mpitrain.parallel.strategies.catalogue import strategy_named
from mpitrain.training.command.data_options import DataOptions, Names
from mpitrain.training.command.option_types import Engine, Seed, Several, Whole
from mpitrain.training.description.precision import PRECISIONS

AUTO = "auto"
"""The value of --mesh that leaves it to the planner. See auto_mesh.py."""


def option(name: str) -> str:
    """A field's name on the command line."""
    return "--" + name.replace("_", "-")


# A configuration as TOML, the way --config reads it.

CHANGEABLE = frozenset((
    "steps", "progress", "data-dir", "engine", "tuning", "explain", "stall-warn", "stall-abort", "virtual", "network",
    "trace", "save-every", "keep", "mesh", "pipeline", "shard", "recompute", "weights", "microbatches", "slow",
    "tensorboard", "epochs", "strategy", "compress", "device", "algorithm", "bucket-bytes", "lr", "patience",
    "eval-every", "memory", "chosen",
))  # fmt: skip
"""What may be given anew when a run is resumed: its numbers do not depend on it, or may from here on."""


def lasting(configuration: str) -> list[str]:
    """Return the lines that are alike in a run and in its continuation. The path of the data is not: they may move."""
    pairs = [line.partition(" = ")[::2] for line in configuration.splitlines()]
    kept = [(key, value) for key, value in pairs if key not in {"run-dir", "name", *CHANGEABLE}]
    return [f"{key} = {value}" for key, value in kept if key != "data" or value.strip('"') in NAMES]


def _value(value: object) -> str:
    if value is None or value == ():
        return ""
    if isinstance(value, Path):
        value = value.absolute()  # to run again from anywhere
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, tuple):
        return f"[{', '.join(map(_value, value))}]"
    return json.dumps(str(value), ensure_ascii=False).replace("\x7f", "\\u007f")  # else JSON's strings are TOML's


# What is wrong with a configuration: the first value that cannot be, in one line.

Holds = Callable[[Any], Any]


def _encodable(name: object) -> bool:
    """Whether config.toml can hold it: the names of files may be any bytes."""
    text = "".join(name) if isinstance(name, tuple) else str(name)
    return text == text.encode(errors="replace").decode()


PERIOD, FACTOR = re.compile(r"0*[1-9]\d{0,8}[smh]?"), r"\d{1,9}:0*[1-9]\d*(\.\d+)?"


def memory_bytes(text: str) -> int:
    """Return the bytes of a size such as 16G or 1.5GiB, in powers of 1024; 0 for any other text."""
    found = re.fullmatch(r"(\d{1,15}(?:\.\d{1,9})?) ?(?:([KMGT])i?)?B?", text, re.IGNORECASE)
    return int(float(found[1]) * 1024 ** " KMGT".index((found[2] or " ").upper())) if found else 0


NUMBERS: tuple[tuple[str, str, Holds], ...] = (
    ("batch global_batch epochs steps keep bucket_bytes", "1 or more", lambda value: value >= 1),
    ("virtual microbatches sequence patience eval_every lora", "1 or more", lambda value: value >= 1),
    ("experts experts_per_token", "1 to 1024", lambda value: 1 <= value <= 1024),
    ("reproducible_parts", "1 to 65536", lambda value: 1 <= value <= 65536),
    ("seed warmup_steps weight_decay", "0 or more", lambda value: value >= 0),
    (
        "image_size",
        "a side, or height and width, of 1 to 16384",
        lambda value: len(value) <= 2 and all(1 <= side <= 16384 for side in value),
    ),
    ("header", "the number of a line, or 0 for no header", lambda value: value >= 0),
    ("hidden channels", "widths of 1 or more", lambda value: all(width >= 1 for width in value)),
    ("lr", "a number above 0", lambda value: value > 0 and math.isfinite(value)),
    ("stall_warn stall_abort", "seconds, more than 0", lambda value: value > 0),
    ("momentum average dropout", "0 or more and less than 1", lambda value: 0 <= value < 1),
    ("save_every", "steps such as 500, or a time such as 30s, 10m or 2h", PERIOD.fullmatch),
    ("memory", "the memory of a rank, such as 512M or 16G", memory_bytes),
    ("clip", "a number above 0", lambda value: value > 0),
    ("slow", "a rank and a factor of 1 or more, such as 1:4.0", re.compile(f"{FACTOR}(,{FACTOR})*").fullmatch),
    ("weight_decay", "a finite number", math.isfinite),
    (
        "model name run_dir data data_dir target inputs ignore categories numbers sheet tokenizer tuning trace "
        "init_weights freeze reinitialise",
        "a name in UTF-8",
        _encodable,
    ),
    ("name", "a name without /", lambda value: value not in ("", ".", "..") and "/" not in value),
)
"""Options, what is expected of them, and whether a value is that. None stands for a value that was not given."""


class Conflict(UsageError):
    """The value of the option `name`, a field of `Config`, does not go with the other options."""

    name = ""


def unused_options(optimiser: str) -> list[str]:
    """Return the options of optimisers that this one does not take."""
    taken = inspect.signature(OPTIMISERS[optimiser]).parameters
    return [name for name in ("momentum", "nesterov") if name not in taken]


def check(config: "Config") -> None:
    """`UsageError` for the first value that is wrong."""
    for names, expected, holds in NUMBERS:
        for name in names.split():
            if (value := getattr(config, name)) is not None and not holds(value):
                _refuse(config, name, expected)
    _check_model(config)
    if config.data == "":
        raise UsageError(f"--model {config.model}: expected --data with it, since this model has no data of its own")
    if config.model == "cnn" and not 1 <= len(config.channels or ()) <= 2:
        _refuse(config, "channels", "one or two convolutions")
    if config.init_weights is None and not config.is_published:
        _demand(config, "reinitialise", "--init-weights with it", None)
    if config.nesterov and config.momentum == 0:
        raise UsageError("--nesterov: expected a --momentum above 0 with it, found 0")
    if config.precision == "tf32":
        _demand(config, "device", "cuda with --precision tf32, a mode of its tensor cores", "cuda")
    if config.graphs:
        _demand(config, "device", "cuda with --graphs", "cuda", "emulated")
        _demand(config, "microbatches", "1 with --graphs", 1)
        _demand(config, "dropout", "0 with --graphs: each launch would drop the same numbers", None, 0)
        if config.is_published and config.dropout is None:
            raise UsageError("--graphs: expected --dropout 0 with it: each launch would drop the same numbers")
        for name in ("mesh", "recompute"):
            _demand(config, name, "none with --graphs", None, False)
        _demand(config, "shard", "none or optimiser with --graphs", None, "optimiser")
    if config.weights == "shared":
        _demand(config, "device", "cpu with --weights shared", "cpu")
        _demand(config, "algorithm", "auto with --weights shared, which sends no gradients", "auto")
        _demand(config, "shard", "none with --weights shared, which divides the same", None)
    if config.strategy != "sync" or config.compress is not None:
        _demand(config, "weights", "own with another --strategy, or --compress", "own")
        _demand(config, "shard", "none with another --strategy, or --compress", None)
        if "algorithm" not in inspect.signature(config.making).parameters:
            _demand(config, "algorithm", f"auto with --strategy {config.strategy}, which chooses its own", "auto")
        if config.strategy_kind.own_pace:
            _demand(config, "device", f"cpu with --strategy {config.strategy}", "cpu")
    if config.compress is not None:
        _demand(config, "precision", "fp32 with --compress", "fp32")
    if config.mesh != AUTO:
        _demand(config, "memory", "--mesh auto with it", None)
    if config._stages == 1 and config.mesh != AUTO:
        _demand(config, "pipeline", "--mesh pipeline=2 or more with it", "1f1b")
    elif config._stages > 1:
        expected = "none or optimiser with a pipeline, whose microbatches would each send all gradients"
        _demand(config, "shard", expected, None, "optimiser")
    if config.reproducible:
        _demand(config, "strategy", "sync with --reproducible: the results of others depend on the ranks", "sync")
        _demand(config, "compress", "none with --reproducible: each rank would round its own gradient", None)
        _demand(config, "weights", "own with --reproducible", "own")
        _demand(config, "device", "cpu with --reproducible: no order of the sums is fixed on GPUs", "cpu")
    else:
        _demand(config, "reproducible_parts", "--reproducible with it", None)
    _check_algorithm(config)
    if config.virtual is None:
        for name in ("trace",) if config.mesh == AUTO else ("network", "trace"):
            _demand(config, name, "--virtual and a number of ranks with it", None)
    else:
        _demand(config, "engine", "none with --virtual", "auto")
        _demand(config, "device", "cpu with --virtual", "cpu")
        if config.algorithm == LIBRARY:
            _refuse(config, "algorithm", "one of our algorithms: the MPI library cannot run on virtual ranks")


def _check_model(config: "Config") -> None:
    if config.model != "gpt":
        _demand(config, "experts", "--model gpt with it", None)
    if config.experts is None:
        _demand(config, "experts_per_token", "--experts with it", None)
    elif (config.experts_per_token or 1) > config.experts:
        _refuse(config, "experts_per_token", f"at most the {config.experts} of --experts")
    if not config.is_published:
        for name in ("lora", "from_scratch"):
            _demand(config, name, f"a published --model with it, such as {TESTED[0]}", None)
        return
    if "/" not in config.model:
        near = "".join(f"; did you mean {one}?" for one in get_close_matches(config.model, MODELS, 1))
        others = "a folder, or owner/name on the Hugging Face hub"
        _refuse(config, "model", f"auto, {', '.join(MODELS)}, {others}{meant(config.model) or near}")
    for name, usual in (("hidden", ()), ("channels", ()), ("size", Recipe.size)):
        _demand(config, name, "none for a published model: its config.json has its sizes", usual)
    if config.from_scratch:
        for name in ("lora", "init_weights"):
            _demand(config, name, "none with --from-scratch, which starts from random weights", None)


def _check_algorithm(config: "Config") -> None:
    names = ("auto", *CATALOGUE["allreduce"], LIBRARY)
    if own_file(config.algorithm) is None and config.algorithm.partition("(")[0] not in names:
        expected = f"{near(config.algorithm, CATALOGUE['allreduce'], 'allreduce')}, {LIBRARY}, or auto"
        _refuse(config, "algorithm", expected)
    if config.algorithm != "auto":
        with algorithm_faults(config.algorithm):
            for collective in config.strategy_kind.collectives:
                find(collective, config.algorithm)


@contextmanager
def algorithm_faults(name: str) -> Iterator[None]:
    """What is wrong with an algorithm is the user's to mend. Of a file of one's own the fault says itself where."""
    try:
        yield
    except ScheduleError as error:
        raise UsageError(str(error) if own_file(name) else f"--algorithm {name}: {error}") from None


def _demand(config: "Config", name: str, expected: str, *allowed: object) -> None:
    if getattr(config, name) not in allowed:
        conflict = Conflict(f"{as_typed(config, name)}: expected {expected}")
        conflict.name = name
        raise conflict


def _refuse(config: "Config", name: str, expected: str) -> NoReturn:
    raise UsageError(f"{as_typed(config, name)}: expected {expected}")


def as_typed(config: "Config", name: str) -> str:
    """Return an option with its value, as on the command line."""
    value = getattr(config, name)
    return f"{option(name)} {' '.join(map(str, value)) if isinstance(value, tuple) else value}"


@dataclass(frozen=True, kw_only=True)
class Config(DataOptions):
    """Options of a training run; None stands for a default that depends on others.

    Parameters
    ----------
    model
        Network to train: mlp, cnn, resnet20, resnet56, gpt, wav, textcnn, dlrm, drive; auto: one that suits the data;
        or a published model, by its folder or its name on the Hugging Face hub, such as distilbert/distilgpt2. Each
        has a recipe: defaults for the options that show none here. `mpitrain models` lists them.
    from_scratch
        Take only the architecture of a published model, and start from random weights.
    lora
        Train only low-rank adapters (LoRA) of this rank, such as 8, beside the frozen weights of a published model.
    hidden
        Widths of the hidden linear layers, such as 1024 1024 (mlp, cnn).
    channels
        Channels of the one or two convolutions (cnn).
    size
        Size of gpt: nano (4 blocks of width 128), small (12 of 768) or medium (24 of 1024).
    experts
        Put a mixture of this many experts in the place of each mlp of gpt. --mesh expert=2 deals them to 2 ranks.
    experts_per_token
        How many of the experts each token goes to. Default: 2.
    dropout
        Share of numbers that are set to 0 at the end of each branch (gpt). For a published model it replaces
        every dropout; 0 switches them off.
    batch_norm
        Normalise over the samples of all ranks (sync), or of each rank alone (local) (resnet20, resnet56, wav).
    data
        A file or folder: a table, images, arrays, text, sounds, series or ratings; `mpitrain data PATH` shows how it is
        read. Or a name. Included: fashion, topics, vowels, lectures and road. Read from --data-dir: mnist, idx,
        cifar10, cifar100, arrays, safetensors, drive, wav, text, series and ratings. Default: the model's own.
    data_dir
        Folder or file, if the data are given by a name.
    augment
        Shift and mirror the images at random in training.
    batch
        Samples for each rank in each step.
    global_batch
        Samples of all ranks together in each step, instead of --batch.
    microbatches
        Cut each rank's samples into this many parts, which go through the network one after the other; their gradients
        are added. This needs less memory. Batch normalisation sees one part at a time. Default: 1, and 4 for each stage
        of a pipeline if there are enough samples; for a published model, enough to have at most 2,048 tokens in each.
    epochs
        Passes over the training data. The schedule of the learning rate ends with the last one.
    steps
        Stop after this many steps. The schedule of the learning rate stays the same, and --resume continues from there.
    eval_every
        Evaluate on the held-out data every this many steps, and at the end. Default: after each epoch.
    patience
        Stop when the held-out score has not improved in this many evaluations in a row. The weights of the best
        evaluation are always kept, in best.safetensors.
    freeze
        Parameters that do not learn: layers such as conv1, or patterns such as 'block[12]' or '*.bias'. A pattern that
        begins with ! makes an exception: '!fc2' freezes all but fc2.
    optimiser
        Optimiser.
    lr
        Learning rate for the batch size that the recipe names. It is scaled to the actual batch size, except for
        a published model.
    schedule
        How the learning rate changes after the warm-up.
    momentum
        Momentum of SGD and LARS. Default: 0.9.
    nesterov
        Nesterov's momentum, for SGD.
    weight_decay
        Weight decay: an L2 penalty, or decoupled (adamw, lamb, lion).
    warmup_steps
        Steps in which the learning rate rises to its full value; at most half of all steps.
    clip
        Limit for the norm of the gradient; a larger one is scaled down to it.
    class_weights
        balanced: each class counts equally in the training loss, however rare it is. --patience and the best weights
        then go by the balanced accuracy, the mean recall of the classes.
    average
        Decay of a moving average of the weights, such as 0.999. The average is what is evaluated and saved.
    init_weights
        Start from the weights in this .safetensors file, or in the folder of another run, instead of random ones.
    reinitialise
        Layers that start from random weights despite --init-weights or a published model, such as a last layer for
        other classes. Patterns as for --freeze.
    seed
        Seed of the initial values and of the order of samples. `--seed array`: the job's number in its SLURM array.
    device
        cpu; cuda (or gpu): one GPU for each rank, through CuPy; emulated: the code for GPUs, run on the CPU for tests.
    precision
        Type of the numbers in the network: fp32, tf32 (products on tensor cores, with cuda), bf16 or fp16. Parameters
        are kept in float32.
    graphs
        Record the pass over a batch as a CUDA graph, and launch it as a whole. Faster for small networks on one GPU;
        gradients are exchanged after it, not during it.
    mesh
        How the ranks share the work, such as data=2,pipeline=2,tensor=2. data: samples. pipeline: the network, stage by
        stage. tensor: the large layers. sequence: the positions of each sequence (ring attention). expert: the
        experts. `mpitrain mesh` lists what is possible. auto: the fastest that fits into memory, with its --shard,
        --microbatches, --pipeline and --recompute, unless those are given. Default: data only.
    memory
        Memory of a rank for --mesh auto, such as 16G. Default: 85 % of what is free; no limit for virtual ranks.
    chosen
        What --mesh auto has chosen. A run stores it, and keeps it as long as it suits the ranks and the options.
    pipeline
        Schedule of the stages, with --mesh pipeline=2 or more: `mpitrain draw pipeline` shows them. Cut the batch into
        several --microbatches, so that the stages can work at the same time. Default: 1f1b.
    shard
        What the ranks divide among them. optimiser: its state. gradients: its state and the gradients. parameters: all
        three; they are gathered layer by layer when they are needed. Default: every rank keeps all.
    strategy
        How replicas learn from each other: sync, local, diloco, dpsgd, sgp, adpsgd, server, median, trimmed_mean, or a
        file with your own. Parameters follow the name, such as "local(every=4)". docs/strategies.md says when to take
        which.
    compress
        Send less: bf16, fp16, topk(share=0.01), qsgd, sign or powersgd(rank=4). With sync, local, diloco and
        dpsgd. Default: none.
    slow
        Make ranks slower, to try what the others do then: 1:4.0 makes rank 1 take four times as long.
    weights
        own: every rank has a copy of the parameters. shared: the ranks of one node have one copy in memory that all of
        them reach, and each updates a part of it; no messages carry gradients.
    recompute
        Keep only the input of each block for the backward pass, and compute the rest again. This needs less memory, and
        a third more time.
    reproducible
        Compute the same bits on any number of ranks: every loss, and the final weights. The global batch is cut into
        a fixed number of parts, which are the microbatches; --batch is the size of one.
    reproducible_parts
        The number of these parts: the most data parallel ranks that the run can use. Default: 8.
    algorithm
        Allreduce algorithm for the gradients: auto; library (the MPI library's own); one that `mpitrain prove
        allreduce` lists, such as ring; or a file with your own, such as my_ring.py or my_ring.py:my_allreduce.
    engine
        How data move: mpi (messages), shared (memory that the ranks of one node share), solo (one process without MPI),
        or auto.
    tuning
        File from `mpitrain tune`, for --algorithm auto. Default: the one that MPITRAIN_TUNING names, if any.
    explain
        Print first which algorithm runs for each bucket of gradients, why, and what is next best.
    bucket_bytes
        Exchange gradients in buckets of at least this many bytes, while the others are still computed.
    virtual
        Train on this many virtual ranks in one process, without MPI, on a modelled network.
    network
        Network of the virtual ranks: a TOML file, or the name of one that is included, such as cluster or ethernet.
        Default: flat. For real ranks, the network that --mesh auto plans for.
    trace
        Write what every virtual rank did, and when, to this file. Open it in ui.perfetto.dev.
    run_dir
        Folder for all runs; each run gets its own folder in it.
    name
        Name of the run. Default: the name of the model.
    save_every
        How often to save the run: steps, such as 500, or time, such as 30s, 10m or 2h. It is also saved after each
        epoch, and when a signal ends it.
    keep
        Keep this many checkpoints, the newest. If one is damaged, --resume takes the one before.
    tensorboard
        Write the metrics for TensorBoard, too, into the run's folder. Needs the extra [tensorboard].
    stall_warn
        Report ranks that wait in one call for more than this many seconds: who is missing, and where every rank is.
    stall_abort
        End the job if a rank waits in one call for this many seconds. Default: never.
    progress
        live: a progress bar; plain: one line for each epoch; auto: live on a terminal; none.
    """

    model: str = "auto"
    from_scratch: Annotated[bool | None, Parameter(negative="")] = None
    lora: Whole | None = None
    hidden: Annotated[tuple[int, ...] | None, Several] = None
    channels: Annotated[tuple[int, ...] | None, Several] = None
    size: Annotated[str | None, Parameter(choices=tuple(SIZES))] = None
    experts: Whole | None = None
    experts_per_token: Whole | None = None
    dropout: float | None = None
    batch_norm: Annotated[str | None, Parameter(choices=tuple(NORMALISATIONS))] = None
    data: str | None = None
    data_dir: Path | None = None
    augment: Annotated[bool | None, Parameter(negative="")] = None
    batch: Annotated[Whole | None, Parameter(alias="--batch-size")] = None
    global_batch: Whole | None = None
    microbatches: Whole | None = None
    epochs: Whole | None = None
    steps: Whole | None = None
    eval_every: Whole | None = None
    patience: Whole | None = None
    freeze: Names = None
    optimiser: Annotated[str | None, Parameter(choices=tuple(OPTIMISERS), alias="--optimizer")] = None
    lr: Annotated[float | None, Parameter(alias="--learning-rate")] = None
    schedule: Annotated[str | None, Parameter(choices=tuple(RATES))] = None
    momentum: float | None = None
    nesterov: Annotated[bool, Parameter(negative="")] = False
    weight_decay: float | None = None
    warmup_steps: Whole | None = None
    clip: float | None = None
    class_weights: Literal["balanced"] | None = None
    average: float = 0.0
    init_weights: Annotated[Path | None, Parameter(negative="")] = None
    reinitialise: Names = None
    seed: Seed = 0
    device: Literal["cpu", "cuda", "gpu", "emulated"] = "cpu"
    precision: Annotated[str, Parameter(choices=tuple(PRECISIONS))] = "fp32"
    graphs: Annotated[bool, Parameter(negative="")] = False
    mesh: str | None = None
    memory: str | None = None
    chosen: str | None = None
    pipeline: Annotated[str | None, Parameter(choices=tuple(SCHEDULES))] = None
    shard: Annotated[str | None, Parameter(choices=("none", *filter(None, SHARDED)))] = None
    strategy: str = "sync"
    compress: str | None = None
    slow: str | None = None
    weights: Literal["own", "shared"] = "own"
    recompute: Annotated[bool, Parameter(negative="")] = False
    reproducible: Annotated[bool | None, Parameter(negative="")] = None
    reproducible_parts: Whole | None = None
    algorithm: str = "auto"
    engine: Engine = "auto"
    tuning: Annotated[Path | None, Parameter(negative="")] = None
    explain: Annotated[bool, Parameter(negative="")] = False
    bucket_bytes: Whole = 1 << 20
    virtual: Whole | None = None
    network: str | None = None
    trace: Annotated[Path | None, Parameter(negative="")] = None
    run_dir: Path = Path("runs")
    name: str | None = None
    save_every: str = "10m"
    keep: Whole = 2
    tensorboard: Annotated[bool, Parameter(negative="")] = False
    stall_warn: float = 30.0
    stall_abort: float | None = None
    progress: Literal["auto", "live", "plain", "none"] = "auto"

    @property
    def is_published(self) -> bool:
        """Whether the model is none of ours, but a folder or a name on the hub. See published.py."""
        return self.model != "auto" and self.model not in MODELS

    @property
    def takes_weights(self) -> bool:
        """Whether a new run starts from the weights of its published model."""
        return self.is_published and not self.from_scratch and self.init_weights is None

    @property
    def entry(self) -> Model:
        """What the model takes, and its recipe. Until a published model is fetched, those of any."""
        return UNFETCHED if self.is_published else MODELS[self._model]

    def build_network(self, form: Form, schema: Schema | None = None) -> Layer:
        """Build the network for data of this `form`, whose classes the `schema` names."""
        assert not self.is_published, "see published.with_model"
        return self.entry.build(form, self.recipe)

    @property
    def recipe(self) -> Recipe:
        """That of the model, with what is given here in its place."""
        recipe = self.entry.recipe
        given = {name: getattr(self, name) for name in RECIPE_OPTIONS if getattr(self, name) is not None}
        if self.optimiser is None and self.strategy != "sync":
            given = dict(self.strategy_kind.recipe) | given
        if "batch" in given and "global_batch" not in given:
            given["global_batch"] = None  # so many samples a rank, in the place of the recipe's for all of them
        return replace(recipe, **given)

    @property
    def parts(self) -> int | None:
        """Into how many parts a reproducible run cuts its global batch. None for another run."""
        return (self.reproducible_parts or 8) if self.reproducible else None

    def completed(self) -> "Config":
        """Return the options with the model's recipe filled in, and without those that the optimiser does not take.

        The options for data of a path are only checked: what they leave open depends on the data, see `suited`.
        `UsageError` names the first value that is wrong.
        """
        paths: dict[str, Any] = {
            one.name: Path(os.path.expanduser(path))
            for one in fields(self)
            if isinstance(path := getattr(self, one.name), Path)
        }
        config = replace(self, **paths)
        filled = config._filled()
        if not (self.has_path or self.is_published):
            return filled
        still_open = {name: getattr(self, name) for name in (*RECIPE_OPTIONS, *OPEN)}
        if self.model == "auto":
            name = self.name or Path(str(self.data)).absolute().stem.lstrip(".") or "run"
            still_open |= {"model": "auto", "name": name}
        return replace(filled, **still_open)

    def suited(self, samples: DescribedSamples) -> "Config":
        """Return the completed options for these samples of a path: with a model that suits them, if none is given.

        The recipes are for thousands of samples. Fewer get a smaller batch and more epochs, unless those are given.
        The rates of mlp and cnn are for small inputs, and diverge on some others: so their gradient is clipped.
        """
        if not self.has_path:
            return self
        small = samples.kind == "images" and min(samples.shape[:2]) < 4
        config = self if self.model != "auto" else replace(self, model="mlp" if small else SUITED[samples.kind])
        recipe = config.recipe
        if recipe.global_batch is None and self.batch is None and samples.count < 256 * STEPS_AN_EPOCH:
            config = replace(config, global_batch=max(32, 1 << (samples.count // STEPS_AN_EPOCH).bit_length()))
        if config.model in ("mlp", "cnn") and (self.lr, self.clip, self.optimiser, self.strategy) == (
            None,
            None,
            None,
            "sync",
        ):
            config = replace(config, clip=CLIP)
        batch = config.recipe.global_batch
        if self.epochs is None and batch and samples.kind not in ("text", "table"):
            wanted = math.ceil(FEWEST_STEPS / math.ceil(samples.count / batch))
            config = replace(config, epochs=max(recipe.epochs, min(wanted, MOST_EPOCHS)))
        return replace(config._filled(), data=os.path.abspath(os.path.expanduser(str(self.data))))

    @property
    def has_path(self) -> bool:
        """Whether the data are given as a path, not by a name."""
        return bool(self.data) and self.data not in NAMES

    @property
    def is_embedded(self) -> bool:
        """Whether the data need no files of the user."""
        return self.recipe.data in EMBEDDED

    @property
    def _model(self) -> str:
        """The model; for auto the one that suits the data of a name, and until the data of a path are read, mlp."""
        if self.is_published and os.path.exists(folder := os.path.expanduser(self.model)):
            return os.path.abspath(folder)
        if self.model != "auto":
            return self.model
        named = EMBEDDED.get(self.data or "") or READERS.get(self.data or "")
        return "mlp" if named is None or named.kind == "images" else SUITED[named.kind]

    def _filled(self) -> "Config":
        recipe, stages = self.recipe, self._stages
        samples = recipe.global_batch or recipe.batch * stages  # of a step, at least
        config = replace(
            self,
            **{name: getattr(recipe, name) for name in RECIPE_OPTIONS},
            model=self._model,
            name=(Path(self._model.partition("@")[0]).name.lstrip(".") or "run") if self.name is None else self.name,
            tokenizer=None if self.tokenizer is None else located(self.tokenizer),
            from_scratch=self.from_scratch or None,
            reproducible=self.reproducible or None,
            reproducible_parts=self.parts if self.reproducible_parts is None else self.reproducible_parts,
            device="cuda" if self.device == "gpu" else self.device,
            pipeline=self.pipeline or "1f1b",
            shard=None if self.shard == "none" else self.shard,
            compress=None if self.compress == "none" else self.compress,
            microbatches=self.microbatches or (1 if stages == 1 or self.reproducible else min(4 * stages, samples)),
            network=None if self.network is None else located(self.network),
            algorithm=located(self.algorithm) if own_file(self.algorithm) else self.algorithm,
            strategy=re.sub(r"[^\s(),=:]+\.py", lambda file: located(file[0]), self.strategy),
        )
        if self.chosen is not None and self.mesh != AUTO:  # a run of --mesh auto continues on a given mesh
            config = replace(config, chosen=None, memory=None, network=config.network if self.virtual else None)
        check(config)
        defaults: dict[str, Any] = {name: getattr(Config, name) for name in unused_options(recipe.optimiser)}
        if self.mesh == AUTO:  # what is not given is left to the planner
            defaults |= {"shard": self.shard, "microbatches": self.microbatches or None, "pipeline": self.pipeline}
        return replace(config, **defaults)

    @property
    def _stages(self) -> int:
        """Of the pipeline."""
        return 1 if self.mesh is None or self.mesh == AUTO else sides_of(self.mesh).get("pipeline", 1)

    @property
    def making(self) -> partial[Strategy]:
        """What makes the strategy."""
        if (self.strategy, self.compress) != ("sync", None):
            return strategy_named(self.strategy, self.compress)
        return partial(
            SharedWeights if self.weights == "shared" else SHARDED[None if self.shard == "none" else self.shard]
        )

    @property
    def strategy_kind(self) -> type[Strategy]:
        kind = self.making.func
        assert isinstance(kind, type)
        return kind

    @property
    def slowdowns(self) -> dict[int, float]:
        """By rank."""
        pairs = [part.partition(":") for part in (self.slow or "").split(",") if part]
        return {int(rank): float(factor) for rank, _, factor in pairs}

    def load(
        self,
        schema: Schema | None = None,
        purpose: Purpose = "train",
        old_rules: bool = False,
        team: Team | None = None,
        runs: Path | None = None,
    ) -> DescribedSamples:
        """Return the data, as `mpitrain.data.catalogue.read` does. Raise `UsageError` if they cannot be read."""
        recipe = self.recipe
        sized = self.model == "gpt" or (self.model == "auto" and self.size is not None)
        options = self.for_reader(
            sequence=recipe.gpt_size.sequence if sized else self.sequence,
            kinds=() if self.model == "auto" else self.entry.kinds,
        )
        return read(
            recipe.data,
            self.data_dir,
            options,
            schema=schema,
            purpose=purpose,
            old_rules=old_rules,
            team=team,
            runs=runs or self.run_dir,
        )

    @property
    def mathematics(self) -> str:
        """The options that are alike in a run and in its continuation, as TOML."""
        return "".join(f"{line}\n" for line in lasting(self.toml()))

    def toml(self) -> str:
        """Every option that has a value, one a line, as --config reads them."""
        lines = [
            f"{option(f.name)[2:]} = {_value(getattr(self, f.name))}"
            for f in sorted(fields(Config), key=lambda f: f.name in DATA_OPTIONS)
        ]
        return "".join(f"{line}\n" for line in lines if not line.endswith(" = "))


HEADINGS = {
    "Network": "model from_scratch lora hidden channels size experts experts_per_token dropout batch_norm",
    "Data": "data data_dir augment batch global_batch microbatches init_weights reinitialise seed",
    "Optimisation": "epochs steps eval_every patience freeze optimiser lr schedule momentum nesterov weight_decay "
    "warmup_steps clip class_weights average",
    "Computation": "device precision graphs",
    "Parallelism": "mesh memory chosen pipeline shard weights recompute reproducible reproducible_parts",
    "Strategy": "strategy compress slow",
    "Communication": "algorithm engine tuning explain bucket_bytes stall_warn stall_abort",
    "Virtual ranks": "virtual network trace",
    "Output": "run_dir name save_every keep progress tensorboard",
}
"""Which options stand together in --help."""

for heading, names in HEADINGS.items():
    group = Parameter(group=Group.create_ordered(heading))
    for name in names.split():
        Config.__annotations__[name] = Annotated[Config.__annotations__[name], group]

DATA_OPTIONS = frozenset(field.name for field in fields(DataOptions))

OPEN = ("microbatches", "momentum", "nesterov")
"""What depends on the data of a path or on a published model, besides the options of a recipe."""

STEPS_AN_EPOCH, FEWEST_STEPS, MOST_EPOCHS = 100, 400, 40
"""What `Config.suited` aims at for few samples."""

CLIP = 3.0

UNFETCHED = MODELS["mlp"]._replace(kinds=(), recipe=FINE_TUNING(lr=1e-4, global_batch=8))

RECIPE_OPTIONS = {field.name for field in fields(Recipe)} & {field.name for field in fields(Config)}


class Every(NamedTuple):
    """How often something happens: after so many steps, or so many seconds; the other is infinite."""

    steps: float
    seconds: float


def every(text: str) -> Every:
    """From text such as 500, 30s, 10m or 2h."""
    if text[-1].isdigit():
        return Every(int(text), math.inf)
    return Every(math.inf, int(text[:-1]) * {"s": 1, "m": 60, "h": 3600}[text[-1]])


def located(name: str) -> str:
    """The same network or algorithm from any working directory: a file by its whole path, a name as it is."""
    name = os.path.expanduser(name)
    file = own_file(name) or name
    return f"{Path(file).absolute()}{name[len(file) :]}" if os.path.exists(file) else name
