"""Schedules from MSCCL's files against NumPy: blocks of several chunks, of any lengths, in all ways to call them."""

import numpy as np
import pytest
from cases import assert_same, case, contributions
from msccl_programs import COLLECTIVES, random_file

from mpitrain.collectives.formats.msccl_import import from_msccl


def check_table(world, collective, seed, place=np.copy):
    if world.size == 1:
        return
    table = from_msccl(random_file(collective, world.size, seed)[0].encode(), f"random{seed}.xml")
    for count in (0, 1, world.size + 1, 1003, 100_003):
        data = contributions(world.size, count)
        given, room, arguments, wanted = case(collective, data, world.rank, table.root, table.equal_blocks)
        arguments |= {"algorithm": table.algorithm} | ({} if room is None else {"received": place(np.zeros(room))})
        plan = world.plan(collective, None if given is None else place(given), **arguments)
        planned = plan.run()
        assert wanted is None or np.array_equal(planned, wanted)
        plan.free()
        called = getattr(world, collective)(None if given is None else place(given), **arguments)
        if wanted is not None:
            assert_same(called, wanted)


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_file_gives_what_numpy_does(world, collective):
    def in_shared_memory(array):
        shared = world.empty(array.size, array.dtype)
        shared[:] = array
        return shared

    for seed in range(4):
        rooted = collective in ("gather", "scatter")  # where not all ranks have an array to make
        check_table(world, collective, seed, in_shared_memory if seed % 2 and not rooted else np.copy)
