"""Seeded faults in jobs with --survive, which must end with the bits of an undisturbed run, and leave nothing behind.

    python tests/soak/soak_failures.py --faults 100

A job has four hosts and two spares, and gets five faults. Only root can cut links; for others a cut is a freeze.
After every fourth comes a healthy job with random data, which must see no event.
"""

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import nullcontext
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests" / "support"), str(ROOT / "benchmarks" / "hosts")]

import hosts as namespaces  # noqa: E402
from deadlines import wait_until  # noqa: E402
from failing_hosts import SurvivingJob, send, undisturbed  # noqa: E402
from watching import abandoned_shared_files  # noqa: E402

TRAINING = ("--hidden", "16", "16", "--global-batch", "16", "--epochs", "2", "--reproducible", "--progress", "none")
LAYOUTS = [(), ("--shard", "parameters"), ("--mesh", "data=2,pipeline=2"), ("--shard", "optimiser")]
LIMITS = {"MPITRAIN_TIME_SCALE": "0.5"}
IN_A_JOB, HOSTS_TO_LOSE = 5, 4

COSTS = {
    "kill": 1, "kill a rank": 0, "freeze": 1, "freeze a rank": 0, "cut": 1, "return": 0, "wrong core": 2,
    "two at once": 2, "in a snapshot": 1, "in a restart": 2, "full disk": 0, "absent disk": 0, "stale file": 0,
    "bad memory": 1, "cut between two": 2,
}  # fmt: skip
"""The faults, and the most hosts that each may take from the job. A wrong core of two replicas takes both."""


class Disturbance:
    """Deals faults to a `job`, one after the other."""

    def __init__(self, job: SurvivingJob, generator: random.Random, can_cut: bool):
        self.job, self.generator, self.can_cut = job, generator, can_cut
        self.down: list[str] = []
        self.spent = 0

    def possible(self) -> list[str]:
        """Return the faults that the job can outlive now."""
        ranks = self.job.ranks()
        others = {host for _, host in ranks.values()} - {"h1"}
        found = [name for name, cost in COSTS.items() if self.spent + cost <= HOSTS_TO_LOSE and cost <= len(others)]
        found = [name for name in found if name != "cut between two" or self.can_cut]
        return [name for name in found if (name != "return" or self.down) and (name != "wrong core" or len(ranks) == 4)]

    def deal(self, fault: str) -> None:
        """Let a fault happen, and wait until the run has taken a step after it."""
        job, ranks = self.job, self.job.ranks()
        failures = self._failures()
        victims = sorted({host for _, host in ranks.values()} - {"h1"})
        victims = self.generator.sample(victims, len(victims))[: 2 if "two" in fault else 1]
        self.spent += COSTS[fault]
        if fault == "return":
            job.bring_back(host := self.down.pop(self.generator.randrange(len(self.down))))
            return job.wait(lambda: f"{job.name(host)} answers again" in job.output or "for good" in job.output)
        if fault.endswith("disk"):
            return self._take_disk(fault)
        if fault.endswith("a rank"):
            send(
                [self.generator.choice(sorted(ranks.values()))[0]],
                signal.SIGKILL if "kill" in fault else signal.SIGSTOP,
            )
        elif fault == "wrong core":
            job.plant("wrong", *victims)
        elif fault == "stale file":
            job.plant("stale", ranks[0][1])
        elif fault == "bad memory":
            job.plant("crash", *victims)
        elif fault == "cut between two":
            job.set_route(*victims, is_cut=True)
            lines = len(job.metrics())
            job.wait(lambda: self._failures() > failures or len(job.metrics()) > lines + 60)  # MPI may not use it
            job.set_route(*victims, is_cut=False)
            return job.await_steps()
        else:
            self._take_down(fault, victims)
        job.await_restart(failures + 1)

    def _failures(self) -> int:
        return sum(line["kind"] == "failure" for line in self.job.metrics())

    def _take_disk(self, fault: str) -> None:
        """Let the disk fail for some seconds."""
        job, away = self.job, self.job.folder / ("full" if fault == "full disk" else "away")
        away.touch() if fault == "full disk" else job.run.rename(away)
        time.sleep(self.generator.uniform(0.2, 8))
        away.unlink() if fault == "full disk" else away.rename(job.run)
        job.await_steps()

    def _take_down(self, fault: str, victims: list[str]) -> None:
        job, told = self.job, len(self.job.lines)
        self.down += victims
        act = {
            "freeze": job.freeze,
            "cut": job.cut if self.can_cut else job.freeze,
            "in a snapshot": job.kill_in_snapshot,
        }
        act.get(fault, job.kill)(*victims)
        if fault == "in a restart":
            job.wait(lambda: any("goes on" in line for line in job.lines[told:]))
            job.wait(lambda: {host for _, host in job.ranks().values()} - {"h1"})
            time.sleep(self.generator.uniform(0, 1.5))
            self.down.append(
                second := self.generator.choice(sorted({host for _, host in job.ranks().values()} - {"h1"}))
            )
            job.kill(second)
            job.wait(lambda: sum("goes on" in line for line in job.lines[told:]) > 1)
            job.await_restart(sum("goes on" in line and "takes" not in line for line in job.lines))


@cache
def expected_digest() -> str:
    with tempfile.TemporaryDirectory() as folder:
        return undisturbed(folder, *TRAINING)["parameters_sha256"]


def one_job(seed: int, count: int, dealt: Counter[str]) -> None:
    """Train with so many faults, and count them in `dealt`. Raise `AssertionError` if anything is lost or left."""
    generator, layout, before = random.Random(seed), LAYOUTS[seed % len(LAYOUTS)], set(os.listdir("/dev/shm"))
    can_cut, faults = os.geteuid() == 0 and shutil.which("ip") is not None, []
    with (
        tempfile.TemporaryDirectory(prefix="soak-") as folder,
        namespaces.up(6, None, 1500) if can_cut else nullcontext() as network,
        SurvivingJob(
            folder, *TRAINING, *layout, "--folder", "run", hosts=(1, 1, 1, 1), spares=(1, 1), network=network, **LIMITS
        ) as job,
    ):
        try:
            Path(folder, "slow").write_text("0.15")
            disturbance = Disturbance(job, generator, can_cut)
            for _ in range(count):
                job.await_snapshot()
                time.sleep(generator.uniform(0, 1))
                job.await_steps()
                faults.append(generator.choice(disturbance.possible()))
                disturbance.deal(faults[-1])
            assert job.outcome() == 0, "the exit code is not 0"
            assert job.summary["parameters_sha256"] == expected_digest(), "the bits differ"
            assert job.has_each_step_once(), "steps are missing, or there twice"
            assert wait_until(lambda: not abandoned_shared_files(before)), "files are left in /dev/shm"
            assert not (left := job.files_left()), f"files are left: {left}"
        except AssertionError as error:
            raise AssertionError(f"{job.output}\nsoak: --seed {seed} {' '.join(layout)}, {faults}: {error}") from None
        print(f"soak: seed {seed} {' '.join(layout)}: {', '.join(faults)}", flush=True)
    dealt.update(faults)


HEALTHY = """
import sys, time
import numpy as np
import mpitrain
from mpitrain import data, models, nn

points = np.random.default_rng(0).normal(size=(600, 16)).astype(np.float32)
np.random.seed(int(sys.argv[1]))


class Crops:
    def __len__(self):
        return len(points)

    def __getitem__(self, at):
        time.sleep(0.01)
        start = np.random.randint(8)
        return points[at, start : start + 8] + np.random.random(8).astype(np.float32), int(points[at].sum() > 0)


with mpitrain.init() as world:
    model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 2))
    samples = data.from_dataset(Crops())
    trainer = mpitrain.Trainer(world, model, models.CLASSES, samples, lr=0.1, global_batch=17, epochs=5)
    mpitrain.fit(trainer, "run", progress="none")
"""


def healthy_job(seed: int) -> None:
    """Train on random crops, on 2, 3 or 5 hosts. Raise `AssertionError` if the job sees any event."""
    hosts = (1,) * random.Random(seed).choice((2, 3, 5))
    with tempfile.TemporaryDirectory(prefix="soak-") as folder:
        Path(folder, "crops.py").write_text(HEALTHY)
        with SurvivingJob(folder, "crops.py", seed, hosts=hosts, spares=(1,), faults=False) as job:
            is_quiet = job.outcome() == 0 and not job.lines and "differ" not in job.output
            assert is_quiet, f"{job.output}\nsoak: --seed {seed}: a healthy job has seen an event"
    print(f"soak: seed {seed}: a healthy job on {len(hosts)} hosts", flush=True)


def soak(faults: int, seed: int) -> str:
    """Deal so many `faults` to jobs with seeds from `seed` on, and return what has happened."""
    dealt = Counter[str]()
    while (left := faults - dealt.total()) > 0:
        one_job(seed, min(IN_A_JOB, left), dealt)
        if seed % 4 == 0:
            healthy_job(seed)
        seed += 1
    return f"{faults} faults under --survive ({', '.join(f'{n} x {name}' for name, n in dealt.items())}): the same bits"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0, help="that of the first job")
    given = parser.parse_args()
    print(f"soak: {soak(given.faults, given.seed)}")
