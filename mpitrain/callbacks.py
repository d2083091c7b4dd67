"""Callbacks for `mpitrain.fit`: code of your own after steps and evaluations, early stopping, and the best weights."""

from mpitrain.training.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.training.evaluation import Evaluation
from mpitrain.training.run import Run
from mpitrain.training.trainer import StepDone

__all__ = ["Callback", "EarlyStopping", "Evaluation", "KeepBest", "Run", "StepDone"]
