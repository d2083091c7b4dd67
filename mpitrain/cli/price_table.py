"""What `mpitrain price` prints and writes: a ranked table, the cheapest algorithm, and the busiest links."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import inf, isclose
from typing import Any, NamedTuple

from rich.table import Table

from mpitrain.analysis.price import Bound, Curve, Reign
from mpitrain.analysis.price.curve import UNDECIDED, winners
from mpitrain.analysis.price.traffic import LinkLoad
from mpitrain.base.messages.console import Console
from mpitrain.base.messages.sizes import format_size
from mpitrain.interconnect import Network

HOW = {
    "walked": "exact: the messages of all ranks were followed",
    "alike": "some ranks were looked at: exact, if the others do the same",
    "pipeline": "two segments were followed, and the time of the others follows from them: exact in all our tests",
    "bounds": "the time is between two bounds; the table is sorted by the upper one",
    "at least": "only a lower bound was computed; such an algorithm is never called the cheapest",
    "simulated": "the time on virtual ranks",
}
"""What the words in the last column mean."""

WIDE, FULL = 200, 100
"""Columns of a file, and of a terminal that has room for the whole table."""

LINKS = 6
"""About so many busy links are shown; at least one for each algorithm."""


class Quote(NamedTuple):
    """What one algorithm takes for one size of the data.

    Attributes:
        lower: The least seconds.
        upper: The most seconds; infinity if that is not known.
        how: A word of `HOW`.
        steps: Those of the busiest rank.
        messages: Those that this rank sends.
        chunks: The number of chunks that the data are cut into.
        links: The load of each link, the busiest first. Empty on a flat network, and for too many messages.
    """

    lower: float
    upper: float
    how: str
    steps: int
    messages: int
    chunks: int
    links: Sequence[LinkLoad]


class PriceRow(NamedTuple):
    """An algorithm's `curve`, and its quote for each number of bytes that was asked for."""

    curve: Curve
    quotes: Mapping[int, Quote]


class Prices(NamedTuple):
    """All that the command has found. `sizes` has the bytes by how they were written."""

    collective: str
    ranks: int
    network: Network
    sizes: Mapping[str, int]
    rows: Sequence[PriceRow]
    bound: Bound | None
    simulated: bool

    @property
    def last(self) -> tuple[str, int]:
        """Return the size by which the algorithms are ranked."""
        return list(self.sizes.items())[-1]

    @property
    def ranked(self) -> list[PriceRow]:
        def seconds(row: PriceRow) -> float:
            quote = row.quotes[self.last[1]]
            return float(f"{quote.lower if quote.upper == inf else quote.upper:.12g}")

        return sorted(self.rows, key=seconds)

    @property
    def disturbed(self) -> bool:
        """Return True if the network has stragglers or faults, which no price knows of."""
        return bool(self.network.stragglers or self.network.faults)

    def cheapest(self, nbytes: int) -> list[str]:
        """Return the algorithms that no other can beat at this size. There is none if their ranges overlap."""
        if self.disturbed and any(row.quotes[nbytes].how != "simulated" for row in self.rows):
            return []
        return [
            row.curve.name
            for row in self.rows
            if all(
                _not_above(row.quotes[nbytes].upper, other.quotes[nbytes].lower)
                for other in self.rows
                if other is not row
            )
        ]


def _not_above(first: float, second: float) -> bool:
    return first <= second or isclose(first, second)


def show(prices: Prices) -> None:
    """Print the table of times, the busiest links, and the notes."""
    console = Console()
    if not console.is_terminal:  # nobody wants half of a number in a file
        console = Console(width=max(console.width, WIDE))
    console.print(_times(prices, full=console.width >= FULL))
    if any(row.quotes[prices.last[1]].links for row in prices.rows):
        console.print(_links(prices))
    for line in _notes(prices):
        console.print(line, highlight=False)


def _times(prices: Prices, full: bool) -> Table:
    title = f"{prices.collective} on {prices.ranks:,} ranks, microseconds, sorted by {prices.last[0]}"
    table = Table(title=title, title_justify="left")
    table.add_column("algorithm", min_width=max(len(row.curve.name) for row in prices.rows))
    for size in prices.sizes:
        table.add_column(size, justify="right", no_wrap=True)
    if full:
        for name in ("steps", "messages"):
            table.add_column(name, justify="right")
        table.add_column("how")
    for row in prices.ranked:
        quotes = [row.quotes[nbytes] for nbytes in prices.sizes.values()]
        cells = [time_range(quote.lower, quote.upper) for quote in quotes]
        how = ", ".join(dict.fromkeys(quote.how for quote in quotes))
        table.add_row(
            row.curve.name, *cells, *([f"{quotes[-1].steps:,}", f"{quotes[-1].messages:,}", how] if full else [])
        )
    if (bound := prices.bound) is not None:
        table.add_section()
        table.add_row("lower bound", *(_microseconds(bound.at(nbytes)) for nbytes in prices.sizes.values()))
        table.add_row("best / lower bound", *(_ratio(prices.rows, bound, nbytes) for nbytes in prices.sizes.values()))
    return table


def time_range(lower: float, upper: float) -> str:
    """Return a time in microseconds, or the range in which it lies."""
    return _range(_microseconds(lower), _microseconds(upper))


def _range(lower: str, upper: str) -> str:
    return lower if upper == lower else f"{lower} or more" if upper == "inf" else f"{lower} to {upper}"


def _ratio(rows: Sequence[PriceRow], bound: Bound, nbytes: int) -> str:
    least, quotes = bound.at(nbytes), [row.quotes[nbytes] for row in rows]
    if not least:
        return "-"
    lower, upper = min(quote.lower for quote in quotes), min(quote.upper for quote in quotes)
    return _range(f"{lower / least:.2f}", f"{upper / least:.2f}")


def _microseconds(seconds: float) -> str:
    """Return a time in microseconds, with two decimals below a millisecond."""
    return f"{seconds * 1e6:,.0f}" if seconds >= 1e-3 else f"{seconds * 1e6:.2f}"


def _links(prices: Prices) -> Table:
    size, nbytes = prices.last
    table = Table(title=f"the busiest links, with {size}", title_justify="left")
    for name in ("algorithm", "link"):
        table.add_column(name)
    for name in ("bytes", "messages", "busy, us", "links as busy"):
        table.add_column(name, justify="right")
    for row in prices.ranked:
        for load, alike in _levels(row.quotes[nbytes].links)[: max(1, LINKS // len(prices.rows))]:
            cells = format_size(round(load.share * nbytes)), f"{load.messages:,}", _microseconds(load.seconds(nbytes))
            table.add_row(row.curve.name, _name(load), *cells, f"{alike:,}")
    return table


def _levels(links: Sequence[LinkLoad]) -> list[tuple[LinkLoad, int]]:
    """Return the first of each run of links that are equally busy, and the length of that run."""
    runs: dict[float, list[LinkLoad]] = {}
    for load in links:
        runs.setdefault(load.seconds(1), []).append(load)
    return [(run[0], len(run)) for run in runs.values()]


def _name(load: LinkLoad) -> str:
    return " to ".join(f"rank {end}" if isinstance(end, int) else end for end in (load.edge.source, load.edge.target))


def _notes(prices: Prices) -> Iterator[str]:
    if len(prices.rows) > 1:
        yield f"cheapest: {_cheapest(prices)}"
    if prices.disturbed:
        yield "stragglers and faults: only simulated times include them"
    if (bound := prices.bound) is not None:
        yield (
            f"lower bound: the larger of {_microseconds(bound.messages)} us (the shortest chain of messages) and "
            f"{(bound.sent + bound.summed) * 1e6:.3g} us for each byte (sent and summed); {bound.together}"
        )
    quotes = [(nbytes, quote) for row in prices.rows for nbytes, quote in row.quotes.items()]
    used = {quote.how for _, quote in quotes}
    yield from (f"{word}: {meaning}" for word, meaning in HOW.items() if word in used)
    if prices.collective != "barrier" and any(0 < nbytes < 4 * quote.chunks for nbytes, quote in quotes):
        yield "small data: some chunks are shorter than a float32; a real call sends no empty chunks, and is faster"
    yield "steps and messages: of the busiest rank, with data of the last size"
    yield f"network: {prices.network}"


def _cheapest(prices: Prices) -> str:
    if prices.simulated:
        names = {size: " = ".join(prices.cheapest(nbytes)) or UNDECIDED for size, nbytes in prices.sizes.items()}
        return "; ".join(f"at {size} {name}" for size, name in names.items())
    found = [Reign(0, UNDECIDED)] if prices.disturbed else winners([row.curve for row in prices.rows])
    parts = [f"{name} below {format_size(after.first)}" for (_, name), after in pairwise(found)]
    text = ", ".join([*parts, f"then {found[-1].name}" if parts else f"{found[-1].name} at all sizes"])
    if all(name != UNDECIDED for _, name in found):
        return text
    return f"{text} ({'' if prices.disturbed else 'ranges overlap; '}--simulate settles it)"


def records(prices: Prices) -> list[dict[str, Any]]:
    """Return a record for each algorithm and size, in seconds and bytes. What is not known is None."""
    found = []
    for nbytes in dict.fromkeys(prices.sizes.values()):
        cheapest = prices.cheapest(nbytes)
        for row in prices.ranked:
            quote = row.quotes[nbytes]
            busiest = quote.links[0] if quote.links else None
            record = {
                "collective": prices.collective,
                "ranks": prices.ranks,
                "algorithm": row.curve.name,
                "nbytes": nbytes,
                "seconds": quote.upper if quote.lower == quote.upper else None,
                "lower": quote.lower,
                "upper": None if quote.upper == inf else quote.upper,
                "how": quote.how,
                "cheapest": row.curve.name in cheapest,
                "steps": quote.steps,
                "messages": quote.messages,
                "lower_bound": prices.bound and prices.bound.at(nbytes),
                "busiest_link": busiest and _name(busiest),
                "busiest_link_bytes": busiest and busiest.share * nbytes,
                "busiest_link_seconds": busiest and busiest.seconds(nbytes),
            }
            found.append(record)
    return found
