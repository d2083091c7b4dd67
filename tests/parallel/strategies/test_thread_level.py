"""Under MPI_THREAD_FUNNELED only the main thread may call MPI, though a server also works in a second one."""

import pytest
from deadlines import LIMIT

pytestmark = [pytest.mark.jobs, pytest.mark.gate]

PROGRAM = """
import threading, time
import mpitrain
from mpitrain import data, models, nn
from mpitrain.parallel.parameter_shard import ADDED

class Watched:
    def __init__(self, window):
        self.window = window

    def __getattr__(self, name):
        assert threading.current_thread() is threading.main_thread(), f"{name} from a second thread"
        return getattr(self.window, name)

world, model = mpitrain.init(), nn.Sequential(nn.Flatten(), nn.Linear(784, 10))
trainer = mpitrain.Trainer(world, model, models.CLASSES, data.load("fashion"), strategy="server", lr=0.01, batch=8)
shard = trainer.strategy.shard
shard.window._window._win = Watched(shard.window._win)
if world.rank == 1:
    trainer.step()
while world.rank == 0 and not shard.counters.window.local[ADDED]:  # only the second thread can serve that step
    time.sleep(0.01)
assert shard._fault is None, shard._fault
world.barrier()
"""


def test_a_server_thread_calls_no_mpi(launch):
    job = launch(2, "-c", PROGRAM, MPI4PY_RC_THREAD_LEVEL="funneled", MPITRAIN_CHECK="0")
    _, errors = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, errors
