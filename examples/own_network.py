"""A network and data of your own, on all ranks: mpitrain run -n 4 examples/own_network.py

It shows progress, saves itself in runs/disc, and continues from there when it is started again.
"""

import numpy as np

import mpitrain
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, ReLU, Sequential

points = np.random.default_rng(0).uniform(-1, 1, (12_000, 2)).astype(np.float32)
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
samples = Features("disc", 2, points[2000:], inside[2000:], points[:2000], inside[:2000])  # trained on, held out
model = Sequential(fc1=Linear(2, 32), relu=ReLU(), fc2=Linear(32, 2))

with mpitrain.init() as world:
    trainer = mpitrain.Trainer(world, model, CLASSES, samples, "sgd", lr=0.3, global_batch=128, epochs=5)
    mpitrain.fit(trainer, "runs/disc")
