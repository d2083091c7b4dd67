"""`mpitrain.init(comm)` gives a guest, also on virtual ranks. tests/mpi/test_guest.py has its calls on real ones."""

import numpy as np
import pytest
from deadlines import LIMIT

import mpitrain
from mpitrain.errors import UsageError


@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8])
def test_two_guests_work_side_by_side_on_virtual_ranks(ranks):
    def program(comm):
        with mpitrain.init(comm) as whole, mpitrain.init(comm.Split(comm.rank % 2)) as part:
            work = whole.start_allreduce(np.ones(1))
            sums = part.allreduce({"ranks": np.array([comm.rank])}, algorithm="ring")
            assert part.split(0).is_guest and not mpitrain.init().is_guest
            sums["all"] = work.wait()
        return sums["ranks"].item(), sums["all"].item(), comm.allreduce(1)  # to close a guest leaves `comm` open

    assert mpitrain.on_ranks(program, ranks) == [(sum(range(r % 2, ranks, 2)), ranks, ranks) for r in range(ranks)]


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (
            lambda comm: mpitrain.init(comm.Create(comm.group.Excl([0]))),
            "the communicator is COMM_NULL, or was freed: call this only on the ranks that belong to one",
        ),
        (lambda comm: mpitrain.init(3), "found int: expected a communicator of mpi4py, such as MPI.COMM_WORLD"),
        (
            lambda comm: mpitrain.init(comm, "solo"),
            "engine solo does not apply to a guest: omit it, or the communicator",
        ),
        (
            lambda comm: mpitrain.init(comm, stall_abort=5),
            "stall_abort does not apply to a guest: omit it, or the communicator",
        ),
    ],
)
def test_what_makes_no_guest_is_refused(call, text):
    def program(comm):
        with pytest.raises(UsageError) as raised:
            call(comm)
        return str(raised.value)

    assert mpitrain.on_ranks(program, 1) == [f"init(comm): {text}"]


HOST = """
import gc, os, signal, sys, threading
import mpi4py
mpi4py.rc(initialize=False, finalize=False)
import numpy as np
from mpi4py import MPI
from threadpoolctl import threadpool_info
import mpitrain
from mpitrain import data, models, nn

def state():
    handlers = [signal.getsignal(number) for number in signal.valid_signals()], signal.set_wakeup_fd(-1)
    hooks = sys.excepthook, threading.excepthook, sys.breakpointhook, sys.unraisablehook
    return handlers, hooks, dict(os.environ), os.sched_getaffinity(0), threadpool_info()

try:
    mpitrain.init(MPI.COMM_WORLD)
except mpitrain.UsageError as error:
    assert "MPI is not running" in str(error) and not MPI.Is_initialized()
MPI.Init_thread()
comm, before = MPI.COMM_WORLD, state()
world = mpitrain.init(comm.Split(comm.rank % 2))
world.gossip([np.ones(3)], 0)
assert threading.active_count() == 1
rows = [(np.float32([at, 1]), at % 2) for at in range(16)]
trainer = mpitrain.Trainer(world, nn.Linear(2, 2), models.CLASSES, data.from_dataset(rows), lr=0.01, global_batch=4)
mpitrain.fit(trainer, f"run{comm.rank % 2}", progress="none")
assert state() == before
comm.Barrier()
MPI.Finalize()  # with the world still open
del trainer, world
gc.collect()
print("done")
"""


@pytest.mark.jobs
def test_a_guest_leaves_the_process_and_the_end_of_mpi_to_the_program(launch):
    job = launch(3, "-c", HOST)
    out, errors = job.communicate(timeout=LIMIT)
    assert (job.returncode, out.count("done"), errors) == (0, 3, "")


BESIDE_MPI = """
import os, time
import numpy as np
import pytest
from mpi4py import MPI
import mpitrain
from mpitrain.collectives import ring
from mpitrain.engines import plain
from mpitrain.errors import CollectiveMismatch

comm = MPI.COMM_WORLD
with mpitrain.init(comm) as whole:
    for world in whole, whole.split(0):
        assert world.allreduce(np.array([comm.rank, 0]), MPI.MAX).tolist() == [1, 0]
        time.sleep(0.1 * comm.rank)
        work = world.start_allreduce(np.ones(1 << 18), MPI.SUM, algorithm="ring")
        if comm.rank == 0:
            comm.recv(source=1)
        assert work.wait()[0] == 2
        if comm.rank == 1:
            comm.send("go", 0)

pending = comm.Isend(np.full(2, 1000.0), 1 - comm.rank, 0)
assert plain.run(ring.allreduce.schedule(2), np.ones(4), comm).tolist() == [2] * 4
comm.Recv(np.empty(2), 1 - comm.rank, 0)
pending.Wait()

os.environ["MPITRAIN_CHECK"] = "1"
world = mpitrain.init(comm)
for wrong in [np.ones(3 - comm.rank), np.ones(2 + comm.rank)], {"az"[comm.rank]: np.ones(1)}, [np.ones(1)] * comm.rank:
    with pytest.raises(CollectiveMismatch, match="arrays"):
        world.allreduce(wrong)
with pytest.raises(TypeError if comm.rank else CollectiveMismatch):
    world.allreduce([None if comm.rank else np.ones(1)])
assert world.allreduce({"a": np.ones(1)})["a"] == 2
print("done")
"""


@pytest.mark.jobs
def test_a_guest_goes_on_beside_the_programs_messages_and_checked_mode_compares_containers(launch):
    job = launch(2, "-c", BESIDE_MPI)
    out, errors = job.communicate(timeout=LIMIT)
    assert (job.returncode, out.count("done"), errors) == (0, 2, "")
