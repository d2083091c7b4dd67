"""Train a tiny transformer with experts by `fit` on 4 ranks, in the folder that the first argument names."""

import sys
from pathlib import Path

import mpitrain
from mpitrain import Trainer, fit
from mpitrain.data import load
from mpitrain.models import NEXT_BYTE, gpt
from mpitrain.models.recipe import Size
from mpitrain.optim import AdamW

samples = load("text", Path("inputs/squares.txt"), sequence=16)
model = gpt(Size(layers=1, width=8, heads=2, sequence=16), experts=3)

with mpitrain.init() as world:
    mesh = "expert=2,sequence=2"
    trainer = Trainer(world, model, NEXT_BYTE, samples, AdamW, lr=0.01, global_batch=16, epochs=3, mesh=mesh)
    fit(trainer, sys.argv[1], save_every="13", progress="plain")
