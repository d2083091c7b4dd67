"""An edited program does not get the old result, ranks train one model, and healthy programs are left alone."""

import random
from dataclasses import dataclass
from functools import partial
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest

import mpitrain
from mpitrain import UsageError, nn, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features, Graph, Stream, from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, Metric, Task

POINTS = np.random.default_rng(0).normal(size=(28, 4)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0) * 1
SAMPLES = Features("points", 2, POINTS[:12], LABELS[:12], POINTS[12:], LABELS[12:])

fit = partial(mpitrain.fit, progress="none")

PROGRAM = """
args, config = SimpleNamespace(scale=2.0, epochs=3), {"shift": 1, "folder": "a"}
seen, own = [], np.random.default_rng(0)

def times(x, factor):
    return x * factor

class Net(nn.Module):
    def __init__(self):
        self.waves = np.random.default_rng(0).normal(size=(4, 3)).astype(np.float32)
        self.gain, self.turn, self._name = nn.Weight(np.ones(3)), np.sin, "first"
        self.head = nn.Linear(3, 2)

    def __call__(self, x):
        seen.append(len(x))
        hidden = times(np.tanh(self.turn(x @ self.waves)), args.scale or 1) + getattr(args, "shift", config["shift"])
        if self.training:
            hidden = hidden * 1.0
        return self.head(hidden * self.gain)

def loss(outputs, targets):
    return nn.logsumexp(outputs, axis=1) - outputs[np.arange(len(targets)), targets]

def rate(step, steps):
    return 0.1 * (1 if step < 1 else 0.5)

model, task = Net(), Task.from_function(loss)
"""


def written(old="", new=""):
    assert old in PROGRAM
    names = {"np": np, "nn": nn, "SimpleNamespace": SimpleNamespace, "Task": Task, "__name__": "program"}
    exec(PROGRAM.replace(old, new), names)
    return SimpleNamespace(**names)


def trainer(program, world=None, samples=SAMPLES, **options):
    options = {"lr": program.rate, "global_batch": 6} | options
    return mpitrain.Trainer(world or SoloWorld(), program.model, program.task, samples, **options)


OF_THE_MODEL = [
    ("np.tanh", "np.cos"),
    ("x @", "2 * x @"),
    ("scale=2.0", "scale=2.05"),
    ('"shift": 1', '"shift": 2'),
    ("np.sin", "np.cos"),
]
OF_THE_TRAINING = [
    ("* 1.0", "* 0.9"),
    ("* 1.0", "* 1.0; self.add_loss('size', (hidden**2).sum(axis=1))"),
    ("return nn.logsumexp", "return 1.1 * nn.logsumexp"),
    ("- outputs[", "- nn.stop_gradient(outputs)["),
]
HARMLESS = [
    ("hidden", "renamed"),
    ("seen.append(len(x))", "assert x.ndim == 2"),
    ("seen.append(len(x))", "assert x.min(initial=0) > -1.9 or x.max() > 2 or len(x) != 4"),
    ("epochs=3", "epochs=9"),
    ("np.float32", "np.float64"),
    ("times(np.tanh(self.turn(x @ self.waves)), args.scale or 1)", "2 * np.tanh(np.sin(x @ self.waves))"),
    (
        "nn.Linear(3, 2)\n\n    def __call__(self, x):",
        "nn.Linear(3, 2); self.drop = nn.Dropout(0)\n    def __call__(self, x):\n        x = self.drop(x)",
    ),
]


@pytest.fixture(scope="module")
def ended(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ended")
    fit(trainer(written()), folder, callbacks=[KeepBest()])
    return folder


@pytest.mark.parametrize(("old", "new"), OF_THE_MODEL + OF_THE_TRAINING)
@pytest.mark.parametrize("epochs", [pytest.param(1, marks=pytest.mark.thorough), 2])
def test_a_resume_refuses_an_edit(ended, old, new, epochs):
    with pytest.raises(UsageError, match=r"holds a run of another program: .* choose another folder"):
        fit(trainer(written(old, new), epochs=epochs), ended)


@pytest.mark.parametrize(("old", "new"), OF_THE_MODEL)
@pytest.mark.parametrize("best", [False, True])
def test_a_load_refuses_an_edited_forward(ended, old, new, best):
    with pytest.raises(UsageError, match="the weights fit, but the model is not the run's: it computes other outputs"):
        mpitrain.load(ended, written(old, new).model, best=best)


@pytest.mark.thorough(except_for=["hidden-renamed"])
@pytest.mark.parametrize(("old", "new"), HARMLESS)
def test_an_edit_that_changes_no_number_is_none(ended, tmp_path, old, new):
    expected = mpitrain.load(ended, written().model).predict(POINTS)
    np.testing.assert_allclose(mpitrain.load(ended, written(old, new).model).predict(POINTS), expected, atol=1e-5)
    assert fit(trainer(written(old, new)), ended)["steps"] == 2


def test_a_branch_trains_on_with_an_edit_and_keeps_no_result_of_the_old_program(ended, tmp_path):
    edit = "return nn.logsumexp", "return 5 + nn.logsumexp"
    summary = fit(trainer(written(*edit), epochs=2), tmp_path, start=ended, callbacks=[KeepBest()])
    assert summary["resumed_at"] == 2 and summary["best"]["value"] > 5


def test_an_ended_run_is_not_the_result_of_another_backward(ended):
    with pytest.raises(UsageError, match="the first step gives other results or gradients"):
        fit(trainer(written("* self.gain", "* nn.stop_gradient(1 * self.gain)")), ended)


@pytest.mark.thorough
def test_another_schedule_needs_steps_that_are_left(ended, tmp_path):
    with pytest.raises(UsageError, match="has ended at step 2, and the function as lr gives other rates"):
        fit(trainer(written("else 0.5", "else 0.4")), ended)
    fit(trainer(written(), epochs=2, steps=2), tmp_path)
    assert fit(trainer(written("else 0.5", "else 0.4"), epochs=2), tmp_path)["resumed_at"] == 2


def test_other_class_weights_and_another_metric_are_edits(tmp_path):
    def train(weights=(1, 3), factor=1):
        metric = Metric("size", lambda y, _: [factor * np.abs(y).sum(), len(y)], lambda sums: sums[0] / sums[1])
        program = SimpleNamespace(model=nn.Linear(4, 2), task=CLASSES._replace(metrics=(metric,)), rate=0.1)
        return fit(trainer(program, class_weights=weights), tmp_path)

    assert train() == train()
    with pytest.raises(UsageError, match="the task gives other losses"):
        train(weights=(1, 4))
    with pytest.raises(UsageError, match="its weights had the held-out size"):
        train(factor=2)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": "pipeline=2"},
        {"mesh": "tensor=2"},
        {"shard": "parameters"},
        {"precision": "bf16"},
        {"strategy": "gossip", "average": 0.5},
    ],
    ids=str,
)
def test_any_mesh_stores_what_load_and_other_ranks_find(tmp_path, options):
    def program(*edit):
        found = written(*edit)
        found.model = nn.Sequential(nn.Linear(4, 4, activation="relu"), nn.Linear(4, 4), found.model)
        return found

    virtual.run(lambda world: fit(trainer(program(), world, **options), tmp_path), 2)
    mpitrain.load(tmp_path, program().model)
    virtual.run(lambda world: mpitrain.load(tmp_path, program().model, world=world, mesh="pipeline=3"), 3)
    with pytest.raises(UsageError, match="it computes other outputs"):
        mpitrain.load(tmp_path, program("np.tanh", "np.cos").model)
    with pytest.raises(UsageError, match="it computes other outputs"):
        virtual.run(lambda world: mpitrain.load(tmp_path, program("np.tanh", "np.cos").model, world=world), 3)
    same = {name: one for name, one in options.items() if name in ("precision", "average")}
    with pytest.raises(UsageError, match="the model computes other outputs with the stored weights"):
        virtual.run(lambda world: fit(trainer(program("np.tanh", "np.cos"), world, epochs=2, **same), tmp_path), 3)
    assert (
        virtual.run(lambda world: fit(trainer(program(), world, epochs=2, **same), tmp_path), 5).results[0]["steps"]
        == 4
    )


@pytest.mark.thorough
def test_a_model_of_graphs_and_one_of_padded_ids_are_tried(tmp_path):
    class Pooling(nn.Module):
        def __init__(self, turn):
            self.head, self._turn = nn.Linear(4, 2), turn

        def __call__(self, graph):
            return self.head(
                nn.segment_sum(
                    self._turn(graph.nodes)[graph.edge_index[0]], graph.batch[graph.edge_index[1]], len(graph)
                )
            )

    class Reading(Pooling):
        def __init__(self, turn):
            super().__init__(turn)
            self.table = nn.Embedding(5, 4)

        def __call__(self, ids):
            return self.head(
                (self._turn(self.table(ids)) * (1 if self.mask is None else self.mask[..., None])).sum(axis=1)
            )

    graphs = from_dataset([(Graph(POINTS[at : at + 3], [[0, 1], [1, 2]]), at % 2) for at in range(16)], 0.25)
    texts = from_dataset([(np.arange(1 + at % 4), at % 2) for at in range(16)], 0.25, length=4)
    for kind, samples in (Pooling, graphs), (Reading, texts):
        folder = tmp_path / kind.__name__
        fit(trainer(SimpleNamespace(model=kind(np.sin), task=CLASSES, rate=0.1), samples=samples), folder)
        mpitrain.load(folder, kind(np.sin))
        with pytest.raises(UsageError, match="it computes other outputs"):
            mpitrain.load(folder, kind(np.cos))


def test_a_load_refuses_another_setting_of_a_layer_but_not_of_dropout_or_of_the_class_around(tmp_path):
    def model(activation="relu", p=0.5, kind=nn.Sequential):
        return kind(up=nn.Linear(4, 4, activation=activation), drop=nn.Dropout(p), head=nn.Linear(4, 2))

    fit(made := trainer(SimpleNamespace(model=model(), task=CLASSES, rate=0.1)), tmp_path)
    for same in model(p=0), model(kind=type("Renamed", (nn.Sequential,), {})):
        np.testing.assert_allclose(mpitrain.load(tmp_path, same).predict(POINTS), made.predict(POINTS), atol=1e-6)
    with pytest.raises(UsageError, match="activation='relu' in layer up, found activation='identity'"):
        mpitrain.load(tmp_path, model("identity"))


NOISES = ["np.random.normal()", "own.normal()", "np.random.default_rng().normal()", "(own.random() < 0.01)"]


@pytest.mark.thorough
@pytest.mark.parametrize("noise", NOISES)
def test_a_model_that_draws_numbers_is_no_edit(tmp_path, noise):
    program = partial(written, "(hidden * self.gain)", f"(hidden * self.gain + {noise})")
    for epochs in 1, 1, 2:
        virtual.run(lambda world, epochs=epochs: fit(trainer(program(), world, epochs=epochs), tmp_path), 2)
    assert mpitrain.load(tmp_path, program().model).predict(POINTS).shape == (28, 2)


def test_trials_leave_the_program_as_it_was(tmp_path):
    """So `fit` ends where a loop of steps does, with the same calls of the program's code."""

    def train(by_fit):
        program, steps = written("* 1.0", "* own.normal() + np.random.normal()"), count()
        np.random.seed(0), random.seed(0)
        made = trainer(program, lr=lambda *_: 0.01 / (1 + next(steps)))
        fit(made, tmp_path) if by_fit else (made.step(), made.step(), made.evaluate())
        return made.values.tolist(), program.seen, program.own.random(), np.random.random(), next(steps)

    assert train(True) == train(False)


@pytest.mark.thorough
def test_trials_leave_slots_and_the_batch_that_is_read_ahead_alone(tmp_path):
    @dataclass(slots=True)
    class Counter:
        calls: int = 0

    class Noisy:
        count, test_count, streamed = 12, 4, True

        def __init__(self, generator):
            self.generator = generator

        def batch(self, indices):
            return POINTS[indices] + self.generator.normal(), LABELS[indices]

        def test_batch(self, indices):
            return POINTS[indices], LABELS[indices]

    class Warming(nn.Module):
        def __init__(self, samples):
            self.head, self.counter, self.samples = nn.Linear(4, 2), Counter(), samples

        def __call__(self, x):
            self.counter.calls += self.training
            return self.head(x) * self.counter.calls

    def train(world, **options):
        program = SimpleNamespace(model=Warming(samples := Noisy(np.random.default_rng(0))), task=CLASSES, rate=0.01)
        program.model.not_stored = ("samples",)
        fit(made := trainer(program, world, samples, epochs=2), tmp_path / str(len(options)), **options)
        return made.values.tolist(), program.model.counter.calls

    usual, saving = (virtual.run(partial(train, **one), 2).results[0] for one in ({}, {"save_every": 1}))
    assert usual == saving and usual[1] == 4


def test_a_model_may_refuse_the_seeded_inputs_on_a_pipeline(tmp_path):
    class Checking(nn.Module):
        def __call__(self, x):
            assert np.isin(np.asarray(nn.stop_gradient(x)), POINTS).all()
            return x

    def train(world):
        model = nn.Sequential(nn.Sequential(Checking(), nn.Linear(4, 4)), nn.Linear(4, 2))
        samples = from_dataset([*zip(POINTS, LABELS, strict=True)], 0.25)
        return fit(
            trainer(SimpleNamespace(model=model, task=CLASSES, rate=0.1), world, samples, mesh="pipeline=2"), tmp_path
        )

    assert virtual.run(train, 2).results[0]["steps"] == 4


def test_a_callback_may_change_the_model_and_the_loss(tmp_path):
    def train(epochs):
        program = written("return nn.logsumexp", "return args.scale * nn.logsumexp")

        class Anneal(Callback):
            def after_step(self, run, done):
                program.args.scale = 2 / (1 + done.step)

        return fit(trainer(program, epochs=epochs), tmp_path, callbacks=[Anneal()])["steps"]

    assert [train(1), train(1), train(2)] == [2, 2, 4]
    mpitrain.load(tmp_path, written("scale=2.0", "scale=0.4").model)
    with pytest.raises(UsageError, match="build it as it was trained"):
        mpitrain.load(tmp_path, written().model)


@pytest.mark.thorough
def test_the_settings_that_a_callback_has_changed_come_back(tmp_path):
    class Calming(Callback):
        def after_step(self, run, done):
            if done.step == 1:
                run.trainer.model.layers["drop"].p, run.trainer.update.optimiser.momentum = 0.1, 0.5

    def train(world, folder, epochs):
        model = nn.Sequential(up=nn.Linear(4, 8), drop=nn.Dropout(0.5), head=nn.Linear(8, 2))
        made = trainer(SimpleNamespace(model=model, task=CLASSES, rate=0.1), world, epochs=epochs, momentum=0.9)
        return fit(made, tmp_path / folder, callbacks=[Calming()])["parameters_sha256"]

    *_, resumed, whole = virtual.run(
        lambda world: [train(world, *one) for one in zip("aaab", (1, 2, 3, 3), strict=True)], 2
    ).results[0]
    assert resumed == whole


def test_other_held_out_samples_are_refused_and_more_training_samples_are_not(tmp_path):
    def train(epochs, learnt, held_out):
        samples = Features("points", 2, POINTS[learnt], LABELS[learnt], POINTS[held_out], LABELS[held_out])
        return fit(trainer(written(), samples=samples, epochs=epochs), tmp_path)

    train(1, slice(0, 12), slice(16, 28))
    with pytest.raises(UsageError, match="other samples are held out than before"):
        train(2, slice(16, 28), slice(0, 12))
    assert train(2, slice(0, 16), slice(16, 28))["resumed_at"] == 2


def test_another_augmentation_needs_steps_that_are_left(tmp_path):
    def train(size):
        noisy = type(
            "Noisy", (list,), {"__getitem__": lambda _, at: (POINTS[at] + np.random.normal(0, size), LABELS[at])}
        )
        return fit(
            trainer(written(), samples=from_dataset(noisy(range(12)), [*zip(POINTS, LABELS, strict=True)])), tmp_path
        )

    assert train(0.1) == train(0.1)
    with pytest.raises(UsageError, match="has ended at step 2, and the training samples have changed"):
        train(0.2)


def test_an_ended_run_is_not_the_result_of_other_starting_weights(tmp_path):
    def train(value):
        initial = {"weight": np.full((4, 2), value), "bias": np.zeros(2)}
        return fit(trainer(SimpleNamespace(model=nn.Linear(4, 2), task=CLASSES, rate=0.1), initial=initial), tmp_path)

    assert train(0.1) == train(0.1)
    with pytest.raises(UsageError, match="the weights to start from have changed"):
        train(0.2)


def test_another_loss_of_a_stream_is_an_edit(tmp_path):
    def train(*edit):
        stream = Stream(lambda step: (POINTS[step::4], LABELS[step::4]), 2, example=POINTS[:1])
        return fit(trainer(written(*edit), samples=stream, global_batch=None), tmp_path)

    assert train() == train()
    with pytest.raises(UsageError, match="the task gives other losses"):
        train(*OF_THE_TRAINING[2])


@pytest.mark.thorough(except_for=["1"])
@pytest.mark.parametrize("ranks", [1, 3])
def test_another_step_is_an_edit_and_its_trial_changes_no_bit(tmp_path, ranks):
    def train(world, folder, epochs, power=2, noise=lambda: 0):
        learner = mpitrain.Learner(model := nn.Linear(4, 2), "adam", lr=0.1)

        def step(batch):
            learner.learn(lambda x: (model(x + noise()) ** power).sum(axis=1), batch.inputs)

        made = mpitrain.StepTrainer(world, {"net": learner}, step, SAMPLES, global_batch=6, epochs=epochs)
        return fit(made, tmp_path / folder)["parameters_sha256"]

    def on_ranks(*arguments, **options):
        return virtual.run(lambda world: train(world, *arguments, **options), ranks).results[0]

    assert on_ranks("parts", 1) == on_ranks("parts", 1) != on_ranks("parts", 2) == on_ranks("whole", 2)
    with pytest.raises(UsageError, match="the first step gives other results"):
        on_ranks("parts", 2, power=4)
    for epochs in 1, 2:
        on_ranks("noisy", epochs, noise=lambda: np.random.default_rng().normal())


# Writes at the end


@pytest.mark.parametrize(("hook", "steps"), [("on_end", None), ("after_evaluation", None), ("after_evaluation", 1)])
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.thorough)])
def test_a_late_change_is_stored_and_scored_and_the_best_weights_are_the_evaluated_ones(tmp_path, hook, steps, ranks):
    def train(world):
        program, callback = written(), Callback()

        def change(*_):
            program.model.head.values["weight"][:2] = 0
            program.model.waves = program.model.waves * 0.5

        setattr(callback, hook, change)
        return fit(trainer(program, world, steps=steps), tmp_path, callbacks=[callback, KeepBest()])

    def loss_of(best):
        program = written()
        return program.loss(mpitrain.load(tmp_path, program.model, best=best).predict(POINTS[12:]), LABELS[12:]).mean()

    summary = virtual.run(train, ranks).results[0]
    assert not mpitrain.load(tmp_path, written().model).head.values["weight"][:2].any()
    assert [loss_of(False), loss_of(True)] == pytest.approx([summary["test_loss"], summary["best"]["value"]], 1e-5)
    assert summary["test_loss"] != pytest.approx(summary["best"]["value"])


# Ranks


@pytest.mark.parametrize(("old", "new"), [*OF_THE_MODEL, ("default_rng(0).normal", "default_rng(1).normal")])
def test_a_rank_with_another_function_is_refused_before_the_first_step(old, new):
    with pytest.raises(UsageError, match=r"rank 2 computes other outputs" + r".*differ in waves" * ("rng" in old)):
        virtual.run(lambda world: trainer(written(old, new if world.rank == 2 else old), world), 3)


def test_ranks_with_other_ids_or_another_loss_are_refused():
    class Mapping(nn.Module):
        def __init__(self, seed):
            self.ids, self.table = np.r_[0, 1, 2 + np.random.default_rng(seed).permutation(6)], nn.Embedding(8, 2)

        def __call__(self, ids):
            return self.table(self.ids[ids]).sum(axis=1)

    def with_ids(world):
        samples = from_dataset([(np.arange(at % 5, at % 5 + 4), at % 2) for at in range(16)], 0.25)
        trainer(SimpleNamespace(model=Mapping(world.rank), task=CLASSES, rate=0.1), world, samples)

    with pytest.raises(UsageError, match=r"rank 1 computes other outputs .* differ in ids"):
        virtual.run(with_ids, 2)
    with pytest.raises(UsageError, match="the loss loss gives other results on rank 2"):
        virtual.run(lambda world: trainer(written(*OF_THE_TRAINING[2] * (world.rank == 2)), world), 3)


@pytest.mark.thorough(except_for=["5"])
@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
def test_a_head_of_zeros_hides_no_constants(ranks):
    def program(world, seed):
        found = written("default_rng(0).normal", f"default_rng({seed}).normal")
        found.model.gain = nn.Weight(np.zeros(3))
        found.model._name = f"of rank {world.rank}"
        return dict(trainer(found, world).weights())["gain"]

    assert not np.any(virtual.run(partial(program, seed=0), ranks).results)
    with pytest.raises(UsageError, match="rank 1 computes other outputs"):
        virtual.run(partial(program, seed=None), ranks)


@pytest.mark.thorough
def test_a_module_that_communicates_may_have_constants_of_its_rank(tmp_path):
    class Halo(nn.Module):
        def __init__(self, world, talks):
            self.world, self.head, self._talks = world, nn.Linear(4, 2), talks

        def __call__(self, x):
            total = x.sum(axis=0)
            return self.head(x + self.world.rank + (mpitrain.parallel.shift(self.world, total) if self._talks else 0))

    def program(world, talks):
        for epochs in 1, 2:
            fit(
                trainer(SimpleNamespace(model=Halo(world, talks), task=CLASSES, rate=0.1), world, epochs=epochs),
                tmp_path,
            )
        if world.rank == 0:
            mpitrain.load(tmp_path, Halo(world, talks))

    virtual.run(partial(program, talks=True), 3)
    with pytest.raises(UsageError, match="rank 1 computes other outputs"):
        virtual.run(partial(program, talks=False), 3)


@pytest.mark.parametrize("strategy", ["sync", "gossip"])
@pytest.mark.parametrize("option", ["seed", "lr", "clip"])
def test_ranks_have_one_seed_and_those_of_one_model_one_rate(strategy, option):
    def program(world):
        return trainer(written(), world, strategy=strategy, **{option: world.rank + 1}).step().loss

    if strategy == "gossip" and option != "seed":
        assert np.isfinite(virtual.run(program, 2).results).all()
    else:
        with pytest.raises(UsageError, match=rf"rank 0 has {option}=1\S* and rank 1 has {option}=2"):
            virtual.run(program, 2)


def test_a_rate_for_each_rank_is_refused_in_the_first_step_of_any_loop():
    with pytest.raises(UsageError, match="step 1: the ranks have had different learning rates"):
        virtual.run(lambda world: trainer(written(), world, lr=lambda *_: 0.1 + world.rank).step(), 3)
