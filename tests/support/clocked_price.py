"""A second way to the price of a schedule, by which tests hold the first: values become clocks.

Hockney's model with one port each way at every rank, full duplex: a message of b bytes takes alpha + beta b at the
sender's port and at the receiver's, and a step's messages follow each other at a port. Once all of a step's messages
have arrived, combining takes gamma for each byte reduced. Local copies are free. In exact numbers (Fraction) the
textbooks' closed forms come out exactly.

    Hockney, The communication challenge for MPP: Intel Paragon and Meiko CS-2, Parallel Computing 20(3), 1994
    Thakur, Rabenseifner and Gropp, IJHPCA 19(1), 2005
"""

from collections.abc import Sequence
from fractions import Fraction

from mpitrain.analysis.replay import replay
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Chunks, Combine, Reduce, Step
from mpitrain.interconnect import Network, Number, read


def clocked(schedule: Schedule, nbytes: Number, network: Network | str = "flat") -> Number:
    """Seconds until the last rank is done, on a flat network."""
    if isinstance(network, str):
        network = read(network)
    ports = _Ports(schedule, Fraction(nbytes) if isinstance(nbytes, int) else nbytes, network)
    replay(schedule, ports)
    return max(ports.clock)


class _Ports:
    def __init__(self, schedule: Schedule, nbytes: Number, network: Network):
        self.wire, self.gamma = network.route(0, 1), network.gamma
        self.chunk_bytes = nbytes / schedule.chunks
        self.clock: list[Number] = [0] * schedule.size
        self.sent_by: list[Number] = [0] * schedule.size

    def begin(self, rank: int, number: int, step: Step) -> Sequence[tuple[Number, Number]]:
        out, messages = self.clock[rank], []
        for message in step.outgoing:
            occupied = self.wire.alpha + self.wire.beta * sum(self._bytes(send.chunks) for send in message)
            out += occupied
            messages += [(out, occupied)] * len(message)
        self.sent_by[rank] = out
        return messages

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[tuple[Number, Number]]) -> None:
        port = self.clock[rank]
        messages = [each for each, receive in zip(arrived, step.recv, strict=True) if not receive.joined]
        for sent_by, occupied in sorted(messages):
            port = max(port + occupied, sent_by)
        combined = [receive.chunks for receive in step.recv if isinstance(receive, Reduce)]
        combined += [action.target for action in step.local if isinstance(action, Combine)]
        combining = self.gamma * sum(self._bytes(chunks) for chunks in combined)
        self.clock[rank] = max(port, self.sent_by[rank]) + combining

    def _bytes(self, chunks: Chunks) -> Number:
        return (chunks.stop - chunks.start) * self.chunk_bytes
