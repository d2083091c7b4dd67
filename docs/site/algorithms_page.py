"""Make docs/reference/algorithms.md from the cards of the catalogue: python docs/site/algorithms_page.py"""

import re
import textwrap
from pathlib import Path

from mpitrain.analysis import card
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.schedule import spell

HEAD = """\
# Algorithms

These are the built-in algorithms, with their costs on two or more ranks. A test proves each for 1 to 33 and for 64
ranks, and checks its costs.

- **steps** is the length of the longest chain of dependent steps. **bytes** is what the busiest rank sends.
- **p** is the number of ranks, and **n** the size of all the data in bytes. **core** is the largest power of two up to
  p, and **guests** are the other p - core ranks. Some algorithms have [further terms](#further-terms).
- **†** marks a reduction that does not keep the order of the ranks, so its operation must commute.
- A number in brackets is one of the [sources](#sources).

Parameters follow the name: `--algorithm "chain(segments=16)"`. By default, `segments` depends on the size of the data,
`ranks_per_node` on the machine, and `sides` on the [torus](describe-an-interconnect.md). Without a torus, the ranks
make one ring. `tree` is short for `binomial_tree`, and `rabenseifner` for `halving_doubling`.

On real ranks, `auto` takes `trivance`, `multiport_swing` and the broadcast `circulant` only if `mpitrain tune` has
found them fastest.
"""

COLUMNS = """\
| algorithm | steps | bytes |
| --- | --- | --- |
"""


def page() -> str:
    """Return the whole page."""
    algorithms = [algorithm for family in CATALOGUE.values() for algorithm in family.values()]
    sources = sorted({source for algorithm in algorithms for source in _sources(algorithm)})
    text = HEAD
    for collective, family in CATALOGUE.items():
        rows = "".join(_row(algorithm, collective, sources) for algorithm in family.values())
        text += f"\n## {collective}\n\n{COLUMNS}{rows}"
    text += f"\n## Further terms\n\n{_terms()}\n## Sources\n\n"
    return text + "".join(f"{number}. {source}\n" for number, source in enumerate(sources, 1))


def _terms() -> str:
    """Return the list of what formulas define for themselves, with each definition once."""
    collectives: dict[tuple[str, str], list[str]] = {}
    for collective, family in CATALOGUE.items():
        for name, algorithm in family.items():
            if definition := card.read(algorithm).get("where"):
                collectives.setdefault((name, definition), []).append(collective)
    items = (f"- `{name}` ({', '.join(some)}): {text}" for (name, text), some in sorted(collectives.items()))
    return "".join(textwrap.fill(item, 120, subsequent_indent="  ") + "\n" for item in items)


def _sources(algorithm: Algorithm) -> list[str]:
    """Return the papers that an algorithm cites, each up to its year; and the libraries, without their files."""
    cited = card.read(algorithm)["paper"]
    if cited.startswith("none"):
        return []
    papers = (re.match(r".* (19|20)\d\d\b|[^,]*", source) for source in cited.split("; "))
    return [paper[0] for paper in papers if paper]


def _row(algorithm: Algorithm, collective: str, sources: list[str]) -> str:
    """Return an algorithm's row. It cites by the numbers of the `sources`."""
    parameters = ", ".join(f"{name}={spell(value)}" for name, value in algorithm.parameters)
    name = f"`{algorithm.name}({parameters})`" if parameters else f"`{algorithm.name}`"
    if not algorithm.ordered and collective != "gossip":
        name += "†"
    if numbers := [str(sources.index(source) + 1) for source in _sources(algorithm)]:
        name += f" [{', '.join(numbers)}]"
    steps, nbytes = (card.read(algorithm)[cost].removesuffix(" if p > 1 else 0") for cost in ("steps", "bytes"))
    return f"| {name} | `{steps}` | `{nbytes}` |\n"


if __name__ == "__main__":
    (Path(__file__).parents[1] / "reference/algorithms.md").write_text(page(), encoding="utf-8")
