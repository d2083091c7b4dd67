"""A strategy that is yet to be made: its class and its arguments, in one record."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from mpitrain.base.process.assignments import parameters_of


@dataclass(frozen=True)
class Maker:
    """The `kind` of a strategy, which is a class or a function, and its keyword `arguments`. Call it to make one."""

    kind: Any
    arguments: Mapping[str, Any] = field(default_factory=dict)
    leading: tuple[Any, ...] = ()  # the positional arguments of a program's `partial`

    @classmethod
    def of(cls, given: Callable[..., Any]) -> "Maker":
        """Return the record of what a program has `given`: a class, a function, or a `functools.partial` of one."""
        if isinstance(given, partial) and type(given).__call__ is partial.__call__:
            inner = cls.of(given.func)
            return cls(inner.kind, {**inner.arguments, **given.keywords}, (*inner.leading, *given.args))
        return cls(given)

    def __call__(self, *given: Any, **keywords: Any) -> Any:
        return self.kind(*self.leading, *given, **{**self.arguments, **keywords})

    @property
    def name(self) -> str:
        """The name of the class or the function, for messages."""
        return getattr(self.kind, "__name__", type(self.kind).__name__)

    def takes(self, name: str) -> bool:
        """Return whether the class or the function has a parameter of this `name`."""
        return name in parameters_of(self.kind)

    def with_arguments(self, **arguments: Any) -> "Maker":
        """Return a record that has these `arguments`, too."""
        return replace(self, arguments={**self.arguments, **arguments})

    def with_fitting(self, **arguments: Any) -> "Maker":
        """Return a record that has those of the `arguments`, too, that it takes and that are not None."""
        return self.with_arguments(
            **{name: one for name, one in arguments.items() if one is not None and self.takes(name)}
        )
