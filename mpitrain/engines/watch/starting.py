"""Ranks that never begin. MPI starts once all are there, and until then it keeps Python's lock, so that no thread of
ours can run: a process of its own looks at the time."""

import math
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.launch.environment import LaunchedRank, extra_start_seconds

# It ends with the block, or with the whole process; if neither does, time is up. It counts second by second, so that
# the time for which a job is suspended does not count. A shell, since a Python would open 170 files of the environment.
WATCH = r"""
process=$1
shift
read -r _ _ _ parent _ </proc/self/stat
while [ $# -gt 0 ]; do
    left=$1
    while [ "$left" -gt 0 ]; do
        sleep 1 2>/dev/null
        read -r _ _ _ now _ </proc/self/stat
        [ "$now" = "$parent" ] && kill -0 "$process" 2>/dev/null || exit
        left=$((left - 1))
    done
    printf '%s\n' "$2" >&2
    shift 2
done
kill -s ALRM "$process"
"""


@contextmanager
def limited(*told: tuple[float, str]) -> Iterator[None]:
    """As long as the block takes, say one text after the other, each after so many seconds more; after the last one end
    this process."""
    texts = [str(word) for seconds, text in told for word in (math.ceil(min(seconds, 1e8)), text)]
    command = ("/bin/sh", "-c", WATCH, "mpitrain", str(os.getpid()), *texts)
    path = {"PATH": f"{os.defpath}:{os.environ.get('PATH', '')}"}
    watch = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, env=path)
    try:
        yield
    finally:
        watch.kill()
        watch.communicate()


class Limits(NamedTuple):
    """Seconds of waiting in one call, after which a rank reports, and ends the job; `math.inf`: never."""

    warn: float
    abort: float


def limits_of(environment: Mapping[str, str], warn: float, abort: float | None) -> Limits:
    """What the environment says, else what is given."""
    found = []
    for name, given in (("MPITRAIN_STALL_WARN", warn), ("MPITRAIN_STALL_ABORT", abort)):
        text = environment.get(name) or str(math.inf if given is None else given)
        try:
            seconds = float(text)
        except ValueError:
            seconds = math.nan
        if not seconds > 0:
            raise UsageError(f"{name}={text}: expected seconds, more than 0", agreed=True)
        found.append(seconds)
    return Limits(*found)


asked: list[Limits] = []
"""Those of this process, once it has said so."""

START = 10.0
"""Seconds that the start of a small job may take beyond the limits: ranks load Python and MPI at different speeds."""


def starting(launched: LaunchedRank | None) -> AbstractContextManager[None]:
    """Around the start of MPI. Two ranks speak: one of them may be the one that is missing."""
    if launched is None or launched.size is None or launched.size == 1 or launched.rank > 1:
        return nullcontext()
    warn, abort = asked[0] if asked else limits_of(os.environ, 30, None)
    first = min(warn, abort) + START + extra_start_seconds(launched.size)
    late = (
        f"mpitrain: rank {launched.rank} of {launched.size} has waited for more than {first:g} s for all "
        f"ranks to start: is one of them stopped, or its host stuck?"
    )
    return limited(
        (first, late), (max(0.0, abort - warn), f"mpitrain: the job ends because stall-abort is {abort:g} s")
    )
