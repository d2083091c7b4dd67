"""`mpitrain run -n 8 compare --strategies sync,dpsgd,local`: the same training by several strategies."""

from dataclasses import replace
from functools import partial
from typing import Annotated, Any

from cyclopts import Parameter

from mpitrain.collectives.catalogue import listed
from mpitrain.errors import UsageError
from mpitrain.training.command.config import Config
from mpitrain.training.loop.display import terminal
from mpitrain.world import World

DEFAULTS = Config()


def compare(
    *,
    strategies: str = "sync,local,diloco,dpsgd,sgp,adpsgd",
    options: Annotated[Config, Parameter(name="*")] = DEFAULTS,
) -> None:
    """Train by several strategies, one after the other, and show what each reaches: accuracy, time, bytes and waiting.

    `mpitrain report` with the folders of these runs draws their curves.

    mpitrain run -n 8 compare --strategies sync,dpsgd --epochs 5

    Parameters
    ----------
    strategies
        As --strategy takes them, with commas between them. Add a compressor with +: sync+powersgd(rank=2).
    """
    configs = {name: configured(options, name) for name in dict.fromkeys(listed(strategies))}
    found: dict[str, dict[str, Any]] = {}  # at rank 0
    try:
        if options.virtual is not None:
            from mpitrain.cli.train import on_virtual_ranks

            for name, config in configs.items():
                found[name] = on_virtual_ranks(config, partial(trained, config)).results[0]
        else:
            from mpitrain.engines.init import init

            warn, abort = options.stall_warn, options.stall_abort
            with init(options.engine, stall_warn=warn, stall_abort=abort, tuning=options.tuning) as world:
                for name, config in configs.items():
                    summary = trained(config, world)
                    found |= {name: summary} if world.rank == 0 else {}
    finally:  # a later one may have failed
        if found:
            terminal("plain").print(table(found))


def configured(options: Config, name: str) -> Config:
    """`UsageError` names the first strategy that is wrong."""
    strategy, plus, compress = name.partition("+")
    if plus and not compress:
        raise UsageError(f"--strategies {name}: expected a compressor behind the +, such as sync+topk")
    return replace(options, strategy=strategy, compress=compress or None, name=None, progress="none").completed()


def trained(config: Config, world: World) -> dict[str, Any]:
    """The summary of a run. Collective."""
    from mpitrain.training.command.train import train

    summary = train(world, config)
    assert summary is not None
    if world.rank == 0:
        shown = f"{config.strategy}{f'+{config.compress}' if config.compress else ''}"
        print(f"{shown}: {summary['folder']}", flush=True)
    return summary


def table(found: dict[str, dict[str, Any]]) -> Any:
    """A row for each strategy."""
    from rich.table import Table

    first = next(iter(found.values()))
    epochs = f"{first['epochs']:g} epoch{'s' * (first['epochs'] != 1)}"
    rows = Table(title=f"{first['ranks']} ranks, {epochs}, global batch {first['global_batch']}")
    rows.add_column("strategy", overflow="fold")
    for column in (first["score"], "loss", "time", "samples/s", "sent a step", "not computing"):
        rows.add_column(column, justify="right", no_wrap=True)
    for name, summary in found.items():
        known = summary["bytes_a_step"] or summary["ranks"] == 1  # a strategy of one's own may not say it
        rows.add_row(
            name, summary["shown_score"], f"{summary['test_loss']:.4f}", f"{summary['total_seconds']:.3g} s",
            f"{summary['samples_per_second']:,.0f}", size(summary["bytes_a_step"]) if known else "unknown",
            f"{summary['communication_share']:.0%}",
        )  # fmt: skip
    return rows


def size(nbytes: float) -> str:
    """Such as 397 KiB."""
    for unit in ("B", "KiB", "MiB"):
        if nbytes < 1024:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1024
    return f"{nbytes:.3g} GiB"
