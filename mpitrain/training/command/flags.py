"""How options look on the command line. `with_flags` makes the flags of a run's options from their declarations."""

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated, Any, TypeVar, get_args, get_type_hints

from cyclopts import Group, Parameter

from mpitrain.collectives.catalogue import full_name
from mpitrain.training.description.fields import declarations
from mpitrain.training.description.options import HEADINGS, OPTIONS, DataOptions, FileOptions

Kind = TypeVar("Kind", bound=type)

GROUPS = {heading: Group(heading, sort_key=(1, place)) for place, heading in enumerate(HEADINGS)}
"""They follow the commands, whose keys begin with 0."""


def _whole(kind: Any, tokens: Sequence[Any]) -> Any:
    """Integers from the command line; the library would round fractions."""
    for token in tokens:
        if not re.fullmatch(r"[+-]?\d+", token.value):
            raise ValueError(f'expected a whole number, found "{token.value}"')
    numbers = tuple(int(token.value) for token in tokens)
    return numbers if kind == tuple[int, ...] else numbers[0]


Whole = Annotated[int, Parameter(converter=_whole)]
"""An integer option."""

DeviceName = Annotated[str, Parameter(choices=OPTIONS["device"].choices)]
"""The option `--device` of a command that uses a trained run."""

PrecisionName = Annotated[str, Parameter(choices=(*OPTIONS["precision"].interchangeable, "bf16"))]
"""The option `--precision` of a command that uses a trained run."""


MeshSides = Annotated[
    str | None,
    Parameter(
        help="How the ranks share the model, as in training: tensor=2. Default: they share only the samples, unless "
        "the weights need more memory than that leaves, or the run has split its fields."
    ),
]
"""The option `--mesh` of a command that uses a trained run."""


def _seed(kind: Any, tokens: Sequence[Any]) -> int:
    """A whole number, or `array` for this job's number in its SLURM array."""
    (token,) = tokens
    if token.value != "array":
        return int(_whole(int, tokens))
    if not (index := os.environ.get("SLURM_ARRAY_TASK_ID", "")).isdigit():
        raise ValueError("array works only in a SLURM job array (sbatch --array=0-9): no SLURM_ARRAY_TASK_ID")
    return int(index)


def _algorithm(kind: Any, tokens: Sequence[Any]) -> str:
    return full_name(tokens[-1].value)


CONVERTERS = {"seed": _seed, "algorithm": _algorithm}
"""How the words of the option of this name become its value."""

Several = Parameter(converter=_whole, consume_multiple=(1, None), negative="", allow_repeating=False)
"""Makes an option take several integers, as in --hidden 64 32."""

PARSED = {
    int: Parameter(converter=_whole),
    tuple[int, ...]: Several,
    tuple[float, ...]: Parameter(consume_multiple=(1, None), allow_repeating=False),
    tuple[str, ...]: Parameter(consume_multiple=(1, None)),
}
"""How the words of an option of this type become its value, where that is not the library's way."""


def with_flags(only: Collection[str] | None = None, helps: Mapping[str, str] = {}) -> Callable[[Kind], Kind]:
    """Return a decorator that tells the parser about the options of a dataclass.

    A command may take `only` some of them, and explain some by other `helps`.
    """

    def annotated(kind: Kind) -> Kind:
        hints, annotations = get_type_hints(kind), {}
        for name, declared in declarations(kind).items():
            hint = hints[name]
            usual = Parameter(
                help=helps.get(name, declared.help),
                group=GROUPS[declared.heading],
                negative="",
                alias=declared.alias,
                choices=declared.choices or None,
                show=not declared.is_internal and (only is None or name in only),
                parse=only is None or name in only,
            )
            parsed = [PARSED[one] for one in (hint, *get_args(hint)[:1]) if one in PARSED][:1]
            if name in CONVERTERS:
                parsed = [Parameter(converter=CONVERTERS[name])]
            annotations[name] = Annotated[hint, usual, *parsed]
        kind.__annotations__ = annotations
        return kind

    return annotated


@with_flags()
class FileFlags(FileOptions):
    """The options of files, as `eval` and `predict` take them."""


@with_flags()
class DataFlags(DataOptions):
    """The options of data, as `data` takes them."""
