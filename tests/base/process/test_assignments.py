"""To set an argument of a constructor later gives the object that was built so, or an error and no change."""

import copy
import inspect
from copy import deepcopy
from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, models, nn, optim, virtual
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.nn.initialise import normal

ROWS, SERIES, IMAGES, VOLUMES, IDS = (3, 4), (3, 6, 4), (3, 6, 6, 4), (2, 6, 6, 6, 4), (3, 6)
CONVOLUTION = {"inputs": 4, "outputs": 4, "kernel": 3, "stride": 2}
LAYERS = {
    **{name: ({}, SERIES) for name in ("GELU", "ExactGELU", "LeakyReLU", "ReLU", "SiLU", "Sigmoid", "Tanh", "SwiGLU")},
    **{name: ({}, IMAGES) for name in ("Dropout", "Flatten", "GlobalAveragePool", "Identity", "Upsample")},
    **{name: ({"inputs": 4, "hidden": 4}, SERIES) for name in ("GRU", "LSTM")},
    **{name: ({"channels": 4}, SERIES) for name in ("BatchNorm", "SyncBatchNorm")},
    **{name: ({"width": 4}, SERIES) for name in ("LayerNorm", "RMSNorm")},
    **{name: ({"body": nn.Tanh()}, SERIES) for name in ("Residual", "Skip")},
    **{
        f"{name}{axes}d": (given, shape)
        for axes, shape in enumerate((SERIES, IMAGES, VOLUMES), 1)
        for name, given in {"AveragePool": {"window": 2}, "MaxPool": {"window": 2}, "Conv": CONVOLUTION}.items()
    },
    "ConvTranspose2d": (CONVOLUTION, IMAGES),
    "ConvTranspose3d": (CONVOLUTION, VOLUMES),
    "Attention": ({"width": 4, "heads": 2, "norm": nn.RMSNorm}, SERIES),
    "CrossAttention": ({"width": 4, "heads": 2}, SERIES),
    "Embedding": ({"count": 7, "width": 4}, IDS),
    "GroupNorm": ({"groups": 4, "channels": 4}, SERIES),
    "LearnedPositions": ({"longest": 7, "width": 4}, SERIES),
    "Linear": ({"inputs": 4, "outputs": 4}, ROWS),
    "MixtureOfExperts": ({"width": 4, "hidden": 4, "experts": 4, "initialise_out": normal(1.0)}, SERIES),
    "VocabularyHead": ({"width": 4, "vocabulary": 7}, SERIES),
    "Weight": ({"start": (4,), "initialise": normal(1.0)}, ROWS),
    "WeightNormConv1d": ({"channels": 4, "kernel": 3, "groups": 4}, SERIES),
}
OTHER = {
    **dict.fromkeys(("inputs", "outputs", "width", "hidden", "channels", "count", "longest", "vocabulary"), 8),
    **dict.fromkeys(("stride", "padding", "output_padding", "heads", "key_heads"), 1),
    **dict.fromkeys(("dilation", "groups", "kernel", "history_size"), 2),
    **dict.fromkeys(("window", "factor", "per_token", "experts"), 3),
    **dict.fromkeys(("p", "dropout", "eps", "epsilon", "momentum", "negative_slope", "offset", "scale", "cap"), 0.5),
    **dict.fromkeys(("balance", "weight_decay", "trust", "initial"), 0.5),
    **dict.fromkeys(("initialise", "initialise_out"), normal(3.0)),
    **dict.fromkeys(("body", "shortcut"), nn.Sigmoid()),
    **{"head_width": 4, "memory_width": 8, "rotary": 10.0, "norm": nn.LayerNorm, "out_bias": False, "start": (8,)},
    **{"activation": "silu", "mode": "linear", "padding_mode": "periodic", "renormalise": False, "betas": (0.5, 0.5)},
    **{"weights": [slice(0, 2)], "reduce": lambda sums: 4 * sums, "gathered": None, "matrices": (), "tables": ()},
}
"""Another value for each argument, but for those that are True or False."""


def changes(kind, given):
    """Yield the name of each argument of a class, and another value than it has."""
    for name, one in inspect.signature(kind).parameters.items():
        if name != "values" and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield name, not one.default if isinstance(one.default, bool) else OTHER[name]


def check(kind, given, outcome):
    for name, value in changes(kind, given):
        if name == "activation" and kind is nn.SwiGLU:
            value = "gelu"
        changed = kind(**deepcopy(given))
        try:
            setattr(changed, name, value)
            expected = given | {name: value}
        except UsageError as error:
            assert "has no effect" in str(error)
            expected = given
        np.testing.assert_equal(outcome(changed, expected), outcome(kind(**deepcopy(expected)), expected), name)


def passes(shape, layer, arguments):
    """Return the result of a training pass, the gradients and the buffers."""
    features = next((arguments[name] for name in ("inputs", "width", "channels") if name in arguments), 4)
    x = np.random.default_rng(0).standard_normal((*shape[:-1], features))
    x = np.arange(18).reshape(IDS) % 7 if shape == IDS else x
    layout = nn.Layout.of(layer)
    values, gradients, buffers = np.zeros(layout.count), np.zeros(layout.count), np.zeros(layout.buffer_count, "f")
    layout.initialise(values, 0)
    layout.bind(layer, values, gradients, buffers)
    if isinstance(layer, nn.Weight):
        return values
    x = (x, x) if isinstance(layer, nn.CrossAttention) else x
    y, context = layer.forward(x, nn.Call(True, samples=np.arange(shape[0]), sample_weight=1.0))
    return y.copy(), layer.backward(context, np.cos(y)), gradients, buffers


def test_the_table_has_every_layer():
    kinds = {name for name in nn.__all__ if name != "Parallel" and inspect.isclass(getattr(nn, name))}
    layers = {name for name in kinds if issubclass(getattr(nn, name), nn.Layer)}
    assert layers - LAYERS.keys() == {"Branches", "Container", "Layer", "Module", "Sequential"}


@pytest.mark.parametrize("name", LAYERS)
def test_each_argument_of_a_layer(name):
    given, shape = LAYERS[name]
    check(getattr(nn, name), given, partial(passes, shape))


@pytest.mark.parametrize("name", [name for name in optim.OPTIMISERS if name != "lbfgs"])
def test_each_argument_of_an_optimiser(name):
    def steps(optimiser, _):
        for step in range(3):
            optimiser.step(np.cos(np.arange(5.0) + step), 0.1)
        return optimiser.values

    check(optim.OPTIMISERS[name], {"values": np.arange(1.0, 6), "weights": [slice(1, 4)]}, steps)


def test_the_length_of_a_history_cannot_change():
    optimiser = optim.LBFGS(np.zeros(3), history_size=2)
    with pytest.raises(UsageError, match=r"^LBFGS\.history_size = \.\.\. has no effect: only the constructor reads it"):
        optimiser.history_size = 5
    assert optimiser.history_size == 2


@pytest.mark.parametrize("task", [models.CLASSES, models.Task.from_function(lambda y, t: y - t)])
def test_tasks_and_losses_refuse_a_change(task):
    for thing, name in (task, "loss"), (task.objective, "function"):
        with pytest.raises(AttributeError):
            setattr(thing, name, None)


@pytest.mark.parametrize("kind", [nn.Sequential, nn.Branches])
def test_a_container_says_that_it_keeps_its_layer(kind):
    with pytest.raises(UsageError, match=r"head = ... has no effect"):
        kind(head=nn.Tanh()).head = nn.ReLU()


@pytest.mark.filterwarnings("error")
def test_a_subclass_and_a_module_keep_their_attributes_in_silence():
    class Strided(nn.Conv1d):
        def __init__(self):
            self.stride = 2
            super().__init__(1, 1, 1, self.stride)

    module = type("Net", (nn.Module,), {})()
    module.layers = [Strided()]
    module.layers[0].stride = 3
    assert module.layers[0].stride == 3


def test_a_wrong_probability_is_refused_as_by_the_constructor():
    with pytest.raises(ValueError, match="p = 1: expected a probability"):
        nn.Dropout().p = 1


POINTS = np.random.default_rng(0).standard_normal((12, 4)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS, POINTS, POINTS)


class Calling(nn.Module):
    def __init__(self, drop):
        self.up, self.drop = nn.Linear(4, 4), drop

    def __call__(self, x):
        return self.drop(self.up(self.drop(x)))


def twice(drop):
    return nn.Sequential(nn.Linear(4, 4), drop, nn.Linear(4, 4), nn.Linear(4, 4), nn.Sequential(drop))


@pytest.mark.thorough(except_for=["twice-data=1-0.5-0"])
@pytest.mark.parametrize(("first", "then"), [(0.5, 0), (0, 0.5)])
@pytest.mark.parametrize(
    ("build", "mesh"), [(Calling, "data=1"), *((twice, mesh) for mesh in ("data=1", "tensor=2", "pipeline=2"))]
)
def test_a_dropout_follows_its_p_at_all_its_places_and_after_replays(build, mesh, first, then):
    def losses(world, first):
        drop = nn.Dropout(first)
        trainer = Trainer(world, build(drop), models.NUMBERS, SAMPLES, lr=0, global_batch=6, epochs=8, mesh=mesh)
        for _ in range(12):
            trainer.step()
        drop.p = then
        return [trainer.step().loss for _ in range(3)]

    found, expected = (virtual.run(partial(losses, first=p), int(mesh[-1])).results for p in (first, then))
    assert found == expected


def test_the_stages_of_a_pipeline_follow_a_layer_with_weights():
    def loss(world, first):
        model = nn.Sequential(up=nn.Linear(4, 4, activation=first), down=nn.Linear(4, 4, activation=first))
        trainer = Trainer(world, model, models.NUMBERS, SAMPLES, lr=0, global_batch=6, mesh="pipeline=2")
        model.layers["up"].activation = model.layers["down"].activation = "tanh"
        return trainer.step().loss

    assert virtual.run(partial(loss, first="relu"), 2).results == virtual.run(partial(loss, first="tanh"), 2).results


def test_a_layer_that_ranks_have_divided_says_so():
    def program(world):
        model = nn.Sequential(up=nn.Linear(4, 4), down=nn.Linear(4, 4))
        trainer = Trainer(world, model, models.NUMBERS, SAMPLES, lr=0, global_batch=6, mesh="tensor=2")
        with pytest.raises(UsageError, match="has no effect: the ranks of a mesh have divided this layer"):
            model.layers["up"].activation = "tanh"
        trainer.close()
        model.layers["up"].activation = "relu"

    virtual.run(program, 2)


def test_an_optimiser_of_groups_says_that_it_has_no_settings_itself():
    groups = [optim.ParameterGroup("up", lr_scale=0.5)]
    model = nn.Sequential(up=nn.Linear(4, 4), down=nn.Linear(4, 4))
    trainer = Trainer(SoloWorld(), model, models.NUMBERS, SAMPLES, optim.SGD, lr=0, global_batch=6, groups=groups)
    with pytest.raises(UsageError, match=r"momentum = ... has no effect: each group of parameters has its own"):
        trainer.update.optimiser.momentum = 0.5


def test_a_copy_of_a_layer_that_works_twice_leaves_the_model_alone():
    drop = nn.Dropout(0.5)
    model = nn.Sequential(drop, drop)
    copy.copy(drop).p = 0
    assert [one.p for one in model.layers.values()] == [0.5, 0.5]


@pytest.mark.parametrize("name", ["lr", "learning_rate"])
def test_an_optimiser_has_no_rate_to_set_unless_a_subclass_keeps_one(name):
    own = partial(type, "Own", (optim.Adam,))
    for kind in optim.Adam, own({"__module__": __name__}):
        with pytest.raises(UsageError, match=f".{name} = ... has no effect: the rate comes with each step; give the"):
            setattr(kind(np.zeros(3)), name, 0.1)
    setattr(own({"__module__": __name__, name: 1.0})(np.zeros(3)), name, 0.1)
