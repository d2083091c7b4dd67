"""What d70d923 called otherwise does what it did, and warns with today's name at the line that uses it."""

import subprocess
import sys
from importlib import import_module

import numpy as np
import pytest
from deadlines import LIMIT

import mpitrain
from mpitrain import nn, virtual
from mpitrain.collectives import ring
from mpitrain.compat import names as old_names
from mpitrain.data import load
from mpitrain.models import CLASSES, MODELS, Model
from mpitrain.optim import Average


def warns(new):
    return pytest.warns(DeprecationWarning, match=f"is deprecated: use {new}")


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], text=True, capture_output=True, timeout=LIMIT, check=True)


MOVED = [(old, new) for old, new in old_names.MODULES.items() if "mpi." not in new and old not in old_names.SHORT_PATHS]


def test_the_files_of_nn_keep_their_released_paths_without_a_warning():
    program = """
import pickle, mpitrain.nn.dropout
from mpitrain import nn
from mpitrain.nn.recording import Recording
assert pickle.loads(b"cmpitrain.nn.linear\\nLinear\\n.") is nn.Linear and nn.attention.Attention is nn.Attention
"""
    assert not python("-W", "error", "-c", program).stderr


@pytest.mark.parametrize("options", [{}, {"window": 2, "dropout": 0.5}])
def test_attend_may_be_overridden_and_called_as_in_0_3_0(options):
    class Watched(nn.Attention):
        calls = 0

        def attend(self, heads, mask, causal):
            Watched.calls += 1
            return super().attend(heads, mask, causal)

        def attend_backward(self, heads, mask, causal, result, gradients):
            Watched.calls += 1
            super().attend_backward(heads, mask, causal, result=result, gradients=gradients)

    x, found = np.random.default_rng(0).normal(size=(2, 5, 4)).astype(np.float32), []
    for kind in (nn.Attention, Watched):
        layer = kind(4, 2, causal=True, **options)
        nn.init_weights(layer)
        y, context = layer.forward(x, nn.Call(True))
        found.append((y, layer.backward_input(context, x)))
    assert Watched.calls == 2
    np.testing.assert_array_equal(*found)


@pytest.mark.parametrize(("old", "new"), MOVED)
def test_an_old_module_has_the_names_of_todays(old, new):
    sys.modules.pop(f"mpitrain.{old}", None)
    with pytest.warns(DeprecationWarning) as heard:
        module = import_module(f"mpitrain.{old}")
    assert str(heard[-1].message) == f"mpitrain.{old} is deprecated: use mpitrain.{new}"
    today = import_module(f"mpitrain.{new}")
    assert all(getattr(module, name) is getattr(today, name) for name in module.__all__)


def test_a_program_hears_of_each_old_name_that_it_uses_and_of_no_other():
    program = """
from mpitrain.nn import *
from mpitrain.data import Dataset, Images
from mpitrain.network.read import presets
from mpitrain.network import read
assert Parallel is Branches and Dataset is Images and read("flat").alpha == 1.5e-6
"""
    assert python("-c", program).stderr.splitlines() == [
        "<string>:3: DeprecationWarning: mpitrain.data.Dataset is deprecated: use mpitrain.data.Images",
        "<string>:4: DeprecationWarning: mpitrain.network is deprecated: use mpitrain.interconnect",
        "<string>:4: DeprecationWarning: mpitrain.network.read is deprecated: use mpitrain.interconnect.read",
    ]


def test_an_old_module_runs_as_a_program():
    assert "use mpitrain.scaling.layers" in python("-m", "mpitrain.scaling.architectures").stderr


class Counting(nn.Layer):
    def buffers(self):
        return (nn.Buffer("calls", (1,), 0.0),)

    def forward(self, x, call):
        self.state["calls"][...] += 1
        return x, None


def test_state_is_running():
    model = nn.Sequential(a=Counting())
    layout, none, running = nn.Layout.of(model), np.empty(0), np.full(1, 7.0)
    with warns(r"Layout.initialise_buffers\(running=\)"):
        layout.initialise_buffers(state=running)
    with warns(r"Layout.bind\(running=\)"):
        layout.bind(model, none, none, state=running)
    with warns("Layer.running"):
        model.forward(none, nn.Call(True))
    assert running.tolist() == [1]
    for layer, arrays in ((model, {"a.calls": running}), (Counting(), {"calls": running})):
        with warns(r"\w+.bind\(running=\)"):
            layer.bind({}, {}, state=arrays)


def test_a_layer_may_have_a_state_of_its_own():
    layer = nn.ReLU()
    layer.state = "mine"
    assert (layer.state, layer.running) == ("mine", {})


def test_a_layout_from_initialisers():
    with warns(r"Slot\(cut=\)"):
        slot = nn.Slot("weight", 0, (3,), "", group="replicated")
    with warns(r"Layout\(parameters=\)"):
        layout = nn.Layout((slot,), initialisers={"weight": lambda generator, shape: np.full(shape, 2.0)})
    layout.initialise(values := np.empty(3), seed=0)
    with warns("(Layout.parameters|Slot.cut)"):
        assert (values.tolist(), [*layout.initialisers], slot.group) == ([2, 2, 2], ["weight"], "replicated")


def test_a_model_has_one_kind_and_is_built_from_samples():
    mlp = MODELS["mlp"]
    with warns(r"Model\(kinds=\)"):
        model = Model(mlp.build, kind="images", task=CLASSES, recipe=mlp.recipe)
    with warns("Model.(kinds|build)"):
        assert (model.kind, model.kinds) == ("images", ("images",))
        assert nn.Layout.of(model.build(load("fashion"), model.recipe)).count == 101_770


def test_a_schedule_error_says_where_and_what_was_expected():
    with warns("ScheduleError"):
        error = mpitrain.ScheduleError("a wrong sum", rank=1, expected=3, found=4)
        assert (str(error), error.fault, error.found) == ("rank 1: a wrong sum: expected 3, found 4", "a wrong sum", 4)
        assert str(error.at(2, 0, 5)) == "rank 2, step 0, chunk 5: a wrong sum: expected 3, found 4"
    with warns("Algorithm.steps.__doc__"):
        assert ring.allreduce.description == ring.allreduce.steps.__doc__


def test_only_a_flat_network_has_one_alpha_and_beta():
    network = mpitrain.Network.flat(1, 2, 3)
    assert (network.alpha, network.beta) == (1, 2)
    assert not hasattr(mpitrain.Network.nodes(2, (1, 2), (3, 4), 5), "alpha")


@pytest.mark.parametrize(("corrected", "expected"), [(False, (4 / 4 + 8 / 4 + 2 / 2)), (True, (8 / 4 + 2 / 2) / 0.75)])
def test_an_average_without_warm_up(corrected, expected):
    values, out = np.full(3, 4.0), np.empty(3)
    average = Average(values, 0.5, False, corrected)
    for values[...] in (8, 2):
        average.update()
    average.read(out)
    assert out.tolist() == [expected] * 3


@pytest.mark.parametrize(("kind", "sizes"), [("LayerNorm", (4,)), ("BatchNorm", (4,)), ("GRU", (4, 4))])
def test_a_subclass_that_overrides_the_whole_backward_and_a_half(kind, sizes):
    from mpitrain import nn
    from mpitrain.testing import check_gradients

    class Doubled(getattr(nn, kind)):
        def forward(self, x, call):
            return super().forward(2 * x, call)

        def backward(self, *arguments, **options):
            dx = super().backward(*arguments, **options)
            return None if dx is None else 2 * dx

        def backward_input(self, context, dy):
            return 2 * super().backward_input(context, dy)

    check_gradients(Doubled(*sizes), np.random.default_rng(0).standard_normal((3, 2, 4)))


def test_samples_are_normalised_by_the_statistics_of_others():
    rows = np.random.default_rng(0).normal(3, 2, (12, 2)).astype(np.float32)
    old, new = (mpitrain.data.Features("rows", None, k * rows, rows, k * rows, rows) for k in (1, 5))
    inputs, _ = new.normalised_by(old.statistics).test_batch(slice(None))
    np.testing.assert_allclose(inputs, (5 * rows - rows.mean(axis=0)) / rows.std(axis=0), rtol=1e-5, atol=1e-5)


def trainer_of_signs(world, **options):
    rows = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
    samples = mpitrain.data.Features("signs", 2, rows, rows[:, 0] > 0, rows, rows[:, 0] > 0)
    model = nn.Sequential(fc1=nn.Linear(2, 4), fc2=nn.Linear(4, 2))
    return mpitrain.Trainer(world, model, CLASSES, samples, lr=0.1, global_batch=8, **options)


def test_a_trainers_portion_is_what_its_rank_has_of_the_network():
    def program(world):
        with trainer_of_signs(world, mesh="pipeline=2") as trainer:
            return trainer.portion.whole.count, list(trainer.portion.layout.shapes)

    with warns("Trainer.partition"):
        found = virtual.run(program, 2).results
    assert found == [(22, ["fc1.weight", "fc1.bias"]), (22, ["fc2.weight", "fc2.bias"])]


def test_a_trainers_slowdown_may_be_read_and_changed_between_steps():
    def program(world):
        with trainer_of_signs(world, slowdown=2) as trainer:
            given, first = trainer.slowdown, trainer.step()
            trainer.slowdown = 6
            second = trainer.step()
            return given, trainer.slowdown, (second.ended - second.begun) / (first.ended - first.begun)

    assert virtual.run(program, 1).results == [(2, 6, pytest.approx(3, rel=0.2))]  # on the modelled clock
