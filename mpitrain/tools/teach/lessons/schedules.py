"""Lessons 2 to 5, whose exercises are schedules: trees, rings, prices and nodes."""

from math import log, log2

from mpitrain.tools.teach.function_tasks import Alone, Slip
from mpitrain.tools.teach.schedule_tasks import Steps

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
        any_start=True,
        hints=RING | {
            "second time": "Forward the chunk that you have received in the step before: it holds the sum so far.",
            "lacks the data": "Check three things. A rank forwards the chunk that it has received in the step before. "
            "It adds what comes: Reduce, not Copy. There are size - 1 steps.",
        },
    ),
    Steps(
        "my_allgather", "allgather", 3, ("p - 1", LAP), ("n * (p - 1) / p", ONE_CHUNK), peers=NEIGHBOUR,
        any_start=True,
        hints=RING | {"lacks the data": "Forward what has come in the step before, size - 1 times."},
    ),
    Steps(
        "my_allreduce", "allreduce", 3, ("2 * (p - 1)", "Two laps are enough: one to sum, one to tell all."),
        ("2 * n * (p - 1) / p", ONE_CHUNK), peers=NEIGHBOUR,
        hints={ELSEWHERE: "The sum is complete, but not everywhere: let it go around once more. The second lap "
               "begins with the chunk that the first lap has finished."} | RING | {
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
