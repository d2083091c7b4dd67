"""Train a tiny transformer with dropout by `fit`, in the folder that the first argument names."""

import sys
from pathlib import Path

import mpitrain
from mpitrain.data import load
from mpitrain.models import NEXT_BYTE, gpt
from mpitrain.models.recipe import Size
from mpitrain.optim import AdamW
from mpitrain.training.loop import fit
from mpitrain.training.trainer import Trainer

samples = load("text", Path("inputs/squares.txt"), sequence=16)
model = gpt(Size(layers=1, width=8, heads=2, sequence=16), dropout=0.1)

with mpitrain.init() as world:
    trainer = Trainer(world, model, NEXT_BYTE, samples, AdamW, lr=0.01, global_batch=16, epochs=3, clip=1.0)
    fit(trainer, sys.argv[1], save_every="13", progress="plain")
