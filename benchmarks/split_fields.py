"""Memory and speed of a U-Net on one field that space ranks share: python benchmarks/split_fields.py

memory   One step on a field of 2,048 x 2,048, an evaluation and a checkpoint, on 1 and 4 ranks. Memory is sampled as in
         pretrained_memory.py. The same run on a field of 32 x 32 gives what does not depend on the field.
speed    Steps on a field of 1,024 x 1,024: one rank with one thread, and 2 ranks, in turns. Each round gives a ratio.
         Two unconnected copies of one rank on half the field show what the machine allows.
limit    A field of 128 x 128 x 128, on 1 and 4 ranks under one limit of memory for each process.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from pretrained_memory import MIB, peak_of, watched

PARTS = ("memory", "speed", "limit")


def training(folder, ranks, sides, steps=1):
    """Write three random fields, and return the arguments that train on two of them."""
    data = Path(folder, f"{'x'.join(map(str, sides))}.npz")
    if not data.exists():
        inputs, targets = np.random.default_rng(0).random((2, 3, *sides, 1), np.float32)
        np.savez(data, x_train=inputs[:2], y_train=targets[:2], x_test=inputs[2:], y_test=targets[2:])
    run = ["--global-batch", 1, "--epochs", steps, "--steps", steps, "--run-dir", tempfile.mkdtemp(dir=folder)]
    return ["run", "-n", ranks, "--model", "unet", "--data", data, "--mesh", f"space={ranks}", *run]


def memory(folder):
    more = {}
    for ranks in (1, 4):
        large, tiny = (peak_of(*training(folder, ranks, (side, side))) // MIB for side in (2048, 32))
        more[ranks] = large - tiny
        print(f"space={ranks}: peak {large} MiB, {more[ranks]} MiB more than for a tiny field", flush=True)
    print(f"4 ranks need {more[4] / more[1]:.2f} of one rank's memory")


def seconds_of_step(*trainings):
    """Run some trainings at the same time, and return the median time of a step of the slowest."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    # One rank runs without a launcher, which would bind both copies to one core.
    commands = [[sys.executable, "-m", "mpitrain", *map(str, one[3:] if one[2] == 1 else one)] for one in trainings]
    for process in [subprocess.Popen(one, env=environment, stdout=subprocess.DEVNULL) for one in commands]:
        if process.wait():
            sys.exit(f"{' '.join(process.args)} has failed")
    summaries = (next(Path(one[-1]).rglob("summary.json")) for one in trainings)
    return max(1 / json.loads(one.read_text())["samples_per_second"] for one in summaries)


def speed(folder, rounds=5, steps=8):
    ratios = []
    for _ in range(rounds):
        one, two = (seconds_of_step(training(folder, ranks, (1024, 1024), steps)) for ranks in (1, 2))
        apart = seconds_of_step(*(training(folder, 1, (512, 1024), steps) for _ in range(2)))
        ratios.append((one / two, one / apart))
        print(f"a step: {one:.2f} s on one rank, {two:.2f} s on 2, {apart:.2f} s on 2 unconnected halves", flush=True)
    split, apart = map(statistics.median, zip(*ratios, strict=True))
    print(f"2 ranks are {split:.2f} times as fast as one; unconnected halves {apart:.2f} times")


def limit(folder, mebibytes):
    for ranks in (1, 4):
        ended = watched(*training(folder, ranks, (128, 128, 128)), limit=mebibytes * MIB)
        outcome = ended.output.strip().splitlines()[-1] if ended.code else f"trains, peak {ended.peak // MIB} MiB"
        print(f"space={ranks} under {mebibytes} MiB: {outcome}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--limit", type=int, default=1024, help="MiB for each process in the last part (ulimit -d)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, part in zip(PARTS, (memory, speed, lambda folder: limit(folder, options.limit)), strict=True):
            if options.only in (None, name):
                part(folder)


if __name__ == "__main__":
    main()
