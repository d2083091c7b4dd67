"""What a rank calls, with all that must be alike on every rank; and where it is not, who is odd, and in what."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import blake2b
from typing import Any

from mpitrain.errors import CollectiveMismatch
from mpitrain.rank_names import listed, numbered
from mpitrain.world import Operation


@dataclass(frozen=True)
class Signature:
    """What one rank calls. `arguments` are those that must be alike on all ranks; `error`: what it raised instead;
    `site`: where in the program, None if nowhere. `earlier` stands for the calls that it made before, as far as nobody
    has compared them; `exchanged`: how much it gives to each rank, and wants from each."""

    call: str
    arguments: Mapping[str, str]
    error: str | None = None
    site: str | None = None
    earlier: int = 0
    exchanged: tuple[Sequence[int], Sequence[int]] | None = None

    @classmethod
    def of(cls, call: str, arguments: Mapping[str, Any]) -> "Signature":
        """Arguments that are None do not count."""
        return cls(call, {name: str(value) for name, value in arguments.items() if value is not None})

    @classmethod
    def of_operation(cls, operation: Operation) -> "Signature":
        return cls.of(operation.collective, {
            "count": operation.count, "dtype": operation.dtype, "op": operation.op, "algorithm": operation.algorithm,
            "engine": operation.engine, "root": operation.root,
        })  # fmt: skip

    def once_told(self, given: Sequence[int]) -> "Signature":
        """The same, once the others have said how much they give: alike on all ranks if it is what each wants."""
        assert self.exchanged is not None
        wanted = self.exchanged[1]
        odd = [rank for rank, (count, want) in enumerate(zip(given, wanted, strict=True)) if count != want]
        fit = f"{wanted[odd[0]]} from rank {odd[0]}, which gives {given[odd[0]]}" if odd else "as given"
        return replace(self, arguments={**self.arguments, "received_counts": fit}, exchanged=None)

    def encoded(self) -> bytes:
        """For other ranks."""
        return json.dumps([self.call, dict(self.arguments), self.error, self.site, self.earlier]).encode()

    @classmethod
    def decoded(cls, text: bytes) -> "Signature":
        return cls(*json.loads(text))

    @cached_property
    def number(self) -> int:
        """A hash of the signature, from 1 up; 0 for errors, which need not be alike."""
        if self.error is not None:
            return 0
        return 1 + int.from_bytes(blake2b(self.text.encode(), digest_size=7).digest(), "little") + self.earlier

    @property
    def text(self) -> str:
        """Alike on all ranks if they call the same."""
        if self.error is not None:
            return f"{self.call} raised {self.error}"
        return f"{self.call}({', '.join(f'{name}={value}' for name, value in self.arguments.items())})"

    def __str__(self) -> str:
        return self.text if self.site is None else f"{self.text} at {self.site}"


Mismatch = Callable[[list[Signature]], CollectiveMismatch]
"""Makes the error of what every rank calls."""


def mismatch_text(calls: Sequence[Signature], job_ranks: Sequence[int]) -> str:
    """For ranks that differ: one line that names the odd ones, and a line for each call with its ranks.

    `job_ranks` are the ranks' numbers in the whole job.
    """
    by_rank = dict(enumerate(calls))
    lines = [headline(by_rank, len(calls)), *listed(by_rank)]
    if list(job_ranks) != list(range(len(calls))):
        lines.append(f"  (this world consists of the job's {numbered(job_ranks)})")
    return "\n".join(lines)


def headline(calls: Mapping[int, Signature], size: int) -> str:
    """Who of `size` ranks differs, and in what. `calls` are those of some ranks, or all."""
    return f"{_who_differs(calls, size)}; expected the same calls in the same order on every rank"


def _who_differs(calls: Mapping[int, Signature], size: int) -> str:
    groups: dict[tuple[str, int], list[int]] = {}
    for rank, call in calls.items():
        groups.setdefault((call.text, call.earlier), []).append(rank)
    usual = next((ranks for ranks in groups.values() if 2 * len(ranks) > len(calls)), None)
    names = _differences([calls[ranks[0]] for ranks in groups.values()])
    if usual is None:
        who = f"the {size} ranks" if len(calls) == size else f"{numbered(list(calls))} of {size}"
        return f"{who} differ in {names}" if names else f"{who} make different calls"
    odd = [rank for rank in calls if rank not in usual]
    who, many = f"{numbered(odd)} of {size}", len(odd) > 1
    if names:
        return f"{who} {'differ' if many else 'differs'} from the others in {names}"
    return f"{who} {'make other calls' if many else 'makes another call'} than the others"


def _differences(calls: Sequence[Signature]) -> str:
    """The names of the arguments that differ; none if the calls do."""
    if len({call.call for call in calls}) > 1 or any(call.error is not None for call in calls):
        return ""
    names = dict.fromkeys(name for call in calls for name in call.arguments)
    differ = [name for name in names if len({call.arguments.get(name) for call in calls}) > 1]
    return ", ".join(differ) or "the calls before this one"
