"""`mpitrain scale --model resnet101 --network cluster --ranks 1..4096`: how far training scales, computed."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Parameter
from rich.console import Group
from rich.table import Table

from mpitrain.analysis.prove import proved
from mpitrain.analysis.scaling import assumptions
from mpitrain.analysis.scaling.assumptions import Assumption
from mpitrain.analysis.scaling.step import Load, Point, Priced, cheapest, load, sweep
from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.console import Console, styled
from mpitrain.cli.arguments import SEVERAL, Bandwidth, Latency, check_at_least, check_picture, nbytes_of
from mpitrain.cli.inputs import algorithm_files
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, find, full_name
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.interconnect import read
from mpitrain.interconnect.read import network_name
from mpitrain.training.command.flags import Whole

# The options of `scale`, and whether they can be had.

Model = Literal["resnet50", "resnet101", "inception3", "vgg16", "gpt2"]
MOST = 1 << 16


@dataclass(frozen=True, kw_only=True)
class Options:
    """What is asked.

    Parameters
    ----------
    model
        Models.
    network
        A TOML file, or the name of an interconnect that is included. Default: horovod, the machine of Horovod's
        benchmarks, with their published results beside ours.
    ranks
        Numbers of ranks: a list such as 8 64 512, or a range such as 1..4096, which stands for 1, 2, 4, ... 4096.
    batch
        Samples for each rank in each step. Default: 64 images, 8 sequences.
    speed
        Floating-point operations per second of one rank in training, such as 5e12. Default: for horovod, from published
        images per second, if there are any; else the speed in the interconnect file.
    samples
        Samples per second of one rank alone, instead of --speed.
    bucket_bytes
        Bytes of gradients that are exchanged together, such as 64M.
    cycle
        Seconds after which gradients are sent even if their bucket is not full. 0: never; Horovod: 0.005.
    algorithm
        An allreduce algorithm. auto: the cheapest for each bucket; finding it takes some seconds if ranks share links.
    plot
        Draw efficiency against ranks to this file: .svg, .png or .pdf.
    json
        Write all numbers to this file.
    """

    model: Annotated[tuple[Model, ...], SEVERAL] = ("resnet50", "resnet101", "inception3", "vgg16", "gpt2")
    network: str | None = None
    latency: Latency = None
    bandwidth: Bandwidth = None
    ranks: Annotated[tuple[str, ...], SEVERAL, Parameter(name=["-n", "--ranks"])] = ("1..4096",)
    batch: Whole | None = None
    speed: float | None = None
    samples: float | None = None
    bucket_bytes: str = "64M"
    cycle: float = 0.0
    algorithm: str = "ring"
    plot: Annotated[Path | None, Parameter(negative="")] = None
    json: Annotated[Path | None, Parameter(negative="")] = None


def check(options: Options) -> None:
    """`UsageError` for the first that is wrong."""
    check_at_least("--batch", options.batch)
    for name, value in (("speed", options.speed), ("samples", options.samples)):
        if value is not None and not 0 < value < float("inf"):
            raise UsageError(f"--{name} {value}: expected a number above 0")
    if options.samples is not None and options.speed is not None:
        raise UsageError("--speed and --samples: expected one of them")
    if options.samples is not None and len(options.model) > 1:
        raise UsageError(f"--samples {options.samples}: expected one --model with it, found {len(options.model)}")
    if not nbytes_of(options.bucket_bytes, "--bucket-bytes"):
        raise UsageError(f"--bucket-bytes {options.bucket_bytes}: expected 1 byte or more")
    if not 0 <= options.cycle < float("inf"):
        raise UsageError(f"--cycle {options.cycle}: expected seconds, 0 or more")
    inputs = [options.network, *algorithm_files(options.algorithm)]
    check_outputs({"--json": options.json, "--plot": options.plot}, inputs)
    if options.plot is not None:
        check_picture(options.plot)


def _ranks(texts: tuple[str, ...], most: int) -> tuple[int, ...]:
    """Ascending, each once. A range doubles from its beginning, and ends with its end."""
    found: set[int] = set()
    for text in (part for several in texts for part in several.split(",")):
        match = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", text)
        if match is None:
            raise UsageError(f"--ranks {text}: expected a number, or a range such as 1..4096")
        first, last = int(match[1]), int(match[2] or match[1])
        if first > last:
            raise UsageError(f"--ranks {text}: expected the smaller number first")
        if first < 1 or last > most:
            raise UsageError(f"--ranks {text}: expected 1 to {most}")
        found |= {first << doublings for doublings in range((last // first).bit_length())} | {last}
    return tuple(sorted(found))


def _algorithms(name: str, ranks: Iterable[int]) -> dict[str, Algorithm]:
    """Those to choose among."""
    if name == "auto":
        return dict(CATALOGUE["allreduce"])
    try:
        algorithm = find("allreduce", name)
    except ScheduleError as error:
        raise UsageError(f"--algorithm {name}: {error}") from None
    if not isinstance(algorithm, Algorithm):
        raise UsageError(f"--algorithm {name}: the MPI library does not show its steps, so there is nothing to price")
    for size in ranks:
        proved(algorithm, size)
    return {full_name(name): algorithm}


# What `scale` prints: a table a model, the published figures beside the model's, and the assumptions.

AT_MOST = "≤ "
"""Before algorithms whose price is a bound."""


def results(model: str, load: Load, points: Sequence[Point]) -> Group:
    megabytes = sum(gradients.nbytes for gradients in load.gradients) / 1e6
    buckets = max(len(point.step.exchanges) for point in points)
    sent = f"{megabytes:,.0f} MB of gradients" + (f", {buckets} buckets" if buckets > 1 else "")
    table = _table("ranks", "step ms", "compute", "exposed", "samples/s", "efficiency", "without\noverlap")
    table.add_column("algorithm", overflow="fold")
    for point in points:
        step = point.step
        table.add_row(
            f"{point.ranks}",
            *(_milliseconds(seconds) for seconds in (step.seconds, step.computing, step.exposed)),
            f"{point.samples_a_second:,.0f}" if point.samples_a_second >= 10 else f"{point.samples_a_second:.3g}",
            *(f"{100 * share:.1f} %" for share in (point.efficiency, point.bare_efficiency)),
            ("" if point.exact else AT_MOST) + ", ".join(point.algorithms),
        )
    return Group(styled(f"{model}: batch {load.batch} for each rank, {load.told}\n{sent}", "bold"), table)


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1e3:,.1f}" if seconds < 10 else f"{seconds * 1e3:,.0f}"


def comparison(records: Iterable[dict[str, Any]]) -> Group:
    """Of records with ranks, model, and three efficiencies: published, ours, and ours without overlap."""
    table = _table("GPUs")
    table.add_column("model")
    for name in ("published", "here", "difference", "without\noverlap", "difference"):
        table.add_column(name, justify="right")
    for record in records:
        published = record["published"]
        row = [f"{100 * published:.0f} %"]
        for share in (record["efficiency"], record["bare_efficiency"]):
            row += [f"{100 * share:.1f} %", f"{100 * (share - published):+.1f}"]
        table.add_row(f"{record['ranks']}", record["model"], *row)
    told = "Efficiency: published by Horovod's authors, computed here, and the difference"
    return Group(styled(told, "bold"), table)


def _table(*right: str) -> Table:
    """With these columns of numbers first."""
    table = Table(box=None, padding=(0, 0, 0, 1))
    for name in right:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def listed(assumptions: Iterable[Assumption]) -> str:
    return "\n".join(f"- {told} ({source})" for told, source, _ in assumptions)


DEFAULTS = Options()


def scale(*, options: Annotated[Options, Parameter(name="*")] = DEFAULTS) -> None:
    """Compute how far data-parallel training scales, with the same batch for each rank.

    The time of a step follows from the operations of each layer, the price of an allreduce on the network, and how far
    both overlap. Without overlap, all exchanges wait for the end of the computation.
    """
    network = read(network_name(options.network, options.latency, options.bandwidth) or assumptions.NETWORK)
    ranks = _ranks(options.ranks, network.topology.ranks or MOST)
    check(options)
    bucket_bytes = nbytes_of(options.bucket_bytes, "--bucket-bytes")
    algorithms = _algorithms(options.algorithm, ranks)

    @cache
    def exchanges(ranks: int) -> Callable[[int], Priced]:
        """Each number of ranks is priced once for all models."""
        return cheapest(algorithms, ranks, network)

    console = Console()
    console.print(f"{network}", highlight=False, soft_wrap=True)
    models: tuple[str, ...] = options.model
    loads = {model: load(model, network, options.batch, options.speed, options.samples) for model in models}
    points = partial(sweep, exchanges=exchanges, bucket_bytes=bucket_bytes, cycle=options.cycle)
    swept = {model: points(of_model, ranks) for model, of_model in loads.items()}
    for model, of_model in loads.items():
        console.print()
        console.print(results(model, of_model, swept[model]))
    rests_on, published = list(assumptions.MODEL), []
    if network.speeds or network.stragglers or network.faults:
        rests_on.append(assumptions.NOT_MODELLED)
    if not all(point.exact for of_model in swept.values() for point in of_model):
        rests_on.append(assumptions.BOUND)
    if assumptions.is_machine(network):
        rests_on += [entry for entry in assumptions.MACHINE if _holds(entry, options)]
        published = beside_published(points, loads)
    if published:
        console.print()
        console.print(comparison(published))
    console.print(f"\nAssumptions:\n{listed(rests_on)}", highlight=False, soft_wrap=True)
    if options.json is not None:
        of_models = {model: [record(point) for point in of_model] for model, of_model in swept.items()}
        content = {"network": str(network), "models": of_models, "published": published}
        write_json(options.json, content | {"assumptions": [[told, source] for told, source, _ in rests_on]})
    if options.plot is not None:
        from mpitrain.tools.measure.pictures import draw_scaling

        draw_scaling(options.plot, network, swept, published)


def _holds(assumption: Assumption, options: Options) -> bool:
    return all(getattr(options, name) == getattr(DEFAULTS, name) for name in assumption.options)


def beside_published(
    points: Callable[[Load, Iterable[int]], list[Point]], loads: dict[str, Load]
) -> list[dict[str, Any]]:
    """A record for each figure that Horovod's authors have published of these models."""
    records = []
    for model, of_model in loads.items():
        known = {ranks: of_models[model] for ranks, of_models in assumptions.EFFICIENCY.items() if model in of_models}
        for point in points(of_model, known):
            records.append({"model": model, **record(point), "published": known[point.ranks]})
    return sorted(records, key=lambda found: found["ranks"])


def record(point: Point) -> dict[str, Any]:
    """For JSON: seconds, samples a second, and shares of 1."""
    return {
        "ranks": point.ranks,
        "step_s": point.step.seconds,
        "computing_s": point.step.computing,
        "exposed_s": point.step.exposed,
        "exchanging_s": point.step.exchanging,
        "buckets": len(point.step.exchanges),
        "samples_a_second": point.samples_a_second,
        "efficiency": point.efficiency,
        "bare_efficiency": point.bare_efficiency,
        "algorithms": point.algorithms,
        "exact": point.exact,
    }
