"""ONNX files, run by ONNX Runtime: every layer against its own forward, and the tape's functions against NumPy."""

import re
from contextlib import suppress
from itertools import count

import numpy as np
import onnx
import onnxruntime
import pytest
from every_layer import IDS, LAYERS
from tape_cases import CASES, arrays_of, by_numpy, evaluated

import mpitrain
from mpitrain import nn
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout

ROWS = np.random.default_rng(0).standard_normal((7, 4), np.float32)


def run(path, *inputs):
    onnx.checker.check_model(path, full_check=True)
    session = onnxruntime.InferenceSession(path)
    return session.run(None, {one.name: x for one, x in zip(session.get_inputs(), inputs, strict=True)})


def with_random_weights(model):
    """Give biases, gains and statistics other numbers than their zeros and ones."""
    random, layout = np.random.default_rng(0), Layout.of(model)
    weights = {name: random.normal(0, 0.5, shape) for name, shape in layout.shapes.items()}
    nn.load_weights(model, {name: abs(one) + 0.1 if "variance" in name else one for name, one in weights.items()})
    return model


class Function(nn.Module):
    def __init__(self, function):
        self.function = function

    def __call__(self, x):
        return self.function(x)


def adapted():
    from mpitrain.nn.layers.lora import Adapter

    layer = nn.Attention(4, 2, True, nn.Rotary([0.5], 1.2), norm=nn.LayerNorm, norm_all_heads=True)
    layer.adapter = Adapter(2, 2.0)
    return layer


MORE_LAYERS = {
    "Attention, with LoRA": (adapted, (3, 6, 4)),
    "GRU, last": (lambda: nn.GRU(4, 3, last=True), (3, 5, 4)),
    "Conv1d, periodic and dilated": (lambda: nn.Conv1d(4, 2, 3, 2, 2, 2, padding_mode="periodic"), (3, 9, 4)),
}


@pytest.mark.parametrize("name", LAYERS | MORE_LAYERS)
def test_every_layer_has_its_own_results(name, tmp_path):
    make, shape = (LAYERS | MORE_LAYERS)[name]
    model, random = with_random_weights(make()), np.random.default_rng(1)
    x = random.integers(7, size=(10, *shape[1:])) if shape == IDS else random.standard_normal((10, *shape[1:]), "f")
    mpitrain.export_onnx(model, x[:3], tmp_path / "net.onnx")
    np.testing.assert_allclose(run(tmp_path / "net.onnx", x[3:])[0], model.predict(x[3:]), rtol=1e-4, atol=2e-5)


WITHOUT_OPERATOR = re.compile(
    r"solve|inv\(|det\(|cholesky|cbrt|arctan2|copysign|sinc|np.angle|<<|not in|argpartition|"
    r"np\.(sin|cos|tanh|sqrt|log|reciprocal|sign)\(z\)|z \*\* 3|"  # of complex numbers
    r"np.where\(a > 0\)\]|\[a > 0\]|w > 0\)|nonzero\(\)|"  # shapes that depend on the data
    r"np.sort\(a, None\)|dtype=a.dtype|\+ \[s, s\]"  # rare arguments
)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "case", [pytest.param(one, marks=[pytest.mark.thorough] * (at % 5 > 0)) for at, one in enumerate(CASES)], ids=str
)
@pytest.mark.parametrize("dtype", ["float32", pytest.param("float64", marks=pytest.mark.thorough)])
def test_functions_have_the_results_of_numpy_or_are_refused(case, dtype, tmp_path):
    names = arrays_of((3, 4, 5), np.float32)
    parts = [part(names[letter]) for letter in case.letters for part in (np.real, np.imag)]
    ends = np.cumsum([one.size for one in parts])

    def function(x):
        x = x.astype(dtype)
        given = [one.reshape(like.shape) for one, like in zip(np.split(x[-1], ends[:-1]), parts, strict=True)]
        arrays = {
            letter: real + 1j * imag if np.iscomplexobj(names[letter]) else real
            for letter, real, imag in zip(case.letters, given[::2], given[1::2], strict=True)
        }
        y = evaluated(case.text, names | arrays)
        return np.stack([y.real, y.imag])[np.newaxis]

    x = np.tile(np.concatenate([one.ravel() for one in parts]), (3, 1))
    x[0] = x[0, ::-1] ** 2 / 40 + 0.1  # what is recorded with
    if WITHOUT_OPERATOR.search(case.text):
        with pytest.raises(UsageError, match=r"^\S+:\d+: |no ONNX file is written: ONNX Runtime fails"):
            mpitrain.export_onnx(Function(function), x, tmp_path / "net.onnx")
        return
    mpitrain.export_onnx(Function(function), x, tmp_path / "net.onnx")
    real, imag = run(tmp_path / "net.onnx", x)[0][0]
    np.testing.assert_allclose(real + 1j * imag, by_numpy(case, names), rtol=2e-4, atol=2e-4)
    if dtype == "float64":
        fine = Function(lambda x: np.sin(1e5 * function(x)))  # which shows the digits that float32 lacks
        mpitrain.export_onnx(fine, x, tmp_path / "net.onnx")
        np.testing.assert_allclose(run(tmp_path / "net.onnx", x)[0], fine.predict(x), atol=1e-5)


def written(x):
    y = np.zeros_like(x, shape=(len(x), 3, 4))
    y[:, 1] = x
    y[:, ::2, 1:] += x[:, np.newaxis, :3]
    y[y < 0] = -1
    return y


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x + np.zeros((len(x), 4)),
        lambda x: x * (3 + 2 * np.arange(len(x)))[:, None],
        lambda x: (x - x.mean(axis=0)) / len(x),
        lambda x: x[np.arange(len(x)), x.argmax(axis=1)],
        lambda x: nn.segment_sum(x.ravel(), np.arange(len(x)).repeat(4), len(x)),
        lambda x: np.take_along_axis(x, np.argsort(-x)[:, :2], 1),
        lambda x: np.where(np.ones((len(x), 1), bool), x, 0)[::-1][::-1],
        lambda x: nn.softmax(np.where(x > 1, x, -np.inf)),
        written,
    ],
)
def test_a_batch_has_any_size(function, tmp_path):
    mpitrain.export_onnx(Function(function), ROWS[:2], tmp_path / "net.onnx")
    for size in (1, 4, 7):
        found = run(tmp_path / "net.onnx", ROWS[:size])[0]
        np.testing.assert_allclose(found, function(ROWS[:size].copy()), rtol=1e-5, atol=1e-6)


def test_several_inputs_and_outputs_have_names(tmp_path):
    class Two(nn.Module):
        def __init__(self):
            self.table, self.gain = nn.Embedding(5, 4), nn.Weight(np.ones(4))

        def __call__(self, x, ids):
            return {"sum": self.gain * x + self.table(ids), "best": x.argmax(axis=1)}

    model, ids = with_random_weights(Two()), np.arange(7, dtype=np.int32) % 5
    exported = mpitrain.export_onnx(model, (ROWS, ids), tmp_path / "net.onnx")
    assert exported.inputs == {"input_1": ("batch", 4), "input_2": ("batch",)}
    assert exported.outputs == {"sum": ("batch", 4), "best": ("batch",)}
    assert {"gain", "table.weight"} <= {one.name for one in onnx.load(tmp_path / "net.onnx").graph.initializer}
    total, best = run(tmp_path / "net.onnx", ROWS, ids.astype(np.int64))
    np.testing.assert_allclose(total, model.gain.values[""] * ROWS + model.table.values["weight"][ids], rtol=1e-6)
    assert best.tolist() == ROWS.argmax(axis=1).tolist()


class OwnBackward(nn.Layer):
    def __init__(self, function):
        self.function = function

    def forward(self, x, call):
        return self.function(x), None


def test_a_layer_with_a_backward_of_its_own_is_recorded_through_its_forward(tmp_path):
    mpitrain.export_onnx(nn.Sequential(OwnBackward(np.sin)), ROWS, tmp_path / "net.onnx")
    np.testing.assert_allclose(run(tmp_path / "net.onnx", ROWS)[0], np.sin(ROWS), atol=1e-6)


@pytest.mark.parametrize(
    "function",
    [
        np.log1p, np.expm1, lambda x: x % 0.1, lambda x: x % -0.3, lambda x: x // 0.1, lambda x: np.logaddexp(x, x),
        lambda x: x.max(1), lambda x: x.argmax(1), lambda x: x.argmin(1), lambda x: np.prod(x, 1),
        lambda x: np.cumprod(x, 1),
    ],
)  # fmt: skip
def test_tiny_round_and_missing_numbers_give_what_numpy_gives(function, tmp_path):
    x = np.array([[1e-8, -1e-6, 0.09, -0.11], [0.5, 1, -0.5, 0], [3, np.nan, -np.inf, 2]], np.float32)
    with np.errstate(all="ignore"):
        mpitrain.export_onnx(Function(function), abs(ROWS), tmp_path / "net.onnx")
        np.testing.assert_allclose(run(tmp_path / "net.onnx", x)[0], function(x), rtol=2e-6)


def test_a_refusal_that_the_network_catches_still_counts(tmp_path):
    def careful(x):
        with suppress(Exception):
            return x * (2 if x.max() > 100 else 1)
        return x * 1

    with pytest.raises(UsageError, match="this code branches on the data"):
        mpitrain.export_onnx(Function(careful), ROWS, tmp_path / "net.onnx")


CALLS = count()


@pytest.mark.parametrize(
    ("function", "told"),
    [
        (lambda x: x if x.sum() > 0 else -x, "this code branches on the data"),
        (lambda x: x * float(x[0, 0]), "this code branches on the data or takes their numbers"),
        (lambda x: x.astype(np.uint8), r"astype\(uint8\) would not round or wrap"),
        (lambda x: x[x > 0], r"x\[mask\] has a shape that depends on the data"),
        (lambda x: np.linalg.inv(x.reshape(-1, 2, 2)), "np.linalg.inv has no operator in ONNX"),
        (lambda x: np.unique(x), "np.unique has no operator in ONNX"),
        (lambda x: np.stack([row * 2 for row in x]), "the model does other steps for a batch of another size"),
        (lambda x: x + np.arange(len(x))[:, None] ** 2, r"an array of shape \(3, 1\) depends on the size of the batch"),
        (lambda x: mpitrain.grad(lambda y: (y * y).sum())(x), "mpitrain.grad in a forward has no operator"),
        (lambda x: OwnBackward(lambda y: y.flags.c_contiguous * y)(x), "OwnBackward has no operator in ONNX"),
    ],
)
def test_what_has_no_operator_is_refused_with_the_users_line(function, told, tmp_path):
    with pytest.raises(UsageError, match=rf"test_export.py:{function.__code__.co_firstlineno}: {told}"):
        mpitrain.export_onnx(Function(function), ROWS, tmp_path / "net.onnx")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "function", [lambda x: x / np.sqrt(len(x)), lambda x: x + next(CALLS) // 2, lambda x: x - x[:8].mean(0)]
)
def test_a_file_that_would_be_wrong_is_not_written(function, tmp_path):
    (tmp_path / "net.onnx").write_text("earlier")
    with pytest.raises(UsageError, match=r"no ONNX file is written: for a batch of \d+, output differs from predict"):
        mpitrain.export_onnx(Function(function), ROWS, tmp_path / "net.onnx")
    assert (tmp_path / "net.onnx").read_text() == "earlier"


@pytest.mark.parametrize(
    ("inputs", "told"),
    [
        (ROWS[:1], "expected 2 or more samples"),
        (ROWS * 0, "the first samples are all equal"),
        (ROWS + 0j, "inputs of complex64, expected real numbers"),
        ([mpitrain.data.Graph(ROWS, [[0], [1]])] * 2, "graphs of different sizes"),
    ],
)
def test_inputs_that_cannot_be_recorded(inputs, told, tmp_path):
    with pytest.raises(UsageError, match=told):
        mpitrain.export_onnx(Function(np.sin), inputs, tmp_path / "net.onnx")


OTHER_TYPES = {
    "a tiny number": (Function, lambda x: np.log(np.exp(9 * -abs(x.astype(float))) + 1e-300)),
    "int32": (Function, lambda x: x.astype(np.int32) * 100_000_000 / 2),
    "astype": (Function, lambda x: np.log(1 + np.exp(x.astype(float)))),
    "a sum": (Function, lambda x: np.log(np.exp(x.sum(1, dtype=float)))),
    "zeros": (Function, lambda x: np.log(np.cosh(np.zeros_like(x, float) + x))),
    "integers": (Function, lambda x: np.log(np.exp(x.astype(int) / 2))),
    "complex": (Function, lambda x: np.log(abs(np.exp(x.astype(complex))))),
    "a comparison": (Function, lambda x: x * (np.exp(x.astype(float)) < 1e45) + np.isinf(np.exp(x.astype(float)))),
    "a scalar in a layer": (OwnBackward, lambda x: np.log(np.exp(x / np.sqrt(2)) * 2)),
    "an array in a layer": (OwnBackward, lambda x: np.log(np.exp(x @ np.eye(4)).sum(axis=1))),
}


@pytest.mark.gate
@pytest.mark.thorough(except_for=["complex", "int32"])
@pytest.mark.parametrize("name", OTHER_TYPES)
def test_the_file_has_the_range_of_numpys_type(name, tmp_path):
    kind, function = OTHER_TYPES[name]
    mpitrain.export_onnx(nn.Sequential(kind(function)), ROWS, tmp_path / "net.onnx")
    (found,) = run(tmp_path / "net.onnx", 100 * ROWS)
    assert found.dtype == np.float32
    np.testing.assert_allclose(found, function(100 * ROWS), rtol=1e-6, atol=1e-6)


def test_float64_passes_from_one_custom_layer_to_the_next(tmp_path):
    model = nn.Sequential(OwnBackward(lambda x: np.exp(x.astype(float))), OwnBackward(np.log))
    mpitrain.export_onnx(model, ROWS, tmp_path / "net.onnx")
    np.testing.assert_allclose(run(tmp_path / "net.onnx", 100 * ROWS)[0], 100 * ROWS, rtol=1e-6)


def test_a_residual_sum_has_the_type_of_its_input(tmp_path, caplog):
    model = nn.Sequential(nn.Residual(OwnBackward(lambda x: x / np.sqrt(2))))
    mpitrain.export_onnx(model, ROWS, tmp_path / "net.onnx")
    assert model.predict(ROWS).dtype == np.float32 and not caplog.messages


@pytest.mark.parametrize("name", ["longdouble", "float16"])
def test_other_floats_are_refused_by_name(name, tmp_path):
    with pytest.raises(UsageError, match=rf"astype\({np.dtype(name)}\)"):
        mpitrain.export_onnx(Function(lambda x: x.astype(name) * 2), ROWS, tmp_path / "net.onnx")


@pytest.mark.parametrize("last", [[], [nn.Tanh()]])
def test_the_float64_of_a_custom_layer_is_rounded_to_float32(last, tmp_path):
    model = nn.Sequential(OwnBackward(lambda x: x.astype(float)), *last)
    assert mpitrain.export_onnx(model, ROWS, tmp_path / "net.onnx").difference < 1e-6


def test_another_value_of_an_input_that_was_constant_gives_nan(tmp_path):
    rows = np.random.default_rng(0).normal([5, 300], [1, 1e-5], (32, 2))
    samples = mpitrain.data.Features("x", 2, rows, np.arange(32) % 2, rows, np.arange(32) % 2)
    model = nn.Sequential(nn.Linear(2, 4, activation="relu"), nn.Linear(4, 2))
    mpitrain.Trainer(mpitrain.init("solo"), model, mpitrain.models.CLASSES, samples, lr=0.1, global_batch=8)
    written = mpitrain.export_onnx(model, rows, tmp_path / "net.onnx")
    inputs = np.array([rows[0], [5, 301], [1e6, 300], [5, np.nan]], written.floats)
    (found,) = onnxruntime.InferenceSession(tmp_path / "net.onnx").run(None, {"input": inputs})
    assert np.isnan(found).tolist() == [[False] * 2, [True] * 2, [False] * 2, [False] * 2]


def test_a_term_of_the_loss_is_left_out(tmp_path):
    class Penalised(nn.Module):
        def __call__(self, x):
            self.add_loss("size", (x**2).mean(axis=1))
            return 2 * x

    model, samples = Penalised(), np.arange(6, dtype=np.float32).reshape(3, 2)
    nn.init_weights(model)
    mpitrain.export_onnx(model, samples, tmp_path / "it.onnx")
    (found,) = onnxruntime.InferenceSession(tmp_path / "it.onnx").run(None, {"input": samples})
    assert np.array_equal(found, 2 * samples)
