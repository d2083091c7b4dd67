"""Learn a closure for the simulations beside this file, and export it: python examples/coupling/train.py

The closure gives the conductivity of a cell from its temperature and the gradient there. A real one would learn from
finer simulations; this one learns a formula.
"""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import load
from mpitrain.models import NUMBERS

cells = np.random.default_rng(0).uniform([280, -40], [420, 40], (4000, 2)).astype(np.float32)
conductivity = 0.2 * np.sqrt(cells[:, 0] / 300) / (1 + abs(cells[:, 1]) / 50)

with mpitrain.init() as world:
    if world.rank == 0:
        np.savez("closure.npz", features=cells, targets=conductivity)
    world.barrier()
    model = nn.Sequential(nn.Linear(2, 32, activation="tanh"), nn.Linear(32, 1))
    trainer = mpitrain.Trainer(world, model, NUMBERS, load("closure.npz"), "adam", lr=0.01, global_batch=100, epochs=10)
    mpitrain.fit(trainer, "runs/closure")

if world.rank == 0:
    print("closure.onnx:", mpitrain.export_onnx(model, cells, "closure.onnx"))
