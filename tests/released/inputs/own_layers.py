"""Train layers, a metric and a callback of one's own by `fit`, in the folder that the first argument names."""

import sys
from functools import partial

import numpy as np

import mpitrain
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.data import Features
from mpitrain.models import CLASSES, Metric
from mpitrain.nn import Buffer, Layer, Linear, Parameter, Residual, Sequential, initialise
from mpitrain.optim import AdamW


class Gated(Layer):
    """y = x * sigmoid(x W). It has a parameter, and shares work between the halves of its backward."""

    def __init__(self, width):
        self.width = width

    def parameters(self):
        return (Parameter("weight", (self.width, self.width), initialise.lecun_normal),)

    def forward(self, x, call):
        gate = 0.5 + 0.5 * np.tanh(0.5 * x @ self.values["weight"])
        return x * gate, (x, gate)

    def prepare_backward(self, context, dy):
        x, gate = context
        return (x, gate, dy * x * gate * (1 - gate)), dy

    def backward_input(self, context, dy):
        _, gate, before_gate = context
        return dy * gate + before_gate @ self.values["weight"].T

    def backward_weights(self, context, dy, accumulate=False):
        x, _, before_gate = context
        self.store_gradient("weight", x.T @ before_gate, accumulate)


class Fading(Layer):
    """y = gain * x, where the gain is a buffer that shrinks in every step."""

    def __init__(self, rate, note=None):
        self.rate, self.note = rate, note

    def buffers(self):
        return (Buffer("gain", (1,), 2.0),)

    def forward(self, x, call):
        if call.training and not call.recomputing:
            self.running["gain"][...] *= self.rate
        gain = self.running["gain"].copy()
        return x * gain, gain

    def backward_input(self, context, dy):
        return dy * context


class Jitter(Layer):
    """Adds noise in training, which follows from the seed, the step and the sample."""

    def forward(self, x, call):
        if not call.training:
            return x, None
        noise = 0.1 * np.sin(call.seed + call.step + 7.0 * call.samples)
        return x + noise[:, np.newaxis].astype(x.dtype), None

    def backward_input(self, context, dy):
        return dy


class Head(Linear):
    """A subclass of a built-in layer, with an attribute of its own."""

    def __init__(self, width):
        super().__init__(width, 2)
        self.labels = ("common", "rare")


class Counting(Callback):
    """Fails at the end if a checkpoint has lost its state."""

    def __init__(self):
        self._steps, self._samples = 0, np.zeros(1, np.int64)

    def after_step(self, run, step):
        self._steps += 1
        self._samples += step.samples

    def on_end(self, run):
        assert (self._steps, self._samples[0]) == (run.step, 100 * run.step)

    def state(self):
        return {"steps": self._steps, "samples": self._samples}

    def load_state(self, state):
        self._steps, self._samples = state["steps"], state["samples"]


def counts(logits, labels):
    predicted = logits.argmax(axis=1)
    return [np.sum((predicted == 1) & (labels == 1)), np.sum(predicted != labels)]


f1 = Metric("f1", counts, lambda total: 2 * total[0] / (2 * total[0] + total[1]), higher_is_better=True)
points = np.random.RandomState(0).uniform(-1, 1, (2000, 2)).astype(np.float32)  # NumPy never changes this generator
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
samples = Features("disc", 2, points[1000:], inside[1000:], points[:1000], inside[:1000])
model = Sequential(
    jitter=Jitter(), encoder=Linear(2, 8), block=Residual(Gated(8)), fading=Fading(0.98, "slowly"), head=Head(8)
)

with mpitrain.init() as world:
    optimiser, task = partial(AdamW, weight_decay=0.05), CLASSES.with_metrics(f1)
    trainer = mpitrain.Trainer(world, model, task, samples, optimiser, lr=0.03, global_batch=100, epochs=4)
    callbacks = [Counting(), EarlyStopping("loss", patience=9), KeepBest("f1")]
    mpitrain.fit(trainer, sys.argv[1], callbacks=callbacks, save_every=13, progress="plain")
