"""The search finds what trying every arrangement finds."""

import math

import numpy as np
import pytest

from mpitrain.interconnect import read
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import Size
from mpitrain.parallel.planning.job import Arrangement, Job
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Planner


@pytest.mark.thorough
@pytest.mark.parametrize("machine", [Machine(read("ethernet")), Machine.real(3, on_host=True)], ids=("virtual", "real"))
def test_no_arrangement_that_is_passed_over_is_faster_or_smaller(machine):
    network = gpt(Size(layers=4, width=96, heads=6, sequence=48))
    planner = Planner(
        Job(network=network, inputs=np.zeros((1, 48), int), global_batch=24, dtype=np.dtype("f4")), machine
    )
    every = [planner.forecast(arrangement) for arrangement in planner.arrangements(6)]
    sizes = sorted(one.memory.total for one in every)
    assert len(every) > 300
    assert planner.smallest(6)[1].total == sizes[0]
    for limit in (math.inf, sizes[len(sizes) // 2], sizes[20]):
        best = {}
        for arrangement, needed, timing in every:
            if needed.total <= limit:
                best[arrangement[:2]] = min(timing.seconds, best.get(arrangement[:2], math.inf))
        found = [one.timing.seconds for one in planner.fastest(6, limit, count=5)]
        assert found == pytest.approx(sorted(best.values())[:5], rel=1e-5)
    assert all(Arrangement.of(one.arrangement.options) == one.arrangement for one in every)
