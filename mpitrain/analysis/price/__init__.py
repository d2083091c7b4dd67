"""Prices of algorithms at any size, on any number of ranks.

All ranks are followed where that is quick, else a sample of them. `quick` computes a rough price within milliseconds,
by which `auto` chooses.

    for curve in curves("allreduce", 65536, Network.flat(1.5e-6, 8e-11, 5e-11)):
        print(curve.name, curve.seconds(1 << 20))
"""

from mpitrain.analysis.price.bound import Bound, bound
from mpitrain.analysis.price.curve import Curve, Reign, best, curve, curves, nodes_of, reigns
from mpitrain.analysis.price.estimate import Estimate, estimate, price

__all__ = [
    "Bound",
    "Curve",
    "Estimate",
    "Reign",
    "best",
    "bound",
    "curve",
    "curves",
    "estimate",
    "nodes_of",
    "price",
    "reigns",
]
