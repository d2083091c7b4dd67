"""What `run --survive` costs, on four hosts of this machine with one rank each.

python benchmarks/failures.py cost --model cnn      CPU time with and without --survive, in turns
python benchmarks/failures.py replicas --model cnn  the comparison of replicas, without --survive
python benchmarks/failures.py kills --minutes 15    a host is killed each minute, and a spare replaces it

On two cores of a 2 GHz Xeon, snapshots, comparisons and keepers add 1.2 % to the CPU time of all processes for the cnn,
with 38 snapshots. For a sharded GPT of 25 million parameters they add at most 2.9 % in 200 steps, with two snapshots.
Shorter runs pay more, 4.0 % in 70 steps, since cores are also compared at the start and the end. Each figure is of one
job, whose parts were timed: whole jobs differ by more. docs/guides/survive-failures.md has the cost of a kill.
"""

import argparse
import ctypes
import json
import os
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from failing_hosts import SurvivingJob

from mpitrain.launch.supervisor import PR_SET_CHILD_SUBREAPER

HOSTS = (1, 1, 1, 1)

GPT = """
import mpitrain
from mpitrain.data import load
from mpitrain.models import NEXT_BYTE, gpt
from mpitrain.models.recipe import Size
from mpitrain.optim import AdamW
from mpitrain.parallel import ShardedParameters

with mpitrain.init() as world:
    model, samples = gpt(Size(layers=8, width=512, heads=8, sequence=128)), load("topics", sequence=128)
    trainer = mpitrain.Trainer(
        world, model, NEXT_BYTE, samples, AdamW, ShardedParameters, lr=1e-4, global_batch=8, steps=200
    )
    mpitrain.fit(trainer, "run")
"""

CNN = ("--model", "cnn", "--epochs", "4", "--global-batch", "4", "--folder", "run")
MODELS = {"cnn": CNN, "gpt": ("gpt.py",)}
"""Their epochs are long: checkpoints that come often would take the place of snapshots."""

METERED = """
import os, sys

if "OMPI_COMM_WORLD_RANK" in os.environ and sys.orig_argv[1:3] == ["-m", "mpitrain"]:
    import atexit, time
    from pathlib import Path
    from mpitrain.training.loop.checks import HardwareChecks
    from mpitrain.training.survive.recovery import Recovery

    seconds, calls, depth = [0.0], [], []

    def meter(owner, name):
        method = getattr(owner, name)

        def metered(*given, **named):
            calls.append(name)
            depth.append(time.process_time())
            method(*given, **named)
            began = depth.pop()
            seconds[0] += 0 if depth else time.process_time() - began

        setattr(owner, name, metered)

    for name in ("__init__", "start", "meet", "_finish", "note_kept", "close"):
        meter(Recovery, name)
    meter(HardwareChecks, "_check_cores")
    file = Path(f"rank-{os.getpid()}")
    atexit.register(lambda: file.write_text(str([time.process_time(), *seconds, calls.count("_finish")])))
"""


def seconds_of(words: tuple[str, ...], survive: bool) -> tuple[float, float, float, dict]:
    """Return the CPU time of all processes of a job, and of its ranks; the time of their snapshots; and its summary.

    The kernel adds a process's time to the one that reaps it, and keepers and sentries are adopted.
    """
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "gpt.py").write_text(GPT)
        Path(folder, "sitecustomize.py").write_text(METERED)
        before = sum(os.times()[2:4])
        with SurvivingJob(folder, *words, hosts=HOSTS, faults=False, survive=survive, PYTHONPATH=folder) as job:
            assert job.process.wait() == 0, job.output
            while job.processes():
                time.sleep(0.1)
            with suppress(ChildProcessError):
                while True:
                    os.wait()
            ranks = [json.loads(file.read_text()) for file in Path(folder).glob("rank-*")]
            in_ranks, inside, snapshots = map(sum, zip(*ranks, strict=True))
            summary = job.summary | {"snapshots": snapshots // len(ranks)}
            return sum(os.times()[2:4]) - before, in_ranks, inside, summary


def cost(model: str, rounds: int) -> None:
    """Print the ratio of the CPU times of whole jobs; and, since a machine's speed drifts, the parts of each job."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    ratios, shares = [], []
    for number in range(rounds):
        found = {survive: seconds_of(MODELS[model], survive) for survive in (True, False)[:: 1 if number % 2 else -1]}
        (plain, plain_ranks, _, _), (total, ranks, inside, summary) = found[False], found[True]
        assert summary["snapshots"], "this job has taken no snapshot"
        beside = total - ranks - (plain - plain_ranks)
        ratios.append(total / plain)
        shares.append((inside + beside) / (total - inside - beside))
        print(
            f"{plain:.1f} s of CPU time, with --survive {total:.1f} s: {inside:.1f} s in the ranks for "
            f"{summary['snapshots']} snapshots and the comparisons, and {beside:.1f} s more beside the ranks",
            flush=True,
        )
    print(
        f"{model}: medians: the ratio is {statistics.median(ratios):.3f}; the parts add {statistics.median(shares):.1%}"
    )


TIMED = """
import sys, time
import numpy as np
from mpitrain.cli import main
from mpitrain.training.loop.checks import HardwareChecks
from mpitrain.training.loop.steps import TrainingLoop

check, steps, spent = HardwareChecks.check, TrainingLoop._take_steps, []

def timed_check(self, *cores):
    self._trainer.world.barrier()  # to wait for the slowest rank is no cost of the comparison
    began = time.perf_counter()
    check(self, *cores)
    spent.append(time.perf_counter() - began)

def timed_steps(self):
    began, ended = time.perf_counter(), steps(self)
    share = self.world.allreduce(np.array([sum(spent) / (time.perf_counter() - began)]), "mean")[0]
    if self.world.rank == 0:
        print(f"comparing replicas takes {share:.2%} of a rank's time")
    return ended

HardwareChecks.check, TrainingLoop._take_steps = timed_check, timed_steps
main(["--model", sys.argv[1], "--epochs", "5", "--progress", "none"])
"""


def replicas(model: str) -> None:
    """Print the share of a run's time that the comparison of its replicas takes."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "timed.py").write_text(TIMED)
        with SurvivingJob(folder, "timed.py", model, hosts=HOSTS, faults=False, survive=False) as job:
            assert job.process.wait() == 0, job.output
            print(f"{model}: {job.output.splitlines()[-1]}")


class Tail:
    """Follows the metrics of a run, which a restart replaces, without reading all of them again and again."""

    def __init__(self, job: SurvivingJob):
        self.path = job.run / "metrics.jsonl"

    def last_step(self) -> tuple[int, int]:
        """Return the number of the file, and the step of its last line if that is of a step; else 0."""
        if not self.path.exists():
            return 0, 0
        with self.path.open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - 2000))
            lines = [json.loads(line) for line in file.read().split(b"\n")[1:-1]]
        return self.path.stat().st_ino, lines[-1]["step"] if lines and lines[-1]["kind"] == "step" else 0


def kills(minutes: int) -> None:
    """Print the time from each kill to the next step, the work that it has lost, and the share of useful time."""
    words = ("--model", "cnn", "--epochs", "9999", "--folder", "run")
    with (
        tempfile.TemporaryDirectory() as folder,
        SurvivingJob(folder, *words, hosts=HOSTS, spares=(1,), faults=False) as job,
    ):
        tail, pauses, losses = Tail(job), [], []
        job.wait(lambda: tail.last_step()[1])
        began = time.monotonic()
        for minute in range(minutes):
            time.sleep(began + 60 * minute + 30 - time.monotonic())
            victim = job.ranks()[1 + minute % 3][1]
            before, killed = job.metrics(), time.monotonic()
            job.kill(victim)
            killed, file = time.monotonic(), tail.last_step()[0]
            job.wait(lambda file=file: (found := tail.last_step())[0] != file and found[1])
            pauses.append(time.monotonic() - killed)
            resumed = [line for line in job.metrics() if line["kind"] == "failure"][-1]["step"]
            losses.append(sum(line["seconds"] for line in before if line["kind"] == "step" and line["step"] > resumed))
            print(f"{victim}: the next step after {pauses[-1]:.1f} s; {losses[-1]:.1f} s of steps lost", flush=True)
            job.bring_back(victim)
        time.sleep(began + 60 * minutes - time.monotonic())
        lost = sum(line.get("lost_seconds", 0) for line in job.metrics())
        steps = sum(line["seconds"] for line in job.metrics() if line["kind"] == "step")
    print(f"to the next step: median {statistics.median(pauses):.1f} s, at most {max(pauses):.1f} s")
    print(f"steps lost: median {statistics.median(losses):.1f} s, at most {max(losses):.1f} s")
    print(f"of {minutes} minutes, failures took {lost / minutes / 60:.1%}; steps that count {steps / minutes / 60:.1%}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("cost", "replicas", "kills"))
    parser.add_argument("--model", default="cnn")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--minutes", type=int, default=15)
    given = parser.parse_args()
    if given.what == "cost":
        cost(given.model, given.rounds)
    elif given.what == "replicas":
        replicas(given.model)
    else:
        kills(given.minutes)
