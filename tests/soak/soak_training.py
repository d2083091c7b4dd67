"""A training on 8 ranks that somebody disturbs nine times a minute: it ends as if nothing had happened.

kill        a rank dies; the job ends, and is started again and continues
freeze      a rank is stopped for good; the job ends after --stall-abort seconds, and is started again
slow down   a rank is stopped and continued many times: the others wait for it
"""

import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from deadlines import LIMIT, wait_until
from watching import abandoned_shared_files

from mpitrain.launch.launcher import plan, survey

RANKS, EVENTS = 8, ("kill", "freeze", "slow down") * 3
OPTIONS = (
    "--hidden", "64", "--global-batch", "64", "--progress", "none", "--save-every", "1s", "--stall-warn", "1",
    "--stall-abort", "2", "--epochs",
)  # fmt: skip
STEPS_A_SECOND = 200
"""At least, on two cores."""


def start(folder: Path, run: str, epochs: int) -> subprocess.Popen[bytes]:
    program = (sys.executable, "-m", "mpitrain", *OPTIONS, str(epochs), "--folder", run)
    launch = plan(os.environ, survey(os.environ), RANKS, program)
    settings = dict(launch.environment) | {"TMPDIR": str(folder / "tmp"), "MPITRAIN_SOAK": str(folder)}
    with (folder / "output").open("ab") as output:
        return subprocess.Popen(launch.command, env=os.environ | settings, cwd=folder, stdout=output, stderr=output)


def ranks(folder: Path) -> list[int]:
    """The processes of its training."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            variables = process.joinpath("environ").read_bytes()
        except OSError:
            continue
        ours = f"MPITRAIN_SOAK={folder}\0".encode() in variables
        if ours and re.search(rb"\0(OMPI_COMM_WORLD|PMI)_RANK=", variables):
            found.append(int(process.name))
    return found


def disturb(event: str, rank: int) -> None:
    try:
        if event != "slow down":
            os.kill(rank, signal.SIGKILL if event == "kill" else signal.SIGSTOP)
            return
        for _ in range(20):
            for number in (signal.SIGSTOP, signal.SIGCONT):
                os.kill(rank, number)
                time.sleep(0.03)
    except ProcessLookupError:
        pass  # it has just ended


def summary(folder: Path, run: str) -> dict[str, object] | None:
    """Of the run that has ended."""
    found = folder / run / "summary.json"
    return json.loads(found.read_text()) if found.exists() else None


def soak(seconds: float, seed: int) -> str:
    """What happened; `AssertionError` if anything was lost, or left behind."""
    generator, before = random.Random(seed), set(os.listdir("/dev/shm"))
    epochs = max(1, round(seconds / 3 * STEPS_A_SECOND * 64 / 5000))
    limit = 10 * seconds + LIMIT
    with tempfile.TemporaryDirectory(prefix="soak-") as room:
        folder = Path(room)
        (folder / "tmp").mkdir()
        assert start(folder, "undisturbed", epochs).wait(limit) == 0, (folder / "output").read_text()[-3000:]
        told, starts, began, events = dict.fromkeys(EVENTS, 0), 1, time.monotonic(), iter(())
        job, due = start(folder, "disturbed", epochs), time.monotonic()
        while summary(folder, "disturbed") is None or job.poll() is None:
            assert time.monotonic() - began < limit, (folder / "output").read_text()[-3000:]
            if job.poll() is not None:
                job, starts = start(folder, "disturbed", epochs), starts + 1
            living = ranks(folder)
            if time.monotonic() > due and len(living) == RANKS and time.monotonic() - began < seconds:
                event = next(events, None)
                if event is None:
                    events = iter(generator.sample(EVENTS, len(EVENTS)))
                    event = next(events)
                disturb(event, generator.choice(living))
                told[event] += 1
                due = time.monotonic() + generator.uniform(0.5, 1.5) * 60 / len(EVENTS)
            time.sleep(0.05)
        expected, found = summary(folder, "undisturbed"), summary(folder, "disturbed")
        assert expected and found
        records = map(json.loads, (folder / "disturbed" / "metrics.jsonl").read_text().splitlines())
        steps = [record["step"] for record in records if record["kind"] == "step"]
        assert steps == list(range(1, int(str(found["steps"])) + 1)), "steps are missing, or there twice"
        assert found["parameters_sha256"] == expected["parameters_sha256"], f"{found}\n{expected}"
        assert not ranks(folder), "ranks are left"
        assert wait_until(lambda: not abandoned_shared_files(before)), abandoned_shared_files(before)
        left = os.listdir(folder / "tmp")
        assert not left, f"left in the temporary folder: {left}"
    disturbances = ", ".join(f"{count} x {event}" for event, count in told.items())
    return f"{found['steps']} steps on {RANKS} ranks, {disturbances}, started {starts} times: the same bits"
