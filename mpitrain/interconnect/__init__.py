"""What an interconnect is, as data: what a message costs, which links it shares with others, how fast ranks compute,
and what goes wrong when. Pure Python; prices and the virtual world read it.
"""

from mpitrain.interconnect.faults import Fault, Straggler
from mpitrain.interconnect.graph import Cable
from mpitrain.interconnect.network import Network, Number
from mpitrain.interconnect.read import read
from mpitrain.interconnect.topology import Edge, Route, Wire

__all__ = ["Cable", "Edge", "Fault", "Network", "Number", "Route", "Straggler", "Wire", "read"]
