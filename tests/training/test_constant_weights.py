"""Frozen weights of a half type stay in it, exist once on a node, and are stored once in a run."""

from functools import partial

import ml_dtypes
import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

import mpitrain
from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features
from mpitrain.interconnect import Network
from mpitrain.models import CLASSES
from mpitrain.nn import Conv1d, Linear, Module, Sequential
from mpitrain.nn.layer import Call
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import as_stored
from mpitrain.parallel import SHARDED, frozen
from mpitrain.training.store.checkpoint import Weights, newest_in, open_weights

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
X = np.random.default_rng(0).standard_normal((30, 67)).astype(np.float32)
SAMPLES = Features("signs", 2, X[10:], (X[10:, 0] > 0) * 1, X[:10], (X[:10, 0] > 0) * 1)
FROZEN_BYTES = 2 * 2 * 67 * 301


def network():
    return Sequential(
        first=Linear(67, 67, bias=False, activation="tanh"),
        up=Linear(67, 301, activation="tanh"),
        down=Linear(301, 67),
        head=Linear(67, 2),
    )


def published(dtype=BFLOAT16, model=None):
    """Return weights whose numbers both half types hold exactly."""
    generator, shapes = np.random.default_rng(1), Layout.of(model or network()).shapes
    return {name: (generator.integers(-16, 17, shape) / 128).astype(dtype) for name, shape in shapes.items()}


def trainer(world=None, dtype=BFLOAT16, **options):
    options = {"lr": 0.1, "global_batch": 10, "freeze": ["up", "down"], "initial": published(dtype)} | options
    return Trainer(world or init("solo"), network(), CLASSES, SAMPLES, **options)


def losses(training):
    return [training.step().loss for _ in range(2)] + [training.evaluate().loss]


@pytest.mark.thorough(except_for=["options2-dtype0"])
@pytest.mark.parametrize("dtype", [BFLOAT16, np.float16])
@pytest.mark.parametrize("options", [{}, {"precision": "fp64"}, {"precision": "bf16"}, {"recompute": True}])
def test_the_losses_are_those_of_float32(dtype, options):
    training = trainer(dtype=dtype, **options)
    assert losses(training) == pytest.approx(losses(trainer(dtype=np.float32, **options)), rel=1e-5)
    assert dict(training.replica.frozen.pieces())["up.weight"].array.dtype == dtype
    assert np.array_equal(dict(training.weights())["up.weight"], published(np.float32)["up.weight"])


def test_a_module_reads_them_in_its_own_type_and_cannot_change_them():
    class Reading(Module):
        def __init__(self):
            self.head, self.table = Linear(67, 67), Linear(67, 2)

        def __call__(self, x):
            weight = self.table.values["weight"]
            return self.head(x) @ (weight * weight * weight)  # which bfloat16 would round

    def made(dtype):
        initial = published(dtype, Reading())
        return Trainer(
            init("solo"), Reading(), CLASSES, SAMPLES, lr=1, global_batch=10, freeze="table", initial=initial
        )

    training = made(BFLOAT16)
    assert losses(training) == losses(made(np.float32))
    for name in "weight", "bias":
        with pytest.raises(ValueError, match="read-only"):
            training.model.table.values[name][...] = 0


def test_a_frozen_layer_keeps_nothing_of_its_input():
    model, call = trainer().model, Call(True, samples=np.arange(30))
    assert not any(
        isinstance(kept, np.ndarray) for kept in model.layers["down"].forward(np.ones((3, 301), "f"), call)[1]
    )
    assert model.layers["head"].forward(X, call)[1][0] is X


def test_a_frozen_convolution_keeps_nothing_and_its_bias_still_learns():
    class Series(Module):
        def __init__(self):
            self.first, self.a, self.head = Conv1d(1, 2, 3), Conv1d(2, 3, 3), Linear(3, 2)

        def __call__(self, x):
            return self.head(self.a(self.first(x[..., None])).mean(axis=1))

    found = []
    for freeze in (), "a.weight":
        model = Series()
        training = Trainer(init("solo"), model, CLASSES, SAMPLES, lr=0.1, global_batch=10, freeze=freeze)
        training.step()
        found.append(training.gradients())
    assert all(np.array_equal(gradient, found[0][name]) for name, gradient in found[1].items())
    assert not isinstance(model.a.forward(np.ones((1, 9, 2), "f"), Call(True))[1], np.ndarray)


@pytest.mark.thorough(except_for=["4-4-options3-1"])
@pytest.mark.parametrize(
    ("ranks", "on_a_node", "options", "copies"),
    [
        (3, 3, {"strategy": SHARDED["parameters"]}, 1),
        (5, 2, {}, 3),
        (4, 4, {"mesh": "tensor=2"}, 1),
        (4, 4, {"mesh": "pipeline=2"}, 1),
        (4, 2, {"mesh": "tensor=2"}, 2),
    ],
)
def test_a_node_holds_them_once(ranks, on_a_node, options, copies):
    def program(world):
        training = trainer(world, **options)
        return losses(training), [piece.array for _, piece in training.replica.frozen.pieces()]

    found = virtual.run(program, ranks, network=Network.nodes(on_a_node, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10)).results
    held = {array.ctypes.data: array.nbytes for _, arrays in found for array in arrays if array.dtype == BFLOAT16}
    assert sum(held.values()) == copies * FROZEN_BYTES
    assert found[-1][0] == pytest.approx(losses(trainer(dtype=np.float32)), rel=1e-5)


def fitted(folder, world=None, callbacks=(), **options):
    training = trainer(world, **{"epochs": 2} | options)
    mpitrain.fit(training, folder, callbacks=[KeepBest(), *callbacks], progress="none", save_every=1)
    return training


@pytest.mark.thorough
def test_a_run_stores_them_once_whatever_continues_it(tmp_path):
    virtual.run(lambda world: fitted(tmp_path, world, mesh="tensor=2", epochs=1).done, 2)
    files = {file: file.stat().st_ino for file in (tmp_path / "frozen").iterdir()}
    training = fitted(tmp_path, initial=None)  # which starts from random weights in float32
    assert as_stored(training.model.layers["up"], "weight").dtype == BFLOAT16
    assert files == {file: file.stat().st_ino for file in (tmp_path / "frozen").iterdir()}
    assert FROZEN_BYTES < sum(file.stat().st_size for file in files) < 1.05 * FROZEN_BYTES
    for file in tmp_path.glob("checkpoints/*/*.safetensors"):
        with safe_open(file, "np") as opened:
            assert not any("up." in key for key in opened.keys())  # noqa: SIM118 - it is no dict

    expected = dict(training.weights())
    for found in open_weights(tmp_path / "weights.safetensors"), Weights(newest_in(tmp_path)):
        assert found.keys() == expected.keys()
        assert all(np.array_equal(found[name], array) and found[name].dtype == "f" for name, array in expected.items())
    best = mpitrain.load(tmp_path, network(), best=True).predict(X)
    assert as_stored(trainer(initial=tmp_path).model.layers["up"], "weight").dtype == BFLOAT16
    np.testing.assert_allclose(trainer(initial=tmp_path / "best.safetensors").predict(X), best, atol=1e-6)


@pytest.mark.parametrize(("least", "is_apart"), [(2 * 67 * 301 + 368, True), (2 * 67 * 301 + 369, False)])
def test_those_in_float32_are_stored_apart_only_if_they_are_many(tmp_path, monkeypatch, least, is_apart):
    monkeypatch.setattr(frozen, "CONSTANT_FROM", least)
    fitted(tmp_path, dtype=np.float32, epochs=1)
    assert (tmp_path / "frozen").exists() == is_apart


def test_without_adapters_the_files_of_weights_have_all(tmp_path):
    training = fitted(tmp_path, epochs=1)
    for name in "weights", "best":
        np.testing.assert_equal(load_file(tmp_path / f"{name}.safetensors"), dict(training.weights()))


def damage(folder):
    (file,) = (folder / "frozen").iterdir()
    file.write_bytes(file.read_bytes()[:-1] + b"x")


class AtStep(Callback):
    def __init__(self, step, action):
        self._step, self._action = step, action

    def after_step(self, run, done):
        if done.step == self._step:
            self._action()


def test_damage_is_mended_while_the_run_goes_on_and_reported_afterwards(tmp_path, caplog):
    fitted(tmp_path, callbacks=[AtStep(1, partial(damage, tmp_path))])
    assert "the frozen weights are written again" in caplog.text
    assert np.array_equal(Weights(newest_in(tmp_path))["down.bias"], published()["down.bias"])
    damage(tmp_path)
    with pytest.raises(UsageError, match=r"^\S+frozen/0-\w+.safetensors: damaged: [^;]*; no other"):
        trainer(initial=tmp_path)


def test_a_run_that_never_saved_starts_again_and_leaves_nothing_twice(tmp_path):
    (tmp_path / "frozen").mkdir()
    for name in "1-0123abcd.safetensors", "2.safetensors.unfinished", "notes.txt":
        (tmp_path / "frozen" / name).write_text("")
    fitted(tmp_path, epochs=1)
    assert sorted(file.name[:2] for file in (tmp_path / "frozen").iterdir()) == ["0-", "no"]
