"""Memory and speed of a U-Net on one field that space ranks share: python benchmarks/split_fields.py

memory   One step on a field of 2,048 x 2,048, an evaluation and a checkpoint, on 1 and 4 ranks. Memory is sampled as in
         pretrained_memory.py. The same run on a field of 32 x 32 gives what does not depend on the field.
speed    Steps on a field of 1,024 x 1,024: one rank with one thread, and 2 ranks, in turns. Each round gives a ratio.
         Two unconnected ranks, each on half the field, show what the machine allows.
limit    A field of 128 x 128 x 128, on 1 and 4 ranks under one limit of memory for each process.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from pretrained_memory import MIB, peak_of, watched

import mpitrain
from mpitrain.data import Images
from mpitrain.models import NUMBERS, unet

PARTS = ("memory", "speed", "limit")


def training(folder, ranks, sides):
    """Write three random fields, and return the arguments that train on two of them."""
    data = Path(folder, f"{'x'.join(map(str, sides))}.npz")
    if not data.exists():
        inputs, targets = np.random.default_rng(0).random((2, 3, *sides, 1), np.float32)
        np.savez(data, x_train=inputs[:2], y_train=targets[:2], x_test=inputs[2:], y_test=targets[2:])
    run = ["--global-batch", 1, "--steps", 1, "--run-dir", tempfile.mkdtemp(dir=folder)]
    return ["run", "-n", ranks, "--model", "unet", "--data", data, "--mesh", f"space={ranks}", *run]


def memory(folder):
    more = {}
    for ranks in (1, 4):
        large, tiny = (peak_of(*training(folder, ranks, (side, side))) // MIB for side in (2048, 32))
        more[ranks] = large - tiny
        print(f"space={ranks}: peak {large} MiB, {more[ranks]} MiB more than for a tiny field", flush=True)
    print(f"4 ranks need {more[4] / more[1]:.2f} of one rank's memory")


def speed(folder):
    command = [sys.executable, "-m", "mpitrain", "run", "-n", "2", __file__, "--as-rank"]
    subprocess.run(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)


def trainer_of(world, rows, rounds):
    inputs, targets = np.random.default_rng(0).random((2, 1, rows, 1024, 1), np.float32)
    samples, mesh = Images("field", None, inputs, targets, inputs, targets), f"space={world.size}"
    return mpitrain.Trainer(
        world, unet(inputs.shape[1:], 1), NUMBERS, samples, lr=1e-3, epochs=rounds, global_batch=1, mesh=mesh
    )


def in_turns(world, rounds=21):
    """Time a step of each way in each round. The first round does not count."""
    alone = world.split(world.rank)
    ways = [trainer_of(*way, rounds) for way in ((alone, 8 if world.rank else 1024), (world, 1024), (alone, 512))]
    seconds = np.zeros((rounds, len(ways)))
    for turn, place in np.ndindex(seconds.shape):
        way = -place % len(ways) if turn % 2 else place  # so that neither always follows the step with an idle core
        meeting = world.start_allreduce(np.zeros(1))
        while not meeting.test():  # a rank that spins would slow the other core
            time.sleep(0.001)
        begun = time.perf_counter()
        ways[way].step()
        seconds[turn, way] = time.perf_counter() - begun
    one, two, apart = world.allreduce(seconds, "max")[1:].T
    if world.rank == 0:
        low, middle, high = np.percentile(one / two, [25, 50, 75])
        print(f"a step: {np.median(one):.2f} s on one rank, {np.median(two):.2f} s on 2")
        print(f"2 ranks are {middle:.2f} times as fast (quartiles {low:.2f} and {high:.2f})")
        print(f"unconnected halves are {np.median(one / apart):.2f} times as fast")


def limit(folder, mebibytes):
    for ranks in (1, 4):
        ended = watched(*training(folder, ranks, (128, 128, 128)), limit=mebibytes * MIB)
        outcome = ended.output.strip().splitlines()[-1] if ended.code else f"trains, peak {ended.peak // MIB} MiB"
        print(f"space={ranks} under {mebibytes} MiB: {outcome}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--limit", type=int, default=1024, help="MiB for each process in the last part (ulimit -d)")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_rank:
        with mpitrain.init() as world:
            in_turns(world)
        return
    with tempfile.TemporaryDirectory() as folder:
        for name, part in zip(PARTS, (memory, speed, lambda folder: limit(folder, options.limit)), strict=True):
            if options.only in (None, name):
                part(folder)


if __name__ == "__main__":
    main()
