"""Which rank went another way, from made-up records: all worlds, messages between collectives, full rings."""

import pytest

from mpitrain.engines.watch.autopsy import Flight, Record, divergence, report
from mpitrain.engines.watch.recorder import ENTRIES
from mpitrain.engines.watch.signature import Signature

WORLD, PART = (0, 0), (0, 1)


def call(number, at, world=WORLD, name="allreduce", site="a.py:5", message=False, ended=True):
    return Record(world, number, Signature(name, {}, site=site), at, at + 0.5 if ended else None, message, False)


def flights(*records, worlds=(WORLD, PART)):
    return {
        rank: Flight(rank, len(records), 1, "elsewhere", tuple(made), frozenset(worlds), ())
        for rank, made in enumerate(records)
    }


def test_a_rank_that_has_made_no_call_in_a_world_is_missed():
    common = [call(1, 1.0)]
    parting = divergence(flights([*common, call(1, 2.0, PART, ended=False)], common))
    assert (parting.number, parting.missing) == (1, (1,))


@pytest.mark.parametrize("messages", [3, ENTRIES - 1, 5 * ENTRIES])
def test_messages_after_its_last_collective_do_not_hide_a_rank(messages):
    late = [call(1, 1.0), *(call(1, 2.0 + n / 1e4, name="send", message=True) for n in range(messages))][-ENTRIES:]
    parting = divergence(flights([call(1, 1.0), call(2, 1.5, ended=False)], late))
    assert (parting.number, parting.missing) == (2, (1,))


def test_what_has_left_the_ring_is_not_missed():
    """Rank 1 made the call long ago, and a thousand others in another world since."""
    busy = [call(n, 10.0 + n, PART) for n in range(1, ENTRIES + 1)]
    assert divergence(flights([call(1, 1.0), *busy[1:]], busy)) is None


def test_the_report_names_rank_call_and_line():
    odd = [call(1, 1.0), call(2, 2.0, name="barrier", site="a.py:7", ended=False)]
    usual = [call(1, 1.0), call(2, 2.0, ended=False)]
    first, *rest = report(flights(usual, odd, usual))
    assert first.startswith("collective 2: rank 1 of 3 makes another call than the others")
    assert rest[0].startswith("  ranks 0, 2: in allreduce() at a.py:5 since ")
    assert rest[1].startswith("  rank 1: in barrier() at a.py:7 since ")
