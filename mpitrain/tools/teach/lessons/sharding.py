"""Lesson 9: the optimiser's state, the gradients and the parameters, each cut into a part for each rank."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from mpitrain.tools.teach.function_tasks import Budget, RankFunction, Slip
from mpitrain.tools.teach.lessons.messages import BLOCKS

LAYERS = 12

# The optimiser's state.


def with_state(size: int) -> list[list[Any]]:
    """Return each rank's w, g, m and lr."""
    drawn = np.random.default_rng(size)
    w, m = drawn.normal(size=(2, 960)).round(2)
    return [[w, drawn.normal(size=len(w)).round(2), own, 0.1] for own in np.split(m, size)]


def stepped(given: Any, gradient: np.ndarray, decay: float = 0.9) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return each rank's w and m after one rank has taken the whole step."""
    w, _, _, lr = given[0]
    m = decay * np.concatenate([own[2] for own in given]) + gradient
    return [(w - lr * m, own) for own in np.split(m, len(given))]


def total(given: Any) -> np.ndarray:
    return np.sum([own[1] for own in given], axis=0)


def own_gradients(given: Any) -> np.ndarray:
    """Return the gradient in which each part is only its owner's."""
    return np.concatenate([np.split(own[1], len(given))[rank] for rank, own in enumerate(given)])


def only_own_part(given: Any) -> list[np.ndarray]:
    """Return each rank's w, in which only its own part has changed."""
    old, new = given[0][0], stepped(given, total(given))[0][0]
    return [np.where(np.arange(len(old)) * len(given) // len(old) == rank, new, old) for rank in range(len(given))]


def from_first_part(given: Any) -> list[np.ndarray]:
    """Return w as if every rank had taken the first part of it."""
    old, new = given[0][0], stepped(given, total(given))[0][0]
    return [new - old + np.tile(np.split(old, len(given))[0], len(given))] * len(given)


# The gradients and the parameters.


def with_weights(size: int) -> list[list[Any]]:
    """Return each rank's weights, x and y."""
    drawn, width = np.random.default_rng(size), 24 - 24 % size
    weights = list(drawn.normal(0, 0.3, (LAYERS, width, width)).round(2))
    return [[weights, *drawn.normal(size=(2, 2, width)).round(2)] for _ in range(size)]


def with_parts(size: int) -> list[list[Any]]:
    return [[rows(weights, rank, size), x, y] for rank, (weights, x, y) in enumerate(with_weights(size))]


def rows(matrices: Sequence[np.ndarray], rank: int, size: int) -> list[np.ndarray]:
    return [np.split(matrix, size)[rank] for matrix in matrices]


def gradients(weights: Sequence[np.ndarray], x: np.ndarray, y: np.ndarray, stale: bool = False) -> list[np.ndarray]:
    """Return what the exercise's `gradients` returns; if `stale`, each backward takes the last layer's weights."""
    inputs, found = [], []
    for w in weights:
        inputs.append(x)
        x = np.tanh(x @ w)
    dy = x - y
    for w, x in zip([weights[-1]] * LAYERS if stale else weights[::-1], inputs[::-1], strict=True):
        dz = dy * (1 - np.tanh(x @ w) ** 2)
        found.append(x.T @ dz)
        dy = dz @ w.T
    return found[::-1]


def on_one_rank(given: Any, stale: bool = False) -> list[np.ndarray]:
    """Return the whole gradients for the samples of all ranks."""
    weights, x, y = zip(*with_weights(len(given)), strict=True)
    return gradients(weights[0], np.concatenate(x), np.concatenate(y), stale)


def parts(change: Callable[[list[np.ndarray], int], Any] = lambda whole, size: whole, stale: bool = False) -> Any:
    """Return a function that gives each rank its rows of the gradients, after a `change` of them."""

    def results(given: Any) -> list[list[np.ndarray]]:
        whole = change(on_one_rank(given, stale), len(given))
        return [rows(whole, rank, len(given)) for rank in range(len(given))]

    return results


def layer_bytes(given: Any) -> int:
    return 8 * given[0][1].shape[1] ** 2


def one_way(given: Any) -> float:
    """Return the bytes that a rank sends in a reduce-scatter or an allgather of each layer."""
    return LAYERS * layer_bytes(given) * (len(given) - 1) / len(given)


def memory(given: Any) -> float:
    """Return room for the rank's parts of all gradients and a copy, for 4 whole layers, and for the layers' inputs."""
    return (2 * LAYERS / len(given) + 4) * layer_bytes(given) + 2 * LAYERS * given[0][1].nbytes


NOT_SUMMED = "This is the gradient of the rank's own samples: Reduce_scatter_block sums those of all ranks."
MEAN = "This is the mean of the ranks' gradients: take their sum, and do not divide."
HALF = "A rank needs only its part of the sum. Reduce_scatter_block sends half as much as Allreduce."
NAMES = [f"the gradient of layer {layer}" for layer in range(LAYERS)]
OF_LAYERS = [
    Slip(lambda g: [rows(gradients(*own), rank, len(g)) for rank, own in enumerate(with_weights(len(g)))], NOT_SUMMED),
    Slip(parts(lambda whole, size: [one / size for one in whole]), MEAN),
    Slip(parts(lambda whole, size: whole[::-1]), "The backward begins at the last layer: turn the list around."),
    Slip(parts(lambda whole, size: [whole[0]] * LAYERS), "All items of the list are one array, which each layer "
         "overwrites: receive into a new one for each layer."),
    Slip(lambda g: [on_one_rank(g)] * len(g), "These are the whole gradients: return only this rank's rows."),
]  # fmt: skip
LIKE_ONE_RANK = {
    "nothing": "Reduce_scatter_block and Allgather return nothing: they write into their second array.",
    "array of shape": "A part is a matrix: len(w) // comm.size rows, with all columns.",
    "expected": "Compare with `gradients`: each backward gets the weights and the input of its own layer, and the dy "
    "of the layer after it. dy belongs to this rank's samples: do not send it.",
}

SHARDING = (
    RankFunction(
        "sharded_step", 3, with_state, lambda given: stepped(given, total(given)), parts=("w", "m"),
        budgets=[Budget("bytes", lambda g: 2 * g[0][0].nbytes * (len(g) - 1) / len(g), f"{HALF} And m never travels.")],
        hints=BLOCKS | {
            "broadcast": "m is only this rank's part. So take the same part of w and of the summed gradient.",
            "w: .* shape": "This is only a part of w: Allgather gives all parts to all ranks.",
            "m: .* shape": "Return only this rank's part of m: no other rank needs it.",
            "expected a list": "Return both: return w, m.",
        },
        slips=[
            Slip(lambda g: stepped(g, own_gradients(g)), NOT_SUMMED),
            Slip(lambda g: stepped(g, total(g) / len(g)), MEAN),
            Slip(lambda g: stepped(g, total(g), 0), "The old m is missing: m = 0.9 * m + gradient."),
            Slip(lambda g: [g[0][0] - g[0][3] * total(g)] * len(g), "w has moved by the gradient, without the "
                 "momentum: w = w - lr * m, with the new m.", 0),
            Slip(only_own_part, "Only this rank's part of w is new: Allgather brings the other parts.", 0),
            Slip(from_first_part, "All ranks have taken the first part of w: take "
                 "np.split(w, comm.size)[comm.rank].", 0),
            Slip(lambda g: [own[2] for own in g], "This is the old m: return the new one.", 1),
        ],
    ),
    RankFunction(
        "sharded_gradients", 3, with_weights, parts(), OF_LAYERS, BLOCKS | LIKE_ONE_RANK, parts=NAMES,
        budgets=[
            Budget("bytes", one_way, HALF),
            Budget("memory", memory, "The whole gradients of all layers are kept. Sum each one at once, inside the "
                   "backward's loop, and keep only the part."),
        ],
    ),
    RankFunction(
        "fully_sharded", 4, with_parts, parts(), parts=NAMES,
        budgets=[
            Budget("bytes", lambda given: 3 * one_way(given), "A layer needs three calls: an Allgather before its "
                   "forward, another before its backward, and a Reduce_scatter_block of its gradient."),
            Budget("memory", memory, "All layers are kept whole. Gather a layer only when it is needed, and forget it "
                   "then: the backward gathers it again. Of a gradient keep only the part."),
        ],
        hints=BLOCKS | {
            "matmul": "A layer needs its whole matrix: gather the parts of all ranks first, one below the other.",
        } | LIKE_ONE_RANK,
        slips=[
            *OF_LAYERS,
            Slip(parts(stale=True), "Every backward has used the last layer's weights: gather each layer again."),
        ],
    ),
)  # fmt: skip
