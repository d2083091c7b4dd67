"""What every layer promises, whatever it computes: one table of layers, and the same questions to all of them."""

import inspect

import ml_dtypes
import numpy as np
import pytest
from every_layer import LAYERS

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.nn import Call, Layer, Layout
from mpitrain.nn.notes import annotate

EVERY = pytest.mark.parametrize("name", LAYERS)


class Case:
    """A layer bound to numbers of its own, an input and a gradient of its result."""

    def __init__(self, name, dtype=np.float64, batch=3, module=np):
        make, (_, *rest) = LAYERS[name]
        generator = np.random.default_rng(0)
        self.layer, self.module = make(), module
        layout = Layout.of(self.layer)
        self.values = module.asarray(generator.standard_normal(layout.count).astype(dtype))
        self.gradients = module.asarray(np.full(layout.count, np.nan, dtype))  # all of them are to be written
        self.state = module.asarray(np.ones(layout.buffer_count, np.float32))
        layout.bind(self.layer, self.values, self.gradients, self.state)
        shape = (batch, *rest)
        x = generator.integers(0, 7, shape) if name == "Embedding" else generator.standard_normal(shape).astype(dtype)
        self.x = module.asarray(x)
        y, _ = self.layer.forward(self.x, self.call())
        self.dy = module.asarray(generator.standard_normal(y.shape).astype(dtype))

    def call(self):
        return Call(True, 1, 2, np.arange(len(self.x)), lambda sums: sums)

    def run(self, x, dy, *passes):
        """Result, input gradient and gradients, of microbatches that add to the gradients or not."""
        for accumulate in passes or (False,):
            y, context = self.layer.forward(x, self.call())
            dx = self.layer.backward(context, dy, accumulate)
        return [None if array is None else host(array) for array in (y, dx, self.gradients)]


def host(array):
    return array.copy() if isinstance(array, np.ndarray) else array.get()


def alike(found, expected, tolerance=1e-12):
    for one, other in zip(found, expected, strict=True):
        assert (one is None) == (other is None)
        if one is not None:
            one, other = one.astype(float), other.astype(float)
            np.testing.assert_allclose(one, other, rtol=0, atol=tolerance * np.abs(other).max(initial=1))


def spread(array):
    """The same numbers as every second of their last axis, with others in between."""
    module = xp if isinstance(array, xp.ndarray) else np
    wide = module.zeros((*array.shape[:-1], 2 * array.shape[-1]), array.dtype)
    wide[...] = 3
    view = wide[..., ::2]
    view[...] = array
    return view


def test_every_layer_is_asked():
    kinds = {name for name, kind in vars(nn).items() if inspect.isclass(kind) and issubclass(kind, Layer)}
    assert kinds - {"Layer", "Container", "Module", "Weight"} <= set(LAYERS)


@EVERY
def test_halves_in_either_order_give_what_the_whole_gives(name):
    case = Case(name)
    _, dx, gradients = case.run(case.x, case.dy)
    for order in ("weights first", "input first"):
        case.gradients[...] = np.nan
        _, context = case.layer.forward(case.x, case.call())
        if order == "weights first":
            case.layer.backward_weights(context, case.dy)
        found = case.layer.backward_input(context, case.dy)
        if order == "input first":
            case.layer.backward_weights(context, case.dy)
        alike([found, case.gradients], [dx, gradients])


@EVERY
def test_microbatches_in_flight_add_up(name):
    """Both forwards come before both backwards, the first of which overwrites."""
    case = Case(name)
    parts = [(case.x, case.dy), (case.x[::-1].copy(), case.dy[::-1].copy())]
    total = sum(case.run(*part)[2] for part in parts)
    contexts = [case.layer.forward(x, case.call())[1] for x, _ in parts]
    for context, (_, dy), accumulate in zip(contexts, parts, (False, True), strict=True):
        case.layer.backward(context, dy, accumulate)
    alike([case.gradients], [total])


@EVERY
def test_it_adds_to_what_another_layer_has_begun(name):
    case = Case(name)
    if isinstance(case.layer, nn.Container):
        return  # whose layers are asked themselves
    once = case.run(case.x, case.dy)[2]
    annotate(case.layer, shared=frozenset(parameter.name for parameter in case.layer.parameters()))
    case.gradients[...] = 1
    alike([case.run(case.x, case.dy)[2]], [once + 1])


@EVERY
@pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
def test_no_rows(name, module):
    case = Case(name, np.float32, batch=0, module=module)
    full = Case(name, np.float32)
    y, dx, gradients = case.run(case.x, case.dy)
    assert y.shape == (0, *full.dy.shape[1:])
    assert name == "Embedding" or dx.shape == case.x.shape
    assert (gradients == 0).all()


@EVERY
@pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
def test_views_are_taken_as_what_they_show(name, module):
    case, plain = Case(name, np.float32, module=module), Case(name, np.float32)
    alike(case.run(spread(case.x), spread(case.dy)), plain.run(plain.x, plain.dy), 1e-4)


@pytest.mark.gate
@pytest.mark.thorough
@EVERY
def test_nobody_waits_for_a_device(name):
    case = Case(name, np.float32, module=xp)
    before = xp.synchronisations()
    for accumulate in (False, True):
        _, context = case.layer.forward(case.x, case.call())
        case.layer.backward(context, case.dy, accumulate)
    routed = isinstance(case.layer, nn.MixtureOfExperts)  # on the host: once in each forward and each backward
    assert xp.synchronisations() == before + 4 * routed


@EVERY
def test_what_it_is_given_stays_as_it_is(name):
    case = Case(name)
    x, dy, values = case.x.copy(), case.dy.copy(), case.values.copy()
    case.run(case.x, case.dy, False, True)
    for now, before in ((case.x, x), (case.dy, dy), (case.values, values)):
        np.testing.assert_array_equal(now, before)


@pytest.mark.thorough(except_for=["cpu-float16-ConvTranspose2d, by channel", "cpu-bfloat16-Attention"])
@EVERY
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
@pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
def test_types_stay_and_are_rounded_once_or_so(name, dtype, module):
    """On a device, too, the numbers are NumPy's in float64, but for the type."""
    dtype = np.dtype(dtype if dtype != "bfloat16" else ml_dtypes.bfloat16)
    case, exact = Case(name, dtype, module=module), Case(name)
    for part in ("values", "x", "dy"):
        getattr(exact, part)[...] = host(getattr(case, part))
    found = case.run(case.x, case.dy)
    assert {array.dtype for array in found if array is not None} == {dtype}
    alike(found, exact.run(exact.x, exact.dy), 8 * float(ml_dtypes.finfo(dtype).eps))


@EVERY
@pytest.mark.parametrize("call", [{"recomputing": True}, {"training": False}], ids=str)
def test_only_training_moves_the_buffers(name, call):
    case = Case(name)
    before = case.state.copy()
    case.layer.forward(case.x, case.call()._replace(**call))
    np.testing.assert_array_equal(case.state, before)


@EVERY
def test_flops_are_a_number(name):
    case = Case(name)
    if isinstance(case.layer, nn.Container):
        return  # which costs what its layers do
    assert 0 <= case.layer.flops(case.x.shape, case.dy.shape) < 1e6
