"""Algorithms from a file of one's own: `--algorithm my_ring.py`, or `my_ring.py:my_allreduce` if it has several."""

import runpy
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from mpitrain.collectives.algorithm import Algorithm, home
from mpitrain.collectives.source_lines import in_words, line_raised, seen, spot
from mpitrain.errors import ScheduleError


def in_file(path: str, collective: str, name: str | None = None) -> Algorithm:
    """The file's algorithm for a collective. `ScheduleError` if there is none, or several and no `name`."""
    found, path = algorithms_in(path), seen(path)
    fitting = {key: algorithm for key, algorithm in found.items() if algorithm.collective == collective}
    if name is None and len(fitting) == 1:
        return next(iter(fitting.values()))
    if name is not None and name in fitting:
        return fitting[name]
    if name is not None and name in found:
        raise ScheduleError(f"{path}:{name} is for {found[name].collective}: expected one for {collective}")
    names = " or ".join(f"{path}:{key}" for key in fitting)
    if name is not None:
        raise ScheduleError(f"{path} has no algorithm {name!r}: expected {names or how(collective)}")
    if fitting:
        raise ScheduleError(f"{path} has {len(fitting)} algorithms for {collective}: expected {names}")
    others = ", ".join(dict.fromkeys(algorithm.collective for algorithm in found.values()))
    raise ScheduleError(
        f"{path} has no algorithm for {collective}{others and f', but for {others}'}: expected {how(collective)}"
    )


def how(collective: str) -> str:
    return f'a function of (rank, size) below a line @collective("{collective}", chunks=...)'


@lru_cache(maxsize=64)
def algorithms_in(path: str) -> Mapping[str, Algorithm]:
    """All that are written there, by the names of their functions. Read once: each is one object in all calls."""
    name = f"own.{Path(path).stem}"
    try:
        content = runpy.run_path(path, run_name=name)
    except OSError as error:
        raise ScheduleError(f"cannot read {seen(path)}: {error.strerror}") from None
    except SyntaxError as error:
        raise ScheduleError(f"{spot(error.filename or path, error.lineno or 1)}: {error.msg}") from None
    except Exception as error:
        where = line_raised(error.__traceback__, path) or seen(path)
        raise ScheduleError(f"{where}: {in_words(error)}") from error
    return {
        key: found for key, found in content.items()
        if isinstance(found, Algorithm) and home(found.steps) == name
    }  # fmt: skip
