"""NumPy's integers, floats and booleans give the bits and the files that Python's give.

Each program takes its numbers through `n`, which leaves them alone or gives them NumPy's smallest type.
"""

import inspect
import json
from functools import partial
from itertools import islice

import numpy as np
import pytest
from numpy_scalars import smallest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, data, models, nn, optim, parallel, virtual
from mpitrain.base.scalars import native
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.models.recipe import Size
from mpitrain.nn.initialise import normal
from mpitrain.optim.schedule import SCHEDULES

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(120, 20)).astype(np.float32), (np.arange(120) % 3).astype(np.uint8)
SERIES, IMAGES, VOLUMES = (2, 9, 100), (2, 5, 5, 100), (1, 3, 3, 3, 100)
WINDOW = {"inputs": 100, "outputs": 100, "kernel": 3, "stride": 2, "padding": 1, "groups": 2}
LAYERS = {
    "Attention": ({"width": 100, "heads": 2, "causal": True, "rotary": 100.0, "window": 3, "dropout": 0.25}, SERIES),
    "AveragePool1d": ({"window": 2}, SERIES),
    "AveragePool2d": ({"window": (2, 3)}, IMAGES),
    "BatchNorm": ({"channels": 100, "local": True}, SERIES),
    "Conv1d": (WINDOW, SERIES),
    "Conv2d": (WINDOW, IMAGES),
    "Conv3d": (WINDOW, VOLUMES),
    "ConvTranspose2d": (WINDOW | {"output_padding": 1}, IMAGES),
    "Dropout": ({"p": 0.3}, SERIES),
    "GRU": ({"inputs": 100, "hidden": 100}, SERIES),
    "GroupNorm": ({"groups": 4, "channels": 100}, SERIES),
    "LSTM": ({"inputs": 100, "hidden": 100, "last": True}, SERIES),
    "LayerNorm": ({"width": 100}, SERIES),
    "LeakyReLU": ({}, SERIES),
    "LearnedPositions": ({"longest": 200, "width": 100}, SERIES),
    "Linear": ({"inputs": 100, "outputs": 200}, SERIES),
    "MaxPool2d": ({"window": 3, "stride": 2, "padding": 1}, IMAGES),
    "MixtureOfExperts": ({"width": 100, "hidden": 200, "experts": 3}, SERIES),
    "Upsample": ({"factor": 2}, IMAGES),
}


def unchanged(value):
    return value


def test_only_scalars_change():
    kept = [1, ("a", X)]
    assert native(kept) is kept and native(X) is X
    found = native((np.uint8(3), [np.float32(0.5), np.True_], optim.ParameterGroup("a", np.float64(2))))
    assert repr(found) == repr((3, [0.5, True], optim.ParameterGroup("a", 2.0)))


@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_is_the_same(name):
    kind, (given, shape) = getattr(nn, name), LAYERS[name]
    arguments = inspect.signature(kind).bind(**given)
    arguments.apply_defaults()
    x = RANDOM.normal(size=shape).astype(np.float32)

    def outcome(n):
        layer = kind(*n(arguments.args), **n(arguments.kwargs))
        nn.init_weights(layer, n(7))
        y, context = layer.forward(x, nn.Call(True, samples=np.arange(len(x))))
        return repr(layer), y.dtype, y.tobytes(), layer.backward(context, y).tobytes()

    assert outcome(smallest) == outcome(unchanged)


@pytest.mark.parametrize(
    ("build", "arguments"),
    [
        (models.mlp, (200, 3, (200, 100))),
        (models.cnn, ((28, 28, 1), 10, (100, 200), (100,))),
        (models.drive, ((66, 200, 3), 2)),
        (models.resnet, (20, (32, 32, 3), 10)),
        (models.unet, ((16, 16, 1), 2, (100, 200))),
        (models.wav, (1, 3, (200, 200))),
        (models.textcnn, (200, 3)),
        (models.DLRM, (13, (200, 100), 16)),
        (lambda *size: models.gpt(Size(*size)), (1, 128, 2, 200)),
    ],
)
def test_a_built_in_model_is_the_same(build, arguments):
    ours, theirs = build(*smallest(arguments)), build(*arguments)
    assert repr(ours) == repr(theirs) and nn.Layout.of(ours).count == nn.Layout.of(theirs).count


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_is_the_same(name):
    rates = [[SCHEDULES[name](n(0.5), step, 1000, n(200)) for step in (n(100), 900)] for n in (smallest, unchanged)]
    assert repr(rates[0]) == repr(rates[1])


def test_generation_is_the_same():
    model = models.gpt(Size(1, 8, 2, 16))
    nn.init_weights(model)

    def drawn(n):
        return list(islice(models.generate(model, n([1, 200]), temperature=n(0.5), top=n(200), seed=n(255)), 20))

    assert drawn(smallest) == drawn(unchanged)


class Scale(nn.Layer):
    """A program's layer, which keeps its sizes as it gets them."""

    def __init__(self, rows, width):
        self.rows, self.width = rows, width

    def parameters(self):
        return (nn.Parameter("factors", (self.rows, self.width), normal(0.3)),)

    def buffers(self):
        return (nn.Buffer("unused", (self.rows, self.width), 0),)

    def forward(self, x, call):
        return x * self.values["factors"].sum(axis=0), x

    def backward_input(self, x, dy):
        return dy * self.values["factors"].sum(axis=0)

    def backward_weights(self, x, dy, accumulate=False):
        self.store_gradient("factors", np.tile((x * dy).sum(axis=0), (self.rows, 1)), accumulate)


class Net(nn.Module):
    def __init__(self, width, classes):
        self.width, self.scale = width, Scale(width, width)
        self.shift, self.head = nn.Weight((width,), normal(0.1)), nn.Linear(width, classes)

    def __call__(self, x):
        return self.head(self.scale(x.reshape(-1, self.width)) + self.shift)


class Own:
    """A program's samples."""

    def __init__(self, n):
        self.count, self.test_count, self.predictions = n((100, 120, 1))

    def batch(self, indices):
        return X[20:][indices], Y[20:][indices]

    def test_batch(self, indices):
        return X[indices], Y[indices]


class Logging(Callback):
    def __init__(self, n):
        self.n = n

    def after_step(self, run, step):
        run.log(seen=self.n(3), half=self.n(0.5))

    def state(self):
        return self.n({"count": 3, "share": 0.5, "on": True})

    def load_state(self, state):
        assert state == {"count": 3, "share": 0.5, "on": True}


def features(n):
    return data.Features("noise", n(3), X[20:], Y[20:], X[:20], Y[:20])


def chain(n):
    return nn.Sequential(nn.Linear(n(20), n(200)), nn.BatchNorm(n(200)), nn.Dropout(n(0.25)), nn.Linear(n(200), n(3)))


def trainer_of(world, n, steps, model=chain, samples=features, task=models.CLASSES, **options):
    options = {"lr": 0.0625, "global_batch": 50, "epochs": 200, "seed": 255, "steps": steps} | options
    return Trainer(world, model(n), task, samples(n), **n(options))


def with_keywords(world, n, steps):
    options = {"momentum": 0.5, "nesterov": True, "weight_decay": 0.01, "clip": 1.0, "average": 0.5, "recompute": True}
    groups = [optim.ParameterGroup("0", n(0.5), n(0))]
    more = {"microbatches": 2, "warmup_steps": 200, "bucket_bytes": 200, "graphs": False, "groups": groups}
    return trainer_of(world, n, steps, **options, **more, schedule="cosine", class_weights=[1, 2, 0.5])


def with_objects(world, n, steps):
    adam = partial(optim.Adam, **n({"betas": (0.5, 0.99), "eps": 1e-6}))
    strategy = partial(parallel.DataParallel, bucket_bytes=n(200))
    lr = partial(SCHEDULES["cosine"], n(0.125), warmup=n(2))
    task = models.CLASSES._replace(ignored=n(200))
    return trainer_of(world, n, steps, optimiser=adam, strategy=strategy, lr=lr, task=task)


def with_own_classes(world, n, steps):
    return trainer_of(world, n, steps, lambda n: Net(n(20), n(3)), Own, global_batch=200)


def on_a_mesh(world, n, steps):
    return trainer_of(world, n, steps, mesh=parallel.Mesh(world, pipeline=n(2)), microbatches=2)


def reproducibly(world, n, steps):
    return trainer_of(world, n, steps, reproducible=True, reproducible_parts=4, global_batch=None, batch=20)


def with_own_models(world, n, steps):
    kind = parallel.strategy_named("local")
    return trainer_of(world, n, steps, strategy=partial(kind, every=n(2)))


def on_a_stream(world, n, steps):
    def stream(n):
        return data.Stream(lambda step: (X[step + world.rank :: 9], Y[step + world.rank :: 9]), n(200), held_out=(X, Y))

    return trainer_of(world, n, steps, samples=stream, global_batch=None)


def on_a_dataset(world, n, steps):
    def model(n):
        return nn.Sequential(nn.GRU(n(4), n(3), last=n(True)))

    def samples(n):
        return data.from_dataset(list(zip(X.reshape(-1, 5, 4), Y, strict=True)), n(0.25), length=n(8))

    return trainer_of(world, n, steps, model, samples)


def with_learners(world, n, steps):
    student = Learner(chain(n), "adam", **n({"lr": 0.0625, "clip": 1.0, "warmup_steps": 200, "average": 0.5}))
    teacher = Learner(chain(n), initial=student)

    def step(batch):
        loss = student.learn(lambda x: (student(x) ** 2).sum(axis=1), batch.inputs)
        teacher.follow(student, n(0.9))
        return {"loss": loss, "constant": n(3)}

    options = n({"batch": 200, "epochs": 200, "steps": steps, "seed": 255, "bucket_bytes": 200})
    learners = {"student": student, "teacher": teacher}
    return StepTrainer(world, learners, step, features(n), evaluate=lambda batch: {"loss": n(0.5)}, **options)


@pytest.mark.thorough(except_for=["with_keywords"])
@pytest.mark.parametrize(
    "make",
    [
        with_keywords,
        with_objects,
        with_own_classes,
        on_a_mesh,
        reproducibly,
        with_own_models,
        on_a_stream,
        on_a_dataset,
        with_learners,
    ],
)
def test_a_run_is_the_same_and_continues_with_the_other_kind(tmp_path, caplog, make):
    def run(folder, n, steps):
        def program(world):
            callbacks = [EarlyStopping(patience=n(200), min_delta=n(0.5)), KeepBest(), Logging(n)]
            options = n({"eval_every": 2, "save_every": 2, "keep": 200, "tensorboard": False, "profile": False})
            settings = n({"width": 200, "sizes": (1, 0.5), "more": {"on": True}})
            with make(world, n, steps) as trainer:
                mpitrain.fit(trainer, folder, callbacks=callbacks, settings=settings, progress="none", **options)
                return {name: one.tobytes() for name, one in trainer.weights()}

        caplog.clear()
        weights = virtual.run(program, n(2)).results[0]
        manifest = json.loads((folder / f"checkpoints/{steps}/manifest.json").read_text())
        said = [line.replace(str(folder), "") for line in caplog.messages]
        return weights, json.dumps(manifest["description"]), json.dumps(manifest["samples"]), said

    assert run(tmp_path / "a", smallest, 2) == run(tmp_path / "b", unchanged, 2)
    assert run(tmp_path / "a", unchanged, 4) == run(tmp_path / "b", smallest, 4)


def test_a_changed_size_of_a_custom_layer_is_noticed(tmp_path):
    class Repeat(nn.Module):
        def __init__(self, times):
            self.times, self.head = times, nn.Linear(20, 3)

        def __call__(self, x):
            return self.head(x * self.times)

    def program(world, times, steps):
        with trainer_of(world, unchanged, steps, lambda n: Repeat(times)) as trainer:
            mpitrain.fit(trainer, tmp_path, progress="none")

    virtual.run(partial(program, times=np.uint8(2), steps=1), 1)
    with pytest.raises(mpitrain.UsageError, match="times=2"):
        virtual.run(partial(program, times=np.uint8(3), steps=2), 1)


def test_the_options_of_a_reader_may_be_numpys(tmp_path):
    (tmp_path / "words.txt").write_text("to be or not to be " * 400)
    found = [data.load(tmp_path / "words.txt", sequence=n(200), stride=n(100)) for n in (smallest, unchanged)]
    assert found[0].count == found[1].count and found[0].schema.to_json() == found[1].schema.to_json()


def test_a_stored_model_predicts_in_batches_of_such_a_size(tmp_path):
    def program(world):
        with trainer_of(world, smallest, 1) as trainer:
            mpitrain.fit(trainer, tmp_path, progress="none")

    virtual.run(program, 1)
    stored, x = mpitrain.load(tmp_path, chain(smallest), best=np.False_), np.tile(X, (3, 1))
    np.testing.assert_array_equal(stored.predict(x, batch=np.uint8(200)), stored.predict(x, batch=200))
