"""CUDA's streams, which run as late as they may. So a missing wait between two of them gives wrong numbers.

A stream is a queue. Nothing in it runs until the host waits for it, or another stream does. Even then, all that it
waits for runs before its own work. Two things keep a job from hanging: work runs when the host has asked for it many
times, and all streams run when the host has been silent for a while, since it may wait for a rank that waits for them.
"""

import threading
import time
import traceback
from collections import Counter, defaultdict, deque
from typing import NamedTuple

DEFAULT = 0
PATIENCE = 20  # queries that find some work not ready
SILENCE = 0.1  # seconds


class Mark(NamedTuple):
    """The point in a `stream` at which `count` entries of its queue are done."""

    stream: int
    count: int


class Streams:
    """The queues of all streams. An entry is a `Mark` to wait for, or work: a function, which returns False to be
    called again later.

    Attributes:
        blocking: The streams that wait for the default stream, and for which it waits.
        captures: For each stream that is captured, the work of its graph.
        faults: What went wrong in some work. As on a GPU, every later wait fails.
    """

    def __init__(self):
        self.blocking, self.captures, self.faults = set(), {}, []
        self._queues, self._done, self._queries = defaultdict(deque), Counter(), Counter()
        self.lock, self._last_call = threading.RLock(), time.monotonic()
        threading.Thread(target=self._run_in_silence, daemon=True).start()

    def add(self, stream, entry):
        with self.lock:
            self._last_call = time.monotonic()
            if stream in self.captures:
                self.captures[stream].append(entry)
                return
            others = self.blocking if stream == DEFAULT else [DEFAULT] * (stream in self.blocking)
            self._queues[stream].extend([*map(self.end, others), entry])

    def end(self, stream):
        """Return the mark behind all that a stream has been given."""
        with self.lock:
            return Mark(stream, self._done[stream] + len(self._queues[stream]))

    def ends(self):
        with self.lock:
            return [self.end(stream) for stream in self._queues]

    def is_done(self, mark):
        """Answer a query of the host."""
        with self.lock:
            if self._done[mark.stream] >= mark.count:
                return True
            self._queries[mark] += 1
            return self._queries[mark] > PATIENCE and self._advance(mark)

    def wait(self, mark):
        while not self._advance(mark):
            time.sleep(0.001)
        self._last_call = time.monotonic()

    def _advance(self, mark):
        """Run what a mark needs, as far as other ranks allow. Return whether it is reached."""
        with self.lock:
            queue = self._queues[mark.stream]
            for entry in list(queue)[: max(0, mark.count - self._done[mark.stream])]:
                if isinstance(entry, Mark) and not self._advance(entry):
                    break
            while self._done[mark.stream] < mark.count:
                if not (self._advance(queue[0]) if isinstance(queue[0], Mark) else self._run(queue[0])):
                    return False
                queue.popleft()
                self._done[mark.stream] += 1
            return True

    def _run(self, work):
        try:
            return work() is not False
        except Exception as fault:
            traceback.print_exc()
            self.faults.append(fault)
            return True

    def _run_in_silence(self):
        while True:
            time.sleep(SILENCE / 10)
            if time.monotonic() - self._last_call > SILENCE:
                for mark in self.ends():
                    if mark.stream != DEFAULT:  # only NCCL's work matters to other ranks, and it is never there
                        self._advance(mark)
