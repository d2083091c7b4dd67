"""The parts of the doctor's report that send messages: `bench`, `calibrate` and `tune`, each within a time budget."""

from collections.abc import Iterator, Sequence
from itertools import product
from statistics import geometric_mean, median_high

import numpy as np

from mpitrain.base.files import write_asked
from mpitrain.base.messages.sizes import KIB, MIB, format_size
from mpitrain.data.wording import counted
from mpitrain.engines.agreement import agreed
from mpitrain.tools.doctor.checks import FAIL, NOTE, OK, Judgement
from mpitrain.tools.doctor.part import Occasion
from mpitrain.tools.measure import calibration, search
from mpitrain.tools.measure.alternating import machine_of, method_of
from mpitrain.tools.measure.contenders import BENCHED
from mpitrain.tools.measure.records import Measurement, Record, records_of
from mpitrain.tuning.measured import VARIABLE, Measured, PlaceTable, as_text, merged, read_tables
from mpitrain.world import World

SIZES = (64, KIB, 16 * KIB, 128 * KIB, MIB, 4 * MIB, 16 * MIB)
"""Bytes of the whole buffer. The small ones come first, so a part that runs out of time loses only the large ones."""

COPIES = 16
"""How many times the size a rank needs in memory, with the numbers of the check."""

ROUNDS, SAMPLE = 11, 5e-3
"""Samples of each call, and the seconds that one should take at most."""

OF_TRAINING = ("allreduce", "reduce_scatter", "allgather", "alltoall")
"""The collectives that are tuned."""

MATTERS = 1.25
"""The least ratio of two measured times that the report counts as a real difference, and not as noise."""

IMPLAUSIBLE = 8
"""No MPI library is so many times slower on average, unless its ranks spin on cores that they share."""

MEASURE_AGAIN = "give each rank a core of its own, and measure again"

LEAST_LATENCY = 5e-8
"""Seconds. No message is faster, and a shorter time would be shown as 0.0 us."""

MOST_CALIBRATED = 8
"""Ranks. The fit follows the programs of all of them."""


def judge_links(links: Sequence[Record]) -> Judgement:
    """Name the links that carry nothing, or else the slowest one."""
    from mpitrain.engines.mpi.preflight import MOST_NAMED, SETTING, SLOW

    remedy = f"MPI may use an interconnect that does not join all nodes well: name the right one in {SETTING}"
    for messages, measured in (("messages", "seconds"), ("small messages pass, but large ones", "bytes_per_second")):
        if broken := [" and ".join(link["hosts"]) for link in links if link[measured] is None]:
            where = f"{counted(len(broken), 'link')}: {', '.join(broken[:MOST_NAMED])}"
            return FAIL, f"{messages} do not pass on {where}", remedy
    slowest = min(links, key=lambda link: link["bytes_per_second"])
    least, usual = slowest["bytes_per_second"], median_high(link["bytes_per_second"] for link in links)
    text = (
        f"{len(links):,} sampled; the median carries {usual / 1e6:,.0f} MB/s, the slowest {least / 1e6:,.0f} MB/s "
        f"({' and '.join(slowest['hosts'])}); latency up to {1e6 * max(link['seconds'] for link in links):,.0f} us"
    )
    return (NOTE, text, f"avoid these hosts, or tell your site; {remedy}") if least * SLOW < usual else (OK, text)


def within_nodes(occasion: Occasion) -> Iterator[Record]:
    """Check and time all collectives among the ranks of the first node."""
    world = occasion.world
    with occasion.among(0 if world.node == 0 and world.node_size > 1 else None) as node:
        yield from _beside_library(occasion, node)


def between_nodes(occasion: Occasion) -> Iterator[Record]:
    """Check and time all collectives among all ranks of a job of several nodes."""
    if occasion.world.tuning.place.nodes > 1:
        yield from _beside_library(occasion, occasion.world)


def _beside_library(occasion: Occasion, world: World | None) -> Iterator[Record]:
    with_data = [name for name, kind in BENCHED.items() if kind.bus is not None]
    for nbytes, collective in occasion.in_time([(0, "barrier"), *product(_sizes(occasion), with_data)]):
        if world is not None:
            yield from records_of(world, collective, Measurement([nbytes], ROUNDS, longest_sample=SAMPLE))


def _sizes(occasion: Occasion) -> list[int]:
    """Return the sizes for which all ranks have memory. Collective."""
    world, limit = occasion.world, occasion.here["memory"]
    own = SIZES[-1] if limit is None else limit["free"] // (COPIES * world.node_size)
    most = world.allreduce(np.array([own], np.int64), "min")[0]
    return [size for size in SIZES if size <= most]


def _mean_ratio(records: Sequence[Record]) -> float:
    """Return the time of the MPI library over ours, as a mean in which all collectives count equally."""
    ratios = ([one["ratio"] for one in records if one["collective"] == name] for name in BENCHED)
    return geometric_mean(geometric_mean(found) for found in ratios if found)


def are_plausible(records: Sequence[Record]) -> bool:
    """Return whether the times of these collectives can be those of ranks with a core each."""
    return _mean_ratio(records) <= IMPLAUSIBLE


def judge_collectives(records: Sequence[Record]) -> Judgement:
    """Say how much faster we are than the MPI library, and where it wins."""
    mean, largest = _mean_ratio(records), format_size(max(one["nbytes"] for one in records))
    text = (
        f"ours and the MPI library's give the same, right results on {records[0]['ranks']:,} ranks, in "
        f"{counted(len(records), 'case')} up to {largest}; on average ours are {mean:.2f} times as fast"
    )
    if not are_plausible(records):
        return NOTE, f"{text}, which is not plausible", MEASURE_AGAIN
    losses = sorted((one for one in records if one["ratio"] * MATTERS < 1), key=lambda one: one["ratio"])
    if not losses:
        return OK, text
    worst, names = losses[0], " ".join(dict.fromkeys(one["collective"] for one in losses))
    return (
        NOTE,
        f"{text}. The library wins in {len(losses)} of {len(records)} cases, by up to {1 / worst['ratio']:.1f} times "
        f"({worst['collective']} of {format_size(worst['nbytes'])})",
        f'where the library wins, pass algorithm="library", or let a table choose: mpitrain tune {names}',
    )


def calibrate(occasion: Occasion) -> Iterator[Record]:
    """Fit the cost of a message to a few nodes, or to a few ranks of the only node, and write it for the planner."""
    world, sizes = occasion.world, [size for size in _sizes(occasion) if KIB <= size <= MIB]
    if world.size == 1:
        return
    has_nodes = world.tuning.place.nodes > 1
    takes_part = (world.node_rank == 0 and world.node < MOST_CALIBRATED) if has_nodes else world.rank < MOST_CALIBRATED
    samples = []
    with occasion.among(0 if takes_part else None) as few:
        for nbytes in occasion.in_time(sizes):
            samples += [] if few is None else calibration.measure(few, ("mpi",), [nbytes], rounds=2)[0]["mpi"]
        if few is not None and few.rank == 0 and samples:
            flat, file = calibration.flat_network(samples), occasion.page.with_suffix(".network.toml")
            if has_plausible_latency([flat._asdict()]):
                write_asked("--report", file, calibration.network_text(flat, str(few.tuning.place)))
            yield {"file": file.name, "between": "nodes" if has_nodes else "ranks of a node", **flat._asdict()}


def has_plausible_latency(records: Sequence[Record]) -> bool:
    """Return whether a message takes any time by this calibration."""
    return bool(records[0]["alpha"] > LEAST_LATENCY)


def judge_calibration(records: Sequence[Record]) -> Judgement:
    """Give the cost of a message, and the option that uses it."""
    (fit,) = records
    rate = f", and carries {1e-6 / fit['beta']:,.0f} MB/s" if fit["beta"] else ""
    text = f"a message between {fit['between']} takes {1e6 * fit['alpha']:,.1f} us{rate}"
    if not has_plausible_latency(records):
        return NOTE, f"{text}, which is not plausible", MEASURE_AGAIN
    return OK, text, f"to plan with these costs, give {fit['file']}, beside the report, to mpitrain mesh --network"


def tune(occasion: Occasion) -> Iterator[Record]:
    """Time all algorithms of the collectives of a training, and add them to the table beside the page."""
    world, file = occasion.world, occasion.page.with_suffix(".tuning.json")
    if world.size == 1:
        return
    earlier = agreed(world, lambda: read_tables(file, "--report") if world.rank == 0 and file.exists() else ())
    measured: dict[str, Measured] = {}
    for nbytes, name in occasion.in_time(product(_sizes(occasion)[1:], OF_TRAINING)):
        found = search.measure(world, name, [nbytes], ROUNDS, method_of(ROUNDS), finer=0)
        measured[name] = _joined(measured[name], found) if name in measured else found
        if world.rank == 0:
            table = PlaceTable(world.tuning.place, measured, {}, machine_of(world))
            write_asked("--report", file, as_text(merged(earlier, table)))
        seconds = {way: times[0] for way, times in found.seconds.items()}
        best, taken = min(seconds, key=seconds.__getitem__), world.explain(name, found.nbytes[0]).way
        yield {
            "file": file.name,
            "collective": name,
            "nbytes": found.nbytes[0],
            "auto": str(taken),
            "best": str(best),
            "gain": seconds[taken] / seconds[best] if taken in seconds else None,
        }


def _joined(smaller: Measured, larger: Measured) -> Measured:
    """Return the times of both. In a large job, blocks of equal length may have made two sizes one."""
    if larger.nbytes[0] == smaller.nbytes[-1]:
        return smaller
    seconds = {way: times + larger.seconds[way] for way, times in smaller.seconds.items() if way in larger.seconds}
    return Measured(smaller.nbytes + larger.nbytes, seconds, larger.about)


def judge_tuning(records: Sequence[Record]) -> Judgement:
    """Say whether the table is worth keeping."""
    most = max(records, key=lambda record: record["gain"] or 1)
    if (most["gain"] or 1) < MATTERS:
        return (
            OK,
            f"auto is within {MATTERS - 1:.0%} of the best in all {len(records)} cases: no table is needed",
        )
    mean = geometric_mean(record["gain"] or 1 for record in records)
    text = (
        f"the best algorithm is {mean:.2f} times as fast as auto's on average, and {most['gain']:.1f} times for "
        f"{most['collective']} of {format_size(most['nbytes'])} ({most['best']} instead of {most['auto']})"
    )
    return NOTE, text, f"keep {most['file']}, beside the report, for jobs of this size: set {VARIABLE} to its path"
