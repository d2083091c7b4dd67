"""Lesson 10: ranks that share the tokens of a long sequence, and tokens that travel to their experts."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Budget, RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import MESSAGES_ONLY, WAITS

TOKENS_OF_RANK, WIDTH = 6, 32

# Ring attention.


def with_queries(size: int) -> list[list[np.ndarray]]:
    """Return each rank's q, k and v. On 5 ranks, scores are so large that their exponentials overflow."""
    q, k, v = np.random.default_rng(size).normal(size=(3, size, TOKENS_OF_RANK, WIDTH)).round(2)
    return [list(own) for own in zip(q * (500 if size == 5 else 1), k, v, strict=True)]


def attention(
    q: np.ndarray, k: np.ndarray, v: np.ndarray, seen: Any = True, scale: float = WIDTH**-0.5, hidden: float = -np.inf
) -> np.ndarray:
    scores = np.where(seen, q @ k.T * scale, hidden)
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    return weights @ v / weights.sum(axis=1, keepdims=True)


def on_one_rank(given: Any, sees: Callable[[Any, Any], Any] = lambda query, key: True, **options: float) -> list[Any]:
    """Return each rank's rows of the attention of the whole sequence; `sees` gets the positions of both tokens."""
    q, k, v = (np.concatenate(blocks) for blocks in zip(*given, strict=True))
    positions = np.arange(len(q))
    return np.split(attention(q, k, v, sees(positions[:, None], positions), **options), len(given))


def block_by_block(given: Any) -> list[np.ndarray]:
    return [np.sum([attention(q, k, v) for _, k, v in given], axis=0) for q, _, _ in given]


def with_own_values(given: Any) -> list[np.ndarray]:
    keys = np.concatenate([k for _, k, _ in given])
    return [attention(q, keys, np.tile(v, (len(given), 1))) for q, _, v in given]


def not_rescaled(given: Any) -> list[np.ndarray]:
    """Return the result of a ring whose earlier sums stay as they are when the highest score rises."""
    results = []
    for rank, (q, _, _) in enumerate(given):
        highest, top, bottom = -np.inf, 0, 0
        for step in range(len(given)):
            _, k, v = given[rank - step]
            scores = q @ k.T / WIDTH**0.5
            highest = np.maximum(highest, scores.max(axis=1, keepdims=True))
            weights = np.exp(scores - highest)
            top, bottom = top + weights @ v, bottom + weights.sum(axis=1, keepdims=True)
        results.append(np.divide(top, bottom))
    return results


def owner(position: Any) -> Any:
    return position // TOKENS_OF_RANK


def wrong_owner(given: Any) -> list[Any]:
    """Return the causal result if the block of rank - step is taken for that of rank + step."""

    def sees(query: Any, key: Any) -> Any:
        return (2 * owner(query) - owner(key)) % len(given) * TOKENS_OF_RANK + key % TOKENS_OF_RANK <= query

    return on_one_rank(given, sees)


def ring_task(name: str, sees: Callable[[Any, Any], Any], slips: list[Slip], hints: dict[str, str]) -> RankFunction:
    block = 8 * TOKENS_OF_RANK * WIDTH
    unscaled = Slip(partial(on_one_rank, sees=sees, scale=1), "Divide the scores by the square root of q.shape[1].")
    return RankFunction(
        name, 3, with_queries, partial(on_one_rank, sees=sees), [*slips, unscaled],
        hints | {
            r"returns -?(nan|inf)": "The scores are large here, and np.exp overflows. Subtract the highest score "
            "so far. Each query has its own.",
            "NoneType": "Sendrecv returns nothing: it writes into its recvbuf.",
            "which has ended": "A rank must pass on every block, also those that it does not need itself.",
            **{pattern: WAITS[pattern] for pattern in ("message: expecting", "ERR_RANK", "deadlock")},
            "array that it sends": "Receive into a new array in each step: np.empty_like(k).",
            "broadcast": "Each query has its own highest score and its own sum: use axis=1, keepdims=True.",
            "expected": "Check three things. There are comm.size steps, and k and v move on between them. Both sums "
            "shrink when the highest score rises. You divide once, after the last step.",
        },
        only=(*MESSAGES_ONLY, "isend", "irecv", "wait", "test"),
        budgets=[
            Budget("bytes", lambda given: 2 * block * (len(given) - 1), "Only k and v travel, comm.size - 1 times: "
                   "after the last step nobody needs them."),
            Budget("growth", lambda given: block / 2, "More ranks must not need more memory on each. Use each block "
                   "when it comes, pass it on, and forget it and its scores."),
        ],
    )  # fmt: skip


RING = ring_task(
    "ring_attention", lambda query, key: True,
    [
        Slip(lambda g: [attention(*own) for own in g], "The queries have seen only the rank's own keys: go on with "
             "the k and v that you have received."),
        Slip(block_by_block, "Each block was divided by its own sum. Add up both sums over all blocks, then divide."),
        Slip(lambda g: [one / len(g) for one in block_by_block(g)], "This is the mean of the blocks' results, but a "
             "block with high scores must count more. Add up both sums over all blocks, then divide."),
        Slip(with_own_values, "The keys have travelled without their values: pass on both k and v."),
        Slip(not_rescaled, "When the highest score rises, the earlier sums must shrink: multiply both by "
             "np.exp(old - new)."),
    ],
    {},
)  # fmt: skip

CAUSAL = ring_task(
    "causal_attention", lambda query, key: key <= query,
    [
        Slip(on_one_rank, "The queries have seen later tokens: set those scores to -np.inf."),
        Slip(partial(on_one_rank, sees=lambda query, key: key % TOKENS_OF_RANK <= query % TOKENS_OF_RANK),
             "Every block has the mask of the rank's own. Compare positions in the whole sequence: the block of rank r "
             "begins at r * len(k)."),
        Slip(partial(on_one_rank, sees=lambda query, key: key >= query), "The mask is the wrong way round: a query "
             "sees the keys before it, and its own."),
        Slip(partial(on_one_rank, sees=lambda query, key: owner(key) <= owner(query)), "The rank's own block needs a "
             "mask, too: it has later tokens."),
        Slip(partial(on_one_rank, sees=lambda query, key: key <= query, hidden=0), "A score of 0 still has a weight, "
             "since np.exp(0) is 1. Set hidden scores to -np.inf."),
        Slip(wrong_owner, "Blocks come from the left: after `step` passes, this rank has that of rank "
             "(comm.rank - step) % comm.size."),
    ],
    {
        r"^3 ranks.* returns nan": "A query has seen no key so far: -inf - -inf is nan. Begin with the rank's own "
        "block, and let each query see its own key.",
    },
)  # fmt: skip

# Experts.

OUTPUTS = 40
"""The columns of an expert's weights. With square ones, a result in the shape of x would pass."""


def with_choices(size: int) -> list[list[np.ndarray]]:
    """Return each rank's x, chosen and w. On 4 ranks no token chooses expert 3, and on 5 rank 1 has no tokens."""
    drawn = np.random.default_rng(size)
    counts = [0 if (size, rank) == (5, 1) else 24 + rank for rank in range(size)]
    return [
        [
            drawn.normal(size=(count, WIDTH)).round(2),
            drawn.integers(3 if size == 4 else size, size=count),
            drawn.normal(size=(WIDTH, OUTPUTS)).round(2),
        ]
        for count in counts
    ]


def routed(given: Any) -> list[np.ndarray]:
    experts = np.array([w for _, _, w in given])
    return [np.einsum("ti,tio->to", x, experts[chosen]) for x, chosen, _ in given]


def route_bytes(given: Any) -> float:
    """Return the most that a rank sends: its tokens for other experts, and its results for other ranks."""
    counts = np.array([np.bincount(chosen, minlength=len(given)) for _, chosen, _ in given])
    np.fill_diagonal(counts, 0)
    return 8 * (OUTPUTS * counts.sum(axis=0) + WIDTH * counts.sum(axis=1)).max()


def sorted_by_expert(given: Any, times: int) -> list[np.ndarray]:
    results = routed(given)
    for _ in range(times):
        results = [y[np.argsort(own[1], kind="stable")] for y, own in zip(results, given, strict=True)]
    return results


def not_sent_back(given: Any) -> list[np.ndarray]:
    return [np.concatenate([x[chosen == rank] for x, chosen, _ in given]) @ own[2] for rank, own in enumerate(given)]


PUT_BACK = "Put each result into the row of its token: y[chosen == expert] = what that expert has sent."

ROUTE = RankFunction(
    "route", 4, with_choices, routed,
    [
        Slip(lambda g: [x @ w for x, _, w in g], "All tokens have gone through this rank's expert: send each to the "
             "rank that it has chosen, and multiply there."),
        Slip(partial(sorted_by_expert, times=1), f"The results are right, but sorted by expert. {PUT_BACK}"),
        Slip(partial(sorted_by_expert, times=2), f"The results are right, but were sorted a second time. {PUT_BACK}"),
        Slip(not_sent_back, "These results belong to the tokens of other ranks: a second alltoall sends them back."),
        Slip(lambda g: [x for x, _, _ in g], "The tokens have come back as they were: the expert must compute x @ w."),
    ],
    {
        r"expecting \d+ items": "alltoall needs a list with one item for each rank, also for an expert that no token "
        "has chosen: use range(comm.size).",
        rf",{OUTPUTS}\).*,{WIDTH}\)|shape \d+ x {WIDTH}, expected": "w is not square, so results and tokens differ "
        "in length: begin with y = np.empty((len(x), w.shape[1])).",
        rf",{WIDTH}\).*,{OUTPUTS}\)": "These are tokens, not results: the expert must compute x @ w before it sends "
        "them back.",
        rf"size \d+ is different from {OUTPUTS}|size {OUTPUTS} is different": "An expert computes tokens @ w, once, in "
        "this order, and without a transpose.",
        "boolean array indexing|shape mismatch": "What a rank receives belongs to other ranks. Send the results back "
        "first: a second alltoall, with one item for each rank, in the order in which they came.",
        "which has ended|different calls": "All ranks must make both calls, also a rank without tokens: its expert "
        "has work.",
        "matmul|arrays to|number of dimensions": "An expert may get no tokens. x[chosen == expert] has the right shape "
        "even then; an empty list has not.",
        "ERR_TRUNCATE|not a multiple|cannot infer": "Alltoall needs equally many tokens for each rank. Here they "
        "differ: use alltoall, with a small a.",
        "^5 ranks: rank 1 returns": "Rank 1 has no tokens here. Its result has no rows, but all columns, and "
        "np.array([]) has none: begin with y = np.empty((len(x), w.shape[1])).",
        "expected": "Check three things. Item r of the first alltoall is x[chosen == r]. The expert multiplies each "
        f"item that comes, and sends it back. {PUT_BACK}",
    },
    budgets=[
        Budget("bytes", route_bytes, "A token goes only to its own expert, and its result comes back: two alltoalls. "
               "The weights stay where they are."),
    ],
)  # fmt: skip

TOKENS = (RING, CAUSAL, ROUTE)
