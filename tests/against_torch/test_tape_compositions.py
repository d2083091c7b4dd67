"""Pairs of rules at zeros, ties and extremes: wherever PyTorch's gradient is finite, the tape has the same."""

import itertools
import warnings

import numpy as np
import pytest
from tape_cases import evaluated

import mpitrain

pytestmark = pytest.mark.torch

torch = pytest.importorskip("torch")

ORDINARY = (0.0, 1.0, -1.0, 0.5, -2.0)
EXTREMES = (1e-12, 1e-30, 200.0, -200.0, -1e7, 1e9, 1e30, np.inf, -np.inf, np.nan)

RULES = """
    np.maximum(a, 0) ||| np.relu(a)
    np.maximum(0.0, a) ||| np.relu(a)
    np.minimum(a, 0) ||| np.minimum(a, np.zeros_like(a))
    np.maximum(a, b)
    np.minimum(a, b)
    np.fmax(a, b) ||| np.where((a >= b) | b.isnan(), a, b)
    np.fmin(a, b) ||| np.where((a <= b) | b.isnan(), a, b)
    np.clip(a, 0, 1) ||| np.where((a >= 0) & (a <= 1), a, a.detach().clip(0, 1))
    np.clip(a, 0, None) ||| np.where(a >= 0, a, a.detach().clip(0))
    np.clip(a, b, None) ||| np.where(a >= b, a, np.where(a < b, b, np.nan))
    np.clip(a, None, b) ||| np.where(a <= b, a, np.where(a > b, b, np.nan))
    np.where(a > 0, a, 0)
    np.where(a > b, a, b)
    np.select([a > 0, b > 0], [a, b]) ||| np.where(a > 0, a, np.where(b > 0, b, 0))
    np.nan_to_num(a, posinf=1.0, neginf=0.0)
    np.copysign(a, b)
    abs(a)
    np.sign(a)
    np.floor(a)
    a + b
    a * b
    a / b
    a % b
    a ** b
    a ** 0
    a ** 1
    a ** 2
    a ** 3
    a ** 0.5
    a ** -1
    2.0 ** a
    0.0 ** a
    np.hypot(a, b)
    np.arctan2(a, b)
    np.logaddexp(a, b)
    np.logaddexp(0, a) ||| np.logaddexp(np.zeros_like(a), a)
    nn.sigmoid(a) ||| np.sigmoid(a)
    np.max(x, 1) ||| x.amax(1)
    np.min(x, 1) ||| x.amin(1)
    np.ptp(x, 1) ||| x.amax(1) - x.amin(1)
    np.sort(x)[:, 0] ||| x.sort(stable=True)[0][:, 0]
    np.median(x[:, [0, 1, 1]], 1) ||| np.where(x.isnan().any(1), np.nan, x[:, 1])
    np.take(x, 1, 1) ||| x[:, 1]
    np.take_along_axis(x, x.argmax(1)[:, None], 1)[:, 0] ||| x.max(1)[0]
    np.triu(x[:, None], 1).sum((1, 2))
    np.pad(x, ((0, 0), (1, 0)))[:, :2].sum(1) ||| x[:, 0]
    o = a * 1; o[a < 0] = 0; o
    o = np.zeros_like(a); o[a > 0] = a[a > 0]; o
    np.nansum(x, 1)
    np.nanmean(x, 1)
    np.prod(x, 1)
    np.cumprod(x, 1)[:, 0]
    np.cumsum(x, 1)[:, 0]
    np.var(x, 1) ||| x.var(1, correction=0)
    np.std(x, 1) ||| x.std(1, correction=0)
    np.linalg.norm(x, None, 1)
    np.linalg.norm(x, 1, 1)
    np.linalg.norm(x, 3, 1)
    np.linalg.norm(x, np.inf, 1)
    nn.softmax(x)[:, 0] ||| x.softmax(1)[:, 0]
    nn.log_softmax(x)[:, 0] ||| x.log_softmax(1)[:, 0]
    nn.logsumexp(x, 1) ||| top = x.detach().amax(1); top + (x - top[:, None]).logsumexp(1)
    np.arccosh(abs(a))
    np.sinc(np.clip(a, 0.2, 0.7))
"""
"""At a tie, `clip`, `fmax` and `fmin` give all to their first argument, as PyTorch does only up to 2.13."""

FUNCTIONS = """
    sqrt square reciprocal exp exp2 expm1 log log2 log10 log1p sin cos tan sinh cosh tanh arcsin arccos arctan arcsinh
    arctanh
""".split()  # noqa: SIM905
TEXTS = [*map(str.strip, RULES.strip().splitlines()), *(f"np.{name}(a)" for name in FUNCTIONS)]
STEEP = ("a * 1", "np.sqrt(a)", "np.log(a)", "1 / a", "a * np.inf", "a * np.nan", "a * 0")
"""What follows each rule, so that the gradient of its result is also infinite, NaN and zero."""


def applied(text, pairs, xp):
    """Return a rule of the two columns of `pairs`: one number for each row."""
    own = text.split(" ||| ")[-1 if xp is torch else 0]
    return evaluated(own, {"np": xp, "x": pairs, "a": pairs[:, 0], "b": pairs[:, 1]})


def composed(inner, outer, pairs, xp):
    return applied(outer, xp.stack([applied(inner, pairs, xp), pairs[:, 1]], 1), xp)


def differences(inner, outer, pairs):
    """Return a line for each pair at which PyTorch has NumPy's value and a finite gradient, but the tape another."""
    theirs = torch.tensor(pairs, requires_grad=True)
    value = composed(inner, outer, theirs, torch)
    (value.sum() + theirs[:0].sum()).backward()
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
        found, expected = mpitrain.grad(lambda x: composed(inner, outer, x, np).sum())(pairs), theirs.grad.numpy()
        is_wrong = (np.isfinite(expected) & ~np.isclose(found, expected, rtol=1e-3, atol=1e-5)).any(1)
        is_wrong &= np.isclose(composed(inner, outer, pairs, np), value.detach(), atol=0, rtol=1e-3, equal_nan=True)
    return [f"{outer} of {inner} at {pairs[at]}: {found[at]}, not {expected[at]}" for at in np.flatnonzero(is_wrong)]


def pairs_of(numbers, dtype):
    return np.array(list(itertools.product(numbers, repeat=2)), dtype)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("inner", TEXTS)
def test_a_rule_at_extremes_and_below_an_infinite_gradient(inner, dtype):
    pairs = pairs_of(ORDINARY + EXTREMES, dtype)
    assert [line for outer in STEEP for line in differences(inner, outer, pairs)] == []


@pytest.mark.parametrize("inner", TEXTS)
def test_a_rule_below_each_other_rule_at_zeros_and_ties(inner):
    pairs = pairs_of(ORDINARY, np.float64)
    assert [line for outer in TEXTS for line in differences(inner, outer, pairs)] == []
