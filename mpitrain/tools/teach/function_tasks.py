"""Tasks that ask for a function. What it returns is compared with NumPy on one rank, and its costs with a budget."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np

from mpitrain.tools.teach.differences import alike, difference, shown
from mpitrain.tools.teach.marking import RIGHT, Mark, counted, faulty, hinted, over_cases, with_hint
from mpitrain.tools.teach.submission import Answer, arrays, plain

SLACK = 1.1
"""A cost may be so many times its budget: ranks may tell each other a few counts."""

MOST_SHOWN = 40
"""Letters of arguments."""

FEW = 4
"""The number of ranks from which the growth of memory is measured."""

NO_COPY = "A slice is no copy: it keeps its whole array in memory. Take .copy() of the part that you need."


class Slip(NamedTuple):
    """What many return instead: made from the arguments of all ranks, a result for each; and the hint for them.

    With a `part`, the results are only that part of each.
    """

    results: Callable[[Any], Sequence[Any]]
    hint: str
    part: int | None = None


class Budget(NamedTuple):
    """What is `enough` for one rank, from the arguments of all ranks; and the hint for those who need more.

    "growth" is the memory that it needs more on the most ranks than on `FEW`. Of "least calls" it may not make fewer.
    """

    measure: Literal["bytes", "messages", "calls", "least calls", "memory", "growth", "seconds"]
    enough: Callable[[Any], float]
    hint: str


EXCESS = {
    "bytes": "sends {found:,.0f} bytes, most in this {name}: {enough:,.0f} are enough",
    "messages": "sends {found} messages, most in this {name}: {enough} are enough",
    "calls": "makes {found} calls, most with this {name}: {enough} would do",
    "least calls": "makes only {found} of the {enough} calls that are expected",
    "memory": "keeps {found:,.0f} bytes at one time, most in `{name}`: {enough:,.0f} are enough",
    "seconds": "takes {found:.4f} s, and waits longest in this {name}: {enough:.4f} s are enough",
}


@dataclass(frozen=True)
class RankFunction:
    """A function of (comm, ...) that runs on each rank.

    `given(size)` returns each rank's arguments, and `results`, from those of all ranks, what each returns. `parts`
    names the items of a result that is a list. `only` are the calls of MPI that it may make, if not all, besides
    questions such as Get_rank. `caller` is one of `watching.CALLERS`.
    """

    name: str
    points: int
    given: Callable[[int], Sequence[Sequence[Any]]]
    results: Callable[[Any], Sequence[Any]]
    slips: Sequence[Slip] = ()
    hints: Mapping[str, str] = field(default_factory=dict)
    only: Sequence[str] = ()
    parts: Sequence[str] = ()
    budgets: Sequence[Budget] = ()
    caller: str = "plain"
    sizes: Sequence[int] = (3, 2, 4, 5, 8, 1)

    def question(self) -> Mapping[str, Any]:
        return {
            "kind": "on_ranks",
            "function": self.name,
            "caller": self.caller,
            "measures": [budget.measure for budget in self.budgets],
            "cases": plain([list(self.given(size)) for size in self.sizes]),
        }

    def mark(self, answer: Answer) -> Mark:
        cases = dict(zip(self.sizes, answer["cases"], strict=True))
        sizes = sorted(self.sizes, key=lambda size: "fault" not in cases[size])  # an error tells more than a number
        worst = over_cases([self._mark_case(size, cases) for size in sizes], sizes)
        if worst.points < self.points:
            return worst
        text = f"right on {', '.join(map(str, sorted(self.sizes)))} ranks"
        if self.budgets:
            ranks = cases[max(cases)]["ranks"]
            text += f"; on {len(ranks)}, a rank sends {max(rank['costs']['bytes'][0] for rank in ranks):,} bytes"
        return Mark(self.name, self.points, self.points, text)

    def _mark_case(self, size: int, cases: Mapping[int, Answer]) -> Mark:
        case = cases[size]
        if "fault" in case:
            return faulty(self, case)
        given = self.given(size)
        if text := self._fault(given, case["ranks"]):
            return Mark(self.name, 0, self.points, text, printed=case["printed"])
        text = self._excess(given, case["ranks"], cases)
        points = round(RIGHT * self.points, 1) if text else self.points
        return Mark(self.name, points, self.points, text, printed=case["printed"])

    def _fault(self, given: Any, ranks: Sequence[Answer]) -> str:
        """Return where and why a case is wrong, with a hint; "" if it is right."""
        for call, line in sorted(tuple(call) for rank in ranks for call in rank["calls"]):
            is_workers = "watching.py:" in line
            if self.only and not is_workers and not re.match("|".join([*self.only, "get_"]), call.lower()):
                text = f"{line}: uses comm.{call}: here you may use {', '.join(self.only[:3]).title()} only"
                return with_hint(text, self.hints.get(f"uses comm.{call.lower()}", ""))
        expected, found = self.results(given), [arrays(rank["result"]) for rank in ranks]
        wrong = next((rank for rank in range(len(ranks)) if not self._alike(found[rank], expected[rank])), None)
        if wrong is None:
            return ""
        part, text = self._difference(f"rank {wrong}", found[wrong], expected[wrong])
        text = f"{counted(len(ranks), 'rank')}{text}"
        if not self.budgets and len(arguments := ", ".join(map(shown, given[wrong]))) <= MOST_SHOWN:
            text += f"; it was given {arguments}"
        hint = _slip([slip for slip in self.slips if slip.part in (None, part)], given, found, self._alike)
        lines = ranks[wrong]["lines"]
        return f"{lines[-1] if part else lines[0]}, {with_hint(text, hint) if hint else hinted(text, self.hints)}"

    def _alike(self, found: Any, expected: Any) -> bool:
        if not self.parts:
            return alike(found, expected)
        return self._has_parts(found) and all(map(alike, found, expected))

    def _has_parts(self, found: Any) -> bool:
        return (isinstance(found, list) or np.ndim(found) > 0) and len(found) == len(self.parts)

    def _difference(self, who: str, found: Any, expected: Any) -> tuple[int | None, str]:
        """Return the first part of a result that is wrong, if it has parts, and the end of the sentence."""
        if not self.parts:
            return None, f": {difference(f'{who} returns', found, expected)}"
        if not self._has_parts(found):
            what = (
                counted(len(found), "value") if isinstance(found, list) else "nothing" if found is None else "one value"
            )
            names = " and ".join(self.parts) if len(self.parts) == 2 else f"{self.parts[0]} to {self.parts[-1]}"
            return None, f": {who} returns {what}, expected a list of {len(self.parts)}: {names}"
        part = list(map(alike, found, expected)).index(False)
        return part, f", {self.parts[part]}: {difference(f'{who} has', found[part], expected[part])}"

    def _excess(self, given: Any, ranks: Sequence[Answer], cases: Mapping[int, Answer]) -> str:
        """Return where a case is over its first budget, with a hint; "" if it is within all. One rank has none."""
        for budget in self.budgets if len(ranks) > 1 else ():
            if budget.measure != "growth":
                text = _over_budget(budget, budget.enough(given), ranks)
            elif len(ranks) == max(cases) and "ranks" in cases[FEW]:
                text = _growth(budget, budget.enough(given), ranks, cases[FEW]["ranks"])
            else:
                continue
            if text:
                return text
        return ""


def _over_budget(budget: Budget, enough: float, ranks: Sequence[Answer]) -> str:
    """Return where the worst rank misses a budget, with a hint; "" if none does."""
    measure, least = budget.measure.removeprefix("least "), budget.measure.startswith("least ")
    costs = [rank["costs"][measure][0] - rank["headers"] * (measure == "bytes") for rank in ranks]
    if min(costs) >= enough if least else max(costs) <= SLACK * enough:
        return ""
    rank = costs.index(min(costs) if least else max(costs))
    found, line, name = ranks[rank]["costs"][measure]
    excess = EXCESS[budget.measure].format(found=found, name=name, enough=enough)
    hint = NO_COPY if measure == "memory" and ranks[rank]["kept_if_copied"] <= SLACK * enough else budget.hint
    return with_hint(f"{line}, {len(ranks)} ranks: right, but rank {rank} {excess}", hint)


def _growth(budget: Budget, enough: float, many: Sequence[Answer], few: Sequence[Answer]) -> str:
    """Return the variable that grows most from `few` ranks to `many`, with a hint; "" if memory grows little."""

    def kept(rank: Answer) -> int:
        return rank["costs"]["memory"][0]

    before, after = max(few, key=kept), max(many, key=kept)
    if kept(after) - kept(before) <= SLACK * enough:
        return ""
    sizes = {name: size for name, (size, _) in before["variables"].items()}
    name, (_, line) = max(after["variables"].items(), key=lambda item: item[1][0] - sizes.get(item[0], 0))
    growth = f"a rank keeps {kept(before):,} bytes on {len(few)} ranks, and {kept(after):,} on {len(many)}"
    return with_hint(f"{line}: right, but {growth}: `{name}` grows most", budget.hint)


@dataclass(frozen=True)
class Alone:
    """A function that needs no ranks. `cases`: its arguments. `results`: from all of them, what it returns.

    `variants` give other results that are right, too.
    """

    name: str
    points: int
    cases: Sequence[Sequence[Any]]
    results: Callable[[Any], Sequence[Any]]
    slips: Sequence[Slip] = ()
    hints: Mapping[str, str] = field(default_factory=dict)
    variants: Sequence[Callable[[Any], Sequence[Any]]] = ()

    def question(self) -> Mapping[str, Any]:
        return {"kind": "alone", "function": self.name, "cases": plain([list(case) for case in self.cases])}

    def mark(self, answer: Answer) -> Mark:
        found, expected = [arrays(result) for result in answer["results"]], self.results(self.cases)
        if any(all(map(alike, found, variant(self.cases))) for variant in self.variants):
            expected = found
        for case, result, wanted, lines in zip(self.cases, found, expected, answer["lines"], strict=True):
            if not alike(result, wanted):
                subject = f"{lines[0]}: {self.name}({', '.join(map(shown, case))}) returns"
                text = difference(subject, result, wanted, uses_mpi=False)
                hint = _slip(self.slips, self.cases, found, alike)
                return Mark(self.name, 0, self.points, with_hint(text, hint) if hint else hinted(text, self.hints))
        return Mark(self.name, self.points, self.points, f"right in {len(self.cases)} cases")


def _slip(slips: Sequence[Slip], given: Any, found: Sequence[Any], same: Callable[[Any, Any], bool]) -> str:
    """Return the hint of the first slip that gives these results; "" if none does."""
    for slip in slips:
        with suppress(ValueError, IndexError, TypeError, ZeroDivisionError), np.errstate(all="ignore"):  # may not apply
            pairs = zip(found, slip.results(given), strict=True)
            if all(same(one, other) if slip.part is None else alike(one[slip.part], other) for one, other in pairs):
                return slip.hint
    return ""
