"""Modules: how attributes become layers, what their code may ask for, and that no gradient is lost in silence."""

import copy
import gc
import math
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import mpitrain
from mpitrain import UsageError, grad, nn
from mpitrain.data import Features
from mpitrain.testing import assert_equals_serial, check_gradients

X = np.random.default_rng(0).standard_normal((5, 4))
TRAINING = nn.Call(True, samples=np.arange(5))


def module_of(code, **attributes):
    """A bound module in float64 whose `__call__` is `code`."""
    model = type("Own", (nn.Module,), {"__call__": code})()
    for name, value in attributes.items():
        setattr(model, name, value)
    nn.init_weights(model, dtype=np.float64)
    return model


def input_gradient(model, x=X, call=TRAINING):
    y, context = model.forward(x, call)
    return model.backward(context, np.ones_like(y))


class Tower(nn.Module):
    def __init__(self, shared):
        self.shared, self.own = shared, nn.Linear(4, 4)

    def __call__(self, x):
        return self.own(np.sin(self.shared(x)))


class Nested(nn.Module):
    def __init__(self):
        shared = nn.Linear(4, 4)
        self.layers = [nn.Linear(4, 4), None, (Tower(shared), Tower(shared))]
        self.heads = {"a": nn.Linear(4, 2), "scale": 2.0}
        self.alias = self.heads["a"]
        self.gain = nn.Weight([1.0, 2.0])
        self.words = [str(number) for number in range(1000)]

    def __call__(self, x):
        x = self.layers[0](x)
        return self.heads["scale"] * self.alias(self.layers[2][1](x) * self.layers[2][0](x)) * self.gain


def test_layers_and_weights_are_named_as_pytorch_names_them():
    names = [
        parameter.name.removesuffix(".weight") for parameter in Nested().parameters() if "bias" not in parameter.name
    ]
    assert names == ["layers.0", "layers.2.0.shared", "layers.2.0.own", "layers.2.1.own", "heads.a", "gain"]


def test_a_layer_that_two_modules_share_gets_both_gradients():
    check_gradients(Nested(), X)


def test_a_module_survives_a_copy_and_a_pickle_after_a_forward():
    model = Nested()
    nn.init_weights(model)
    expected = model.predict(X)
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        np.testing.assert_array_equal(other.predict(X), expected)
        np.testing.assert_array_equal(other(X), expected)


@pytest.mark.parametrize(
    ("hold", "path"),
    [
        (lambda outer: outer, "Tower.own.shared is Tower itself"),
        (lambda outer: {"all": [outer]}, "Tower.own.shared.all.0 is Tower itself"),
        (lambda outer: nn.Sequential(outer), "Tower.own.shared.0 is Tower itself"),
    ],
)
def test_modules_that_hold_each_other_are_refused_with_the_attribute(hold, path):
    outer = Tower(nn.Linear(4, 4))
    outer.own = Tower(hold(outer))
    with pytest.raises(UsageError, match=f"{path}, expected modules that do not hold each other; give the inner one"):
        nn.init_weights(outer)


def test_an_inner_module_may_share_a_weight_or_get_the_outer_one_as_an_argument():
    table = nn.Weight(X[:4])
    inner = module_of(lambda self, x, outer: np.sin(x @ self.table) @ outer.table, table=table)
    check_gradients(module_of(lambda self, x: self.inner(x @ self.table, self), table=table, inner=inner), X)


def test_a_layer_that_is_set_later_counts():
    model = Nested()
    nn.init_weights(model)
    model.layers[0] = nn.Linear(7, 4)
    nn.init_weights(model)
    assert model.predict(np.ones((2, 7))).shape == (2, 2)


def test_several_inputs_and_outputs():
    model = module_of(lambda self, a, ids, b: (a * b, self.table[ids] + a), table=nn.Weight(np.eye(4)))
    (product, _), context = model.forward((X, np.array([0, 0, 3, 1, 0]), 2 * X), TRAINING)
    np.testing.assert_allclose(product, 2 * X * X)
    da, dids, db = model.backward(context, (np.ones_like(X), np.full_like(X, 3)))
    np.testing.assert_allclose(da, 2 * X + 3)
    np.testing.assert_allclose(db, X)
    assert dids is None
    np.testing.assert_array_equal(model.table.gradients[""][:, 0], [9, 3, 0, 3])


def test_units_are_reported_in_declared_order_and_during_the_backward():
    events = []

    class Seen(nn.Linear):
        def backward_weights(self, *arguments):
            events.append(f"backward {self.path}")
            super().backward_weights(*arguments)

    layers = {name: Seen(4, 4) for name in "abcd"}
    model = module_of(lambda self, x: self.d(self.a(self.b(self.a(x)))), **layers)
    y, context = model.forward(X, TRAINING)
    model.backward(context, y, finished=events.append)
    assert events == ["backward d", "d", "c", "backward a", "backward b", "b", "backward a", "a"]


def test_each_call_of_a_dropout_has_its_own_mask():
    model = module_of(lambda self, x: (self.drop(x), self.drop(x)), drop=nn.Dropout(0.5))
    (first, second), _ = model.forward(np.ones((5, 4000)), TRAINING)
    assert abs(np.corrcoef(first.ravel(), second.ravel())[0, 1]) < 0.03


def dropped(text, samples, drop):
    """Return what `text` makes of ones, (samples, 6, 8), in a training step; `drop` is a layer that draws."""
    model = module_of(lambda self, x: eval(text, {"np": np, "x": x, "n": len(x), "drop": self.drop}), drop=drop)
    x = np.ones((len(samples), 6, 8)) * np.arange(6)[:, None]
    return model.forward(x, nn.Call(True, samples=np.array(samples)))[0]


@pytest.mark.parametrize("drop", [nn.Dropout(0.5), nn.Attention(8, 2, dropout=0.5)], ids=["dropout", "attention"])
@pytest.mark.parametrize(
    "text",
    [
        "np.stack(np.split(drop(np.concatenate([x, x])), 2), 1)",
        "np.stack(np.split(drop(np.vstack([np.vstack([x, x]), x]) + 1), 3), 1)",
        "np.stack(np.split(drop(np.concatenate([x, x, x])[n:]), 2), 1)",
        "np.stack(np.split(drop(np.tile(x, (2, 1, 1))), 2), 1)",
        "drop(np.stack([x, x]).reshape(-1, 6, 8)).reshape(2, n, 6, 8).swapaxes(0, 1)",
        "drop(x.reshape(n, 2, 3, 8).swapaxes(0, 1).reshape(-1, 3, 8)).reshape(2, n, 3, 8).swapaxes(0, 1)",
        "drop(np.concatenate([x, x]).reshape(-1, 3, 8)).reshape(2, n, 2, 3, 8).swapaxes(0, 1)",
        "drop(x.reshape(-1, 3, 8)).reshape(n, 2, 3, 8)",
        "drop(np.repeat(x, 2, 0)).reshape(n, 2, 6, 8)",
        "drop(x[np.tile(np.arange(n), 2)]).reshape(2, n, 6, 8).swapaxes(0, 1)",
    ],
)
def test_the_dropout_of_a_joined_batch_belongs_to_the_sample_and_differs_between_its_rows(text, drop):
    whole = dropped(text, range(9), drop)
    parts = [dropped(text, samples, drop) for samples in ([0], [1, 2, 3], [4, 5, 6, 7, 8])]
    np.testing.assert_allclose(np.concatenate(parts), whole)
    assert not np.allclose(whole[:, 0], whole[:, 1])


@pytest.mark.parametrize(
    "text",
    [
        "drop(x[1:])",
        "drop(x[::-1])",
        "drop(x[np.argsort(-np.arange(n))])",
        "drop(x[x[..., 0] > np.arange(n)[:, None]])",
        "drop(np.concatenate([x[2:], x[:2]]))",
        "drop(x.swapaxes(0, 1))",
        "drop(np.stack([x, x, x]))",
        "drop(np.stack([x, x, x]).reshape(-1, 6, 8))",
        "drop(np.tile(x, (3, 1, 1)))",
        "drop(x[:, :3].swapaxes(0, 1).reshape(-1, 8))",
        "drop(np.concatenate([np.ones((n, 8))] * 2))",
        "drop(np.concatenate([x, x]) + np.repeat(x, 2, 0))",
    ],
)
def test_a_dropout_that_cannot_tell_the_samples_of_its_rows_warns(text):
    with pytest.warns(UserWarning, match=r"<string>:1: drop \(Dropout\) cannot tell the sample of each row, so its"):
        dropped(text, range(3), nn.Dropout(0.5))
    dropped(text, range(3), nn.Dropout(0))


def test_random_numbers_belong_to_the_sample_and_have_their_distribution():
    def draws(self, x):
        shape = (len(x), 3, 1667)
        return (
            self.random.normal(shape),
            self.random.normal(shape),
            self.random.uniform(shape),
            self.random.integers(3, shape),
        )

    model = module_of(draws)
    (normal, again, uniform, integers), _ = model.forward(X, TRAINING)
    part, _ = model.forward(X[:2], nn.Call(True, samples=np.array([4, 1])))
    np.testing.assert_array_equal(part[0], normal[[4, 1]])
    assert not np.isin(model.forward(X, TRAINING._replace(step=1))[0][0], normal).any()
    assert abs(np.corrcoef(normal.ravel(), again.ravel())[0, 1]) < 0.03
    moments = [np.mean(normal**power) for power in (1, 2, 4)]
    np.testing.assert_allclose(
        [*moments, uniform.mean(), uniform.var()], [0, 1, 3, 1 / 2, 1 / 12], rtol=0.05, atol=0.02
    )
    np.testing.assert_allclose(np.bincount(integers.ravel()) / integers.size, [1 / 3] * 3, atol=0.02)


def test_a_module_by_itself_draws_new_numbers_each_time_and_gives_plain_arrays():
    model = module_of(lambda self, x: x + self.random.normal(x.shape))
    draws = [model.random.normal((5, 4)), model.random.normal((5, 4)), model(0 * X), model(0 * X)]
    assert all(type(one) is np.ndarray for one in draws)
    assert len(np.unique(draws)) == 80
    np.testing.assert_array_equal(model.predict(X), model.predict(X))


def test_pytorchs_ways_to_a_weight_are_refused_with_the_remedy():
    with pytest.raises(UsageError, match="this Weight has no values yet"):
        nn.Weight([1.0]) * 0.1
    layer = nn.Linear(4, 4)
    with pytest.raises(AttributeError, match=r'expected layer.values\["weight"\]'):
        layer.weight.sum()
    with pytest.raises(UsageError, match=r"Linear.weight = ... has no effect: .* use `ties`"):
        layer.weight = nn.Weight(np.eye(4))


def test_a_plain_array_may_be_added_to_where_nothing_is_recorded():
    np.testing.assert_allclose(module_of(added_to_plain).predict(X), X, rtol=1e-6)


def test_its_code_sees_the_mask_and_whether_it_trains():
    model = module_of(lambda self, x: x * self.mask * (2 if self.training else 3))
    mask = X > 0
    np.testing.assert_array_equal(model.forward(X, TRAINING._replace(mask=mask))[0], 2 * X * mask)
    np.testing.assert_allclose(model.predict(X, mask), 3 * X * mask, rtol=1e-6)


def test_an_added_term_has_the_gradient_of_its_mean():
    def code(self, x):
        self.add_loss("each", (x**2).sum(axis=1))
        self.add_loss("all", self.weight.sum() + np.zeros(len(x)))
        return 0 * x

    model = module_of(code, weight=nn.Weight(np.ones(2)))
    np.testing.assert_allclose(input_gradient(model, call=TRAINING._replace(sample_weight=1 / 5)), 2 * X / 5)
    np.testing.assert_allclose(model.weight.gradients[""], [1, 1])


def test_constants_keep_the_type_and_an_empty_batch_reshapes():
    model = module_of(lambda self, x: (x / np.sqrt(4) + np.arange(4)).reshape(len(x), 2, -1))
    y, _ = model.forward(np.empty((0, 4), np.float32), nn.Call(True))
    assert (y.shape, y.dtype) == ((0, 2, 2), np.float32)


def test_a_layer_that_works_in_place_leaves_the_modules_array_alone():
    model = module_of(lambda self, x: self.relu(y := np.tanh(x)) + y, relu=nn.ReLU(in_place=True))
    np.testing.assert_allclose(input_gradient(model), (1 + (X > 0)) / np.cosh(X) ** 2)


def test_the_tape_keeps_only_what_a_rule_needs_and_frees_it():
    seen = {}

    def code(self, x):
        total = x + 1
        result = np.exp(total)
        seen.update(total=weakref.ref(total.value), result=weakref.ref(result.value))
        return result - 1

    model = module_of(code)
    gc.disable()
    try:
        y, context = model.forward(X, TRAINING)
        assert (seen["total"]() is None, seen["result"]() is None) == (True, False)
        model.backward(context, y)
        assert seen["result"]() is None
        assert model.forward(X, nn.Call(False, forgetting=True))[1] is None
        assert seen["result"]() is None
    finally:
        gc.enable()


def into_plain(self, x):
    y = np.zeros(x.shape)
    y[:] = x
    return y


def added_to_plain(self, x):
    y = np.zeros(x.shape)
    y += x
    return y


def through_a_view(self, x):
    y = 2 * x
    row = y[0]
    row *= 3
    return y


LOSING = {
    "np.asarray": (lambda self, x: np.asarray(x), 0, "np.asarray(x), np.array([x]) or plain[...] = x would lose"),
    "float": (lambda self, x: x * float(x.sum()), 0, "float(x), math.exp(x) or plain[i] = x would lose"),
    "math": (lambda self, x: x * math.exp(x[0, 0]), 0, "float(x), math.exp(x) or plain[i] = x would lose"),
    "item": (lambda self, x: x * x.sum().item(), 0, "x.item() would lose"),
    "out": (lambda self, x: np.exp(x, out=np.empty(x.shape)), 0, "np.exp with out=, or plain += x, writes"),
    "no rule": (lambda self, x: np.i0(x), 0, "np.i0 has no gradient"),
    "no argument": (lambda self, x: np.sum(x, where=x > 0), 0, "np.sum with these arguments has no gradient"),
    "plain[:] =": (into_plain, 2, "np.asarray(x), np.array([x]) or plain[...] = x would lose"),
    "plain +=": (added_to_plain, 2, "np.add with out=, or plain += x, writes"),
    "a sum as a term": (lambda self, x: self.add_loss("kl", x.sum()), 0, "add_loss('kl'): found float64 of shape ()"),
    "unsqueeze": (lambda self, x: x.unsqueeze(1), 0, "x.unsqueeze is not NumPy's, expected np.expand_dims"),
    "at": (lambda self, x: x.at[0].add(1), 0, "x.at is not NumPy's"),
    "view": (lambda self, x: x.view(-1, 2), 0, "x.view with a shape is PyTorch's, expected x.reshape"),
    "no attribute": (lambda self, x: nn.Linear(4, 4)(x), 0, "this Linear is no layer of Own, so it cannot learn"),
}


@pytest.mark.parametrize("name", LOSING)
def test_what_would_lose_a_gradient_is_refused_with_its_line(name):
    code, later, text = LOSING[name]
    with pytest.raises(UsageError) as caught:
        input_gradient(module_of(code))
    assert str(caught.value).startswith(f"{__file__}:{code.__code__.co_firstlineno + later}: {text}")


def test_a_write_through_a_view_is_refused_with_its_line():
    line = through_a_view.__code__.co_firstlineno + 3
    with pytest.raises(UsageError, match=f"changed in place at {__file__}:{line}, expected one without views"):
        input_gradient(module_of(through_a_view))


def test_writes_in_place_have_the_right_gradient():
    def code(self, x):
        factor, y = np.full(4, 2.0), np.zeros_like(x)
        y[:, :2] = np.exp(x[:, 2:])
        y[:, 1:] += x[:, 1:] ** 2
        y *= factor
        factor[:] = 100  # the product has kept its own
        return y

    expected = 2 * (np.exp(X) * [0, 0, 1, 1] + 2 * X * [0, 1, 1, 1])
    np.testing.assert_allclose(input_gradient(module_of(code)), expected)


def test_an_array_that_another_forward_has_left_is_refused():
    first = module_of(lambda self, x: setattr(self, "kept", 2 * x) or x)
    model = nn.Sequential(first, module_of(lambda self, x, kept=lambda: first.kept: x + kept()))
    with pytest.raises(UsageError, match="left in a variable by another forward"):
        model.forward(X, TRAINING)


@pytest.mark.parametrize("base", [nn.Module, nn.Layer])
def test_a_forward_in_pytorchs_manner_is_refused_with_the_remedy(base):
    with pytest.raises(UsageError, match=rf"{__file__}:\d+: Own.*forward.*__call__"):
        nn.init_weights(type("Own", (base,), {"forward": lambda self, x: x})())


@pytest.mark.parametrize(("name", "value"), [("units", 64), ("values", nn.ReLU()), ("children", [nn.ReLU()])])
def test_names_that_every_layer_has_are_refused(name, value):
    with pytest.raises(UsageError, match=f"self.{name}: every layer has an attribute of this name"):
        module_of(lambda self, x: x, **{name: value})


class Curvature(nn.Module):
    def __init__(self, *layers):
        self.net = nn.Sequential(nn.Linear(4, 3), *layers, nn.Linear(3, 1))

    def __call__(self, x):
        slope = grad(lambda at: self.net(at).sum())
        return self.net(x) + slope(x) * grad(lambda at: (slope(at) ** 2).sum())(x)


@pytest.mark.thorough(except_for=["ExactGELU"])
@pytest.mark.parametrize("layer", [nn.Tanh, nn.Sigmoid, nn.SiLU, nn.GELU, nn.ExactGELU])
def test_second_derivatives_through_layers_are_differentiated_once_more(layer):
    check_gradients(Curvature(nn.Residual(nn.Sequential(nn.Linear(3, 3), layer())), layer()), X[:2])


def test_other_layers_refuse_a_second_derivative_by_name():
    model = Curvature(nn.BatchNorm(3))
    nn.init_weights(model, dtype=np.float64)
    with pytest.raises(UsageError, match=rf"{__file__}:\d+: net.1 \(BatchNorm\) has no second derivative"):
        input_gradient(model)


def test_grad_passes_through_any_layer_without_a_trainer():
    model = nn.Sequential(nn.Linear(4, 3, activation="gelu"), nn.LayerNorm(3), Tower(nn.Linear(3, 4)))
    nn.init_weights(model, dtype=np.float64)
    value, found = mpitrain.value_and_grad(lambda x: (model(x) ** 2).sum())(X)
    step = 1e-6 * np.random.default_rng(1).standard_normal(X.shape)
    assert value == pytest.approx((model(X) ** 2).sum())
    assert (found * step).sum() == pytest.approx(((model(X + step) ** 2).sum() - (model(X - step) ** 2).sum()) / 2)


@pytest.mark.parametrize("use", [lambda self, x: self.linear(x), lambda self, x: x * self.gain])
def test_a_layer_or_a_weight_in_another_thread_is_refused(use):
    def code(self, x):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(use, self, x).result()

    with pytest.raises(UsageError, match="is used in another thread than the forward of its module"):
        input_gradient(module_of(code, linear=nn.Linear(4, 4), gain=nn.Weight(2.0)))


def test_the_check_takes_a_dict_of_results_and_blames_a_modules_own_code():
    check_gradients(module_of(lambda self, x: {"all": [x * self.gain, x > 0]}, gain=nn.Weight(2.0)), X)
    with pytest.raises(AssertionError, match=r"^Own: the gradient of the input is wrong, 0\.5 times.*stop_gradient$"):
        check_gradients(module_of(lambda self, x: x * nn.stop_gradient(x)), X)


class Joining(nn.Module):
    def __init__(self):
        self.blocks = [nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.3)) for _ in range(2)]

    def __call__(self, x):
        return np.subtract(*np.split(self.blocks[1](self.blocks[0](np.concatenate([x, x * x]))), 2))


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{}, {"microbatches": 2, "recompute": True}])
def test_three_ranks_equal_one_with_a_dropout_on_joined_batches(options):
    points, labels = np.tile(X, (8, 1)).astype(np.float32), np.arange(40) % 4
    samples = Features("points", 4, points, labels, points[:7], labels[:7])
    assert_equals_serial(Joining(), samples, mesh="data=3", steps=2, **options)
