"""A function of split arrays has the values and the derivatives that it has on one rank, or it is refused."""

import pickle
import warnings
from copy import copy, deepcopy
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from numpy_calls import ARRAYS, attributes, faults_of, numpys_functions, pythons_functions
from split_cases import EXCHANGING, compare, gathered, is_real
from tape_cases import CASES, Case, arrays_of, evaluated, summed

import mpitrain
from mpitrain import UsageError, nn, parallel
from mpitrain.base.array import to_host
from mpitrain.ops.tape.traced import constant, flattened, plain
from mpitrain.parallel.space.array import Split, SplitError
from mpitrain.parallel.space.slabs import Slabs
from mpitrain.virtual import run

thorough = pytest.mark.thorough


def refusals(cases, size, *arguments, **options):
    """Compare the cases with one rank, and the tapes of all ranks. Return why the others were refused."""
    first, *others = run(lambda world: compare(world, cases, *arguments, **options), size).results
    for refused, tapes in others:
        assert refused == first[0]
        assert [key for key in tapes if tapes[key] != first[1][key]] == []
    return first[0]


@pytest.mark.thorough
def test_halos_writes_extremes_and_transforms_equal_one_rank():
    assert refusals([EXCHANGING[at] for at in (0, 1, 6, 11, -1)], 3) == {}


@thorough
@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_what_exchanges_rows_equals_one_rank(size):
    assert refusals(EXCHANGING, size) == {}


@thorough
@pytest.mark.parametrize("size", [1, 3])
def test_every_case_of_the_tape_equals_one_rank_or_is_listed_as_refused(size):
    lines = [f"{text}\n    axis {axis}: {reason}\n" for (text, axis), reason in refusals(CASES, size).items()]
    assert "".join(lines) == (Path(__file__).parent / "refused.txt").read_text()


@thorough
@pytest.mark.parametrize("only", [slice(1), slice(-1, None)], ids=["first", "last"])
def test_whole_operands_are_cut_to_the_slab(only):
    refusals([case for case in CASES + EXCHANGING if len(case.letters) > 1], 3, only=only)


@thorough
@pytest.mark.parametrize("sides", [(0, 3, 2), (3, 1, 2), (1, 7, 0)])
def test_axes_may_have_one_row_or_none(sides):
    cases = [case for case in CASES + EXCHANGING if all(sides) or "irfft" not in case.text]  # NumPy reads other memory
    refusals(cases, 2, sides)


@thorough
def test_second_derivatives_equal_one_ranks():
    refusals(CASES + EXCHANGING, 2, order=2)


@thorough(one_in=2)
@pytest.mark.parametrize(("dtype", "tolerance"), [(np.float32, 1e-4), (np.float16, 0.03), (ml_dtypes.bfloat16, 0.2)])
def test_narrow_types_are_kept(dtype, tolerance):
    refusals([*filter(is_real, CASES + EXCHANGING)], 2, dtype=dtype, tolerance=tolerance)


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


@pytest.mark.parametrize(("size", "count"), [(2, 3), *(pytest.param(size, 15, marks=thorough) for size in (3, 5, 8))])
def test_random_programs_equal_one_rank(size, count):
    random, names, cases = np.random.default_rng(size), arrays_of((7, 2, 5)), []
    for _ in range(count):
        text = "o = a * s"
        for _ in range(5):
            text += "; " + drawn_step(random, evaluated(f"{text}; o", names).shape)
        cases.append(Case(f"{text}; o", ""))
    assert refusals(cases, size, (7, 2, 5)) == {}


ODD = ("angle", "nan_to_num", "cross", "logical_and", "logical_or")
"""NumPy takes a list as a flag, vectors of two, or any object for these. With a split array that is a foreign error."""


@thorough
@pytest.mark.parametrize("functions", [numpys_functions, attributes, pythons_functions])
def test_no_call_is_computed_on_a_slab_alone(functions):
    def check(world):
        return [
            fault
            for array, axis in ((ARRAYS[0], 1), (ARRAYS[1], 0))
            for name, function in functions()
            if name.partition(".")[0] not in ODD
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
