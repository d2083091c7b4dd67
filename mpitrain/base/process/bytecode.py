"""The one reader of a program's bytecode: which dotted names a function reads, and what becomes of their values.

    return self.head(x) / self.config["heat"]      self.head is called; self.config["heat"] goes into the result
    if self.verbose:                               self.verbose is only tested
    np.tanh(h, out=self.scratch)                   self.scratch may be written

Nothing is run. Whoever uses this must stay right where it says `unknown`.
"""

import dis
import sys
from bisect import bisect_left
from collections.abc import Iterator
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Literal, NamedTuple

VERSION = f"{sys.implementation.cache_tag} {sys.flags.optimize}" + (" single" if sys.version_info >= (3, 13) else "")
"""Code of the same version can be compared by `plain_code`."""

Fate = Literal["result", "stored", "tested", "dropped", "written", "unknown"]
"""What becomes of all that a statement computes of a value: it is returned or iterated, stored in a variable, tested
by a branch, dropped as the result of `print` is, or written into an item or an attribute."""

Scope = Literal["global", "local", "import", "expression"]
"""Where a dotted name begins. In `blocks[i].scale`, that of `scale` is an expression."""

SCOPES: dict[str, Scope] = {"LOAD_GLOBAL": "global", "LOAD_NAME": "global", "IMPORT_NAME": "import"}
SCOPES |= dict.fromkeys(("LOAD_FAST", "LOAD_FAST_CHECK", "LOAD_DEREF"), "local")
ATTRIBUTES = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "IMPORT_FROM")
CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT")
SCOPES |= dict.fromkeys(ATTRIBUTES, "expression")

FATES: dict[str, Fate] = {
    "POP_TOP": "dropped",
    "RAISE_VARARGS": "dropped",
    "BEFORE_WITH": "dropped",
    "UNPACK_SEQUENCE": "unknown",
}
FATES |= dict.fromkeys(("RETURN_VALUE", "YIELD_VALUE", "LIST_APPEND", "GET_ITER"), "result")
FATES |= dict.fromkeys(("STORE_FAST", "STORE_DEREF"), "stored")
FATES |= dict.fromkeys(("STORE_ATTR", "STORE_GLOBAL", "STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR"), "written")


class Key(NamedTuple):
    """A constant subscript in a dotted name; or, behind `get`, the first argument."""

    value: Any


class Name(NamedTuple):
    """One place where code reads a dotted name.

    Attributes:
        scope: Where it begins. Variables of an outer function count as local.
        parts: Its variable, attributes and keys, such as ("self", "config", Key("heat")).
        line: The line of its beginning.
        fate: See `Fate`.
        variable: The variable that gets what is `stored`.
        is_alias: That variable gets the very value.
        is_item: It gets an item or a slice of it, which may be a view.
        arguments: How many it is called with; None if it is not called.
        callee: The parts of the name that it is an argument of, if any.
        beside_out: It goes into a call that has the keyword `out`.
    """

    scope: Scope
    parts: tuple[Any, ...]
    line: int | None
    fate: Fate = "unknown"
    variable: str = ""
    is_alias: bool = False
    is_item: bool = False
    arguments: int | None = None
    callee: tuple[Any, ...] = ()
    beside_out: bool = False


class _Step(NamedTuple):
    """An instruction that does one thing. `value` is its constant, its name, or the offset to which it jumps."""

    name: str
    number: int | None
    value: Any
    offset: int
    line: int | None
    effect: int  # on the height of the stack, unless it jumps


def _steps(code: CodeType) -> list[_Step]:
    """Return the instructions of a function. From Python 3.13 on, two on one line may be fused: those are parted."""
    steps = []
    for one in dis.get_instructions(code):
        name, line = one.opname.replace("_BORROW", ""), one.positions and one.positions.lineno
        if name.count("_FAST") == 2:
            for half, number, value in zip(name.split("_")[::2], divmod(one.arg or 0, 16), one.argval, strict=True):
                steps.append(_Step(f"{half}_FAST", number, value, one.offset, line, 1 if half == "LOAD" else -1))
        elif name not in ("NOP", "EXTENDED_ARG", "NOT_TAKEN"):
            value = code.co_consts[one.arg or 0] if one.opcode in dis.hasconst else one.argval
            name = "BINARY_SUBSCR" if (name, one.argrepr) == ("BINARY_OP", "[]") else name
            effect = dis.stack_effect(one.opcode, one.arg, jump=False)
            effect = {"PRECALL": 0, "CALL": -1 - (one.arg or 0)}.get(name, effect)  # as from Python 3.12 on
            if name == "LOAD_SPECIAL" and steps[-1].name == "COPY":  # as Python 3.14 begins a `with`
                steps[-1] = steps[-1]._replace(name="BEFORE_WITH")
            steps.append(_Step(name, one.arg, value, one.offset, line, effect))
    return steps


def plain_code(code: CodeType) -> list[tuple[str, Any]]:
    """Return the instructions of a function without what depends on its layout, or on the file around it."""
    steps = [step for step in _steps(code) if step.name != "PUSH_NULL"]
    offsets = [step.offset for step in steps]

    def argument(step: _Step) -> Any:
        opcode = dis.opmap.get(step.name)
        if opcode in dis.hasconst:
            if isinstance(step.value, CodeType):
                return plain_code(step.value)
            return sorted(map(repr, step.value)) if isinstance(step.value, frozenset) else step.value
        if opcode in dis.hasjrel:
            return bisect_left(offsets, step.value)
        return step.value if opcode in dis.hasname else step.number

    return [(step.name.replace("LOAD_METHOD", "LOAD_ATTR"), argument(step)) for step in steps]


def function_of(value: Any) -> Any:
    """Return the function behind a property, a static method or a module's `__call__`. Other values stay."""
    if isinstance(value, property | cached_property):
        return value.fget if isinstance(value, property) else value.func
    if isinstance(value, staticmethod | classmethod):
        return value.__func__
    return vars(value).get("own_code", value) if isinstance(value, FunctionType) else value


def with_inner_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function, and that of the functions and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from with_inner_code(constant)


@lru_cache(maxsize=4096)
def assigned_by(code: CodeType) -> frozenset[str]:
    """Return the names of the attributes, globals and outer variables that a function or its inner code assigns."""
    return frozenset(
        step.value
        for inner in with_inner_code(code)
        for step in _steps(inner)
        if step.name in ("STORE_ATTR", "STORE_GLOBAL")
        or (step.name == "STORE_DEREF" and step.value in code.co_freevars)
    )


def all_names_in(code: CodeType) -> list[Name]:
    """Return the dotted names that a function and its inner code read."""
    return [name for inner in with_inner_code(code) for name in names_in(inner)]


def names_in(code: CodeType) -> tuple[Name, ...]:
    """Return the dotted names that a function reads, without those of its inner code."""
    return _names_in(code, code.co_firstlineno)


@lru_cache(maxsize=4096)
def _names_in(code: CodeType, _: int) -> tuple[Name, ...]:
    steps, names, at = _steps(code), [], 0
    places = {step.offset: place for place, step in reversed([*enumerate(steps)])}
    callees: dict[int, tuple[Any, ...]] = {}  # by the place of the call
    heads: dict[int, Name] = {}  # the first name of each statement whose result is dropped, by its end
    while at < len(steps):
        first, at = steps[at], at + 1
        if first.name == "MATCH_CLASS":  # whose keywords are attributes
            names += [Name("expression", (key,), first.line) for key in steps[at - 2].value]
        if first.name not in SCOPES:
            continue
        parts, begun = [first.value], at - 1
        while at + 1 < len(steps):
            step, following = steps[at : at + 2]
            if step.name in ATTRIBUTES and step.name != "LOAD_SUPER_ATTR":
                parts.append(step.value)
            elif step.name in CONSTANTS and following.name == "BINARY_SUBSCR" and isinstance(step.value, str | int):
                parts.append(Key(step.value))
                at += 1
            else:
                break
            at += 1
        if names and _is_attribute_by_name(names[-1], steps, begun, at):
            parts.append(steps[at].value)
            names.pop()
        if parts[-1] == "get" and steps[at].name in CONSTANTS and isinstance(steps[at].value, str | int):
            parts.append(Key(steps[at].value))
        name, taker, end = _with_fate(Name(SCOPES[first.name], tuple(parts), first.line), steps, places, at)
        if steps[taker].name in ("CALL", "CALL_KW", "CALL_FUNCTION_EX"):
            if taker in callees:
                name = name._replace(callee=callees[taker])
            else:
                name, callees[taker] = name._replace(arguments=steps[taker].number or 0), name.parts
        if name.fate == "dropped" and (head := heads.setdefault(end, name)) is not name:
            if head.parts[-1] == "add_loss":
                name = name._replace(fate="result")
            elif head.scope == "local" and head.parts[1:] in (("append",), ("extend",)):
                name = name._replace(fate="stored", variable=head.parts[0], is_item=False)
        names.append(name)
    return tuple(names)


def _is_attribute_by_name(before: Name, steps: list[_Step], begun: int, at: int) -> bool:
    """Return whether the name from the step `begun` up to `at` is the `x` in `getattr(x, "constant")` or `hasattr`."""
    if before.parts not in (("getattr",), ("hasattr",)) or steps[begun - 1].value != before.parts[0]:
        return False
    if steps[at].name not in CONSTANTS or not isinstance(steps[at].value, str):
        return False
    height = 0  # above the constant, until the call takes it
    for step in steps[at + 1 :]:
        height += step.effect
        if "JUMP" in step.name or height < 0 or (height == 0 and step.effect < 0):
            return step.name == "CALL" and height == -3
    return False


def _with_fate(name: Name, steps: list[_Step], places: dict[int, int], at: int) -> tuple[Name, int, int]:
    """Follow the value on top of the stack from the step `at` to the end of its statement.

    Return the name with what has become of it, the place of the first step that has taken it, and that of the end.
    """
    height, taker, has_out = 1, 0, False  # the height counts from the value, or from what was made of it
    while at < len(steps) and "BACKWARD" not in (step := steps[at]).name:
        if step.name in ("JUMP_FORWARD", "FOR_ITER"):  # over the other branch, or the loop of a comprehension
            height += (1 if sys.version_info >= (3, 12) else -1) if step.name == "FOR_ITER" else 0
            at = places.get(step.value, len(steps))
            continue
        height += step.effect
        if step.name in ("KW_NAMES", "LOAD_CONST") and isinstance(step.value, tuple):
            has_out = "out" in step.value
        fate: Fate | None = "tested" if "JUMP" in step.name else FATES.get(step.name)
        if fate is not None and height <= max(0, step.effect + 1):
            variable = step.value if fate == "stored" else ""
            return name._replace(fate=fate, variable=variable, is_alias=bool(variable) and not taker), taker or at, at
        if fate is None and height <= 1 and step.effect < 0:
            is_item = step.name in ("BINARY_SUBSCR", "BINARY_SLICE") and (name.is_item or not taker)
            height, taker = 1, taker or at
            name = name._replace(is_item=is_item, beside_out=name.beside_out or has_out)
        if step.name.startswith(("RETURN", "RAISE", "RERAISE")):
            break
        has_out &= not step.name.startswith("CALL")
        at += 1
    return name, taker, at
