"""Make docs/reference/algorithms.md from the cards of the catalogue: python docs/site/algorithms_page.py"""

from pathlib import Path

from mpitrain.analysis import card
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.schedule import spell

HEAD = """\
# Algorithms

This page lists every algorithm of the catalogue, with the summary of costs in its docstring. A test proves each
algorithm for 1 to 33 ranks and for 64 ranks, and checks that summary.

- **p** is the number of ranks, and **n** the size of all the data in bytes. **core** is the largest power of two up to
  p, and **guests** are the other p - core ranks.
- **steps**: the length of the longest chain of dependent steps.
- **bytes**: how many bytes the busiest rank sends.
- **rank order**: if it is kept, the algorithm also works for operations that do not commute.

`mpitrain draw COLLECTIVE --algorithm NAME -n RANKS` draws an algorithm. `mpitrain prove` proves it and prints the whole
summary. Write parameters after the name: `--algorithm "chain(segments=16)"`. If omitted, `segments` depends on the size
of the data, `ranks_per_node` on the machine, and `sides` on the [torus](describe-an-interconnect.md), if there is one;
else the ranks make one ring.

`trivance`, `multiport_swing` and the broadcast `circulant` are predicted, but not measured: on real
ranks `auto` takes them only if `mpitrain tune` has found them fastest.
"""

COLUMNS = """\
| algorithm | steps | bytes | rank order | paper |
| --- | --- | --- | --- | --- |
"""


def page() -> str:
    """The whole page."""
    return HEAD + "".join(_section(collective, family) for collective, family in CATALOGUE.items())


def _section(collective: str, family: dict[str, Algorithm]) -> str:
    rows = "".join(_row(algorithm) for algorithm in family.values())
    return f"\n## {collective}\n\n{COLUMNS}{rows}"


def _row(algorithm: Algorithm) -> str:
    claims = card.read(algorithm)
    parameters = ", ".join(f"{name}={spell(value)}" for name, value in algorithm.parameters)
    name = f"`{algorithm.name}({parameters})`" if parameters else f"`{algorithm.name}`"
    order = "kept" if algorithm.ordered else "any"
    explained = f"; {claims['where']}" if "where" in claims else ""
    return f"| {name} | `{claims['steps']}` | `{claims['bytes']}`{explained} | {order} | {claims['paper']} |\n"


if __name__ == "__main__":
    (Path(__file__).parents[1] / "reference/algorithms.md").write_text(page(), encoding="utf-8")
