"""Every column is accounted for: a reader gives each column or key a role, and the schema stores these."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from mpitrain.data.wording import listed

Use = Literal["input", "target", "unused"]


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
