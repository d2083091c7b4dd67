"""The eight lessons: what is to be filled in, how it is marked, and the hints for wrong answers that many give."""

import re
from collections.abc import Mapping, Sequence
from importlib.resources import files
from itertools import accumulate, pairwise
from math import log, log2
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.teach.marking import Alone, OnRanks, Slip, Stages, Steps, Task


class Lesson(NamedTuple):
    """`folder`: in docs/course. `file`: the exercise there."""

    title: str
    folder: str
    file: str
    tasks: Sequence[Task]

    def read(self, name: str) -> bytes:
        """A file of the lesson."""
        return files("mpitrain.course").joinpath(self.folder, name).read_bytes()


# What functions are given: numbers that tell ranks apart, the same each time.


def vectors(size: int) -> list[list[np.ndarray]]:
    length = 3 if size == 3 else 2 + size % 4  # another one for nearly every size
    return [[np.arange(length) + 10.0 ** (rank % 3) * (rank + 1)] for rank in range(size)]


def samples(size: int, counts: Sequence[int]) -> list[tuple[np.ndarray, np.ndarray]]:
    """(x, y) of each rank, with two features."""
    drawn = np.random.default_rng(size)
    return [(drawn.normal(size=(count, 2)), drawn.normal(size=count)) for count in counts]


def matrices(size: int) -> tuple[np.ndarray, np.ndarray]:
    """x and w, whose inner side the ranks can share."""
    drawn = np.random.default_rng(size)
    return drawn.normal(size=(3, 2 * size)), drawn.normal(size=(2 * size, 2 * size))


# 1: messages and deadlock.

WAITS = {
    r"rank (\d+) waits for rank \1\b": "A rank that sends to itself waits for ever: copy its own array.",
    r"NoneType|unlike things|returns nan|dtype\('O'\)": "Recv returns nothing: it writes into the array that it is "
    "given.",
    "not contiguous": "A column is not one piece of memory: receive into a row.",
    "message: expecting": "Recv needs an array to write into, such as np.empty_like(mine), and no number or list. In "
    "Sendrecv, write recvbuf=: comm.Sendrecv(mine, dest=..., recvbuf=theirs, source=...).",
    "any rank": "A source of -1 means any rank. Rank 0 has no rank before it, so it must not receive.",
    "ERR_TRUNCATE|cannot map": "The array must be of the message's length and type: np.empty_like(mine). What Send "
    "has sent needs Recv; what send (with a small s) has sent needs recv.",
    "[Uu]npickl|invalid load key": "What Send has sent needs Recv; what send (with a small s) has sent needs recv.",
    "setting an array element|scalar buffer": "A matrix has two sides: np.empty((comm.size, len(mine))).",
    "ERR_RANK": "Ranks are counted from 0 to comm.size - 1: (comm.rank + 1) % comm.size is the next one.",
    "tag [1-9]": "Both sides of a message must name the same tag: or leave tags out.",
    "which has ended": "Others wait for a message of this rank: it must send before it returns.",
    "deadlock": "Each message needs two ranks at the same time: one sends to the other, which receives from it. If all "
    "send first, or all receive first, nobody continues. Sendrecv does both at once.",
}
NO_RESULT = {
    "arrays to stack|expecting buffer": "gather and Allreduce work on arrays: np.array([number]) is one. And gather "
    "returns something at rank 0 only: allgather does so at all ranks.",
    "which has ended": "All ranks must make the same calls, also those without samples.",
    "mismatch in send and receive": "Both arrays must have one type. To sum in place: "
    "comm.Allreduce(MPI.IN_PLACE, array).",
    r"NoneType|__array_function__|rank [1-9]\d* returns nothing": "Allreduce returns nothing: it writes into the array "
    "that it is given. gather and reduce return something at rank 0 only: allgather and allreduce do so at all ranks.",
}
ONE_ARRAY = "All these rows are one array: receive into another one each time."
MESSAGES_ONLY = ("send", "recv", "sendrecv")

MESSAGES = (
    OnRanks(
        "shift", 4, vectors, lambda given: [given[rank - 1][0] for rank in range(len(given))], hints=WAITS,
        only=MESSAGES_ONLY,
        slips=[
            Slip(lambda g: [g[(rank + 1) % len(g)][0] for rank in range(len(g))],
                 "This comes from the next rank. The rank before is (comm.rank - 1) % comm.size."),
            Slip(lambda g: [own for (own,) in g], "This is the rank's own array: return the one that it has received."),
        ],
    ),
    OnRanks(
        "running_sum", 3, vectors, lambda given: list(accumulate(own for (own,) in given)),
        hints=WAITS | {"ERR_RANK": "Receive from comm.rank - 1 and send to comm.rank + 1, where there is such a rank: "
                       "the last one has no next."},
        only=MESSAGES_ONLY,
        slips=[
            Slip(lambda g: [sum(own for (own,) in g)] * len(g), "This is the sum of all ranks: stop at this one."),
            Slip(lambda g: [g[0][0] * 2**rank for rank in range(len(g))],
                 "Recv has overwritten mine: after `total = mine` both names are one array. Take mine.copy()."),
            Slip(lambda g: [g[0][0], *(a[0] + b[0] for a, b in pairwise(g))],
                 "Pass on the sum so far, and not only this rank's own array."),
        ],
    ),
    OnRanks(
        "collect", 3, vectors, lambda given: [np.array([own for (own,) in given]), *[None] * (len(given) - 1)],
        hints=WAITS | {r"rank (\d+) waits for rank \1\b": "Only rank 0 receives, and copies its own array."},
        only=MESSAGES_ONLY,
        slips=[
            Slip(lambda g: [np.array([0 * g[0][0], *(own for (own,) in g[1:])]), *[None] * (len(g) - 1)],
                 "Row 0 is missing: rank 0 sends nothing to itself, so copy its own array."),
            Slip(lambda g: [np.concatenate([own for (own,) in g]), *[None] * (len(g) - 1)],
                 "The numbers are right, but in one long row: make a matrix with a row for each rank."),
            Slip(lambda g: [np.array([g[0][0], *[g[-1][0]] * (len(g) - 1)]), *[None] * (len(g) - 1)], ONE_ARRAY),
            Slip(lambda g: [np.array([g[-1][0]] * len(g)), *[None] * (len(g) - 1)], ONE_ARRAY),
        ],
    ),
)  # fmt: skip

# 2: broadcast trees.

NOT_THERE = "A rank can only send on what it has received in an earlier step."
OTHER_ROOT = "The root need not be rank 0: count ranks from the root."
DOUBLE = "Let every rank that has the data send them on in each round: then 2, 4, 8, ... ranks have them."

TREES = (
    Steps(
        "my_bcast", "bcast", 5, ("ceil_log2(p)", DOUBLE),
        hints={
            "root=[1-9]": OTHER_ROOT, "holds nothing yet": NOT_THERE,
            "sends to .*(has ended|but ranks are)": "In the last round there may be no rank left to send to.",
        },
    ),
    Steps(
        "my_reduce", "reduce", 5, ("ceil_log2(p)", "Halve the number of ranks that have a sum in each round."),
        hints={
            "root=[1-9]": OTHER_ROOT,
            "waits for .* whose program has ended": "A rank that has sent its sum is finished: return.",
            "sends to .* whose program has ended": "A rank sends its sum once, and is finished then: return.",
            "^.* 3 ranks.* never sends|but ranks are": "Not every rank has a partner in each round.",
            "second time": "Each rank sends its sum once, and only after it has added all that came.",
            "lacks the data": "Copy replaces what is there. To add, use Reduce; and add before the sum is sent on.",
        },
    ),
)  # fmt: skip

# 3: ring allreduce.

LAP = "A chunk that goes around passes size - 1 links: so there are size - 1 steps."
RING = {
    "sends to itself": "A chunk passes size - 1 links: so there are size - 1 steps, and none with one rank.",
    "names chunk": "Chunks are counted around the ring, as ranks are: use % size.",
    "adds to .* holds nothing yet": "There is nothing to add to: use Copy.",
    "second time": "In the first lap sums grow: Reduce. In the second lap finished sums go around: Copy.",
    "lacks the data": LAP,
    "holds nothing yet": "In step k a rank forwards the chunk that it has received in the step before.",
    "Both must name": "If you send chunk 3, your right neighbour must receive into chunk 3.",
    "yields a generator|'Algorithm' object": "To do the steps of another function: "
    "yield from my_reduce_scatter(rank, size).",
}

ONE_CHUNK = "Send one chunk in each step."
NEIGHBOUR = ("1", "In a ring, a rank sends to its right neighbour only.")
ELSEWHERE = r"; rank \d+ had the full sum"

RINGS = (
    Steps(
        "my_reduce_scatter", "reduce_scatter", 4, ("p - 1", LAP), ("n * (p - 1) / p", ONE_CHUNK), peers=NEIGHBOUR,
        hints={ELSEWHERE: "The sum is complete, but at another rank: start with another chunk."} | RING | {
            "second time": "Forward the chunk that you have received in the step before: it holds the sum so far.",
            "lacks the data": "Check three things. A rank forwards the chunk that it has received in the step before. "
            "It adds what comes: Reduce, not Copy. There are size - 1 steps.",
        },
    ),
    Steps(
        "my_allgather", "allgather", 3, ("p - 1", LAP), ("n * (p - 1) / p", ONE_CHUNK), peers=NEIGHBOUR,
        hints=RING | {"lacks the data": "Forward what has come in the step before, size - 1 times."},
    ),
    Steps(
        "my_allreduce", "allreduce", 3, ("2 * (p - 1)", "Two laps are enough: one to sum, one to tell all."),
        ("2 * n * (p - 1) / p", ONE_CHUNK), peers=NEIGHBOUR,
        hints={ELSEWHERE: "The sum is complete, but not everywhere: let it go around once more."} | RING | {
            "second time": "First comes the lap that sums, by Reduce, then the one that hands out the sums, by Copy: "
            "my_reduce_scatter, then my_allgather.",
            "lacks the data": "Two laps are needed, of size - 1 steps each. Is there a `yield from` before both?",
        },
    ),
)  # fmt: skip

# 4: recursive doubling, and prices.

COSTS = [(p, n, 2e-6, 1e-10, 5e-11) for p in (2, 4, 16) for n in (0, 1000, 10**8)]


def doubling_seconds(p: int, n: float, alpha: float, beta: float, gamma: float) -> float:
    return log2(p) * (alpha + (beta + gamma) * n)


def ring_seconds(p: int, n: float, alpha: float, beta: float, gamma: float) -> float:
    return (p - 1) * (2 * (alpha + beta * n / p) + gamma * n / p)


def equal_size(p: int, alpha: float, beta: float, gamma: float) -> float:
    fixed = ring_seconds(p, 0, alpha, beta, gamma) - doubling_seconds(p, 0, alpha, beta, gamma)
    return fixed / (doubling_seconds(p, 1, 0, beta, gamma) - ring_seconds(p, 1, 0, beta, gamma))


PRICES = (
    Steps(
        "my_allreduce", "allreduce", 4, ("log2(p)", "Exchange all that a rank has, with one partner in each round."),
        sizes=(1, 2, 4, 8, 16),
        hints={
            "second time": "The partner must know nothing that this rank knows: take 1, 2, 4, ... ranks apart.",
            "lacks the data": "Go on until the distance is half of the ranks.",
            "waits for|but ranks are": "Both partners must name each other: rank ^ distance is the same pair seen from "
            "both sides.",
        },
    ),
    Alone(
        "doubling_seconds", 2, COSTS, lambda cases: [doubling_seconds(*case) for case in cases],
        slips=[
            Slip(lambda cases: [log2(p) * (a + b * n) for p, n, a, b, g in cases], "Adding takes time, too: gamma."),
            Slip(lambda cases: [log2(p) * a + (b + g) * n for p, n, a, b, g in cases],
                 "In every round a rank sends n bytes, and adds n bytes."),
            Slip(lambda cases: [p * (a + (b + g) * n) for p, n, a, b, g in cases], "There are log2(p) rounds, not p."),
            Slip(lambda cases: [log(p) * (a + (b + g) * n) for p, n, a, b, g in cases], "Take log2(p), not log(p)."),
        ],
    ),
    Alone(
        "ring_seconds", 2, COSTS, lambda cases: [ring_seconds(*case) for case in cases],
        slips=[
            Slip(lambda cases: [2 * (p - 1) * (a + (b + g) * n / p) for p, n, a, b, g in cases],
                 "Only the first lap adds: the second one copies finished sums."),
            Slip(lambda cases: [(p - 1) * (2 * (a + b * n) + g * n) for p, n, a, b, g in cases],
                 "A message is one chunk: n / p bytes."),
        ],
    ),
    Alone(
        "equal_size", 2, [(p, 2e-6, 1e-10, 5e-11) for p in (4, 8, 1024)],
        lambda cases: [equal_size(*case) for case in cases],
    ),
)  # fmt: skip

# 5: hierarchies.

SMALLER = "The last node may have fewer ranks: end at min(first + NODE, size)."
ONCE = "Send to one rank of each other node, and let that rank pass the data on inside its node."

NODES = (
    Steps("my_bcast", "bcast", 5, far=("min(1, (p - 1) // 4)", ONCE), sizes=(1, 3, 4, 5, 8, 11, 16),
          hints={"holds nothing yet": NOT_THERE, "but ranks are": SMALLER,
                 "waits for": "Who has the data first in a node? The root in its own node, else the first rank."}),
    Steps("my_allreduce", "allreduce", 5, far=("max(min(1, (p - 1) // 4), (p - 1) // 4)", ONCE),
          sizes=(1, 3, 4, 5, 8, 11, 16),
          hints={"but ranks are": SMALLER,
                 "second time": "Each rank's data may be added once: first in its node, then its node's sum at rank 0.",
                 "lacks the data": "Sum inside the nodes first. Then sum at rank 0, and send the total back."}),
)  # fmt: skip

# 6: data-parallel training.

COUNTS = {1: [4], 2: [3, 2], 3: [2, 0, 5], 4: [1, 2, 3, 4], 5: [2, 2, 2, 2, 2], 8: [1, 1, 0, 2, 1, 3, 1, 1]}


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
    OnRanks(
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
    OnRanks(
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
    OnRanks(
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

# 7: networks that are too large for one rank.


def cut_by_columns(size: int) -> list[list[np.ndarray]]:
    x, w = matrices(size)
    return [[x, part] for part in np.split(w, size, axis=1)]


def cut_by_rows(size: int) -> list[list[np.ndarray]]:
    x, w = matrices(size)
    return [[a, b] for a, b in zip(np.split(x, size, axis=1), np.split(w, size), strict=True)]


PARALLEL = (
    OnRanks(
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
    OnRanks(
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
            "waits for ever": "F3 must wait for F3 of the stage before, and B3 for B3 of the next one.",
            "keeps": "Begin the backwards early: then do one forward and one backward in turn.",
            "units of time": "Before its first backward, a stage does one forward, and one more for each later stage.",
        },
    ),
)  # fmt: skip

# 8: gossip.


def neighbours(size: int) -> np.ndarray:
    """Equal parts of a rank's own value and of those of its neighbours."""
    heard = np.array([[(rank - other) % size in (0, 1, size - 1) for other in range(size)] for rank in range(size)])
    return heard / heard.sum(axis=1, keepdims=True)


GOSSIP = (
    Steps(
        "my_ring", "gossip", 5, ("1 if p > 1 else 0", "One round is asked for: one Step with both messages."),
        weights=neighbours,
        hints={
            "^2 ranks": "Two ranks have one neighbour each: take 1/2 of its value.",
            "the weights of|ends with": "Each of the three values is to count 1/3. The first Reduce takes 1/2 of what "
            "comes, the second 1/3.",
            "waits for": "Both neighbours receive from this rank: send to both in the same Step.",
        },
    ),
    Steps(
        "my_exponential", "gossip", 5, ("ceil_log2(p)", "Double the distance in each round."),
        ("n * ceil_log2(p)", "One message in each round is enough."), sizes=(1, 2, 4, 8, 16),
        weights=lambda size: np.full((size, size), 1 / size),
        hints={
            "the weights of|^2 ranks": "Half of what comes, half of what is there: weight=Fraction(1, 2).",
            "rank 0 ends with": "The distance must double in each round: then no rank hears the same value twice.",
            "waits for": "If every rank hears the one on its left, every rank sends to its right.",
        },
    ),
)  # fmt: skip


LESSONS: Mapping[int, Lesson] = {
    1: Lesson("Messages and deadlock", "1_messages", "my_messages.py", MESSAGES),
    2: Lesson("Broadcast trees", "2_trees", "my_trees.py", TREES),
    3: Lesson("Ring allreduce", "3_ring", "my_ring.py", RINGS),
    4: Lesson("Recursive doubling and prices", "4_prices", "my_prices.py", PRICES),
    5: Lesson("Hierarchies", "5_nodes", "my_nodes.py", NODES),
    6: Lesson("Data-parallel training by hand", "6_sgd", "my_sgd.py", SGD),
    7: Lesson("Tensor and pipeline parallelism", "7_parallel", "my_parallel.py", PARALLEL),
    8: Lesson("Gossip", "8_gossip", "my_gossip.py", GOSSIP),
}


def lesson_of(path: Path) -> int:
    """Return the lesson of a file, by its name, its first lines or its functions. `UsageError` if none tells."""
    if path.suffix == ".ipynb":
        raise UsageError(f"{path}: this is a notebook: expected the exercise, such as my_ring.py")
    for number, lesson in LESSONS.items():
        named = rf"{Path(lesson.file).stem}[ ()\d-]*\.py$"  # "Ana_my_ring (1).py"
        if re.search(named, path.name, re.IGNORECASE) and path.exists():
            return number
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}; `mpitrain teach start 3` makes an exercise") from None
    if (found := re.search(r"Lesson (\d)", text)) and int(found[1]) in LESSONS:
        return int(found[1])
    defined = set(re.findall(r"^def (\w+)", text, re.MULTILINE))
    for number, lesson in LESSONS.items():
        if 2 * sum(task.name in defined for task in lesson.tasks) > len(lesson.tasks):
            return number
    raise UsageError(f'{path}: expected "Lesson 1" to "Lesson {len(LESSONS)}" in its first line, as in the exercise')
