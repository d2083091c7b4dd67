"""The kernels of cases.py through the device's compiler: each by itself, as mpitrain does it, but several at once.

What it makes is kept for the later parts.
"""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

from cases import CASES, Numbers
from clone import ROOT
from parity import dtype_of
from results import FAILED, Row

from mpitrain.device import Device
from mpitrain.ops import launch

AT_ONCE = 8


def rows(device: Device) -> Iterator[Row]:
    """Yield a row for each kernel that fails, for each file that no case uses, and one for the rest."""
    kernels, begun = sorted(_launched(device)), time.perf_counter()
    with ThreadPoolExecutor(min(AT_ONCE, os.cpu_count() or 1)) as pool:
        wrong = [row for row in pool.map(partial(_compile, device), kernels) if row is not None]
    yield from wrong
    for file in sorted({path.name for path in (ROOT / "kernels").glob("*.cu")} - {file for file, _ in kernels}):
        yield Row("compile", file, "no case launches a kernel of it", FAILED)
    yield Row("compile", "all others", f"{len(kernels) - len(wrong)} kernels in {time.perf_counter() - begun:.0f} s")


def _launched(device: Device) -> set[tuple[str, str]]:
    """Return the file and name of each kernel that the cases launch. None of these kernels runs."""
    kernels = set()

    def note(xp: Any, file: str, name: str) -> Any:
        kernels.add((file, name))
        return mock.Mock(max_dynamic_shared_size_bytes=0)

    with mock.patch.object(launch, "_function", note):
        for case in CASES:
            for dtype in map(dtype_of, case.dtypes):
                if dtype is not None:
                    with suppress(Exception):  # its results are undefined here; parity.py reports real faults
                        case.call(*map(device.array, case.make(Numbers(dtype))))
    return kernels


def _compile(device: Device, kernel: tuple[str, str]) -> Row | None:
    try:
        launch._function(device.xp, *kernel)
    except Exception as error:
        lines = [line for line in str(error).splitlines() if "error" in line] or [str(error)]
        return Row("compile", ", ".join(kernel), lines[0][:200], FAILED)
    return None
