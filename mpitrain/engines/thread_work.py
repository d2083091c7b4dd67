"""Work of a thread: a function that runs beside the program."""

import threading
from collections.abc import Callable
from typing import Any

from mpitrain.engines.progress import Progress
from mpitrain.world import Work


class ThreadWork(Work):
    """`wait` returns what the function returned, or raises what it raised."""

    def __init__(self, function: Callable[[], Any], progress: Progress):
        self._function, self._progress = function, progress
        self._result: Any = None
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=f"mpitrain {function!r}", daemon=True)
        self._has_ended = False
        progress.unheard[self] = progress
        self._thread.start()

    def _run(self) -> None:
        try:
            self._result = self._function()
        except BaseException as error:
            self._error = error
        else:
            self._progress.hear(self)
        self._has_ended = True

    def test(self) -> bool:
        return not self._thread.is_alive()

    def wait(self) -> Any:
        self._thread.join()
        if not self._has_ended:  # a forked child does not have the thread
            self._run()
        if self._error is not None:
            self._progress.hear(self)
            raise self._error
        return self._result
