"""Formulas: how a table follows from the sizes of a call, so that compiled code can make it for other sizes.

The code that checks a call and builds its table runs once on `Symbol`s in the place of sizes. They compute as integers
do, and record each step. A comparison is recorded as a condition, which other sizes must meet, too.

    chunk = count // 2      r1 = r0 // 2
    if chunk > 16: ...      require 16 < r1

So for all sizes that meet its conditions, a formula gives the same bytes as that code, which is its definition.
`kernels/native/formulas.h` solves formulas.

Such code takes `least`, `most` and `index` from here. It may use a symbol as the key of a cache, but not count on a set
to find equal ones. Whatever needs a plain integer raises `NoFormula`.
"""

import operator
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import reduce
from struct import Struct
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.errors import ScheduleError
from mpitrain.world import Operation

MOST_STEPS = 16384
"""The most steps of a formula, with its inputs."""

MOST_FORMULAS, RARELY = 32, 16
"""A kind of call keeps so many formulas. After it has made as many, only one in `RARELY` calls makes another."""

NUMBER, ADD, SUBTRACT, MULTIPLY, DIVIDE, LEAST, MOST, HASH, FLOAT, LESS, AT_MOST, EQUAL, UNEQUAL = range(13)
"""What a step does. Those from LESS on are conditions."""

_DOUBLE, _WORD = Struct("d"), Struct("q")


def _hash(first: int, second: int) -> int:
    bits = (int(first) * 0x9E3779B97F4A7C15 + int(second)) % (1 << 64)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):  # of SplitMix64
        bits = (bits ^ bits >> 31) * factor % (1 << 64)
    return 1 + (bits >> 16)


def _float_bits(number: float, _: int = 0) -> int:
    return _WORD.unpack(_DOUBLE.pack(number))[0]


OPERATIONS: dict[int, Callable[[int, int], int]] = {
    ADD: operator.add,
    SUBTRACT: operator.sub,
    MULTIPLY: operator.mul,
    DIVIDE: operator.floordiv,
    LEAST: min,
    MOST: max,
    HASH: _hash,
    FLOAT: _float_bits,
}


class NoFormula(BaseException):
    """The code does something with a size that no formula can. This is no error of the call: no handler may see one."""


class Symbol:
    """An integer that depends on the inputs of a formula. It is the result of a `step`, and has this `value` now."""

    __slots__ = ("formula", "step", "value")

    def __init__(self, formula: "Formula", step: int, value: int):
        self.formula, self.step, self.value = formula, step, value

    def __add__(self, other: Any) -> Any:
        return self if _is(other, 0) else _apply(ADD, self, other)

    def __sub__(self, other: Any) -> Any:
        return self if _is(other, 0) else _apply(SUBTRACT, self, other)

    def __rsub__(self, other: Any) -> Any:
        return _apply(SUBTRACT, other, self)

    def __neg__(self) -> Any:
        return 0 - self

    def __mul__(self, other: Any) -> Any:
        return 0 if _is(other, 0) else self if _is(other, 1) else _apply(MULTIPLY, self, other)

    def __floordiv__(self, other: Any) -> Any:
        return self if _is(other, 1) else _apply(DIVIDE, self, other)

    def __rfloordiv__(self, other: Any) -> Any:
        return _apply(DIVIDE, other, self)

    def __mod__(self, other: Any) -> Any:
        return self - self // other * other

    def __lt__(self, other: Any) -> bool:
        holds = self.value < value_of(other)
        self.formula.record(*((LESS, self, other) if holds else (AT_MOST, other, self)))
        return holds

    def __gt__(self, other: Any) -> bool:
        holds = self.value > value_of(other)
        self.formula.record(*((LESS, other, self) if holds else (AT_MOST, self, other)))
        return holds

    def __le__(self, other: Any) -> bool:
        return not self > other

    def __ge__(self, other: Any) -> bool:
        return not self < other

    def __eq__(self, other: object) -> bool:
        if other is self or not isinstance(other, int | Symbol):
            return other is self
        holds = self.value == value_of(other)
        self.formula.record(EQUAL if holds else UNEQUAL, self, other)
        return holds

    def __bool__(self) -> bool:
        return self != 0

    def __repr__(self) -> str:
        return repr(self.value)

    def __index__(self) -> NoReturn:
        raise NoFormula

    __radd__, __rmul__, __hash__, bit_length = __add__, __mul__, object.__hash__, __index__


def _is(number: Any, constant: int) -> bool:
    return type(number) is int and number == constant


def _apply(does: int, first: Any, second: Any) -> Any:
    """Return the result of an operation: a symbol if an operand is one."""
    value = OPERATIONS[does](value_of(first), value_of(second))
    for operand in (first, second):
        if type(operand) is Symbol:
            return operand.formula.record(does, first, second, value)
    return value


def value_of(number: Any) -> Any:
    """Return the present value of a symbol or a number, and record nothing."""
    return number.value if type(number) is Symbol else number


def pinned(number: Any) -> int:
    """Return a number as a plain integer. Of a symbol, its formula then requires this value."""
    if type(number) is Symbol:
        number.formula.record(EQUAL, number, number.value)
    return value_of(number)


def index(number: Any) -> Any:
    """Return what `operator.index` returns; a symbol as it is."""
    return number if type(number) is Symbol else operator.index(number)


def least(*numbers: int) -> int:
    """Return the smallest number. Unlike `min`, this makes no condition of which it is."""
    return _extreme(LEAST, numbers) if Symbol in map(type, numbers) else min(numbers)


def most(*numbers: int) -> int:
    """Return the largest number. Unlike `max`, this makes no condition of which it is."""
    return _extreme(MOST, numbers) if Symbol in map(type, numbers) else max(numbers)


def _extreme(does: int, numbers: Iterable[int]) -> int:
    return reduce(lambda first, second: first if first is second else _apply(does, first, second), numbers)


def hashed(seed: int, *numbers: int) -> int:
    """Return a hash of some integers, from 1 to 2^48; the seed if there are none."""
    return reduce(lambda first, second: _apply(HASH, first, second), numbers, seed)


def float_bits(number: Any) -> int:
    """Return the word that holds a number as a double."""
    return _apply(FLOAT, number, 0) if type(number) is Symbol or number else 0


class Template(bytes):
    """Words of 8 bytes, of which some are the present values of `symbols`. These are listed by their positions."""

    symbols: dict[int, Symbol]


def pack(words: Sequence[Any]) -> bytes:
    """Return integers as words of 8 bytes: a `Template` if some are symbols."""
    if Symbol not in map(type, words):
        return array("q", words).tobytes()
    template = Template(array("q", map(value_of, words)))
    template.symbols = {at: word for at, word in enumerate(words) if type(word) is Symbol}
    return template


class Formula:
    """The steps that were made with some `inputs`, in their order. A step's operands are numbers of earlier steps."""

    def __init__(self, numbers: Iterable[int]):
        self.inputs = [Symbol(self, step, number) for step, number in enumerate(numbers)]
        self._steps: dict[tuple[int, int, int], Symbol] = {}

    def record(self, does: int, first: Any, second: Any, value: int = 0) -> Symbol:
        """Add a step with this result, unless it is there already. Return the result's symbol."""
        return self._add((does, self._step_of(first), self._step_of(second)), value)

    def _step_of(self, number: Any) -> int:
        return (number if type(number) is Symbol else self._add((NUMBER, operator.index(number), 0), number)).step

    def _add(self, step: tuple[int, int, int], value: int) -> Symbol:
        if step not in self._steps:
            if (count := len(self.inputs) + len(self._steps)) >= MOST_STEPS:
                raise NoFormula
            self._steps[step] = Symbol(self, count, value)
        return self._steps[step]

    def compiled(self, templates: Sequence[bytes], owner: object) -> list[Any]:
        """Return the formula as formulas.h takes it. Its solutions fill the `templates`, and name the `owner`."""
        outputs = []
        for template in templates:
            symbols = getattr(template, "symbols", {})
            outputs.append((template, pack([word for at, symbol in symbols.items() for word in (at, symbol.step)])))
        steps = pack([word for step in self._steps for word in step])
        self._steps.clear()
        return [steps, tuple(outputs), owner, None]


class Solution(NamedTuple):
    """What compiled code has found for some sizes: the `values` of all steps, and the `filled` templates."""

    owner: Any
    values: bytes
    filled: tuple[bytes, ...]

    def of(self, thing: Any) -> Any:
        """Return a symbol's value, also in operations, slices, tuples and lists. Return anything else as it is."""
        if type(thing) is Symbol:
            return _WORD.unpack_from(self.values, _WORD.size * thing.step)[0]
        if type(thing) is Operation:
            return replace(thing, count=self.of(thing.count), nbytes=self.of(thing.nbytes))
        if type(thing) is slice:
            return slice(self.of(thing.start), self.of(thing.stop))
        return getattr(thing, "_make", type(thing))(map(self.of, thing)) if isinstance(thing, tuple | list) else thing


class Formulas(list[list[Any]]):
    """The compiled formulas of one kind of call, for different sizes. The one that was used last comes first."""

    _missed = 0

    def missed(self, numbers: Iterable[int], build: Callable[[list[Any]], tuple[Sequence[bytes], object]]) -> None:
        """Note that no formula has served these numbers, and make one.

        `build` gets their symbols, and returns the arguments of `Formula.compiled`.
        """
        self._missed += 1
        if self._missed <= MOST_FORMULAS or self._missed % RARELY == 0:
            formula = Formula(numbers)
            try:
                self.insert(0, formula.compiled(*build(formula.inputs)))
            except (NoFormula, ScheduleError):  # the latter from a table that the call itself did not need
                self._missed += MOST_FORMULAS
            del self[MOST_FORMULAS:]


class SymbolicArray(np.ndarray):
    """A view of a contiguous array whose length and address are symbols. Its data must not be used."""

    _nbytes: Any
    _address: Any

    @classmethod
    def of(cls, plain: np.ndarray, nbytes: Any, address: Any = None) -> "SymbolicArray":
        """Return a view of an array that has so many bytes."""
        view = plain.view(cls)
        view._nbytes, view._address = nbytes, plain.ctypes.data if address is None else address
        return view

    def __array_finalize__(self, whole: Any) -> None:
        self._nbytes, self._address = getattr(whole, "_nbytes", None), getattr(whole, "_address", None)

    def __getitem__(self, part: Any) -> Any:
        stop = self.size if part.stop is None else least(part.stop, self.size)
        start = 0 if part.start is None else least(part.start, stop)
        plain = self.view(np.ndarray)[value_of(start) : value_of(stop)]
        return self.of(plain, (stop - start) * self.itemsize, self._address + start * self.itemsize)

    @property
    def nbytes(self) -> Any:
        return self._nbytes

    @property
    def size(self) -> Any:
        return self._nbytes // self.itemsize

    @property
    def __array_interface__(self) -> dict[str, Any]:
        return {"data": (self._address, not self.flags.writeable)}
