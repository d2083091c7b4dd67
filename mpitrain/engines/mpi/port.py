"""A program's own messages, where compiled code posts them: `kernels/native/messages.c`.

It takes plain arrays and plain integers. All else, and every mistake, it leaves to its definition in messages.py.
"""

import ctypes
from functools import cache, partial, update_wrapper
from typing import Any, NoReturn

import numpy as np

from mpitrain.base import native
from mpitrain.engines.mpi.bounded import OVERRUNS, SHORT
from mpitrain.engines.mpi.messages import Message, MessageWork, MPIMessenger, bounded_bytes
from mpitrain.engines.mpi.start import HOGGING, MPI
from mpitrain.engines.mpi.transport import FUNCTIONS, as_argument, function_addresses

METHODS = ("start_send", "start_recv", "recv")
"""The methods of a world that are compiled. A message's `verb` is the number of one."""

CALLS = ("send", "recv", "recv")
"""Their names in records and reports."""

PATIENCE = 50_000
"""Nanoseconds that compiled code waits for a message before Python gets a turn."""

_MESSAGE_TYPE = native.bound("message_type")
_Posted: Any = _MESSAGE_TYPE() if _MESSAGE_TYPE else type("Message", (), {})


class CompiledWork(_Posted, MessageWork):
    """A message that compiled code has posted. Its `Test` is compiled, too, and so is the beginning of its `wait`."""

    _wait = MessageWork.wait

    @property
    def _messenger(self) -> MPIMessenger:  # type: ignore[override]
        return self._owner[1].messenger

    @property
    def _buffer(self) -> np.ndarray | None:
        return self._array if self._verb else None

    @property
    def message(self) -> Message:  # type: ignore[override]
        peer, tag = (None if number < 0 else number for number in (self._peer, self._tag))
        return Message(CALLS[self._verb], peer, tag, self._array.nbytes)

    @property
    def _final_status(self) -> MPI.Status | None:  # type: ignore[override]
        if (words := self._status_bytes()) is None:
            return None
        status = MPI.Status()
        ctypes.memmove(MPI._addressof(status), words, MPI._sizeof(status))
        return status

    def _raise(self, code: int) -> NoReturn:
        error = MPI.Exception(code)
        error.add_note(str(self.message))
        raise error


class Port(ctypes.Structure):
    """All that compiled code needs for the messages of one communicator. With a `size` of 0 it posts none.

    Buffers of up to `guarded` bytes get the datatype that `bounded` returns. `note_of` returns the address of a `Note`.
    """

    _fields_ = (
        ("functions", ctypes.c_int64 * 7),
        *((name, ctypes.c_int64) for name in ("comm", "byte", "rank", "size", "any_peer", "any_tag", "truncated")),
        *((name, ctypes.c_int64) for name in ("guarded", "patience")),
        *((name, ctypes.py_object) for name in ("kind", "ndarray", "messenger", "left", "under_way", "note_of")),
        *((name, ctypes.py_object) for name in ("bounded", "parameters")),
    )

    def __init__(self, comm: MPI.Intracomm, messenger: MPIMessenger):
        functions = function_addresses((*FUNCTIONS, "MPI_Improbe", "MPI_Imrecv", "MPI_Get_count"))
        tally = messenger.progress.tally
        super().__init__(
            functions or (), as_argument(comm), as_argument(MPI.BYTE), comm.Get_rank(),
            size=comm.Get_size() if functions else 0, any_peer=MPI.ANY_SOURCE, any_tag=MPI.ANY_TAG,
            truncated=MPI.ERR_TRUNCATE, guarded=SHORT if OVERRUNS else -1, patience=0 if HOGGING else PATIENCE,
            kind=CompiledWork, ndarray=np.ndarray, messenger=messenger, left=messenger.left,
            under_way=messenger.progress.under_way, bounded=bounded_bytes, parameters=("buffer", "peer", "tag"),
            note_of=cache(lambda verb, peer: tally.note_message(CALLS[verb], peer, 0).address),
        )  # fmt: skip

    def serve(self, world: object, kind: type) -> None:
        """Let a world's `METHODS` go straight to compiled code, unless its class has others than `kind`."""
        for verb, name in enumerate(METHODS):
            method = getattr(world, name)
            compiled = native.bound("message", ctypes.addressof(self), self, verb, method)
            if compiled and _MESSAGE_TYPE and method.__func__ is getattr(kind, name):
                setattr(world, name, update_wrapper(partial(compiled, name), method))
