"""With PyTorch or JAX each task is a thread. Runs are the same as on greenlets, and so are their endings."""

import decimal
import signal
import sys
import threading
import time
from functools import cached_property
from itertools import count
from types import ModuleType

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.base.process.global_generators import put_back
from mpitrain.errors import Deadlock, UsageError


@pytest.fixture
def threads(monkeypatch):
    """Make it look as if the program had imported JAX."""
    monkeypatch.setitem(sys.modules, "jax", ModuleType("jax"))


def test_a_run_is_the_same_as_on_greenlets(request):
    def order():
        arrived = []

        def program(world):
            work = world.start_allreduce(np.ones(1003))
            world.barrier()
            arrived.append((world.rank, world.now(), work.wait()[0]))

        return virtual.run(program, 7, "cluster", seed=3).events, arrived

    on_greenlets = order()
    request.getfixturevalue("threads")
    assert order() == on_greenlets


@pytest.mark.parametrize("has_threads", [False, True])
def test_contexts_stay_with_their_rank(request, has_threads):
    if has_threads:
        request.getfixturevalue("threads")
    local = threading.local()

    def program(world):
        local.rank = world.rank
        with decimal.localcontext(prec=5 + world.rank), np.errstate(over=["raise", "ignore"][world.rank]):
            world.barrier()
            return decimal.getcontext().prec, np.geterr()["over"], local.rank if has_threads else world.rank

    assert virtual.run(program, 2).results == [(5, "raise", 0), (6, "ignore", 1)]


def test_a_rank_may_wait_while_it_has_a_cached_property_or_the_global_generators(threads):
    class Sum:
        def __init__(self, world):
            self.world = world

        @cached_property
        def value(self):
            with put_back():
                return self.world.allreduce(np.ones(1))[0]

    assert virtual.run(lambda world: Sum(world).value, 3).results == [3, 3, 3]


def test_a_deadlock_names_the_line_and_unwinds_all_ranks(threads):
    unwound = []

    def program(world):
        try:
            world.recv(np.empty(1), 1 - world.rank)
        finally:
            unwound.append(world.rank)

    with pytest.raises(Deadlock, match=r"rank 0 waits for rank 1(.|\n)*called at .*test_threads.py"):
        virtual.run(program, 2)
    assert unwound == [0, 1]


def test_a_rank_sets_a_handler_whose_error_interrupts_it(threads):
    def leave(number, frame):
        raise SystemExit(7)

    def program(world):
        signal.signal(signal.SIGUSR2, leave)
        hub = threading.main_thread().ident
        for tick in count():
            time.sleep(0.01)
            if tick % 500 == 10:  # once the hub waits; a second signal would not wait for the rank
                signal.pthread_kill(hub, signal.SIGUSR2)

    before = signal.getsignal(signal.SIGUSR2)
    try:
        with pytest.raises(SystemExit) as end:
            virtual.run(program, 1)
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert end.value.code == 7 and "on virtual rank 0" in end.value.__notes__[0]


def test_a_lack_of_threads_is_refused(threads, monkeypatch):
    def fail(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    with pytest.raises(UsageError, match="expected fewer ranks, or real ones by mpitrain run"):
        virtual.run(lambda world: None, 2)
