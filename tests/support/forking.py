"""What Python promises of children and threads, checked in one place of a program after the other."""

import multiprocessing
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from mpitrain.errors import UsageError

ENDINGS = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGCONT
PLAIN = [signal.default_int_handler, signal.SIG_DFL, signal.SIG_DFL], -1, []
FORK = multiprocessing.get_context("fork")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as in all that a script starts in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)


def held_back(status):
    """Return those of the `ENDINGS` that a process blocks or ignores, by the text of its /proc/PID/status."""
    masks = [int(line.split()[1], 16) for line in status.splitlines() if line.startswith(("SigBlk", "SigIgn"))]
    return [number for number in ENDINGS for mask in masks if mask >> number - 1 & 1]


def signals():
    handlers = [signal.getsignal(number) for number in ENDINGS if number != signal.SIGUSR1]
    return handlers, signal.set_wakeup_fd(-1), held_back(Path("/proc/self/status").read_text())


def a_program_is_plain():
    assert held_back(subprocess.check_output(["cat", "/proc/self/status"], text=True)) == []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as program:  # it ends with a worker that is terminated
        program.terminate()
    assert program.returncode == -signal.SIGTERM
    return os.getpid()


def a_pool_ends(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        assert pool.apply(signals) == PLAIN
        worker = pool.apply(a_program_is_plain)
        if method == "fork" and signal.getsignal(signal.SIGUSR1) != signal.SIG_DFL:
            os.kill(worker, signal.SIGUSR1)  # as SLURM does
            assert pool.apply(os.getpid) == worker
        pool.apply_async(time.sleep, [999])


def an_early_sigterm_counts():
    child = FORK.Process(target=time.sleep, args=[999])
    child.start()
    child.terminate()
    child.join()
    assert child.exitcode == -signal.SIGTERM


def exit_code(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def a_child_ends_alone(place):
    """The child leaves through all frames of ours that have called this place."""
    for ending, code in (SystemExit(7), 7), (ZeroDivisionError(place), 1):
        locks = {*Path().glob("runs/*/.lock")}
        if (child := os.fork()) == 0:
            os.dup2(os.open(f"errors-{os.getppid()}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
            raise ending
        found, errors = exit_code(child), Path(f"errors-{os.getpid()}").read_text()
        assert found == code and "mpitrain:" not in errors and "UsageError" not in errors, (place, found, errors)
        assert locks <= {*Path().glob("runs/*/.lock")}, place


def a_child_has_its_copy(arrays, action):
    """It sees neither what the parent writes later, nor does the parent see what it writes."""
    before, written = [one.copy() for one in arrays], FORK.Event()

    def check():
        written.wait()
        assert all(map(np.array_equal, arrays, before))
        action()
        for one in arrays:
            one[...] = 99

    child = FORK.Process(target=check)
    child.start()
    for one in arrays:
        one[...] = 5
    written.set()
    child.join()
    assert child.exitcode == 0 and all((one == 5).all() for one in arrays)
    for one, was in zip(arrays, before, strict=True):
        one[...] = was


def refused(*calls):
    for call in calls:
        try:
            call()
        except UsageError as error:
            assert "is a child of a rank" in str(error)
        else:
            raise AssertionError(f"{call} has communicated")


def visit(place, rank, arrays=(), action=lambda: None, spawns=False):
    """Check all in a `place`, at the first time that this rank comes there."""
    done = Path(f"visited/{place} {rank}")
    if done.exists():
        return
    done.parent.mkdir(exist_ok=True)
    done.touch()
    a_program_is_plain()
    for method in ("fork", "spawn", "forkserver") if spawns else ("fork",):
        a_pool_ends(method)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(a_program_is_plain).result()
        threads.submit(a_pool_ends, "fork").result()
    an_early_sigterm_counts()
    a_child_has_its_copy(arrays, action)
    if threading.current_thread() is threading.main_thread():
        a_child_ends_alone(place)
    done.write_text("passed")
