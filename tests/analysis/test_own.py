"""An algorithm from outside the catalogue is proved before its first run, and says in words what is wrong with it."""

import sys
from dataclasses import replace
from functools import wraps

import pytest
from wrong_programs import DOUBLING, RING, WRONG, source

from mpitrain.analysis import card
from mpitrain.analysis.draw import draw
from mpitrain.analysis.prove import applicable, prove, proved
from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import collective, per_rank, whole
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.collectives.load import algorithms_in
from mpitrain.collectives.steps import LEFT, Reduce, Send, Step
from mpitrain.errors import ScheduleError


@pytest.fixture
def load(tmp_path, monkeypatch):
    """The allreduce in a file of this text."""
    monkeypatch.chdir(tmp_path)
    algorithms_in.cache_clear()

    def algorithm(text):
        (tmp_path / "my_ring.py").write_text(text)
        return find("allreduce", "my_ring.py")

    return algorithm


@pytest.mark.thorough
@pytest.mark.parametrize("slip", WRONG)
@pytest.mark.usefixtures("untraced")
def test_a_wrong_program_is_told_what_to_change(load, slip):
    program = WRONG[slip]
    with pytest.raises(ScheduleError) as error:
        proved(load(program.source), program.ranks)
    assert str(error.value) == program.told


def test_a_wrong_program_is_drawn_as_far_as_it_gets(load):
    late = RING.replace("Copy(left", "Copy(right")
    lines = draw(load(source(late)).schedule(3)).splitlines()
    assert [line.split() for line in lines[6:-2]] == [
        ["round", "rank", "0", "rank", "1", "rank", "2"],
        ["1", "2→1", "1+←2", "0→2", "2+←0", "1→0", "0+←1"],
        ["2", "1→1", "0+←2", "2→2", "1+←0", "0→0", "2+←1"],
        ["3", "✗", "0→1", "2←1", "✗", "1→2", "0←2", "✗", "2→0", "1←0"],
    ]
    assert lines[-1].startswith("my_ring.py:11, 3 ranks, round 3: rank 0 waits for a message from rank 1, but ")


def test_what_is_missing_at_the_end_is_marked_there(load):
    lines = draw(load(WRONG["the sum never comes home"].source).schedule(3)).splitlines()
    assert lines[-3].split() == ["end", "✗", ".", "."]


@pytest.mark.gate
@pytest.mark.thorough
def test_large_worlds_stand_on_proofs_of_small_ones(load):
    """What halves or doubles runs on 8,192 ranks, though it does not work on 3. On 128 it has few messages to prove."""
    good = load(source(RING))
    assert proved(good, 64) == "proved at 64 ranks"
    assert proved(good, 1000) == "proved at sizes 2-16, 64"
    algorithms_in.cache_clear()
    doubling = load(source(DOUBLING, "whole"))
    assert proved(doubling, 128) == "proved at 128 ranks"
    assert proved(doubling, 8192) == "proved at sizes 2, 4, 8, 16, 64"
    with pytest.raises(ScheduleError) as error:
        proved(doubling, 5000)
    assert str(error.value) == (
        "my_ring.py:10, 3 ranks, round 2: rank 1 sends to rank 3, but ranks are 0 to 2; sizes 1, 2, 4, 8, 16 work "
        "(5000 ranks take too long to prove, so sizes 2-16, 64 are proved instead)"
    )


def test_an_algorithm_may_refuse_sizes(load):
    """By raising `ScheduleError` itself; a fault that only some sizes show is none of its refusals."""
    refusing = "    if size & (size - 1):\n        raise ScheduleError('only for powers of two')\n"
    text = source(DOUBLING, "whole").replace("    distance = 1\n", f"{refusing}    distance = 1\n")
    algorithm = load(f"from mpitrain.errors import ScheduleError\n{text}")
    assert applicable(algorithm, range(1, 17)) == [1, 2, 4, 8, 16]
    with pytest.raises(ScheduleError, match=r"^\S+\(size=6\): only for powers of two; sizes 1, 2, 4, 8, 16 work$"):
        proved(algorithm, 6)
    algorithms_in.cache_clear()
    assert applicable(load(source(DOUBLING, "whole")), range(1, 5)) == [1, 2, 3, 4]


def test_a_proof_is_made_once_and_none_for_the_catalogue():
    runs = []

    @collective("allreduce", chunks=whole)
    def counted(rank, size):
        runs.append(rank)
        yield from ring.allreduce(rank, 1)

    proved(counted, 1)
    made = len(runs)
    assert made > 0
    proved(counted, 1)
    assert len(runs) == made
    assert proved(ring.allreduce, 10**6) == ""


def test_who_claims_rank_order_keeps_it():
    lying = collective("allreduce", chunks=ring.allreduce.chunks, ordered=True)(lambda *place: ring.allreduce(*place))
    with pytest.raises(ScheduleError, match="4 ranks: ordered=True, but the data are not combined in rank order"):
        proved(lying, 4)


def test_a_debugger_is_not_sent_away():
    """Lines are counted by the means that debuggers use."""
    seen = []

    @collective("allreduce", chunks=whole)
    def watched(rank, size):
        seen.append(sys.gettrace())
        yield Step()

    def debugger(frame, event, argument):
        return None

    before = sys.gettrace()
    sys.settrace(debugger)
    try:
        watched.schedule(1).program(0)
        assert sys.gettrace() is debugger
    finally:
        sys.settrace(before)
    assert seen == [debugger]


def measured(algorithm, sizes):
    return card.measured([prove(schedule) for size in sizes for schedule in algorithm.schedules(size)])


@pytest.mark.thorough
@pytest.mark.parametrize("known", [CATALOGUE["allreduce"]["ring"], CATALOGUE["bcast"]["binomial_tree"], ring.allgather])
def test_a_measured_card_is_the_one_that_the_author_wrote(known):
    """For algorithms whose cards their authors found in papers."""
    found, written = measured(known, range(1, 17)), card.read(known)
    assert {name: found[name] for name in found if name != "paper"} == {
        name: written[name] for name in found if name != "paper"
    }


def test_a_measured_card_knows_pipelines():
    """The first of 7 segments takes p - 1 steps; where ranks both send and receive, each other follows two later."""

    @collective("scan", chunks=lambda size: 7)
    def pipeline(rank, size):
        for segment in range(7):
            if rank > 0:
                yield Step(recv=[Reduce(rank - 1, segment, side=LEFT)])
            if rank < size - 1:
                yield Step(send=[Send(rank + 1, segment)])

    assert measured(pipeline, range(1, 12))["steps"] == "at most p + 11 if p > 1 else 0"


def test_a_measured_card_has_the_counts_where_no_formula_fits():
    @collective("barrier", chunks=whole)
    def odd(rank, size):
        for _ in range(size // 3 + size // 5):
            yield from CATALOGUE["barrier"]["dissemination"](rank, size)
        yield from CATALOGUE["barrier"]["dissemination"](rank, size)

    lines = measured(odd, range(1, 9))
    assert lines["steps"] == "counted: 0 at p = 1; 1 at p = 2; 4 at p = 3, 4; 9 at p = 5; 12 at p = 6-8"
    odd.steps.__doc__ = "\n".join(f"    {name}  {claim}" for name, claim in lines.items())
    for size in (1, 2, 17):
        card.check(odd.schedule(size), prove(odd.schedule(size)))


def test_what_was_made_of_an_algorithm_of_the_catalogue_is_proved_too():
    """Whatever it says of where it comes from."""

    @wraps(ring.allreduce.steps)
    def short(rank, size):
        yield from list(ring.allreduce.steps(rank, size))[:-1]

    with pytest.raises(ScheduleError, match="lacks the data of rank"):
        proved(collective("allreduce", chunks=per_rank)(short), 3)
    with pytest.raises(ScheduleError, match="ordered=True, but"):
        proved(replace(ring.allreduce, keeps_order=True), 3)
    assert proved(ring.allreduce, 3) == proved(find("bcast", "chain(segments=3)"), 3) == ""
