"""The guard of a SLURM job's first node: `python -m mpitrain.launch.survive.first_node NODE`, on its other nodes.

--survive needs sbatch's --no-kill. With that, SLURM lets a job idle until its time limit if the node of its script
fails. The guards then do what SLURM would have done: they requeue the job, or end it where that is not allowed.

`run` sends them signs of life through srun's input, which passes any firewall that srun passes.
"""

import os
import select
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress

from mpitrain.errors import UsageError
from mpitrain.launch import slurm
from mpitrain.launch.library import answer
from mpitrain.launch.times import TIMES

BEAT, END = b".\n", b"!\n"


class Guard:
    """A guard of this node on another `node`, until `close`."""

    def __init__(self, node: str):
        command = (
            *slurm.beside_ranks(os.environ, [node]),
            sys.executable,
            "-m",
            __name__,
            os.environ["SLURMD_NODENAME"],
        )
        nowhere = subprocess.DEVNULL
        self._step = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, process_group=0
        )
        self._is_closed = threading.Event()
        threading.Thread(target=self._beat, name="mpitrain heartbeat", daemon=True).start()

    def close(self) -> None:
        """Let the guard end."""
        self._is_closed.set()

    def _beat(self) -> None:
        assert self._step.stdin is not None
        with suppress(OSError), self._step.stdin as guard:
            while not self._is_closed.wait(TIMES.heartbeat):
                guard.write(BEAT)
            guard.write(END)


def _listen() -> bytes | None:
    """Return the next input, which is empty at its end; None after a long silence. A suspension does not count."""
    for _ in range(TIMES.first_node):
        if select.select([0], [], [], 1)[0]:
            return os.read(0, 4096)
    return None


def _answers(node: str) -> bool:
    """Return whether a step of this job runs on a node."""
    command = (*slurm.beside_ranks(os.environ, [node]), "true")
    with suppress(subprocess.TimeoutExpired):
        return not subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMES.login
        ).returncode
    return False


def _requeue() -> bool:
    """Requeue this start of the job, or else end it, if nobody has. Return False if SLURM does not answer."""
    job = os.environ["SLURM_JOB_ID"]
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):  # the last task has the number of the whole array
        job = f"{os.environ['SLURM_ARRAY_JOB_ID']}_{task}"
    code, text = answer("scontrol", "show", "job", job)
    facts = set(text.split())
    is_this_start = f"Restarts={os.environ.get('SLURM_RESTART_COUNT', 0)}" in facts and "BatchFlag=0" not in facts
    was_killed = "ExitCode=0:9" in facts and not facts.isdisjoint(("JobState=FAILED", "JobState=COMPLETING"))
    if is_this_start and ("JobState=RUNNING" in facts or was_killed):
        code, _ = answer("scontrol", "requeue", job) if "Requeue=1" in facts else answer("scancel", job)
    return not code


def _end_with_job(node: str) -> None:
    """Exit with the job. If a node is set down while it lives, SLURM kills the script, and the job just fails."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with suppress(UsageError):
        if slurm.has_lost(os.environ, node):
            _requeue()
    sys.exit()


def main(node: str) -> None:
    """Watch a node until `run` there has ended."""
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):  # SLURM signals all processes of a job
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, frame: _end_with_job(node))
    while END not in ((heard := _listen()) or b""):
        if heard:
            continue
        if _answers(node):
            if heard is not None:  # `run` was killed, and the job's script goes on
                return
        elif heard is not None or not select.select([0], [], [], 0)[0]:
            with suppress(UsageError):
                if _requeue():
                    return
            time.sleep(TIMES.heartbeat)


if __name__ == "__main__":
    main(sys.argv[1])
