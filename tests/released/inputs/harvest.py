"""Train with `fit` on a table that ends with a row of totals."""

import sys

import mpitrain
from mpitrain.data import load
from mpitrain.models import NUMBERS
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import SGD
from mpitrain.training.loop import fit
from mpitrain.training.trainer import Trainer

samples = load("inputs/harvest.csv", target="harvest", inputs="rain")
model = Sequential(fc=Linear(samples.shape[0], 1))

with mpitrain.init() as world:
    trainer = Trainer(world, model, NUMBERS, samples, SGD, lr=0.01, global_batch=10, epochs=2)
    fit(trainer, sys.argv[1], save_every="13", progress="plain")
