"""What `mpitrain draw space` prints."""

from mpitrain.data import share
from mpitrain.parallel.space.windows import SlidingWindow


def drawn(size: int) -> str:
    """Return tables of the rows that each rank holds and fetches, for some convolutions of a small field."""
    length = 3 * size + 1
    examples = {
        "kernel 3, padding 1": SlidingWindow(3, 1, 1, "zeros", False, 0),
        "kernel 3, padding 1, periodic": SlidingWindow(3, 1, 1, "periodic", False, 0),
        "kernel 3, padding 1, stride 2: the slabs of the result are thinner": SlidingWindow(3, 2, 1, "zeros", False, 0),
        "kernel 3, padding 4, dilation 4: a halo reaches beyond the next rank": SlidingWindow(
            9, 1, 4, "zeros", False, 0
        ),
    }
    return "\n".join([
        f"halos, {size} rank{'s' * (size > 1)}, a field of {length} rows",
        "  4-6      rows 4 to 6 of the rank's own slab",
        "  [3 <0]   row 3, which rank 0 sends. The backward returns its gradient, and rank 0 adds it",
        "  .        a row of zeros",
        *(f"\n{name}\n{_table(geometry, size, length)}" for name, geometry in examples.items()),
    ])  # fmt: skip


def _table(geometry: SlidingWindow, size: int, length: int) -> str:
    """Return a line for each rank: its slab, the rows on which it computes, and its slab of the result."""
    rows = [["", "holds", "computes on", "result"]]
    for rank in range(size):
        route = geometry.route(rank, size, length)
        cells = {place.start: " ".join("." * (place.stop - place.start)) for place in route.filled}
        for peer, place, count in route.received:
            first = (route.wanted.start + place.start - geometry.extra) % length
            cells[place.start] = ("{}" if peer == rank else "[{} <{}]").format(_span(range(first, first + count)), peer)
        own, result = (_span(share(count, rank, size)) for count in (length, geometry.results(length)))
        rows.append([f"rank {rank}", own, " ".join(cells[start] for start in sorted(cells)), result])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("   ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def _span(rows: range) -> str:
    return f"{rows[0]}-{rows[-1]}" if len(rows) > 1 else "".join(map(str, rows))
