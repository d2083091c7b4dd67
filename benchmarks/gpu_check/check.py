"""All that only a GPU can tell, in 15 minutes and one table: python benchmarks/gpu_check

For a machine with a GPU and whatever Python it has: NumPy and CuPy are needed; PyTorch, ml_dtypes, and mpi4py with an
MPI library are used if they are there. It runs from a clone, installed or not, and writes its results into
docs/guides/train-on-gpus.md. Each part runs in a process of its own, so that one that hangs or breaks the device
takes nothing with it. Exit code 0 if nothing failed, 1 if something did, 2 without a GPU.

`--device emulated` runs the same on the CPU, at tiny sizes and without times: for testing this program itself. Over
the mock of CUDA (python -m mock_cuda benchmarks/gpu_check) the sizes are tiny, too. Neither writes into docs/.
"""

import argparse
import sys
import time
from importlib import import_module
from pathlib import Path

import clone

clone.use()

from machine import limit, scale  # noqa: E402
from results import FAILED, Row, rows_of, table, write  # noqa: E402

from mpitrain.device import find  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402

HERE = Path(__file__).parent
PAGE = clone.ROOT / "docs/guides/train-on-gpus.md"
# Seconds that each may take; 15 minutes in all.
PARTS = {
    "machine": 20,
    "compiling": 115,
    "parity": 90,
    "collectives": 115,
    "training": 220,
    "bandwidth": 60,
    "steps": 100,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="gpu_check", description="Everything that only a GPU can tell.")
    parser.add_argument("--device", choices=("cuda", "emulated"), default="cuda")
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=list(PARTS), help="by default all")
    parser.add_argument("--page", type=Path, help=f"where to write; by default {PAGE}, for all parts on a GPU only")
    arguments = parser.parse_args()
    try:
        device = find(arguments.device)
    except UsageError as error:
        print(f"gpu-check: {error}", file=sys.stderr)
        return 2
    begun, rows = time.monotonic(), []
    for part in arguments.parts:
        command = [sys.executable, str(HERE), "part", part, arguments.device]
        for row in rows_of(part, "all others", command, limit(device, PARTS[part])):
            print(f"{row.verdict:<8} {row.part}: {row.what}: {row.result}", flush=True)
            rows.append(row)
    failed = sum(row.verdict == FAILED for row in rows)
    print(f"\n{table(rows)}\n{len(rows)} rows, {failed} failed, {time.monotonic() - begun:.0f} s")
    whole = scale(device) == "full" and arguments.parts == list(PARTS)
    if arguments.page or whole:
        write(arguments.page or PAGE, rows)
    return 1 if failed else 0


def part(name: str, device: str) -> int:
    """One part, in a process of its own. Prints rows as they come."""
    row = None
    for row in import_module(name).rows(find(device)):
        print(row.line(), flush=True)
    if row is None:
        print(Row(name, "all", "nothing was looked at", FAILED).line(), flush=True)
    return 0
