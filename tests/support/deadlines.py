"""The one time limit of the tests. It ends a hang, and is never meant to be reached, however busy the machine is.

A program that has to hang sleeps for an hour. A shorter sleep would end within the limit, and let its test pass.
"""

import os
import select
import time

LIMIT = 600
"""Seconds for which a test waits for a process, a thread or an event. Work that takes minutes gets `3 * LIMIT`."""


def wait_until(condition, pause=0.05):
    """Call `condition` every `pause` seconds until it holds, and return True. Return False once `LIMIT` has passed."""
    deadline = time.monotonic() + LIMIT
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def read_until(pipe, text):
    """Read a process's `pipe` until `text` has come, and return what was read. `communicate` then gives the rest."""
    seen = b""
    while text.encode() not in seen:
        more = os.read(pipe.fileno(), 1 << 16) if select.select([pipe], [], [], LIMIT)[0] else b""
        assert more, f"expected {text!r}, found {seen.decode(errors='replace')!r}"
        seen += more
    return seen.decode(errors="replace")
