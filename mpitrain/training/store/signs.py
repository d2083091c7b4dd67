"""Signs of life of the members of a joined run: the files checkpoints/NAME.alive.

A thread of each member rewrites its file a few times a second, also during a long step or evaluation. The file has a
counter, and the seconds of silence after which others may take that member for dead. A reader only notes on its own
clock when the content has last changed, so the hosts need no common time. A member that ends removes its file.
"""

import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from mpitrain.base.files.access import create
from mpitrain.training.store.rounds import NAME, Rounds, read_marker

SIGN = re.compile(rf"({NAME})\.alive")

BEAT = 0.2
"""The least seconds between two signs."""

SILENCE = 1.0
MOST_SILENCE = 60.0
"""A member asks for a patience of three times the longest pause between its signs so far, within these seconds."""


class Signs:
    """Writes the signs of the member `name` into the folder of some `rounds`, and reads those of the others.

    Attributes:
        pause: The seconds between two signs. A member may raise it while its rounds are long.
    """

    def __init__(self, rounds: Rounds, name: str):
        self._rounds = rounds
        self._folder = rounds.run.checkpoints
        self._name = name
        self.pause = BEAT
        self._count = 0
        self._written_at = time.monotonic()
        self._longest = 0.0
        self._seen: dict[str, tuple[str, float]] = {}

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Show that this member lives, for as long as a `with` block lasts."""
        has_ended = threading.Event()

        def repeat() -> None:
            while not has_ended.wait(self.pause):
                self.write()

        self.write()
        thread = threading.Thread(target=repeat, name="signs of life", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            self.remove(self._name)

    def write(self) -> None:
        """Write one sign. If the disk refuses it, this member is silent, and learns that from the next result."""
        now = time.monotonic()
        self._longest = max(self._longest, now - self._written_at if self._count else 0.0, self.pause)
        self._written_at = now
        self._count += 1
        path = self._folder / f"{self._name}.alive"
        with suppress(OSError):
            if not path.exists():  # another member removes it after a silence
                create(path).close()
                self._rounds.share(path)
            with open(os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "w") as file:
                file.write(f"{self._count:12} {round(3000 * self._longest):12}")

    def names(self) -> set[str]:
        """Return the members that have a sign. They may have died since."""
        return {found[1] for found in map(SIGN.fullmatch, self._rounds.listing()) if found}

    def is_alive(self, name: str) -> bool:
        """Return False if a member has ended, or if its sign has stayed the same for longer than it has asked for."""
        now = time.monotonic()  # before the read, which may itself be slow
        sign = read_marker(self._folder / f"{name}.alive") if re.fullmatch(NAME, name) else None
        if sign is None:
            return False
        seen, since = self._seen.get(name, (None, now))
        if sign != seen:
            self._seen[name] = sign, time.monotonic()
            return True
        asked = sign[-12:].strip()
        return now - since < min(MOST_SILENCE, max(SILENCE, int(asked) / 1000 if asked.isdecimal() else 0.0))

    def remove(self, name: str) -> None:
        """Remove the sign of a member, so that nobody waits for it again."""
        with suppress(OSError):
            (self._folder / f"{name}.alive").unlink()
