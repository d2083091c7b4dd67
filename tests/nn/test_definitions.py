"""Second derivatives of norms, dropout and convolutions, against finite differences and the layers' own backward."""

import numpy as np
import pytest
from twice_differentiated import LAYERS, Slope

from mpitrain import grad, nn
from mpitrain.nn.gradient_check import check_gradients
from mpitrain.nn.layer import Call

EACH = pytest.mark.parametrize(("name", "settings", "shape"), LAYERS)


@pytest.mark.thorough(except_for=["settings7", "settings10"])
@EACH
def test_second_derivatives_agree_with_finite_differences(name, settings, shape):
    check_gradients(Slope(getattr(nn, name)(**settings)), np.random.default_rng(0).normal(size=shape))


@pytest.mark.thorough
def test_the_third_derivative_of_a_layer_norm_does_too():
    check_gradients(Slope(nn.LayerNorm(4), order=2), np.random.default_rng(0).normal(size=(3, 4)))


@EACH
def test_a_slope_is_the_same_whether_or_not_it_is_differentiated_again(name, settings, shape):
    model, x = Slope(getattr(nn, name)(**settings)), np.random.default_rng(0).normal(size=shape)
    nn.init_weights(model, dtype=np.float64)
    call = Call(True, 3, 5, np.arange(len(x)) + 7)
    by_the_layer = model.forward(x, call._replace(forgetting=True))[0]
    np.testing.assert_allclose(model.forward(x, call)[0], by_the_layer, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("kind", [nn.Conv1d, nn.Conv2d])
def test_outside_a_module_the_hessian_of_a_convolution_is_that_of_a_quadratic_form(kind):
    layer = kind(2, 3, 3, padding=1, bias=False, padding_mode="periodic")
    nn.init_weights(layer, dtype=np.float64)
    x, v = np.random.default_rng(0).normal(size=(2, 1, *(4,) * (1 + (kind is nn.Conv2d)), 2))
    slope = grad(lambda at: (layer(at) ** 2).sum())
    np.testing.assert_allclose(grad(lambda at: (slope(at) * v).sum())(x), slope(v))
