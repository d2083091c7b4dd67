"""What the engine of a full node costs one rank: open files, mappings, shared memory and steps of Python."""

import os
from pathlib import Path

import numpy as np
import pytest
from python_steps import steps_of_python

from mpitrain.collectives.catalogue import find
from mpitrain.engines.call import Call
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.progress import Progress, Works
from mpitrain.engines.shared import arena, engine
from mpitrain.engines.shared.tables import MEETING
from mpitrain.engines.watch.signature import Signature
from mpitrain.world import Operation

SIZES = (8, 32, 128)


@pytest.fixture
def node(monkeypatch):
    """Return what makes the `allgather` of rank 0 among so many. The others are files of this process with a token."""
    monkeypatch.setattr(arena, "_mapped", {})
    files, tokens = [], []

    def other():
        files.append(file := arena.file_in_memory())
        tokens.append(token := np.frombuffer(os.urandom(16), np.uint8).copy())
        os.ftruncate(file, 16 << 20)
        os.pwrite(file, token, 0)
        return arena.this_process()._replace(token=token.tobytes(), position=file << 40, address=token.ctypes.data)

    def allgather_of(size):
        others = [other() for _ in range(size - 1)]

        def allgather(value):
            if isinstance(value, arena.Process):
                return [value, *others]
            if type(value) is int:  # a channel's position
                return [value, *(each.position + 64 for each in others)]
            if type(value) is tuple:  # a plan's offer
                return [value, *(((each.position + 64,) * 2, b"") for each in others)]
            return [value] * size

        return allgather

    yield allgather_of
    for file in files:
        os.close(file)


def engine_of(allgather):
    return engine.SharedEngine(0, allgather, Progress(float, Works()), False, tuple, None)


def plan_of(shared, collective, array):
    """Make the channel of a plan, and return its run."""
    root = shared.size - 1
    call = Call(collective, 0, shared.size, array, root=root)
    operation = Operation(collective, "", "shared", None, "float32", call.count, call.nbytes)
    shape = shape_of(call, find(collective, "direct" if collective == "allreduce" else "linear"), False)
    routine = shared.collective(shape, operation, Signature(collective, {}))
    run = routine.new_run(call.array, call.received, b"")
    routine.own_channel(run, call)
    return run


def open_files():
    return len(os.listdir("/proc/self/fd"))


def mappings():
    return Path("/proc/self/maps").read_text().count("mpitrain (deleted)")


@pytest.fixture
def lowered(monkeypatch):
    """The tables that the engine has asked for. None is really made."""
    asked = []
    for name in ("in_place_table", "ordinary_table"):
        monkeypatch.setattr(engine, name, lambda *_, name=name: (asked.append(name), MEETING)[1])
    return asked


@pytest.mark.parametrize("size", SIZES)
def test_a_rank_maps_each_other_rank_once_and_keeps_no_file_of_it_open(node, lowered, size):
    allgather, array = node(size), arena.empty(1 << 16, np.float32)
    files, mapped, used = open_files(), mappings(), arena.figures().used
    shared = engine_of(allgather)
    plans = [plan_of(shared, "allreduce", array) for _ in range(3)]
    assert len(plans[0].peers) == 2 * size
    assert open_files() <= files
    assert mappings() - mapped <= size - 1 or arena.backing_folder()
    assert arena.figures().used - used <= (700 << 10) + size * (36 << 10)


@pytest.mark.parametrize("collective", ["allreduce", "gather"])
def test_the_steps_of_python_grow_no_faster_than_the_node(node, lowered, collective):
    def steps(size):
        allgather, array = node(size), arena.empty(1 << 16, np.float32)
        return steps_of_python(lambda: plan_of(engine_of(allgather), collective, array))

    steps(2)  # what a process does once
    small, middle, large = map(steps, SIZES)
    assert large - middle <= 4.4 * (middle - small)


def test_no_table_in_place_is_made_for_an_ordinary_array(node, lowered):
    shared = engine_of(node(3))
    plan_of(shared, "allreduce", np.zeros(1 << 16, np.float32))
    assert "in_place_table" not in lowered
    plan_of(shared, "allreduce", arena.empty(1 << 16, np.float32))
    assert "in_place_table" in lowered
