"""Periodic and reflected padding against np.pad; volumes in parts; and what a layer says of its first axis."""

import tracemalloc

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from mpitrain import nn
from mpitrain.base import memory
from mpitrain.nn.layers.shape import AxisWindow
from mpitrain.ops import volumes
from mpitrain.ops.convolution import MODES, Window
from mpitrain.training.description.network import settings_of

IN_NUMPY = {"zeros": "constant", "periodic": "wrap", "reflect": "reflect"}


def triples(least, most):
    return st.tuples(*3 * [st.integers(least, most)])


def padded(x, padding, modes):
    for axis, (width, mode) in enumerate(zip(padding, modes, strict=True), start=1):
        x = np.pad(x, [(width * (axis == other),) * 2 for other in range(x.ndim)], IN_NUMPY[mode])
    return x


def passes(bench, x, dy=None):
    y, context = bench.forward(x)
    dy = bench.draw(*y.shape) if dy is None else dy
    return y, dy, bench.layer.backward(context, dy), bench.gradients.copy()


@pytest.mark.thorough
@given(
    axes=st.integers(1, 3), sides=triples(1, 5), kernel=triples(1, 3), stride=triples(1, 3), padding=triples(0, 3),
    dilation=triples(1, 2), channels=triples(1, 2), modes=st.tuples(*3 * [st.sampled_from(MODES)]),
    keeps_sides=st.booleans(),
)  # fmt: skip
@settings(max_examples=60, deadline=None)
def test_padding_is_that_of_numpy(bench, axes, sides, kernel, stride, padding, dilation, channels, modes, keeps_sides):
    """Also if it is wider than the input."""
    if keeps_sides:
        kernel, stride, padding = (3, 3, 3), (1, 1, 1), dilation
    assume((np.add(sides, np.multiply(2, padding)) > np.multiply(dilation, np.subtract(kernel, 1))).all())
    inputs, outputs, groups = channels
    kernel, stride, widths, dilation = (
        one[:axes] if axes > 1 else one[0] for one in (kernel, stride, padding, dilation)
    )
    kind, wide = getattr(nn, f"Conv{axes}d"), (groups * inputs, groups * outputs)
    ours = bench(kind(*wide, kernel, stride, widths, dilation, groups, padding_mode=modes[:axes]))
    plain = bench(kind(*wide, kernel, stride, 0, dilation, groups))
    plain.values[:] = ours.values
    x = ours.draw(2, *sides[:axes], wide[0])
    y, dy, dx, gradients = passes(ours, x)
    expected, _, of_padded, expected_gradients = passes(plain, padded(x, padding[:axes], modes[:axes]), dy)
    sources = padded(1 + np.arange(x.size).reshape(x.shape), padding[:axes], modes[:axes])
    ours.close(y, expected, 1e-12)
    ours.close(gradients, expected_gradients, 1e-12)
    ours.close(dx, np.bincount(sources.ravel(), of_padded.ravel())[1:].reshape(x.shape), 1e-12)


@pytest.mark.thorough(except_for=["1-200-periodic"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("stacked", [1, 200, 1500])
@pytest.mark.parametrize("stride", [1, 2])
def test_volumes_in_parts(bench, monkeypatch, mode, stacked, stride):
    """One slice at a time, two, and two of three volumes."""
    layer = bench(nn.Conv3d(4, 6, 3, stride, (2, 1, 1), groups=2, padding_mode=mode))
    x = layer.draw(3, 7, 2, 3, 4)
    whole = passes(layer, x)
    monkeypatch.setattr(volumes, "STACKED", stacked)
    for found, expected in zip(passes(layer, x, whole[1]), whole, strict=True):
        layer.close(found, expected, 1e-12)


@pytest.mark.thorough
@pytest.mark.parametrize("stride", [1, 2])
@pytest.mark.parametrize("shape", [(1, 1024, 512, 8), (1, 128, 64, 64, 8), (1, 64, 64, 64, 16)])
def test_no_pass_copies_a_large_field(monkeypatch, shape, stride):
    monkeypatch.setattr(memory, "SMALLEST", 1 << 60)  # else the pool hides arrays from tracemalloc
    kind = nn.Conv2d if len(shape) == 4 else nn.Conv3d
    layer = kind(shape[-1], shape[-1], 3, stride, 1, bias=False, padding_mode="reflect")
    weight = np.ones(layer.parameters()[0].shape, np.float32)
    layer.bind({"weight": weight}, {"weight": weight.copy()})
    x = np.ones(shape, np.float32)
    tracemalloc.start()
    y, context = layer.forward(x, nn.Call(True))
    dx = layer.backward(context, y)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak - y.nbytes - dx.nbytes < 0.6 * x.nbytes


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: nn.Conv1d(1, 1, 3, padding_mode="replicate"), "'zeros', 'periodic' or 'reflect', found 'replicate'"),
        (
            lambda: nn.Conv2d(1, 1, 3, padding_mode=["reflect"]),
            r"or 2 of these, one for each axis, found \['reflect'\]",
        ),
        (lambda: nn.Conv3d(1, 1, 3, padding_mode=None), "or 3 of these, one for each axis, found None"),
        (lambda: Window.of(1, padding=1, mode="periodic").sides((0, 3)), "0 x 3 has no pixels to fill a padding"),
        (lambda: nn.MaxPool3d((17, 2, 2)), r"at most 16 voxels along each axis, found \(17, 2, 2\)"),
        (lambda: nn.AveragePool3d(2, padding=(2, 0, 0)), r"at most half the window \(2, 2, 2\), found \(2, 0, 0\)"),
        (lambda: nn.MaxPool3d(2)(np.ones((1, 4, 4, 1))), r"expected \(batch, depth, height, width, channels\)"),
        (lambda: nn.MaxPool3d(2)(np.ones((1, 1, 4, 4, 1))), r"does not fit a volume of \(1, 4, 4\)"),
        (lambda: nn.ConvTranspose3d(1, 1, 2, 2, 0, (2, 0, 0)), r"less than the stride \(2, 2, 2\), found \(2, 0, 0\)"),
    ],
)
def test_refusals(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def test_descriptions_show_the_mode_and_texts_omit_the_default():
    old = "Window(kernel=(3, 3), stride=(1, 1), padding=(1, 1), dilation=(1, 1))"
    assert old in repr(nn.Conv2d(1, 1, 3, padding=1))
    assert "mode=('periodic', 'zeros')" in repr(nn.Conv2d(1, 1, 3, padding=1, padding_mode=("circular", "zeros")))
    for kind, mode in ((nn.Conv1d, "reflect"), (nn.Conv2d, "periodic"), (nn.Conv3d, ("periodic", "zeros", "zeros"))):
        assert settings_of(kind(1, 1, 3, padding=1, padding_mode=mode)) != settings_of(kind(1, 1, 3, padding=1))
    assert settings_of(nn.MaxPool3d((3, 2, 2), 2)) != settings_of(nn.MaxPool3d(2))


FIRST_AXES = [
    (nn.Conv1d(2, 3, 3, 2, 2, 2, padding_mode="reflect"), 1, AxisWindow(5, 2, 2, "reflect")),
    (nn.Conv2d(2, 3, (3, 1), (2, 1), (1, 2), padding_mode="periodic"), 2, AxisWindow(3, 2, 1, "periodic")),
    (
        nn.Conv3d(2, 3, 3, 1, (2, 1, 1), padding_mode=("periodic", "reflect", "zeros")),
        3,
        AxisWindow(3, 1, 2, "periodic"),
    ),
    (nn.ConvTranspose2d(2, 3, 3, 2, (2, 1), 1), 2, AxisWindow(3, 2, 2, "zeros", True, 1)),
    (nn.ConvTranspose3d(2, 3, 3, 2, (2, 1, 0), 1), 3, AxisWindow(3, 2, 2, "zeros", True, 1)),
    (nn.MaxPool1d(3, 2, 1), 1, AxisWindow(3, 2, 1, "lowest")),
    (nn.MaxPool3d((4, 2, 2), 1, (2, 1, 0)), 3, AxisWindow(4, 1, 2, "lowest")),
    (nn.AveragePool2d(3, 2, 1), 2, AxisWindow(3, 2, 1)),
    (nn.AveragePool3d(3, 2, 1), 3, AxisWindow(3, 2, 1)),
]


@pytest.mark.parametrize(("layer", "axes", "expected"), FIRST_AXES)
def test_the_unpadded_copy_gives_the_same_on_an_input_with_its_halo(bench, layer, axes, expected):
    assert layer._first_axis() == expected
    whole, width = bench(layer), expected.padding
    x = whole.draw(2, *(7, 3, 4)[:axes], 2)
    y, unpadded = whole.forward(x)[0], layer._with_first_padding(0)
    assert layer._first_axis() == expected
    if expected.is_transposed:
        found = unpadded.forward(x, nn.Call(True))[0][:, width : width + y.shape[1]]
    else:
        widths = [(width * (axis == 1),) * 2 for axis in range(x.ndim)]
        how = {"constant_values": -np.inf} if expected.mode == "lowest" else {"mode": IN_NUMPY[expected.mode]}
        found = unpadded.forward(np.pad(x, widths, **how), nn.Call(True))[0]
    whole.close(found, y, 1e-12)
