"""Compare calls by messages: one nonblocking allreduce of a hash. Only if hashes differ do the ranks exchange what they
call and from where."""

from array import array
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from mpitrain.engines.check import Check, Comparison
from mpitrain.engines.execute import Messenger, Requests
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.watch.sites import call_site


class MessageCheck(Check):
    """The comparisons of one world, on a communicator of their own. Collective to make."""

    def __init__(self, comm: MPI.Intracomm, messenger: Messenger, every: bool, mismatch: Mismatch):
        super().__init__(messenger, every)
        self.comm, self._mismatch = comm, mismatch
        self._extremes = array("q", [0, 0])
        self._find_extremes = _starting(comm, self._extremes)

    def agree(self, called: Signature) -> None:
        if self.latest is not None:
            self.settle()
        self.messenger.wait(self._show(called))
        if self._alike and called.exchanged is None:
            return
        rest = self._rest(called)
        while True:
            try:
                requests = next(rest)
            except StopIteration as end:
                if end.value is not None:
                    raise end.value from None
                return
            self.messenger.wait(requests)

    def comparison(self, called: Signature) -> Comparison:
        """Compare the calls, and then the counts of those that exchange blocks of different lengths."""
        yield self._show(called)
        return (yield from self._rest(called))

    def _show(self, called: Signature) -> Requests:
        self._extremes[0], self._extremes[1] = called.number, -called.number
        return self._find_extremes()

    @property
    def _alike(self) -> bool:
        """Whether all ranks have shown the same."""
        return self._extremes[0] == -self._extremes[1]

    def _rest(self, called: Signature) -> Comparison:
        """Do what follows once all ranks have shown their hashes."""
        if self._alike:
            if called.exchanged is None:
                return None
            given = np.empty(self.comm.size, np.int64)
            yield [self.comm.Ialltoall(np.array(called.exchanged[0], np.int64), given)]
            return (yield from self.comparison(called.once_told(given.tolist())))
        own = replace(called, site=called.site or call_site()).encoded()
        lengths = np.empty(self.comm.size, np.int64)
        yield [self.comm.Iallgather(np.array([len(own)]), lengths)]
        texts = np.empty((self.comm.size, lengths.max()), np.uint8)
        yield [self.comm.Iallgather(np.frombuffer(own.ljust(lengths.max()), np.uint8), texts)]
        return self._mismatch([Signature.decoded(text.tobytes()) for text in texts])


def _starting(comm: MPI.Intracomm, extremes: array) -> Callable[[], Requests]:
    """Return what starts to replace both numbers by their least on all ranks. Collective."""
    try:
        request = comm.Allreduce_init(MPI.IN_PLACE, extremes, MPI.MIN)
    except NotImplementedError:  # before MPI 4
        return lambda: [comm.Iallreduce(MPI.IN_PLACE, extremes, MPI.MIN)]
    requests = [request]

    def start() -> Requests:
        request.Start()
        return requests

    return start
