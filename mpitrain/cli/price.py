"""`mpitrain price allreduce -n 65536 --nbytes 100M`: what each algorithm costs on a network, on any number of ranks."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import pairwise
from multiprocessing import get_context

from rich.table import Table

from mpitrain import allowance
from mpitrain.analysis.price import Bound, Curve, Estimate, Reign, best, bound, curve, nodes_of, reigns
from mpitrain.analysis.prove import proved
from mpitrain.cli.arguments import Ranks, Sizes, algorithms, check_ranks, nbytes_of, ring_of_sequence
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.console import Console
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.interconnect import Network, read
from mpitrain.sizes import format_size

# What `mpitrain price` prints: a ranked table, how far the best is from the lower bound, and where it changes.

HOW = {
    "walked": "exact: the messages of all ranks were followed",
    "alike": "some ranks were looked at: exact, if the others do the same",
    "pipeline": "two segments were followed, and the time of the others follows from them: exact in all our tests",
    "bounds": "the time is between two bounds; the table is sorted by the upper one",
    "at least": "only a lower bound was computed; such an algorithm is never called the cheapest",
}
"""What the words in the last column mean."""

WIDE, FULL = 200, 100
"""Columns of a file, and of a terminal that has room for the whole table."""


def show(
    collective: str,
    ranks: int,
    network: Network,
    sizes: Mapping[str, int],
    curves: Sequence[Curve],
    bound: Bound | None,
) -> None:
    """Print all of it. `sizes`: bytes by how they were asked for; algorithms are ranked at the last of them."""
    last = list(sizes.values())[-1]
    table = Table(
        title=f"{collective} on {ranks:,} ranks, microseconds, sorted by {list(sizes)[-1]}",
        title_justify="left",
    )
    table.add_column("algorithm", min_width=max(len(curve.name) for curve in curves))
    for size in sizes:
        table.add_column(size, justify="right", no_wrap=True)
    console = Console()
    if not console.is_terminal:  # nobody wants half of a number in a file
        console = Console(width=max(console.width, WIDE))
    full = console.width >= FULL
    if full:
        for name in ("steps", "messages"):
            table.add_column(name, justify="right")
        table.add_column("how")
    for one in sorted(curves, key=lambda curve: curve.known(last)):
        estimates = [one.at(nbytes) for nbytes in sizes.values()]
        cells = [_cell(found, nbytes) for found, nbytes in zip(estimates, sizes.values(), strict=True)]
        found = estimates[-1]
        how = " ".join(dict.fromkeys(estimate.how for estimate in estimates))
        table.add_row(one.name, *cells, *([f"{found.steps:,}", f"{found.messages:,}", how] if full else []))
    if bound is not None:
        table.add_section()
        table.add_row("lower bound", *(_microseconds(bound.at(nbytes)) for nbytes in sizes.values()))
        table.add_row("best / lower bound", *(_ratio(curves, bound, nbytes) for nbytes in sizes.values()))
    console.print(table)
    for line in _notes(ranks, network, curves, bound):
        console.print(line, highlight=False)


def show_sequence(ranks: int, network: Network, sizes: Mapping[str, int], ring: Sequence[Algorithm]) -> None:
    """Print what the messages of one layer of ring attention take: an allgather, then that and a reduce-scatter."""
    keys, gradients = (curve(one.name, one, ranks, network, nodes_of(network, ranks)) for one in ring)
    table = Table()
    table.add_column("pass")
    for size in sizes:
        table.add_column(size, justify="right", no_wrap=True)
    for name, curves in (("forward", [keys]), ("backward", [keys, gradients])):
        table.add_row(name, *(_microseconds(sum(one.seconds(size) for one in curves)) for size in sizes.values()))
    print(f"a layer of ring attention on {ranks:,} ranks, microseconds")
    Console().print(table)
    print(f"messages alone: computing hides them if it takes longer\nnetwork: {network}")


def _notes(ranks: int, network: Network, curves: Sequence[Curve], bound: Bound | None) -> list[str]:
    lines = []
    if len(curves) > 1:
        lines.append(f"cheapest: {_told(reigns(curves))}")
    if bound is not None:
        lines.append(
            f"lower bound: the larger of {_microseconds(bound.messages)} us (the shortest chain of messages) and "
            f"{(bound.sent + bound.summed) * 1e6:.3g} us for each byte (sent and summed); {bound.together}"
        )
    used = {estimate.how for curve in curves for estimate in curve.estimates}
    lines += [f"{word}: {meaning}" for word, meaning in HOW.items() if word in used]
    lines.append("steps and messages: of the busiest rank, with data of the last size")
    lines.append(f"network: {network}")
    return lines


def _told(found: Sequence[Reign]) -> str:
    parts = [f"{name} below {format_size(after.first)}" for (_, name), after in pairwise(found)]
    return ", ".join([*parts, f"then {found[-1].name}" if parts else f"{found[-1].name} at all sizes"])


def _cell(found: Estimate, nbytes: int) -> str:
    lower = _microseconds(float(found.lower.at(nbytes)))
    if found.upper is None:
        return f"{lower} or more"
    upper = _microseconds(float(found.upper.at(nbytes)))
    return lower if upper == lower else f"{lower} to {upper}"


def _ratio(curves: Sequence[Curve], bound: Bound, nbytes: int) -> str:
    least = bound.at(nbytes)
    return f"{best(curves, nbytes).seconds(nbytes) / least:.2f}" if least else "-"


def _microseconds(seconds: float) -> str:
    return f"{seconds * 1e6:,.0f}" if seconds >= 1e-3 else f"{seconds * 1e6:.2f}"


MOST_RANKS = 1 << 18

MANY_RANKS = 1 << 13
"""From here on some algorithms take seconds."""

ALPHA, BETA, GAMMA = 1.5e-6, 1 / 12.5e9, 1 / 20e9
"""Of a flat network: 1.5 us a message, 100 Gb/s, 20 GB/s summed."""


def price(
    collective: str = "allreduce",
    *,
    algorithm: str | None = None,
    ranks: Ranks = 8,
    nbytes: Sizes = ("1K", "64K", "1M", "16M"),
    network: str | None = None,
    alpha: float | None = None,
    beta: float | None = None,
    gamma: float | None = None,
) -> None:
    """Compute what each algorithm costs on a network, for up to 262,144 ranks.

    Uses Hockney's model: each rank sends one message and receives one message at a time (docs/prices.md).

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan, barrier or gossip;
        or sequence, for one layer of ring attention whose keys and values together have --nbytes.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, or my_ring.py:my_allreduce. Several:
        all,my_ring.py. Default: all.
    ranks
        Number of ranks, up to 262144.
    nbytes
        Sizes of the data, such as 4096 64K 1M.
    network
        A TOML file, or a network that is included: cluster, ethernet, fat_tree, flat, horovod or torus. Default: flat.
    alpha
        Seconds for each message (default: 1.5e-6).
    beta
        Seconds for each byte sent (default: 8e-11, which is 100 Gb/s).
    gamma
        Seconds for each byte summed (default: 5e-11).
    """
    check_ranks(ranks, MOST_RANKS)
    sizes = {text: nbytes_of(text) for several in nbytes for text in several.split(",")}
    found = network_of(network, alpha=alpha, beta=beta, gamma=gamma)
    try:
        found.check_ranks(ranks)
    except ValueError as error:
        raise UsageError(f"--ranks {ranks}: {error}") from None
    if collective == "sequence":
        show_sequence(ranks, found, sizes, ring_of_sequence(algorithm))
        return
    asked = algorithms(collective, algorithm)
    for one in asked.values():
        if not isinstance(one, Algorithm):
            raise ScheduleError(f"{one}: the MPI library does not show its steps, so there is nothing to price")
    nodes = nodes_of(found, ranks)
    priced = _in_parallel(partial(_priced, collective, ranks, found, nodes), list(asked), ranks)
    curves = [curve for curve in priced if isinstance(curve, Curve)]
    missing = [told for told in priced if isinstance(told, str)]
    if not curves:
        raise ScheduleError("; ".join(missing))
    show(collective, ranks, found, sizes, curves, bound(collective, ranks, found))
    for told in missing:
        print(f"left out: {told}")


def _priced(collective: str, ranks: int, network: Network, nodes: int | tuple[int, ...], name: str) -> Curve | str:
    """An algorithm's curve, or why there is none."""
    (found,) = algorithms(collective, name).values()
    assert isinstance(found, Algorithm)
    try:
        proved(found, ranks)
        return curve(found.name, found, ranks, network, nodes)
    except ScheduleError as error:
        return str(error)


def _in_parallel(price_one: Callable[[str], Curve | str], names: list[str], ranks: int) -> list[Curve | str]:
    """For all names, in their order; where that takes seconds, on as many cores as there are."""
    cores = allowance.cores()
    if ranks < MANY_RANKS or len(names) == 1 or cores == 1:
        return [price_one(name) for name in names]
    with ProcessPoolExecutor(min(cores, len(names)), get_context("fork")) as pool:
        found = pool.map(price_one, reversed(names))  # trees, which take longest, are the last
        return list(found)[::-1]


def network_of(name: str | None, **costs: float | None) -> Network:
    """The one that is named, or a flat one with these costs."""
    given = {option: value for option, value in costs.items() if value is not None}
    if name is not None:
        if given:
            raise UsageError(f"--{next(iter(given))} and --network: expected one or the other")
        return read(name)
    try:
        return Network.flat(**({"alpha": ALPHA, "beta": BETA, "gamma": GAMMA} | given))
    except ValueError as error:
        raise UsageError(f"--{error}") from None
