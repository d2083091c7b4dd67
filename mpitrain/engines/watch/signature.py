"""What a rank calls, with all that must be alike on every rank; and where it is not, who is odd, and in what."""

import json
import math
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import blake2b
from itertools import chain, islice
from typing import Any

import numpy as np

from mpitrain.base.messages.rank_names import listed, numbered
from mpitrain.engines.formulas import hashed, pack
from mpitrain.errors import CollectiveMismatch
from mpitrain.world import Operation


class Size(str):
    """An argument that is a size, or a list of sizes. It travels as `numbers`, so that a formula can give others."""

    numbers: Sequence[int]
    length: int | None  # None: it is no list

    def __new__(cls, size: Any) -> "Size":
        made = super().__new__(cls, size)
        made.numbers, made.length = (size, len(size)) if isinstance(size, list) else ([size], None)
        return made

    def __str__(self) -> str:
        return self


@dataclass(frozen=True)
class Signature:
    """What one rank calls. `arguments` are those that must be alike on all ranks; `error`: what it raised instead;
    `site`: where in the program, None if nowhere. `earlier` stands for the calls that it made before, as far as nobody
    has compared them; `exchanged`: how much this `rank` gives to each rank, and wants from each. `element`: the type of
    the data that it moves as bytes, None if it cannot tell."""

    call: str
    arguments: Mapping[str, str]
    error: str | None = None
    site: str | None = None
    earlier: int = 0
    exchanged: tuple[Sequence[int], Sequence[int]] | None = None
    rank: int = 0
    element: str | None = None

    @classmethod
    def of(cls, call: str, arguments: Mapping[str, Any]) -> "Signature":
        """Arguments that are None do not count."""
        return cls(call, {name: str(value) for name, value in arguments.items() if value is not None})

    @classmethod
    def of_operation(cls, operation: Operation) -> "Signature":
        if operation.collective == "barrier":  # whose data are only a token
            return cls.of("barrier", {"algorithm": operation.algorithm, "engine": operation.engine})
        return cls.of(operation.collective, {
            "count": Size(operation.count), "dtype": operation.dtype, "op": operation.op,
            "algorithm": operation.algorithm, "engine": operation.engine, "root": operation.root,
        })  # fmt: skip

    def once_told(self, given: Sequence[int]) -> "Signature":
        """The same, once the others have said how much they give: alike on all ranks if it is what each wants."""
        assert self.exchanged is not None
        wanted = self.exchanged[1]
        odd = [rank for rank, (count, want) in enumerate(zip(given, wanted, strict=True)) if count != want]
        fit = f"{wanted[odd[0]]} from rank {odd[0]}, which gives {given[odd[0]]}" if odd else "as given"
        return replace(self, arguments={**self.arguments, "received_counts": fit}, exchanged=None)

    def in_elements(self) -> "Signature":
        """Return the same call with the type of its elements, and counted in those instead of bytes."""
        arguments = {**self.arguments, "dtype": self.element or "any"}
        if self.element is not None and "count" in arguments:
            arguments["count"] = str(int(arguments["count"]) // np.dtype(self.element).itemsize)
        return replace(self, arguments=arguments)

    def words(self, most: float = math.inf) -> list[int]:
        """Return it for other ranks, in at most so many bytes: JSON, whose long texts are cut, zeros, and its sizes."""
        sizes = [*self._sizes, *chain(*self.exchanged or ())]
        peers = self.exchanged and len(self.exchanged[0])
        for longest in (None, 200, 40, 0):
            error = self.error and self.error[:longest]
            fields = [self.call, self._unsized(longest), error, self.site, self.earlier, peers, self.rank, self.element]
            text = json.dumps(fields).encode()
            words = [*array("q", text + bytes(8 - len(text) % 8)), *sizes]
            if 8 * len(words) <= most:
                break
        return words

    def encoded(self) -> bytes:
        return pack(self.words())

    @property
    def _sizes(self) -> list[int]:
        return [number for value in self.arguments.values() if isinstance(value, Size) for number in value.numbers]

    def _unsized(self, longest: int | None = None) -> dict[str, str | int | None]:
        """Return the arguments: texts of at most so many letters, and of each `Size` only its `length`."""
        return {name: one.length if isinstance(one, Size) else one[:longest] for name, one in self.arguments.items()}

    @classmethod
    def decoded(cls, text: bytes) -> "Signature":
        end = text.index(0)
        call, arguments, error, site, earlier, peers, rank, element = json.loads(text[:end])
        sizes = iter(array("q", text[end // 8 * 8 + 8 :]))
        for name, length in arguments.items():
            if not isinstance(length, str):
                arguments[name] = Size(next(sizes) if length is None else [*islice(sizes, length)])
        return cls(call, arguments, error, site, earlier, peers and ([*islice(sizes, peers)], [*sizes]), rank, element)

    @cached_property
    def kind(self) -> int:
        """A hash of the call and its arguments, but for their sizes."""
        return _hash(f"{self.call} {self._unsized()}")

    @cached_property
    def number(self) -> int:
        """A hash of the signature, from 1 up; 0 for errors, which need not be alike."""
        if self.error is not None:
            return 0
        return hashed(self.kind, *self._sizes) + self.earlier

    @property
    def element_number(self) -> int:
        """A hash of the `element`; 0 for None."""
        return 0 if self.element is None else _hash(self.element)

    @property
    def balance(self) -> int:
        """A number that adds up to 0 over all ranks if each gives what the others want of it."""
        given, wanted = self.exchanged or ((), ())
        total = sum(hashed(self.rank << 32 | peer, count) for peer, count in enumerate(given))
        return total - sum(hashed(peer << 32 | self.rank, count) for peer, count in enumerate(wanted))

    @property
    def text(self) -> str:
        """Alike on all ranks if they call the same."""
        if self.error is not None:
            return f"{self.call} raised {self.error}"
        return f"{self.call}({', '.join(f'{name}={value}' for name, value in self.arguments.items())})"

    def __hash__(self) -> int:
        return hash((self.text, self.site, self.earlier, self.rank))

    def __str__(self) -> str:
        return self.text if self.site is None else f"{self.text} at {self.site}"


def _hash(text: str) -> int:
    return 1 + int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=7).digest(), "little")


Mismatch = Callable[[Sequence[Signature | None]], CollectiveMismatch]
"""Makes the error of what every rank calls; None stands for a rank that has not said it."""


def mismatch_of(rank: int, job_ranks: Sequence[int], calls: Sequence[Signature | None]) -> CollectiveMismatch:
    """Return this rank's error for what every rank calls. `job_ranks` are the ranks' numbers in the whole job."""
    known = [call for call in calls if call is not None]
    if len(known) == len(calls) and len({call.text for call in known}) == 1 and all(call.exchanged for call in known):
        given = zip(*(call.exchanged[0] for call in known if call.exchanged), strict=True)
        known = [call.once_told(counts) for call, counts in zip(known, given, strict=True)]
    if all(call.element for call in known) or len({call.element for call in known} - {None}) > 1:
        known = [call.in_elements() for call in known]
    by_rank = dict(zip((number for number, call in enumerate(calls) if call is not None), known, strict=True))
    first = next((number for number, call in by_rank.items() if call.error is None), 0)
    lines = [headline(by_rank, len(calls)), *listed({r: by_rank.get(r, "no answer") for r in range(len(calls))})]
    if list(job_ranks) != list(range(len(calls))):
        lines.append(f"  (this world consists of the job's {numbered(job_ranks)})")
    return CollectiveMismatch("\n".join(lines), rank == first)


def headline(calls: Mapping[int, Signature], size: int) -> str:
    """Who of `size` ranks differs, and in what. `calls` are those of some ranks, or all."""
    return f"{_who_differs(calls, size)}; expected the same calls in the same order on every rank"


def _who_differs(calls: Mapping[int, Signature], size: int) -> str:
    groups: dict[tuple[str, int], list[int]] = {}
    for rank, call in calls.items():
        groups.setdefault((call.text, call.earlier), []).append(rank)
    if len(groups) == 1:
        return f"a message among the {size} ranks is of another call, or has another count"
    usual = next((set(ranks) for ranks in groups.values() if 2 * len(ranks) > len(calls)), None)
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
