"""`mpitrain run -n 8 compare --strategies sync,dpsgd,local`: the same training by several strategies."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

from cyclopts import Parameter

from mpitrain.cli.train import check_trace, on_ranks
from mpitrain.collectives.catalogue import listed
from mpitrain.engines.agreement import texts
from mpitrain.errors import Diverged, UsageError
from mpitrain.launch.lifeline import for_launcher
from mpitrain.models.task import with_digits
from mpitrain.sizes import format_size
from mpitrain.training.command.config import Config
from mpitrain.training.command.trials import Groups, Result, Trial, TrialSignals
from mpitrain.training.loop.display import terminal
from mpitrain.world import World

DEFAULTS = Config()


def compare(
    *,
    strategies: str = "sync,local,diloco,dpsgd,sgp,adpsgd",
    options: Annotated[Config, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Train by several strategies, one after the other, and show what each reaches: accuracy, time, bytes and waiting.

    `mpitrain report` with the folders of these runs draws their curves.

    mpitrain run -n 8 compare --strategies sync,dpsgd --epochs 5

    Parameters
    ----------
    strategies
        As --strategy takes them, with commas between them. Add a compressor with +: sync+powersgd(rank=2).
    """
    trials = [Trial(name, configured(options, name)) for name in dict.fromkeys(listed(strategies))]
    signals = TrialSignals()
    check_trace([trial.config for trial in trials])
    return for_launcher(on_ranks(trials[0].config, partial(_train, trials, signals), signals))


def configured(options: Config, name: str) -> Config:
    """`UsageError` names the first strategy that is wrong."""
    strategy, plus, compress = name.partition("+")
    if plus and not compress:
        raise UsageError(f"--strategies {name}: expected a compressor behind the +, such as sync+topk")
    return replace(options, strategy=strategy, compress=compress or None, name=None, progress="none").completed()


def _train(trials: Sequence[Trial], signals: TrialSignals, world: World) -> bool:
    """Train each trial on all ranks, and print the table. Return False if a signal has ended it before. Collective."""
    found: dict[str, Result] = {}  # at rank 0

    def ended(trial: Trial, result: Result) -> None:
        found[trial.name] = result
        if isinstance(result, dict):
            print(f"{trial.name}: {result['folder']}", flush=True)

    everybody = Groups(world, world.size, signals)
    everybody.check(trials)
    try:
        everybody.train(trials, None, ended)
    finally:  # a later one may have ended the job
        if any(isinstance(result, dict) for result in found.values()):
            terminal("plain").print(table(found))
    for kind in (UsageError, Diverged):
        errors = [f"{name}: {result}" for name, result in found.items() if isinstance(result, kind)]
        if text := texts(world, "".join(errors[:1]))[0]:
            raise kind(text, agreed=True)
    left = int(texts(world, str(len(trials) - len(found)))[0])
    if left and world.rank == 0:
        signals.answer(f"mpitrain: interrupted after {len(found)} of {len(trials)} strategies")
    return not left


def table(found: dict[str, Result]) -> Any:
    """A row for each strategy."""
    from rich.table import Table

    first = next(result for result in found.values() if isinstance(result, dict))
    epochs = f"{first['epochs']:g} epoch{'s' * (first['epochs'] != 1)}"
    rows = Table(title=f"{first['ranks']} ranks, {epochs}, global batch {first['global_batch']}")
    rows.add_column("strategy", overflow="fold")
    for column in (first["score"], "loss", "time", "samples/s", "sent a step", "not computing"):
        rows.add_column(column, justify="right", no_wrap=True)
    for name, summary in found.items():
        if not isinstance(summary, dict):
            rows.add_row(name, "diverged" if isinstance(summary, Diverged) else "failed")
            continue
        known = summary["bytes_a_step"] or summary["ranks"] == 1  # a strategy of one's own may not say it
        rows.add_row(
            name, summary["shown_score"], with_digits(summary["test_loss"]), f"{summary['total_seconds']:.3g} s",
            f"{summary['samples_per_second']:,.0f}", format_size(summary["bytes_a_step"]) if known else "unknown",
            f"{summary['communication_share']:.0%}",
        )  # fmt: skip
    return rows
