"""One layer object at several places, and ties at several depths: against central differences, and on meshes."""

import numpy as np
import pytest

from mpitrain.data import Features, Series
from mpitrain.nn import (
    Attention,
    BatchNorm,
    Branches,
    Call,
    Container,
    Dropout,
    GlobalAveragePool,
    Layout,
    Linear,
    ReLU,
    Residual,
    Sequential,
    Tanh,
    in_torch,
)
from mpitrain.parallel import ShardedParameters
from mpitrain.testing import assert_equals_serial


def thrice():
    layer, tanh = Linear(4, 4), Tanh()
    return Sequential(a=layer, t=tanh, b=layer, u=tanh, c=layer)


def at_other_depths():
    layer = Linear(4, 4)
    return Sequential(a=Residual(layer), t=Tanh(), b=Branches(x=Linear(4, 4), y=Sequential(layer, Tanh(), layer)))


def a_block_twice():
    block = Residual(Sequential(up=Linear(4, 6), t=Tanh(), down=Linear(6, 4)))
    return Sequential(a=block, between=Linear(4, 4), b=block)


def repeated_and_tied():
    layer = Linear(4, 4)
    return Sequential({"c.weight": "b.weight"}, a=layer, t=Tanh(), b=layer, c=Linear(4, 4))


def tied_inside_and_outside():
    inner = Sequential({"y.weight": "x.weight"}, x=Linear(4, 4), t=Tanh(), y=Linear(4, 4))
    return Sequential({"b.weight": "a.x.weight", "b.bias": "a.y.bias"}, a=inner, t=Tanh(), b=Linear(4, 4))


def tied_between_nested_layers():
    ties = {"b.body.weight": "a.body.weight", "b.body.bias": "a.body.bias"}
    return Sequential(ties, a=Residual(Linear(4, 4)), b=Residual(Linear(4, 4)))


def attention_twice():
    layer = Attention(4, 2)
    return Sequential(a=layer, b=layer)


NUMBERS = {
    thrice: 20, at_other_depths: 40, a_block_twice: 78, repeated_and_tied: 24, tied_inside_and_outside: 24,
    tied_between_nested_layers: 20, attention_twice: 80,
}  # fmt: skip


@pytest.mark.thorough
@pytest.mark.parametrize("make", NUMBERS)
def test_gradients_are_those_of_central_differences(bench, make):
    model = bench(make())
    assert model.layout.count == NUMBERS[make]
    model.check(model.draw(3, 2, 4))


@pytest.mark.thorough(except_for=["interleaved-tied_between_nested_layers"])
@pytest.mark.parametrize("make", NUMBERS)
@pytest.mark.parametrize(
    "how",
    [
        {"mesh": "pipeline=3", "microbatches": 2},
        {"mesh": "pipeline=2", "microbatches": 3, "pipeline": "zero_bubble"},
        {"mesh": "pipeline=2", "microbatches": 2, "pipeline": "interleaved"},
        {"mesh": "tensor=2,pipeline=2"},
        {"mesh": "data=3", "strategy": lambda *given, **options: ShardedParameters(*given, bucket_bytes=1, **options)},
    ],
    ids=["1f1b", "zero_bubble", "interleaved", "tensor", "sharded"],
)
def test_ranks_compute_what_one_does(make, how):
    x = np.random.default_rng(0).standard_normal((24, 2, 4)).astype(np.float32)
    samples = Series("signs", 2, x, (x[:, 0, 0] > 0) * 1, x[:5], (x[:5, 0, 0] > 0) * 1)
    body = make()
    model = Sequential(body.ties, **body.layers, pool=GlobalAveragePool(), wide=Linear(4, 4), head=Linear(4, 2))
    assert_equals_serial(model, samples, steps=2, **how)


def test_each_place_of_a_dropout_has_its_own_mask():
    layer = Dropout(0.5)
    model = Sequential(a=layer, b=Sequential(layer))
    Layout.of(model)
    y, _ = model.forward(np.ones((100, 100), np.float32), Call(True))
    assert (y > 0).mean() == pytest.approx(0.25, abs=0.02)


def test_a_layer_forgets_the_ties_of_another_network(bench):
    layer = Linear(4, 4)
    Sequential(a=layer, b=layer)
    alone = bench(Sequential(a=layer))
    alone.check(alone.draw(3, 4))


def test_pytorch_gets_a_repeated_layer_under_all_its_names():
    weights = {"a.weight": np.ones((4, 4)), "a.bias": np.ones(4)}
    assert [name[0] for name, _ in in_torch(thrice(), weights)] == [*"aabbcc"]


def test_running_statistics_are_not_shared():
    norm = BatchNorm(4)
    with pytest.raises(ValueError, match=r"^b.body is the same object as a, and keeps running statistics: .* use ties"):
        Sequential(a=norm, b=Residual(norm))


class Own(Container):
    """Calls the objects that it was given."""

    def __init__(self, first, second):
        super().__init__({"first": first, "second": second})
        self.steps = [first, second]

    def forward(self, x, call):
        return self.steps[1].forward(self.steps[0].forward(x, call)[0], call)[0], None

    def backward(self, context, dy, *how, **options):
        return dy


@pytest.mark.parametrize("layer", [Linear(4, 4), Dropout(0.5), Residual(Linear(4, 4))], ids=type)
def test_a_container_that_goes_around_the_copy_is_refused(layer):
    with pytest.raises(ValueError, match=r"^own: one \w+ is used at two places: .* ties="):
        Layout.of(Sequential(own=Own(layer, layer)))


def test_a_layer_without_state_trains_in_any_container():
    relu, x = ReLU(), np.random.default_rng(0).standard_normal((24, 4)).astype(np.float32)
    samples = Features("signs", 2, x, (x[:, 0] > 0) * 1, x[:5], (x[:5, 0] > 0) * 1)
    assert_equals_serial(
        Sequential(own=Own(relu, relu), a=Linear(4, 4), b=relu, c=Linear(4, 2)), samples, mesh="data=2"
    )
