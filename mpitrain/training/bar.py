"""The progress of work that is no training, such as preparing data or predicting."""

import os
import sys
import time
from typing import TYPE_CHECKING, Any

from mpitrain.base.messages.escaping import one_line
from mpitrain.launch.environment import stdout_terminal

if TYPE_CHECKING:
    from rich.progress import Progress

BAR_AFTER, LINE_AFTER, LINE_EVERY = 0.3, 2.0, 15.0  # seconds


class Bar:
    """Shows how far some work is, once it takes a while: a bar on a terminal, else a line now and then."""

    def __init__(self, title: str, total: int, progress: str):
        """`progress` is as --progress."""
        self.title, self.total, self.began = title, total, time.monotonic()
        self.live = stdout_terminal(os.environ) is not None if progress == "auto" else progress == "live"
        self.due = 0 if progress == "live" and total > 1 else BAR_AFTER if self.live else LINE_AFTER
        if progress == "none" or not title:
            self.due = float("inf")
        self._bar: Any = None

    def show(self, done: int) -> None:
        """Show that so many of the tasks are done."""
        seconds = time.monotonic() - self.began
        if seconds < self.due:
            return
        if not self.live:
            share = f"{done / self.total:.0%}, " * (self.total > 1)
            print(f"{self.title}: {share}{seconds:.0f} s", file=sys.stderr, flush=True)
            self.due = seconds + LINE_EVERY
            return
        if self._bar is None:
            from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn

            from mpitrain.base.messages.console import Console

            console = Console(stderr=True, force_terminal=True, width=(stdout_terminal(os.environ) or (100,))[0])
            columns = (
                TextColumn("{task.description}", markup=False),
                BarColumn(),
                TaskProgressColumn(),
                TimeElapsedColumn(),
            )
            self._bar = whole_lines(
                *columns, console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False
            )
            self._task = self._bar.add_task(one_line(self.title), total=self.total if self.total > 1 else None)
            self._bar.start()
            console.show_cursor(True)  # else a job that is killed leaves the terminal without one
        self._bar.update(self._task, completed=done, refresh=True)

    def close(self) -> None:
        """End the bar, if there is one."""
        if self._bar is not None:
            self._bar.stop()


def whole_lines(*columns: Any, **options: Any) -> "Progress":
    """Return a bar with an empty line below: mpirun passes on whole lines only, and would keep the bar back."""
    from rich.console import Group
    from rich.progress import Progress

    class WholeLines(Progress):
        def get_renderable(self) -> Group:
            return Group(*self.get_renderables(), "")

    return WholeLines(*columns, **options)
