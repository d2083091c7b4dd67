"""Where the time goes, on a step worked out by hand."""

import json

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.loop.time_shares import TOGETHER, TimeShares, divide_time
from mpitrain.training.loop.timeline import Timeline, place
from mpitrain.training.trainer.base import StepDone


def step(begun, arrived, exchanged, ended, overlapped=0.0):
    return StepDone(1, 1, 0.5, 1, 2, 0.1, begun, ended, Exchanged(1.0, 1, overlapped, arrived, exchanged))


def test_a_rank_waits_from_its_arrival_to_the_last_ones():
    """Backward until 3, half a second of it in calls to move buckets; last rank at 5, exchanged at 6, update to 7."""
    shares = divide_time([step(0.0, 3.0, 6.0, 7.0, overlapped=0.5)], np.array([5.0]))
    assert shares[:, 0] == pytest.approx((3.5, 1.5, 2.0))


def test_the_last_rank_waits_for_nobody():
    assert divide_time([step(0.0, 5.0, 6.0, 7.0)], np.array([5.0]))[:, 0] == pytest.approx((6.0, 1.0, 0.0))


def test_an_exchange_that_ended_before_the_last_arrival_was_all_waiting():
    """A rank may be done before the last has arrived, if it needed nothing of it (a clock may be off a little, too)."""
    assert divide_time([step(0.0, 3.0, 4.0, 5.0)], np.array([9.0]))[:, 0] == pytest.approx((4.0, 0.0, 1.0))


def test_totals_add_up_over_epochs():
    shares = TimeShares(SoloWorld())
    assert shares.resolve().communication_share == 0.0
    shares.add(step(0.0, 3.0, 6.0, 7.0))
    assert shares.resolve().communicating == 3.0
    shares.add(step(10.0, 13.0, 14.0, 15.0))
    assert shares.resolve().communicating == 1.0
    assert (shares.total.computing, shares.total.communicating) == (8.0, 4.0)
    assert shares.total.communication_share == pytest.approx(4 / 12)
    assert shares.step_seconds == [7.0, 5.0]


def test_where_nobody_can_tell_them_apart_they_are_one_number():
    shares = TimeShares(SoloWorld(), TOGETHER)
    shares.add(step(0.0, 3.0, 6.0, 7.0))
    assert shares.resolve()[:3] == (4.0, 3.0, None)


# timeline.json.


def traced(path, monkeypatch, *, steps=50, epochs=4, each=1.0, most=10**9, ranks=3):
    """So many steps an epoch, each with an allreduce; gives the events in the file, and its size."""
    monkeypatch.setattr("mpitrain.training.loop.timeline.MOST_BYTES", most)

    def main(world):
        written = Timeline((world,), path if world.rank == 0 else None, epochs)
        shares = TimeShares(world, timeline=written)
        for number in range(steps * epochs):
            begun = world.now()
            world.compute(each * (1 + world.rank))
            arrived = world.now()
            world.allreduce(np.ones(10))
            ended = world.now()
            exchanged = Exchanged(1.0, 1, 0.0, arrived, ended)
            shares.add(StepDone(number + 1, 1, 0.5, 1, 2, 0.1, begun, ended, exchanged))
            if (number + 1) % steps == 0:
                shares.resolve()
        written.close()

    virtual.run(main, ranks)
    return json.loads(path.read_text())["traceEvents"], path.stat().st_size


def test_the_timeline_shows_what_each_rank_did(tmp_path, monkeypatch):
    events, _ = traced(tmp_path / "timeline.json", monkeypatch, steps=1, epochs=1)
    spans = {
        (e["pid"], e["name"]): (round(e["ts"] / 1e6, 3), round(e["dur"] / 1e6, 3)) for e in events if e["ph"] == "X"
    }
    assert [spans[rank, "compute"] for rank in range(3)] == [(0, 1), (0, 2), (0, 3)]
    assert [spans[rank, "wait"] for rank in range(3)] == [(1, 2), (2, 1), (3, 0)]
    means = {e["pid"]: e["args"] for e in events if e["ph"] == "C" and e["name"] == "ms a step"}
    assert [round(means[rank]["waiting"]) for rank in range(3)] == [2000, 1000, 0]
    assert {e["name"] for e in events if e["ph"] == "b"} == {"allreduce recursive_multiplying"}


@pytest.mark.thorough
def test_the_timeline_keeps_to_its_size_and_shows_whole_steps_of_all_ranks(tmp_path, monkeypatch):
    whole, size = traced(tmp_path / "all.json", monkeypatch)
    part, smaller = traced(tmp_path / "part.json", monkeypatch, most=60_000)
    assert smaller < 60_000 < size

    def steps(events):
        return [{e["name"] for e in events if e.get("cat") == "step" and e["pid"] == rank} for rank in range(3)]

    assert [len(found) for found in steps(whole)] == [200] * 3
    assert steps(part)[0] == steps(part)[1] == steps(part)[2] and 4 <= len(steps(part)[0]) < 100


@pytest.mark.parametrize(("seconds", "shown"), [(1.0, 100), (1e-6, 1)])
def test_quick_steps_are_not_all_written_down(tmp_path, seconds, shown):
    """Writing takes a moment: of steps of a microsecond only a few can be shown."""
    written = Timeline((SoloWorld(),), tmp_path / "timeline.json", 1)
    shares = TimeShares(SoloWorld(), timeline=written)
    for number in range(100):
        times = seconds * np.array([number, number, number + 0.5, number + 1])
        shares.add(step(*times)._replace(step=number + 1))
    shares.resolve()
    written.close()
    events = json.loads((tmp_path / "timeline.json").read_text())["traceEvents"]
    assert sum(e.get("cat") == "step" for e in events) == shown


@pytest.mark.parametrize("period", range(2, 17))
def test_steps_that_are_shown_have_no_period(period):
    """Every fourth step of `local(every=4)` exchanges, and must be seen as often as the others."""
    for shown in (0.5, 0.125):
        chosen = [step % period for step in range(4096) if place(step) < shown]
        assert np.bincount(chosen, minlength=period) / len(chosen) == pytest.approx(1 / period, rel=0.15)


def test_events_that_are_longer_than_expected_only_delay_the_next_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("mpitrain.training.loop.timeline.AN_EVENT", 20)
    assert traced(tmp_path / "timeline.json", monkeypatch, steps=20, most=20_000, ranks=2)[1] < 100_000
