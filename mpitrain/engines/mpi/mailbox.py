"""Python objects between the ranks of a communicator, without ever waiting for another rank."""

import pickle
import threading
import zlib
from typing import Any

from mpitrain.engines.mpi.start import MPI

TAG = 0


class Mailbox:
    """The messages with the `TAG` on a communicator, which nobody else receives.

    It needs no matched probes, which some libraries lack: a lock keeps other threads from between probe and receive.

    A message that nobody receives may upset a later communicator, or the end of MPI. So a sender learns when its
    message has arrived, and the ranks `fall_silent` before they free the communicator (Hoefler, Siebert and Lumsdaine,
    Scalable communication protocols for dynamic sparse data exchange, PPoPP 2010).
    """

    def __init__(self, comm: MPI.Intracomm):
        self._comm, self._lock = comm, threading.Lock()
        self._sent: list[tuple[int, MPI.Request]] = []  # with their receivers
        self._unread: set[int] = set()
        self._arriving: list[tuple[int, MPI.Request, bytearray]] = []
        self._silence: MPI.Request | None = None

    def post(self, content: object, peer: int) -> None:
        """Start to send an object."""
        data = zlib.compress(pickle.dumps(content), 1)
        with self._lock:
            self._sent.append((peer, self._comm.Issend([data, MPI.BYTE], peer, TAG)))
            self._unread.add(peer)

    def has_unread(self, peer: int) -> bool:
        """Return True if a rank had not received all its messages from this one at the last `collect`."""
        return peer in self._unread

    def collect(self) -> list[tuple[int, Any]]:
        """Return the objects that have arrived, each with its sender; those of one sender in their order."""
        with self._lock:
            status = MPI.Status()
            while self._comm.Iprobe(MPI.ANY_SOURCE, TAG, status):
                peer, data = status.Get_source(), bytearray(status.Get_count(MPI.BYTE))
                self._arriving.append((peer, self._comm.Irecv([data, MPI.BYTE], peer, TAG), data))
            arrived, unfinished, slow = [], [], set()
            for peer, request, data in self._arriving:
                if peer not in slow and request.Test():
                    arrived.append((peer, pickle.loads(zlib.decompress(data))))
                else:
                    slow.add(peer)
                    unfinished.append((peer, request, data))
            self._arriving = unfinished
            if self._sent:
                self._sent = [(peer, request) for peer, request in self._sent if not request.Test()]
                self._unread = {peer for peer, _ in self._sent}
            return arrived

    def fall_silent(self) -> bool:
        """Post no more, and drop what arrives. Return True once all ranks do so, and all messages have arrived."""
        self.collect()
        if self._silence is None and not self._sent:
            self._silence = self._comm.Ibarrier()
        return self._silence is not None and self._silence.Test() and not self._arriving
