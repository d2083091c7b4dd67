"""An algorithm's card: what its docstring claims, and whether that is so.

    steps      2 * (p - 1)               steps that must follow each other
    bytes      2 * n * (p - 1) / p       bytes sent by the rank that sends most, of n
    roundings  p - 1                     the longest chain of additions behind a result
    paper      Patarasuk and Yuan, ...   where it comes from

Formulas are Python in p (ranks), n (bytes), core (the largest power of two up to p), guests (p - core), the root, the
algorithm's parameters, functions of its module, and what a function `terms` of its module adds for the collective and
its parameters. steps(a, sizes), bytes and roundings stand for the cards of an algorithm, or of several after each
other, at the size where they cost most. A formula that begins with "at most" is a bound. A line "where" may say what
names mean. A line that begins with "counted:" lists counts for which no formula is known, and is not checked. Where
steps have many messages, a line "messages" says how many the root, or else rank 0, sends or receives in all its steps.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from functools import partial
from inspect import isfunction, unwrap
from itertools import groupby
from math import prod
from typing import Any

from mpitrain.analysis.prove import Proof, shown
from mpitrain.analysis.replay import rounds
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.folding import core_size
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError

LINES = ("steps", "bytes", "roundings", "paper")
AT_MOST = "at most "
COUNTED = "counted: "
NAMES = "p: ranks, n: bytes, core: the largest power of two up to p, guests: p - core"


def claims(algorithm: Algorithm) -> dict[str, str]:
    """The lines of the card in the algorithm's docstring, as many as there are."""
    return dict(
        re.findall(rf"^\s*({'|'.join(LINES)}|messages|where) {{2,}}(.+)$", algorithm.steps.__doc__ or "", re.MULTILINE)
    )


def read(algorithm: Algorithm) -> dict[str, str]:
    """The same; `ScheduleError` if one is missing."""
    card = claims(algorithm)
    missing = [name for name in LINES if name not in card]
    if missing:
        raise ScheduleError(f"{algorithm} has no {', '.join(missing)} in its summary of costs")
    return card


def outline(schedule: Schedule, rank: int) -> Iterator[Step]:
    """Yield a rank's steps with the right messages and numbers of chunks, but perhaps not the right chunks.

    Where programs name as many ranges as there are ranks, a function `outline` of their module gives shorter ones.
    """
    algorithm = schedule.algorithm
    shorter = _module_of(algorithm).get("outline")
    steps = algorithm if shorter is None else partial(shorter, algorithm.collective)
    return steps(rank, schedule.size, **schedule.parameters)


def _module_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return the names of the module in which an algorithm is written."""
    return getattr(unwrap(algorithm.steps), "__globals__", {})


def evaluate(formula: str, schedule: Schedule) -> Fraction:
    """A card's formula for one schedule, for n = 1."""
    size = schedule.size
    core = core_size(size)
    written_in = _module_of(schedule.algorithm)
    terms = written_in.get("terms")
    names = {
        **{name: value for name, value in written_in.items() if isfunction(value)}, **schedule.parameters,
        **{line: partial(_cost, line) for line in ("steps", "bytes", "roundings")},
        **(terms(schedule.algorithm.collective, size, **schedule.parameters) if terms else {}),
        "root": schedule.root, "p": size, "n": Fraction(1), "core": core, "guests": size - core,
        "log2": lambda x: x.bit_length() - 1, "ceil_log2": lambda x: (x - 1).bit_length(),
        "min": min, "max": max, "sum": sum, "prod": prod, "range": range, "len": len,
    }  # fmt: skip
    try:
        return Fraction(eval(formula.removeprefix(AT_MOST), {"__builtins__": {}, **names}))
    except (SyntaxError, NameError, TypeError, ValueError, ArithmeticError) as error:
        raise ScheduleError(f"{schedule}: the summary's formula {formula!r}: {error}") from None


def _cost(line: str, parts: Algorithm | Sequence[Algorithm], sizes: int | Sequence[int]) -> Fraction:
    """What the cards of an algorithm, or of several that follow each other, say at the dearest of these sizes."""
    return max(
        sum(
            (
                evaluate(read(part)[line], part.schedule(size))
                for part in ([parts] if isinstance(parts, Algorithm) else parts)
            ),
            Fraction(0),
        )
        for size in ([sizes] if isinstance(sizes, int) else sizes)
    )


def bytes_sent(schedule: Schedule, rank: int) -> Fraction:
    """What `rank` sends, as a multiple of the data's size, if they are cut evenly."""
    chunks = sum(send.chunks.stop - send.chunks.start for step in schedule.program(rank) for send in step.send)
    return Fraction(chunks, schedule.chunks)


def costs(proof: Proof) -> dict[str, Fraction]:
    """What the card's formulas stand for, counted; bytes for n = 1."""
    schedule = proof.schedule
    return {
        "steps": Fraction(rounds(schedule)),
        "bytes": max(bytes_sent(schedule, rank) for rank in range(schedule.size)),
        "roundings": Fraction(proof.roundings),
    }


def check(schedule: Schedule, proof: Proof) -> None:
    """`ScheduleError` where the schedule is not what its card says."""
    card = claims(schedule.algorithm)
    messages = sum(max(len(step.outgoing), len(step.incoming)) for step in schedule.programs[schedule.root])
    for name, found in (costs(proof) | {"messages": Fraction(messages)}).items():
        if name not in card or card[name].startswith(COUNTED):
            continue
        expected = evaluate(card[name], schedule)
        if found > expected or (found < expected and not card[name].startswith(AT_MOST)):
            raise ScheduleError(
                f"{schedule}: the summary's {name} are wrong: it says {card[name]} = {expected}, found {found}"
            )


# The card of an algorithm that has none: the simplest formulas that say what was counted at every size.

MORE = {
    "steps": ("0", "log2(p)", "2 * log2(p)"),
    "bytes": ("0", "n", "2 * n", "n * log2(p)", "2 * n * log2(p)", "n * min(p - 1, 2)", "2 * n * (p - 1)"),
    "roundings": ("log2(p)", "2 * (p - 1)"),
}
"""Formulas that own algorithms have often, and none of the catalogue's."""


def measured(proofs: Sequence[Proof]) -> dict[str, str]:
    """The lines of the card, as these proofs of one algorithm say."""
    algorithm = proofs[0].schedule.algorithm
    counted = [costs(proof) for proof in proofs]
    return {
        **{
            name: _formula(name, proofs, [costs[name] for costs in counted])
            for name in counted[0]
            if name != "steps" or not algorithm.parameters  # such as the number of segments, on which they depend
        },
        "paper": "none: my own",
    }


def _formula(name: str, proofs: Sequence[Proof], found: Sequence[Fraction]) -> str:
    """The shortest that is exact, among those on all cards of the catalogue; else the counts."""
    known = {read(algorithm)[name] for family in CATALOGUE.values() for algorithm in family.values()}
    for formula in sorted(known.union(MORE[name]), key=lambda text: (len(text), text)):
        with suppress(ScheduleError):
            if all(evaluate(formula, proof.schedule) == cost for proof, cost in zip(proofs, found, strict=True)):
                return formula
    if name != "bytes" and (line := _pipeline(proofs, found)):
        return line
    return _counts(name, proofs, found)


def _pipeline(proofs: Sequence[Proof], found: Sequence[Fraction]) -> str:
    """The line through the later half of the sizes, if they lie on one and no other is above it: how pipelines grow."""
    at = {proof.schedule.size: cost for proof, cost in zip(proofs, found, strict=True)}
    last = max(at)
    slope = at[last] - at.get(last - 1, Fraction(0))
    above = {size: at[last] - slope * (last - size) - cost for size, cost in at.items() if size > 1}
    if not above or min(above.values()) < 0 or any(above[size] for size in above if size > last // 2):
        return ""
    grows = {0: "", 1: "p"}.get(int(slope) if slope.denominator == 1 else -1, f"{slope} * p")
    fixed = at[last] - slope * last
    line = f"{grows} + {fixed}".replace("+ -", "- ") if grows and fixed else grows or str(fixed)
    formula = f"{line} if p > 1 else 0"
    return AT_MOST * any(above.values()) + formula


def _counts(name: str, proofs: Sequence[Proof], found: Sequence[Fraction]) -> str:
    """Return what was counted, as `counted: 1 at p = 2; 2 at p = 3-4`: at most the first and the last few."""
    dearest: dict[int, Fraction] = {}
    for proof, cost in zip(proofs, found, strict=True):
        dearest[proof.schedule.size] = max(cost, dearest.get(proof.schedule.size, cost))
    runs = [
        f"{spelled(name, cost)} at p = {shown(list(sizes))}" for cost, sizes in groupby(dearest, dearest.__getitem__)
    ]
    return COUNTED + "; ".join(runs if len(runs) <= 8 else [*runs[:4], "...", *runs[-3:]])


def spelled(name: str, cost: Fraction) -> str:
    """Return one count as a card would say it: bytes as a multiple of n, such as `7 * n / 4`."""
    if name != "bytes" or not cost:
        return str(cost)
    return f"{cost.numerator} * " * (cost.numerator > 1) + "n" + f" / {cost.denominator}" * (cost.denominator > 1)
