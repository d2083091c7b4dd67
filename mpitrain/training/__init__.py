"""Training. Imports point down this list, and docs/explanation/architecture.md follows one run through it.

command/        from flags and config.toml to a trainer
loop/           `fit`: steps, evaluations, callbacks and checkpoints
survive/        snapshots; beside it upgrade/runs.py and best.py, which continue old runs
trainer/        one step
checks/         what a training refuses, and why it has failed
scoring/        evaluations and predictions
weights/        the first weights, a program's writes, and the state that is stored
replica/        this rank's part of the model
batches/        this rank's samples
store/          a run's files; the rest of upgrade/ converts those of earlier releases
description/    a run in plain values
"""
