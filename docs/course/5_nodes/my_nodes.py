"""Lesson 5: hierarchies.

Fill in the two functions. Then run: mpitrain teach check my_nodes.py

Four ranks share a node: ranks 0 to 3, ranks 4 to 7, and so on. The last node may have fewer. Messages inside a node are
fast, messages between nodes are slow. So as few messages as possible are to go from node to node.
"""

from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.steps import Copy, Reduce, Send, Step

NODE = 4


@collective("bcast", chunks=whole)
def my_bcast(rank, size, root):
    """All ranks are to have the data of the root. Every node except the root's may receive only one message."""
    raise NotImplementedError
    yield Step(send=[Send(0, 0)], recv=[Copy(0, 0)])


@collective("allreduce", chunks=whole)
def my_allreduce(rank, size):
    """All ranks are to have the sum. Every node except the first may send one message to it, and get one back."""
    raise NotImplementedError
    yield Step(send=[Send(0, 0)], recv=[Reduce(0, 0)])
