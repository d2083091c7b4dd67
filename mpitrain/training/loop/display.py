"""What rank 0 shows while it trains: a live bar on a terminal, else one line an epoch. Other ranks show nothing."""

import math
import os
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from mpitrain.base.messages.escaping import one_line
from mpitrain.launch.environment import stdout_terminal
from mpitrain.models.task import Score
from mpitrain.training.bar import whole_lines
from mpitrain.training.loop.notebook import LossCurve, is_in_notebook
from mpitrain.training.loop.results import Listing
from mpitrain.training.loop.time_shares import SHARED_CORES, Shares
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.base.messages.console import Console

REFRESH_SECONDS = 0.1
LONGEST_SILENCE = 60.0
"""Seconds after which a step gets a line of its own, where there is no bar."""


def _rate(samples_a_second: float) -> str:
    return f"{samples_a_second:,.{0 if samples_a_second >= 10 else 2}f} samples/s" if samples_a_second else ""


def _named(results: Mapping[str, float]) -> str:
    return "  ".join(f"{name} {value:<#6.4g}" for name, value in results.items())


def _loss(loss: float) -> dict[str, float]:
    return {} if math.isnan(loss) else {"loss": loss}  # a PyTorch loop need not tell it


class EpochEnd(NamedTuple):
    """An epoch, its last step, the time on the world's clock at which that ended, and the means of a step's results.

    Where replicas have models of their own, these are so far `apart`.
    """

    epoch: int
    step: int
    time: float
    results: Mapping[str, float] = {}
    apart: float | None = None


class Silent:
    """Every rank but 0."""

    def step(self, done: StepDone) -> None:
        """After every step."""

    def own_step(self, done: StepDone) -> None:
        """After a step of rank 0 at its own pace. `step` gets those of all ranks once they have met."""

    def epoch(self, end: EpochEnd, loss: float, held_out: Evaluation | None, rate: float, shares: Shares) -> None:
        """After every epoch: mean training loss, held-out results, samples a second, and where the time went."""

    def evaluation(self, step: int, held_out: Evaluation | None, apart: float | None = None) -> None:
        """After an evaluation within an epoch."""

    def tables(self, listings: Iterable[Listing]) -> None:
        """Show some tables between two steps."""

    def close(self) -> None:
        """The terminal is as it was."""


@dataclass(eq=False)
class Plain(Silent):
    """One line an epoch, and one a minute in a long epoch."""

    progress: str
    epochs: int
    steps: int
    score: Score
    predicted: bool  # time is a model's, and each line says when it is on that clock
    alone: bool  # there is one rank, so no communication is shown
    crowded: bool  # ranks share cores, so a wait says nothing about communication
    _printed: float = field(default_factory=time.monotonic)
    _own: int = 0  # the last `own_step`

    @cached_property
    def console(self) -> "Console":
        """The terminal. Only a rank that prints loads rich."""
        return terminal(self.progress)

    def step(self, done: StepDone) -> None:
        if done.step >= self._own and (done.has_loss or done.results):
            self._show(done, done.results or _loss(done.loss))

    def own_step(self, done: StepDone) -> None:
        self._own = done.step
        if done.has_loss:
            self._show(done, {"loss of rank 0": done.loss})

    def _show(self, done: StepDone, results: Mapping[str, float]) -> None:
        if time.monotonic() - self._printed >= LONGEST_SILENCE:
            self._printed = time.monotonic()
            self._print_step(done.step, f"{_named(results)}  of {self.steps} steps")

    def _print_step(self, step: int, text: str) -> None:
        """Print a line within an epoch, with its step below those of the epochs' lines."""
        indent = " " * len(f"epoch {self.epochs}/{self.epochs}  ")
        line = f"{indent}step {step:{len(str(self.steps))}}  {text}"
        self.console.print(line.rstrip(), soft_wrap=True, highlight=False)

    def epoch(self, end: EpochEnd, loss: float, held_out: Evaluation | None, rate: float, shares: Shares) -> None:
        self._printed = time.monotonic()
        self.console.print(
            f"epoch {end.epoch:{len(str(self.epochs))}}/{self.epochs}  step {end.step:{len(str(self.steps))}}  "
            f"{_named(end.results or _loss(loss))}  {self._results(held_out)}{self._own_models(held_out, end.apart)}"
            f"{_rate(rate)}{self._communication(shares.communication_share)}"
            f"{f'  predicted {end.time:#.3g} s' if self.predicted else ''}",
            soft_wrap=True,
            highlight=False,
        )

    def evaluation(self, step: int, held_out: Evaluation | None, apart: float | None = None) -> None:
        if held_out is not None:
            self._print_step(step, self._results(held_out) + self._own_models(held_out, apart))

    def tables(self, listings: Iterable[Listing]) -> None:
        for listing in listings:
            print_listing(self.console, listing)

    def _communication(self, share: float) -> str:
        if self.alone:
            return ""
        return f"  {SHARED_CORES}" if self.crowded else f"  comm {share:.0%}"

    def _own_models(self, held_out: Evaluation | None, apart: float | None) -> str:
        distance = "" if apart is None else f"apart {100 * apart:.3g}%  "
        if held_out is None or (own := held_out.own) is None:
            return distance
        return f"own {self.score.shown(own.mean)}  worst {self.score.shown(own.worst)}  {distance}"

    def _results(self, held_out: Evaluation | None) -> str:
        if held_out is None:
            return ""
        if "loss" not in held_out.metrics:
            return f"held-out {_named(held_out.metrics)}  "
        score = "" if self.score.key == "loss" else f"{self.score.label} {self.score.shown(held_out.score)}  "
        others = [
            f"{name} {value:.4g}  " for name, value in held_out.metrics.items() if name not in ("loss", self.score.key)
        ]
        return f"held-out loss {held_out.loss:<#6.4g}  {score}{''.join(others)}"


@dataclass(eq=False)
class Live(Plain):
    """A bar that moves with every step, and above it a line for every epoch that is done."""

    def __post_init__(self) -> None:
        from rich.progress import BarColumn, TextColumn

        self.bar = whole_lines(
            TextColumn("epoch {task.fields[epoch]}/{task.fields[epochs]}"),
            BarColumn(bar_width=None),
            TextColumn("step {task.completed}/{task.total}  {task.fields[results]}", markup=False),
            TextColumn("{task.fields[rate]}{task.fields[communication]}"),
            console=self.console,
            auto_refresh=False,
            expand=True,
        )
        self.task = self.bar.add_task(
            "", total=self.steps, epoch=1, epochs=self.epochs, results="", rate="", communication=""
        )
        self.shown = 0.0
        self.bar.start()
        self.console.show_cursor(True)  # else a job that is killed leaves the terminal without one

    def _show(self, done: StepDone, results: Mapping[str, float]) -> None:
        now = time.perf_counter()
        if now - self.shown < REFRESH_SECONDS and done.step != self.steps:
            return
        self.shown = now
        seconds = done.ended - done.begun or math.inf
        self.bar.update(
            self.task, completed=done.step, epoch=done.epoch, results=_named(results).rstrip(),
            rate=_rate(done.samples / seconds), communication=self._communication(done.exchanged.seconds / seconds),
            refresh=True,
        )  # fmt: skip

    def close(self) -> None:
        self.bar.stop()


class InNotebook(Plain):
    """The lines of `Plain`, and the curve of the loss."""

    @cached_property
    def _curve(self) -> LossCurve:
        return LossCurve(self.steps)

    def step(self, done: StepDone) -> None:
        if done.has_loss:
            self._curve.add(done.step, done.loss)
        super().step(done)

    def epoch(self, end: EpochEnd, loss: float, held_out: Evaluation | None, rate: float, shares: Shares) -> None:
        if held_out is not None and "loss" in held_out.metrics:
            self._curve.add(end.step, held_out.loss, is_held_out=True)
        super().epoch(end, loss, held_out, rate, shares)

    def evaluation(self, step: int, held_out: Evaluation | None, apart: float | None = None) -> None:
        if held_out is not None and "loss" in held_out.metrics:
            self._curve.add(step, held_out.loss, is_held_out=True)
        super().evaluation(step, held_out, apart)

    def close(self) -> None:
        self._curve.draw()


def display(world: World, progress: str, epochs: int, steps: int, score: Score, predicted: bool = False) -> Silent:
    """The display for this rank and terminal, of a run that ends at step `steps`. `progress`: as --progress."""
    if world.rank != 0 or progress == "none":
        return Silent()
    live = stdout_terminal(os.environ) is not None if progress == "auto" else progress == "live"
    kind = InNotebook if progress != "plain" and is_in_notebook() else Live if live else Plain
    return kind(progress, epochs, steps, score, predicted, world.size == 1, world.crowded)


def terminal(progress: str) -> "Console":
    """Where rank 0 writes: as wide as the terminal that its output ends on."""
    from mpitrain.base.messages.console import Console

    size = stdout_terminal(os.environ)
    live = size is not None or progress == "live"
    columns = size[0] if size else 100
    return Console(force_terminal=live and progress != "plain", width=columns)


def print_listing(console: "Console", listing: Listing) -> None:
    """Print a table of results under its title."""
    from rich.table import Table

    from mpitrain.base.messages.console import styled

    title, head, rows = listing
    lines = [[one_line(cell) for cell in line] for line in (head, *rows)]
    if not head[0] and lines[0][1:] == [line[0] for line in lines[1:]] and _width(lines) > console.width:
        lines[0][1:] = [f"({number})" for number in range(1, len(lines))]  # the names head the rows only
        for number, line in zip(lines[0][1:], lines[1:], strict=True):
            line[0] = f"{number} {line[0]}"
    table = Table(box=None, pad_edge=False, width=_width(lines))  # a narrow terminal must not cut numbers short
    for place, name in enumerate(lines[0]):
        table.add_column(name, justify="right" if place else "left")
    for line in lines[1:]:
        table.add_row(*line)
    console.print(styled(f"\n{title}", "bold"), soft_wrap=True)
    console.print(table, crop=False)


def _width(lines: list[list[str]]) -> int:
    """Return the columns of the terminal that a table of these lines takes."""
    from rich.cells import cell_len

    return sum(max(map(cell_len, column)) + 2 for column in zip(*lines, strict=True)) - 2
