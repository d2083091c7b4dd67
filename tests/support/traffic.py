"""Virtual ranks on nodes, and the bytes that they send each other."""

from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from mpitrain import virtual
from mpitrain.engines.virtual.fabric import Message
from mpitrain.interconnect import Network


def on_nodes(program, ranks, on_a_node, **options):
    return virtual.run(program, ranks, network=Network.nodes(on_a_node, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10), **options)


@contextmanager
def traffic():
    """Yield a counter of the bytes of all messages, by their source and target."""
    sent, make = Counter(), Message.__init__

    def count(message, *given):
        make(message, *given)
        sent[message.source, message.target] += message.send.array.nbytes

    with patch.object(Message, "__init__", count):
        yield sent
