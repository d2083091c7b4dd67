"""Rules for products of matrices, and for linear systems. `einsum` and `tensordot` become products of matrices."""

import math
import string
from collections import Counter
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_tuple

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.ops import matmul as ops
from mpitrain.ops.cast import is_half
from mpitrain.ops.tape.counting import count
from mpitrain.ops.tape.primitive import bound, copied, implements, primitive
from mpitrain.ops.tape.refusals import no_rule
from mpitrain.ops.tape.rules.elementwise import multiply, negative, passes
from mpitrain.ops.tape.rules.indexing import namespace_for
from mpitrain.ops.tape.rules.reductions import sum_
from mpitrain.ops.tape.rules.shapes import as_operand, diagonal, matrix_transpose, ravel, reshape, stack, transpose
from mpitrain.ops.tape.traced import Traced, first_distributed, recorded

_SMALL = 512  # elements of both factors, up to which NumPy is done before our kernel has begun


def _compute_matmul(a: Array, b: Array) -> Array:
    if a.shape[-1] != b.shape[-2]:
        raise ValueError(f"matmul: shapes {a.shape} and {b.shape} do not fit, expected (..., n) and (..., n, m)")
    xp = namespace(a)
    if a.dtype != b.dtype:
        kind = np.result_type(*(np.float32 if is_half(x.dtype) else x.dtype for x in (a, b)))
        a, b = a.astype(kind, copy=False), b.astype(kind, copy=False)
    stacks = np.broadcast_shapes(a.shape[:-2], b.shape[:-2]) if a.ndim + b.ndim > 4 else ()
    count((8 if a.dtype.kind == "c" else 2) * math.prod(stacks) * a.shape[-2] * a.shape[-1] * b.shape[-1])
    if a.dtype.kind in "biu" or (a.dtype.kind == "c" and xp is np):
        return xp.matmul(a, b)
    y = empty((*stacks, a.shape[-2], b.shape[-1]), a.dtype, xp)
    if len(stacks) < 2:
        return ops.matmul(a, b, y)
    ops.matmul(_as_stack(a, stacks), _as_stack(b, stacks), y.reshape(math.prod(stacks), *y.shape[-2:]))
    return y


def _as_stack(x: Array, stacks: tuple[int, ...]) -> Array:
    """Return matrices with one axis before them. If they must be copied, a transposed one stays transposed."""
    whole = namespace(x).broadcast_to(x, (*stacks, *x.shape[-2:]))
    if abs(x.strides[-2]) < abs(x.strides[-1]):
        return _as_stack(whole.swapaxes(-1, -2), stacks).swapaxes(-1, -2)
    return (whole if whole.flags.c_contiguous else copied(whole)).reshape(math.prod(stacks), *x.shape[-2:])


def _pull_left(b: Array, dy: Array) -> Array:
    return _matmul(dy, matrix_transpose(b))


def _pull_right(a: Array, dy: Array) -> Array:
    return _matmul(matrix_transpose(a), dy)


_matmul = primitive(_compute_matmul, (lambda y, a, b: bound(_pull_left, b), lambda y, a, b: bound(_pull_right, a)))


@implements(np.matmul, np.linalg.matmul)
def matmul(a: Any, b: Any) -> Array:
    """Return a @ b. Two small matrices of the host take a short way."""
    if type(a) is Traced is type(b) and (tape := a.tape).recording and b.tape is tape:
        x, z = a.value, b.value
        is_small = x.__class__ is np.ndarray is z.__class__ and x.ndim == 2 == z.ndim and x.size + z.size <= _SMALL
        if is_small and x.dtype is z.dtype and x.itemsize > 2 and x.shape[1] == len(z):
            y = x.dot(z)
            return recorded(y, tape, (y.shape, y.dtype, a.place, bound(_pull_left, z), b.place, bound(_pull_right, x)))
    a, b = as_operand(a), as_operand(b)
    if not (a.ndim and b.ndim):
        raise ValueError(f"matmul: shapes {a.shape} and {b.shape}, expected arrays; multiply numbers with *")
    if (distributed := first_distributed(a, b)) is not None:
        return distributed.apply(np.matmul, a, b)
    if b.ndim == 1:
        y = matmul(a, reshape(b, (len(b), 1)))
        return reshape(y, y.shape[:-1])
    if a.ndim == 1:
        y = _matmul(reshape(a, (1, len(a))), b)
        return reshape(y, (*y.shape[:-2], y.shape[-1]))
    if a.ndim > 2 == b.ndim:  # one product of all rows, so that the gradient of b is one product, too
        rows = _matmul(reshape(a, (math.prod(a.shape[:-1]), a.shape[-1])), b)
        return reshape(rows, (*a.shape[:-1], b.shape[1]))
    return _matmul(a, b)


def _compute_affine(x: Array, weight: Array, bias: Array) -> Array:
    count(2 * len(x) * weight.size)
    return ops.linear(x, weight, bias, "identity", empty((len(x), weight.shape[1]), x.dtype, namespace(x)))


affine = primitive(
    _compute_affine,
    (lambda y, x, weight, bias: bound(_pull_left, weight), lambda y, x, weight, bias: bound(_pull_right, x), passes),
)
"""Returns x @ weight + bias of two matrices and a vector of one type, in one pass."""


@implements(np.tensordot)
def tensordot(a: Any, b: Any, axes: Any = 2) -> Array:
    """Return the sum of products over some axes of `a` and as many of `b`."""
    a, b = as_operand(a), as_operand(b)
    left, right = (range(a.ndim - axes, a.ndim), range(axes)) if isinstance(axes, int | np.integer) else axes
    left, right = normalize_axis_tuple(left, a.ndim), normalize_axis_tuple(right, b.ndim)
    if [a.shape[axis] for axis in left] != [b.shape[axis] for axis in right]:
        raise ValueError(f"np.tensordot: axes {left} of shape {a.shape} do not fit axes {right} of {b.shape}")
    if (distributed := first_distributed(a, b)) is not None:
        return distributed.apply(tensordot, a, b, left, right)
    rows = [axis for axis in range(a.ndim) if axis not in left]
    columns = [axis for axis in range(b.ndim) if axis not in right]
    y = _matmul(_grouped(a, rows, left), _grouped(b, right, columns))
    return reshape(y, [a.shape[axis] for axis in rows] + [b.shape[axis] for axis in columns])


def _grouped(x: Array, *groups: Any) -> Array:
    """Return `x` with each group of its axes joined into one."""
    moved = transpose(x, [axis for group in groups for axis in group])
    return reshape(moved, [math.prod(x.shape[axis] for axis in group) for group in groups])


@implements(np.dot)
def _dot(a: Any, b: Any) -> Array:
    return tensordot(a, b, (-1, max(0, np.ndim(b) - 2))) if np.ndim(a) and np.ndim(b) else multiply(a, b)


implements(np.inner)(lambda a, b: tensordot(a, b, (-1, -1)) if np.ndim(a) and np.ndim(b) else multiply(a, b))
implements(np.outer)(lambda a, b: multiply(reshape(as_operand(a), (np.size(a), 1)), ravel(as_operand(b))))
implements(np.vdot)(lambda a, b: matmul(np.conjugate(ravel(as_operand(a))), ravel(as_operand(b))))
implements(np.vecdot)(lambda a, b: sum_(multiply(np.conjugate(a), b), -1))


@implements(np.cross)
def _cross(a: Any, b: Any) -> Array:
    a, b = as_operand(a), as_operand(b)
    if a.shape[-1] != 3 or b.shape[-1] != 3:
        raise ValueError(f"np.cross: shapes {a.shape} and {b.shape}, expected vectors of 3 on the last axis")
    return stack([a[..., i] * b[..., j] - a[..., j] * b[..., i] for i, j in ((1, 2), (2, 0), (0, 1))], -1)


# einsum: operands are joined in pairs, each pair by one product of stacks of matrices.

Term = tuple[Array, str]
"""An operand, and a letter for each of its axes."""


@implements(np.einsum)
def _einsum(subscripts: Any, *operands: Any, optimize: Any = False) -> Array:
    if not isinstance(subscripts, str):
        raise no_rule("np.einsum with lists of axes instead of a text such as 'ij,jk->ik'")
    arrays = [as_operand(x) for x in operands]
    hollow = [np.broadcast_to(False, x.shape) for x in arrays]
    pairs = np.einsum_path(subscripts, *hollow, optimize=("greedy", 1 << 62))[0][1:]  # which also checks the text
    inputs, output = _letters(subscripts, [x.ndim for x in arrays])
    if (distributed := first_distributed(*arrays)) is not None:
        return distributed.apply(contract, arrays, inputs, output, pairs)
    return contract(arrays, inputs, output, pairs)


def contract(arrays: list[Array], inputs: list[str], output: str, pairs: list[Any]) -> Array:
    """Return the `einsum` of arrays whose axes have the letters `inputs`. `pairs` is the order of the products."""
    longer = {
        letter for x, own in zip(arrays, inputs, strict=True) for letter, n in zip(own, x.shape, strict=True) if n != 1
    }
    terms = [_simplified(x, own, longer) for x, own in zip(arrays, inputs, strict=True)]
    for chosen in pairs:
        taken = [terms.pop(number) for number in sorted(chosen, reverse=True)]
        term = taken.pop()
        while taken:
            other = taken.pop()
            term = _contracted(term, other, output + "".join(own for _, own in (*terms, *taken)))
        terms.append(term)
    y, own = _summed(terms[0], output)
    return transpose(y, [own.index(letter) for letter in output])


def _letters(subscripts: str, ranks: list[int]) -> tuple[list[str], str]:
    """Return the letters of each operand and of the result, with new ones for `...`."""
    given, arrow, output = subscripts.replace(" ", "").partition("->")
    texts, spare = given.split(","), "".join(letter for letter in string.ascii_letters if letter not in subscripts)
    counts = [rank - len(text.replace("...", "")) for text, rank in zip(texts, ranks, strict=True)]
    dots = spare[: max(counts)]
    if not arrow:
        once = sorted(letter for letter, times in Counter(given).items() if times == 1 and letter.isalpha())
        output = "..." + "".join(once)
    inputs = [text.replace("...", dots[len(dots) - own :]) for text, own in zip(texts, counts, strict=True)]
    return inputs, output.replace("...", dots)


def _simplified(x: Array, letters: str, longer: set[str]) -> Term:
    """Return a term in which no letter repeats, and no axis is broadcast."""
    kept = [axis for axis, letter in enumerate(letters) if x.shape[axis] != 1 or letter not in longer]
    if len(kept) < x.ndim:
        x, letters = reshape(x, [x.shape[axis] for axis in kept]), "".join(letters[axis] for axis in kept)
    for letter in dict.fromkeys(letters):
        while letters.count(letter) > 1:
            first = letters.index(letter)
            x, letters = (
                diagonal(x, 0, first, letters.index(letter, first + 1)),
                letters.replace(letter, "", 2) + letter,
            )
    return x, letters


def _summed(term: Term, needed: str) -> Term:
    """Return a term summed over all letters that are not `needed`."""
    x, letters = term
    axes = tuple(axis for axis, letter in enumerate(letters) if letter not in needed)
    return (sum_(x, axes), "".join(letter for letter in letters if letter in needed)) if axes else term


def _contracted(first: Term, second: Term, needed: str) -> Term:
    """Return the product of two terms, summed over all letters that are not `needed`."""
    (a, left), (b, right) = _summed(first, needed + second[1]), _summed(second, needed + first[1])
    stacks = [letter for letter in left if letter in right and letter in needed]
    inner = [letter for letter in left if letter in right and letter not in needed]
    rows, columns = [one for one in left if one not in right], [one for one in right if one not in left]
    sides = dict(zip(left + right, a.shape + b.shape, strict=True))
    a = _grouped(a, *([left.index(letter) for letter in group] for group in (stacks, rows, inner)))
    b = _grouped(b, *([right.index(letter) for letter in group] for group in (stacks, inner, columns)))
    if not inner:
        y = multiply(a, b)
    elif not (rows or columns):
        y = sum_(multiply(a, matrix_transpose(b)), -1)
    else:
        y = _matmul(a, b) if stacks else _matmul(reshape(a, a.shape[1:]), reshape(b, b.shape[1:]))
    letters = "".join((*stacks, *rows, *columns))
    return reshape(y, [sides[letter] for letter in letters]), letters


# Linear systems


def _solved_back(a: Array, dy: Array) -> Array:
    return _solve(matrix_transpose(a), dy)


def _compute_solve(a: Array, b: Array) -> Array:
    if (xp := namespace(a)) is not np:  # CuPy does not broadcast stacks of matrices
        stack = np.broadcast_shapes(a.shape[:-2], b.shape[:-2])
        a, b = (xp.broadcast_to(x, (*stack, *x.shape[-2:])) for x in (a, b))
    return xp.linalg.solve(a, b)


_solve = primitive(
    _compute_solve,
    (
        lambda y, a, b: lambda dy: negative(_matmul(_solved_back(a, dy), matrix_transpose(y))),
        lambda y, a, b: lambda dy: _solved_back(a, dy),
    ),
)


@implements(np.linalg.solve)
def _linalg_solve(a: Any, b: Any) -> Array:
    a, b = as_operand(a), as_operand(b)
    if b.ndim > 1:
        return _solve(a, b)
    y = _solve(a, reshape(b, (len(b), 1)))
    return reshape(y, y.shape[:-1])


@implements(np.linalg.inv)
def _inv(a: Any) -> Array:
    return _solve(a, np.broadcast_to(namespace_for(a).eye(a.shape[-1]), a.shape))
