"""Short programs that observe when and how often their code is called. Each function without an underscore is one."""

import numpy as np
from observing import observe
from short_training import Arrays, points, train

from mpitrain import data, models, nn, optim
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest


def _network():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


class _Diary(Callback):
    """Records each of its calls on rank 0, and keeps the number of its steps in the checkpoints."""

    steps = 0

    def record(self, run, event):
        if run.world.rank == 0:
            observe("calls", f"{event} at step {run.step}, after {self.steps} steps")

    def on_start(self, run):
        self.record(run, "start")

    def after_step(self, run, done):
        self.steps += 1
        self.record(run, "step")

    def after_evaluation(self, run, results):
        self.record(run, "evaluation")

    def on_end(self, run):
        self.record(run, "end")

    def state(self):
        return {"steps": self.steps}

    def load_state(self, state):
        self.steps = int(state["steps"])


class _Traced(nn.Layer):
    """Records each of its passes."""

    def forward(self, x, call):
        observe("calls", f"forward of {len(x)} samples, training: {call.training}")
        return x, None

    def backward_input(self, context, dy):
        observe("calls", f"backward of {len(dy)} samples")
        return dy


def _traced_network():
    return nn.Sequential(nn.Linear(4, 8), _Traced(), nn.Linear(8, 2))


def _traced_rate(step, steps):
    observe("calls", f"rate of step {step} of {steps}")
    return 0.1 / (1 + step)


def order_of_callbacks():
    train(_network, points(), ranks=2, callbacks=lambda: [_Diary()])


def order_of_callbacks_with_local_sgd():
    train(_network, points(), ranks=2, strategy="local(every=3)", callbacks=lambda: [_Diary()])


def order_of_passes_rate_and_callbacks():
    train(_traced_network, points(), lr=_traced_rate, microbatches=2, callbacks=lambda: [_Diary()])


def order_of_passes_and_rate_with_lbfgs():
    train(_traced_network, points(), lr=_traced_rate, optimiser=optim.LBFGS)


def passes_with_recomputation():
    train(_traced_network, points(), recompute=True)


def calls_of_a_module():
    class Traced(nn.Module):
        def __init__(self):
            self.body = _network()

        def __call__(self, x):
            observe("calls", f"module on {len(x)} samples")
            return self.body(x)

    train(Traced, points())


def calls_of_a_loss():
    def squared(outputs, targets):
        observe("calls", f"loss of {len(targets)} samples")
        return ((outputs - targets) ** 2).sum(axis=1)

    train(_network, points(), models.Task.from_function(squared))


def calls_of_samples():
    class Traced(Arrays):
        def batch(self, indices):
            observe("calls", f"batch of {np.arange(self.count)[indices].tolist()}")
            return super().batch(indices)

    train(_network, Traced(*points().all[:2]))


def calls_of_a_stream():
    def next_batch(step):
        observe("calls", f"batch of step {step}")
        return points().batch(slice(step, step + 8))[:2]

    stream = data.Stream(next_batch, steps=2, held_out=points().test_batch(slice(None))[:2])
    train(_network, stream, global_batch=None, callbacks=lambda: [_Diary()])


def callback_that_logs_and_stops():
    class Stop(Callback):
        def after_evaluation(self, run, results):
            run.log(gap=results["loss"] - results["train_loss"])

        def after_step(self, run, done):
            if run.step == 5 and run.world.rank == 1:
                run.stop("enough")

        def on_end(self, run):
            run.summary["steps"] = f"{run.step} of mine"

    summary = train(_network, points(), ranks=2, callbacks=lambda: [Stop(), _Diary()])
    observe("summary", summary["steps"])


def early_stopping_with_the_best_weights():
    def callbacks():
        return [EarlyStopping("loss", patience=1, mode="max"), KeepBest("loss", mode="max"), _Diary()]

    train(_network, points(), lr=0.01, epochs=10, callbacks=callbacks)
