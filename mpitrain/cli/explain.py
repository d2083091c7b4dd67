"""`mpitrain run -n 8 explain allreduce`: what `auto` takes, why, and what would come second."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.cli.arguments import Sizes, sizes_of
from mpitrain.errors import UsageError
from mpitrain.tools.measure.contenders import BENCHED
from mpitrain.tools.measure.search import TOKEN
from mpitrain.world import World


def explain(
    *collectives: str,
    nbytes: Sizes = ("1K", "16K", "64K", "256K", "1M", "4M", "16M", "64M"),
    tuning: Annotated[Path | None, Parameter(negative="")] = None,
) -> None:
    """Say which algorithm `auto` takes on these ranks for each size, and why.

    Parameters
    ----------
    collectives
        Such as allreduce bcast. Default: all.
    nbytes
        Sizes of the whole buffer, such as 64K,1M or 64K 1M.
    tuning
        File from `mpitrain tune`, for auto. Default: the one that MPITRAIN_TUNING names, if any.
    """
    names, sizes = collectives_of(collectives), sizes_of(nbytes)
    from mpitrain.engines.init import init

    with init(tuning=tuning) as world:
        print(explained(world, dict.fromkeys(names, sizes)))
        if world.size == 1:
            print("One rank alone sends nothing. For several: mpitrain run -n 4 explain")


def collectives_of(names: tuple[str, ...]) -> tuple[str, ...]:
    """All of them for none; `UsageError` for one that there is not."""
    for name in names:
        if name not in BENCHED:
            raise UsageError(f"no collective {name!r}: expected some of {', '.join(BENCHED)}")
    return tuple(dict.fromkeys(names)) or tuple(BENCHED)


def explained(world: World, sizes: Mapping[str, Iterable[int]]) -> str:
    """A line for each collective and size, and one more where a call without a plan takes another way."""
    lines = []
    for collective, of_one in sizes.items():
        if BENCHED[collective].bus is None:
            lines.append(f"{collective:<14} {'no data':>17}  {world.explain(collective, TOKEN)}")
            continue
        for nbytes in of_one:
            planned, once = world.explain(collective, nbytes), world.explain(collective, nbytes, once=True)
            lines.append(f"{collective:<14} {nbytes:>11,} bytes  {planned}")
            if once.way != planned.way:
                lines.append(f"{'':<32}  {once}")
    return "\n".join(lines)
