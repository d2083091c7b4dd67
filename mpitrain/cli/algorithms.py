"""`mpitrain algorithms`: the names that --algorithm, --strategy, --topology and --compress take."""

from collections.abc import Iterable

from rich.table import Table

from mpitrain.base.messages.console import Console
from mpitrain.collectives.algorithm import SHORT_NAMES
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import UsageError
from mpitrain.parallel.strategies.catalogue import COMPRESSORS, STRATEGIES

TITLES = {
    "allreduce": "--algorithm: the allreduce that sums the gradients",
    "gossip": "--topology: who talks to whom in a gossip",
}


def algorithms(collective: str | None = None, /) -> None:
    """List the allreduce algorithms, the strategies, the graphs for gossip, and the compressors.

    Parameters
    ----------
    collective
        List only the algorithms of this collective, such as bcast or allgather.
    """
    if collective is not None and collective not in CATALOGUE:
        raise UsageError(f"no collective {collective!r}: expected one of {', '.join(CATALOGUE)}")
    _print_collective(collective or "allreduce")
    if collective is None:
        _print("--strategy: how replicas learn from each other", ((n, one.__doc__) for n, one in STRATEGIES.items()))
        _print_collective("gossip")
        Console().print(f"--compress sends less: {', '.join(COMPRESSORS)}.", highlight=False)
        others = ", ".join(name for name in CATALOGUE if name not in TITLES)
        Console().print(f"For other collectives: mpitrain algorithms NAME, with {others}.", highlight=False)
    Console().print("To study one: mpitrain draw, prove or price, as in mpitrain draw ring.", highlight=False)


def _print_collective(collective: str) -> None:
    short = {full: f", {name}" for name, full in SHORT_NAMES.items()}
    rows = ((name + short.get(name, ""), one.steps.__doc__) for name, one in CATALOGUE[collective].items())
    _print(TITLES.get(collective, collective), rows)


def _print(title: str, rows: Iterable[tuple[str, str | None]]) -> None:
    """Print each name with the first line of its docstring."""
    table, console = Table.grid(padding=(0, 2)), Console(highlight=False)
    table.add_column(width=22, overflow="fold")
    for name, docstring in rows:
        table.add_row(name, (docstring or "").partition("\n")[0])
    console.print(title, style="bold")
    console.print(table, "")
