"""Lesson 11: the gradients of collectives, on a tape. The gradient of each input begins at 1 (`watching.on_tape`)."""

from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Budget, RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import BLOCKS

ROWS, WIDTH, HIDDEN = 8, 24, 5
"""A rank's rows of x, their length, and its share of the hidden numbers."""


def drawn(size: int, *shapes: tuple[int, int]) -> list[list[np.ndarray]]:
    """Return each rank's gradient of the result, and its inputs."""
    numbers = np.random.default_rng(size)
    return [[numbers.normal(size=shape).round(3) for shape in shapes] for _ in range(size)]


def gathered(given: Any, item: int, axis: int = 0) -> np.ndarray:
    return np.concatenate([own[item] for own in given], axis)


def scattered(given: Any, item: int) -> list[np.ndarray]:
    """Return each rank's rows of the sum over the ranks."""
    return np.split(np.sum([own[item] for own in given], axis=0), len(given))


def own_rows(given: Any, item: int) -> list[np.ndarray]:
    return [np.split(own[item], len(given))[rank] for rank, own in enumerate(given)]


def in_own_rows(given: Any) -> list[np.ndarray]:
    """Return the gradient of a whole x for which each rank has only its own rows of y.gradient."""
    owners = np.arange(len(given) * ROWS)[:, None] // ROWS
    return [1 + gathered(given, 0) * (owners == rank) for rank in range(len(given))]


def two_layers(given: Any, relu: bool = True) -> list[tuple[np.ndarray, ...]]:
    """Return each rank's part of what one rank computes: y, and the gradients of x, w and v."""
    dy, x, w, v = gathered(given, 0), gathered(given, 1), gathered(given, 2, axis=1), gathered(given, 3)
    passes = (x @ w > 0) | (not relu)
    hidden, dz = x @ w * passes, dy @ v.T * passes
    wholes = (hidden @ v, 0), (1 + dz @ w.T, 0), (1 + x.T @ dz, 1), (1 + hidden.T @ dy, 0)
    return list(zip(*(np.split(whole, len(given), axis) for whole, axis in wholes), strict=True))


def own_parts_only(given: Any) -> list[np.ndarray]:
    return [np.maximum(0, x @ w) @ v for _, x, w, v in given]


def not_summed(given: Any) -> list[np.ndarray]:
    return [np.maximum(0, gathered(given, 1) @ w) @ v for _, _, w, v in given]


def moved(calls: int) -> Any:
    """Return a function for the bytes that a rank sends in so many allgathers or reduce-scatters."""
    return lambda given: calls * 8 * ROWS * WIDTH * (len(given) - 1)


def untouched(given: Any) -> list[np.ndarray]:
    return [np.ones_like(own[1]) for own in given]


NAMES = ("y.array", "x.gradient")
NOT_ADDED = "Nothing was added to x.gradient. Is the backward on the tape, and does it read y.gradient when it runs?"
REPLACED = "x.gradient has lost what other uses of x had added: write +=, not =."
ON_TAPE = {
    "for @": "Values have no @: write matmul(tape, x, w).",
    "expected a Value": "The next operation needs a Value, for its gradient: return y, not y.array.",
    "expected functions": "Put the function itself on the tape, without calling it: tape.append(backward).",
    "expecting buffer|'Value'|attribute '(array|gradient)'": "MPI and NumPy work on arrays: x.array and y.gradient. "
    "The operations of the tape work on Values.",
} | BLOCKS

TAPE = (
    RankFunction(
        "all_gather", 3, lambda size: drawn(size, (size * ROWS, WIDTH), (ROWS, WIDTH)),
        lambda given: [(gathered(given, 1), 1 + own) for own in scattered(given, 0)], parts=NAMES, caller="on_tape",
        budgets=[Budget("bytes", moved(2), "A rank needs only its own rows of the sum. Reduce_scatter_block sends half "
                        "as much as Allreduce.")],
        hints=ON_TAPE | {
            "broadcast": "y.gradient has the rows of all ranks, x.gradient only those of this rank: reduce-scatter it.",
            "y.array: .* shape": "y has the rows of all ranks, one below the other.",
        },
        slips=[
            Slip(lambda g: [1 + own for own in own_rows(g, 0)], "This is only what this rank has done with x. All "
                 "ranks have used x: sum their gradients for these rows, by a reduce-scatter.", 1),
            Slip(lambda g: [1 + own / len(g) for own in scattered(g, 0)], "This is the mean: the gradients of several "
                 "uses are added.", 1),
            Slip(lambda g: scattered(g, 0), REPLACED, 1),
            Slip(untouched, NOT_ADDED, 1),
        ],
    ),
    RankFunction(
        "reduce_scatter", 3, lambda size: drawn(size, (ROWS, WIDTH), (size * ROWS, WIDTH)),
        lambda given: [(own, 1 + gathered(given, 0)) for own in scattered(given, 1)], parts=NAMES, caller="on_tape",
        budgets=[Budget("bytes", moved(2), "One Reduce_scatter_block in the forward and one Allgather in the backward "
                        "are enough. Allreduce sends twice as much as either.")],
        hints=ON_TAPE | {
            "broadcast": "x.gradient has the rows of all ranks, y.gradient only those of this rank: allgather it.",
            "y.array: .* shape": "y has only this rank's rows of the sum.",
        },
        slips=[
            Slip(lambda g: own_rows(g, 1), "These are rows of this rank's x: y has the sum over all ranks.", 0),
            Slip(in_own_rows, "Only this rank's rows have a gradient. The other rows of x have gone into the results "
                 "of other ranks: allgather y.gradient.", 1),
            Slip(lambda g: [1 + gathered(g, 0) / len(g)] * len(g), "Each term of a sum gets the whole gradient: do not "
                 "divide.", 1),
            Slip(lambda g: [1 + np.tile(own[0], (len(g), 1)) for own in g], "This is the rank's own y.gradient, "
                 "repeated. Each rank has a different one: allgather them.", 1),
            Slip(lambda g: [gathered(g, 0)] * len(g), REPLACED, 1),
            Slip(untouched, NOT_ADDED, 1),
        ],
    ),
    RankFunction(
        "two_layers", 4, lambda size: drawn(size, (ROWS, WIDTH), (ROWS, WIDTH), (WIDTH, HIDDEN), (HIDDEN, WIDTH)),
        two_layers, parts=(*NAMES, "w.gradient", "v.gradient"), caller="on_tape",
        budgets=[Budget("bytes", moved(4), "One all_gather before the first layer and one reduce_scatter after the "
                        "second are enough: nothing is sent between the layers.")],
        hints=ON_TAPE | {
            "matmul": "Do not gather the weights: each rank multiplies all rows of x by its own part of w.",
            "y.array: .* shape": "Begin with all_gather, so that each rank has all rows. End with reduce_scatter.",
            "y.array": "The order is: all_gather, matmul with w, relu, matmul with v, reduce_scatter.",
        },
        slips=[
            Slip(own_parts_only, "The rank's rows have met only its own part of the weights. Gather all rows first, "
                 "and sum the parts at the end.", 0),
            Slip(not_summed, "This is a part of each sum, for all rows: end with reduce_scatter.", 0),
            Slip(lambda g: [own[0] for own in two_layers(g, relu=False)], "The relu between the layers is missing.", 0),
            Slip(untouched, "The gradient does not reach x: some step is not on the tape. Use all_gather, matmul, relu "
                 "and reduce_scatter for all steps, and no call of comm or NumPy.", 1),
        ],
    ),
)  # fmt: skip
