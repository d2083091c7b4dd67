"""The watch reads the stack of a thread that runs. A finaliser that lets that thread return must not crash Python."""

import gc
import subprocess
import sys

import pytest
from deadlines import LIMIT

from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.engines.watch.stacks import variables_of

WATCHED = """
import gc, queue, threading
from mpitrain.engines.watch.stacks import stack_of, variables_of

class Tensor:
    def __del__(self):
        given.put(None)
        thread.join()

def call(depth):  # so deep that Python unmaps its stack when it returns
    if depth:
        return call(depth - 1)
    while (value := given.get()) is not None:
        later = given.task_done()

given = queue.Queue()
(thread := threading.Thread(target=call, args=(900,), daemon=True)).start()
"""

COLLECTED = """
given.put(0); given.join(); gc.collect()
tensor = Tensor(); tensor.cycle = tensor; del tensor
gc.set_threshold(100)
assert len(stack_of(thread.ident)) > 900 and gc.get_threshold()[0] == 100
"""

FIRST_READ = """
given.put(0); given.join(); frame = stack_of(thread.ident)[20]; gc.collect()
tensor = Tensor(); tensor.cycle = tensor; del tensor
gc.set_threshold(1)
assert variables_of(frame)["depth"] > 0
"""

REPLACED = """
given.put(Tensor()); given.join()
frame = next(frame for frame in stack_of(thread.ident) if frame.f_code is call.__code__)
assert isinstance(variables_of(frame)["value"], Tensor)
given.put(0); given.join()
assert variables_of(frame)["value"] == 0
"""


@pytest.mark.parametrize("watch", [COLLECTED, FIRST_READ, REPLACED], ids=["collected", "first read", "replaced"])
def test_finalisers_do_not_crash_the_watch(watch):
    done = subprocess.run([sys.executable, "-c", WATCHED + watch], capture_output=True, text=True, timeout=LIMIT)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_class_that_is_being_defined_gets_no_attribute():
    class Watched:
        variables_of(sys._getframe())

    assert all(name.startswith("__") for name in vars(Watched))


def test_a_program_may_switch_the_collector_off_while_the_watch_reads(request):
    request.addfinalizer(gc.enable)
    with collector_paused():
        gc.disable()
    assert not gc.isenabled()
