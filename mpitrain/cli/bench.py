"""`mpitrain run -n 2 bench ...`: measure on all ranks, in turns with what a user would take instead."""

import os
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import App, Parameter

from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli import bench_predict
from mpitrain.cli.arguments import Sizes, check_at_least, check_picture, find_typed, one_collective, sizes_of
from mpitrain.cli.bench_memory import memory
from mpitrain.cli.bench_step import step
from mpitrain.cli.explain import explained
from mpitrain.cli.inputs import algorithm_files, tuning_file
from mpitrain.collectives.catalogue import listed
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.tools.measure.alternating import environment
from mpitrain.tools.measure.contenders import BENCHED
from mpitrain.tools.measure.records import Measurement, Record, records_of
from mpitrain.training.command.flags import Whole
from mpitrain.world import World

# The options of `bench` for a collective, and whether they can be had.

DTYPES = ("float16", "bfloat16", "float32", "float64", "int8", "int16", "int32", "int64")

CALIBRATED = {"dtype": "float32", "memory": "window", "call": "plan"}
"""The calls that `calibrate` measures, and so the only ones that can be predicted."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """What is measured.

    Parameters
    ----------
    nbytes
        Sizes of the whole buffer, such as 64K,1M or 64K 1M.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, or my_ring.py:my_allreduce; auto: the one
        that runs if none is named; all: every one, on every engine. Several: all,my_ring.py.
    engine
        How data move: mpi (messages), shared (memory that the ranks of one node share), plain (messages, by the
        readable engines/plain.py), or auto.
    dtype
        float16, bfloat16, float32, float64, int8, int16, int32 or int64.
    memory
        Where our data lie: window (from world.empty), or foreign (an ordinary NumPy array). Default: see --call.
    call
        plan: bound to its memory once, run many times; adhoc: world.allreduce(buffer). If both this and --memory are
        omitted, adhoc on foreign memory comes first, then plan on window; if one is, it is plan or window.
    rounds
        Samples to take of each algorithm.
    seed
        Seed of the numbers with which results are checked before anything is timed.
    json
        Write all numbers to this file.
    plot
        Draw time against bytes, with the lower bounds for messages, to this file: .svg, .png or .pdf.
    tuning
        File from `mpitrain tune`, for auto. Default: the one that MPITRAIN_TUNING names, if any.
    explain
        Print first what auto takes, why, and what is next best.
    predict
        The .json file of `mpitrain calibrate`: also print the predicted times, and how large their errors are.
    """

    nbytes: Sizes = ("8", "64", "256", "1K", "4K", "16K", "64K", "256K", "1M", "4M", "16M", "64M")
    algorithm: str = "auto"
    engine: Literal["auto", "mpi", "shared", "plain"] = "auto"
    dtype: str = "float32"
    memory: Literal["window", "foreign"] | None = None
    call: Literal["plan", "adhoc"] | None = None
    rounds: Whole = 20
    seed: Whole = 0
    json: Path | None = None
    plot: Annotated[Path | None, Parameter(negative="")] = None
    tuning: Annotated[Path | None, Parameter(negative="")] = None
    explain: Annotated[bool, Parameter(negative="")] = False
    predict: Annotated[Path | None, Parameter(negative="")] = None

    @property
    def sizes(self) -> list[int]:
        return sizes_of(self.nbytes)

    @property
    def several(self) -> bool:
        """Whether more than one algorithm is measured."""
        return "all" in listed(self.algorithm) or "," in self.algorithm

    @property
    def measurement(self) -> Measurement:
        """The calls that these options ask for."""
        is_predicted = self.predict is not None
        return Measurement(
            self.sizes, self.rounds, self.algorithm, self.dtype, self.memory, self.call, self.seed, is_predicted
        )

    def tables(self) -> list["Options"]:
        """Return the options of each table. Pictures, predictions and comparisons of algorithms are of one."""
        own = replace(self, memory=self.memory or "window", call=self.call or "plan")
        if self.memory or self.call or self.several or self.plot or self.predict:
            return [own]
        return [replace(self, memory="foreign", call="adhoc"), own]

    def check(self, collective: str) -> None:
        """`UsageError` or `ScheduleError` for the first value that is wrong."""
        if collective not in BENCHED:
            raise UsageError(f"no collective {collective!r} to measure: expected one of {', '.join(BENCHED)}")
        for name in listed(self.algorithm):
            if name not in ("auto", "all"):
                find_typed(collective, name)
        if self.dtype not in DTYPES:
            raise UsageError(f"--dtype {self.dtype}: expected one of {', '.join(DTYPES)}")
        check_at_least("--rounds", self.rounds)
        check_at_least("--seed", self.seed, 0)
        for name, wanted in CALIBRATED.items() if self.predict is not None else ():
            if (found := getattr(self, name)) not in (None, wanted):
                raise UsageError(f"--predict {self.predict}: expected --{name} {wanted}, found {found}")
        if self.plot is not None and BENCHED[collective].bus is None:
            raise UsageError(f"--plot {self.plot}: expected a collective with data; {collective} has none")


DEFAULTS = Options()


def check_place(world: World, options: Options) -> None:
    """`UsageError` where there is no room for the largest data, or a file cannot be written."""
    check_room(world, max(options.sizes))
    if world.rank == 0:
        inputs = [tuning_file(options.tuning), options.predict, *algorithm_files(options.algorithm)]
        check_outputs({"--json": options.json, "--plot": options.plot}, inputs)
    if options.plot is not None and world.rank == 0:
        check_picture(options.plot)


def _memory() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def room(world: World) -> int:
    """Return the bytes of the largest data that the ranks of this node can measure."""
    return _memory() // (3 * world.node_size)


def check_room(world: World, largest: int) -> None:
    """`UsageError` where there is no memory for data of so many bytes."""
    if largest > room(world):
        raise UsageError(
            f"--nbytes {largest}: expected at most {room(world)}, since {world.node_size} ranks need 3 times as much "
            f"each and there are {_memory()} bytes of memory"
        )


# What `bench` prints about collectives: a line as soon as it is measured, at most 100 columns, and a last word.

COUNTED_FROM = 1 << 16
"""Bytes from which on a size counts in the last line's mean."""

COLUMNS = {
    "bytes": ("nbytes", ">11", ","),
    "algorithm": ("algorithm", "<21", ""),
    "engine": ("engine", "<6", ""),
    "median us": ("median_us", ">9", ",.1f"),
    "min": ("min_us", ">9", ",.1f"),
    "max": ("max_us", ">9", ",.1f"),
    "algbw": ("algbw", ">6", ".2f"),
    "busbw": ("busbw", ">6", ".2f"),
    "library": ("library_median_us", ">9", ",.1f"),
    "ratio": ("ratio", ">5", ".2f"),
}
"""Title: key of the record, width, format."""


def header(collective: str, dtype: str, memory: Any, call: Any, rounds: int, facts: dict[str, Any]) -> str:
    where = {"window": "memory from world.empty", "foreign": "ordinary arrays"}[memory]
    how = {"plan": "plan.run()", "adhoc": f"world.{collective}(buffer)"}[call]
    ranks = f"{facts['ranks']} rank{'s' if facts['ranks'] > 1 else ''}"
    return "\n".join([
        f"{collective} of {dtype}, {ranks}, {facts['cores']} cores, {facts['mpi_library'] or 'no MPI'}",
        f"ours: {how} in {where}; {rounds} times in turns with the library's call",
        "us: time of the slowest rank; bandwidths: GB/s, as nccl-tests define them; ratio: library / ours",
        " ".join(f"{title:{width}}" for title, (_, width, _) in COLUMNS.items()),
    ])  # fmt: skip


def line(record: Record) -> str:
    """Return a row of the table. A name that is too long for it is shown without its parameters."""
    shown = record | {"algorithm": record["algorithm"].partition("(")[0]} if len(record["algorithm"]) > 21 else record
    return " ".join(f"{_shown(shown[key], style):{width}}" for key, width, style in COLUMNS.values()).rstrip()


def side_by_side(records: Sequence[Record]) -> str:
    """All ways in one table: median microseconds, a line a way, a column a size; the best of each size is marked."""
    sizes = list(dict.fromkeys(record["nbytes"] for record in records))
    ways: dict[str, dict[int, float]] = {}
    for record in records:
        ways.setdefault(f"{record['engine']} {record['algorithm']}", {})[record["nbytes"]] = record["median_us"]
    for record in records:
        if record["library_median_us"] is not None:
            ways.setdefault("the library's own call", {})[record["nbytes"]] = record["library_median_us"]
    best = {size: min(times[size] for times in ways.values() if size in times) for size in sizes}
    lines = [f"{'median us, * the best':<28}" + "".join(f"{size:>12,}" for size in sizes)]
    for way, times in ways.items():
        cells = [f"{times[n]:,.1f}{'*' if times[n] == best[n] else ' '}" if n in times else "- " for n in sizes]
        lines.append(f"{way:<28}" + "".join(f"{cell:>12}" for cell in cells))
    return "\n".join(lines)


def _shown(value: object, style: str) -> str:
    return "-" if value is None else format(value, style)


def summary(records: Sequence[Record], every_size: bool = False) -> str:
    """Return the geometric mean of the ratios and the smallest, from 64 KiB on or of every size."""
    reasons = dict.fromkeys(record["why_no_ratio"] for record in records if record["ratio"] is None)
    if reasons:
        return f"nothing to compare with: {'; '.join(reasons)}"
    counted = [record for record in records if every_size or record["nbytes"] >= COUNTED_FROM]
    if not counted:
        return "library / ours: no size of 64 KiB or more"
    smallest = min(counted, key=lambda record: record["ratio"])
    mean = statistics.geometric_mean(record["ratio"] for record in counted)
    return (
        f"library / ours over {len(counted)} size{'s' * (len(counted) > 1)}{'' if every_size else ' from 64 KiB on'}: "
        f"geometric mean {mean:.2f}, smallest {smallest['ratio']:.2f} (at {smallest['nbytes']:,} bytes)"
    )


# `mpitrain run -n 2 bench allreduce`: collectives beside the MPI library's own, in turns.


def bench_collective(
    collective: str = "allreduce",
    *others: Annotated[str, Parameter(group="Parameters")],
    options: Annotated[Options, Parameter(name="*")] = DEFAULTS,
) -> None:
    """Measure a collective on all ranks, in turns with the MPI library's own.

    First comes the plain call on an ordinary array, with its checks and records; then a plan on memory of world.empty.

    A sample has as many calls as move 16 MiB, at most 100. Before each call the ranks write their arrays, as a training
    does, and meet in a barrier; neither is timed. A sample's time is that of the slowest rank. Bandwidths, in GB/s, are
    the algorithm and bus bandwidth of nccl-tests. The other side is mpi4py's own call on an ordinary NumPy array; the
    ratio is its median time over ours: above 1, ours is faster.

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan or barrier.
    others
        Algorithms, as in `bench ring tree`. You may omit the collective before them.
    """
    collective, names = one_collective(
        [collective, *others], None if options.algorithm == "auto" else options.algorithm
    )
    options = replace(options, algorithm=names or "auto")
    options.check(collective)
    from mpitrain.engines.init import init

    with init(options.engine, tuning=options.tuning) as world:
        agreed(world, lambda: check_place(world, options))
        calibrations = agreed(world, lambda: bench_predict.calibrations_of(world, options.predict))
        facts = environment(world)
        if options.explain:
            print(f"{explained(world, {collective: options.sizes})}\n", flush=True)
        records: list[Record] = []
        for table in options.tables():
            records += print_table(world, collective, table, facts, "\n" if records else "")
        if calibrations:
            bench_predict.predict(world, calibrations, records)
            print(f"\n{bench_predict.table(calibrations, records)}", flush=True)
        if options.json is not None and world.rank == 0:
            write_json(options.json, {"environment": facts, "records": records})
        if options.plot is not None:
            from mpitrain.tools.measure.contenders import ping_pong
            from mpitrain.tools.measure.pictures import draw_times

            link = ping_pong(world, options.sizes)
            if world.rank == 0:
                draw_times(options.plot, collective, records, link, facts)


def print_table(world: World, collective: str, options: Options, facts: dict[str, Any], before: str) -> list[Record]:
    """Measure, print each row as it comes, and return the records. Collective."""
    print(before + header(collective, options.dtype, options.memory, options.call, options.rounds, facts), flush=True)
    records = []
    for record in records_of(world, collective, options.measurement):
        print(line(record), flush=True)
        records.append(record)
    if options.several:
        print(f"\n{side_by_side(records)}", flush=True)
    if not options.several or records[0]["why_no_ratio"]:
        print(summary(records, every_size=options.call == "adhoc"), flush=True)
    return records


bench = App(name="bench", help="Measure collectives on all ranks: mpitrain run -n 2 bench allreduce")
bench.default(bench_collective)
bench.command(step)
bench.command(memory)
