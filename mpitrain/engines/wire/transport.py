"""What the engine needs of an MPI library, and what it knows of the links. `engines/mpi/transport.py` provides both."""

from typing import Any, NamedTuple, Protocol

import numpy as np


class Link(NamedTuple):
    """How messages are cut. It is alike on all ranks, and changes no result.

    A message has at most `segment` bytes, and `strands` segments are under way at a time. Up to `frame` bytes are
    copied behind a stamp, which takes less time than a message of the stamp's own.
    """

    segment: int
    strands: int
    frame: int


class Request(Protocol):
    """A message under way, as mpi4py has it."""

    def Test(self) -> bool: ...

    def Cancel(self) -> None: ...


class Transport(Protocol):
    """The messages of one communicator, which nobody else uses.

    `functions` are for compiled code: the addresses of MPI_Isend, MPI_Irecv, MPI_Test and MPI_Iprobe, and the handles
    of the communicator and of MPI_BYTE. They are None if they cannot be had. Tags go from 1 to `most_tag`. An error of
    the class `failure` says that messages will never come; the class takes a code of the library.
    """

    rank: int
    size: int
    most_tag: int
    functions: tuple[int, ...] | None
    failure: type[Exception]

    def send(self, data: np.ndarray, peer: int, tag: int) -> Request:
        """Start to send these bytes."""

    def receive(self, data: np.ndarray, peer: int, tag: int) -> Request:
        """Start to receive at most these bytes."""

    def request_of(self, handle: int) -> Request:
        """Return the request that compiled code has got this handle for."""

    def abandon(self, memory: list[object]) -> None:
        """Note that a call has stopped, so that some messages are never received. Keep `memory`, which they may use."""

    def notify(self, peer: int, topic: int, kind: str, notice: object) -> None:
        """Send an object to a rank, without waiting for it."""

    def has_unread(self, peer: int) -> bool:
        """Return True if a rank has not yet received all notices from this one."""

    def notices(self, topic: int) -> dict[tuple[int, str], Any]:
        """Return the new notices on a topic: the latest of each sender and kind."""

    def fall_silent(self) -> bool:
        """Send no more notices. Return True once all ranks have said so, and all notices have arrived."""
