"""Random programs for as long as one likes: python tests/soak/soak.py --minutes 10

Real ranks on each engine, in checked mode or not, moved by a thread or not: every result must be what NumPy says.
Then ranks that disagree in one call, a launch for each: it must end, and say who differs. Then both on
virtual ranks. Whatever fails is printed with the command that repeats it. At last a training whose ranks are killed,
frozen and slowed down.
"""

import argparse
import itertools
import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE), str(HERE.parent / "support")]

from deadlines import LIMIT  # noqa: E402
from soak_training import soak  # noqa: E402
from soak_virtual import play  # noqa: E402

from mpitrain.launch.launcher import plan, survey  # noqa: E402

SETTINGS = [
    (ranks, engine, {"MPITRAIN_CHECK": checked, "MPITRAIN_PROGRESS": progress})
    for checked, progress in (("0", "auto"), ("1", "auto"), ("0", "thread"))
    for engine in ("auto", "mpi", "shared")
    for ranks in (3, 5)
]
SETTINGS[2:2] = [
    (2, "auto", {"MPITRAIN_CHECK": "0"}),
    (3, "auto", {"MPITRAIN_CHECK": "0", "MPITRAIN_KERNELS": "numpy"}),
    (5, "auto", {"MPITRAIN_CHECK": "1", "MPITRAIN_RANKS_PER_NODE": "2"}),
]
STALL = {"MPITRAIN_STALL_WARN": "2", "MPITRAIN_STALL_ABORT": "4"}
NAMED = re.compile(r"^mpitrain: .*(differ|other call|different calls|has waited|for it$)", re.MULTILINE)


def launch(ranks: int, engine: str, settings: dict[str, str], seed: int, *options: str) -> tuple[int, str, str]:
    """The exit code, what was printed, and the command to repeat it by hand."""
    program = [str(HERE / "soak_ranks.py"), "--engine", engine, "--seed", str(seed), *options]
    found = plan(os.environ, survey(os.environ), ranks, [sys.executable, *program])
    found = replace(found, environment={**found.environment, **settings, **STALL})
    with (
        # Jobs that are cut short leave files behind.
        tempfile.TemporaryDirectory(prefix="mpi-", ignore_cleanup_errors=True) as room,
        subprocess.Popen(
            found.command, env=os.environ | dict(found.environment) | {"TMPDIR": room}, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ) as process,
    ):  # fmt: skip
        try:
            out, _ = process.communicate(timeout=LIMIT + float(options[-1] if "--seconds" in options else 0))
        except subprocess.TimeoutExpired:
            process.kill()
            out = f"{process.communicate()[0]}\nno end within {LIMIT} s"
    return process.returncode, out, str(found)


def fail(out: str, shown: str) -> None:
    sys.exit(f"{out[-6000:]}\nsoak: failed: {shown}")


def agreeing(seconds: float, seed: int) -> int:
    """How many programs ran."""
    each = max(2.0, seconds / len(SETTINGS))
    began, played = time.monotonic(), 0
    for ranks, engine, settings in itertools.cycle(SETTINGS):
        if time.monotonic() - began > seconds:
            return played
        code, out, shown = launch(ranks, engine, settings, seed + played, "--seconds", str(each))
        if code != 0:
            fail(out, shown)
        played += out.count("seed ")
    raise AssertionError


def disagreeing(seconds: float, seed: int) -> int:
    began = time.monotonic()
    for played, (ranks, engine, settings) in enumerate(itertools.cycle(SETTINGS)):
        if time.monotonic() - began > seconds:
            return played
        code, out, shown = launch(ranks, engine, settings, seed + played, "--disagree")
        if code == 0 or "WrongResult" in out or not NAMED.search(out):
            fail(out, shown)
    raise AssertionError


def virtual(seconds: float, seed: int) -> int:
    began = time.monotonic()
    for played in itertools.count():
        if time.monotonic() - began > seconds:
            return played
        play(seed + played, (3, 5)[played % 2], disagree=played % 4 > 1)
    raise AssertionError


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    given = parser.parse_args()
    seconds = 60 * given.minutes
    for part, share, what in (
        (agreeing, 0.5, "programs on real ranks gave what NumPy says"),
        (disagreeing, 0.35, "launches in which a rank disagreed ended, and named it"),
        (virtual, 0.15, "programs on virtual ranks did one or the other"),
    ):
        print(f"soak: {part(share * seconds, given.seed):,} {what}", flush=True)
    print(f"soak: {soak(seconds / 3, given.seed)}", flush=True)


if __name__ == "__main__":
    main()
