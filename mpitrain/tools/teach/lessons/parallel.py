"""Lesson 7: layers that are cut by columns and by rows, and a pipeline."""

import numpy as np

from mpitrain.tools.teach.function_tasks import RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import NO_RESULT
from mpitrain.tools.teach.pipeline_task import Stages


def matrices(size: int) -> tuple[np.ndarray, np.ndarray]:
    """x and w, whose inner side the ranks can share."""
    drawn = np.random.default_rng(size)
    return drawn.normal(size=(3, 2 * size)), drawn.normal(size=(2 * size, 2 * size))


def cut_by_columns(size: int) -> list[list[np.ndarray]]:
    x, w = matrices(size)
    return [[x, part] for part in np.split(w, size, axis=1)]


def cut_by_rows(size: int) -> list[list[np.ndarray]]:
    x, w = matrices(size)
    return [[a, b] for a, b in zip(np.split(x, size, axis=1), np.split(w, size), strict=True)]


PARALLEL = (
    RankFunction(
        "by_columns", 3, cut_by_columns, lambda given: [np.concatenate([x @ w for x, w in given], axis=1)] * len(given),
        hints=NO_RESULT,
        slips=[
            Slip(lambda g: [x @ w for x, w in g], "These are the rank's own columns: gather those of all ranks."),
            Slip(lambda g: [np.concatenate([x @ w for x, w in g])] * len(g),
                 "The parts stand one below the other: they are columns, so put them side by side (axis=1)."),
            Slip(lambda g: [sum(x @ w for x, w in g)] * len(g),
                 "Here the parts are different columns of the result: gather them, do not add them."),
        ],
    ),
    RankFunction(
        "by_rows", 3, cut_by_rows, lambda given: [sum(x @ w for x, w in given)] * len(given), hints=NO_RESULT,
        slips=[
            Slip(lambda g: [x @ w for x, w in g], "This is a part of each sum: add the parts of all ranks."),
            Slip(lambda g: [sum(x @ w for x, w in g) / len(g)] * len(g), "This is the mean: a product needs the sum."),
            Slip(lambda g: [np.concatenate([x @ w for x, w in g], axis=1)] * len(g),
                 "Here each rank has a part of every sum: add the parts, do not gather them."),
        ],
    ),
    Stages(
        "my_pipeline", 4,
        hints={
            "expected F0 to": "The number of microbatches varies, and the first is 0: use range(microbatches).",
            "its own": "A stage can do B3 only after its own F3.",
            "deadlock": "F3 waits for F3 of the stage before, and B3 for B3 of the next one. So before a backward, a "
            "stage must do at least the forwards that the next stage does before that backward.",
            "keeps": "Begin the backwards early: then do one forward and one backward in turn.",
            "units of time": "Before its first backward, a stage does one forward, and one more for each later stage.",
        },
    ),
)  # fmt: skip
