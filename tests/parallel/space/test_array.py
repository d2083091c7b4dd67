"""A function of split arrays has the values and the derivatives that it has on one rank, or it is refused."""

import pickle
import re
import warnings
from copy import copy, deepcopy
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from numpy_calls import ARRAYS, attributes, faults_of, numpys_functions, pythons_functions
from tape_cases import CASES, Case, arrays_of, by_numpy, derivatives, evaluated, summed

import mpitrain
from mpitrain import UsageError, emulated, nn, parallel
from mpitrain.array import to_host
from mpitrain.parallel.space.array import Split, SplitError
from mpitrain.parallel.space.slabs import Slabs
from mpitrain.tape.tape import OPEN
from mpitrain.tape.traced import constant, flattened, mapped, plain
from mpitrain.virtual import run

thorough = pytest.mark.thorough
SIDES = (5, 2, 4)

ALONG_ANY_AXIS = """
    np.roll(a, (1, -2, 7, 1), (0, 1, 2, 0)) + np.roll(b, 0, 1)
    np.pad(a, ((1, 0), (0, 3), (9, 2)), constant_values=s) + np.pad(b, ((0, 1), (3, 0), (2, 9)), "wrap")
    sum(np.pad(a, 3, mode) for mode in ("edge", "reflect", "symmetric"))
    np.diff(np.diff(np.diff(a, 2, 0), 1, 1)) + sum(np.gradient(b, 0.5, 2, np.arange(k) ** 2)).sum()
    a[1:-1, 1:, ::-2] * b[-2:0:-1, :1, 1::2] + a[-1, 0, 1] + a[7:, 5:, 3:1].sum()
    a - a[:1] - a[:, -1:] - a[..., 1:2] + a[0] + a[:, None, 1] + a[..., -1, None]
    o = a * 1; o[0] = 0; o[:, -1] = o[:, 0]; o[..., 1:-1] += b[..., 2:]; o[-1] *= s; o[::-2] = b[::2]; o
    o = a * 1; o[M] = s; o[a > 1] = 0; o[:, b[0] > 0] = 2; o[1:3] = P[:2]; o[2] = b[:1]; o[3:] = b[:1]; o
    o = np.zeros_like(z, shape=(i + 2, j, k + 1)); o[:2, :, :2] = z[:2, :, :2]; o[-2:, :, :2] = z[-2:, :, :2]; o
    np.concatenate([a, P, b[::-1]]).sum(1) + np.concatenate([a[..., -1:], a], 2).sum() + np.hstack([P, a]).sum()
    a.repeat(2, 0).repeat(3, 1).repeat(2, 2).reshape(i, 2, j, 3, k, 2).mean((1, 3, 5))
    t.max() + t.min(0) + t.max(1, keepdims=True) + np.min(t, (0, 2), keepdims=True)
    np.nan_to_num(np.where(M & (a > 1), np.nan, a).max(0)) + np.where(M, a, -np.inf).min((1, 2)).clip(-9).sum()
    a * t.argmax(0) + b * t.argmin() + a * t.argmax(2, keepdims=True) + np.count_nonzero(t, 1)[:, None]
    a * (t > 0).any(0) + b * (t >= 0).all(-1, keepdims=True) + (t > 0).max(1, keepdims=True) + t.astype(int).min()
    a * np.isin(t, [0, 1]) + np.digitize(a, [0, 1]) * np.isclose(t, 1)
    nn.softmax(a, 0) + nn.log_softmax(a, (1, 2)) + nn.logsumexp(a, 1, keepdims=True) + nn.softmax(b, (0, 1, 2))
    nn.softmax(np.where(M, a, -np.inf), 1) + np.exp(nn.logsumexp(np.where(M, a, -np.inf), 1, keepdims=True))
    np.linalg.vector_norm(a) + np.prod(u, (0, 2)) + np.linalg.norm(z, axis=(0, 2))
    np.einsum("ijk,ijk,ijk->j", a, b[:1], P[..., :1]) + np.tensordot(a, b, 3) + (a @ P[0].T).sum()
    np.take_along_axis(a[..., None] * [1, 2], (t[..., None] > 0).astype(int), -1) + np.stack([a.sum(), s])[(t > 0).astype(int)][..., None]
    np.fft.irfft2(np.fft.rfft2(a, axes=(0, 2))[:2, :, :2] * 1j, (7, 6), (0, 2)) + np.fft.fft(v, 6).real
"""  # noqa: E501
OWN = [Case(text, "") for text in map(str.strip, ALONG_ANY_AXIS.strip().splitlines())]


def gathered(tree):
    return mapped(lambda x: x.whole() if isinstance(x, Split) else x, tree, local=False)


def on_slabs(case, names, slabs, length, order, place, letters):
    """Return what `derivatives` does, with the arrays split along their axis of this `length`; and the tape's length.

    Only these `letters` are split. The others stay whole.
    """
    entries = []

    def evaluate(*arrays):
        own = {
            letter: Split.of(x, x.shape.index(length), slabs)
            if length in x.shape and letter in (letters or letter)
            else x
            for letter, x in zip(case.letters, arrays, strict=True)
        }
        y = evaluated(case.text, names | own)
        if isinstance(y, Split):
            assert y.local.shape[y.axis] == len(slabs.own(y.length))
        entries.append(len(OPEN.get()[-1].entries))
        return gathered(y)

    call = Case(f"evaluate({', '.join(case.letters)})", "")
    return derivatives(call, names | {"evaluate": evaluate}, order, place), entries


def refusals(cases, size, sides=SIDES, order=1, place=np.asarray, dtype=np.float64, tolerance=1e-10, only=slice(None)):
    """Compare the cases along each axis with one rank. Return why the others were refused, by case and axis."""
    names = arrays_of(sides, dtype)
    cases = [case for case in cases if by_numpy(case, arrays_of(sides)) is not None]
    expected = [derivatives(case, names, order, place) for case in cases]

    def check(world):
        slabs, refused, tapes = Slabs(world), {}, {}
        for case, levels in zip(cases, expected, strict=True):
            for axis, length in enumerate(sides):
                try:
                    found, entries = on_slabs(case, names, slabs, length, order, place, case.letters[only])
                except SplitError as error:
                    refused[case.text, axis] = re.match(r"\S+:\d+: (.*?), expected", str(error))[1]
                    continue
                tapes[case.text, axis] = entries
                for x, y in zip(flattened(found)[0], flattened(levels)[0], strict=True):
                    assert (x.shape, x.dtype) == (y.shape, y.dtype), (case.text, axis)
                    x, y = x.astype(complex), y.astype(complex)
                    limit = tolerance * max(1, np.abs(y).max(initial=0))
                    np.testing.assert_allclose(x, y, 0, limit, err_msg=f"{case} along axis {axis}")
        return refused, tapes

    first, *others = run(check, size).results
    for refused, tapes in others:
        assert refused == first[0]
        assert [key for key in tapes if tapes[key] != first[1][key]] == []
    return first[0]


@pytest.mark.parametrize("size", [3, *(pytest.param(size, marks=thorough) for size in (1, 2, 5, 8))])
def test_what_exchanges_rows_equals_one_rank(size):
    assert refusals(OWN, size) == {}


@thorough
@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_every_case_of_the_tape_equals_one_rank_or_is_listed_as_refused(size):
    lines = [f"{text}\n    axis {axis}: {reason}\n" for (text, axis), reason in refusals(CASES, size).items()]
    assert "".join(lines) == (Path(__file__).parent / "refused.txt").read_text()


@thorough
@pytest.mark.parametrize("only", [slice(1), slice(-1, None)], ids=["first", "last"])
def test_whole_operands_are_cut_to_the_slab(only):
    refusals([case for case in CASES + OWN if len(case.letters) > 1], 3, only=only)


@thorough
@pytest.mark.parametrize("sides", [(0, 3, 2), (3, 1, 2), (1, 7, 0)])
def test_axes_may_have_one_row_or_none(sides):
    refusals(CASES + OWN, 3, sides)


@thorough
@pytest.mark.parametrize("place", [np.asarray, emulated.asarray], ids=["host", "emulated"])
def test_second_derivatives_equal_one_ranks(place):
    refusals(CASES + OWN, 3, order=2, place=place)


@thorough
@pytest.mark.parametrize("place", [np.asarray, emulated.asarray], ids=["host", "emulated"])
@pytest.mark.parametrize(("dtype", "tolerance"), [(np.float32, 1e-4), (np.float16, 0.03), (ml_dtypes.bfloat16, 0.2)])
def test_narrow_types_are_kept(dtype, tolerance, place):
    real = [case for case in CASES + OWN if not (case.needs_solver or re.search(r"\b[xyz]\b|1j", case.text))]
    refusals(real, 3, place=place, dtype=dtype, tolerance=tolerance)


def drawn_step(random, shape):
    """Return a random statement that makes a new `o` of the present one, which has this `shape`."""
    axis, other = random.integers(len(shape), size=2).tolist()
    side, before = shape[axis], ":, " * axis
    start, stop, by = random.integers(-side - 1, side + 2, 3).tolist()
    part = f"{before}{start}:{stop}:{random.choice([1, 1, -1, 2, -3])}"
    mode = random.choice(["constant", "wrap", "edge", "reflect", "symmetric"])
    widths = [random.integers(4, size=2).tolist() if at in (axis, other) else [0, 0] for at in range(len(shape))]
    return random.choice([
        f"o = np.concatenate([o[{part}], np.sin(o)], {axis})",
        f"o = o[{before}{int(side > 2)}:] * 1",
        f"o = o * 1; o[{part}] = np.flip(o, {other})[{part}] * 2",
        f"o = o * 1; o[{part}] += o.mean(); o[{before}{by % side}] = o[{before}0] * s",
        f"o = np.roll(o, ({by}, 1), ({axis}, {other})) - o[{before}None, {by % side}]",
        f"o = np.pad(o, {widths}, '{mode}')",
        f"o = np.swapaxes(o, {axis}, {other}) * 1",
        f"o = (o - o.max({axis}, keepdims=True)) / (1 + o.var({other}, keepdims=True))",
        f"o = nn.softmax(o, {axis}) * np.arange({side}).reshape({(-1,) + (1,) * (len(shape) - 1 - axis)})",
        f"o = np.fft.irfft(np.fft.rfft(o, axis={axis})[{before}:3] * (1 + 2j), {abs(by) + 2}, {axis})",
        f"o = np.moveaxis(np.tensordot(o, np.tri({side}, 3), ({axis}, 0)), -1, {axis}) * np.cos(o.mean())",
    ])  # fmt: skip


@pytest.mark.parametrize(("size", "count"), [(2, 4), *(pytest.param(size, 40, marks=thorough) for size in (3, 5, 8))])
def test_random_programs_equal_one_rank(size, count):
    random, names, cases = np.random.default_rng(size), arrays_of((7, 2, 5)), []
    for _ in range(count):
        text = "o = a * s"
        for _ in range(5):
            text += "; " + drawn_step(random, evaluated(f"{text}; o", names).shape)
        cases.append(Case(f"{text}; o", ""))
    assert refusals(cases, size, (7, 2, 5)) == {}


@thorough
@pytest.mark.parametrize("functions", [numpys_functions, attributes, pythons_functions])
def test_no_call_is_computed_on_a_slab_alone(functions):
    def check(world):
        return [
            fault
            for array, axis in ((ARRAYS[0], 0), (ARRAYS[0], 1), (ARRAYS[1], 0))
            for name, function in functions()
            for fault in faults_of(
                name, function, array, lambda x=array, at=axis: Split.of(constant(x), at, Slabs(world)) * 1, gathered
            )
        ]

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        assert run(check, 2).results == [[], []]


@nn.custom_gradient
def doubled(x):
    return 2 * x, lambda dy: 2 * dy


REFUSED = """
    np.asarray(x)
    float(x[:1, :1])
    bool(x[:1, :1] > 0)
    x.tolist()
    list(x)
    np.array([x, x])
    np.sum([x, x])
    np.ones(x.shape).__setitem__(..., x)
    np.ones(x.shape).__iadd__(x)
    np.copyto(np.ones(x.shape), x)
    (w * 1).__setitem__(..., x)
    (w * 1).__iadd__(x)
    np.ones(9)[x.astype(int)]
    x.sum(where=x > 0)
    np.add(x, 1, where=x > 0, out=x)
    np.add.at(x, 0, 1)
    np.percentile(x, 50)
    nn.segment_sum(x, (x[:, 0] > 0).astype(int), 2)
    doubled(x)
    doubled(x=nn.stop_gradient(x))
    parallel.allreduce(world, x)
    parallel.allgather(world, [x, x])
    pickle.dumps(x)
    deepcopy(x)
    mpitrain.grad(lambda x: x[:1, :1])(x)
"""


def test_what_needs_the_whole_array_is_refused_with_the_users_line():
    def check(world):
        w = constant(np.ones((5, 2)))
        names = {"x": Split.of(w, 0, Slabs(world)), "w": w, "world": world, "pickle": pickle, "deepcopy": deepcopy}
        for text in map(str.strip, REFUSED.strip().splitlines()):
            with pytest.raises(SplitError, match=r"^user\.py:1: .*, expected .*; .*, or train without space"):
                eval(compile(text, "user.py", "eval"), globals() | names | {"parallel": parallel})
        with pytest.raises(UsageError) as caught:
            np.cumsum(names["x"], 0)
        return str(caught.value).partition(": ")[2]

    assert run(check, 2).results[0] == (
        "np.cumsum goes along the split axis 0, expected other axes; reduce that axis first, or train without space in "
        "the mesh"
    )


@pytest.mark.parametrize(
    "text",
    [
        "x + np.ones((2, 2))",
        "x.T @ np.ones((1, 2))",
        "np.hstack([x, np.ones((2, 2))])",
        "x[5]",
        "x.reshape(3, 3)",
        "x.__setitem__(slice(3), np.ones((2, 2)))",
        "x.__setitem__(np.ones((2, 2), bool), 0)",
        "x[:0].max(0)",
    ],
)
def test_shapes_that_fit_only_a_slab_are_an_error_on_all_ranks(text):
    def check(world):
        with pytest.raises((ValueError, IndexError)):
            eval(text, {"np": np, "x": Split.of(constant(np.ones((4, 2))), 0, Slabs(world))})

    run(check, 2)


def test_a_write_reaches_no_view_in_silence():
    def check(world):
        x = Split.of(constant(np.ones((5, 2))), 0, Slabs(world)) * 1
        own, view = copy(x), x[1:]
        view[...] = 0
        assert own.sum() == 10
        with pytest.raises(UsageError, match="shares its memory"):
            x + 1

    run(check, 2)


def test_a_plain_slab_stays_plain_and_a_container_of_one_leaf():
    def check(world):
        whole = np.arange(10.0).reshape(2, 5)
        x = np.roll(Split.of(whole, 1, Slabs(world)), 1, 1) + whole
        x[:, 0] = -1
        x += 1
        (leaf,), nested = flattened({"field": x})
        assert type(leaf) is np.ndarray
        assert (x.shape, len(x), x.size) == ((2, 5), 2, 10)
        return nested([2 * leaf])["field"].whole().tolist()

    assert run(check, 3).results == [[[0, 4, 8, 12, 16], [0, 24, 28, 32, 36]]] * 3


def test_grad_by_a_split_array_gives_its_slab_of_one_ranks_gradient():
    whole, gain = np.sin(np.arange(7.0)), np.array([1.5, 0.5])

    def energy(u, gain):
        return (gain[0] * (np.roll(u, 1, 0) - u) ** 4).mean() + u.std() * gain[1] + gain.prod()

    def loss(u, gain):
        force, by_gain = mpitrain.grad(energy, (0, 1))(u, gain)
        return (force**2).sum() * summed(np, by_gain, np.asarray)

    def check(world):
        du, by_gain = mpitrain.grad(loss, (0, 1))(Split.of(whole, 0, Slabs(world)), gain)
        return to_host(plain(du.whole())), by_gain

    for found in run(check, 3).results:
        for x, y in zip(found, mpitrain.grad(loss, (0, 1))(whole, gain), strict=True):
            np.testing.assert_allclose(x, y)


def test_a_transform_gathers_no_field_although_no_other_axis_is_as_long_as_the_ranks_are_many(monkeypatch):
    whole, sizes, fft = np.random.default_rng(0).normal(size=(2, 40, 2, 2)), [], np.fft.rfft

    def check(world):
        return fft(Split.of(whole, 1, Slabs(world)), axis=1).whole()

    monkeypatch.setattr(np.fft, "rfft", lambda x, *more, **options: sizes.append(x.size) or fft(x, *more, **options))
    np.testing.assert_allclose(run(check, 8).results[3], fft(whole, axis=1))
    assert sizes == [40] * 8
