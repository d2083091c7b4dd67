"""`mpitrain price allreduce -n 65536 --nbytes 100M`: what each algorithm costs on a network, on any number of ranks."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from math import inf
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter
from rich.table import Table

from mpitrain.analysis.price import bound, curve
from mpitrain.analysis.price.curve import fitted_for, schedule_for
from mpitrain.analysis.price.traffic import LinkLoad, busiest_links
from mpitrain.analysis.price.walk import Sample
from mpitrain.analysis.prove import proved
from mpitrain.base.files import write_asked, write_json
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.console import Console
from mpitrain.base.messages.escaping import csv_text
from mpitrain.base.process import resource_limits
from mpitrain.cli.arguments import (
    Bandwidth,
    Latency,
    Ranks,
    Sizes,
    algorithms,
    asked_for,
    check_ranks,
    nbytes_of,
    ranks_for,
    ring_of_sequence,
    with_steps,
)
from mpitrain.cli.inputs import algorithm_files
from mpitrain.cli.price_table import PriceRow, Prices, Quote, records, show, time_range
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import listed
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.step_table import root_for
from mpitrain.engines.virtual import dry_run
from mpitrain.errors import Deadlock, RankFailed, ScheduleError, UsageError
from mpitrain.interconnect import Network, read
from mpitrain.interconnect.read import network_name
from mpitrain.interconnect.topology import Flat, Torus

RANKS, MOST_RANKS = 8, 1 << 18

MANY_RANKS, MANY_ROUTED_RANKS = 1 << 13, 48
"""The numbers of ranks from which algorithms are priced on all cores: on a flat network, and on any other."""

COUNTED, SIMULATED = 100_000, 500_000
"""The most messages of a schedule whose links are counted, and of one that is simulated."""

SIZES = ("1K", "64K", "1M", "16M")

ALPHA, BETA, GAMMA = 1.5e-6, 1 / 12.5e9, 1 / 20e9
"""Of a flat network: 1.5 us a message, 100 Gb/s, 20 GB/s summed."""


def price(
    collective: str | None = None,
    *others: Annotated[str, Parameter(group="Parameters")],
    algorithm: str | None = None,
    topology: str | None = None,
    ranks: Ranks | None = None,
    nbytes: Annotated[Sizes, Parameter(show_default=False)] = (),
    network: str | None = None,
    latency: Latency = None,
    bandwidth: Bandwidth = None,
    alpha: float | None = None,
    beta: float | None = None,
    gamma: float | None = None,
    simulate: Annotated[bool, Parameter(negative="")] = False,
    csv: Path | None = None,
    json: Path | None = None,
) -> None:
    """Compute what each algorithm costs on an interconnect, for up to 262,144 ranks.

    A price is exact, or a range where messages share links (docs/guides/choose-and-tune-algorithms.md).

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan, barrier or gossip;
        or sequence, for one layer of ring attention whose keys and values together have --nbytes. Default: allreduce.
    others
        Algorithms, as in `price ring tree`. You may omit the collective before them.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, or my_ring.py:my_allreduce. Several:
        all,my_ring.py. Default: all.
    topology
        The graph of a gossip: a name such as base(2), or a file with edges or a matrix. Several: ring,edges.txt.
    ranks
        Number of ranks, up to 262144. Default: that of an XML file or of the sides; all ranks of a graph, a dragonfly,
        or a torus that is small or has `link` or `ports = "links"`; else 8.
    nbytes
        Sizes of the data, such as 4096 64K 1M. Default: 1K 64K 1M 16M; for a barrier 1, the byte that it sends.
    network
        A TOML file, or an interconnect that is included: cluster, ethernet, fat_tree, flat, horovod or torus. Default:
        flat.
    alpha
        Seconds for each message (default: 1.5e-6).
    beta
        Seconds for each byte sent (default: 8e-11, which is 100 Gb/s).
    gamma
        Seconds for each byte summed (default: 5e-11).
    simulate
        Where a price is a range, or comes from only some ranks of an interconnect with shared links, run the algorithm
        on virtual ranks and print that time.
    csv
        Also write a row for each algorithm and size to this file, in seconds and bytes.
    json
        Also write them to this file, as JSON.
    """
    asked = asked_for([collective, *others], algorithm, topology)
    if len(asked) > 1 and (csv or json):
        raise UsageError(f"--{'csv' if csv else 'json'}: expected one collective, found {', '.join(map(str, asked))}")
    found = network_of(network_name(network, latency, bandwidth), alpha=alpha, beta=beta, gamma=gamma)
    for collective, names in asked.items():
        check_outputs({"--csv": csv, "--json": json}, [network, *algorithm_files(names), *listed(names or "")])
        _write(_show_prices(collective or "allreduce", names, ranks, nbytes, found, simulate), found, csv, json)


def _show_prices(
    collective: str, algorithm: str | None, ranks: int | None, nbytes: Sequence[str], found: Network, simulate: bool
) -> list[dict[str, Any]]:
    """Print the table of one collective on the interconnect that was `found`, and return its records."""
    asked = {} if collective == "sequence" else algorithms(collective, algorithm)
    given, ranks = ranks is not None, ranks_for(asked.values(), ranks, _default_ranks(found))
    check_ranks(ranks, MOST_RANKS)
    nbytes = nbytes or (("1",) if collective == "barrier" else SIZES)
    sizes = {text: nbytes_of(text) for several in nbytes for text in several.split(",")}
    try:
        found.check_ranks(ranks)
    except ValueError as error:
        raise UsageError(f"--ranks {ranks}: {error}" if given else f"{ranks} ranks, without --ranks: {error}") from None
    quote = partial(_row, ranks, found, list(sizes.values()), simulate)
    if collective == "sequence":
        return _show_sequence(ranks, found, sizes, list(map(quote, ring_of_sequence(algorithm))))
    for one in asked.values():
        with_steps(one, "price")
    root = _common_root(asked)
    slow = ranks >= (MANY_RANKS if isinstance(found.topology, Flat) else MANY_ROUTED_RANKS)
    priced = _in_parallel(partial(_named_row, quote, collective), list(asked), slow)
    rows = [row for row in priced if isinstance(row, PriceRow)]
    missing = [told for told in priced if isinstance(told, str)]
    if not rows:
        raise ScheduleError("; ".join(missing))
    prices = Prices(collective, ranks, found, sizes, rows, bound(collective, ranks, found, root), simulate)
    show(prices)
    for told in missing:
        print(f"left out: {told}")
    ranges = [row.curve.name for row in rows if any(one.lower != one.upper for one in row.quotes.values())]
    if simulate and ranges:
        print(f"not simulated, with more than {SIMULATED:,} messages: {', '.join(ranges)}")
    return records(prices)


def _default_ranks(network: Network) -> int:
    """Return the size of a network that has one. A plain torus gets `RANKS` if they fit: scripts rely on that."""
    size = network.topology.ranks
    if size is None:
        return RANKS
    if isinstance(network.topology, Torus) and network.ports == "one":
        with suppress(ValueError):
            network.check_ranks(RANKS)
            return RANKS
    return size


def _common_root(asked: Mapping[str, object]) -> int:
    """Return the root for which all these algorithms are priced. Raise `UsageError` if they have different ones."""
    names = {root_for(one): name for name, one in reversed(list(asked.items()))}
    if len(names) > 1:
        found = " and ".join(f"root {root} in {name}" for root, name in sorted(names.items()))
        raise UsageError(f"--algorithm: expected one root, found {found}: price them one by one")
    return next(iter(names))


def _write(found: list[dict[str, Any]], network: Network, csv: Path | None, json: Path | None) -> None:
    if csv is not None:
        write_asked("--csv", csv, csv_text([list(found[0]), *(list(record.values()) for record in found)]))
    if json is not None:
        write_json(json, {"network": str(network), "records": found})


def _named_row(quote: Callable[[Algorithm], PriceRow], collective: str, name: str) -> PriceRow | str:
    """Return the row of the algorithm with this name, or why there is none."""
    (found,) = algorithms(collective, name).values()
    assert isinstance(found, Algorithm)
    try:
        return quote(found)
    except ScheduleError as error:
        return str(error)


def _row(ranks: int, network: Network, sizes: Sequence[int], simulate: bool, algorithm: Algorithm) -> PriceRow:
    """Price an algorithm at these sizes. With `simulate`, virtual ranks give each time that the price leaves open."""
    for fitted in dict.fromkeys(fitted_for(algorithm, ranks, nbytes, network) for nbytes in sizes):
        proved(fitted, ranks, root_for(algorithm))
    routed = not isinstance(network.topology, Flat)
    found, quotes = curve(algorithm.name, algorithm, ranks, network), {}
    links: dict[int, list[LinkLoad]] = {}  # by the number of chunks
    for nbytes in sizes:
        schedule, estimate = schedule_for(algorithm, ranks, nbytes, network), found.at(nbytes)
        if schedule.chunks not in links:
            counted = routed and _has_at_most(COUNTED, schedule, estimate.messages)
            links[schedule.chunks] = busiest_links(schedule, network) if counted else []
        lower, upper = (inf if lines is None else float(lines.at(nbytes)) for lines in estimate[:2])
        how = estimate.how
        unsure = lower != upper or (routed and how != "walked") or network.stragglers or network.faults
        if simulate and unsure and _has_at_most(SIMULATED, schedule, estimate.messages):
            lower = upper = _simulated(schedule, nbytes, network)
            how = "simulated"
        counts = estimate.steps, estimate.messages, schedule.chunks
        quotes[nbytes] = Quote(lower, upper, how, *counts, links[schedule.chunks])
    return PriceRow(found, quotes)


def _has_at_most(messages: int, schedule: Schedule, of_busiest_rank: int) -> bool:
    return of_busiest_rank <= messages and Sample(schedule).messages <= messages


def _simulated(schedule: Schedule, nbytes: int, network: Network) -> float:
    try:
        return float(dry_run.simulate(schedule, nbytes, network))
    except (Deadlock, RankFailed) as error:
        raise ScheduleError(f"{schedule} does not end on this interconnect: {str(error).splitlines()[0]}") from None


def _in_parallel(price_one: Callable[[str], PriceRow | str], names: list[str], slow: bool) -> list[PriceRow | str]:
    """For all names, in their order; where that is `slow`, on as many cores as there are."""
    cores = resource_limits.cores()
    if not slow or len(names) == 1 or cores == 1:
        return [price_one(name) for name in names]
    with ProcessPoolExecutor(min(cores, len(names)), get_context("fork")) as pool:
        found = pool.map(price_one, reversed(names))  # trees, which take longest, are the last
        return list(found)[::-1]


def _show_sequence(
    ranks: int, network: Network, sizes: Mapping[str, int], ring: Sequence[PriceRow]
) -> list[dict[str, Any]]:
    """Print the times of a layer of ring attention: an allgather, then that and a reduce-scatter. Return records."""
    table, found = Table(), list[dict[str, Any]]()
    table.add_column("pass")
    for size in sizes:
        table.add_column(size, justify="right", no_wrap=True)
    for name, rows in (("forward", ring[:1]), ("backward", ring)):
        cells = []
        for nbytes in sizes.values():
            quotes = [row.quotes[nbytes] for row in rows]
            lower, upper = sum(quote.lower for quote in quotes), sum(quote.upper for quote in quotes)
            cells.append(time_range(lower, upper))
            known = None if upper == inf else upper
            found.append({"pass": name, "ranks": ranks, "nbytes": nbytes, "lower": lower, "upper": known})
        table.add_row(name, *cells)
    print(f"a layer of ring attention on {ranks:,} ranks, microseconds")
    Console().print(table)
    print(f"messages alone: computing hides them if it takes longer\nnetwork: {network}")
    return found


def network_of(name: str | None, **costs: float | None) -> Network:
    """The one that is named, or a flat one with these costs."""
    given = {option: value for option, value in costs.items() if value is not None}
    if name is not None:
        if given:
            others = "--latency or --bandwidth" if name.startswith("flat(") else "--network"
            raise UsageError(f"--{next(iter(given))} and {others}: expected one or the other")
        return read(name)
    if endless := next((option for option, value in given.items() if value == float("inf")), None):
        raise UsageError(f"--{endless} inf: expected a finite number of seconds")
    try:
        return Network.flat(**({"alpha": ALPHA, "beta": BETA, "gamma": GAMMA} | given))
    except ValueError as error:
        raise UsageError(f"--{error}") from None
