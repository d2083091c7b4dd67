"""NCCL's own allreduce and our schedules over NCCL: on 1 rank, and if there is an MPI on 2 and 4.

They may share one GPU, and then talk by sockets: this says what is right, not what is fast.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from machine import limit
from results import SKIPPED, Row, rows_of

from mpitrain.device import Device
from mpitrain.errors import UsageError
from mpitrain.launch.launcher import plan, survey

SECONDS = {1: 25, 2: 30, 4: 40}  # ranks that wait for each other on one GPU may wait for ever


def rows(device: Device) -> Iterator[Row]:
    """One for each algorithm and number of ranks."""
    program = (sys.executable, str(Path(__file__).with_name("ranks.py")), device.name)
    for ranks, seconds in SECONDS.items():
        try:
            command, environment = on_ranks(ranks, program)
        except (ImportError, UsageError) as error:
            yield Row("NCCL", f"ranks: {ranks}", str(error), SKIPPED)
            continue
        yield from rows_of("NCCL", f"ranks: {ranks}", command, limit(device, seconds), environment)


def on_ranks(ranks: int, program: tuple[str, ...]) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the command and the environment that start `program`. Raises if several ranks find no MPI."""
    environment = os.environ | {"MPITRAIN_SHARE_GPU": "1"}
    if ranks == 1:
        return program, environment
    import mpi4py  # noqa: F401

    found = plan(os.environ, survey(os.environ), ranks, program)
    return found.command, environment | dict(found.environment)
