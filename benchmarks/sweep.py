"""What a second rank gains in a sweep: python benchmarks/sweep.py [options of train]

Eight trials that differ only in their seed run on 1 rank and on 2, each rank with one thread. The two take turns, and
must end with the same bits. Each row has the median of two times: of the whole command, with the start of Python and
MPI; and of the sweep itself, from the writing of sweep.json to that of the last summary. The aim is a ratio of at most
0.55; the limit is 0.5. It needs two free cores.

For the cnn on an AMD EPYC with 2 cores, 2 ranks took 0.54 of the time (73 s for 135 s, the median of 3 runs), or 0.55
with the start of Python and MPI.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TRIALS = 8
ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")


def measure(ranks: int, options: list[str]) -> tuple[tuple[float, float], list[str]]:
    """Return the seconds of the command and of its trials, and the hashes of their weights."""
    with tempfile.TemporaryDirectory() as name:
        folder, began = Path(name), time.perf_counter()
        sweep = ["sweep", "--vary", f"seed=1..{TRIALS}", "--folder", name, "--progress", "none", *options]
        command = [sys.executable, "-m", "mpitrain", "run", "-n", str(ranks), *sweep]
        subprocess.run(command, env=os.environ | ONE_THREAD, stdout=subprocess.DEVNULL, check=True)
        whole, files = time.perf_counter() - began, sorted(folder.glob("*/summary.json"))
        trials = max(file.stat().st_mtime for file in files) - (folder / "sweep.json").stat().st_mtime
        summaries = [json.loads(file.read_text()) for file in files]
    assert len(summaries) == TRIALS and all(", 1 thread " in summary["kernels"] for summary in summaries)
    return (whole, trials), [summary["parameters_sha256"] for summary in summaries]


def main(rounds: int, options: list[str]) -> None:
    times: dict[int, list[tuple[float, float]]] = {1: [], 2: []}
    for _ in range(rounds):
        hashes = {}
        for ranks, found in times.items():
            seconds, hashes[ranks] = measure(ranks, options)
            found.append(seconds)
        assert hashes[1] == hashes[2]
    print(f"{TRIALS} trials of {' '.join(options)}")
    for column, what in enumerate(("the whole command", "the trials")):
        one, two = (statistics.median(row[column] for row in found) for found in times.values())
        print(f"{what:18} 1 rank {one:6.2f} s   2 ranks {two:6.2f} s   ratio {two / one:.3f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--rounds", type=int, default=3)
    known, of_train = parser.parse_known_args()
    main(known.rounds, of_train or ["--model", "cnn"])
