"""Optimisers over flat vectors, and learning rates as functions of the step. None knows of ranks."""

from typing import TYPE_CHECKING

from mpitrain.base.process.lazy_names import LazyTable, offer_lazily
from mpitrain.optim.adagrad import Adagrad, Table
from mpitrain.optim.adam import Adam, AdamW
from mpitrain.optim.average import Average
from mpitrain.optim.clip import Clipped, clip_norm
from mpitrain.optim.groups import ParameterGroup
from mpitrain.optim.lion import Lion
from mpitrain.optim.loss_scale import LossScale
from mpitrain.optim.optimiser import Optimiser
from mpitrain.optim.schedule import SCALINGS, SCHEDULES, linear_decay, scaled
from mpitrain.optim.sgd import SGD

if TYPE_CHECKING:
    from mpitrain.optim.lamb import LAMB
    from mpitrain.optim.lars import LARS
    from mpitrain.optim.lbfgs import LBFGS
    from mpitrain.optim.muon import Muon

OPTIMISERS = LazyTable[type[Optimiser]](
    sgd="optim.sgd:SGD",
    adam="optim.adam:Adam",
    adamw="optim.adam:AdamW",
    adagrad="optim.adagrad:Adagrad",
    lars="optim.lars:LARS",
    lamb="optim.lamb:LAMB",
    lion="optim.lion:Lion",
    muon="optim.muon:Muon",
    lbfgs="optim.lbfgs:LBFGS",
)
"""The optimisers by their names on the command line."""

__all__ = [
    "LAMB",
    "LARS",
    "LBFGS",
    "OPTIMISERS",
    "SCALINGS",
    "SCHEDULES",
    "SGD",
    "Adagrad",
    "Adam",
    "AdamW",
    "Average",
    "Clipped",
    "Lion",
    "LossScale",
    "Muon",
    "Optimiser",
    "ParameterGroup",
    "Table",
    "clip_norm",
    "linear_decay",
    "scaled",
]

offer_lazily(
    __name__,
    {
        "optim.lamb": "LAMB",
        "optim.lars": "LARS",
        "optim.lbfgs": "LBFGS",
        "optim.muon": "Muon",
    },
)
