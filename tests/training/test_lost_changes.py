"""What a program sets or declares takes effect, or the program is told."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, nn, optim, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS, Metric

POINTS = np.random.default_rng(0).standard_normal((24, 5)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS[:, :2], POINTS, POINTS[:, :2])


def build():
    return nn.Sequential(up=nn.Linear(5, 7), middle=nn.Linear(7, 7), bend=nn.Tanh(), head=nn.Linear(7, 2))


def trainer_of(world, optimiser=optim.SGD, **options):
    return Trainer(world, build(), NUMBERS, SAMPLES, optimiser, lr=0.05, global_batch=12, epochs=2, **options)


def weights_after_steps(ranks, optimiser, **options):
    def program(world):
        with trainer_of(world, optimiser, **options) as trainer:
            for _ in range(4):
                trainer.step()
            return trainer.values

    return virtual.run(program, ranks).results[0]


@pytest.mark.parametrize(("name", "value"), [("samples", SAMPLES), ("task", NUMBERS), ("epochs", 9), ("clip", 4)])
def test_arguments_of_a_trainer_cannot_be_set(name, value):
    with pytest.raises(UsageError, match=f"Trainer.{name} = ... has no effect"):
        setattr(trainer_of(SoloWorld()), name, value)


def test_only_a_function_of_the_step_replaces_the_method_lr():
    trainer = trainer_of(SoloWorld())
    for rate in (0.1, lambda step, steps: 0.1):
        with pytest.raises(UsageError, match="to change the rate, give a function as `lr`"):
            trainer.lr = rate
    trainer.lr = lambda step: 0.25
    assert trainer.step().lr == 0.25


def test_the_rate_of_a_learner_is_read_once():
    learner = Learner(build(), optim.SGD, lr=0.1)

    def step(batch):
        learner.lr = 0.0
        return {"mean": learner.learn(lambda x: (learner(x) ** 2).sum(axis=1), batch.inputs)}

    trainer = StepTrainer(SoloWorld(), {"own": learner}, step, SAMPLES, global_batch=8)
    with pytest.raises(UsageError, match=r"^Learner.lr = ... has no effect: to change the rate, give a function"):
        trainer.step()
    trainer.close()
    learner.lr = 0.0
    assert StepTrainer(SoloWorld(), {"own": learner}, step, SAMPLES, global_batch=8).step().lr == 0


class Momentum(optim.Optimiser):
    def __init__(self, values, replaces=""):
        self.velocity, self.replaces = np.zeros_like(values), replaces
        super().__init__(values, velocity=self.velocity)

    def step(self, gradients, lr, scale=1.0, copy=None):
        if self.replaces:
            setattr(self, self.replaces, getattr(self, self.replaces).copy())
        self.velocity[...] = 0.9 * self.velocity + scale * gradients.astype(np.float32)
        self.values -= np.float32(lr) * self.velocity


@pytest.mark.parametrize("shard", ["none", "optimiser"])
def test_an_optimiser_need_not_write_the_half_copy(shard):
    expected = weights_after_steps(2, partial(optim.SGD, momentum=0.9), precision="bf16", shard=shard)
    np.testing.assert_allclose(weights_after_steps(2, Momentum, precision="bf16", shard=shard), expected, atol=2e-3)


def test_an_optimiser_must_write_in_place():
    with pytest.raises(UsageError, match=r"Momentum\.step has replaced self\.values"):
        trainer_of(SoloWorld(), partial(Momentum, replaces="values")).step()


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_the_layers_get_what_a_subclass_does_after_the_step_of_its_base(precision):
    class Clamped(optim.Adam):
        def step(self, gradients, lr, scale=1.0, copy=None):
            assert gradients.dtype == np.float32  # the squares of float16 would underflow
            super().step(gradients, lr, scale, copy)
            np.clip(self.values, -0.125, 0.125, out=self.values)

    trainer = trainer_of(SoloWorld(), Clamped, precision=precision)
    for _ in range(6):  # fp16 skips the first ones
        trainer.step()
    assert abs(trainer.model.layers["up"].values["weight"]).max() == 0.125


def test_a_weight_that_is_replaced_by_an_array_is_refused():
    model = type("Own", (nn.Module,), {"__call__": lambda self, x: x * self.gain})()
    model.gain = nn.Weight(np.ones(2))
    nn.init_weights(model)
    with pytest.raises(UsageError, match="gain is a Weight, and would be replaced by a constant"):
        model.gain = np.zeros(2)


def test_a_monitor_that_has_not_started_is_refused(tmp_path):
    silent = type("Own", (KeepBest,), {"on_start": lambda self, run: None})
    with pytest.raises(UsageError, match=r"Own.on_start: expected a call of super\(\).on_start\(run\)"):
        fit(trainer_of(SoloWorld()), tmp_path, callbacks=[silent()])


def test_a_stopped_run_says_why_it_goes_on(tmp_path, capsys):
    class Stop(Callback):
        def __init__(self, at):
            self.at = at

        def after_step(self, run, step):
            if run.step == self.at:
                run.stop("enough")

    for at in (1, 3):
        fit(trainer_of(SoloWorld()), tmp_path, callbacks=[Stop(at)])
    assert "Stop(at=1) has stopped this run; it goes on, since that is now Stop(at=3)" in capsys.readouterr().out


def test_a_subclass_may_give_its_base_the_weights_itself():
    class Own(optim.LAMB):
        def __init__(self, values, **keywords):
            super().__init__(values, weights=[slice(0, 14)], **keywords)

    expected = weights_after_steps(1, lambda values: optim.LAMB(values, weights=[slice(0, 14)]))
    assert np.array_equal(weights_after_steps(1, Own), expected)


@pytest.mark.parametrize("options", [{}, {"graphs": True}, {"reproducible": True}], ids=str)
def test_a_buffer_that_is_assigned_is_stored(options):
    class Counter(nn.Layer):
        def buffers(self):
            return (nn.Buffer("count", (1,), 0.0),)

        def forward(self, x, call):
            if call.training:
                self.running["count"] = self.running["count"] + 1
            return x, None

        def backward_input(self, context, dy):
            return dy

    model = nn.Sequential(head=nn.Linear(5, 2), counter=Counter())
    trainer = Trainer(SoloWorld(), model, NUMBERS, SAMPLES, lr=0.1, global_batch=8, **options)
    for _ in range(3):
        trainer.step()
    assert dict(trainer.weights())["counter.count"] == 3


def test_a_metric_cannot_change_the_data():
    def sums(outputs, targets):
        outputs *= 10
        targets *= 10
        return [((outputs - targets) ** 2).sum(), len(outputs)]

    task = NUMBERS.with_metrics(Metric("error", sums, lambda total: total[0] / total[1]))
    trainer = Trainer(SoloWorld(), build(), task, SAMPLES, lr=0.02, global_batch=24, epochs=4)
    assert trainer.evaluate().loss == trainer.evaluate().loss
