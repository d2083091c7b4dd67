"""How the survey of a set of NetCDF files, and the memory of reading samples, grow with the files.

    python benchmarks/survey.py [FILES ...]

It needs the extra `arrays`. The files have 12 steps of 256 x 256 cells. The first load also measures the scales; the
memory is the peak of a later load and 150 batches of 8. In CPU seconds of a 2 GHz Intel Xeon:

    files    first load    later loads    memory of a rank
      100         8.5 s         0.47 s             348 MiB
    1,000        33.8 s         1.08 s             370 MiB
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

STEPS, SIDE, BATCH, BATCHES = 12, 256, 8, 150


def write(folder: Path, files: int) -> None:
    """Write one record into so many files."""
    import xarray as xr

    field = np.random.default_rng(0).normal(size=(STEPS, SIDE, SIDE)).astype(np.float32)
    for number in range(files):
        times = "time", STEPS * number + np.arange(STEPS), {"units": "hours since 2000-01-01"}
        places = {"time": times, "lat": np.arange(SIDE), "lon": np.arange(SIDE)}
        xr.Dataset({"u": (("time", "lat", "lon"), field)}, places).to_netcdf(folder / f"{number}.nc")


def measure(folder: str) -> None:
    """Print the CPU seconds of `load`, and the peak memory in MiB after some batches."""
    from mpitrain import data

    began = time.process_time()
    samples = data.load(folder, target="u", lead=1)
    seconds, generator = time.process_time() - began, np.random.default_rng(0)
    for _ in range(BATCHES):
        samples.batch(generator.integers(samples.count, size=BATCH))
    print(seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)


def main(counts: list[int]) -> None:
    print("| files | first load | later loads | memory of a rank |\n| ---: | ---: | ---: | ---: |")
    for files in counts:
        with tempfile.TemporaryDirectory() as work:
            (folder := Path(work, "set")).mkdir()
            write(folder, files)
            command = [sys.executable, os.path.abspath(__file__), "--measure", str(folder)]
            (first, _), (later, memory) = (map(float, subprocess.check_output(command, cwd=work).split()) for _ in "12")
            print(f"| {files:,} | {first:.1f} s | {later:.2f} s | {memory:.0f} MiB |", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--measure"]:
        measure(sys.argv[2])
    else:
        main([*map(int, sys.argv[1:])] or [100, 1000])
