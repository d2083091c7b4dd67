"""An assignment such as `dropout.p = 0` takes effect, or raises in that line.

Most arguments of a constructor are kept under their own names, and read in each pass. Others are used up, as the
`stride` of a convolution is by its window. To set one of those would only change what the object prints.
"""

import inspect
import sys
from collections.abc import Callable
from functools import cache, partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Protocol
from weakref import WeakValueDictionary

from mpitrain.base.process.ownership import is_ours
from mpitrain.base.scalars import NativeArguments
from mpitrain.errors import UsageError

CLOSE_IT = "a trainer is under way with it; call trainer.close() first, and then make a new trainer"


class Holder(Protocol):
    """A trainer, which has read its model and its learners once."""

    resources: Any

    @property
    def _is_under_way(self) -> bool: ...


HOLDERS: WeakValueDictionary[int, Holder] = WeakValueDictionary()
"""The latest trainer of each layer and learner, by the id of that object."""


def is_held(thing: object) -> bool:
    """Return whether a layer or a learner belongs to a trainer that is open."""
    holder = HOLDERS.get(id(thing))
    return holder is not None and not holder.resources.closed


def is_in_training(thing: object) -> bool:
    """Return whether a layer or a learner belongs to a trainer that has steps left to take."""
    holder = HOLDERS.get(id(thing))
    return holder is not None and holder._is_under_way


def parameters_of(making: Callable[..., Any]) -> set[str]:
    """Return the names of the arguments that a class, a function or a `partial` of one takes."""
    kind = making.func if isinstance(making, partial) else making
    takes = dict(inspect.signature(kind).parameters)
    passes_on = any(one.kind is one.VAR_KEYWORD for one in takes.values())
    for base in getattr(kind, "__mro__", ()):  # a constructor with **keywords takes those of the next one
        if passes_on and inspect.isfunction(constructor := vars(base).get("__init__")):
            own = inspect.signature(constructor).parameters
            takes |= own
            passes_on = any(one.kind is one.VAR_KEYWORD for one in own.values())
    return set(takes)


@cache
def constructor_parameters(kind: type) -> tuple[tuple[str, bool], ...]:
    """Return the parameters of a class's constructor and those of its bases, each with whether mpitrain defines it."""
    found = []
    for base in kind.__mro__:
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            for one in list(inspect.signature(constructor).parameters.values())[1:]:
                if not (is_ours(base) and one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD)):
                    found.append((one.name, is_ours(base)))
    return tuple(found)


@cache
def _our_arguments(kind: type) -> frozenset[str]:
    return frozenset(name for name, is_built_in in constructor_parameters(kind) if is_built_in)


class CheckedAttributes(NativeArguments):
    """A base class that raises `UsageError` if a program sets an argument of one of our constructors in vain."""

    _fixed_arguments: ClassVar[tuple[str, ...]] = ()  # they are attributes, but others were derived from them
    _reads_records: ClassVar[bool] = True  # in each pass, such as a layer's `window`: so they may be replaced

    def _takes_argument(self, name: str) -> bool:
        """Return whether one of our constructors of this object has an argument of this name."""
        return name in _our_arguments(type(self))  # type: ignore[arg-type]

    def _why_in_vain(self, name: str) -> str:
        """Return why it has no effect to set an argument, and the remedy; "" if it has."""
        if name in self._fixed_arguments or not hasattr(self, name):
            return f"only the constructor reads it; make a new {type(self).__name__} with that argument"
        return ""

    def _why_unread(self, name: str, value: Any) -> str:
        """Return why it has no effect to set an attribute that is no argument, and the remedy; "" if it may have."""
        return ""

    def _set_argument(self, name: str, value: Any) -> None:
        """Set an argument, and all that follows from it."""
        super().__setattr__(name, value)

    if not TYPE_CHECKING:  # mypy would allow any attribute

        def __setattr__(self, name: str, value: Any) -> None:
            caller = sys._getframe(1)
            while caller.f_code.co_name == "__setattr__" and caller.f_back is not None:
                caller = caller.f_back
            if is_ours(caller):
                return super().__setattr__(name, value)
            is_argument, old = self._takes_argument(name), vars(self).get(name)
            if is_argument and self._reads_records and hasattr(value, "_fields") and type(value) is type(old):
                return super().__setattr__(name, value)
            # The methods of a subclass may keep an attribute of any name for themselves.
            if caller.f_locals.get("self") is not self:
                if type(value) is type(old) is int and value == old:
                    return None
                why = "" if value is old else self._why_unread(name, value)
                if why := why or (self._why_in_vain(name) if is_argument else ""):
                    raise UsageError(f"{type(self).__name__}.{name} = ... has no effect: {why}")
            return self._set_argument(name, value) if is_argument else super().__setattr__(name, value)


def names_in(code: CodeType) -> set[str]:
    """Return the globals and attributes that some code names, also in its comprehensions and inner functions."""
    return set(code.co_names).union(*(names_in(one) for one in code.co_consts if isinstance(one, CodeType)))


def globals_of(function: FunctionType) -> dict[str, Any]:
    """Return the globals that a function names."""
    names = sorted(names_in(function.__code__))
    return {name: function.__globals__[name] for name in names if name in function.__globals__}
