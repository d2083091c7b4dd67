"""`mpitrain mesh --model gpt -n 8`: how so many ranks can share a network, and what each of them must hold then."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Annotated, Any

from cyclopts import Parameter
from rich.console import Group
from rich.table import Table

from mpitrain.cli.arguments import Ranks, check_ranks
from mpitrain.console import Console
from mpitrain.data import Form, load
from mpitrain.errors import UsageError
from mpitrain.models import MODELS
from mpitrain.models.recipe import SIZES
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import Footprint, footprint, state_numbers
from mpitrain.parallel.mesh import meshes, shown, sides_of
from mpitrain.parallel.partition import costs, cut
from mpitrain.training.config import Config


def mesh(
    *,
    model: Annotated[str, Parameter(choices=tuple(name for name, one in MODELS.items() if one.recipe.data))] = "gpt",
    size: Annotated[str | None, Parameter(choices=tuple(SIZES))] = None,
    ranks: Ranks = 8,
    shard: Annotated[str | None, Parameter(choices=tuple(filter(None, SHARDED)))] = None,
    mesh: str | None = None,
) -> None:
    """List how ranks can share a network, and the memory that each rank needs for it, besides activations.

    Parameters
    ----------
    model
        Network, with its recipe.
    size
        Size of gpt.
    ranks
        Number of ranks.
    shard
        As in train: what each data parallel rank keeps a part of only.
    mesh
        Show one mesh instead, such as data=2,tensor=2: which part of each layer is on which rank.
    """
    check_ranks(ranks, 4096)
    config = Config(model=model, size=size).completed()
    recipe, title = config.recipe, f"{model}{f' {size}' if size else ''}"
    samples = load(recipe.data, sequence=recipe.gpt_size.sequence)
    network = MODELS[model].build(Form.of(samples), recipe)
    flops = costs(network, samples.test_batch(slice(0, 1))[0])
    cut_up = partial(stages, network, flops)
    if mesh is not None:
        Console().print(picture(title, _sizes(Layout.of(network)), cut_up, sides_of(mesh), shard))
        return
    needs = partial(footprint, strategy=SHARDED[shard], state=state_numbers(OPTIMISERS[recipe.optimiser]))
    possible = (sides for sides in meshes(ranks) if sides["pipeline"] == 1 or shard in (None, "optimiser"))
    Console().print(f"{title} on {ranks} ranks, {recipe.optimiser}: MiB of the rank that has most")
    Console().print(table(possible, cut_up, needs))


def stages(network: Layer, flops: Mapping[str, float], sides: Mapping[str, int], rank: int) -> list[Layout]:
    """What each stage of a pipeline has of the network, on that rank of the tensor side. `UsageError` if it cannot."""
    group: Any = SimpleNamespace(rank=rank, size=sides["tensor"])
    part, cutting = cut(network, flops, group, sides["pipeline"])
    return [Layout.of(part if cutting is None else cutting.stage(number)[0]) for number in range(sides["pipeline"])]


Cut = Callable[[Mapping[str, int], int], list[Layout]]
"""`stages` of one network."""


def table(every: Iterable[Mapping[str, int]], cut_up: Cut, needs: Callable[[Layout, int], Footprint]) -> Table:
    """The meshes that the network can be cut for, and what they need."""
    found = Table()
    found.add_column("--mesh", no_wrap=True)
    for column in ("parameters", "gradients", "optimiser's state", "sum"):
        found.add_column(column, justify="right")
    for sides in every:
        with suppress(UsageError):  # the last rank's part is as large as any
            stages = [needs(layout, sides["data"]) for layout in cut_up(sides, sides["tensor"] - 1)]
            most = max(stages, key=lambda stage: stage.total)
            parts = most.parameters, most.gradients, most.state, most.total
            found.add_row(shown(sides), *(f"{nbytes / 2**20:,.1f}" for nbytes in parts))
    return found


def picture(title: str, of_all: Mapping[str, int], cut_up: Cut, asked: Mapping[str, int], shard: str | None) -> Group:
    """A row for each layer, a column for each rank, and there the part of the layer that the rank has, in percent."""
    sides = {side: asked.get(side, 1) for side in ("data", "pipeline", "tensor")}
    kind = {None: "parameters", "parameters": "parameters", "gradients": "gradients and state", "optimiser": "state"}
    parts = [[_sizes(layout) for layout in cut_up(sides, sharing)] for sharing in range(sides["tensor"])]
    columns = [parts[sharing][stage] for _, stage, sharing in product(*map(range, sides.values()))]
    found, share = Table(), 100 / (sides["data"] if shard else 1)
    found.add_column("rank", no_wrap=True)
    for rank in range(len(columns)):
        found.add_column(str(rank), justify="right")
    for name, whole in of_all.items():
        found.add_row(name, *(f"{share * part[name] / whole:.0f}" if name in part else "" for part in columns))
    return Group(f"{title}, {shown(sides)}: % of each layer's {kind[shard]}, by rank", found)


def _sizes(layout: Layout) -> dict[str, int]:
    """Parameters of each layer of the first level."""
    sizes: dict[str, int] = {}
    for slot in reversed(layout.slots):
        name = slot.name.partition(".")[0]
        sizes[name] = sizes.get(name, 0) + slot.span.stop - slot.span.start
    return sizes
