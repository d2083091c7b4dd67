"""Surveys of up to 32,768 ranks, by direct calls: what they cost, and what their reports say."""

import math
import pickle
import random
from collections import Counter
from functools import partial

import pytest

from mpitrain.engines.watch.autopsy import Flight, Record
from mpitrain.engines.watch.hang_report import SILENT, Ended, State, trails_of
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.starting import Limits
from mpitrain.engines.watch.survey import Survey, by_rank, merged, stated_by
from mpitrain.engines.watch.verdicts import ABORT, LEAVE, WARN, Judge
from mpitrain.engines.watch.whereabouts import ANYBODY, Waiting

LIMITS, WORLD, TICK = Limits(30.0, 600.0), (0, 0), 0.125
BARRIER = Waiting("barrier", "a.py:9", None, True, WORLD, 8, Signature("barrier", {}))
WAITING = State(BARRIER, "", 30.0, False, 8, 0, False, False)
LATE = State(None, "a.py:5 in load", 0.0, False, 7, 0, False, False)
OVER = LATE._replace(place="", over=True)


class Job:
    """Ranks whose messages take one tick. `facts` returns those of a rank; the `frozen` ones do nothing."""

    def __init__(self, size, facts, frozen=()):
        self.size, self.facts, self.frozen, self.now = size, facts, set(frozen), 0.0
        self.surveys = [Survey(rank, size, partial(self.send, rank), 0.5, 3.0) for rank in range(size)]
        self.sent, self.longest, self.under_way = Counter(), 0, []
        self.results, self.verdicts = [], Counter()

    def send(self, rank, message, peer):
        self.sent[rank] += 1
        self.longest = max(self.longest, len(pickle.dumps(message)))
        self.under_way.append((rank, message, peer))

    def run(self, beginning, ticks=math.inf):
        for rank in beginning:
            self.surveys[rank].begin(self.now)
        active = set(range(self.size))
        while ticks and (active or any(peer not in self.frozen for *_, peer in self.under_way)):
            self.now, ticks = self.now + TICK, ticks - 1
            arrived, self.under_way = self.under_way, []
            for rank, message, peer in arrived:
                if peer in self.frozen:
                    self.under_way.append((rank, message, peer))
                else:
                    self.verdicts[peer] += self.surveys[peer].receive(message, rank, self.now) is not None
                    active.add(peer)
            active = {rank for rank in active - self.frozen if self.surveys[rank].is_busy(self.now)}
            for rank in active:
                if (facts := self.surveys[rank].advance(self.now, partial(self.own, rank))) is not None:
                    self.results.append(facts)
                    self.surveys[rank].announce("verdict")
                    self.verdicts[rank] += 1
        return self

    def own(self, rank):
        return stated_by(rank, self.facts(rank))

    def has_heard_all_once(self):
        living = [rank for rank in range(self.size) if rank not in self.frozen]
        (facts,) = self.results
        return list(by_rank(facts)) == living and +self.verdicts == Counter(living)


def judged(facts, size, limits=LIMITS):
    return Judge(size, SILENT).judge(facts, limits)


def facts_of(*ranks):
    return merged(*(stated_by(rank, facts) for rank, facts in enumerate(ranks)))


@pytest.mark.parametrize("size", [64, 1024, pytest.param(32_768, marks=pytest.mark.thorough)])
def test_a_stall_costs_a_rank_six_small_messages(size):
    job = Job(size, lambda rank: [LATE if rank == 7 else WAITING]).run(set(range(size)) - {7})
    assert job.has_heard_all_once()
    assert max(job.sent.values()) <= 6 and job.sent.total() <= 4 * size
    assert job.longest < 800
    assert judged(job.results[0], size)[1].text == (
        f"mpitrain: rank 0 of {size} has waited for more than 30 s in barrier; rank 7 has not arrived\n"
        f"  ranks 0-6, 8-{size - 1}: waiting in barrier, collective 8, called at a.py:9\n"
        f"  rank 7: now at a.py:5 in load, after 7 collectives"
    )


@pytest.mark.parametrize("size", [1, 2, 3, 5, pytest.param(8, marks=pytest.mark.thorough)])
def test_whichever_ranks_are_frozen_all_others_are_heard(size):
    for mask in range(2**size - 1):
        frozen = {rank for rank in range(size) if mask >> rank & 1}
        living = sorted(set(range(size)) - frozen)
        for beginning in (living, living[:1], living[-1:]):
            job = Job(size, lambda rank: [rank], frozen).run(beginning)
            assert job.has_heard_all_once(), (frozen, beginning)
            assert job.sent.total() <= 6 * size


FROZEN = {
    "the root": lambda size: [0],
    "the first node": lambda size: range(size // 8),
    "a node in the middle": lambda size: range(size // 2, size // 2 + size // 8),
    "every second": lambda size: range(0, size, 2),
    "a third by chance": lambda size: random.Random(1).sample(range(size - 1), size // 3),
    "all but one": lambda size: range(size - 1),
}


@pytest.mark.thorough(except_for=["True-the first node-16"])
@pytest.mark.parametrize("size", [16, 128, pytest.param(1024, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("frozen", FROZEN)
@pytest.mark.parametrize("all_wait", [True, False])
def test_frozen_ranks_are_bypassed_at_no_higher_cost(size, frozen, all_wait):
    job = Job(size, lambda rank: [WAITING], FROZEN[frozen](size))
    job.run(set(range(size)) - job.frozen if all_wait else [size - 1])
    assert job.has_heard_all_once()
    assert job.sent.total() <= 6 * size


@pytest.mark.parametrize("sleeper", range(8))
def test_a_rank_that_thaws_gets_the_verdict_and_causes_no_second(sleeper):
    job = Job(8, lambda rank: [rank], [sleeper]).run({0, 7} - {sleeper})
    job.frozen.clear()
    job.run([])
    assert len(job.results) == 1 and job.verdicts == Counter(range(8))


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_freezes_within_a_round_is_bypassed_in_the_next(victim):
    job = Job(8, lambda rank: [rank]).run(range(8), ticks=1)
    job.frozen.add(victim)
    assert not job.run([]).results
    assert job.run([7]).has_heard_all_once()


def test_the_lowest_rank_that_has_reached_a_limit_speaks():
    recent, reported = WAITING._replace(waited=1.0), WAITING._replace(reported=True)
    assert judged(facts_of([LATE], [recent], [WAITING], [WAITING]), 4)[1][:2] == (2, WARN)
    assert judged(facts_of([LATE], [WAITING], [reported]), 3)[1] is None
    assert judged(facts_of([LATE], [reported], [reported._replace(waited=600.0)]), 3)[1][:2] == (2, ABORT)
    assert judged(facts_of([LATE], [WAITING]), 2, Limits(30.0, 30.0))[1][:2] == (1, ABORT)


@pytest.mark.parametrize(
    ("waiting", "in_vain"),
    [
        (BARRIER, True),
        (BARRIER._replace(number=7), False),
        (BARRIER._replace(world=(0, 1)), False),
        (BARRIER._replace(peer=0), True),
        (BARRIER._replace(peer=1), False),
        (BARRIER._replace(peer=ANYBODY), False),
    ],
)
def test_a_wait_is_in_vain_if_a_second_round_confirms_it(waiting, in_vain):
    """Rank 1 of the job is rank 0 of the world, and has ended after 7 collectives."""
    facts = facts_of([LATE], [OVER, Ended(WORLD, 1, 7)], [WAITING._replace(waiting=waiting, waited=1.0)])
    judge = Judge(3, SILENT)
    assert judge.judge(facts, LIMITS)[1] is None and judge.in_doubt == in_vain
    speech = judge.judge(facts, LIMITS)[1]
    assert (speech and speech[:2]) == ((1, LEAVE) if in_vain else None)


def trails(world, odd_from):
    sites = {number: "a.py:5" if number >= odd_from else f"a.py:{number % 3}" for number in range(1, 1001)}
    records = [Record(world, n, Signature("barrier", {}, site=site), 0, 0, False, False) for n, site in sites.items()]
    return list(trails_of(Flight(0, 1, 0, "", tuple(records), frozenset(), ())))


@pytest.mark.parametrize("size", [8, 64, 512])
def test_the_first_different_line_is_found_in_split_worlds_without_more_bytes(size):
    usual, odd = [trails((first, 1), math.inf) for first in (0, size // 2)], trails((size // 2, 1), 64)
    job = Job(size, lambda rank: [LATE, *odd] if rank == size - 1 else [WAITING, *usual[2 * rank // size]]).run([1])
    assert job.longest < 10_000
    assert judged(job.results[0], size)[1].text.endswith(
        f"\n  collective 64 was the first that ranks called from different lines: ranks {size // 2}-{size - 2} at "
        f"a.py:1, rank {size - 1} at a.py:5"
    )
