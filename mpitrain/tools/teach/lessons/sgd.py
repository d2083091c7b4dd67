"""Lesson 6: data-parallel training, with buckets and overlap as extra tasks."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Budget, RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import NO_RESULT
from mpitrain.tools.teach.watching import BYTES_PER_SECOND, LAYER_SECONDS

COUNTS = {1: [4], 2: [3, 2], 3: [2, 0, 5], 4: [1, 2, 3, 4], 5: [2, 2, 2, 2, 2], 8: [1, 1, 0, 2, 1, 3, 1, 1]}


def samples(size: int, counts: Sequence[int]) -> list[tuple[np.ndarray, np.ndarray]]:
    """(x, y) of each rank, with two features."""
    drawn = np.random.default_rng(size)
    return [(drawn.normal(size=(count, 2)), drawn.normal(size=count)) for count in counts]


def gradients(w: np.ndarray, x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Summed over the samples."""
    return 2 * (x @ w - y) @ x


def shares(count: int, size: int) -> list[tuple[int, int]]:
    edges = np.cumsum([0, *(count // size + (rank < count % size) for rank in range(size))])
    return [(int(first), int(stop)) for first, stop in pairwise(edges)]


def with_weights(size: int) -> list[list[np.ndarray]]:
    w = np.array([0.5, -1.0])
    return [[w, x, y] for x, y in samples(size, COUNTS[size])]


def trained(x: np.ndarray, y: np.ndarray, steps: int, lr: float) -> np.ndarray:
    w = np.zeros(2)
    for _ in range(steps):
        w -= lr * gradients(w, x, y) / len(x)
    return w


def whole_set(size: int) -> tuple[np.ndarray, np.ndarray]:
    return samples(size, [11])[0]


def own_parts(size: int) -> list[list[Any]]:
    """The same for all, but that no rank knows the samples of others."""
    whole = whole_set(size)
    given = [[np.full_like(array, np.nan) for array in whole] for _ in range(size)]
    for own, (first, stop) in zip(given, shares(11, size), strict=True):
        for part, array in zip(own, whole, strict=True):
            part[first:stop] = array[first:stop]
    return [[*own, 5, 0.1] for own in given]


SGD = (
    RankFunction(
        "part", 3, lambda size: [[11]] * size, lambda given: shares(given[0][0], len(given)),
        slips=[
            Slip(lambda g: [(r * 11 / len(g), (r + 1) * 11 / len(g)) for r in range(len(g))],
                 "Samples cannot be cut: divide by //, which gives whole numbers."),
            Slip(lambda g: [(r * (11 // len(g)), (r + 1) * (11 // len(g))) for r in range(len(g))],
                 "Some samples belong to nobody: 11 // size leaves a rest."),
            Slip(lambda g: [*((r * (11 // len(g)), (r + 1) * (11 // len(g))) for r in range(len(g) - 1)),
                            ((len(g) - 1) * (11 // len(g)), 11)],
                 "The last rank gets the whole rest: give one sample more to each of the first ranks."),
            Slip(lambda g: [(r * -(-11 // len(g)), min(11, (r + 1) * -(-11 // len(g)))) for r in range(len(g))],
                 "The last ranks get too few: no rank may have two samples more than another."),
        ],
    ),
    RankFunction(
        "gradient", 4, with_weights,
        lambda given: [sum(gradients(*own) for own in given) / sum(len(x) for _, x, _ in given)] * len(given),
        hints=NO_RESULT | {
            "broadcast": "One number for each column of x: 2 * (x @ w - y) @ x is the sum over the samples.",
            r"ZeroDivisionError|nan|returns \[": "Sum over all ranks first. Then divide once, by the number of all "
            "samples: a rank may have none.",
        },
        slips=[
            Slip(lambda g: [sum(gradients(*own) for own in g)] * len(g),
                 "This is the sum over all samples: divide by how many there are on all ranks."),
            Slip(lambda g: [sum(gradients(*own) for own in g) / sum(len(own[1]) for own in g),
                            *[np.zeros(2)] * (len(g) - 1)],
                 "Only rank 0 has the sum: use Allreduce."),
            Slip(lambda g: [gradients(*own) / max(1, len(own[1])) for own in g],
                 "This is the gradient of the rank's own samples: the ranks must sum theirs."),
            Slip(lambda g: [sum(gradients(*own) / max(1, len(own[1])) for own in g) / len(g)] * len(g),
                 "This is the mean of the ranks' means: a rank with few samples counts too much. Sum first, then "
                 "divide by the number of all samples."),
        ],
    ),
    RankFunction(
        "train", 3, own_parts, lambda given: [trained(*whole_set(len(given)), 5, 0.1)] * len(given),
        hints={
            "does not have enough dimensions|array is 0-dimensional": "w has a number for each column of x: "
            "np.zeros(x.shape[1]).",
            "nan": "A rank knows its own samples only: compute with x[first:stop], as part() gives them.",
        },
        slips=[
            Slip(lambda g: [trained(*whole_set(len(g)), 5, -0.1)] * len(g),
                 "The error grows: go against the gradient, w - lr * gradient."),
            Slip(lambda g: [trained(*whole_set(len(g)), 1, 0.1)] * len(g), "This is w after one step: repeat it."),
        ],
    ),
)  # fmt: skip

# Buckets and overlap.

SHAPES = ((10, 24), (24,), (24, 12), (48,))
LAYERS, LENGTH = 7, 120
"""Gradients of a backward, and the numbers in each."""

EACH = {1: 2, 2: 3, 3: 2, 4: 1, 5: 4, 8: 3}
"""Gradients in a bucket, by the number of ranks."""


def of_layers(size: int, shapes: Sequence[tuple[int, ...]]) -> list[list[np.ndarray]]:
    """Return each rank's gradients."""
    drawn = np.random.default_rng(size)
    return [[drawn.normal(size=shape).round(2) for shape in shapes] for _ in range(size)]


def summed(given: Any) -> list[np.ndarray]:
    return [np.sum(of_ranks, axis=0) for of_ranks in zip(*(own[0] for own in given), strict=True)]


def allreduce_bytes(given: Any) -> float:
    return 2 * (len(given) - 1) / len(given) * sum(gradient.nbytes for gradient in given[0][0])


def bucket_count(given: Any) -> int:
    return -(-LAYERS // EACH[len(given)])


def overlapped_seconds(given: Any) -> float:
    """Return the time of the backward, and after it that of one full bucket."""
    return LAYERS * LAYER_SECONDS + allreduce_bytes(given) * EACH[len(given)] / LAYERS / BYTES_PER_SECOND


def summed_until(given: Any, stop: int) -> list[np.ndarray]:
    """Return each rank's gradients in one vector, of which only the first `stop` are sums."""
    return [np.concatenate([*summed(given)[:stop], *own[0][stop:]]) for own in given]


def from_start(given: Any) -> list[np.ndarray]:
    """Return the sums as if each began at the start of the bucket."""
    bucket = np.concatenate([total.ravel() for total in summed(given)])
    return [bucket[: total.size].reshape(total.shape) for total in summed(given)]


LAST_BUCKET = "The last bucket may have fewer gradients: start its Iallreduce after the loop."
WAIT = "Iallreduce only starts a sum. Call Wait() on every request, and do not read or change a bucket before that."

BUCKETS = (
    RankFunction(
        "bucket_sum", 2, lambda size: [[own] for own in of_layers(size, SHAPES)],
        lambda given: [summed(given)] * len(given), parts=[f"sum {number}" for number in range(len(SHAPES))],
        budgets=[
            Budget("calls", lambda given: 1, "Put all gradients into one vector first: np.concatenate. Then sum that."),
            Budget("bytes", allreduce_bytes, "Use comm.Allreduce, with a capital A: it sends least."),
        ],
        hints={
            "same number of dimensions|along dimension": "Matrices and vectors do not fit together. Make a vector of "
            "each first: gradient.ravel().",
            "cannot reshape": "A gradient has gradient.size numbers. len(gradient) counts only its rows.",
            f"^3 ranks: .* returns {3 * len(SHAPES)} values": "allreduce adds with +, and + joins lists. Put all "
            "gradients into one vector first: np.concatenate. Then sum that.",
            r"array of shape|returns \w+ value": "Cut the bucket into pieces, and give each the shape of its "
            "gradient: piece.reshape(gradient.shape).",
        } | NO_RESULT,
        slips=[
            Slip(lambda g: [own for (own,) in g], "These are the rank's own gradients. The bucket is a copy: the sums "
                 "are there, so cut them out of it."),
            Slip(lambda g: [from_start(g)] * len(g), "All pieces begin at 0: each must begin where the last one ends."),
            Slip(lambda g: [[total / len(g) for total in summed(g)]] * len(g), "This is the mean: return the sum."),
        ],
    ),
    RankFunction(
        "overlapped", 3, lambda size: [[own, EACH[size]] for own in of_layers(size, [(LENGTH,)] * LAYERS)],
        lambda given: summed_until(given, LAYERS), caller="during_backward",
        budgets=[
            Budget("calls", bucket_count, "Collect `each` gradients, then make one call for them."),
            Budget("least calls", bucket_count, "The buckets are too large: start one as soon as it has `each` "
                   "gradients."),
            Budget("bytes", allreduce_bytes, "Send each gradient once, by Iallreduce."),
            Budget("seconds", overlapped_seconds, "Nothing is sent while the backward computes. Start each bucket "
                   "inside the loop, by Iallreduce, and wait only after the loop."),
        ],
        hints={
            "no rank received|does not wait": WAIT,
            "need at least one array": "The last bucket may be empty: start it only if it has gradients.",
            "has no len|not subscriptable": "`backward` is no list: its gradients do not exist yet. Use `for`.",
            f"shape {(LAYERS - LAYERS % EACH[3]) * LENGTH},": LAST_BUCKET,
            "array of shape|unlike things": "Return one vector, with each gradient once. After a bucket has left, "
            "begin an empty one.",
            "message: expecting": "Iallreduce needs one array, and no list: np.concatenate makes it.",
            r" at \[": WAIT,
        },
        slips=[
            Slip(lambda g: summed_until(g, LAYERS - LAYERS % EACH[len(g)]), LAST_BUCKET),
            Slip(lambda g: summed_until(g, 0), "These are the rank's own gradients: return the buckets that "
                 "Iallreduce has written into."),
        ],
    ),
)  # fmt: skip
