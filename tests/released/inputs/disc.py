"""Train a small network of one's own with `fit`, in the folder that the first argument names."""

import sys

import numpy as np

import mpitrain
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, ReLU, Sequential
from mpitrain.optim import SGD
from mpitrain.training.loop import fit
from mpitrain.training.trainer import Trainer

points = np.random.RandomState(0).uniform(-1, 1, (1200, 2)).astype(np.float32)  # NumPy never changes this generator
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
samples = Features("disc", 2, points[200:], inside[200:], points[:200], inside[:200])
model = Sequential(fc1=Linear(2, 16), relu=ReLU(), fc2=Linear(16, 2))

with mpitrain.init() as world:
    trainer = Trainer(world, model, CLASSES, samples, SGD, lr=0.3, global_batch=100, epochs=4)
    fit(trainer, sys.argv[1], save_every="13", progress="plain")
