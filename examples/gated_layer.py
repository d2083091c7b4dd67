"""A layer with an explicit backward, F1 as a metric, early stopping: mpitrain run -n 3 examples/gated_layer.py"""

import numpy as np

import mpitrain
from mpitrain.callbacks import EarlyStopping, KeepBest
from mpitrain.data import Features
from mpitrain.models import CLASSES, Metric
from mpitrain.nn import Layer, Linear, Parameter, Sequential, initialise
from mpitrain.testing import check_gradients


class Gated(Layer):
    """y = x * sigmoid(x W): each feature passes as far as its gate is open."""

    def __init__(self, width):
        self.width = width

    def parameters(self):
        return (Parameter("weight", (self.width, self.width), initialise.lecun_normal),)

    def forward(self, x, call):
        gate = 0.5 + 0.5 * np.tanh(0.5 * x @ self.values["weight"])
        return x * gate, (x, gate)  # the result, and the context for the backward

    def backward_input(self, context, dy):
        x, gate = context
        return dy * gate + (dy * x * gate * (1 - gate)) @ self.values["weight"].T

    def backward_weights(self, context, dy, accumulate=False):
        x, gate = context
        self.store_gradient("weight", x.T @ (dy * x * gate * (1 - gate)), accumulate)


def counts(logits, labels):
    """Count the true positives and the mistakes of a batch. Counts add up over batches and ranks; F1 does not."""
    predicted = logits.argmax(axis=1)
    return [np.sum((predicted == 1) & (labels == 1)), np.sum(predicted != labels)]


f1 = Metric("f1", counts, lambda total: 2 * total[0] / (2 * total[0] + total[1]), higher_is_better=True)
points = np.random.default_rng(0).normal(5, 2, (4000, 4)).astype(np.float32)
rare = ((points[:, 0] - 5) * (points[:, 1] - 5) > 4).astype(np.int64)  # one in ten
samples = Features("rare", 2, points[1000:], rare[1000:], points[:1000], rare[:1000])  # trained on, held out
model = Sequential(encoder=Linear(4, 32), gate=Gated(32), head=Linear(32, 2))
check_gradients(Gated(4), points[:5])

with mpitrain.init() as world:
    task = CLASSES.with_metrics(f1)
    trainer = mpitrain.Trainer(
        world, model, task, samples, "adamw", lr=3e-3, weight_decay=0.05, global_batch=64, epochs=100
    )
    mpitrain.fit(trainer, "runs/gated", callbacks=[EarlyStopping("f1", patience=5), KeepBest("f1")])

if world.rank == 0:  # this needs no MPI, and works in another program, too
    best = mpitrain.load("runs/gated", model, best=True)
    print(f"F1 of the best weights: {f1.value(counts(best.predict(points[:1000]), rare[:1000])):.3f}")
