"""A card that does not hold, or lacks a line, is refused."""

import ast
import builtins
import re

import pytest
from written import SWAP, written

from mpitrain.analysis import card
from mpitrain.analysis.prove import prove
from mpitrain.collectives import ring
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import ScheduleError

CARD = """
    steps      1
    bytes      n
    roundings  1
    paper      this one
"""


@pytest.mark.parametrize(
    ("line", "claim", "text"),
    [
        ("steps", "p", "the summary's steps are wrong: it says p = 2, found 1"),
        ("bytes", "n / p", "the summary's bytes are wrong: it says n / p = 1/2, found 1"),
        ("roundings", "guests", "the summary's roundings are wrong: it says guests = 0, found 1"),
    ],
)
def test_a_card_that_does_not_hold(line, claim, text):
    lines = [f"    {line:9}  {claim}" if row.split()[:1] == [line] else row for row in CARD.splitlines()]
    schedule = written("allreduce", *SWAP, card="\n".join(lines))
    with pytest.raises(ScheduleError) as error:
        card.check(schedule, prove(schedule))
    assert str(error.value) == f"written.allreduce(size=2): {text}"


def test_cards_explain_the_names_in_their_formulas():
    known = {"p", "n", "core", "guests", "root", "steps", "bytes", "log2", "ceil_log2", "prod", *vars(builtins)}
    for algorithm in (algorithm for family in CATALOGUE.values() for algorithm in family.values()):
        claims = card.read(algorithm)
        formulas = ast.parse("\n".join(claims[line].removeprefix(card.AT_MOST) for line in ("steps", "bytes")))
        names = [node for node in ast.walk(formulas) if isinstance(node, ast.Name)]
        own = {name.id for name in names if isinstance(name.ctx, ast.Store)} | {*dict(algorithm.parameters)}
        lacking = {name.id for name in names} - known - own - {*re.findall(r"\w+", claims.get("where", ""))}
        assert not lacking, algorithm


def test_a_card_has_all_its_lines():
    with pytest.raises(ScheduleError) as error:
        card.read(written("allreduce", [], card="    steps      0\n    paper      none\n").algorithm)
    assert str(error.value) == "written.allreduce has no bytes, roundings in its summary of costs"
    assert card.read(ring.allreduce) == {
        "steps": "2 * (p - 1)",
        "bytes": "2 * n * (p - 1) / p",
        "roundings": "p - 1",
        "paper": "Patarasuk and Yuan, JPDC 69(2), 2009",
    }
