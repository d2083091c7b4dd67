"""The trainer keeps the contracts of custom optimisers and strategies: scale, arguments and state."""

import itertools
import random
from collections import deque
from functools import partial

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, nn, optim, virtual
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.parallel import DataParallel, OwnModels

X = np.random.default_rng(0).standard_normal((24, 5)).astype(np.float32)
SAMPLES = Features("points", None, X, X[:, :2], X, X[:, :2])
GROUPS = {"groups": [optim.ParameterGroup("middle", lr_scale=2)]}


def build():
    return nn.Sequential(up=nn.Linear(5, 8), middle=nn.Linear(8, 6), bend=nn.Tanh(), head=nn.Linear(6, 2))


def trainer_of(world, optimiser, own_step=False, **options):
    if not own_step:
        return Trainer(world, build(), NUMBERS, SAMPLES, optimiser, lr=0.05, global_batch=12, epochs=9, **options)
    shared = {name: options.pop(name) for name in ("steps", "shard") if name in options}
    learner = Learner(build(), optimiser, lr=0.05, **options)

    def step(batch):
        learner.learn(lambda: ((learner(batch.inputs) - batch.targets) ** 2).sum(axis=1))

    return StepTrainer(world, {"net": learner}, step, SAMPLES, global_batch=12, epochs=9, **shared)


def trained(ranks, optimiser, folder=None, steps=6, **options):
    """Return the weights after some steps; of a run in a `folder`, if one is given."""

    def program(world):
        trainer = trainer_of(world, optimiser, steps=steps, **options)
        if folder is None:
            for _ in range(steps):
                trainer.step()
        else:
            fit(trainer, folder, progress="none")
        return trainer.values

    return virtual.run(program, ranks).results[0]


# Ranks that divide the values, and edits.


class Normalised(optim.Optimiser):
    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * gradients / np.linalg.norm(gradients)


class Signed(optim.Optimiser):
    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * np.sign(gradients)


@pytest.mark.parametrize("options", [{"shard": "optimiser"}, {"mesh": "pipeline=2"}])
def test_an_optimiser_that_takes_a_norm_of_a_part_is_refused(options):
    def program(world):
        with pytest.raises(UsageError, match="Normalised: its step of one value depends on other values"):
            trainer_of(world, Normalised, **options)
        trainer_of(world, Signed, **options)
        trainer_of(world, Normalised)

    virtual.run(program, 2)


@pytest.mark.thorough
def test_an_ended_run_is_not_the_result_of_an_edited_optimiser(tmp_path):
    for _ in range(2):
        trained(1, type("Custom", (Signed,), {}), tmp_path, steps=2)
    with pytest.raises(UsageError, match="the optimiser takes other steps"):
        trained(1, type("Custom", (Normalised,), {}), tmp_path, steps=2)


# The scale.


class Deaf(optim.Optimiser):
    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * gradients


class Obedient(optim.Optimiser):
    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * scale * gradients


class DeafSubclass(optim.SGD):
    def step(self, gradients, lr, scale=1.0, copy=None):
        super().step(gradients, lr)


class DeafWrapper:
    def __init__(self, values):
        inner = optim.SGD(values, momentum=0)
        self.state, self.load_state = inner.state, inner.load_state
        self.step = lambda gradients, lr, *_: inner.step(gradients, lr)


@pytest.mark.thorough(except_for=["fp16"])
@pytest.mark.filterwarnings("ignore:overflow")  # the scale of fp16 has to fall
@pytest.mark.parametrize(
    "options", [{"precision": "fp16"}, GROUPS, {"own_step": True}, {"shard": "optimiser"}], ids=str
)
def test_an_optimiser_is_clipped_and_unscaled_whether_or_not_it_reads_the_scale(options):
    expected = trained(2, partial(optim.SGD, momentum=0), clip=0.1, **options)
    for optimiser in Deaf, Obedient, partial(DeafSubclass, momentum=0), DeafWrapper:
        np.testing.assert_allclose(trained(2, optimiser, clip=0.1, **options), expected, atol=1e-5)


# The arguments.


def forgetful(base):
    """Return a subclass, a function and a wrapper that make a built-in optimiser without its arguments."""

    class Subclass(base):
        def __init__(self, values):
            super().__init__(values, weight_decay=0.5)

    class Wrapper(optim.Optimiser):
        def __init__(self, values):
            super().__init__(values)
            self.inner = [base(values, weight_decay=0.5)]

        def step(self, gradients, lr, scale=1.0, copy=None):
            self.inner[0].step(gradients, lr, scale, copy)

    return Subclass, lambda values: base(values, weight_decay=0.5), Wrapper


@pytest.mark.thorough(except_for=["LAMB"])
@pytest.mark.parametrize("name", ["SGD", "Adam", "AdamW", "Lion", "Adagrad", "LAMB", "LARS", "Muon"])
def test_a_built_in_optimiser_gets_the_arguments_that_the_program_does_not_pass_on(name):
    base, options = getattr(optim, name), {"decays": "weights", "shard": "optimiser", "steps": 3}
    expected = trained(3, partial(base, weight_decay=0.5), **options)
    for optimiser in forgetful(base):
        np.testing.assert_allclose(trained(3, optimiser, **options), expected, atol=1e-5)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("base", "options"),
    [
        (optim.LAMB, {"mesh": "tensor=2"}),
        (optim.LAMB, {"reproducible": True, "shard": "optimiser"}),
        (optim.Muon, GROUPS),
        (optim.LBFGS, {"decays": "weights"}),
    ],
)
def test_a_subclass_gets_them_in_other_ways_to_train(base, options):
    expected = trained(2, partial(base, weight_decay=0.5), **options)
    np.testing.assert_allclose(trained(2, forgetful(base)[0], **options), expected, atol=1e-5)


class Halves(optim.Optimiser):
    def __init__(self, values):
        super().__init__(values)
        self.first = optim.AdamW(values[: len(values) // 2])


class Decaying(Deaf):
    weight_decay = 0.1


@pytest.mark.parametrize(
    ("optimiser", "options", "fault"),
    [
        (Halves, {"decays": "weights"}, "Halves: its AdamW is made without weights, expected a constructor"),
        (Decaying, {"decays": "weights"}, "decays='weights': Decaying does not learn which parameters these are"),
        (forgetful(optim.Muon)[0], {"mesh": "tensor=2"}, "Subclass needs whole matrices, which tensor ranks do not"),
    ],
)
def test_an_optimiser_that_cannot_get_them_is_refused(optimiser, options, fault):
    with pytest.raises(UsageError, match=fault):
        trained(2, optimiser, steps=1, **options)
    virtual.run(lambda world: trainer_of(world, optimiser).close(), 2)


# The state.


class Schedule:
    def __init__(self):
        self.calls = 0

    def __call__(self):
        self.calls += 1
        return self.calls**-0.5


class Hoarding(optim.Optimiser):
    """It keeps state in every way, and declares none but the `velocity`, which it then replaces."""

    count = 0

    def __init__(self, values, factor=1.0):
        self.velocity = np.zeros_like(values)
        super().__init__(values, velocity=self.velocity)
        self.inner, self.schedule, self._factor = optim.Adam(values), Schedule(), factor
        self.first = self.second = np.zeros_like(values)
        self.scratch, self.tile, self.head = np.empty_like(values), np.empty(7), values[:3]
        self._past, self.lazy, self.mean = deque(maxlen=2), None, 0
        self.draws = np.random.default_rng(1), np.random.RandomState(2), random.Random(3)

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.count += 1
        self.mean = 0.9 * self.mean + np.float32(0.1)
        self.scratch[...], self.tile[...] = gradients, self.count
        self.lazy = self.lazy or {"sum": np.zeros_like(gradients), 1: [0]}
        self.lazy["sum"] += self.scratch
        self.lazy[1].append(len(self.lazy[1]))
        self._past.append(gradients.copy())
        self.velocity = 0.5 * self.velocity + gradients
        self.second = self.second + self.first
        self.first = self.first + gradients
        factor = self.schedule() * self.mean * sum(one.random() for one in self.draws) / self.count / self.lazy[1][-1]
        self.inner.step(gradients, lr)
        self.values -= lr * factor * self._factor * (self.velocity + self._past[0] + self.lazy["sum"] + self.second)


@pytest.mark.thorough(except_for=["plain"], one_in=2)
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        pytest.param(1, {}, id="plain"),
        pytest.param(3, {"shard": "optimiser", **GROUPS}, id="shards"),
        (2, {"precision": "bf16"}),
        (3, {"strategy": "local(every=4)"}),
        (4, {"mesh": "pipeline=2,tensor=2", **GROUPS}),
        (4, {"mesh": "data=2,shard=2"}),
        (2, {"own_step": True}),
    ],
    ids=str,
)
def test_an_optimiser_resumes_with_the_state_that_it_has_not_declared(tmp_path, capsys, ranks, options):
    for steps in (2, 3):
        trained(ranks, Hoarding, tmp_path, steps, **options)
    assert np.array_equal(trained(ranks, Hoarding, tmp_path, **options), trained(ranks, Hoarding, **options))
    assert capsys.readouterr().err == ""


@pytest.mark.thorough
def test_another_mesh_takes_that_state(tmp_path, capsys):
    trained(3, Hoarding, tmp_path, 2, shard="optimiser", **GROUPS)
    trained(2, Hoarding, tmp_path, 4, mesh="pipeline=2", **GROUPS)
    np.testing.assert_allclose(trained(1, Hoarding, tmp_path, **GROUPS), trained(1, Hoarding, **GROUPS), atol=1e-5)
    assert capsys.readouterr().err == ""


class Keeping(Deaf):
    """It keeps what a function makes of its last `kept` and the gradients."""

    def __init__(self, values, start=None, change=None):
        super().__init__(values)
        self._kept, self._change, self.rate = start, change, 1.0

    def step(self, gradients, lr, scale=1.0, copy=None):
        self._kept = self._change(self._kept, gradients)
        super().step(gradients, lr * self.rate)


def test_a_setting_that_no_step_changes_stays_the_programs(tmp_path):
    for steps, rate in (2, 0.5), (4, 0.25):
        trainer = trainer_of(SoloWorld(), partial(Keeping, start=0, change=lambda kept, _: kept + 1), steps=steps)
        trainer.update.optimiser.rate = rate
        fit(trainer, tmp_path, progress="none")
    assert (trainer.update.optimiser.rate, trainer.update.optimiser._kept) == (0.25, 4)


@pytest.mark.parametrize(
    ("start", "change"),
    [
        (itertools.count(1), lambda kept, _: next(kept) and kept),
        (itertools.cycle([1]), lambda kept, _: next(kept) and kept),
        ((number for number in itertools.count(1)), lambda kept, _: next(kept) and kept),
        (None, lambda kept, _: kept or optim.SGD(np.zeros(2))),
    ],
    ids=["iterator", "cycle", "generator", "late_optimiser"],
)
def test_state_that_no_checkpoint_can_hold_is_refused_in_the_first_step(start, change):
    with pytest.raises(UsageError, match=r"^Keeping: self\._kept changes, and no checkpoint can hold it: expected"):
        trainer_of(SoloWorld(), partial(Keeping, start=start, change=change)).step()
    scratch = type("Scratch", (Keeping,), {"not_stored": ("_kept",)})
    trainer_of(SoloWorld(), partial(scratch, start=start, change=change)).step()


def test_an_array_of_a_shard_resumes_only_on_such_shards(tmp_path):
    run = partial(trained, optimiser=partial(Keeping, change=lambda _, gradients: gradients[1:]), folder=tmp_path)
    run(2, steps=1, shard="optimiser")
    with pytest.raises(UsageError, match=r"the saved Keeping has self._kept of shape \(\d+,\), which only the same"):
        run(1, steps=2)
    run(2, steps=2, shard="optimiser")


class Elastic(OwnModels):
    elementwise = True

    def __init__(self, *given, **options):
        super().__init__(*given, **options)
        self.centre, self._losses = self.masters.copy(), []

    def learn(self, lr):
        moved = super().learn(lr)
        self._losses.append(float(self.sums[0]))
        self.rounds = getattr(self, "rounds", 0) + 1
        pull = (self.masters - self.centre) / (self.rounds + sum(self._losses))
        self.masters -= pull
        self.works = [(self.world.start_allreduce(pull), slice(None))]
        self.centre += self.works[0][0].wait()
        return moved


class WarmingUp(DataParallel):
    taken = 0

    def step(self, lr):
        self.taken += 1
        return super().step(lr * self.taken / 6)


@pytest.mark.thorough(except_for=["Elastic-None"], one_in=2)
@pytest.mark.parametrize("mesh", [None, "data=2,shard=2", "data=2,pipeline=2"])
@pytest.mark.parametrize("strategy", [Elastic, WarmingUp])
def test_a_strategy_resumes_with_the_state_that_it_has_not_declared(tmp_path, capsys, strategy, mesh):
    strategy.elementwise = True
    run = partial(trained, 4 if mesh else 2, optim.SGD, strategy=strategy, mesh=mesh)
    run(tmp_path, 3)
    assert np.array_equal(run(tmp_path), run())
    assert "carried" not in capsys.readouterr().err
