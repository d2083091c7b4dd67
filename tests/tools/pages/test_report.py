"""What a report says of runs, on runs and traces worked out by hand."""

from pathlib import Path

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.engines.perfetto import Counter, TraceFile, as_text, events_of
from mpitrain.errors import UsageError
from mpitrain.interconnect import Network
from mpitrain.tools.pages.report import report_page
from mpitrain.tools.pages.run_data import Part, RunData, Times, slowest
from mpitrain.training.loop.time_shares import PARTS
from mpitrain.training.loop.timeline import A_STEP
from mpitrain.world import Activity


def collective(rank, begun, ended, what="allreduce ring", nbytes=400, ranks=()):
    return Activity("collective", rank, begun, ended, nbytes=nbytes, what=what, ranks=ranks)


def part(*activities, ranks=4):
    return Part(ranks, activities)


def test_a_call_takes_as_long_as_on_the_rank_that_came_last():
    found = part(*(collective(rank, rank, 5) for rank in range(4))).collectives
    assert [(call.what, call.nbytes, call.ranks) for call in found] == [("allreduce ring", 400, (0, 1, 2, 3))]
    assert found[0].seconds == 2


def test_traffic_is_what_the_algorithm_sends():
    """A ring sends 2 (p - 1) / p of the data to the right; all in one step."""
    steps = [Activity("step", rank, 0, 9, what="step 1") for rank in range(4)]
    sent = part(*steps, *(collective(rank, 1, 2) for rank in range(4))).traffic()
    assert sent.tolist() == [[600 * (to == (rank + 1) % 4) for to in range(4)] for rank in range(4)]
    pairs = [collective(rank, 1, 2, ranks=(rank % 2, rank % 2 + 2)) for rank in range(4)]
    assert part(*steps, *pairs).traffic().tolist() == [
        [400 * (abs(to - rank) == 2) for to in range(4)] for rank in range(4)
    ]


def test_a_slow_rank_is_named_and_when():
    computing = np.ones((4, 8))  # seconds a step, of which each window has one
    computing[2, 3:6] = 1.5
    computing[1, 7] = 3
    computing[0, 1] = 1.3  # too little to count
    seconds = np.array([computing.sum(axis=1), np.zeros(4), [9, 8, 7, 9]]).T
    found = Times(PARTS, seconds, 1e3 * computing, range(8), [1] * 8)
    assert list(slowest(found)) == [
        "Rank 1 was slow from 7 s to the end: this cost 2 s.", "Rank 2 was slow from 3 s to 6 s: this cost 1.5 s.",
    ]  # fmt: skip
    computing[3] = 2
    seconds[3, 0] = 16
    found = Times(PARTS, seconds, 1e3 * computing, range(8), [1] * 8)
    assert (
        next(slowest(found)) == "Rank 3 was the slowest: it computed 1.68 times as long as the others. They waited 8 s."
    )


def test_ranks_may_have_made_different_numbers_of_steps():
    def window(rank, at, steps):
        return Counter(A_STEP, rank, at, {"compute": 10.0 * (rank + 1), "wait": 1.0, "steps": steps})

    for ranks, seconds in (2, [[0.1, 0.01], [0.1, 0.005]]), (3, [[0.1, 0.01], [0.1, 0.005], [0, 0]]):
        found = Part(ranks, counters=[window(0, 0, 5), window(0, 1, 5), window(1, 0, 5)])
        assert found.times.seconds.tolist() == seconds
        assert "Ranks" in report_page([RunData("own pace", parts=[found])])


@pytest.fixture
def trace(tmp_path):
    """Two ranks compute 3 s and 1 s; rank 0 sends 5 bytes, at 2 s a message and 1 s a byte."""

    def main(world):
        world.compute(3 - 2 * world.rank)
        if world.rank == 0:
            world.send(np.ones(5, np.uint8), 1)
        else:
            world.recv(np.ones(5, np.uint8), 0)

    outcome = virtual.run(main, ranks=2, network=Network.flat(2, 1, 0.5), trace=True)
    virtual.write_trace(tmp_path / "trace.json", outcome.activities)
    return tmp_path / "trace.json"


def test_a_trace_has_a_report(trace):
    found = RunData.of_trace(trace)
    (whole,) = found.parts
    assert whole.traffic().tolist() == [[0, 5], [0, 0]]
    assert whole.times.seconds[:, 0].tolist() == [3, 1]
    page = report_page([found])
    assert "Timeline" in page and "Configuration" not in page


def test_what_is_told_cannot_break_the_page():
    page = report_page(
        [RunData("</script><b>", options={"name": "<i>"}, steps=[{"step": 1, "loss": 1.0, "seconds": 1.0}])]
    )
    assert "</script><b>" not in page and "<i>" not in page


def test_the_summary_of_one_run_has_no_empty_head():
    summary = report_page([RunData("run", options={"lr": 1})]).partition("Configuration")[0]
    assert "<td>ranks" in summary and "<th>" not in summary


def test_several_runs_show_where_they_differ():
    runs = [RunData(f"run{lr}", options={"lr": lr, "seed": 0}, epochs=[{"step": 1, "test_loss": lr}]) for lr in (1, 2)]
    page = report_page(runs)
    differing = page.partition("What differs")[2].partition("</table>")[0]
    assert "<td>lr<td>1<td>2" in differing and "seed" not in differing


def test_a_file_that_is_no_trace_is_one_line(tmp_path):
    for content in ("{]", "[1]", '{"traceEvents": [1]}'):
        (tmp_path / "wrong.json").write_text(content)
        with pytest.raises(UsageError, match=r"wrong\.json: no trace .*expected a file that --trace has written"):
            RunData.of_trace(tmp_path / "wrong.json")


@pytest.mark.parametrize(("told", "damaged"), [("to rank 1", "to rank 9"), ('"pid":1', '"pid":9')])
def test_a_trace_of_ranks_that_it_does_not_have_is_one_line(trace, told, damaged):
    names, _, events = trace.read_text().partition('"cat"')
    trace.write_text(f'{names}"cat"{events.replace(told, damaged)}')
    with pytest.raises(UsageError, match=r"trace\.json: no trace .*rank 9"):
        RunData.of_trace(trace)


def test_a_file_that_was_cut_short_is_read_up_to_there(tmp_path):
    path = tmp_path / "timeline.json"
    file = TraceFile(path, 2)
    for begun in (0, 2):
        file.add(as_text(events_of([Activity("compute", 1, begun, begun + 1)])))
    file.close()
    content = path.read_bytes()
    path.write_bytes(content[:-20])
    assert [[one.begun for one in found.activities] for found in RunData.of_trace(path).parts] == [[0]]
    for ranks, begun in ((2, 5), (1, 7)):  # a run that is resumed continues there, perhaps on other ranks
        again = TraceFile(path, ranks)
        assert again.seconds == (0 if ranks == 2 else 5)
        again.add(as_text(events_of([Activity("compute", 0, begun, begun + 1)])))
        again.close()
    parts = RunData.of_trace(path).parts
    assert [(found.ranks, [one.begun for one in found.activities]) for found in parts] == [(2, [0, 5]), (1, [7])]


def test_nobody_claims_to_know_what_the_library_sends():
    assert part(*(collective(rank, 1, 2, "allreduce library") for rank in range(4))).traffic() is None
    windows = 1e6  # bytes in a step, far more than went through collectives
    assert part(*(collective(rank, 1, 2) for rank in range(4))).traffic(windows) is None


@pytest.mark.parametrize("content", ["{]", "[]", '{"ranks": 2, "mesh": null}', '{"stalls": [1]}'])
def test_what_is_damaged_leaves_the_rest(tmp_path, content):
    (tmp_path / "metrics.jsonl").write_text('{"kind": "step", "step": 1, "loss": 2.0, "seconds": 0.5}\n{"kind": "st')
    for name in ("summary.json", "timeline.json"):
        (tmp_path / name).write_text(content)
    found = RunData.of_run(tmp_path, {}, "finished")
    assert [Path(text.partition(":")[0]).name for text in found.damaged] == ["summary.json", "timeline.json"]
    assert [line["step"] for line in found.steps] == [1] and "Not shown: " in report_page([found])


@pytest.mark.parametrize(
    "line", ['{"kind": "step", "step": 1}', f'{{"kind": "epoch", "step": {"9" * 400}}}', '{"step": 1}']
)
def test_damaged_metrics_leave_the_rest(tmp_path, line):
    (tmp_path / "metrics.jsonl").write_text(line)
    found = RunData.of_run(tmp_path, {}, "finished")
    assert len(found.damaged) == 1 and "metrics.jsonl: damaged" in report_page([found])


def test_a_custom_algorithm_that_is_called_tree_is_not_taken_for_ours():
    steps = [Activity("step", rank, 0, 9, what="step 1") for rank in range(4)]
    assert part(*steps, *(collective(rank, 1, 2, "allreduce tree") for rank in range(4))).traffic() is None
