"""Callbacks for `mpitrain.fit`: code of your own after steps and evaluations, early stopping, and the best weights."""

from mpitrain.training.loop.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.training.loop.run import Run
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.trainer.base import StepDone

__all__ = ["Callback", "EarlyStopping", "Evaluation", "KeepBest", "Run", "StepDone"]
