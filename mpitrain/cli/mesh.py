"""`mpitrain mesh --model gpt -n 8`: how so many ranks can share a training, the fastest way first."""

import math
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from types import SimpleNamespace
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter
from rich.console import Group
from rich.table import Table

from mpitrain.base.messages.console import Console
from mpitrain.base.messages.sizes import format_size, parse_size
from mpitrain.base.messages.spelling import as_flags, flag
from mpitrain.cli.arguments import check_at_least, check_ranks
from mpitrain.data import Form
from mpitrain.data.readers.sounds import LONGEST as LONGEST_SOUND
from mpitrain.data.samples.schema import schema_in
from mpitrain.data.text.corpus import MODEL_SEQUENCE
from mpitrain.errors import UsageError
from mpitrain.interconnect.read import network_name
from mpitrain.models import Pretrained
from mpitrain.models.forecast import unrolled
from mpitrain.models.published.family import Head
from mpitrain.models.published.hub import config_folder
from mpitrain.models.published.source import Published
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel.mesh import sides_of
from mpitrain.parallel.partition import cut
from mpitrain.parallel.planning.job import Arrangement, Sides
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Forecast, Planner
from mpitrain.parallel.planning.wording import MOST_RANKS, time_of
from mpitrain.training.command.build import check_suited
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.flags import GROUPS, Whole, with_flags
from mpitrain.training.command.pretrained import PublishedConfig
from mpitrain.training.description.options import ARRANGED, AUTO, FIRST, OPTIONS, Options
from mpitrain.training.trainer.auto_mesh import Planning, choices, machine_of

IMAGE_SIDE = 224
"""Pixels of a published model's images, unless its files say otherwise."""

NO_DATA = "PATH"
"""What stands for the data of a published model, if none are named."""

ARRANGING = (*ARRANGED, "network", "memory")
"""The options that a choice replaces."""


PLANNED = (
    "model", "size", "hidden", "experts", "experts_per_token", "lora", "lora_modules", "data", "target", "inputs",
    "lead", "history", "rollout", "axes", "sequence", "global_batch", "optimiser", "precision", "device",
    "reproducible", "reproducible_parts", "strategy", "compress", "latency", "bandwidth", *ARRANGING,
)  # fmt: skip
"""The options of a training that this command takes."""

HELPS = {
    "model": "One that `mpitrain models` lists, or a pretrained model by its folder or its name on the hub.",
    "data": "Take the shape of the samples from these data. Default: the model's own, or the usual shape.",
    "network": "A TOML file, or the name of an interconnect that is included, such as cluster. Times are those of "
    "virtual ranks on it. Default: real ranks on one node.",
    "memory": "Memory of a rank, such as 16G. Choices that need more are left out.",
    "mesh": "One mesh, such as data=2,tensor=2: show which part of each layer is on which rank. With --network, "
    "--memory or --global-batch, list its choices instead.",
    "shard": "Only choices with this sharding.",
    "microbatches": "Only choices with this many microbatches.",
    "pipeline": "Only this schedule for pipelines.",
    "recompute": "Only choices that recompute.",
    "reproducible": "Only choices that give the same bits on any number of ranks.",
}
"""What these options mean here."""


@with_flags(PLANNED, HELPS)
@dataclass(frozen=True, kw_only=True)
class Planned(Options):
    """The options of the training that is planned."""

    model: str = field(default="gpt", metadata={"declaration": OPTIONS["model"]})


DEFAULTS = Planned()


@as_flags()
def mesh(
    *,
    ranks: Annotated[Whole | None, Parameter(name=["-n", "--ranks"], alias="-np", group=GROUPS[FIRST])] = None,
    top: Annotated[Whole, Parameter(group=GROUPS[FIRST])] = 10,
    survive: Annotated[bool, Parameter(negative="", group=GROUPS[FIRST])] = False,
    options: Annotated[Planned, Parameter(name="*")] = DEFAULTS,
) -> None:
    """List how ranks can share a training, the fastest way first: memory, time of a step, and the options for it.

    Nothing is trained, and of a pretrained model only config.json is read. In training, --mesh auto takes the first.

    Parameters
    ----------
    ranks
        Number of ranks. Default: those of --mesh, or 8.
    top
        List at most this many choices.
    survive
        Count the memory for the snapshots of run --survive, on several hosts.
    """
    network = network_name(options.network, options.latency, options.bandwidth)
    options = replace(options, network=network, latency=None, bandwidth=None)
    mesh, memory = options.mesh, options.memory
    sides = None if mesh in (None, AUTO) else Sides(**sides_of(str(mesh)))
    drawing = (network, memory, options.global_batch) == (None, None, None)
    if sides is not None and ranks is not None and not drawing:
        if "data" not in sides_of(str(mesh)):  # it gets the ranks that are left, as in training
            sides = sides._replace(data=max(1, ranks // sides.size()))
        if ranks != sides.size():
            raise UsageError(f"--mesh {sides}: expected -n {sides.size()}, found {ranks}; omit -n, or change the mesh")
    check_ranks(ranks := (8 if ranks is None else ranks) if sides is None else sides.size(), MOST_RANKS)
    check_at_least("--top", top)
    typed = replace(Config(**options.values()), mesh=AUTO)
    config, layers, sample, count = described(typed)
    batch = config.global_batch_on(ranks, count)
    machine = machine_of(config, ranks, ranks, real=network is None)
    planner = planner_for(config, layers, sample, batch, machine, "hosts" if survive else "")
    title, console = " ".join(filter(None, (options.model, options.size))), Console(highlight=False)
    if sides is not None:
        if drawing:
            console.print(picture(title, planner, sides, options.sharding))
            return
        _held(planner, sides, 0, 0)  # says why, if the network cannot be cut so
        allows = planner.freedom.allows
        planner.freedom = replace(planner.freedom, allows=lambda other: other == sides and allows(other))
    limit = math.inf if memory is None else parse_size(memory) or 0
    found = choices(planner, ranks, limit, top, f"--memory {memory}")
    for line in (
        *heading(title, config, planner, ranks),
        "",
        *table(typed, found),
        "",
        *first_choice(typed, found[0], batch, survive),
    ):
        console.print(line, soft_wrap=True)


@as_flags()
def planner_for(
    config: Config, network: Layer, inputs: Any, global_batch: int, machine: Machine, survives: str = ""
) -> Planner:
    """Return the planner of a training with the completed options `config`, whose mesh is auto; see also `Job`."""
    planning = Planning(config.described(), config.making, OPTIMISERS[config.recipe.optimiser], config.takes_weights)
    return planning.planner(network, inputs, global_batch, machine, survives)


def described(typed: Config) -> tuple[Config, Layer, Any, float]:
    """Return the completed options, their network, a batch of its inputs, and the number of samples if it is known."""
    if typed.is_published and typed.data is None:
        config = replace(typed, data=NO_DATA).completed()
        return _of_config_file(PublishedConfig.of(config, Published(config_folder(config.model), config.model)))
    config = typed.completed()
    if config.is_published:
        config = PublishedConfig.of(config, Published.fetch(config.model, weights=False))
    elif (config.model, config.data) == ("gpt", config.entry.recipe.data):  # whose text may be shorter than --sequence
        shape = (config.recipe.gpt_size.sequence,)
        return config, config.build_network(Form("text", shape, 256)), np.empty((0, *shape), np.int64), math.inf
    samples = config.load()
    config = config.suited(samples)
    check_suited(config, samples)
    schema = schema_in(samples)
    network = unrolled(config.build_network(Form.of(samples), schema), schema.forecast if schema else None)
    return config, network, samples.test_batch(slice(0, 1))[0], samples.count


def _of_config_file(config: PublishedConfig) -> tuple[Config, Layer, Any, float]:
    """Do the same for a published model without data: its samples have the shape that a training takes by default."""
    published = config.published
    takes, longest = published.family.takes, published.longest
    if takes == "images":
        inputs = np.empty((0, *(published.image_size or (IMAGE_SIDE, IMAGE_SIDE)), 3), np.float32)
    elif takes == "sound":
        inputs = np.empty((0, config.sequence or LONGEST_SOUND, 1), np.float32)
    elif (config.sequence or 0) > longest:
        raise UsageError(f"--sequence {config.sequence}: expected at most {longest}, the positions that the model has")
    else:
        usual = min(MODEL_SEQUENCE, longest) if takes == "next token" else longest
        inputs = np.empty((0, config.sequence or usual), np.int64)
    labels = published.labels if published.head is Head.CLASSES else ()
    classes = (labels or 2) if Head.CLASSES in published.family.architectures else None
    network = Pretrained(published, classes, lora=config.lora, lora_modules=config.lora_modules)
    return replace(config, freeze=None if config.lora else published.family.freeze), network, inputs, math.inf


# The list.


def heading(title: str, config: Config, planner: Planner, ranks: int) -> list[str]:
    """Return the lines that say what was planned, and for which machine."""
    job, machine = planner.job, planner.machine
    whole, shape = Layout.of(job.network), " x ".join(map(str, np.shape(_first(job.inputs))[1:]))
    learning = f" ({whole.size - whole.only(job.frozen).size:,} learn)" if job.frozen else ""
    where = str(machine.network) if config.network else f"one node, a {'core' if job.on_host else 'GPU'} for each rank"
    return [
        f"{title} on {ranks:,} rank{'s' * (ranks > 1)}, {config.recipe.optimiser}, {config.precision}: "
        f"{whole.size:,} parameters{learning}, {job.global_batch:,} samples of {shape} in a step",
        f"{where}; {machine.network.speed / 1e9:,g} Gflop/s a rank",
    ]


def _first(inputs: Any) -> Any:
    return inputs[0] if isinstance(inputs, tuple) else inputs


def pasted(arrangement: Arrangement, typed: Config) -> str:
    """Return the options that ask for an arrangement. The microbatches of a reproducible run are its parts."""
    return re.sub(r" --microbatches \d+", "", arrangement.options) if typed.reproducible else arrangement.options


def table(typed: Config, found: Sequence[Forecast]) -> list[str]:
    """Return a line for each choice. No line is wrapped, so that its options can be pasted."""
    rows = [("memory", "step", "idle", "sent", "options")]
    for arrangement, memory, (seconds, idle, sent) in found:
        figures = format_size(memory.total), time_of(seconds), f"{100 * idle:.0f} %", format_size(sent)
        rows.append((*figures, pasted(arrangement, typed)))
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    return ["  ".join([*map(str.rjust, row, widths), row[4]]) for row in rows]


def first_choice(typed: Config, first: Forecast, batch: int, survive: bool) -> list[str]:
    """Return what the memory of the first choice is made of, and the command that trains with it."""
    names = ("parameters", "gradients", "optimiser's state", "activations", *["snapshots"] * survive)
    parts = ", ".join(f"{name} {format_size(nbytes)}" for name, nbytes in zip(names, first.memory, strict=False))
    typed, words = replace(typed, global_batch=batch), ["--survive"] * survive
    for name, value in typed.values().items():
        if name not in ARRANGING and value != getattr(Config, name):
            words.append(f"{flag(name)} {shlex.quote(value)}" if isinstance(value, str) else as_typed(typed, name))
    words += [f"--data {NO_DATA}"] * (typed.is_published and typed.data is None)
    command = f"mpitrain run -n {first.arrangement.sides.size()} {' '.join(words)} {pasted(first.arrangement, typed)}"
    return [f"The first choice holds: {parts}", f"Train with it: {command}"]


# The picture of one mesh.


def picture(title: str, planner: Planner, sides: Sides, shard: str | None) -> Group:
    """A row for each layer, a column for each rank, and there the part of the layer that the rank has, in percent."""
    kind = {None: "parameters", "parameters": "parameters", "gradients": "gradients and state", "optimiser": "state"}
    parts = {own: _held(planner, sides, *own) for own in product(range(sides.expert), range(sides.tensor))}
    columns = [parts[expert, sharing][stage] for _, stage, _, expert, _, sharing, _ in product(*map(range, sides))]
    found, share = Table(), 100 / (sides.size(sides.sharding) if shard else 1)
    found.add_column("rank", no_wrap=True)
    for rank in range(len(columns)):
        found.add_column(str(rank), justify="right")
    for name, whole in _sizes(planner.job.network).items():
        found.add_row(name, *(f"{share * part[name] / whole:.0f}" if name in part else "" for part in columns))
    return Group(f"{title}, {sides}: % of each layer's {kind[shard]}, by rank", found)


def _held(planner: Planner, sides: Sides, expert: int, tensor: int) -> list[Mapping[str, int]]:
    """Return what each stage has at that place of the expert and tensor sides. `UsageError` if it cannot be cut so."""
    places = {"expert": expert, "sequence": 0, "tensor": tensor}
    groups = {side: SimpleNamespace(rank=rank, size=getattr(sides, side)) for side, rank in places.items()}
    part, cutting = cut(planner.job.network, planner.cuts.flops, groups, sides.pipeline)
    return [_sizes(part if cutting is None else cutting.stage(number)[0]) for number in range(sides.pipeline)]


def _sizes(network: Layer) -> dict[str, int]:
    """Return the number of parameters of each layer of the first level."""
    sizes: dict[str, int] = {}
    for slot in reversed(Layout.of(network).slots):
        name = slot.name.partition(".")[0]
        sizes[name] = sizes.get(name, 0) + slot.span.stop - slot.span.start
    return sizes
