"""How options look on the command line: whole numbers, several of them, names."""

import os
import re
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from cyclopts import Parameter


def _whole(kind: Any, tokens: Sequence[Any]) -> Any:
    """Integers from the command line; the library would round fractions."""
    for token in tokens:
        if not re.fullmatch(r"[+-]?\d+", token.value):
            raise ValueError(f'expected a whole number, found "{token.value}"')
    numbers = tuple(int(token.value) for token in tokens)
    return numbers if kind == tuple[int, ...] else numbers[0]


Whole = Annotated[int, Parameter(converter=_whole)]
"""An integer option."""


def _seed(kind: Any, tokens: Sequence[Any]) -> int:
    """A whole number, or `array` for this job's number in its SLURM array."""
    (token,) = tokens
    if token.value != "array":
        return int(_whole(int, tokens))
    if not (index := os.environ.get("SLURM_ARRAY_TASK_ID", "")).isdigit():
        raise ValueError("array works only in a SLURM job array (sbatch --array=0-9): no SLURM_ARRAY_TASK_ID")
    return int(index)


Seed = Annotated[int, Parameter(converter=_seed)]
"""An integer option that takes `array`, too."""

Engine = Literal["auto", "mpi", "shared", "solo"]
"""The engine of a world."""

Several = Parameter(converter=_whole, consume_multiple=(1, None), negative="", allow_repeating=False)
"""Makes an option take several integers, as in --hidden 64 32."""
