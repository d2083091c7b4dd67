"""Ranks in words, and which ranks are alike."""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import TypeVar

Value = TypeVar("Value", bound=Hashable)


def grouped(values: Iterable[Value]) -> dict[Value, list[int]]:
    """Which ranks have which value, the values in the order of their lowest ranks; `values` has one for each rank."""
    groups: dict[Value, list[int]] = {}
    for rank, value in enumerate(values):
        groups.setdefault(value, []).append(rank)
    return groups


def numbered(ranks: Sequence[int]) -> str:
    """Such as `rank 3`, or `ranks 0, 2-7`."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    shown = [", ".join(map(str, run)) if len(run) < 3 else f"{run[0]}-{run[-1]}" for run in runs]
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(shown)}"


def listed(texts: Mapping[int, object]) -> list[str]:
    """A line for all ranks that have one text, such as `  ranks 0, 2: ended`."""
    ranks, groups = list(texts), grouped(map(str, texts.values()))
    return [f"  {numbered([ranks[place] for place in places])}: {text}" for text, places in groups.items()]


def named(peer: int | None, tag: int | None) -> str:
    """With whom a message is exchanged, None for anybody: `rank 3, tag 5`."""
    return f"{'any rank' if peer is None else f'rank {peer}'}, {'any tag' if tag is None else f'tag {tag}'}"
