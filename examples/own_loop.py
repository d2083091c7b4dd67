"""Data-parallel training, written out: mpirun -n 4 python examples/own_loop.py [ring | tree | gossip]

Every rank has the whole model and a share of each batch. Ring and tree average the gradients, so all ranks take the
same step. With gossip each rank takes its own step, and only averages its weights with one partner's (D-PSGD).
"""

import sys

import numpy as np

import mpitrain
from mpitrain.data import epoch_order, share
from mpitrain.nn import Call, Layout, Linear, ReLU, Sequential, softmax_cross_entropy
from mpitrain.optim import SGD

WAY, BATCH = sys.argv[1] if sys.argv[1:] else "ring", 120
points = np.random.default_rng(0).uniform(-1, 1, (80 * BATCH, 2)).astype(np.float32)
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
model = Sequential(fc1=Linear(2, 32), relu=ReLU(), fc2=Linear(32, 2))

with mpitrain.init() as world:
    layout = Layout.of(model)  # all parameters lie in one flat vector, and so do their gradients
    weights, gradients = world.empty(layout.count), world.empty(layout.count)
    layout.initialise(weights, seed=0)
    layout.bind(model, weights, gradients)
    optimiser = SGD(weights)
    batches = np.concatenate([epoch_order(len(points), 0, epoch) for epoch in range(5)]).reshape(-1, BATCH)
    for step, mine in enumerate(batches[:, share(BATCH, world.rank, world.size)]):
        output, context = model.forward(points[mine], Call(True, step=step))
        loss = softmax_cross_entropy(output, inside[mine], world.size / BATCH)
        model.backward(context, loss.gradient, input_gradient=False)
        if WAY == "gossip":
            world.gossip(weights, step)
        else:
            world.allreduce(gradients, "mean", algorithm=WAY)
        optimiser.step(gradients, lr=0.1)
        if step % 100 == 99 and world.rank == 0:
            print(f"step {step + 1}: loss of rank 0 {loss.loss_sum * world.size / BATCH:.4f}")
