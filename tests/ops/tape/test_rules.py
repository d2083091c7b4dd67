"""Every rule of the tape: NumPy's values, differences, narrow types, large arrays and the emulated device."""

import inspect
import re

import ml_dtypes
import numpy as np
import pytest
from tape_cases import CASES, LARGE, arrays_of, by_numpy, derivatives, evaluated, sides_of, summed

from mpitrain.ops import emulated
from mpitrain.ops.tape import methods
from mpitrain.ops.tape.traced import FUNCTIONS, Operand, constant

thorough = pytest.mark.thorough
REAL = [case for case in CASES if not (case.needs_solver or re.search(r"\b[xyz]\b|1j", case.text))]
JUMPS = re.compile(r"%|//|divmod|sort|median|float_power")
"""Rounding moves their jumps; and `float_power` promises float64."""


def assert_close(found, expected, tolerance, note):
    for depth, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
        for x, y in zip(ours, theirs, strict=True):
            assert x.shape == y.shape
            atol = tolerance * max(1, np.abs(y).max(initial=0))
            np.testing.assert_allclose(x.astype(y.dtype), y, 0, atol, err_msg=f"derivative {depth} of {note}")


def test_every_function_operator_and_method_has_a_case(monkeypatch):
    called = set()

    def noted(key, function):
        return lambda *arguments, **options: called.add(key) or function(*arguments, **options)

    names = [name for name, one in vars(Operand).items() if callable(one) and one.__module__ == methods.__name__]
    names = set(names) - {*methods.EXPORTS, *methods.FOREIGN}  # which only refuse
    operators = methods.ARITHMETIC | methods.COMPARISONS | methods.UNARY
    names = {
        *names,
        *(f"__{name}__" for name in operators),
        "__getitem__",
        "astype",
        "sum",
        "mean",
        "conj",
        "conjugate",
    }
    for key, function in FUNCTIONS.items():
        monkeypatch.setitem(FUNCTIONS, key, noted(key, function))
    for name in names:
        monkeypatch.setattr(Operand, name, noted(name, getattr(Operand, name)))
    for case in CASES:
        evaluated(case.text, arrays_of((2, 3, 4)) | constants_of(case, arrays_of((2, 3, 4))))
    called |= {ufunc for name, ufunc in operators.items() if f"__{name}__" in called}
    assert {*FUNCTIONS, *names} - called == set()


def constants_of(case, names):
    return {letter: constant(names[letter]) for letter in case.letters}


def test_arguments_have_numpys_names_and_positions():
    wrong = []
    for function, own in FUNCTIONS.items():
        original = getattr(function, "__wrapped__", None)
        if inspect.isfunction(original) and function is not np.linalg.matmul:  # its arguments have no names
            theirs, ours = inspect.signature(original).parameters, inspect.signature(own).parameters
            for at, one in list(enumerate(ours.values()))[1:]:
                if one.kind is one.POSITIONAL_OR_KEYWORD and list(theirs)[at] not in (one.name, "kwargs", "newshape"):
                    wrong.append((function.__name__, one.name))
    assert wrong == []


@pytest.mark.thorough
@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_value_is_numpys_with_and_without_a_tape(case):
    for sides in sides_of(case, 3):
        names = arrays_of(sides)
        if (expected := by_numpy(case, names)) is None:
            continue
        (value,), _ = derivatives(case, names, 1)
        untaped = np.asarray(evaluated(case.text, names | constants_of(case, names)))
        assert value.dtype == untaped.dtype == expected.dtype
        assert_close([[value, untaped]], [[expected, expected]], 1e-12, sides)


@pytest.mark.parametrize("case", [one for one in CASES if "t" not in one.letters and "stop_" not in one.text], ids=str)
def test_the_gradient_is_the_slope_of_numpys_value(case):
    names, random, step = arrays_of(sides_of(case, 1)[0]), np.random.default_rng(0), 1e-6
    ways = {letter: names[letter] * random.standard_normal(names[letter].shape) for letter in case.letters}
    before, after = (
        summed(np, by_numpy(case, names | {name: names[name] + by * way for name, way in ways.items()}), np.asarray)
        for by in (-step, step)
    )
    slope = sum(np.vdot(dx, way).real for dx, way in zip(derivatives(case, names, 1)[1], ways.values(), strict=True))
    assert slope == pytest.approx((after - before) / (2 * step), rel=1e-5, abs=1e-6)


@thorough
@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_emulated_device_gives_the_hosts_derivatives(case):
    for sides in sides_of(case, 3):
        if by_numpy(case, names := arrays_of(sides)) is not None:
            assert_close(derivatives(case, names, 2, emulated.asarray), derivatives(case, names, 2), 1e-11, sides)


@thorough
@pytest.mark.parametrize("case", CASES, ids=str)
def test_large_arrays_of_float32_are_close_to_float64(case):
    names = arrays_of(LARGE, np.float32)
    found, expected = derivatives(case, names, 1), derivatives(case, arrays_of(LARGE, rounded_to=np.float32), 1)
    assert_close([found[0]], [[by_numpy(case, names)]], 1e-4, "NumPy")
    if "float_power" not in case.text:
        assert {x.dtype.name for level in found for x in level} <= {"float32", "complex64"}
    if not JUMPS.search(case.text):
        assert_close(found, expected, 5e-3, "float64")


@thorough
@pytest.mark.parametrize("place", [np.asarray, emulated.asarray], ids=["host", "emulated"])
@pytest.mark.parametrize(("dtype", "tolerance"), [(np.float32, 1e-5), (np.float16, 0.02), (ml_dtypes.bfloat16, 0.15)])
@pytest.mark.parametrize("case", REAL, ids=str)
def test_narrow_types_are_kept_and_close_to_float64(case, dtype, tolerance, place):
    sides = sides_of(case, 1)[0]
    found = derivatives(case, arrays_of(sides, dtype) | {"P": arrays_of(sides, rounded_to=dtype)["P"]}, 1, place)
    if "float_power" not in case.text:
        assert {x.dtype for level in found for x in level} == {np.dtype(dtype)}
    if not JUMPS.search(case.text):
        assert_close(found, derivatives(case, arrays_of(sides, rounded_to=dtype), 1), tolerance, sides)
