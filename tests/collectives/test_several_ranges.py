"""One message of several ranges of chunks: it has the effect of several messages, and costs as one."""

import json
import pickle
from fractions import Fraction

import numpy as np
import pytest
from written import written

from mpitrain import virtual
from mpitrain.analysis.draw import draw
from mpitrain.analysis.price import price
from mpitrain.analysis.prove import prove
from mpitrain.collectives.algorithm import collective
from mpitrain.collectives.steps import LEFT, OUTPUT, SCRATCH, Copy, Reduce, Send, Step, backwards
from mpitrain.engines.binding import Piece, bind, pack
from mpitrain.engines.reductions import OPS
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network
from mpitrain.tools.measure.costs.parts import message_parts
from mpitrain.tools.pages.film import film
from mpitrain.tools.teach.submission import decoded, encoded

RANGES = [range(2, 4), 0, 1]
ALPHA, BETA = Fraction(1009, 7), Fraction(3, 1013)
NETWORK = Network.flat(ALPHA, BETA, Fraction(0))


def four(size):
    return 4


@collective("bcast", chunks=four)
def shuffled(rank, size, root=0):
    yield Step(send=[Send(1, RANGES)]) if rank == 0 else Step(recv=[Copy(0, RANGES)])


def test_a_step_has_an_entry_for_each_range():
    step = Step(send=[Send(1, [range(5, 7), SCRATCH[0]]), Send(1, 3)], recv=[Reduce(2, [4, 0], LEFT)])
    assert [tuple(send) for send in step.send] == [(1, OUTPUT[5:7], None), (1, SCRATCH[0], None), (1, OUTPUT[3], None)]
    assert [tuple(receive) for receive in step.recv] == [(2, OUTPUT[4], LEFT, None), (2, OUTPUT[0], LEFT, None)]
    assert [entry.joined for entry in (*step.send, *step.recv)] == [False, True, False, False, True]
    assert all(isinstance(receive, Reduce) for receive in step.recv)
    assert (step.outgoing, step.incoming) == ([[*step.send[:2]], [step.send[2]]], [[*step.recv]])
    assert Send(1, [3]) == Send(1, 3)


def test_a_joined_message_differs_from_separate_ones_and_stays_joined():
    step, separate = Step(send=[Send(1, [2, 0])]), Step(send=[Send(1, 2), Send(1, 0)])
    assert step != separate and separate != step and len({step, separate}) == 2
    assert Step(*step) == pickle.loads(pickle.dumps(step)) == decoded(json.loads(json.dumps(encoded(step)))) == step
    assert Step([send._replace(peer=7) for send in step.send]) == Step(send=[Send(7, [2, 0])])
    assert separate._replace(send=[Send(1, [2, 0])]) == step
    assert list(backwards([step], Reduce)) == [Step(recv=[Reduce(1, [2, 0])])]


@pytest.mark.parametrize(
    ("chunks", "text"),
    [
        ([], "expected a list of one range or more, found []"),
        ([0, range(2, 2)], "expected a range of step 1 that is not empty, found range(2, 2)"),
        ([[0, 1]], "expected a whole number (divide by //), a range, or INPUT, OUTPUT, SCRATCH[...], found [0, 1]"),
    ],
)
def test_each_item_of_the_list_is_one_range(chunks, text):
    with pytest.raises(ValueError) as error:
        Copy(1, chunks)
    assert str(error.value) == f"chunks of one message: {text}"


@pytest.mark.parametrize(
    ("sends", "receives", "sent", "received"),
    [
        (
            [Send(1, [range(2), range(2, 4)])],
            [Copy(0, range(4))],
            "2 ranges of chunks (0-1, 2-3)",
            "1 range of chunks (0-3)",
        ),
        (
            [Send(1, range(4))],
            [Copy(0, [range(2), range(2, 4)])],
            "1 range of chunks (0-3)",
            "2 ranges of chunks (0-1, 2-3)",
        ),
        (
            [Send(1, [0, 1]), Send(1, 2)],
            [Copy(0, 0), Copy(0, [1, 2])],
            "2 ranges of chunks (0, 1)",
            "1 range of chunks (0)",
        ),
    ],
)
def test_both_ends_must_join_alike(sends, receives, sent, received):
    with pytest.raises(ScheduleError) as error:
        prove(written("bcast", [Step(send=sends)], [Step(recv=receives)], chunks=four))
    assert str(error.value).endswith(
        f"round 1: rank 0 sends {sent} in one message, but rank 1 receives {received}. Both must list the same ranges."
    )


def test_a_range_cannot_leave_its_message():
    rest = Step(send=[Send(1, [0, 1])]).send[1:]
    with pytest.raises(ScheduleError, match="chunks 1 are joined to no message of the same peer: keep its ranges"):
        prove(written("bcast", [Step(send=rest)], [], chunks=four))


def test_it_pays_the_latency_once():
    assert price(shuffled.schedule(2), 800, NETWORK) == ALPHA + 800 * BETA
    posted = message_parts(shuffled.schedule(2), 800, eager=500)[0][0].counts
    assert (posted.get("send"), posted["send_long"]) == (None, 1)


@pytest.mark.parametrize("count", [1, 2, 3, 101])
def test_virtual_ranks_send_one_message_even_if_some_ranges_are_empty(count):
    def main(world):
        return world.bcast(np.arange(1.0, count + 1) * (world.rank == 0), algorithm=shuffled).tolist()

    outcome = virtual.run(main, 2, NETWORK)
    assert outcome.results == [list(range(1, count + 1))] * 2
    assert outcome.seconds == ALPHA + 8 * count * BETA


def test_an_empty_first_range_does_not_join_two_messages():
    piece = Piece(np.arange(3.0), (0, 1, 1, 2, 3))
    steps = [Step(send=[Send(1, 0), Send(1, [1, 3, 2])])]
    [stage] = map(pack, bind(lambda: steps, piece, piece, (1, 0, 1, 1), OPS["sum"]))
    for action in stage.before:
        action()
    assert [array.tolist() for _, array in stage.send] == [[0], [2, 1]]


def test_it_is_drawn_as_one_message():
    assert draw(shuffled.schedule(2)).splitlines()[1:] == [
        "  2-3,0,1→1: send chunks 2-3, 0, 1 to rank 1 in one message",
        "  2-3,0,1←0: replace chunks 2-3, 0, 1 by what rank 0 sent",
        "",
        "round  rank 0     rank 1",
        "1      2-3,0,1→1  2-3,0,1←0",
    ]
    flown = film(shuffled, 2, NETWORK)[0]["messages"]
    assert [(row, rows, joined) for _, _, _, row, _, rows, *_, joined in flown] == [(2, 2, 0), (0, 1, 1), (1, 1, 1)]
    assert len({tuple(message[6:10]) for message in flown}) == 1, "all ranges leave and arrive together"
