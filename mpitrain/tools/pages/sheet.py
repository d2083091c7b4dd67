"""The body of a report: text, tables and figures, added one after the other."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from html import escape
from typing import Any

from mpitrain.tools.pages.page import Figure
from mpitrain.training.loop.results import Listing


class Sheet:
    """A page as it grows: text, and figures that a script draws."""

    def __init__(self) -> None:
        self.body: list[str] = []
        self.figures: dict[str, Figure] = {}

    def text(self, name: str, content: str, **more: str) -> None:
        run = "".join(f' {key.rstrip("_")}="{escape(value)}"' for key, value in more.items())
        self.body.append(f"<{name}{run}>{escape(content)}</{name}>")

    def figure(self, kind: str, **data: Any) -> None:
        name = f"figure{len(self.figures)}"
        self.figures[name] = Figure(kind, data)
        self.body.append(f'<section id="{name}"></section>')

    def table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        cells = "".join(f"<th>{escape(cell)}" for cell in head) if any(head) else ""
        self.body.append(f'<table class="fitted"><thead><tr>{cells}</thead><tbody>')
        for row in rows:
            start = '<tr class="lit">' if row[0] in ("warning", "FAIL") else "<tr>"
            self.body.append(start + "".join(f"<td>{escape(cell)}" for cell in row))
        self.body.append("</tbody></table>")

    def listing(self, listing: Listing, shares: Sequence[Sequence[float]] = ()) -> None:
        """Add a table of numbers under its title. `shares`, from 0 to 1, say how strongly each number is coloured."""
        with self.box("listing"):
            self.text("h3", listing.title)
            first, *others = map(escape, listing.head)
            cells = "".join(f'<th class="number">{cell}' for cell in others)
            self.body.append(f"<table><thead><tr><th>{first}{cells}</thead><tbody>")
            for number, (name, *row) in enumerate(listing.rows):
                looks = [f' style="--share: {share:.2f}"' for share in shares[number]] if shares else [""] * len(row)
                cells = "".join(
                    f'<td class="number"{look}>{escape(cell)}' for look, cell in zip(looks, row, strict=True)
                )
                self.body.append(f"<tr><td>{escape(name)}{cells}")
            self.body.append("</tbody></table>")

    @contextmanager
    def box(self, style: str) -> Iterator[None]:
        """Put what is added meanwhile into an element of this class of page.css."""
        self.body.append(f'<div class="{style}">')
        yield
        self.body.append("</div>")
