"""What a mock of CUDA cannot show of a training: the cases of training_ranks.py, on 1, 2 and 4 ranks."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from collectives import on_ranks
from machine import limit
from results import FAILED, OK, SKIPPED, Row, rows_of

from mpitrain.device import Device
from mpitrain.errors import UsageError

PROGRAM = str(Path(__file__).with_name("training_ranks.py"))
SECONDS = {1: 60, 2: 70, 4: 40}
HANG = "a hang in NCCL is reported and ended"


def rows(device: Device) -> Iterator[Row]:
    """Yield a row for each case."""
    for ranks, seconds in SECONDS.items():
        try:
            command, environment = on_ranks(ranks, (sys.executable, PROGRAM, device.name))
        except (ImportError, UsageError) as error:
            yield Row("training", f"ranks: {ranks}", str(error), SKIPPED)
            continue
        yield from rows_of("training", f"ranks: {ranks}", command, limit(device, seconds), environment)
        if ranks == 2:
            yield _hang([*command, "hang"], environment, limit(device, 30))


def _hang(command: list[str], environment: dict[str, str], seconds: float) -> Row:
    limits = {"MPITRAIN_STALL_WARN": "2", "MPITRAIN_STALL_ABORT": "4", "MPITRAIN_CHECK": "0"}
    with subprocess.Popen(
        command, env=environment | limits, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as job:
        try:
            said, _ = job.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            job.terminate()
            return Row("training", HANG, f"it still runs after {seconds} s", FAILED)
    reported = job.returncode != 0 and "rank 1 has not arrived" in said
    result = f"exit code {job.returncode}, {'with' if reported else 'without'} the missing rank's name"
    return Row("training", HANG, result, OK if reported else FAILED)
