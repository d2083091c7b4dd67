"""A record gives the bits that its code would give on other numbers, or its capture says why it cannot."""

import numpy as np
import pytest
from tape_cases import CASES, LARGE, arrays_of, evaluated, summed

import mpitrain
from mpitrain.base.memory import empty
from mpitrain.base.process.capturing import one_call, tracked, with_effects
from mpitrain.errors import UsageError
from mpitrain.nn.replay.capture import Capture
from mpitrain.nn.replay.record import Record
from mpitrain.ops.tape.traced import flattened, mapped

READING = ("np.where(a > 0)]", "[a > 0]", ".nonzero()", "np.delete(v, w > 0)", "not in p")
"""In the cases whose shapes or branches depend on the numbers."""


class Recorded:
    """A function of arrays, captured on some `examples`. A call replays it."""

    def __init__(self, function, *examples):
        self.capture = Capture()
        with self.capture.opened():
            results = function(*map(self.capture.given, examples))
            with_effects(self._keep, mapped(lambda y: one_call(np.copy, y), results))  # so that they stay private
        self.record = Record(self.capture, np.empty(10_000, np.uint8))

    def _keep(self, results):
        self.results = results

    def __call__(self, *arrays):
        self.record.replay(list(arrays))
        return self.results

    def count(self, function):
        return sum(call[0] is function for call in self.record.calls)


def bits(results):
    return [(y.shape, y.dtype, y.tobytes()) for y in flattened(results)[0]]


def check_rule(case, sides, dtype):
    names = arrays_of(sides, dtype)

    def value(arrays):
        y = evaluated(case.text, names | dict(zip(case.letters, arrays, strict=True)))
        return summed(np, y, np.asarray), y

    def of_gradients(arrays):
        first, y = mpitrain.grad(value, has_aux=True)(arrays)
        return sum(summed(np, one, np.asarray) for one in first), y

    def derivatives(*arrays):
        return [mpitrain.grad(one, has_aux=True)(list(arrays)) for one in (value, of_gradients)]

    examples = [names[letter] for letter in case.letters]
    recorded = Recorded(derivatives, *examples)
    if any(text in case.text for text in READING):
        assert "from step to step" in recorded.capture.fault
        return
    assert not recorded.capture.fault
    for factor in (0.75, 0.875):
        others = [np.array(np.flip(x) * factor, order="C") for x in examples]
        assert bits(recorded(*others)) == bits(derivatives(*others))


@pytest.mark.thorough(except_for=["select"])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_every_rule_replays_with_its_first_and_second_derivatives(case):
    check_rule(case, (3, 4, 5), np.float32)


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("case", CASES, ids=str)
def test_every_rule_replays_in_float64_and_on_arrays_of_the_pool(case):
    check_rule(case, (2, 5, 3), np.float64)
    check_rule(case, LARGE, np.float32)


@pytest.mark.thorough
@pytest.mark.parametrize("side", [3, 200])
def test_random_programs_with_views_and_writes_give_numpys_bits(side):
    def program(seed, *given):
        random, arrays = np.random.default_rng(seed), list(given)
        for _ in range(25):
            a, b = (arrays[-1 - random.integers(min(4, len(arrays)))] for _ in range(2))
            match random.integers(10):
                case 0:
                    arrays.append(a.T if random.integers(2) else a[::-1])
                case 1:
                    a += b
                case 2:
                    a[0] = b[-1]
                case 3:
                    arrays.append(np.multiply(a, b, out=empty(a.shape, a.dtype)))
                case 4:
                    arrays.append(with_effects(lambda x: np.negative(x, out=x), a))
                case 5:
                    arrays.append(a - b.max(axis=0))
                case 6:
                    arrays.append(np.minimum(a, b[:1]))
                case _:
                    arrays += [np.tanh(a), np.tanh(b)]
        return [*given, *arrays[-2:]]

    first, second = np.random.default_rng(0).standard_normal((2, 2, side, side), np.float32)
    for seed in range(100 if side < 100 else 20):
        recorded = Recorded(lambda *given, seed=seed: program(seed, *given), *first.copy())
        assert bits(recorded(*second.copy())) == bits(program(seed, *second.copy())), seed


def test_dead_and_repeated_operations_are_dropped():
    recorded = Recorded(lambda x: [np.exp(np.cos(x)), np.sin(x * 2) + np.sin(x * 2) * np.sin(x * 3)][1], np.ones(5))
    assert [recorded.count(one) for one in (np.exp, np.cos, np.sin, np.multiply)] == [0, 0, 2, 3]


def test_constants_that_python_takes_for_equal_are_no_repeats():
    recorded = Recorded(lambda x: (x * 0.0, x * -0.0, x * 0), np.arange(3))
    assert bits(recorded(np.arange(3))) == bits((np.zeros(3), -np.zeros(3), np.zeros(3, int)))


def test_a_repeat_stays_if_to_keep_its_result_would_take_more_memory():
    recorded = Recorded(lambda x: sum(np.sin(x + n).sum() * turn for turn in (1, 2) for n in range(9)), np.ones(999))
    assert recorded.count(np.sin) == 9  # only sums are kept
    recorded = Recorded(lambda x: sum((np.sin(x + n) * turn).sum() for turn in (1, 2) for n in range(9)), np.ones(999))
    assert recorded.count(np.sin) == 18


def test_a_chain_of_operations_needs_one_buffer():
    recorded = Recorded(lambda x: np.exp(np.cos(np.sin(x * 2) + 1)), np.ones(1000))
    assert 8000 <= recorded.record.arena_bytes < 8200


def test_a_tracked_array_is_read_anew():
    weight = np.ones(3)
    recorded = Recorded(lambda x: x + np.square(tracked(weight)), np.ones(3))
    weight *= 3
    assert recorded(np.zeros(3)).tolist() == [9, 9, 9]


def test_a_result_of_another_shape_is_refused_in_the_replay():
    recorded = Recorded(lambda x: np.bincount(x) * 2, np.array([0, 2]))
    with pytest.raises(UsageError, match=r"test_records.py:\d+: graphs: a result is int64 of shape \(1,\).*\(3,\)"):
        recorded(np.array([0, 0]))
