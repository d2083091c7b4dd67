"""The protocol of a joined run, on a simulated clock."""

import errno
import json
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from joined_histories import History, drawn_history

from mpitrain.training.loop.joined.member import Wish

FROZEN = 100
"""Simulated seconds."""


def check(history):
    """Each round has one result, each step counts at most once, and the run ends."""
    assert [number for number, _, _ in history.results] == list(range(len(history.results)))
    counted = np.zeros(len(history.results[0][1]), int)
    for (_, before, earlier), (_, after, ledger) in pairwise(history.results):
        counted += after != before
        assert (after != before).sum() == ledger.samples - earlier.samples
    assert counted.max() == 1
    assert len(set(history.tickets)) == len(history.tickets)
    assert history.jobs[-1].has_ended
    assert ledger.samples >= ledger.total
    assert all("No space left" in str(job.error) for job in history.jobs if job.error)
    assert json.loads((history.path / "best.safetensors").read_text()) == ledger.best
    lines = [json.loads(line) for line in (history.path / "metrics.jsonl").read_text().splitlines()]
    assert sum(line["samples"] for line in lines if line["kind"] == "step") == ledger.samples
    return counted


@pytest.mark.parametrize(
    "seeds", [range(5), *(pytest.param(range(at, at + 39), marks=pytest.mark.thorough) for at in range(5, 200, 39))]
)
def test_no_history_of_faults_has_two_results_of_a_round_or_counts_a_step_twice_or_hangs(tmp_path, seeds):
    for seed in seeds:
        check(drawn_history(tmp_path / str(seed), seed))


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["kill", "freeze"])
def test_a_closer_that_stops_at_any_call_changes_no_result(tmp_path, kind):
    """It wakes when the round that it was closing, and the next ones, have been deleted."""
    for at in range(1, 150):

        def fault(job, call, at=at):
            if job is history.jobs[0] and job.calls == at:  # noqa: B023
                history.kill() if kind == "kill" else history.freeze(FROZEN)  # noqa: B023

        history = History(tmp_path / str(at), 12, every=1, fault=fault)
        history.start(0, 0.2)
        history.start(2, 0.2)
        check(history.run())


def steps_in_rounds(history, job):
    return [int((after != before)[job.steps].sum()) for (_, before, _), (_, after, _) in pairwise(history.results)]


def test_a_slow_member_gives_fewer_steps_and_counts_by_them(tmp_path):
    history = History(tmp_path, 120, every=20)
    fast, slow = history.start(0, 0.1), history.start(0.01, 0.45)
    check(history.run())
    (_, before, _), (_, after, _) = history.results[1:3]
    given = [steps_in_rounds(history, job)[1] for job in (fast, slow)]
    assert given[0] == 20
    assert given[1] in (4, 5)
    for job, steps in zip((fast, slow), given, strict=True):
        assert (after - before)[job.steps].max() == pytest.approx(steps / sum(given))


def test_a_newcomer_is_in_the_next_round(tmp_path):
    history = History(tmp_path, 120, every=20)
    _, newcomer = history.start(0, 0.1), history.start(3, 0.1)
    check(history.run())
    assert [steps > 0 for steps in steps_in_rounds(history, newcomer)[:3]] == [False, True, True]


@pytest.mark.parametrize("members", [2, 3, *(pytest.param(count, marks=pytest.mark.thorough) for count in (5, 8))])
def test_a_dead_member_costs_one_silence_and_only_its_own_round(tmp_path, members):
    history = History(tmp_path, 100 * members, 20)
    history.fault = lambda job, call: history.kill() if job is history.jobs[0] and history.now > 3 else None
    for _ in range(members):
        history.start(0, 0.1)
    counted = check(history.run())
    seconds = np.diff([ledger.seconds for _, _, ledger in history.results])
    assert (seconds > 2.2).sum() == 1
    assert seconds.max() < 2 + 1 + 1 + 0.3  # a round, a second of silence, and a second between two looks
    for job in history.jobs[1:]:
        assert counted[job.steps[:-5]].all()  # the last few were taken while it waited for the end


@pytest.mark.parametrize("members", [4, pytest.param(32, marks=pytest.mark.thorough)])
def test_only_one_member_reads_the_changes_of_a_round(tmp_path, members):
    history = History(tmp_path, 20 * members, every=4)
    for number in range(members):
        history.start(number / 100, 0.3)
    check(history.run())
    changes = [path for job in history.jobs for path in set(job.read) if path.suffix == ".change"]
    assert len(changes) == len(set(changes)) >= 4 * members
    for job in history.jobs:
        weights = Counter(path for path in job.read if path.name.startswith("0-") and path.parent.name != "0")
        assert max(weights.values()) <= 2  # for its header, and for its numbers


def test_old_rounds_are_deleted(tmp_path):
    history = History(tmp_path, 40)
    history.start(0, 0.1)
    check(history.run())
    assert sorted(int(path.name) for path in (tmp_path / "checkpoints").iterdir()) == [9, 10, 11]


def test_a_small_fast_site_neither_cuts_a_large_one_short_nor_uses_up_its_epochs(tmp_path):
    history = History(tmp_path, 200, every=10)
    history.ledger = replace(history.ledger, sizes={"data": 200, "small": 4})
    large = history.start(0, 0.5)
    history.start(0.7, 0.01, data="small")
    history.run()
    assert sum(steps_in_rounds(history, large)) >= 190
    assert steps_in_rounds(history, large)[1:-3] == [10] * (len(history.results) - 5)


def test_a_member_that_reads_for_longer_than_a_round_takes_part(tmp_path):
    history = History(tmp_path, 100)
    history.start(0, 0.3)
    distant = history.start(1, 0.3)
    history.fault = lambda job, call: history.sleep(0.5) if job is distant and call == "read" else None
    check(history.run())
    assert all(steps_in_rounds(history, distant)[-6:-2])


def test_a_round_whose_deletion_fails_keeps_the_later_ones(tmp_path, monkeypatch):
    """Else a frozen closer of that round could give the next one a second result."""
    real = Path.lstat

    def lstat(path):
        if path == tmp_path / "checkpoints/1":
            raise OSError(errno.EIO, "Input/output error")
        return real(path)

    history = History(tmp_path, 8, every=1)
    history.fault = lambda job, call: monkeypatch.setattr(Path, "lstat", lstat) if history.results[2:] else None
    history.start(0, 0.1)
    check(history.run())
    assert (tmp_path / "checkpoints/2/manifest.json").exists()


@pytest.mark.parametrize("data", ["data", "other"])
def test_a_living_member_is_waited_for_however_long_some_of_its_steps_take(tmp_path, data):
    history = History(tmp_path, 100, every=10)
    history.ledger = replace(history.ledger, sizes={"data": 100, data: 100})
    slow = history.start(0, lambda step: 100 if step % 8 == 7 else 0.1, data=data)
    history.start(0.5, 0.1)
    history.run()
    assert all(steps_in_rounds(history, slow)[:-2])


def test_a_member_whose_steps_have_not_counted_says_so_and_the_others_say_who_comes_and_goes(tmp_path, caplog):
    caplog.set_level("INFO", "mpitrain")
    history = History(tmp_path, 200, every=10)

    def freeze_once(job, call):
        if job is history.jobs[1] and len(job.steps) == 13 and not job.thaws_at:
            history.freeze(5)

    history.fault = freeze_once
    history.start(0, 0.1)
    history.start(0, 0.1, last=50)
    history.run()
    said = [text.partition(": ")[2] for text in caplog.messages]
    assert said.count("3 steps of this job did not count: the round has ended without them") == 1
    of_second = [text.split()[1] for text in said if text.startswith("job1 ")]
    assert of_second == ["joins,", "is", "joins,", "leaves"]


def test_after_a_signal_a_member_does_not_wait_for_a_slow_site_and_its_change_counts(tmp_path):
    history = History(tmp_path, 40, every=10)
    history.ledger = replace(history.ledger, sizes={"data": 20, "slow": 20})
    history.start(0, 10, data="slow")
    hurried = history.start(1, 0.1, last=4)
    hurried.leaves_by = Wish.HURRY
    history.run()
    assert hurried.member.base.number == 0
    assert steps_in_rounds(history, hurried)[0] == 4


@pytest.mark.parametrize("every", [2, 500])
def test_a_small_site_alone_trains_only_its_share_and_the_large_one_ends_the_run(tmp_path, every, caplog):
    history = History(tmp_path, 200, every)
    history.ledger = replace(history.ledger, sizes={"data": 190, "small": 10})
    *_, small = (history.start(100 * start, 0.1, data="small") for start in range(3))
    large = history.start(500, 0.1)
    history.run()
    assert (small.has_ended, small.member.ledger.samples, large.has_ended) == (False, 10, True)
    assert "start it again once that site is back" in caplog.text


def test_the_best_weights_are_those_of_the_lowest_loss_of_all_evaluations(tmp_path):
    history = History(tmp_path, 80)
    history.eval_every = 8
    history.start(0, 0.1)
    history.start(0, 0.1)
    check(history.run())
    losses = {ledger.step: abs(x.sum() - 20) for _, x, ledger in history.results if ledger.evaluates}
    best = json.loads((tmp_path / "best.safetensors").read_text())
    assert (best["step"], best["value"]) == pytest.approx(min(losses.items(), key=lambda one: one[1]))
    assert min(losses) < best["step"] < max(losses)
