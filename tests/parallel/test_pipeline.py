"""Pipeline schedules: what their papers promise, at 2 to 16 stages and 1 to 64 microbatches."""

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.data import Features
from mpitrain.errors import Deadlock, UsageError
from mpitrain.interconnect import Network
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.pipeline_schedules import SCHEDULES, Backward, BackwardWeights, Forward, ScheduleEntry
from mpitrain.parallel.pipeline_timeline import Costs, bubble, drawn, timeline
from mpitrain.training.trainer import Trainer

BUBBLES = {
    "gpipe": lambda p, m, f, i, w: (p - 1) * (f + i + w),
    "1f1b": lambda p, m, f, i, w: (p - 1) * (f + i + w),
    "interleaved": lambda p, m, f, i, w: (p - 1) * (f + i + w) / 2,
    "zero_bubble": lambda p, m, f, i, w: (p - 1) * (f + i) - min(p - 1, m - 1) * w,
}
"""Huang et al. 2019; Narayanan et al. 2021, section 2.2; Qi et al. 2024, table 1, for 1 microbatch and more."""


def sizes(name):
    every = [(p, m) for p in (2, 3, 4, 8, 16) for m in (1, 2, 3, 4, 8, 16, 64)]
    return [(p, m) for p, m in every if name != "interleaved" or m % p == 0]


@pytest.mark.thorough
@pytest.mark.parametrize("costs", [Costs(1, 1, 1), Costs(1, 1.5, 0.5), Costs(2, 2, 1)])
@pytest.mark.parametrize("name", SCHEDULES)
def test_stages_wait_as_long_as_the_paper_says(name, costs):
    for stages, microbatches in sizes(name):
        found = timeline(SCHEDULES[name], stages, microbatches, [costs] * stages)
        assert bubble(found) == pytest.approx(BUBBLES[name](stages, microbatches, *costs)), (stages, microbatches)
        assert len({(t.stage, type(t.action), t.action) for t in found}) == len(found)


def in_flight(entry, stage, stages, microbatches):
    """Return the most microbatches whose activations a stage keeps at one time."""
    kept = most = 0
    for action in entry.schedule(stage, stages, microbatches):
        kept += isinstance(action, Forward) - isinstance(action, Backward | BackwardWeights)
        most = max(most, kept)
    return most / entry.parts


@pytest.mark.parametrize("name", ["1f1b", "gpipe", "zero_bubble"])
def test_stages_keep_as_many_microbatches_as_the_paper_says(name):
    for stages, microbatches in sizes(name):
        most = max(in_flight(SCHEDULES[name], stage, stages, microbatches) for stage in range(stages))
        assert most == (microbatches if name == "gpipe" else min(stages, microbatches))


def test_a_schedule_that_waits_for_ever_is_named():
    def backward_first(stage, stages, microbatches):
        yield from (Backward(0), Forward(0)) if stage == 1 else (Forward(0), Backward(0))

    with pytest.raises(Deadlock, match=r"^stage 0 waits for ever in its action 1, Backward\(microbatch=0, part=0\)$"):
        timeline(ScheduleEntry(backward_first), 2, 1)


def test_interleaved_wants_whole_rounds():
    with pytest.raises(UsageError, match=r"^pipeline interleaved: 3 microbatches, expected a multiple of 2 stages$"):
        timeline(SCHEDULES["interleaved"], 2, 3)


def test_a_pipeline_is_drawn():
    assert drawn("1f1b", 2, 3) == (
        "1f1b, 2 stages, 3 microbatches: 25% of the time idle\n  F: forward  B: backward\n\n"
        "stage 0  F0 F1 .. .. B0 B0 F2 B1 B1 .. B2 B2\n"
        "stage 1  .. F0 B0 B0 F1 B1 B1 F2 B2 B2 .. .."
    )


@pytest.mark.parametrize("name", ["gpipe", "1f1b", "zero_bubble"])
def test_a_step_on_virtual_ranks_takes_as_long_as_the_paper_says(name):
    """Four equal stages; messages cost next to nothing. The first stage needs no gradient of its input, so that the
    last backward is shorter, unless it ends with weights that were put off."""
    stages, microbatches, width = 4, 8, 64
    points = np.random.default_rng(0).standard_normal((80, width)).astype(np.float32)
    samples = Features("points", width, points, np.arange(80) % width, points, np.arange(80) % width)
    network = Network.flat(1e-15, 1e-18, 1e-18, speed=1e9)

    def main(world):
        model = Sequential(**{f"fc{n}": Linear(width, width) for n in range(stages)})
        options = {"mesh": Mesh(world, pipeline=stages), "pipeline": name, "microbatches": microbatches}
        trainer = Trainer(world, model, CLASSES, samples, lr=0.01, global_batch=80, **options)
        done = trainer.step()
        return done.ended - done.begun

    layer = 2 * 10 * width * width / 1e9
    update = 6 * (width * width + width) / 1e9
    bubble = BUBBLES[name](stages, microbatches, layer, layer, layer)
    expected = 3 * layer * microbatches + bubble + update - (name != "zero_bubble") * layer
    assert max(virtual.run(main, stages, network).results) == pytest.approx(expected, rel=1e-3)
