"""Everyday slips in a program are named before they confuse a proof."""

from pathlib import Path

import pytest

import mpitrain
from mpitrain.analysis import card
from mpitrain.collectives import linear, ring
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.steps import Copy, Reduce, Send, Step
from mpitrain.errors import ScheduleError


def no_yield(rank, size):
    return None


def no_yield_inside(rank, size):
    yield from collective("allreduce", chunks=whole)(no_yield)(rank, size)


def a_step_returned(rank, size):
    return Step(send=[Send(1, 0)])


def a_send_for_a_step(rank, size):
    yield Send(1, 0)


def no_list(rank, size):
    yield Step(send=Send(1, 0))


def a_receive_among_sends(rank, size):
    yield Step(send=[Reduce(1, 0)])


def a_weight_for_a_side(rank, size):
    yield Step(recv=[Reduce(1, 0, 0.5)])


def half_a_rank(rank, size):
    yield Step(send=[Send(size / 2, 0)])


YIELD = "write `yield Step(...)`, or `yield from` to do the steps of another function"
RETURNS = "2 ranks: expected a function that yields steps, found one that returns"

SLIPS = {
    no_yield: f"{{file}}, {RETURNS} None: {YIELD}",
    no_yield_inside: f"{{file}}, {RETURNS} None: {YIELD}",
    a_step_returned: f"{{line}}, {RETURNS} a Step: {YIELD}",
    a_send_for_a_step: "{line}, 2 ranks: rank 0 yields a Send: expected a Step. "
    "Write `yield Step(send=[Send(...)], recv=[...])`",
    no_list: "{line}, 2 ranks: expected send=[Send(...)], a list of Send: are the brackets missing?",
    a_receive_among_sends: "{line}, 2 ranks: expected send=[Send(...)], a list of Send: found a Reduce",
    a_weight_for_a_side: "{line}, 2 ranks: rank 0's program raises ValueError: Reduce(1, ..., 0.5): expected LEFT or "
    "RIGHT; for a weight write weight=0.5",
    half_a_rank: "{line}, 2 ranks: Send(1.0, ...): expected a whole number for the peer. Divide by //.",
}


@pytest.mark.parametrize("slip", SLIPS)
def test_slips_are_named(slip):
    schedule = collective("allreduce", chunks=whole)(slip).schedule(2)
    with pytest.raises(ScheduleError) as failure:
        schedule.program(0)
    file = Path(__file__).relative_to(Path.cwd())
    line = f"{file}:{slip.__code__.co_firstlineno + 1}"
    assert str(failure.value) == SLIPS[slip].format(file=file, line=line)


def test_a_root_needs_no_name():
    assert list(linear.bcast(1, 3, 2)) == list(linear.bcast(1, 3, root=2))


def test_an_algorithm_is_no_schedule():
    for function in (mpitrain.prove, mpitrain.draw, lambda algorithm: mpitrain.price(algorithm, 1000)):
        with pytest.raises(TypeError, match=r"linear.bcast: expected a schedule, such as ring.allreduce.schedule\(4\)"):
            function(linear.bcast)


def test_a_chunk_is_no_fraction():
    with pytest.raises(ValueError, match=r"expected a whole number \(divide by //\), a range, or .*, found 1\.5"):
        Copy(1, 3 / 2)


@pytest.mark.parametrize("formula", ["p +", "q * 2", "p / 0"])
def test_a_broken_formula_is_named(formula):
    with pytest.raises(ScheduleError) as failure:
        card.evaluate(formula, ring.allreduce.schedule(4))
    assert str(failure.value).startswith(f"ring.allreduce(size=4): the summary's formula {formula!r}: ")


def test_a_script_s_algorithm_is_called_after_its_function():
    def mine(rank, size):
        yield from ()

    mine.__module__ = "__main__"
    assert str(collective("allreduce", chunks=whole)(mine)) == "mine.allreduce"
