"""The second part of lesson 3: the ring and a tree, by MPI's own messages on arrays."""

from math import ceil, log2
from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Budget, RankFunction
from mpitrain.tools.teach.lessons.messages import MESSAGES_ONLY, WAITS
from mpitrain.tools.teach.lessons.schedules import LAP, ONE_CHUNK
from mpitrain.tools.teach.watching import BYTES_PER_SECOND

SIZES = (3, 2, 4, 5, 7, 8, 16, 1)

CALLS = (*MESSAGES_ONLY, "isend", "irecv", "wait", "test")


def gradients(size: int, length: int = 264) -> list[list[np.ndarray]]:
    """Return each rank's array. 264 numbers cannot be cut into equal chunks on 5, 7 and 16 ranks.

    They are no whole numbers, so a buffer of integers spoils the sum.
    """
    return [[own] for own in np.random.default_rng(size).integers(1, 100, (size, length)) + 0.5]


def sums(given: Any) -> list[np.ndarray]:
    return [np.sum([own for (own,) in given], axis=0)] * len(given)


def ring_bytes(given: Any) -> int:
    """Return the bytes of two laps of the longest chunk."""
    return 2 * (len(given) - 1) * np.array_split(given[0][0], len(given))[0].nbytes


def levels(given: Any) -> int:
    return ceil(log2(len(given)))


def tree_seconds(given: Any) -> float:
    """Return the time up and down a tree in which each rank has two children: a binomial tree takes half of it."""
    return 4 * levels(given) * given[0][0].nbytes / BYTES_PER_SECOND


UNEQUAL = "Chunks may differ in length: cut with np.array_split, and receive into np.empty_like of the right chunk."
HALVE = "Halve the number of ranks that have a sum in each round. Then double the number of those that have the total."

SENDRECV = (
    RankFunction(
        "ring_allreduce",
        5,
        gradients,
        sums,
        hints={"ERR_TRUNCATE|equal division|could not be broadcast|cannot reshape|shape": UNEQUAL}
        | WAITS
        | {"returns [^n]": "Add in the first lap, by +=, and replace in the second. Send on the chunk that came last."},
        only=CALLS,
        budgets=[Budget("bytes", ring_bytes, ONE_CHUNK), Budget("messages", lambda given: 2 * (len(given) - 1), LAP)],
        sizes=SIZES,
    ),
    RankFunction(
        "tree_allreduce",
        5,
        gradients,
        sums,
        hints=WAITS
        | {
            "ERR_RANK": "Not every rank has a partner in each round: is rank + distance below comm.size?",
            "returns [^n]": "Add all that comes before you send the sum up. Then pass the total down the same tree.",
        },
        only=CALLS,
        budgets=[
            Budget("messages", levels, HALVE),
            Budget("bytes", lambda given: levels(given) * given[0][0].nbytes, "A message is the array, once."),
            Budget("seconds", tree_seconds, HALVE),
        ],
        sizes=SIZES,
    ),
)
