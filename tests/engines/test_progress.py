"""How works move while the program computes: what the environment may ask for, and what is taken by itself."""

import time

import numpy as np
import pytest
from refusals import refused

from mpitrain.engines.plan import EnginePlan, EngineWork
from mpitrain.engines.progress import Progress, Works, mode_of
from mpitrain.world import Operation


@pytest.mark.parametrize(
    ("asked", "several_nodes", "threads", "taken"),
    [
        (None, True, False, "layers"),
        ("", True, True, "thread"),
        ("auto", False, True, "layers"),
        ("thread", False, True, "thread"),
        ("layers", True, True, "layers"),
        ("none", True, True, "none"),
    ],
)
def test_a_thread_looks_after_works_that_cross_a_network(asked, several_nodes, threads, taken):
    environment = {} if asked is None else {"MPITRAIN_PROGRESS": asked}
    assert mode_of(environment, several_nodes, threads) == taken


@pytest.mark.parametrize(
    ("asked", "text"),
    [
        ("threads", "expected auto, layers, thread or none"),
        (
            "thread",
            "this MPI library lets one thread call it only (no MPI_THREAD_MULTIPLE): expected auto, layers or none",
        ),
    ],
)
def test_what_cannot_be(asked, text):
    assert refused(mode_of, {"MPITRAIN_PROGRESS": asked}, True, False) == f"MPITRAIN_PROGRESS={asked}: {text}"


@pytest.mark.parametrize("moment", ["poll", "polled"])
def test_a_call_that_fails_while_it_is_tested_does_not_count_as_done(moment):
    """The progress thread may end it then. PyTorch's backend takes a True for success, and does not wait."""
    works = Works()
    operation = Operation("allreduce", "ring", "mpi", "sum", np.dtype(np.float32), 2, 8, None)
    work = EngineWork(EnginePlan(Progress(time.perf_counter, works), operation, "", None))
    setattr(works, moment, lambda: work.guarded(lambda: 1 / 0))
    with pytest.raises(ZeroDivisionError):
        work.test()
