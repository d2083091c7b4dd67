"""What it costs that jobs of a joined run come and go, with real processes.

    python benchmarks/joined_jobs.py [churn] [bytes]

churn: 8 members train the default perceptron on the included images by diloco, each on one rank. A step is stretched to
50 ms, as of a larger model, so that 8 members fit on few cores. They evaluate once in 2,000 steps of all. One is killed
and replaced every 30 s. The run is compared with an undisturbed one of as many samples, for 3 seeds.
This takes a quarter of an hour.

bytes: what a member reads and writes in a round that it does not close, with 4 and with 32 members, as Linux counts it.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

EPOCHS, KILL_EVERY = 100, 30.0


def member(folder: Path, seed: int, step_seconds: float, epochs: int) -> None:
    """Be one member, and print its results."""
    import mpitrain
    from mpitrain import callbacks, models
    from mpitrain.engines.solo import SoloWorld
    from mpitrain.training.store.rounds import Rounds

    rounds: list[
        tuple[int, int, bool]
    ] = []  # the bytes so far at each change, and whether it has closed the last round
    give, close, closed = Rounds.give, Rounds.close_round, list[int]()

    def noting_give(self: Rounds, number: int, *arguments: Any) -> Any:
        counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        rounds.append((int(counts["rchar"]), int(counts["wchar"]), closed[-1:] == [number - 1]))
        return give(self, number, *arguments)

    def noting_close(self: Rounds, base: Any, *arguments: Any) -> None:
        closed.append(base.number)
        close(self, base, *arguments)

    Rounds.give, Rounds.close_round = noting_give, noting_close  # type: ignore[method-assign, assignment]

    class Stretched(callbacks.Callback):
        seconds = 0.0

        def after_step(self, run: Any, done: Any) -> None:
            began = time.monotonic()
            time.sleep(max(0.0, step_seconds - (done.ended - done.begun)))
            self.seconds += time.monotonic() - began + done.ended - done.begun

    model, samples = models.mlp((28, 28, 1), 10), mpitrain.data.load("fashion")
    options: dict[str, Any] = {"lr": 1e-3, "global_batch": 32, "epochs": epochs, "schedule": "cosine", "seed": seed}
    trainer = mpitrain.Trainer(SoloWorld(), model, models.CLASSES, samples, "adamw", "diloco", **options)
    summary = mpitrain.fit(trainer, join=folder, callbacks=[steps := Stretched()], progress="none", eval_every=2000)
    moved = [(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(rounds[:-1]) if not b[2]]
    print(json.dumps({"share": steps.seconds / summary["total_seconds"], "moved": moved}))


def run(members: int, kill_every: float | None, *options: object) -> tuple[float, int, list[dict[str, Any]]]:
    """Return the accuracy of a run in percent, its kills, and the results of the members that were there all along."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, __file__, "--member", folder, *map(str, options)]

        def start() -> "subprocess.Popen[bytes]":
            return subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"OMP_NUM_THREADS": "1"})

        jobs, kills = [start() for _ in range(members)], 0
        while True:
            try:
                jobs[0].wait(kill_every)
                break
            except subprocess.TimeoutExpired:
                jobs[-1].kill()
                jobs[-1].communicate()
                jobs[-1], kills = start(), kills + 1
        results = [json.loads(job.communicate()[0]) for job in jobs]
        accuracy = json.loads(Path(folder, "summary.json").read_text())["test_accuracy"]
        return 100 * accuracy, kills, results[:-1] if kills else results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=["churn", "bytes"])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--member", nargs=4, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.member:
        folder, seed, seconds, epochs = given.member
        return member(Path(folder), int(seed), float(seconds), int(epochs))
    for seed in range(given.seeds if "churn" in given.parts else 0):
        for kill_every in (None, KILL_EVERY):
            accuracy, kills, results = run(8, kill_every, seed, 0.05, EPOCHS)
            share = statistics.mean(one["share"] for one in results)
            print(
                f"seed {seed}, {kills} kills: accuracy {accuracy:.1f} %, {share:.1%} of the time in steps", flush=True
            )
    for members in (4, 32) if "bytes" in given.parts else ():
        moved = [one for result in run(members, None, 0, 0.2, members)[2] for one in result["moved"]]
        read, written = (statistics.median(column) for column in zip(*moved, strict=True))
        print(f"{members} members: a round reads {read:,.0f} bytes, and writes {written:,.0f}", flush=True)


if __name__ == "__main__":
    main()
