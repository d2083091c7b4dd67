"""Lesson 12: a parameter server, staleness and its bound, and pairwise averaging.

The server's workers are ours (`watching.with_workers`). Their steps take fixed virtual times, so one order is right.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Alone, RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import MESSAGES_ONLY, WAITS

STEPS, LR = 6, 0.125

BOUNDS = {3: 1, 2: 2, 4: 3, 5: 2, 8: 1}
"""The numbers of ranks on which a server is tried, each with its bound."""

# The server.


def with_workers(size: int) -> list[list[Any]]:
    """Return the server's w, lr and steps; then each worker's w, target, and seconds of each step. Rank 1 is slow."""
    random = np.random.default_rng(size)
    w, *targets = random.normal(0, 10, (size, 3)).round()
    seconds = random.uniform(0.5, 1.5, (size - 1, STEPS))
    seconds[0] *= 4
    return [[w, LR, STEPS], *([w, *own] for own in zip(targets, seconds, strict=True))]


def with_bound(size: int) -> list[list[Any]]:
    server, *workers = with_workers(size)
    return [[*server, BOUNDS[size]], *workers]


def served(given: Any, bound: float = math.inf, lr: float = LR, slip: str = "") -> list[Any]:
    """Return each rank's result, by playing the pushes in the order of their times. `slip`: "in turn" or "old w"."""
    w = given[0][0]
    _, targets, seconds = zip(*given[1:], strict=True)
    pushes = [0] * len(targets)
    fetched = [w] * len(targets)
    due = {worker: own[0] for worker, own in enumerate(seconds)}
    while due:
        worker = pushes.index(min(pushes)) if slip == "in turn" else min(due, key=due.__getitem__)
        now = due.pop(worker)
        old, w = w, w - lr * (fetched[worker] - targets[worker])
        pushes[worker] += 1
        for one, count in enumerate(pushes):
            if one not in due and count < STEPS and count - min(pushes) <= bound:
                fetched[one] = old if slip == "old w" else w
                due[one] = now + seconds[one][count]
    return [w, *[0] * len(targets)]


def bounded(given: Any, more: int = 0, **how: Any) -> list[Any]:
    return served(given, given[0][3] + more, **how)


def slips_of(server: Callable[..., list[Any]]) -> list[Slip]:
    """Return the mistakes that both servers can make."""
    return [
        Slip(
            partial(server, slip="in turn"),
            "The server takes the workers in turn, so all wait for the slowest. comm.recv() takes whoever comes first.",
        ),
        Slip(partial(server, slip="old w"), "The worker gets the old w: take the step first, and then answer."),
        Slip(partial(server, lr=-LR), "This goes uphill: subtract lr * gradient."),
        Slip(partial(server, lr=1), "The learning rate is missing: w = w - lr * gradient."),
        Slip(lambda given: server(given, lr=LR / (len(given) - 1)), "Each gradient is a whole step: do not divide it."),
    ]


WITHOUT_POLLING = (*MESSAGES_ONLY, "isend", "irecv", "wait", "probe")

SERVER_HINTS = {
    **dict.fromkeys(
        ("uses comm.iprobe", "uses comm.test"),
        "Polling takes time, and so may change the order of the pushes. Just call comm.recv(): it waits for the next.",
    ),
    r"multiply sequence|'tuple'|inhomogeneous": "A message has two items: worker, gradient = comm.recv().",
    "not the array w|[Uu]npickl|invalid load key": "Use lowercase comm.send, not comm.Send, and send only w.",
    "returns nothing": "Return w after the last gradient.",
    "more gradients|for rank 0, which has ended": "There are (comm.size - 1) * steps gradients, and each "
    "needs an answer, also a worker's last one.",
    r"ranks? 1\b.*: ended": "The workers have ended. Rank 0 is no worker: there are (comm.size - 1) * steps gradients.",
    r"ranks? 0\b.*: waiting in (send|[Bb]cast)": "Only a worker that has pushed waits for w. Answer it only once.",
}

SERVE = RankFunction(
    "serve",
    3,
    with_workers,
    served,
    [
        *slips_of(served),
        Slip(partial(served, bound=0), "This server is synchronous. Answer each worker at once, after its own push."),
    ],
    SERVER_HINTS | {"deadlock|expected": "For each gradient: receive it, take the step, and send the new w back."},
    only=WITHOUT_POLLING,
    caller="with_workers",
    sizes=tuple(BOUNDS),
)

SERVE_BOUNDED = RankFunction(
    "serve_bounded",
    3,
    with_bound,
    bounded,
    [
        Slip(served, "No worker has waited. Hold back the answer while a worker is too far ahead of the slowest."),
        Slip(partial(bounded, more=-1), "Workers wait one push too early: a lead of exactly `bound` is allowed."),
        Slip(partial(bounded, more=1), "Workers get one push too far ahead: count the new push before you compare."),
        *slips_of(bounded),
    ],
    SERVER_HINTS
    | {
        "changed size": "Do not remove workers while you loop over them: make a list of those that are ready first.",
        "deadlock|expected": "Check three things. The slowest is one of the workers, not rank 0, which never pushes. "
        "After each push, look at ALL waiting workers; a loop that removes from its own list skips some. Each gets "
        "the newest w.",
    },
    only=WITHOUT_POLLING,
    caller="with_workers",
    sizes=tuple(BOUNDS),
)

# Staleness.


def staleness(order: Sequence[int]) -> list[int]:
    """Return, for each push, the number of pushes since the same worker's last one, or since the start."""
    return [[*reversed(order[:at]), worker].index(worker) for at, worker in enumerate(order)]


def for_each_push(value: Callable[[Sequence[int], int], int]) -> Callable[[Any], list[list[int]]]:
    """Return a function that gives `value(order, place)` for all pushes of all cases."""
    return lambda cases: [[value(order, at) for at in range(len(order))] for (order,) in cases]


OWN_PUSH = "A worker's own last push is in the w that it has got: do not count it."

STALENESS = Alone(
    "staleness",
    2,
    [([1, 2, 2, 1],), ([1, 1, 1],), ([1, 2, 3, 1, 2, 3],), ([3, 3, 7, 3, 3, 3, 1, 7],), ([5],)],
    lambda cases: [staleness(order) for (order,) in cases],
    [
        Slip(for_each_push(lambda order, at: staleness(order)[at] + 1), OWN_PUSH),
        Slip(for_each_push(lambda order, at: staleness(order)[at] + (order[at] in order[:at])), OWN_PUSH),
        Slip(
            for_each_push(lambda order, at: staleness(order)[at] * (order[at] in order[:at])),
            "A worker's first gradient can be stale, too: it belongs to the first w.",
        ),
        Slip(for_each_push(lambda order, at: at), "After its push a worker gets the newest w: count from there."),
    ],
    {"KeyError|IndexError": "A worker that has not pushed yet has the first w. With a dict: seen.get(worker, 0)."},
)

# Pairwise averaging.


def with_pairs(size: int) -> list[list[Any]]:
    """Return each rank's w, and the pairs that meet."""
    random = np.random.default_rng(size)
    pairs = [random.choice(size, 2, replace=False).tolist() for _ in range(2 * size - 2)]
    return [[w, pairs] for w in random.normal(0, 10, (size, 3)).round()]


def averaged(given: Any, mix: Callable[[Any, Any], Any] = lambda own, other: (own + other) / 2) -> list[np.ndarray]:
    models = [w for w, _ in given]
    for a, b in given[0][1]:
        models[a], models[b] = mix(models[a], models[b]), mix(models[b], models[a])
    return models


AVERAGE_PAIRS = RankFunction(
    "average_pairs",
    2,
    with_pairs,
    averaged,
    [
        Slip(partial(averaged, mix=np.add), "This is the sum of both models: divide it by 2."),
        Slip(partial(averaged, mix=lambda own, other: other), "The two have swapped their models: take the mean."),
        Slip(partial(averaged, mix=lambda own, other: own), "w has not changed: go on with the mean, and return it."),
    ],
    {
        "scalar buffer|1 x float64|returns -?\\d": "np.mean([w, theirs]) is a single number: give it axis=0.",
        r"which has ended|rank (\d+) waits for rank \1\b": "The partner is the OTHER rank of the pair, which may be "
        "its first or its second. And return only after the last pair.",
        **WAITS,
        "deadlock": "Both ranks of a pair send and receive at once, by Sendrecv. All others go on to the next pair.",
        "expected": "Check two things. BOTH ranks of a pair take the mean of their present models. And they name the "
        "source: else a rank may get the message of a later meeting.",
    },
    only=(*MESSAGES_ONLY, "isend", "irecv", "wait", "test"),
)

ASYNCHRONOUS = (SERVE, STALENESS, SERVE_BOUNDED, AVERAGE_PAIRS)
