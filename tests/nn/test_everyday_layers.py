"""What Upsample, LeakyReLU, CrossAttention and Conv3d promise besides the contract of all layers."""

import numpy as np
import pytest

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.errors import UsageError
from mpitrain.nn import Call, Layout
from mpitrain.nn.cost import cost

TRAINING = Call(True)


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape)


def passes(layer, x, module=np, dtype=np.float64):
    """Return the result, the gradients of the inputs and those of the parameters, on the host."""
    layout = Layout.of(layer)
    values, gradients = (module.asarray(normal(layout.count).astype(dtype) / 4) for _ in range(2))
    layout.bind(layer, values, gradients)
    x = [module.asarray(one if one.dtype == bool else one.astype(dtype)) for one in x]
    y, context = layer.forward(tuple(x) if len(x) > 1 else x[0], TRAINING)
    dx = layer.backward(context, module.asarray(normal(*y.shape).astype(dtype)))
    arrays = (y, *(dx[:2] if len(x) > 1 else [dx]), gradients)
    return [array if module is np else array.get() for array in arrays]


def assert_alike(found, expected, tolerance):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=tolerance * np.abs(other).max(initial=1))


def test_linear_upsampling_interpolates_between_centres_and_repeats_the_ends():
    y = nn.Upsample(2, "linear")(np.array([0.0, 4, 12]).reshape(1, 3, 1))
    assert y.ravel().tolist() == [0, 1, 3, 6, 10, 12]


def test_conv3d_on_winograds_kernels_is_the_plain_sum():
    layer, x = nn.Conv3d(16, 17, 3, padding=1), [normal(2, 3, 7, 8, 16)]
    assert_alike(passes(layer, x, dtype=np.float32), passes(layer, x), 1e-5)


@pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
@pytest.mark.parametrize(("length", "keys"), [(1, 37), (37, 1), (5, 5), (0, 3), (3, 0)])
def test_a_padded_memory_is_as_good_as_a_short_one(module, length, keys):
    layer, x, memory = nn.CrossAttention(6, 2, 5), normal(2, length, 6), normal(2, keys + 2, 5)
    mask = np.tile(np.arange(keys + 2) < keys, (2, 1))
    y, dx, dmemory, gradients = passes(layer, [x, memory, mask], module, np.float32)
    assert not dmemory[:, keys:].any()
    assert_alike([y, dx, dmemory[:, :keys], gradients], passes(layer, [x, memory[:, :keys]]), 1e-5)
    assert_alike(passes(layer, [x, memory[:, :keys]], module, np.float32), [y, dx, dmemory[:, :keys], gradients], 1e-5)


def test_cross_attention_does_not_guess_whose_padding_the_batch_has():
    layer, x = nn.CrossAttention(4, 2), normal(2, 3, 4)
    nn.init_weights(layer)
    with pytest.raises(UsageError, match=r"the batch is padded, expected the memory's mask: give mask=self\.mask"):
        layer.forward((x, x), Call(True, mask=np.ones((2, 3), bool)))
    with pytest.raises(UsageError, match=r"found a mask of \(2, 3\) bool, expected the memory's: \(2, 5\) bool"):
        layer(x, normal(2, 5, 4), mask=np.ones((2, 3), bool))
    with pytest.raises(UsageError, match=r"a memory of \(2, 5, 3\), expected .* \(batch, memory length, 4\)"):
        layer(x, normal(2, 5, 3))


def test_the_cost_of_cross_attention_counts_each_query_with_each_key():
    layer = nn.CrossAttention(4, 2)
    nn.init_weights(layer, dtype=np.float64)
    assert cost(layer, (normal(2, 3, 4), normal(2, 7, 4))).leaves["attend"] == 2 * (2 * 3 * 7 * 4)


@pytest.mark.parametrize(
    ("use", "text"),
    [
        (lambda: nn.Upsample(1.5), "factor must be at least 1, and a whole number, found 1.5"),
        (lambda: nn.Upsample(2, "bicubic"), "mode 'bicubic': expected one of nearest, linear, bilinear, trilinear"),
        (lambda: nn.Upsample(2, "bilinear")(normal(1, 2, 3)), r"mode 'bilinear' expects 2 sides, found \(1, 2, 3\)"),
        (lambda: nn.LeakyReLU(-0.1), "negative_slope must be between 0 and 1, found -0.1"),
        (lambda: nn.CrossAttention(5, 2), "a width of 5 cannot be shared by 2 heads"),
        (lambda: nn.Conv3d(1, 1, (3, 3)), r"kernel must be a whole number of at least 1, or three of them, found \(3"),
        (lambda: nn.Conv3d(1, 1, 3, stride=0), "stride must be a whole number of at least 1"),
        (lambda: passes(nn.Conv3d(2, 1, 1), [normal(1, 3, 3, 2)]), r"expected \(batch, depth, height, width, 2\)"),
        (lambda: passes(nn.Conv3d(1, 1, 3), [normal(1, 2, 3, 3, 1)]), r"does not fit a volume of \(2, 3, 3\)"),
    ],
)
def test_what_cannot_be_is_refused(use, text):
    with pytest.raises(ValueError, match=text):
        use()
