"""Data-parallel training, written out: mpitrain run -n 4 examples/own_loop.py

Every rank has the whole network and a share of each batch. The sum of the ranks' gradients is that of the whole batch,
so that all ranks take the same step, and any number of ranks gives the same numbers, up to rounding.
"""

import numpy as np

import mpitrain
from mpitrain.data import share
from mpitrain.nn import Call, Layout, Linear, ReLU, Sequential, softmax_cross_entropy
from mpitrain.optim import SGD

BATCH = 128

points = np.random.default_rng(0).uniform(-1, 1, (10_000, 2)).astype(np.float32)
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
model = Sequential(fc1=Linear(2, 32), relu=ReLU(), fc2=Linear(32, 2))

with mpitrain.init() as world:
    layout = Layout.of(model)  # all parameters lie in one flat vector, and so do their gradients
    values, gradients = world.empty(layout.count), world.empty(layout.count)
    layout.initialise(values, seed=0)
    layout.bind(model, values, gradients)
    optimiser = SGD(values)
    exchange = world.plan("allreduce", gradients)  # bound to its memory once, run in every step
    for step in range(400):
        batch = np.random.default_rng(step).integers(len(points), size=BATCH)  # alike on all ranks
        mine = batch[share(BATCH, world.rank, world.size)]
        output, context = model.forward(points[mine], Call(True, step=step))
        scored = softmax_cross_entropy(output, inside[mine], 1 / BATCH)
        model.backward(context, scored.gradient, input_gradient=False)
        exchange.run()
        optimiser.step(gradients, lr=0.3)
        if step % 100 == 99:
            loss = world.allreduce(np.array([scored.loss_sum / BATCH]))
            if world.rank == 0:
                print(f"step {step + 1}: loss {loss[0]:.4f}")
