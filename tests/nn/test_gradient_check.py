"""check_gradients passes what is right, and names each planted fault."""

import ml_dtypes
import numpy as np
import pytest
from every_layer import LAYERS

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.models.dlrm import DLRM
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import Size
from mpitrain.models.resnet import resnet
from mpitrain.nn.gradient_check import check_gradients


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape)


def ids(*shape, seed=0):
    return np.random.default_rng(seed).integers(0, 7, shape)


def fault_of(layer, x=None, **options):
    with pytest.raises(AssertionError) as caught:
        check_gradients(layer, normal(3, 4) if x is None else x, **options)
    return str(caught.value)


class Scale(nn.Layer):
    """y = gain sin(x), without a fault."""

    def parameters(self):
        return (nn.Parameter("gain", (4,), nn.initialise.ones),)

    def forward(self, x, call):
        return self.values["gain"] * np.sin(x), x

    def backward_input(self, context, dy):
        return dy * self.values["gain"] * np.cos(context)

    def backward_weights(self, context, dy, accumulate=False):
        self.store_gradient("gain", self.gradient(context, dy), accumulate)

    def gradient(self, x, dy):
        return (dy * np.sin(x)).sum(axis=0)


class Product(nn.Layer):
    """(a, b, ids) to a b."""

    def forward(self, x, call):
        return x[0] * x[1], x

    def backward_input(self, context, dy):
        return dy * context[1], dy * context[0], None


class Doubled(nn.Container):
    """y = 2 inner(x)."""

    def __init__(self):
        super().__init__({"inner": nn.Linear(4, 4)})

    def forward(self, x, call):
        y, context = self.layers["inner"].forward(x, call)
        return 2 * y, context

    def backward(self, context, dy, accumulate=False, finished=None, input_gradient=True):
        return self.layers["inner"].backward(context, 2 * dy, accumulate, None, input_gradient)


def faulty(base=Scale, **methods):
    return type("Mine", (base,), methods)()


# No false alarms.


@pytest.mark.parametrize("name", LAYERS)
def test_every_layer_passes(name):
    make, shape = LAYERS[name]
    for seed in range(3):
        check_gradients(make(), (ids if name == "Embedding" else normal)(*shape, seed=seed), seed=seed)


RIGHT = {
    "gpt": lambda: (gpt(Size(layers=1, heads=2, width=8, sequence=6), 7, dropout=0.1), ids(2, 5)),
    "DLRM": lambda: (DLRM(3, [7, 7], 4, (5,)), (normal(4, 3), ids(4, 2))),
    "resnet": lambda: (resnet(8, (4, 4, 2), 3), normal(2, 4, 4, 2)),
    "a layer of one's own": lambda: (Scale(), normal(3, 4).tolist()),
    "a container of one's own": lambda: (Doubled(), normal(3, 4)),
    "a tuple of inputs": lambda: (Product(), (normal(3, 4), normal(3, 4, seed=1), ids(3))),
    "one sample": lambda: (nn.Sequential(nn.Linear(4, 4), nn.BatchNorm(4), nn.ReLU()), normal(1, 4)),
    "one layer at two places": lambda: (nn.Sequential(*2 * [nn.Linear(4, 4), nn.Tanh()]), normal(3, 4)),
    "inputs on kinks": lambda: (nn.Sequential(nn.ReLU(), nn.MaxPool1d(2)), np.zeros((2, 6, 3))),
    "ties in a window": lambda: (nn.MaxPool1d(2), np.ones((2, 6, 3))),
    "a zero gradient": lambda: (nn.Sequential(nn.Linear(4, 4), nn.BatchNorm(4)), 100 + normal(5, 4)),
    "a half type": lambda: (nn.Linear(4, 3), normal(3, 4).astype(ml_dtypes.bfloat16)),
    "a device's array": lambda: (nn.Linear(4, 3), xp.asarray(normal(3, 4))),
}


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize("name", RIGHT)
def test_what_is_right_passes(name):
    check_gradients(*RIGHT[name]())


def test_a_kink_within_the_step_is_no_fault():
    """Dozens of these numbers are nearer to the kink than the first step."""
    x = normal(100, 100)
    x[:, :5] *= 1e-5
    check_gradients(nn.ReLU(), x)


def test_the_layer_stays_as_it_was():
    model, x = nn.Sequential(a=nn.Linear(4, 4), b=nn.BatchNorm(4)), normal(3, 4)
    check_gradients(model, x)
    assert vars(model.at("a")) == vars(nn.Linear(4, 4))
    layout = nn.Layout.of(model)
    vectors = np.ones(layout.count), np.ones(layout.count), np.ones(layout.buffer_count, np.float32)
    layout.bind(model, *vectors)
    check_gradients(model, x)
    assert all((vector == 1).all() for vector in vectors)
    assert np.shares_memory(model.at("a").values["weight"], vectors[0])
    np.testing.assert_array_equal(x, normal(3, 4))


def test_the_number_of_passes_does_not_grow_with_the_layer():
    widths = []

    class Counted(nn.Linear):
        def forward(self, x, call):
            widths.append(self.inputs)
            return super().forward(x, call)

    for width in (2, 200):
        check_gradients(Counted(width, width), normal(3, width))
    assert widths.count(200) == widths.count(2) < 50


# Planted faults.


def stores(write):
    return faulty(backward_weights=lambda self, x, dy, accumulate: write(self, self.gradient(x, dy), accumulate))


def overwrite(self, gradient, accumulate):
    self.gradients["gain"][...] = gradient


def add(self, gradient, accumulate):
    self.gradients["gain"][...] += gradient


def ignore_ties(self, gradient, accumulate):
    (add if accumulate else overwrite)(self, gradient, accumulate)


def replace_the_array(self, gradient, accumulate):
    self.gradients["gain"] = gradient


def skip_one(self, gradient, accumulate):
    self.gradients["gain"][1:] = gradient[1:]


def subtract(self, gradient, accumulate):
    self.store_gradient("gain", -gradient if accumulate else gradient, accumulate)


def skip_empty(self, x, dy, accumulate):
    if len(x):
        Scale.backward_weights(self, x, dy, accumulate)


def keep_x(self, x, call):
    self.x = x
    return Scale.forward(self, x, call)


def keep_dy(self, context, dy):
    self.dy = dy
    return context, dy


def reuse_result(self, x, call):
    y = vars(self).setdefault(str(x.dtype), np.empty((8, 4), x.dtype))[: len(x)]
    y[...] = Scale.forward(self, x, call)[0]
    return y, x


def clearing(method, argument):
    """Return the method of `Scale`, which then fills one of its arguments with zeros."""

    def changed(self, *arguments):
        result = getattr(Scale, method)(self, *arguments)
        arguments[argument][...] = 0
        return result

    return {method: changed}


def with_own_context(self, x, call):
    return Scale.forward(self, x, call)[0], x.copy()


class Mean(Scale):
    def buffers(self):
        return (nn.Buffer("mean", (4,), 0),)

    def forward(self, x, call):
        self.running["mean"][...] = x.sum(axis=0) / len(x)
        return super().forward(x, call)


STORE = 'call self.store_gradient("gain", gradient, accumulate) in backward_weights'
WRONG = "times the central difference along a random direction"
IN_PLACE = "in place: compute into a new array, since others still need this one"
ORDER = (
    "changes if backward_input runs before backward_weights: leave the context as it is, and do the work that both "
    "halves need in prepare_backward"
)
STATE = "keep nothing on self, and return what backward needs in the context"
FAULTS = {
    f"the gradient of gain is wrong, 1.02 {WRONG}: correct backward_weights": faulty(
        gradient=lambda self, x, dy: 1.02 * Scale.gradient(self, x, dy)
    ),
    f"the gradient of the input is wrong, -1 {WRONG}: correct backward_input": faulty(
        backward_input=lambda self, x, dy: -Scale.backward_input(self, x, dy)
    ),
    f"the gradient of gain is wrong, 2 {WRONG}: correct backward_weights or prepare_backward": faulty(
        prepare_backward=lambda self, x, dy: (x, 2 * dy)
    ),
    "the gradient of gain is not zero, although the result does not depend on it: correct backward_weights": faulty(
        forward=lambda self, x, call: (np.sin(x), x)
    ),
    "the gradient of the input is None, although the result depends on it: correct backward_input": faulty(
        backward_input=lambda self, x, dy: None
    ),
    "the gradient of gain has NaN or infinity, expected finite numbers: correct backward_weights": faulty(
        gradient=lambda self, x, dy: np.full(4, np.nan)
    ),
    "the result has NaN or infinity: correct forward, or give an x for which it is finite": faulty(
        forward=lambda self, x, call: (x * np.inf, x)
    ),
    "forward does not return a pair: return y, context": faulty(forward=lambda self, x, call: x),
    f"the gradient of gain is never written: {STORE}": stores(replace_the_array),
    f"the gradient of gain is only partly overwritten although accumulate=False: {STORE}": stores(skip_one),
    f"the gradient of gain is overwritten although accumulate=True: {STORE}": stores(overwrite),
    f"the gradient of gain is not the sum of old and new although accumulate=True: {STORE}": stores(subtract),
    f"the gradient of gain is added to although accumulate=False: {STORE}": stores(add),
    f"the gradient of gain is overwritten although another layer shares it (tied weights): {STORE}": stores(
        ignore_ties
    ),
    "the gradient of the input has shape (4,), expected (3, 4): return an array of the input's shape": faulty(
        backward_input=lambda self, x, dy: dy.sum(axis=0)
    ),
    f"backward fails with two microbatches in flight (ValueError): {STATE}": faulty(
        forward=keep_x, backward_input=lambda self, x, dy: Scale.backward_input(self, self.x, dy)
    ),
    f"the gradient of the input changes with two microbatches in flight: {STATE}": faulty(
        forward=keep_x, backward_input=lambda self, x, dy: Scale.backward_input(self, self.x[: len(x)], dy)
    ),
    f"the gradient of gain changes with two microbatches in flight: {STATE}": faulty(
        prepare_backward=keep_dy, gradient=lambda self, x, dy: Scale.gradient(self, x, self.dy[: len(x)])
    ),
    "the next forward overwrites the result: keep nothing on self, and return a new array": faulty(
        forward=reuse_result
    ),
    "a second forward of the same batch gives another result: keep nothing on self, leave self.values as they are, "
    "and seed random numbers with call.seed, call.step and call.samples": faulty(
        forward=lambda self, x, call: (x * np.random.default_rng().random(), x)
    ),
    f"forward changes the input {IN_PLACE}": faulty(**clearing("forward", 0)),
    f"backward changes the input {IN_PLACE}": faulty(**clearing("backward_input", 0)),
    f"backward changes dy {IN_PLACE}": faulty(**clearing("backward_weights", 1)),
    f"the gradient of gain {ORDER}": faulty(forward=with_own_context, **clearing("backward_input", 0)),
    f"the gradient of the input {ORDER}": faulty(forward=with_own_context, **clearing("backward_weights", 0)),
    "a batch of no samples fails (ValueError): a rank may get such a batch, so avoid reshape(-1), and means and maxima "
    "over the samples": faulty(forward=lambda self, x, call: Scale.forward(self, x.reshape(len(x), -1), call)),
    "the gradient of the input has shape (0,) for a batch of no samples, expected (0, 4): keep all axes": faulty(
        backward_input=lambda self, x, dy: np.array(list(Scale.backward_input(self, x, dy)))
    ),
    "the gradient of gain is not zero for a batch of no samples: a rank may get such a batch, so store the sum over "
    "the samples then too": faulty(backward_weights=skip_empty),
    "mean is NaN after a batch of no samples: leave buffers as they are then": faulty(Mean),
    "the result is float64 in a model of float32, expected the same dtype: convert it with astype": faulty(
        forward=lambda self, x, call: (Scale.forward(self, x, call)[0] + np.zeros(4), x)
    ),
    "the gradient of the input is float32 in a model of float64, expected the same dtype: convert it with astype": (
        faulty(backward_input=lambda self, x, dy: Scale.backward_input(self, x, dy).astype(np.float32))
    ),
    f"the gradient of inner.weight is wrong, 0.5 {WRONG}: its layers are right on their own, so correct how it "
    "connects them": faulty(Doubled, backward=lambda self, x, dy, *how: Doubled.backward(self, x, dy / 2, *how)),
    "the gradient of inner.weight is overwritten although accumulate=True: call the backward of each of its layers "
    "once, and pass accumulate on": faulty(Doubled, backward=lambda self, x, dy, *how: Doubled.backward(self, x, dy)),
}


@pytest.mark.parametrize("message", FAULTS, ids=lambda message: message.partition(":")[0])
def test_a_fault_is_named(message):
    assert fault_of(FAULTS[message]) == f"Mine: {message}"


def test_a_missing_factor_that_starts_as_one_is_found():
    layer = faulty(backward_input=lambda self, x, dy: dy * np.cos(x))
    assert fault_of(layer).startswith("Mine: the gradient of the input is wrong, ")


@pytest.mark.parametrize("seed", range(3))
def test_one_wrong_element_among_many_is_found(seed):
    class Mine(nn.Linear):
        def backward_weights(self, context, dy, accumulate=False):
            before = self.gradients["weight"][5, 7] * self.adds("weight", accumulate)
            super().backward_weights(context, dy, accumulate)
            self.gradients["weight"][5, 7] = before

    found = fault_of(Mine(50, 50), normal(8, 50), seed=seed)
    assert found.startswith("Mine: the gradient of weight is wrong, ")


def test_the_tolerance_decides():
    layer = faulty(gradient=lambda self, x, dy: 1.001 * Scale.gradient(self, x, dy))
    check_gradients(layer, normal(3, 4), tolerance=0.01)
    assert fault_of(layer) == f"Mine: the gradient of gain is wrong, 1.001 {WRONG}: correct backward_weights"


def test_in_a_network_the_layer_at_fault_is_named():
    def network(layer):
        return nn.Sequential(below=nn.Linear(4, 4), block=nn.Residual(layer), above=nn.Linear(4, 2))

    layer = faulty(backward_input=lambda self, x, dy: 1.03 * Scale.backward_input(self, x, dy))
    assert fault_of(network(layer)) == (
        f"block.body (Mine): the gradient of the input is wrong, 1.03 {WRONG}: correct backward_input"
    )
    assert fault_of(network(stores(overwrite))) == (
        f"block.body (Mine): the gradient of block.body.gain is overwritten although accumulate=True: {STORE}"
    )


def test_an_activation_in_place_on_an_input_that_is_still_needed_is_found():
    found = fault_of(nn.Sequential(block=nn.Residual(nn.ReLU(in_place=True))))
    assert found.startswith("block (Residual): the gradient of the input is wrong, ")
    assert found.endswith("so correct how it connects them, or remove in_place=True where the input is still needed")


def test_the_part_of_a_tuple_is_named():
    x = normal(3, 4), normal(3, 4, seed=1), ids(3)
    layer = faulty(Product, backward_input=lambda self, x, dy: (dy * x[1], 2 * dy * x[0], None))
    assert fault_of(layer, x) == f"Mine: the gradient of the input x[1] is wrong, 2 {WRONG}: correct backward_input"
    assert fault_of(faulty(Product, backward_input=lambda self, x, dy: (dy, dy)), x) == (
        "Mine: the gradient of the input has 2 parts, expected 3: return a tuple with a gradient or None for each "
        "array of x"
    )


def test_the_mask_reaches_the_layer():
    layer = faulty(nn.Identity, forward=lambda self, x, call: (x if call.mask is None else x * call.mask, None))
    check_gradients(layer, normal(3, 4))
    assert fault_of(layer, mask=np.tri(3, 4)).startswith("Mine: the gradient of the input is wrong, ")


@pytest.mark.parametrize(
    ("layer", "rows", "mask", "kind", "message"),
    [
        ("relu", 3, None, TypeError, "expected a layer, such as Linear(4, 3), found 'relu'"),
        (Scale(), 0, None, ValueError, "x has shape (0, 4), expected a batch of one sample or more"),
        (Scale(), 3, np.ones((2, 4)), ValueError, "mask has shape (2, 4), expected a row for each of 3 samples"),
    ],
)
def test_wrong_arguments_are_refused(layer, rows, mask, kind, message):
    with pytest.raises(kind) as caught:
        check_gradients(layer, normal(rows, 4), mask=mask)
    assert str(caught.value) == f"check_gradients: {message}"
