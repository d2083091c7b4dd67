"""The catalogue as a site: a page for each algorithm, and for each collective which algorithm is best when."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from html import escape
from itertools import pairwise
from math import log2
from multiprocessing import get_context

from mpitrain.analysis.card import NAMES, claims
from mpitrain.analysis.price import Curve, Reign, curves
from mpitrain.analysis.price.curve import UNDECIDED, winners
from mpitrain.base.process.resource_limits import cores
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.interconnect import Network
from mpitrain.tools.pages.film import Film, about, check_room, film, with_curve
from mpitrain.tools.pages.page import Figure, page

SIZES = [1 << power for power in range(3, 31)]
"""Bytes, from 8 to 1 GiB."""

RANKS = (2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 256)
"""For which the best algorithms are looked for."""

COLOURS = ("#0072b2", "#e69f00", "#009e73", "#d55e00", "#56b4e9", "#cc79a7", "#f0e442", "#bbbbbb")
BLACK_ON = ("#e69f00", "#56b4e9", "#cc79a7", "#f0e442", "#bbbbbb")


def gallery(ranks: int, network: Network, code: bool = True, most: int = RANKS[-1]) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each page, with films of so many `ranks`, and the algorithms' `code` or not.

    The overview names the best algorithms for up to `most` ranks, or as many as the network has.
    """
    check_room(network, ranks)
    whole = network.topology.ranks or most
    sizes = sorted(size for size in {*RANKS, whole} if size <= min(most, whole))
    priced = [collective for collective in CATALOGUE if collective != "gossip"]
    cases = [(collective, size) for size in reversed(sizes) for collective in priced if collective != "barrier"]
    with ProcessPoolExecutor(cores(), get_context("fork")) as pool:
        best = dict(zip(cases, pool.map(partial(_winners, network), cases), strict=True))
    yield "index.html", _index(network, code, {
        collective: {size: best[collective, size] for size in sizes} for collective, _ in cases
    })  # fmt: skip
    for collective, family in CATALOGUE.items():
        found = {name: film(algorithm, ranks, network)[0] for name, algorithm in family.items()}
        if not code:
            found = {name: {**one, "code": []} for name, one in found.items()}
        prices = curves(collective, ranks, network) if collective in priced else []
        found |= {one.name: with_curve(found[one.name], one) for one in prices}
        yield (
            f"{collective}.html",
            _page(f"All algorithms for {collective}", list(found.values()), _prices(collective, ranks, prices)),
        )
        for name in family:
            yield (
                f"{collective}-{name}.html",
                _page(f"{name}.{collective}", [found[name]], _prices(collective, ranks, prices, name)),
            )


def _winners(network: Network, case: tuple[str, int]) -> list[Reign]:
    return winners(curves(*case, network))


def _page(title: str, films: Sequence[Film], prices: Figure | None) -> str:
    body = '<p><a href="index.html">All collectives</a></p><main id="films"></main><section id="prices"></section>'
    return page(title, body, {"films": Figure("films", films)} | ({"prices": prices} if prices else {}))


def _prices(collective: str, ranks: int, prices: Sequence[Curve], name: str = "") -> Figure | None:
    """Times for data of any size, beside the fastest; `name`: the algorithm that is compared with the others."""
    if not prices or collective == "barrier":
        return None
    fastest = {nbytes: min(curve.known(nbytes) for curve in prices) for nbytes in SIZES}
    series = [
        {"name": curve.name, "points": [(n, curve.known(n) / fastest[n]) for n in SIZES], "main": curve.name == name}
        for curve in prices
    ]
    exact = all(found.lower == found.upper for curve in prices for found in curve.estimates)
    title = (
        f"{collective} on {ranks} ranks: how many times as long as the fastest{'' if exact else ', by upper bounds'}"
    )
    x, y = {"title": "size of the data", "log": True, "unit": "bytes"}, {"title": "", "log": True, "unit": "times"}
    return Figure("chart", {"title": title, "x": x, "y": y, "series": series})


# The overview.


def _index(network: Network, code: bool, best: Mapping[str, Mapping[int, list[Reign]]]) -> str:
    parts = [
        "<h1>Collective algorithms</h1>",
        f"<p>Each algorithm has a page: watch it round by round{', and read its code' * code}. The page of a "
        "collective can show two of its algorithms on one clock.</p>",
        "<p>Which algorithm is the fastest depends on the number of ranks and on the size of the data. The bars say "
        f"which, as computed for this interconnect: {escape(str(network))}.</p>",
        f"<p>In the tables, {NAMES}.</p>",
    ]  # fmt: skip
    if any(name == UNDECIDED for rows in best.values() for found in rows.values() for _, name in found):
        parts.append(
            f"<p>Where a bar says <i>{UNDECIDED}</i>, the prices of the cheapest algorithms are ranges that overlap. "
            "<code>mpitrain price --simulate</code> settles it.</p>"
        )
    parts.append(f"<p>{' · '.join(f'<a href=#{collective}>{collective}</a>' for collective in CATALOGUE)}</p>")
    for collective, family in CATALOGUE.items():
        parts.append(f'<h2 id="{collective}"><a href="{collective}.html">{collective}</a></h2>')
        if collective in best:
            parts += _map(collective, best[collective])
        parts.append('<table><tr><th>algorithm<th width="32%">what it does<th>steps<th>bytes sent by a rank<th>where')
        parts += [_row(name, algorithm) for name, algorithm in family.items()]
        parts.append("</table>")
    return page("Collective algorithms", "\n".join(parts))


def _row(name: str, algorithm: Algorithm) -> str:
    card = claims(algorithm)
    cells = (
        escape(about(algorithm.steps)),
        *(f"<code>{escape(card[line])}</code>" for line in ("steps", "bytes")),
        escape(card.get("where", "")),
    )
    return f'<tr><td><a href="{algorithm.collective}-{name}.html">{name}</a>' + "".join(f"<td>{cell}" for cell in cells)


def _map(collective: str, best: Mapping[int, list[Reign]]) -> Iterable[str]:
    """A row for each number of ranks, from small to large data."""
    names = list(dict.fromkeys(reign.name for found in best.values() for reign in found if reign.name != UNDECIDED))
    colours = {name: COLOURS[number % len(COLOURS)] for number, name in enumerate(names)}
    yield f'<div class="map" role="table" aria-label="The fastest algorithms for {collective}">'
    for ranks, found in best.items():
        yield f'<div class="row" role="row"><span role="rowheader">{ranks} ranks</span>'
        for width, name in _bars(found):
            if name == UNDECIDED:
                yield f'<i role="cell" title="{name}" style="flex: {width:.3f} 0 0">{name}</i>'
                continue
            ink = "black" if colours[name] in BLACK_ON else "white"
            look = f"flex: {width:.3f} 0 0; background: {colours[name]}; color: {ink}"
            yield f'<a role="cell" href="{collective}-{name}.html" title="{name}" style="{look}">{name}</a>'
        yield "</div>"
    marks = "".join(f"<span>{text}</span>" for text in ("8 B", "1 KiB", "128 KiB", "16 MiB", "1 GiB"))
    yield f'<div class="row marks"><span></span><div>{marks}</div></div></div>'


def _bars(found: list[Reign]) -> Iterator[tuple[float, str]]:
    """Yield the width of each part of a row, on a logarithmic scale, and the algorithm that is the best there."""
    firsts = [max(SIZES[0], reign.first) for reign in found] + [SIZES[-1]]
    for reign, (first, stop) in zip(found, pairwise(firsts), strict=True):
        if stop > first:
            yield log2(stop / first), reign.name
