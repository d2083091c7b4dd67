"""`mpitrain predict` from file to file: one process with one thread beside 2 ranks, in turns; and its peak memory.

    python benchmarks/predict.py

resnet20 classifies random images of 32 x 32 pixels, from a .npy file into a .csv. Whole commands are timed, with the
start of Python and of MPI. Two processes that each take half, and know nothing of each other, show what the machine
allows. The memory is that of the largest process, for an MLP and rows of 16 numbers.

With 50,000 images, 2 ranks were 1.44 to 1.75 times as fast as one process.
"""

import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from time import perf_counter

import cyclopts
import numpy as np

from mpitrain.training.command.flags import Whole


def run(line: str, folder: str) -> tuple[float, float]:
    """Return the seconds of a command, and the MiB of its largest process."""
    begun, words = perf_counter(), [sys.executable, "-m", "mpitrain", *line.split()]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(words, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"}, **quiet) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"mpitrain {line} has failed")
    return perf_counter() - begun, usage.ru_maxrss / 1024


def write_random(path: Path, shape: tuple[int, ...], dtype: str) -> None:
    """Write an array in parts: a child's peak memory begins at its parent's."""
    with path.open("wb") as file:
        np.lib.format.write_array_header_1_0(file, {"descr": dtype, "fortran_order": False, "shape": shape})
        for start in range(0, shape[0], 500):
            file.write(np.random.default_rng(start).integers(256, size=(500, *shape[1:])).astype(dtype).tobytes())


def main(*, thousands: Whole = 50, rounds: Whole = 3) -> None:
    """Measure with so many `thousands` of images, and print the medians."""
    random = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as folder:
        images, labels = random.integers(256, size=(100, 32, 32, 3), dtype=np.uint8), np.arange(100) % 10
        np.savez(Path(folder, "images.npz"), images=images, labels=labels)
        np.savez(Path(folder, "rows.npz"), features=256 * random.random((100, 16)), labels=labels)
        run("--model resnet20 --data images.npz --steps 1 --folder resnet", folder)
        run("--data rows.npz --steps 1 --folder mlp", folder)
        write_random(Path(folder, "new.npy"), (1000 * thousands, 32, 32, 3), "|u1")
        lines = ["predict resnet new.npy -o one.csv", "run -n 2 predict resnet new.npy -o two.csv"]
        write_random(Path(folder, "half.npy"), (500 * thousands, 32, 32, 3), "|u1")
        halves = [f"predict resnet half.npy -o {name}.csv" for name in ("first", "second")]
        with ThreadPoolExecutor(2) as pool:
            seconds = [
                [*(run(line, folder)[0] for line in lines), max(pool.map(partial(run, folder=folder), halves))[0]]
                for _ in range(rounds)
            ]
        one, two, apart = np.median(seconds, axis=0)
        if Path(folder, "one.csv").read_bytes() != Path(folder, "two.csv").read_bytes():
            raise ArithmeticError("2 ranks have written other predictions than one process, expected the same")
        print(f"one process {one:.1f} s, 2 ranks {two:.1f} s: {one / two:.2f} times as fast")
        print(f"two processes apart {apart:.1f} s: {one / apart:.2f} times as fast")
        for rows in (200_000, 2_000_000):
            write_random(Path(folder, "new.npy"), (rows, 16), "<f4")
            peaks = {name: run(f"run -n 2 predict mlp new.npy -o out{name}", folder)[1] for name in (".npy", ".csv")}
            print(f"{rows:,} rows:", ", ".join(f"{peak:.0f} MiB to {name}" for name, peak in peaks.items()))


if __name__ == "__main__":
    cyclopts.run(main)
