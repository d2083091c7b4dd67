"""The targets of a batch of graphs. A graph's target has one row, or a row for each node or for each edge.

One target for each graph is joined into one array, whose rows are the predictions. Dicts of targets become a record for
each graph, as for other samples. Since their rows differ in number, the field of each name has three parts:

    rows     the graph's array
    none     an array without rows, which keeps the shape and the type for a batch without graphs
    weight   the graphs of the global batch over its rows of this name: it turns a mean over graphs into one over rows
"""

from typing import Any

import numpy as np

from mpitrain.base.graph import FEATURES, Graph, row_counts, with_target_counts
from mpitrain.errors import UsageError


def join_targets(graph: Graph, targets: Any, name: str) -> tuple[Graph, np.ndarray]:
    """Return the inputs and the targets of a batch, given a list with the target of each of its graphs."""
    if isinstance(targets, np.ndarray) and (is_named(targets) or "targets" in row_counts(graph)):
        return graph, targets  # they have been joined before
    if not isinstance(targets, list | tuple | np.ndarray) or len(targets) != len(graph) or not len(graph):
        raise UsageError(f"{name}: a batch has {len(graph)} graphs, expected a list with the target of each")
    if not isinstance(targets[0], dict):
        arrays = _as_rows(graph, targets, f"{name}: a target")
        return with_target_counts(graph, np.array([len(array) for array in arrays])), np.concatenate(arrays)
    keys = targets[0].keys()
    has_names = keys and all(isinstance(key, str) and key for key in keys)
    if not has_names or not all(isinstance(one, dict) and one.keys() == keys for one in targets):
        raise UsageError(f"{name}: a graph has the targets {list(keys)}, expected names, and the same for all graphs")
    named = {key: _as_rows(graph, [one[key] for one in targets], f"{name}: the target {key!r}") for key in sorted(keys)}
    records = np.empty(len(graph), [(key, _field_type(arrays)) for key, arrays in named.items()])
    for key, arrays in named.items():
        records[key]["rows"], records[key]["weight"] = np.fromiter(arrays, object), 1
    return graph, records


def _field_type(arrays: list[np.ndarray]) -> list[tuple[Any, ...]]:
    return [("rows", object), ("none", arrays[0].dtype, (0, *arrays[0].shape[1:])), ("weight", np.float64)]


def _as_rows(graph: Graph, targets: Any, what: str) -> list[np.ndarray]:
    """Return each graph's target as an array of rows. Raise `UsageError` unless all have one kind of row."""
    arrays = [np.atleast_1d(target) for target in targets]
    kinds = {kind: row_counts(graph)[kind] for kind in FEATURES}
    for at, array in enumerate(arrays):
        if array.dtype.kind not in "biuf":
            raise UsageError(f"{what} is {type(targets[at]).__name__} of {array.dtype}, expected numbers")
        kinds = {kind: counts for kind, counts in kinds.items() if counts[at] == len(array)}
        if not kinds or array.shape[1:] != arrays[0].shape[1:]:
            nodes, edges = (row_counts(graph)[kind][at] for kind in ("nodes", "edges"))
            raise UsageError(
                f"{what} has shape {array.shape} for a graph of {nodes} nodes and {edges} edges, expected the same "
                f"kind of rows for all graphs: one for each node, one for each edge, or one in all, as in target[None]"
            )
    dtype = np.result_type(*({array.dtype for array in arrays if len(array)} or {arrays[0].dtype}))
    return [array.astype(np.int64 if dtype.kind in "iu" else dtype, copy=False) for array in arrays]


def is_named(targets: np.ndarray) -> bool:
    """Return whether the targets of a batch are the dicts of graphs."""
    return targets.dtype.hasobject and targets.dtype.names is not None


def named_rows(targets: np.ndarray) -> dict[str, np.ndarray]:
    """Return the joined rows of each named target."""
    empty = {key: targets[key]["none"] for key in targets.dtype.names or ()}
    return {key: np.concatenate([none.reshape(none.shape[1:]), *targets[key]["rows"]]) for key, none in empty.items()}


def count_named_rows(targets: np.ndarray) -> np.ndarray:
    """Return the number of graphs, and then the number of rows of each named target."""
    return np.array([len(targets), *(sum(map(len, targets[key]["rows"])) for key in targets.dtype.names or ())])


def with_weights(targets: np.ndarray, totals: np.ndarray) -> np.ndarray:
    """Return named targets with their weights. `totals` are the sums of `count_named_rows` over the global batch."""
    targets = targets.copy()
    for key, rows in zip(targets.dtype.names or (), totals[1:], strict=True):
        targets[key]["weight"] = totals[0] / (rows or 1)
    return targets


def weights_of(targets: np.ndarray) -> dict[str, float]:
    """Return the weight of a row of each named target; none for a batch without graphs."""
    return {key: float(record[key]["weight"]) for record in targets[:1] for key in targets.dtype.names or ()}
