"""Which runs a job has, and whether an attempt has come further than those before it. For policy.py and record.py.

A program starts again from its top. It may then clear its folder, or name a new one by the date, and train for ever
without coming further. So a step counts only if it is the highest of its folder so far, and a new folder only if the
program has first come back to where it was.
"""

from collections import Counter


class JobProgress:
    """The folders of a job's runs.

    Attributes:
        open: Those whose runs have not ended.
        has_progressed: Whether this attempt has kept a step that counts.
    """

    def __init__(self) -> None:
        self.open: set[str] = set()
        self.has_progressed = False
        self._highest = Counter[str]()  # the step, by folder
        self._last: set[str] = set()  # the folder that was opened last, once there is one
        self._opened: set[str] = set()  # in this attempt
        self._awaited: set[str] = set()  # where the last attempt was, until this one has opened one of them
        self._strays: set[str] = set()  # the new folders that it has opened before that

    @property
    def is_training(self) -> bool:
        """Whether this attempt has opened a folder, and has not closed it."""
        return not self.open.isdisjoint(self._opened)

    def begin_attempt(self, may_skip: bool = False) -> list[str]:
        """Begin the account of the next attempt. Return the open folders that the program has abandoned.

        A program that `may_skip` the runs that have ended need not come back to the last of these.
        """
        abandoned = sorted(self._awaited & self.open) if self._strays else []
        self.open.difference_update(abandoned)
        self._awaited = set(self.open or (() if may_skip else self._last))
        self._strays = set()
        self._opened = set()
        self.has_progressed = False
        return abandoned

    def note_opened(self, folder: str) -> str | None:
        """Take note that ranks have opened a folder. If it is the first stray, return the interrupted run, if any."""
        if folder in self._awaited:
            self._awaited.clear()
        is_stray = bool(self._awaited) and folder not in self._highest
        if is_stray:
            self._strays.add(folder)
        self._highest[folder] += 0
        self._last = {folder}
        self.open.add(folder)
        self._opened.add(folder)
        return min(self._awaited & self.open, default=None) if is_stray and len(self._strays) == 1 else None

    def note_kept(self, folder: str, step: int) -> bool:
        """Take note of a snapshot or a checkpoint. Return whether it counts."""
        counts = self.note_found(folder, step)
        self.has_progressed |= counts
        return counts

    def note_found(self, folder: str, step: int) -> bool:
        """Take note of a step that some attempt has kept. Return whether it counts, and was not known."""
        counts = step > self._highest[folder] and folder not in self._strays
        self._highest[folder] = max(step, self._highest[folder])
        return counts
