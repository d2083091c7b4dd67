"""What --balance gains: python benchmarks/balance.py [options of train]

Each row trains with and without the option, in turns, and compares the median of the samples in a second. Real ranks
have one thread each, and need two free cores. Virtual ranks need one round: their times are always the same.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")

ROWS = {
    "4 virtual ranks, one 3 times slower": "--virtual 4 --slow 3:3.0 --epochs 1",
    "2 real ranks, one 3 times slower": "run -n 2 --slow 1:3.0 --epochs 1",
}


def measure(options: list[str]) -> tuple[float, list[int] | None]:
    """Return the samples in a second of one training, and its last shares."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "mpitrain", *options, "--folder", folder, "--progress", "none"]
        subprocess.run(command, env=os.environ | ONE_THREAD, capture_output=True, check=True)
        summary = json.loads(Path(folder, "summary.json").read_text())
    return summary["samples_per_second"], summary.get("shares")


def main(rounds: int, options: list[str]) -> None:
    for row, ranks in ROWS.items():
        pairs = [
            [measure([*ranks.split(), *options, *balance]) for balance in ([], ["--balance"])]
            for _ in range(1 if "--virtual" in ranks else rounds)
        ]
        even, balanced = (statistics.median(pair[which][0] for pair in pairs) for which in (0, 1))
        print(f"{row:36} {even:9,.0f} -> {balanced:9,.0f} samples/s   {balanced / even:.3f}   shares {pairs[-1][1][1]}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--rounds", type=int, default=7)
    known, of_train = parser.parse_known_args()
    main(known.rounds, of_train or ["--model", "cnn"])
