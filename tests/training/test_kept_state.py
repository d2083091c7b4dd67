"""What custom layers keep on `self`: a stored model predicts what was evaluated, and a resume changes no bit."""

import itertools
from datetime import datetime, timedelta
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.training.store.checkpoint import newest_in, open_weights

POINTS = np.random.default_rng(0).standard_normal((40, 3)).astype(np.float32)
SAMPLES = Features("points", None, POINTS[9:], POINTS[9:, :2] ** 2, POINTS[:9], POINTS[:9, :2] ** 2)
"""With a global batch of 14, the last step of an epoch has 3 samples: fewer than there may be ranks."""

NORMALISED = (POINTS - POINTS[9:].mean(axis=0)) / POINTS[9:].std(axis=0)


class Keeper(nn.Module):
    """Keeps state of every kind, and all of it decides its result."""

    local_batch = True
    as_stored = ("_waves",)

    def __init__(self, seed=0):
        self.up = nn.Linear(3, 4)
        self._waves = np.random.default_rng(seed).standard_normal((4, 4)).astype(np.float32)
        self.mask = np.array([0, 0, 0, -np.inf], np.float32)
        self.mean, self.order = None, np.arange(4)
        self.tables = {"peaks": [np.zeros(4, np.float32)], "scale": 1.0}
        self.steps, self.queue, self.generator = 0, [], np.random.default_rng(3)

    def __call__(self, x):
        hidden = self.up(x) @ self._waves
        self.last = hidden
        if self.training and len(x):
            seen = np.array(nn.stop_gradient(hidden), np.float32)
            self.mean = nn.stop_gradient(hidden).mean(axis=0) * 0.5 + (0 if self.mean is None else self.mean * 0.5)
            np.maximum(self.tables["peaks"][0], seen.max(axis=0), out=self.tables["peaks"][0])
            self.tables["scale"] *= 0.9
            self.order = np.argsort(seen[0])
            self.queue = [*self.queue[-2:], seen[0]]
            self.steps += len(x)
            hidden = hidden + self.generator.standard_normal(4).astype(np.float32) / 10
        hidden = hidden - (0 if self.mean is None else self.mean) + self.order + sum(self.queue) / 10
        return np.tanh(hidden * self.tables["scale"] + self.tables["peaks"][0] + self.steps / 50 + self.mask)


class Shift(nn.Layer):
    def __init__(self):
        self.shift = np.zeros(4, np.float32)

    def forward(self, x, call):
        if call.training and len(x):
            self.shift = 0.5 * self.shift + 0.5 * x.mean(axis=0).astype(np.float32)
        return (x - self.shift).astype(x.dtype), None

    def backward_input(self, context, dy):
        return dy


class Scaled(nn.Sequential):
    scale = 1.0

    def forward(self, x, call):
        if call.training:
            self.scale *= 0.95
        return super().forward((x * self.scale).astype(x.dtype), call)


def network(seed=0):
    return nn.Sequential(first=Scaled(keeper=Keeper(seed)), shift=Shift(), head=nn.Linear(4, 2))


def trainer_of(world, model, epochs=2, **options):
    return Trainer(
        world, model, NUMBERS, SAMPLES, lr=0.05, global_batch=14, epochs=epochs, schedule="constant", **options
    )


def train(world, folder, epochs, **options):
    trainer = trainer_of(world, model := network(), epochs, **options)
    summary = fit(trainer, folder, callbacks=[KeepBest()], progress="none")
    return trainer.predict(POINTS), dict(trainer.weights()), summary, model


def on(ranks, *arguments, **options):
    return virtual.run(lambda world: train(world, *arguments, **options), ranks=ranks).results[0]


thorough = partial(pytest.param, marks=pytest.mark.thorough)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (2, {}),
        thorough(1, {}),
        thorough(5, {}),
        thorough(2, {"mesh": "pipeline=2"}),
        thorough(8, {}),
        thorough(4, {"mesh": "data=2,pipeline=2"}),
        thorough(4, {"mesh": "data=2,shard=2"}),
        thorough(3, {"shard": "parameters"}),
        thorough(3, {"strategy": "local"}),
        thorough(3, {"microbatches": 2, "average": 0.5}),
        thorough(2, {"precision": "bf16"}),
    ],
)
def test_the_stored_model_is_the_evaluated_one_and_a_resume_changes_no_bit(tmp_path, ranks, options):
    predicted, weights, summary, _ = on(ranks, tmp_path / "whole", 2, **options)
    on(ranks, tmp_path / "broken", 1, **options)
    again, weights_again, *_ = on(ranks, tmp_path / "broken", 2, **options)
    np.testing.assert_array_equal(again, predicted)
    np.testing.assert_equal(weights_again["first.keeper.mean"], weights["first.keeper.mean"])

    close = partial(np.testing.assert_allclose, atol=0.1 if "precision" in options else 1e-5)
    close(mpitrain.load(tmp_path / "whole", network(seed=1)).predict(POINTS), predicted)
    for given in (weights, open_weights(tmp_path / "whole/weights.safetensors")):
        nn.load_weights(model := network(seed=1), given)
        close(model.predict(NORMALISED), predicted)
        close(trainer_of(SoloWorld(), network(seed=1), initial=given).predict(POINTS), predicted)
    best = mpitrain.load(tmp_path / "whole", network(seed=1), best=True)
    close(trainer_of(SoloWorld(), best).evaluate().loss, summary["best"]["value"])


@pytest.mark.thorough
def test_a_run_continues_on_other_ranks_from_the_evaluated_model(tmp_path):
    predicted, *_, model = on(3, tmp_path, 1)
    np.testing.assert_allclose(model.predict(POINTS), predicted, atol=0.5)
    np.testing.assert_allclose(on(2, tmp_path, 1)[0], predicted, atol=1e-5)
    on(4, tmp_path, 2)


@pytest.mark.thorough
def test_ranks_load_the_arrays_together(tmp_path):
    predicted = on(2, tmp_path, 1)[0]

    def load(world):
        return mpitrain.load(tmp_path, network(seed=1), world=world, mesh="pipeline=2").predict(POINTS)

    np.testing.assert_allclose(virtual.run(load, ranks=2).results[0], predicted, atol=1e-5)


class Centred(nn.Module):
    local_batch = True

    def __init__(self, length=3):
        self.head, self.mean, self.sizes = nn.Linear(3, 2), np.zeros(3, np.float32), []
        self.table = np.linspace(0, 1, length, dtype=np.float32)

    def __call__(self, x):
        self.sizes.append(len(x))
        if self.training and len(x):
            self.mean = 0.5 * self.mean + 0.5 * nn.stop_gradient(x).mean(axis=0)
        return self.head(x - self.mean + self.table[:3])


def test_an_evaluation_takes_the_mean_and_leaves_each_rank_its_own():
    def main(world, evaluates):
        trainer = trainer_of(world, model := Centred())
        trainer.step()
        own, sizes = np.array(model.mean), list(model.sizes)
        if evaluates:
            trainer.evaluate()
            assert model.sizes[: len(sizes)] == sizes
            assert len(model.sizes) > len(sizes)
            np.testing.assert_allclose(np.array(model.mean), world.allreduce(own, "mean"), atol=1e-6)
        trainer.step()
        return np.array(model.mean)

    with_one, without = (virtual.run(partial(main, evaluates=one), ranks=3).results for one in (True, False))
    np.testing.assert_array_equal(with_one, without)


def test_exports_have_the_trained_arrays(tmp_path):
    fit(trainer := trainer_of(SoloWorld(), model := Centred()), tmp_path, progress="none")
    exported = dict(nn.in_torch(model, dict(trainer.weights())))
    assert set(exported) == {"head.weight", "head.bias", "mean", "table"}
    computed = (POINTS - exported["mean"] + exported["table"]) @ exported["head.weight"].T + exported["head.bias"]
    np.testing.assert_allclose(computed, np.asarray(model(POINTS)), atol=1e-5)


@pytest.mark.thorough
def test_an_onnx_file_computes_the_trained_function(tmp_path):
    runtime = pytest.importorskip("onnxruntime")

    def main(world):
        fit(trainer := trainer_of(world, Centred()), tmp_path, progress="none")
        return trainer.predict(POINTS)

    predicted = virtual.run(main, ranks=2).results[0]
    mpitrain.export_onnx(mpitrain.load(tmp_path, Centred()), POINTS[:2], tmp_path / "model.onnx")
    session = runtime.InferenceSession(tmp_path / "model.onnx")
    np.testing.assert_allclose(session.run(None, {session.get_inputs()[0].name: POINTS})[0], predicted, atol=1e-5)


@pytest.mark.thorough
def test_arrays_on_a_device_come_back_to_it_and_load_on_the_host(tmp_path):
    def main(world, folder, epochs):
        fit(trainer := trainer_of(world, Centred(), epochs, device="emulated"), tmp_path / folder, progress="none")
        return trainer.predict(POINTS)

    whole, _, resumed = (
        virtual.run(partial(main, folder=folder, epochs=epochs), ranks=2).results[0]
        for folder, epochs in (("whole", 2), ("broken", 1), ("broken", 2))
    )
    np.testing.assert_array_equal(resumed, whole)
    np.testing.assert_allclose(mpitrain.load(tmp_path / "whole", Centred()).predict(POINTS), whole, atol=1e-5)


def test_a_constant_of_another_shape_or_one_that_is_not_stored_stays_the_models_own():
    weights = dict(trainer_of(SoloWorld(), Centred()).weights())
    nn.load_weights(longer := Centred(5), weights)
    np.testing.assert_array_equal(longer.table, Centred(5).table)
    other = Centred()
    other.table, other.not_stored = np.ones(3, np.float32), ("table",)
    nn.load_weights(other, weights)
    assert (other.table == 1).all()
    assert "table" not in dict(trainer_of(SoloWorld(), other).weights())


def test_a_new_head_keeps_the_state_that_has_its_shape():
    def counted(outputs):
        model = Centred()
        model.gain, model.head, model.counts = nn.Weight(np.ones(1)), nn.Linear(3, outputs), np.zeros(outputs)
        return model

    trainer = trainer_of(SoloWorld(), trained := counted(2))
    trainer.step()
    trained.counts += 1
    samples = Features("one", None, POINTS[9:], POINTS[9:, :1], POINTS[:9], POINTS[:9, :1])
    options = {"lr": 0.1, "global_batch": 8, "initial": dict(trainer.weights()), "reinitialise": "head"}
    Trainer(SoloWorld(), model := counted(1), NUMBERS, samples, **options)
    assert model.counts.tolist() == [0]
    np.testing.assert_array_equal(np.array(model.mean), np.array(trained.mean))


def test_weights_without_attributes_still_load():
    weights = dict(trainer_of(SoloWorld(), Centred()).weights())
    nn.load_weights(model := Centred(), {name: weights[name] for name in ("head.weight", "head.bias")})
    assert not model.mean.any()
    with pytest.raises(UsageError, match="stored_attributes: damaged"):
        nn.load_weights(model, {name: 0 * array for name, array in weights.items()})


class Talker(nn.Module):
    def __init__(self, world):
        self.head, self.world = nn.Linear(3, 2), world
        self.home, self.own = np.array([world.rank]), np.full(2, world.rank, np.float32)

    def __call__(self, x):
        if self.training:
            self.own = self.own + 1
            self.plan = getattr(self, "plan", np.array([self.world.rank]))
        assert getattr(self, "plan", self.home) == self.home
        return self.head(x) + 0 * self.own


@pytest.mark.thorough
def test_ranks_that_communicate_keep_arrays_that_differ_by_design(tmp_path):
    def main(world, epochs, kind=Talker):
        fit(trainer_of(world, model := kind(world), epochs), tmp_path, progress="none")
        return model.home[0], model.own[0]

    virtual.run(partial(main, epochs=1), ranks=3)
    assert list(virtual.run(partial(main, epochs=2), ranks=3).results) == [(0, 6), (1, 7), (2, 8)]
    with pytest.raises(UsageError, match=r'own: each rank has trained its own.*not_stored = \("own",\)'):
        mpitrain.load(tmp_path, Talker(SoloWorld()))
    model = Talker(SoloWorld())
    model.not_stored = ("own",)
    mpitrain.load(tmp_path, model)


@pytest.mark.thorough
def test_ranks_with_equal_attributes_write_them_once(tmp_path):
    class Counting(nn.Module):
        def __init__(self):
            self.head, self.steps, self.generator = nn.Linear(3, 2), 0, np.random.default_rng(0)

        def __call__(self, x):
            self.steps += self.generator.integers(3)
            return self.head(x)

    virtual.run(lambda world: fit(trainer_of(world, Counting(), 1), tmp_path, progress="none"), ranks=3)
    assert len(newest_in(tmp_path).states) == 1


def test_a_value_that_a_callback_sets_is_stored(tmp_path):
    class Tempered(nn.Module):
        def __init__(self):
            self.head, self.temperature, self.mode = nn.Linear(3, 2), 1, "plain"

        def __call__(self, x):
            return (self.head(x) if self.mode == "plain" else np.tanh(self.head(x))) / self.temperature

    class Cool(Callback):
        def after_step(self, run, step):
            if step.step == 1:
                run.trainer.model.temperature, run.trainer.model.mode = 0.5, "soft"

    fit(trainer_of(SoloWorld(), Tempered(), 1), tmp_path / "a", callbacks=[Cool()], progress="none")
    fit(trainer_of(SoloWorld(), mpitrain.load(tmp_path / "a", Tempered()), 1), tmp_path / "b", progress="none")
    model = mpitrain.load(tmp_path / "b", Tempered())
    assert (model.temperature, model.mode) == (0.5, "soft")


@pytest.mark.thorough
def test_a_step_of_ones_own_keeps_the_arrays_of_each_model(tmp_path):
    def main(world, folder, epochs):
        student, teacher = Learner(Centred(), "sgd", lr=0.05), Learner(Centred())

        def step(batch):
            student.learn(lambda x, y: ((student(x) - y) ** 2).sum(axis=1), batch.inputs, batch.targets)
            teacher.follow(student, 0.5)

        trainer = StepTrainer(
            world, {"student": student, "teacher": teacher}, step, SAMPLES, global_batch=14, epochs=epochs
        )
        fit(trainer, tmp_path / folder, progress="none")
        return dict(trainer.weights())

    whole, _, resumed = (
        virtual.run(partial(main, folder=folder, epochs=epochs), ranks=2).results[0]
        for folder, epochs in (("whole", 2), ("broken", 1), ("broken", 2))
    )
    for name in ("student", "teacher"):
        assert whole[f"{name}.mean"].any()
        np.testing.assert_array_equal(resumed[f"{name}.mean"], whole[f"{name}.mean"])
        loaded = mpitrain.load(tmp_path / "whole", Centred(), name=name)
        np.testing.assert_array_equal(np.array(loaded.mean), whole[f"{name}.mean"])


class Cached(nn.Module):
    def __init__(self, kept):
        self.gain, self.head, self.kept, self.cache = nn.Weight(np.zeros(3)), nn.Linear(3, 2), kept, {}

    def __call__(self, x):
        if "gain" not in self.cache:
            self.cache["gain"] = self.kept(self.gain)
        return self.head(x * self.cache["gain"] + self.gain)


def test_a_kept_function_of_a_weight_is_refused_unless_it_is_to_be_a_constant():
    trainer = trainer_of(SoloWorld(), Cached(np.exp))
    trainer.evaluate()
    trainer.step()
    with pytest.raises(UsageError, match="left in a variable by another forward"):
        trainer.step()
    trainer = trainer_of(SoloWorld(), Cached(lambda gain: nn.stop_gradient(np.exp(gain))))
    assert [trainer.step().step for _ in range(2)] == [1, 2]


@pytest.mark.parametrize(
    ("start", "change", "what"),
    [
        (itertools.count, lambda old: (next(old), old)[1], "an iterator"),
        (partial(np.ma.array, [0]), lambda old: old + 1, "an object that changes in each step"),
    ],
)
def test_state_that_cannot_be_stored_is_refused_in_the_first_steps(tmp_path, start, change, what):
    class Hidden(nn.Module):
        def __init__(self):
            self.head, self.hidden, self.fixed = nn.Linear(3, 2), start(), np.ma.array([1])
            self.clock = datetime(2001, 1, 1)

        def __call__(self, x):
            self.hidden = change(self.hidden)
            self.clock += timedelta(1)
            return self.head(x)

    trainer = trainer_of(SoloWorld(), Hidden())
    with pytest.raises(UsageError, match=rf'self.hidden holds {what}.*not_stored = \("hidden",\)'):
        fit(trainer, tmp_path / "a", progress="none")
    assert trainer.done <= 2
    Hidden.not_stored = ("hidden",)
    fit(trainer_of(SoloWorld(), Hidden()), tmp_path / "b", progress="none")
