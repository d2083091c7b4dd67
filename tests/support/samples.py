"""SAMPLE=2/4 takes the second quarter of each test's cases, and at least one. The four quarters together are all."""

import os
import random
import re

GIVEN = os.environ.get("SAMPLE") or "1/1"
TURN, TURNS = map(int, GIVEN.split("/")) if re.fullmatch(r"\d+/\d+", GIVEN) else (0, 0)
if not 1 <= TURN <= TURNS:
    raise SystemExit(f"SAMPLE={GIVEN}: expected one of several parts, such as 2/4")


def sample(cases: list, name_of, turn: int = TURN, turns: int = TURNS) -> list:
    """The cases whose turn it is, in their order, and alike on all ranks. Those of one name are those of one test."""
    tests, kept = {}, []
    for place, case in enumerate(cases):
        tests.setdefault(name_of(case), []).append(place)
    for name, places in tests.items():
        random.Random(name).shuffle(places)  # every fourth case in order could be one engine's alone
        kept += places[(turn - 1) % len(places) :: turns]
    return [cases[place] for place in sorted(kept)]
