"""Operations that the tape records: primitives, whose rules are traced themselves, and steps, whose backward is not.

A rule gets the result and the operands of one call, and returns the pull of one operand. The tape keeps only what that
pull refers to:

    lambda y, a, b: lambda dy: dy * b          the left operand of a product: b stays, a and y may go

A pull may return the shape and the type of the result: the backward sums what was broadcast, and converts the type.
Complex gradients are those of a holomorphic function, df/dz, so most rules need no conjugate; `grad` returns theirs.
"""

from collections.abc import Callable, Sequence
from types import MethodType
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process import set_to
from mpitrain.base.process.capturing import CAPTURE, one_call
from mpitrain.errors import UsageError
from mpitrain.ops.cast import is_half, wide_type
from mpitrain.ops.tape.refusals import refusal, users_line
from mpitrain.ops.tape.tape import OPEN, Pull, Step, Tape
from mpitrain.ops.tape.traced import (
    FUNCTIONS,
    Distributed,
    Operand,
    Traced,
    alias,
    check_subclass,
    constant,
    is_array,
    is_inexact,
    plain,
    recorded,
    resolved,
    tapes_of,
    watch,
)

Rule = Callable[..., Pull]
Function = Callable[..., Any]

bound: Callable[[Function, Any], Pull] = MethodType
"""Returns a function with its first argument given. That is one object where a closure is three: for the short ways."""


def implements(*functions: Any) -> Callable[[Function], Function]:
    """Return a decorator that enters a function into the table, for these functions of NumPy."""

    def enter(own: Function) -> Function:
        FUNCTIONS.update(dict.fromkeys(functions, own))
        return own

    return enter


def primitive(
    compute: Function, rules: Sequence[Rule] | Function, keeps: bool = True, shared: bool = False
) -> Function:
    """Return a function that computes on plain or traced arrays, and records what it does with traced ones.

    Args:
        compute: Takes the operands as plain arrays or Python numbers, and options by keyword. It returns one array.
        rules: The rule of each operand. For any number of operands: one rule, which first takes an operand's number.
        keeps: Whether a pull refers to an operand. Then plain operands are copied, since their owner may change them.
        shared: Whether it is a collective. Then all open tapes record it, and their backward never skips it.
    """
    first = rules if callable(rules) else rules[0]
    is_unary = not callable(rules) and len(rules) == 1 and not shared  # such a function has a short way

    def run(*operands: Any, **options: Any) -> Array:
        if is_unary and type(x := operands[0]) is Traced and x.tape.recording and type(x.value) is not Traced:
            y = compute(x.value, **options)
            return recorded(y, x.tape, (y.shape, y.dtype, x.place, first(y, x.value, **options)))
        wrapped, is_ready = False, True  # ready: no operand needs to be resolved, converted or copied
        for x in operands:
            if type(x) is Traced and x.tape.recording:
                wrapped = True
            elif type(x) is not float and type(x) is not int:
                is_ready = False
                if isinstance(x, Operand):
                    if isinstance(x, Distributed):
                        return x.apply(run, *operands, **options)
                    wrapped = True
        if shared and CAPTURE.get() is not None:
            raise refusal("graphs: this is a collective, expected no exchange in a pass; omit graphs")
        if not (wrapped or shared):
            return compute(*operands, **options)
        values = prepared(operands, keeps) if wrapped and not is_ready else operands
        if shared and is_inexact(values[0].dtype):
            values = [_on_tapes(x, OPEN.get()) for x in values]
        y = apply(values, options)
        return constant(y) if wrapped and type(y) is not Traced else y

    def apply(values: Sequence[Any], options: dict[str, Any]) -> Array:
        tape = _innermost(values)
        if tape is None:
            return compute(*values, **options)
        inner = [x.value if type(x) is Traced and x.tape is tape else alias(x) for x in values]
        y = apply(inner, options)
        entry = [y.shape, y.dtype]
        for number, x in enumerate(values):
            if type(x) is Traced and x.tape is tape:
                pull = rules(number, y, *inner, **options) if callable(rules) else rules[number](y, *inner, **options)
                entry += x.place, pull
        result = recorded(y, tape, tuple(entry))
        if shared:
            tape.always[result.place] = namespace(plain(y))
            tape.collectives.append(result.place)
        return result

    return run


def _innermost(values: Sequence[Any]) -> Tape | None:
    found = None
    for x in values:
        if type(x) is Traced and (found is None or x.tape.number > found.number):
            found = x.tape
    return found


def _on_tapes(x: Array, tapes: Sequence[Tape]) -> Array:
    """Return the same array with a place on each of the `tapes`."""
    if not tapes:
        return x
    if type(x) is Traced and x.tape is tapes[-1]:
        return Traced(_on_tapes(x.value, tapes[:-1]), x.tape, x.place)
    return watch(_on_tapes(x, tapes[:-1]), tapes[-1])


def prepared(operands: Sequence[Any], keeps: bool = False) -> list[Any]:
    """Return the operands resolved, and on the device of the traced ones.

    Plain arrays and all integers take the precision of the traced floats. So `x / np.sqrt(64)` stays float32.
    """
    values = [resolved(x) for x in operands]
    if len(values) == 1:
        return values
    xp, precision, is_recorded = np, None, False
    for given, x in zip(operands, values, strict=True):
        if isinstance(given, Operand):
            is_recorded = is_recorded or type(x) is Traced
            if xp is np:
                xp = namespace(plain(x))
            if precision is None and is_inexact(x.dtype):
                precision = x.dtype if x.dtype.kind != "c" else np.finfo(x.dtype).dtype
    for number, (given, x) in enumerate(zip(operands, values, strict=True)):
        if type(x) is not Traced and type(x) not in (int, float, complex, bool):
            is_own = isinstance(given, Operand)
            values[number] = _constant(x, xp, precision, is_own, copy=keeps and is_recorded and not is_own)
    return values


def _constant(x: Any, xp: Any, precision: Any, is_own: bool, copy: bool) -> Any:
    """Return an operand without a gradient on the device `xp`. If it `is_own`, it came as a traced array."""
    if isinstance(x, np.number) and not is_own and precision is not None:
        return one_call(np.number.item, x)
    if holds_operands(x):
        return resolved(FUNCTIONS[np.stack](x))
    check_subclass(x)
    given = array = x if namespace(x) is not np else one_call(np.asarray, x)
    if precision is not None and not (is_own and is_inexact(array.dtype)):
        kind = np.result_type(wide_type(precision), np.complex64) if array.dtype.kind == "c" else precision
        array = array.astype(kind, copy=False)
    if xp is not np and namespace(array) is np:
        return xp.asarray(array)
    return snapshot(array) if copy and array is given else array


def holds_operands(x: Any) -> bool:
    """Return whether this is a list or a tuple with traced arrays in it, at any depth."""
    return isinstance(x, list | tuple) and any(isinstance(part, Operand) or holds_operands(part) for part in x)


def snapshot(x: Array) -> Array:
    """Return the present numbers of a plain array, which its owner cannot change. What was broadcast stays so."""
    if 0 in x.strides and x.size:
        return namespace(x).broadcast_to(copied(unbroadcast(x)), x.shape)
    return copied(x)


def unbroadcast(x: Array) -> Array:
    """Return a view of a plain array in which each axis that was broadcast has length 1."""
    return x[tuple(slice(None if stride else 1) for stride in x.strides)]


def copied(x: Array) -> Array:
    """Return a contiguous copy of a plain array."""
    y = empty(x.shape, x.dtype, namespace(x))
    y[...] = x
    return y


def zeros(shape: tuple[int, ...], dtype: Any, xp: Any) -> Array:
    """Return a plain array of zeros, from the pool."""
    y = empty(shape, dtype, xp)
    y[...] = 0
    return y


StepPull = Callable[[list[Array], Any], Sequence[Array | None]]


def record_step(tape: Tape, inputs: Sequence[Any], outputs: Sequence[Any], pull: StepPull) -> list[Traced]:
    """Record on one tape that the `outputs` were computed from these resolved `inputs`, and return them traced."""
    places = [_place_on(x, tape) for x in inputs]
    step = Step(places, [(y.shape, y.dtype, namespace(plain(y))) for y in outputs], pull)
    tape.entries.extend([step, *((y.shape, y.dtype) for y in outputs)])  # at once: nothing comes between them
    place = len(tape.entries) - 1
    while place > 0 and tape.entries[place] is not step:
        place -= 1
    return [Traced(alias(y), tape, place + 1 + number) for number, y in enumerate(outputs)]


def _place_on(x: Any, tape: Tape) -> int | None:
    while type(x) is Traced:
        if x.tape is tape:
            return x.place
        x = x.value
    return None


def tapes_in(arrays: Sequence[Any]) -> list[Tape]:
    """Return all tapes on which some of these resolved arrays have a place, the outermost first."""
    return sorted({tape for x in arrays for tape in tapes_of(x)}, key=lambda tape: tape.number)


def record_first_order(
    name: str,
    inputs: Sequence[Any],
    outputs: Sequence[Any],
    pull: Callable[[list[Array]], Sequence[Array | None]],
    tapes: Sequence[Tape],
) -> list[Any]:
    """Record on these `tapes` an operation whose `pull` takes plain arrays, and return its `outputs` traced.

    An outer tape cannot see what that pull computes. So its results get a place there that refuses a gradient, by the
    operation's `name`.
    """
    for tape in tapes:
        line = users_line() if any(outer.number < tape.number for outer in OPEN.get()) else ""
        depends = tapes_in(outputs)
        outputs = record_step(tape, inputs, outputs, _guarded(name, line, pull, depends))
    return list(outputs)


def _guarded(name: str, line: str, pull: Function, depends: Sequence[Tape]) -> StepPull:
    def refuse(gradients: list[Array], sink: Any) -> Any:
        raise UsageError(
            f"{line}: {name} has no second derivative: expected NumPy's functions, or the layers that "
            f"docs/reference/layers.md lists, in a function whose gradient is differentiated again; to treat that "
            f"gradient as a constant, use nn.stop_gradient"
        )

    def guarded(gradients: list[Array], sink: Any) -> list[Array | None]:
        outer = sorted({*depends, *tapes_in(gradients)}, key=lambda tape: tape.number)
        with set_to(OPEN, ()):
            found = list(pull([plain(dy) for dy in gradients]))
        for tape in outer:
            found = [dx if dx is None else record_step(tape, (), [dx], refuse)[0] for dx in found]
        return found

    return guarded


def fitted(x: Any, like: Array | None, is_shared: bool = False) -> Any:
    """Return a plain array without gaps, on the device of `like`, and with its type if it has real floats.

    If its memory `is_shared`, the result is never the array itself.
    """
    if x.__class__ is not np.ndarray:
        if not is_array(x):
            return x
        x = one_call(np.asarray, x) if isinstance(x, np.generic) else x
    given = x
    if like is not None and (x.dtype != like.dtype or x.__class__ is not like.__class__):
        if x.dtype != like.dtype and (x.dtype.kind == "f" or is_half(x.dtype)):
            x = x.astype(like.dtype)
        x = one_call(namespace(like).asarray, x) if isinstance(x, np.ndarray) else x
    return copied(x) if not x.flags.c_contiguous or (is_shared and x is given) else x
