"""Whatever a function does with its arrays, it gets the right gradient, or an error with its line and a remedy."""

import copy
import math
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from refusals import refused

from mpitrain import grad, nn, value_and_grad, virtual
from mpitrain.ops import emulated

X = np.array([1.0, 2.0, 3.0])
LOST = "would lose the gradient of x: expected NumPy's functions on x itself; to join arrays use np.stack"
WRITES = "writes into an array, which would lose the gradient: expected a result; write y = y + x"
NO_RULE = (
    "has no gradient, expected a function that docs/reference/automatic-differentiation.md lists; "
    "give it a rule with nn.custom_gradient"
)
SHARED = "shares its memory with one that was changed in place at model.py:2, expected one without views"


def model(text):
    """Return the function of x that has these statements in line 2 of model.py."""
    scope = {"np": np, "nn": nn, "math": math, "pickle": pickle, "copy": copy}
    exec(compile(f"def f(x):\n    {text}", "model.py", "exec"), scope)
    return scope["f"]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        *((f"np.{name}(x)", LOST) for name in ("asarray", "array", "ascontiguousarray", "ma.array")),
        ("np.from_dlpack(x)", "hands out memory that a rule may need, expected np.array(x)"),
        *((f"{name}(x[0])", LOST) for name in ("float", "complex", "math.exp", "np.float32")),
        *((f"x.{call}", LOST) for call in ("item(0)", "tolist()", "tobytes()", "view(np.int64)")),
        ("np.array([x[0], x[1]])", LOST),
        ("np.array([x, x], dtype=object)", LOST),
        ("np.sum([x, x])", LOST),
        ("np.fromiter(x, float)", LOST),
        ("np.full(3, x[0])", LOST),
        ("np.vectorize(abs)(x)", LOST),
        ("np.random.default_rng(0).normal(x)", LOST),
        ("np.apply_along_axis(lambda row: row @ x, 0, np.eye(3))", LOST),
        ("pickle.dumps(x)", LOST),
        ("copy.deepcopy(x)", LOST),
        ("y = np.zeros(3); y[:] = x", LOST),
        ("y = np.zeros(3); y[0] = x[0]", LOST),
        ("y = np.zeros(3); y[[0, 1]] = x[:2]", LOST),
        ("y = np.zeros(3); y.fill(x[0])", LOST),
        ("y = np.zeros_like(x, int); y[:] = x", LOST),
        ("np.ma.array([1.0, 2, 3], mask=[0, 1, 0]) * x", LOST),
        ("x * np.ma.array([1.0, 2, 3], mask=[0, 1, 0])", "a MaskedArray has no gradient, expected a plain array"),
        ("y = np.zeros(3); y += x", "np.add with out=, or plain += x, " + WRITES),
        ("np.exp(x, out=x)", WRITES),
        ("np.exp(np.ones(3), out=x)", WRITES),
        ("np.cumsum(x, out=np.zeros(3))", WRITES),
        ("np.clip(x, 0, 1, x * 1)", "np.clip " + WRITES),
        ("np.round(x, 0, x * 1)", WRITES),
        ("np.copyto(np.zeros(3), x)", "np.copyto " + WRITES),
        ("np.copyto(dst=x, src=0.0)", WRITES),
        ("np.put(x, [0], 1.0)", WRITES),
        ("np.fill_diagonal(np.outer(x, x), 0)", WRITES),
        ("np.add.at(np.zeros(3), [0, 0, 1], x)", "np.add.at writes in place, expected a new array; use nn.segment_sum"),
        ("x.detach()", "x.detach is not NumPy's, expected nn.stop_gradient(x)"),
        ("x.flat[0]", "x.flat " + NO_RULE),
        ("x.astype(float, casting='safe')", "x.astype with these arguments " + NO_RULE),
        ("x + None", "an operand is None, expected an array or a number"),
        ("np.unique(x)", "np.unique " + NO_RULE),
        ("np.linalg.eigh(np.outer(x, x))", "np.linalg.eigh " + NO_RULE),
        ("np.apply_along_axis(np.sum, 0, x)", "np.apply_along_axis " + NO_RULE),
        ("np.linspace(x[0], x[1], 3)", "np.linspace " + NO_RULE),
        ("np.frompyfunc(abs, 1, 1)(x)", NO_RULE),
        ("np.sum(x, where=x > 1)", "np.sum with these arguments " + NO_RULE),
        ("np.add.reduce(x, initial=1)", "np.add.reduce with these arguments " + NO_RULE),
        ("np.pad(x, 1, 'mean')", "np.pad with mode='mean' " + NO_RULE),
        ("y = x * 1; v = y[:2]; v *= 2; y.sum()", SHARED),
        ("y = x * 1; v = y.reshape(3, 1).T; y += 1; v.sum()", SHARED),
        ("y = np.outer(x, x); v = y.diagonal(); y += 1; v.sum()", SHARED),
        ("y = np.outer(x, x); y[0][1] = 0; y.sum()", SHARED),
    ],
)
def test_what_would_lose_a_gradient_is_refused_with_the_line_and_a_remedy(text, words):
    message = refused(grad(model(text)), X)
    assert message.startswith("model.py:2: ") and words in message
    assert X.tolist() == [1, 2, 3]


@pytest.mark.parametrize(("name", "words"), [("erf", "2: erf " + NO_RULE), ("softmax", LOST), ("logsumexp", LOST)])
def test_scipy_is_refused(name, words):
    pytest.importorskip("scipy.special")
    assert words in refused(grad(model(f"import scipy.special; scipy.special.{name}(x)")), X)


@pytest.mark.parametrize("kind", ["csr_array", "coo_matrix"])
@pytest.mark.parametrize("text", ["a @ x", "x @ a", "a.dot(x)", "np.dot(x, a)", "x * a", "a.multiply(x)", "x + a"])
def test_a_sparse_matrix_is_refused_by_name(text, kind):
    pytest.importorskip("scipy.sparse")
    message = refused(grad(model(f"import scipy.sparse; a = scipy.sparse.{kind}(np.eye(3)); {text}")), X)
    assert message.startswith("model.py:2: a sparse matrix passes on no gradient, expected a dense array; use matrix.")


def test_there_is_no_buffer_to_take():
    with pytest.raises(TypeError, match="Traced"):
        grad(model("memoryview(x)"))(X)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("c = np.ones(3); y = x * c; c[:] = 5; return y.sum()", [1, 1, 1]),
        ("c = np.ones(1); y = x * np.broadcast_to(c, 3); c[:] = 5; return y.sum()", [1, 1, 1]),
        ("c = np.ones(3); y = x * memoryview(c); c[:] = 5; return y.sum()", [1, 1, 1]),
        ("c = np.ones(3); y = x @ c; c[:] = 5; return y", [1, 1, 1]),
        ("c = np.ones(3); y = np.einsum('i,i', x, c); c[:] = 5; return y", [1, 1, 1]),
        ("c = np.ones(3); y = x * np.where(x > 0, c, 0); c[:] = 5; return y.sum()", [1, 1, 1]),
        ("at = np.array([0, 0]); y = x[at]; at[:] = 2; return y.sum()", [2, 0, 0]),
        ("at = [0, 0]; y = x[at]; at[0] = 2; return y.sum()", [2, 0, 0]),
        ("at = np.argsort(x)[:1]; y = x[at]; at += 1; return y.sum()", [1, 0, 0]),
        ("at = np.array(1); y = x[at:]; at += 1; return y.sum()", [0, 1, 1]),
        ("at = np.array(1); y = x[..., :at]; at += 1; return y.sum()", [1, 0, 0]),
        ("at = x.argmin()[None]; y = x[: at[0] + 1]; at += 1; return y.sum()", [1, 0, 0]),
        ("at = np.array([0, 1, 1]); y = nn.segment_sum(x, at, 2); at[:] = 0; return y[1]", [0, 1, 1]),
        ("on = np.array([True, False, True]); y = np.where(on, x, 0); on[:] = True; return y.sum()", [1, 0, 1]),
        ("on = x > 1; y = x[on]; on[:] = True; return y.sum()", [0, 1, 1]),
        ("y = np.square(x); x += 10; x[0] = 0; return y.sum()", [2, 4, 6]),
        ("y = np.exp(0 * x + np.log(x)); z = y.sum(); y[:] = 0; return z", [1, 1, 1]),
        ("c = nn.stop_gradient(x); y = x * c; c *= 0; return y.sum()", [1, 2, 3]),
        ("c = np.array(nn.stop_gradient(x)); y = x * c; c *= 0; return y.sum()", [1, 2, 3]),
        ("loss = x.sum(); total = loss; total += x[0]; return loss", [1, 1, 1]),
        ("total = 0; total += x[0]; total += x[0]; return total + max(x) + sum(x)", [3, 1, 2]),
        ("count = (x > 1).sum(); count += x[0]; return count", [1, 0, 0]),
        ("assert not hasattr(x, 'flags'); return x.sum()", [1, 1, 1]),
        ("return np.nansum(abs(x - [0, np.nan, 4]))", [1, 0, -1]),
        ("return np.logaddexp(x[0] - 1e30, x[1] - 1e30)", [0.5, 0.5, 0]),
        ("y = copy.copy(x); y[0] = 0; return (x + y).sum()", [1, 2, 2]),
        ("return np.stack([x[:2], [x[2], 1.0]]).sum() + (x[0] * [[x[1]], [1.0]]).sum()", [4, 2, 1]),
        ("assert f'{x[0]:.1f}' == '1.0' and np.allclose(x, x) and 2 in x; return x[int(x[0])]", [0, 1, 0]),
    ],
)
def test_the_gradient_is_that_of_what_was_computed(text, expected):
    np.testing.assert_allclose(grad(model(text))(X), expected)
    assert X.tolist() == [1, 2, 3]


@pytest.mark.parametrize(
    "place", [np.asarray, pytest.param(emulated.asarray, marks=pytest.mark.kernels)], ids=["host", "emulated"]
)
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("relu", [lambda x: np.maximum(x, 0), nn.ReLU()], ids=["maximum", "layer"])
def test_what_a_relu_drops_gets_0_below_an_infinite_gradient(relu, dtype, place):
    with np.errstate(divide="ignore"):
        assert grad(lambda x: np.sqrt(relu(x - 2)).sum())(place(X.astype(dtype))).tolist() == [0, 0, 0.5]


def test_the_caller_may_change_the_argument_meanwhile():
    given = X.copy()

    def f(x):
        y = (x * x).sum()
        given[:] = 0
        return y

    assert grad(f)(given).tolist() == [2, 4, 6]


def test_the_mean_of_more_elements_than_float16_can_count():
    x = np.ones(70_000, np.float16)
    np.testing.assert_allclose(grad(lambda x: 1000 * x.mean())(x), 1 / 70, rtol=1e-3)


def test_nested_gradients_do_not_confuse_their_variables():
    assert grad(lambda x: x * grad(lambda y: x + y)(1.0))(1.0) == 1
    assert grad(lambda x: x * grad(lambda y: x * y)(x))(3.0) == 6
    assert grad(lambda x: value_and_grad(lambda y: x * x)(1.0)[0])(3.0) == 6


def test_an_array_that_leaks_from_an_inner_gradient_keeps_the_outer_one():
    def f(x):
        kept = []
        grad(lambda y: kept.append(x * y) or y)(x)
        return kept[0]

    assert grad(f)(3.0) == 6


def test_an_exception_leaves_no_tape_open():
    kept = []

    def f(x):
        with pytest.raises(ZeroDivisionError):
            grad(lambda y: kept.append(y * y) or 1 / 0)(x)
        with pytest.raises(ValueError, match="broadcast"):
            x * np.ones(2)
        return kept[0].sum()

    assert grad(f)(X).tolist() == [2, 4, 6]
    assert np.asarray(kept[0]).tolist() == [1, 4, 9]


def test_threads_may_share_a_tape_or_have_their_own():
    doubled = nn.custom_gradient(lambda x: (2 * x, lambda dy: 2 * dy))

    def work(x, factor):
        return sum((doubled(x) * factor).sum() for _ in range(50))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            shared = grad(lambda x: sum(pool.map(work, [x] * 4, [1, 10, 100, 1000])))(X)
            own = list(pool.map(grad(work), [X] * 4, range(4)))
    finally:
        sys.setswitchinterval(interval)
    assert shared.tolist() == [100 * 1111] * 3
    assert [one[0] for one in own] == [0, 100, 200, 300]


def test_another_thread_may_record_right_after_each_entry():
    class Interrupted(list):
        def append(self, entry):
            self.extend([entry, ((), X.dtype)])

    def f(x):
        x.tape.entries = Interrupted(x.tape.entries)
        return (np.exp(np.log(x)) * x)[1:].sum()

    np.testing.assert_allclose(grad(f)(X), [0, 4, 6])


@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_virtual_ranks_record_at_the_same_time(ranks):
    def program(world):
        def f(x):
            y = x**3 * world.rank
            world.barrier()
            return y * x

        return grad(grad(f))(2.0)

    assert list(virtual.run(program, ranks).results) == [48 * rank for rank in range(ranks)]


def test_a_rule_of_ones_own_may_use_its_buffers_again():
    buffer, factor = np.empty(3), np.empty(3)

    @nn.custom_gradient
    def scaled(x, by):
        return np.multiply(x, by, out=buffer), lambda dy: (np.multiply(dy, by, out=buffer), None)

    def f(x):
        factor[:] = 2
        first = scaled(x, factor)
        factor[:] = 5
        return (first * scaled(x, factor)).sum()

    assert grad(f)(X).tolist() == [20, 40, 60]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("nn.custom_gradient(lambda a: a)(x)", "returns a ndarray, expected its result and a backward function"),
        ("nn.custom_gradient(lambda a: (a * x, abs))(x)", "uses an array with a gradient that is not among its"),
        ("nn.custom_gradient(lambda a: (a, abs))(a=x)", "given by name or in a list, expected it by position"),
        ("return nn.custom_gradient(lambda a: (a, sum))(x)[0]", "returns shape (), expected its argument's, (3,)"),
        ("return nn.custom_gradient(lambda a, b: (a, abs))(x, x)[0]", "returns 1 gradients, expected 2"),
    ],
)
def test_a_wrong_rule_of_ones_own_is_refused(text, words):
    assert words in refused(grad(model(text)), X)


def test_a_rule_of_ones_own_refuses_a_second_derivative_by_name():
    @nn.custom_gradient
    def squared(x):
        return x * x, lambda dy: 2 * x * dy

    assert grad(squared)(3.0) == 6
    assert "squared has no second derivative" in refused(grad(grad(squared)), 3.0)
