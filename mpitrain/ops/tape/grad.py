"""The gradient of a function of arrays, as a function. Calls may be nested, for higher derivatives."""

from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.process.capturing import one_call
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.tape.backward import Backward
from mpitrain.ops.tape.primitive import copied, zeros
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.tape import OPEN, Parts, Tape
from mpitrain.ops.tape.traced import (
    Distributed,
    Operand,
    Traced,
    alias,
    check_subclass,
    constant,
    flattened,
    is_array,
    is_inexact,
    mapped,
    plain,
    resolved,
    watch,
)


def value_and_grad(
    function: Callable[..., Any], argnums: int | Sequence[int] = 0, has_aux: bool = False
) -> Callable[..., Any]:
    """Make a function that returns the result of `function` and its gradient.

        >>> value, gradient = mpitrain.value_and_grad(lambda x: (x**2).sum())(np.array([1.0, 2.0]))
        >>> print(value, gradient)
        5.0 [2. 4.]

    The function may use NumPy, layers, collectives, and `grad` itself.
    docs/reference/automatic-differentiation.md lists what has a gradient.

    Args:
        function: Returns one real number.
        argnums: The position of the argument whose gradient is wanted, or several positions. Such an argument is an
            array of floats, a number, or tuples, lists and dicts of those.
        has_aux: The function returns a pair: that number, and anything else that is to be handed on.

    Returns:
        A function with the same arguments. It returns the result, and a gradient that is shaped like the argument; for
        several positions, a tuple of them. A complex z has the gradient d/d(Re z) + i d/d(Im z), as in PyTorch.

    Raises:
        UsageError: The result is not one real number, an argument has integers, or a gradient would be lost.
    """
    return differentiated(function, argnums, has_aux, gives_zeros=True)


def differentiated(
    function: Callable[..., Any], argnums: int | Sequence[int], has_aux: bool, gives_zeros: bool
) -> Callable[..., Any]:
    """Do what `value_and_grad` does. Unless it `gives_zeros`, an array that the result does not depend on gets None."""

    @wraps(function, updated=())
    def both(*arguments: Any, **options: Any) -> tuple[Any, Any]:
        positions = _positions(argnums, len(arguments))
        given, nested = flattened([arguments[position] for position in positions])
        wrapped = any(isinstance(x, Operand) for x in given)
        with Tape().opened() as tape:
            inputs = [None if x is None else watch(_checked_input(x), tape) for x in given]
            chosen = dict(zip(positions, nested(map(alias, inputs)), strict=True))
            result = function(*(chosen.get(at, argument) for at, argument in enumerate(arguments)), **options)
            y = _checked_result(result, has_aux)
            result = mapped(lambda x: _without(tape, x, wrapped), result)
        backward = Backward(tape)
        if type(y) is Traced and y.tape is tape:
            seed = namespace(plain(y)).ones(y.shape, y.dtype)
            backward.add(y.place, seed if tape.parts is None else seed * tape.parts.is_first)
        backward.run_to()
        if not OPEN.get():  # else that is left to whoever has opened the outermost tape
            raise_bad_index()
        gives_all = gives_zeros or tape.parts is not None  # other ranks may have a part of it
        gradients = nested([None if x is None else _finished(backward, x, wrapped, gives_all) for x in inputs])
        if tape.parts is not None:
            gradients = mapped(partial(_completed, tape.parts), gradients, local=False)
        return result, gradients[0] if isinstance(argnums, int | np.integer) else tuple(gradients)

    return both


def grad(function: Callable[..., Any], argnums: int | Sequence[int] = 0, has_aux: bool = False) -> Callable[..., Any]:
    """Make a function that returns the gradient of `function`.

        >>> print(mpitrain.grad(mpitrain.grad(lambda x: x**3))(2.0))
        12.0

    Args:
        function: Returns one real number. It may use NumPy, layers, collectives, and `grad` itself.
        argnums: The position of the argument whose gradient is wanted, or several positions; see `value_and_grad`.
        has_aux: The function returns a pair: that number, and anything else. The new one returns the gradient and that.

    Raises:
        UsageError: The result is not one real number, an argument has integers, or a gradient would be lost.
    """
    both = value_and_grad(function, argnums, has_aux)

    @wraps(function, updated=())
    def gradient(*arguments: Any, **options: Any) -> Any:
        result, found = both(*arguments, **options)
        return (found, result[1]) if has_aux else found

    return gradient


def _positions(argnums: int | Sequence[int], count: int) -> list[int]:
    given = [argnums] if isinstance(argnums, int | np.integer) else list(argnums)
    if not all(-count <= at < count for at in given) or len({at % count for at in given}) < len(given):
        raise refusal(
            f"grad: argnums={argnums}, expected different positions among the {count} arguments without a name"
        )
    return [at % count for at in given]


def _checked_input(x: Any) -> Array:
    check_subclass(x)
    is_foreign = not isinstance(x, Operand | np.generic)  # its owner may change it while the function runs
    x = one_call(np.asarray, x)[()] if isinstance(x, float | complex) else resolved(x)
    if not is_array(x) or not is_inexact(x.dtype):
        found = f"an array of {x.dtype}" if is_array(x) else f"a value of type {type(x).__name__}"
        raise refusal(f"grad: the argument has {found}, expected arrays of floats, or numbers such as 2.0")
    return copied(x) if is_foreign and not isinstance(x, np.generic) else x


def _checked_result(result: Any, has_aux: bool) -> Array:
    if has_aux and not (isinstance(result, tuple | list) and len(result) == 2):
        found = "one array" if is_array(result) else f"a {type(result).__name__}"
        raise refusal(f"grad: the function returns {found}, expected a pair, since has_aux is set")
    y = resolved(result[0] if has_aux else result)
    y = one_call(np.asarray, y) if isinstance(y, int | float) else y
    if not is_array(y) or y.size != 1 or y.dtype.kind == "c":
        found = f"{y.dtype} of shape {y.shape}" if is_array(y) else f"a {type(y).__name__}"
        raise refusal(f"grad: the function returns {found}, expected one real number; sum it, or set has_aux for more")
    return alias(y)


def _without(tape: Tape, x: Any, wrapped: bool) -> Any:
    """Return a result as the caller of the function sees it. It stays traced if the arguments were `wrapped` so."""
    if not isinstance(x, Traced):
        return x
    x = x.resolved()
    x = alias(x.value) if type(x) is Traced and x.tape is tape else x
    x = x[()] if x.__class__ is np.ndarray and not x.ndim else x
    return constant(x) if wrapped and type(x) is not Traced else x


def _completed(parts: Parts, gradient: Array | None) -> Array | None:
    """Return the gradient of an argument. If all ranks hold that argument, add up their parts of it."""
    return gradient if gradient is None or isinstance(gradient, Distributed) else parts.total(gradient)


def _finished(backward: Backward, x: Traced, wrapped: bool, gives_zeros: bool) -> Array | None:
    """Return the gradient of an input as an array of its own. If it has none: None, unless it `gives_zeros`."""
    is_unshared = backward.is_unshared(x.place)
    gradient = backward.take(x.place)
    if gradient is None:
        if not gives_zeros:
            return None
        gradient = zeros(x.shape, x.dtype, namespace(plain(x)))
    if x.dtype.kind == "c":
        gradient = np.conjugate(gradient)
    if type(gradient) is Traced:
        return alias(gradient)
    if wrapped:
        return constant(gradient)
    if not is_unshared:
        gradient = copied(gradient)
    return gradient[()] if isinstance(plain(x), np.generic) else gradient
