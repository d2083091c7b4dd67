"""The schemes by which tags mark entities: IOB1, IOB2, IOBES, BMES and BILOU."""

import re
from collections.abc import Sequence
from itertools import pairwise

MARKS = {"B": "B", "I": "I", "E": "E", "S": "S", "M": "I", "L": "E", "U": "S"}
"""Where a word stands in its entity, and the same in IOBES. BMES has M, and BILOU has L and U."""

ENTITY_TAG = re.compile(rf"[{''.join(MARKS)}]-\S+")


def marks_entities(tags: Sequence[str]) -> bool:
    """Return whether some tags mark entities: as B-PER does, or by marks without a type, as for cutting words."""
    return any(map(ENTITY_TAG.fullmatch, tags)) or "B" in set(tags) <= {*MARKS, "O"}


def entities(tags: Sequence[str]) -> set[tuple[int, int, str]]:
    """Return the start, the stop and the type of each entity in a sentence, by the rules of conlleval and seqeval."""
    found, start = set(), 0
    for place, ((last, last_kind), (mark, kind)) in enumerate(pairwise(map(_parts, ["O", *tags, "O"]))):
        if last in "ES" or (last in "BI" and mark in "BSO") or (last not in "O." and kind != last_kind):
            found.add((start, place, last_kind))
        if mark in "BS" or (last in "ESO" and mark in "IE") or (mark not in "O." and kind != last_kind):
            start = place
    return found


def _parts(tag: str) -> tuple[str, str]:
    """Return the mark of a tag such as B-PER, as IOBES has it, and its type."""
    mark = tag[:1] or "O"
    return MARKS.get(mark, mark) if tag[1:2] in ("", "-") else mark, tag[1:].split("-", 1)[-1]
