"""The watch in whole jobs: its tree of ranks, lower thread levels, the GPU of its threads, and its use of probes."""

import subprocess

import pytest
from deadlines import LIMIT, read_until

pytestmark = pytest.mark.jobs

HEAD = """\
import ctypes, os, signal, sys, threading, time
import numpy as np
import mpitrain
"""
AWAIT_REPORT = "while not os.path.exists('reported'): time.sleep(0.05)"


@pytest.fixture
def run(launch, tmp_path):
    """Runs a program; gives its exit code and all that it has printed. It may wait for the report of a stall."""

    def run_program(ranks, program, **environment):
        (tmp_path / "program.py").write_text(HEAD + program)
        process = launch(ranks, "program.py", MPITRAIN_CHECK="0", **environment)
        told = read_until(process.stderr, "has waited") if AWAIT_REPORT in program else ""
        (tmp_path / "reported").touch()
        told += "".join(process.communicate(timeout=LIMIT))
        return process.returncode, told

    return run_program


COUNTED = f"""
from mpitrain.engines.mpi import mailbox, watchdog
watchdog.STEP = 3600  # else a rank that answers late is bypassed, by further messages
world = mpitrain.init(stall_warn=1000)
sent, post = [], mailbox.Mailbox.post
world.barrier()
mailbox.Mailbox.post = lambda *given: (sent.append(1), post(*given))
watchdog._watches[0].limits = watchdog.Limits(2, 1000)
if world.rank == 1:
    time.sleep(6)
    {AWAIT_REPORT}
world.barrier()
total = world.allreduce(np.array([len(sent)]))[0]
world.rank or print("messages", total)
"""


@pytest.mark.parametrize("ranks", [2, 5, 8])
def test_a_stall_costs_six_messages_for_each_rank(run, ranks):
    code, told = run(ranks, COUNTED)
    assert code == 0 and told.count("; rank 1 has not arrived\n") == 1, told
    assert int(told.partition("messages ")[2].split()[0]) <= 6 * ranks


ABSENT = """
world = mpitrain.init(stall_warn=1000)
part = world.split(world.rank % 2)
from mpitrain.engines.mpi import watchdog
watchdog._watches[0].limits = watchdog.Limits(3, 3)
world.barrier()
if world.rank == 0:
    time.sleep(0.5) or os.kill(os.getpid(), signal.SIGSTOP)
if world.rank == 1:
    time.sleep(0.5) or ctypes.PyDLL(None).sleep(3600)
if world.rank % 2 or world.rank == 2:
    time.sleep(3600)
part.barrier()
"""


def test_the_root_is_stopped_an_inner_rank_holds_the_lock_and_few_wait(run):
    code, told = run(8, ABSENT)
    assert code != 0 and told.count("has waited") == 1, told
    assert (
        "mpitrain: rank 4 of 8 has waited for more than 3 s in barrier; ranks 0-3, 5, 7 have not arrived\n"
        "  ranks 0, 1: no answer: ended, stopped, or holding Python's lock\n"
        "  ranks 2, 3, 5, 7: now at program.py:15 in <module>, after 2 collectives\n"
        "  ranks 4, 6: waiting in barrier, collective 3, called at program.py:16\n"
    ) in told


ONE_THREAD = """
from mpi4py import MPI
from mpitrain.engines.mpi import mailbox
assert MPI.Query_thread() < MPI.THREAD_MULTIPLE
threading.setprofile(lambda frame, *_: frame.f_code is mailbox.Mailbox.collect.__code__ and os._exit(9))
world = mpitrain.init(stall_warn=2)
"""


@pytest.mark.parametrize("level", ["single", "funneled", "serialized"])
def test_without_threads_a_stall_is_reported_once(run, level):
    program = f"{ONE_THREAD}if world.rank == 0:\n    time.sleep(6)\n    {AWAIT_REPORT}\nworld.barrier()"
    code, told = run(3, program, MPI4PY_RC_THREAD_LEVEL=level)
    assert code == 0 and told.count("in barrier; rank 0 has not arrived\n") == 1, told
    assert "  rank 0: no answer: without MPI_THREAD_MULTIPLE, a rank answers only while it waits in mpitrain\n" in told


@pytest.mark.parametrize("call", ["barrier()", "recv(np.ones(3), 1)"])
def test_without_threads_a_rank_that_has_ended_ends_the_job(run, call):
    code, told = run(3, f"{ONE_THREAD}world.rank == 1 or world.{call}", MPI4PY_RC_THREAD_LEVEL="funneled")
    assert code != 0 and "rank 1 of 3 has ended, and ranks 0, 2 wait for it\n" in told, told


def test_without_threads_a_rank_inside_the_library_reports_on_itself(run):
    program = f"{ONE_THREAD}world.rank and time.sleep(3600)\nmpitrain.init()"
    code, told = run(2, program, MPI4PY_RC_THREAD_LEVEL="funneled", MPITRAIN_STALL_ABORT="4")
    assert code != 0 and "mpitrain: the job ends because stall-abort is 4 s\n" in told, told


GPU = """
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
world, device, threads = mpitrain.init("mpi"), find("emulated"), set()
def overlap():
    time.sleep(0.5 * world.rank)
    work = world.start_allreduce(np.ones(100_000))
    time.sleep(0.5)
    assert (work.wait() == 2).all()
overlap()  # all threads are older than the choice of the device
device.xp.cuda.Device.use = lambda self: threads.add(threading.current_thread().name)
reach_devices(world, device, "staged")
overlap()
world.rank or print(sorted(threads - {"MainThread"}))
"""


def test_threads_that_move_messages_select_the_gpu(run):
    assert run(2, GPU, MPITRAIN_PROGRESS="thread") == (
        0, "['mpitrain driver', 'mpitrain progress', 'mpitrain watch']\n",
    )  # fmt: skip


OWN_MESSAGE = """
from mpi4py import MPI
from mpitrain.engines.mpi.world import MPIWorld
world, data = MPIWorld(MPI.COMM_WORLD), np.zeros(16 << 20, np.uint8)  # no watch, which would move messages, too
request = MPI.COMM_WORLD.Isend(data, 1) if world.rank == 0 else MPI.COMM_WORLD.Recv(data, 0)
world.barrier()
request and request.Wait()
world.close()
"""


@pytest.mark.any_library
def test_a_programs_own_message_moves_on_beside_a_barrier(run):
    """The sender must take part where the kernel does not copy between processes."""
    assert run(2, OWN_MESSAGE, MPIR_CVAR_CH4_CMA_ENABLE="0", OMPI_MCA_smsc="^cma") == (0, "")


MISMATCH = f"""
world = mpitrain.init("mpi", stall_warn=1)
if world.rank == 1:
    {AWAIT_REPORT}
world.barrier()
try:
    world.allreduce(np.ones(3 + world.rank))
except mpitrain.CollectiveMismatch:
    world.close()
"""


def test_reports_need_no_matched_probes(run, tmp_path):
    (tmp_path / "none.c").write_text("void abort(void); void MPI_Mprobe() { abort(); } void MPI_Improbe() { abort(); }")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", "none.so", "none.c"], cwd=tmp_path, check=True)
    code, told = run(2, MISMATCH, MPI4PY_RC_RECV_MPROBE="0", LD_PRELOAD=str(tmp_path / "none.so"))
    assert code == 0 and "; rank 1 has not arrived\n" in told, told
