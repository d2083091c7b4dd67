"""Lesson 1: messages and deadlock. Later lessons use its hints for MPI's calls, too."""

from itertools import accumulate, pairwise

import numpy as np

from mpitrain.tools.teach.function_tasks import RankFunction, Slip


def vectors(size: int) -> list[list[np.ndarray]]:
    length = 3 if size == 3 else 2 + size % 4  # another one for nearly every size
    return [[np.arange(length) + 10.0 ** (rank % 3) * (rank + 1)] for rank in range(size)]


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
BLOCKS = {
    "ERR_TRUNCATE|mismatch in send|cannot infer count|not a multiple": "Check both arrays. In "
    "Allgather(part, whole) and Reduce_scatter_block(whole, part), the whole has comm.size times the rows of a part.",
    r"NoneType|dtype\('O'\)|not have enough dimensions|has nothing": "Calls in capitals return nothing: they write "
    "into their second array.",
    r"single integer, got '[\d.]+'|'float' object cannot be interpreted|slice indices must be": "Lengths and positions "
    "are whole numbers: divide by //, not by /.",
    "which has ended|different calls": "All ranks must make the same calls, in the same order.",
    "not contiguous": "MPI needs one piece of memory: cut by rows, or take np.ascontiguousarray.",
}
ONE_ARRAY = "All these rows are one array: receive into another one each time."
MESSAGES_ONLY = ("send", "recv", "sendrecv")

MESSAGES = (
    RankFunction(
        "shift", 4, vectors, lambda given: [given[rank - 1][0] for rank in range(len(given))], hints=WAITS,
        only=MESSAGES_ONLY,
        slips=[
            Slip(lambda g: [g[(rank + 1) % len(g)][0] for rank in range(len(g))],
                 "This comes from the next rank. The rank before is (comm.rank - 1) % comm.size."),
            Slip(lambda g: [own for (own,) in g], "This is the rank's own array: return the one that it has received."),
        ],
    ),
    RankFunction(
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
    RankFunction(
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
