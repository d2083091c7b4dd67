"""The keys of a schema that describe a table: its columns, their ranges, and the role of each.

Every column is accounted for: a reader gives each column or key a role, and the schema stores these.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np

from mpitrain.data.wording import folded, listed

ColumnKind = Literal["number", "category", "date", "text"]
Use = Literal["input", "target", "unused"]

PERIODS = np.array([365.2425, 7, 1])
"""The periods, in days, of the sines and cosines that a date becomes."""


class Column(NamedTuple):
    """A column of a table, and how its cells become inputs."""

    name: str
    kind: ColumnKind
    spelling: str = ""  # of numbers: the decimal mark; of dates: dmy, mdy, ymd, excel; of texts: how lists are read
    unit: str = ""  # stands beside each number, such as "%"
    values: tuple[Any, ...] = ()  # the categories or ids that the model knows, in its order
    counts: tuple[int, ...] = ()  # of ratings: how often each id was trained on
    gaps: bool = False  # some cells were missing in training, so one more input says which

    @classmethod
    def from_dict(cls, content: Mapping[str, Any]) -> "Column":
        """Return the column of `content`, which is `_asdict` after a way through JSON."""
        return cls(**{**content, **{key: tuple(content.get(key, ())) for key in ("values", "counts")}})


class Quantity(NamedTuple):
    """The unit and the range that a table's column of numbers had in training. New data are compared with them."""

    name: str
    unit: str  # in its cells, or in the row below the header
    low: float
    high: float


class Role(NamedTuple):
    """What a `column` is used for; of an unused one, `why`."""

    column: str
    use: Use
    why: str = ""


class Roles:
    """The columns or keys that some data have, and the roles that their reader has given so far."""

    def __init__(self, columns: Iterable[str] = ()):
        self._roles: dict[str, Role | None] = dict.fromkeys(columns)

    def give(self, use: Use, columns: Iterable[str], why: str = "") -> None:
        """Give this role to those of the `columns` that have none yet. An unused column needs a reason."""
        assert why or use != "unused"
        self._roles |= {name: Role(name, use, why) for name in columns if self._roles.get(name, True) is None}

    @property
    def open(self) -> list[str]:
        """The columns that have no role yet."""
        return [name for name, role in self._roles.items() if role is None]

    def checked(self) -> tuple[Role, ...]:
        """Return the role of each column. Raise `AssertionError` if the reader has forgotten one."""
        if self.open:
            raise AssertionError(f"the reader has given no role to the columns {listed(self.open)}")
        return tuple(filter(None, self._roles.values()))


@dataclass(frozen=True, kw_only=True)
class TableKeys:
    """The part of a `Schema` that the readers of tables own."""

    columns: tuple[Column, ...] = field(
        default=(),
        metadata={
            "to_json": lambda columns: [column._asdict() for column in columns],
            "from_json": lambda columns: tuple(map(Column.from_dict, columns)),
        },
    )
    """The columns of a table that are inputs."""

    header: tuple[str, ...] = ()
    """All names of a table in order, for files that have no header."""

    identifiers: tuple[str, ...] = ()
    """The columns that only name the rows; `predict` copies them."""

    target_spelling: str = ""
    """How a table spells its first target, such as its decimal mark."""

    quantities: tuple[Quantity, ...] = field(
        default=(), metadata={"from_json": lambda rows: tuple(map(Quantity._make, rows))}
    )
    """The unit and the range of each column of numbers, also of those to predict."""

    missing: tuple[str, ...] = ()
    """The cells of a table that count as missing, as `--missing` has named them."""

    liked: float = 4.0
    """The least rating that counts as liked."""

    roles: tuple[Role, ...] = field(default=(), metadata={"from_json": lambda rows: tuple(Role(*row) for row in rows)})
    """For each column or key of the data, whether it is an input, a target or unused, and why."""

    judged_rows: int = field(default=0, repr=False, compare=False, metadata={"key": "_judged_rows"})
    """The number of rows in which copies were sought when the table was split; 0 if equal rows count as no copies."""

    @property
    def column_names(self) -> list[str]:
        """The names of the `columns`."""
        return [column.name for column in self.columns]

    def feature_names(self) -> list[str]:
        """Return a name for each feature that the model gets from the `columns`."""
        names = []
        for name, kind, *_, values, _, gaps in self.columns:
            if kind == "category":
                names += [f"{name}={value}" for value in values]
                continue
            waves = [f"{wave}(2 pi {name} / {period:.12g})" for wave in ("sin", "cos") for period in PERIODS]
            names += [name, *waves * (kind == "date"), *[f"{name} is missing"] * gaps]
        return names

    def feature_keys(self) -> list[tuple[Hashable, str]]:
        """Return for each feature a key that finds it in another table, in any case, and a name for messages."""
        features: list[tuple[Hashable, str]] = []
        for column, key in zip(self.columns, _without_case(self.column_names), strict=True):
            if column.kind == "category":
                values = zip(_without_case(column.values), column.values, strict=True)
                features += [((key, "category", own), f"{column.name}={value}") for own, value in values]
                continue
            features += [((key, column.kind, part), column.name) for part in range(7 if column.kind == "date" else 1)]
            features += [((key, "gaps"), f"whether {column.name} is missing")] * column.gaps
        return features


def _without_case(names: Sequence[str]) -> list[str]:
    """Return the case-folded `names`. Names that would then collide stay unchanged."""
    counts = Counter(map(folded, names))
    return [folded(name) if counts[folded(name)] == 1 else name for name in names]
