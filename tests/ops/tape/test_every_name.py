"""Whatever NumPy or Python can do with an array gives the same with a traced one and a `Weight`, or our own error."""

import re
import warnings

import numpy as np
import pytest
from numpy_calls import ARRAYS, attributes, faults_of, numpys_functions, pythons_functions
from tape_cases import CASES, arrays_of, derivatives, evaluated, sides_of, summed

from mpitrain import nn


class Holder(nn.Module):
    """Runs `code` on a dict of its weights, which have these values."""

    def __init__(self, code, values):
        self.code, self.held = code, {name: nn.Weight(x) for name, x in values.items()}
        nn.init_weights(self, dtype=np.float64)

    def __call__(self, x):
        return self.code(self.held)


@pytest.mark.thorough(except_for=["pythons_functions-weight"])
@pytest.mark.parametrize("is_weight", [False, True], ids=["traced", "weight"])
@pytest.mark.parametrize(
    "functions", [pytest.param(numpys_functions, marks=pytest.mark.thorough), attributes, pythons_functions]
)
def test_each_call_gives_numpys_result_or_a_usage_error(functions, is_weight):
    faults = []

    def code(held):
        for array, weight in zip(ARRAYS, held.values(), strict=True):
            for name, function in functions():
                faults.extend(faults_of(name, function, array, lambda x=weight: x if is_weight else x * 1))
        return weight * 1

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        warnings.simplefilter("error", DeprecationWarning)
        Holder(code, dict(enumerate(ARRAYS))).forward(np.ones(1), nn.Call(True))
    assert faults == []


@pytest.mark.thorough
@pytest.mark.parametrize("case", [one for one in CASES if not re.search(r"\b[xyz]\b| copy\(", one.text)], ids=str)
def test_a_weight_is_any_operand_of_any_rule(case):
    names = arrays_of(sides_of(case, 1)[0])
    _, expected = derivatives(case, names, 1)
    values = {letter: names[letter] for letter in case.letters}
    model = Holder(lambda held: summed(np, evaluated(case.text, names | held), np.asarray), values)
    y, context = model.forward(np.ones(1), nn.Call(True))
    model.backward(context, np.ones_like(y))
    for weight, gradient in zip(model.held.values(), expected, strict=True):
        np.testing.assert_allclose(weight.gradients[""], gradient, rtol=1e-10, atol=1e-12)
