"""Every layer, and subclasses of it, with all that reads its declaration. Each gives right results, or is refused.

`PYTHONPATH=tests/support python tests/nn/test_declarations.py` writes the table of docs/reference/layers.md.
"""

import re
import tempfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from every_layer import LAYERS, ROWS, SERIES
from twice_differentiated import Slope

import mpitrain
from mpitrain import UsageError, nn
from mpitrain.data import from_dataset
from mpitrain.models import NUMBERS
from mpitrain.nn import packing
from mpitrain.nn.container import descendants
from mpitrain.nn.declaration import Scope, declaration_of
from mpitrain.nn.layer import INFERENCE
from mpitrain.parallel.partition import cut
from mpitrain.testing import assert_equals_serial

PAGE = Path(__file__).parents[2] / "docs/reference/layers.md"
NAMES = sorted(name for name in LAYERS if "," not in name)


class Mirrored:
    """Mixes positions and channels: it adds the mirror image of each sample's result."""

    def forward(self, x, call):
        y, context = super().forward(x, call)
        return mirrored(y), context

    def backward(self, context, dy, *how, **options):
        return super().backward(context, mirrored(dy), *how, **options)


def mirrored(y):
    return y + 0.5 * np.flip(y, tuple(range(1, y.ndim)))


class Reversing:
    """Keeps the forward, and turns the sign of the gradient."""

    def backward(self, context, dy, *how, **options):
        return super().backward(context, -dy, *how, **options)


class Renamed:
    """Changes nothing."""


class Tokens(nn.Module):
    def __call__(self, x):
        return x.reshape(len(x), int(np.prod(x.shape[1:-1])), x.shape[-1])


def example(name, mixin=None):
    """Return a layer with weights in float64, and an input."""
    make, shape = LAYERS[name]
    layer, draw, shape = make(), np.random.default_rng(0), SERIES if shape == ROWS else shape
    if mixin is not None:
        layer.__class__ = type("Custom", (mixin, type(layer)), {})
    layout = nn.Layout.of(layer)
    layout.bind(layer, draw.standard_normal(layout.count) / 2, np.zeros(layout.count))
    return layer, draw.integers(7, size=shape) if name == "Embedding" else draw.standard_normal(shape)


def second_derivative(layer, x):
    if x.dtype.kind == "i":
        return "no"
    model, call, draw = Slope(layer), nn.Call(True, samples=np.arange(len(x))), np.random.default_rng(1)
    nn.init_weights(model, dtype=np.float64)
    u, v = draw.standard_normal((2, *x.shape))
    found = (model.backward(model.forward(x, call)[1], u) * v).sum()

    def slope(at):  # by the layer's own passes
        y, context = layer.forward(at, call)
        return (layer.backward(context, np.cos(y)) * u).sum()

    assert found == pytest.approx((slope(x + 1e-6 * v) - slope(x - 1e-6 * v)) / 2e-6, rel=1e-5)
    return "yes"


def onnx(layer, x):
    nn.init_weights(layer)
    with tempfile.TemporaryDirectory() as folder:
        assert mpitrain.export_onnx(layer, x, f"{folder}/a.onnx").difference < 1e-4
    return "yes"


def pytorch(layer, x):
    """Each number must be there once. tests/against_torch/ loads them into PyTorch."""
    draw = np.random.default_rng(0)
    arrays = {name: 1 + draw.random(shape) for name, shape in nn.Layout.of(layer).shapes.items()}
    found = [number for _, array in nn.in_torch(layer, arrays, inputs=x) for number in array.flat if number]
    assert sorted(found) == sorted(number for array in arrays.values() for number in array.flat)
    return "yes"


def packed(layer, x):
    if not packing.is_packable(layer):
        return "no"
    mask = np.arange(x.shape[1]) < np.array([[2], [6], [3]])
    call, results = nn.Call(True, samples=np.arange(3), mask=mask), []
    for one in (layer, packing.Packed(layer)):
        with mock.patch.object(packing, "LEAST_SAVED", 0):
            y, context = one.forward(x, call)
        results.append(np.concatenate([y, one.backward(context, y * mask[..., None])], axis=2)[mask])
    assert not y[~mask].any()
    np.testing.assert_allclose(*results, atol=1e-12)
    return "yes"


def on_mesh(side, layer, x):
    width = layer.forward(x, INFERENCE)[0].shape[-1]
    needed = {
        "tensor": [nn.LayerNorm(4), nn.Linear(4, 4), nn.Linear(4, 4)],
        "sequence": [Tokens(), nn.Attention(4, 2)],
        "expert": [Tokens(), nn.MixtureOfExperts(4, 3, 2)],
    }.get(side, [])
    for one in needed[:1]:
        one.positionwise = True
    first = nn.Linear(4, 4) if x.dtype.kind == "f" else nn.Identity()
    model = nn.Sequential(first, layer, nn.Linear(width, 4), *needed)
    nn.init_weights(model, dtype=np.float64)
    items = list(zip(x, np.cos(model.forward(x, INFERENCE)[0]), strict=True))
    check = partial(
        assert_equals_serial, model, from_dataset(items, items), NUMBERS, mesh=f"{side}=2", steps=1, tolerance=1e-6
    )
    check()
    if side not in ("tensor", "expert"):
        return "yes"
    held = cut(model, {}, {side: SimpleNamespace(rank=0, size=2)}, 1)[0].layers["1"]
    return "cut" if nn.Layout.of(held).count < nn.Layout.of(layer).count else "yes"


USES = {"second derivative": second_derivative, "ONNX": onnx, "PyTorch": pytorch, "packing": packed}
USES |= {side: partial(on_mesh, side) for side in ("data", "pipeline", "tensor", "expert", "sequence", "space")}
EVERYWHERE = ("data", "pipeline")
"""The uses that every layer allows, and for which the table has no column."""


def outcome(use, name, mixin=None):
    layer, x = example(f"{name}, plain" if f"{name}, plain" in LAYERS else name, mixin)
    try:
        return USES[use](layer, x)
    except UsageError as error:
        names = [type(one).__name__ for _, one in descendants(layer)]
        assert any(one in str(error) for one in (*names, "test_declarations.py:", "every_layer.py:")), error
        assert "no ONNX file is written" not in str(error)
        return "no"


def cells_of(name):
    """Return the cells of a layer in the manual's table, where layers with equal cells share a row."""
    mixins = (None,) if name == "CrossAttention" else (None, Mirrored)  # a module has no forward to override
    cells = {use: "/".join(dict.fromkeys(outcome(use, name, mixin) for mixin in mixins)) for use in USES}
    assert [cells.pop(use) for use in EVERYWHERE] == ["yes", "yes"]
    return " | ".join(cells.values())


@pytest.mark.thorough
@pytest.mark.parametrize("name", NAMES)
def test_the_manual_says_what_works_where(name):
    row = rf"(?m)^\|[^|]*`{name}`[^|]*\| {re.escape(cells_of(name))} \|$"
    assert name not in nn.__all__ or re.search(row, PAGE.read_text()), __doc__


@pytest.mark.thorough
@pytest.mark.parametrize("name", [name for name in NAMES if name != "CrossAttention"])
def test_a_subclass_keeps_all_that_its_code_cannot_make_false(name):
    for use in ("second derivative", "ONNX", "tensor", "sequence", "space"):
        works = outcome(use, name) != "no"
        assert (outcome(use, name, Renamed) != "no") == works, use
        assert (outcome(use, name, Reversing) != "no") == (works and use not in ("second derivative", "space")), use


@pytest.mark.parametrize("name", LAYERS)
def test_a_definition_computes_what_the_kernels_do(name):
    layer, x = example(name)
    declared = declaration_of(layer)
    assert not declared.overridden and (declared.definition or declared.operator or isinstance(layer, nn.Module))
    if declared.definition is not None:
        found = declared.definition(x, Scope(INFERENCE, lambda inner, x: inner.forward(x.copy(), INFERENCE)[0]))
        np.testing.assert_allclose(found, layer.forward(x, INFERENCE)[0], rtol=1e-6, atol=1e-7)


if __name__ == "__main__":
    columns = ["layer", *(use for use in USES if use not in EVERYWHERE)]
    rows = {}
    for name in NAMES:
        if name in nn.__all__:
            rows.setdefault(cells_of(name), []).append(f"`{name}`")
    table = f"| {' | '.join(columns)} |\n{'| --- ' * len(columns)}|\n"
    table += "".join(f"| {', '.join(names)} | {cells} |\n" for cells, names in rows.items())
    PAGE.write_text(re.sub(r"(?m)^\| layer \|.*\n(\|.*\n)*", table, PAGE.read_text()))
