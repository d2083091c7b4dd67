"""Ranks that have stopped in a call find out why, by direct calls and on a clock of the test."""

import pickle
from collections import Counter
from types import SimpleNamespace

import pytest

from mpitrain.engines.watch.signature import Signature, mismatch_of
from mpitrain.engines.wire import inquiry
from mpitrain.engines.wire.inquiry import Inquiry, PastCall, StopReport

CALL = 5


class Rank:
    """A rank that waits in call 5, with its transport."""

    def __init__(self, job, rank, size, count):
        self.job, self.rank, self.size, self.inbox, self.sent, self.longest = job, rank, size, {}, Counter(), 0
        self.call = PastCall(CALL, count, Signature.of("allreduce", {"count": count}).encoded(), b"a.py:1")
        self.inquiry = Inquiry(self, 1, {CALL: self.call}.get, self.mismatch)
        self.stopped, self.error, self.recovered = False, None, False

    def mismatch(self, calls):
        return mismatch_of(self.rank, range(self.size), calls) if self.rank < 8 else ValueError()

    def notify(self, peer, topic, kind, notice):
        self.sent[peer] += 1
        self.longest = max(self.longest, len(pickle.dumps(notice)))
        self.job.under_way.append((peer, (self.rank, kind), notice))

    def has_unread(self, peer):
        return any(sender == self.rank for sender, _ in self.job.ranks[peer].inbox)

    def notices(self, topic):
        found, self.inbox = self.inbox, {}
        return found

    def stop(self, gave_up=False):
        self.stopped = True
        self.inquiry.stop(StopReport(CALL, 0, gave_up, ()), [self.call])

    def move_on(self, next_call):
        if not self.stopped:
            if self.inquiry.must_stop(CALL):
                self.stop()
        elif self.error is None:
            self.error = self.inquiry.verdict()
        elif next_call and not self.recovered:
            self.recovered = bool(self.inquiry.all_reports())


class Job:
    def __init__(self, size, odd=None):
        self.ranks = [Rank(self, rank, size, 3 + (rank == odd)) for rank in range(size)]
        self.under_way, self.now = [], 0.0

    def run(self, present, next_call=False):
        """Return once the ranks that are present have their errors, or can make the next call."""
        ranks = [self.ranks[rank] for rank in present]
        for _ in range(400):
            for rank in ranks:
                rank.move_on(next_call)
            for peer, route, notice in self.under_way:
                self.ranks[peer].inbox[route] = notice
            self.under_way, self.now = [], self.now + 0.0625
            if all(rank.recovered if next_call else rank.error for rank in ranks):
                return True
        return False


@pytest.fixture
def new_job(monkeypatch):
    def make(*arguments):
        job = Job(*arguments)
        monkeypatch.setattr(inquiry, "time", SimpleNamespace(monotonic=lambda: job.now))
        return job

    return make


@pytest.mark.parametrize("size", [16, 128, pytest.param(1024, marks=pytest.mark.thorough)])
def test_a_mismatch_costs_a_rank_two_notes_and_six_small_messages(new_job, size):
    job = new_job(size, size - 2)
    assert job.run(range(size)) and job.run(range(size), next_call=True)
    assert str(job.ranks[0].error).splitlines()[1:] == [
        f"  ranks 0-{size - 3}, {size - 1}: allreduce(count=3) at a.py:1",
        f"  rank {size - 2}: allreduce(count=4) at a.py:1",
    ]
    assert max(rank.sent.total() for rank in job.ranks) <= 8
    assert sum(rank.sent.total() for rank in job.ranks) <= 6 * size
    assert max(rank.longest for rank in job.ranks) < 1500


@pytest.mark.parametrize("size", [3, 5, 8])
def test_whoever_comes_late_gets_the_error_without_help_and_all_can_go_on(new_job, size):
    for late in range(size):
        job = new_job(size, (late + 1) % size)
        assert job.run(set(range(size)) - {late})
        assert f"  rank {late}: no answer" in str(job.ranks[late == 0].error)
        assert job.run([late])
        assert "no answer" not in str(job.ranks[late].error)
        assert job.run(range(size), next_call=True)


@pytest.mark.parametrize("size", [2, 5, 16, 128])
def test_an_error_of_one_rank_reaches_all_that_wait_though_others_have_left(new_job, size):
    job = new_job(size)
    job.ranks[0].stop(gave_up=True)
    waiting = set(range(1, size)) - ({1, size // 2 + 1} if size > 2 else set())  # not its children in the tree
    assert job.run(waiting)
    assert {str(job.ranks[rank].error) for rank in waiting} == {
        "an error on rank 0 ended this call: there is no result"
    }
    assert max(len(rank.sent) for rank in job.ranks) <= 2 * size.bit_length() + 1
    assert job.run(range(size), next_call=True)


def test_a_rank_that_never_waits_gets_one_note(new_job):
    job = new_job(2)
    first = job.ranks[0]
    first.inquiry = Inquiry(first, 1, lambda call: first.call, first.mismatch)
    for call in range(1, 100):
        for _ in range(2):
            assert not first.inquiry.must_stop(call)
            job.now += 1
        job.ranks[1].inbox |= {route: notice for _, route, notice in job.under_way}
    assert first.sent == {1: 1}
