"""A job of many ranks in one process, for code that sends messages through mpi4py before there is a world.

Ranks are greenlets that take turns whenever one sleeps. The clock jumps when no message moves.
"""

import pickle
from collections import Counter, defaultdict, deque
from types import SimpleNamespace

from greenlet import getcurrent, greenlet


class Aborted(Exception):
    """A rank has called MPI_Abort."""


class FakeJob:
    """Stands for the modules `MPI` and `time` on all ranks. `passes(source, target, nbytes)` may lose a message."""

    def __init__(self, size, per_node, passes=lambda *message: True):
        self.size, self.per_node, self.passes = size, per_node, passes
        self.peers, self.bytes = defaultdict(set), defaultdict(Counter)
        self.Request = SimpleNamespace(Testall=lambda requests: all([request() for request in requests]))
        self.COMM_WORLD = self
        self._queues, self._now, self._moved = defaultdict(deque), 0.0, False

    def run(self, program, absent=()):
        """Return the results by rank."""
        self._turns, results = getcurrent(), {}
        ranks = {rank: greenlet(program) for rank in range(self.size) if rank not in absent}
        while ranks:
            self._moved = False
            for self.rank, one in list(ranks.items()):
                results[self.rank] = one.switch()
                if one.dead:
                    del ranks[self.rank]
            self._now += 1e-6 if self._moved else 1
        return results

    def sleep(self, seconds):
        self._turns.switch()

    def monotonic(self):
        return self._now

    def perf_counter(self):
        """Each host's clock is 100 s ahead of the one before."""
        self._now += 1e-9
        return self._now + 100 * (self.rank // self.per_node)

    def Get_processor_name(self):
        return f"n{self.rank // self.per_node}"

    def Get_library_version(self):
        return "fake"

    def Get_rank(self):
        return self.rank

    def Get_size(self):
        return self.size

    def Status(self):
        return SimpleNamespace()

    def Abort(self, code):
        raise Aborted(code)

    def Isend(self, data, target, tag):
        data, self._moved = bytes(data), True
        self.peers[self.rank].add(target)
        for rank in (self.rank, target):
            self.bytes[tag][rank] += len(data)
        if self.passes(self.rank, target, len(data)):
            self._queues[self.rank, target, tag].append(data)
        return lambda: True

    def Iprobe(self, source, tag, status):
        queue = self._queues[source, self.rank, tag]
        status.Get_count = lambda: len(queue[0])
        return bool(queue)

    def Irecv(self, buffer, source, tag):
        queue = self._queues[source, self.rank, tag]

        def test():
            if found := bool(queue):
                memoryview(buffer)[:], self._moved = queue.popleft(), True
            return found

        return test

    def send(self, content, target, tag):
        self.Isend(pickle.dumps(content), target, tag)

    def recv(self, source, tag):
        while not (queue := self._queues[source, self.rank, tag]):
            self.sleep(0)
        self._moved = True
        return pickle.loads(queue.popleft())
