"""How long work takes that a GPU does behind the host's back."""

import statistics
import time
from collections.abc import Callable

SAMPLES = 7
SECONDS = 0.1  # of a sample: calls are repeated until it is that long
MOST_CALLS = 200


def seconds_per_call(work: Callable[[], object], wait: Callable[[], object]) -> float:
    """Return the median of some samples. `wait` returns when the GPU is idle. The first calls only warm up."""

    def sample(calls: int) -> float:
        began = time.perf_counter()
        for _ in range(calls):
            work()
        wait()
        return (time.perf_counter() - began) / calls

    sample(4)
    calls = max(2, min(MOST_CALLS, round(SECONDS / sample(1))))
    return statistics.median(sample(calls) for _ in range(SAMPLES))
