"""Graphs of different sizes, and a batch of them as one disjoint graph (Fey and Lenssen 2019, section 2).

    graphs       a-b    c    d-e-f
    nodes        a b    c    d e f
    batch        0 0    1    2 2 2
    edge_index   0           3 4        each graph's node numbers are shifted by the nodes before it
                 1           4 5

Data and networks both need it, and neither may import the other.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any, NoReturn

import numpy as np

from mpitrain.errors import UsageError

FEATURES = ("nodes", "edges", "globals")
"""The attributes of a graph that have a row for each node, for each edge, and for each graph."""


class Graph:
    """One graph, as an item of `from_dataset` or of `predict`. The model gets a whole batch as one `Graph`.

    In a batch, the rows of all graphs are joined, and nothing is padded. `len(graph)` is the number of graphs.

    Args:
        nodes: An array with a row for each node, or a dict of such arrays.
        edge_index: (2, edges) integers: the nodes at which the edges start, and those at which they end.
        edges: An array with a row for each edge, or a dict of such arrays.
        globals: A number or an array for the whole graph, or a dict of such. The attribute has a row for each graph.

    Attributes:
        batch: (nodes,) integers: the graph of each node. `nn.segment_sum(x, graph.batch, len(graph))` sums over each.

    Raises:
        UsageError: An array has a wrong shape or no numbers, or an edge names a node that does not exist.
    """

    nodes: Any
    edge_index: Any
    edges: Any
    globals: Any
    batch: Any
    _counts: dict[str, np.ndarray]  # on the host: each graph's rows in the `FEATURES`, and in an array of "targets"

    def __init__(self, nodes: Any, edge_index: Any, edges: Any = None, globals: Any = None):
        nodes, edges, own = (_each(_as_numbers, features) for features in (nodes, edges, globals))
        index = _as_numbers(edge_index)
        index = index if index.size else np.empty((2, 0), np.int64)
        if index.dtype.kind not in "iu" or index.ndim != 2 or len(index) != 2:
            raise UsageError(
                f"Graph: edge_index has {index.dtype} of shape {index.shape}, expected integers (2, edges)"
            )
        count = next((len(array) for array in _listed(nodes) if array.ndim), None)
        if count is None or any(array.shape[:1] != (count,) for array in _listed(nodes)):
            raise UsageError(f"Graph: nodes has the shape {_each(np.shape, nodes)}, expected a row for each node")
        if any(array.shape[:1] != index.shape[1:] for array in _listed(edges)):
            raise UsageError(
                f"Graph: edges has the shape {_each(np.shape, edges)}, expected {index.shape[1]} rows as edge_index"
            )
        if index.size and not 0 <= index.min() <= index.max() < count:
            raise UsageError(
                f"Graph: edge_index has the nodes {index.min()} to {index.max()}, expected 0 to {count - 1}"
            )
        counts = {"nodes": np.array([count]), "edges": np.array([index.shape[1]]), "globals": np.array([1])}
        own = _each(lambda array: array[np.newaxis], own)
        vars(self).update(nodes=nodes, edge_index=index.astype(np.int64), edges=edges, globals=own)
        vars(self).update(batch=np.zeros(count, np.int64), _counts=counts)

    def __len__(self) -> int:
        return len(self._counts["nodes"])

    def __getitem__(self, part: int | slice | np.ndarray) -> "Graph":
        """Return a copy of the graphs that `part` chooses, as one batch."""
        chosen = np.atleast_1d(np.arange(len(self))[part])
        counts = {kind: own[chosen] for kind, own in self._counts.items()}
        rows = {kind: rows_of_graphs(self, kind, chosen) for kind in FEATURES}
        shifts = _starts(counts["nodes"]) - _starts(self._counts["nodes"])[chosen]
        index = self.edge_index[:, rows["edges"]] + np.repeat(shifts, counts["edges"])
        features = {kind: _each(lambda array, own=own: array[own], getattr(self, kind)) for kind, own in rows.items()}
        return _with(self, **features, edge_index=index, batch=_owners(counts["nodes"]), _counts=counts)

    def __setattr__(self, name: str, value: Any) -> NoReturn:
        raise UsageError(f"graph.{name} = ...: a Graph does not change, expected a variable of your own")

    def __array__(self, *arguments: Any, **options: Any) -> NoReturn:
        raise UsageError("a Graph is used as an array, expected it as the whole input; put others into its globals")

    def __repr__(self) -> str:
        shapes = (f"{name}={_each(np.shape, getattr(self, name))}" for name in ("edge_index", *FEATURES))
        return f"Graph({', '.join(shapes)})"


def as_graph(inputs: Any, name: str) -> Graph | None:
    """Return a `Graph`, or a list of them, as one disjoint graph; None for other inputs. Messages begin with `name`."""
    if isinstance(inputs, Graph):
        return inputs
    if not isinstance(inputs, list) or not any(isinstance(one, Graph) for one in inputs):
        return None
    first = next(_form(one) for one in inputs if isinstance(one, Graph))
    for graph in inputs:
        if (found := _form(graph) if isinstance(graph, Graph) else type(graph).__name__) != first:
            raise UsageError(f"{name}: found {found}, expected a Graph whose rows have the shapes {first}, as another")
    counts = {kind: np.concatenate([graph._counts[kind] for graph in inputs]) for kind in FEATURES}
    shifts = _starts(np.array([len(graph.batch) for graph in inputs]))
    index = np.concatenate([graph.edge_index + shift for graph, shift in zip(inputs, shifts, strict=True)], axis=1)
    features = {kind: _joined([getattr(graph, kind) for graph in inputs]) for kind in FEATURES}
    return _with(inputs[0], **features, edge_index=index, batch=_owners(counts["nodes"]), _counts=counts)


def map_arrays(function: Callable[[Any], Any], graph: Graph) -> Graph:
    """Return the graph with the `function` of each of its arrays, such as its copy on a device."""
    return _with(graph, **{name: _each(function, getattr(graph, name)) for name in (*FEATURES, "edge_index", "batch")})


def arrays_of(graph: Graph) -> list[Any]:
    """Return the features and the edge index of a graph."""
    return [array for name in (*FEATURES, "edge_index") for array in _listed(getattr(graph, name))]


def row_counts(graph: Graph) -> Mapping[str, np.ndarray]:
    """Return how many rows each graph of a batch has, for each kind of row: the `FEATURES`, and perhaps "targets"."""
    return graph._counts


def with_target_counts(graph: Graph, counts: np.ndarray) -> Graph:
    """Return a batch of graphs that knows how many rows of an array of targets belong to each."""
    return _with(graph, _counts=graph._counts | {"targets": counts})


def rows_of_graphs(graph: Graph, kind: str, part: slice | np.ndarray) -> np.ndarray:
    """Return the positions of the rows of one `kind` that belong to a `part` of a batch's graphs."""
    counts = graph._counts[kind]
    return number_rows(counts[part], _starts(counts)[part], 1)


def number_rows(counts: np.ndarray, firsts: np.ndarray, step: int) -> np.ndarray:
    """Number the rows of graphs with these `counts`: each graph begins at its entry of `firsts`, and goes by `step`."""
    within = np.arange(counts.sum()) - np.repeat(_starts(counts), counts)
    return np.repeat(np.asarray(firsts, np.int64), counts) + within * step


def _with(graph: Graph, **attributes: Any) -> Graph:
    changed = copy(graph)
    vars(changed).update(attributes)
    return changed


def _starts(counts: np.ndarray) -> np.ndarray:
    return np.cumsum(counts) - counts


def _owners(counts: np.ndarray) -> np.ndarray:
    return np.repeat(np.arange(len(counts)), counts)


def _each(function: Callable[..., Any], features: Any) -> Any:
    """Return the `function` of an array, or of each array in a dict. None stays None."""
    if isinstance(features, dict):
        return {key: function(array) for key, array in features.items()}
    return None if features is None else function(features)


def _listed(features: Any) -> list[Any]:
    return list(features.values()) if isinstance(features, dict) else [] if features is None else [features]


def _joined(features: Sequence[Any]) -> Any:
    if isinstance(features[0], dict):
        return {key: _joined([one[key] for one in features]) for key in features[0]}
    # The empty list of a graph without edges has floats, which must not spread to integers.
    return None if features[0] is None else np.concatenate([one for one in features if len(one)] or features)


def _form(graph: Graph) -> dict[str, Any]:
    """Return the shape of one row of each feature: the graphs of a batch must agree in these."""
    return {kind: _each(lambda array: array.shape[1:], getattr(graph, kind)) for kind in FEATURES}


def _as_numbers(given: Any) -> np.ndarray:
    try:
        array = np.asarray(given)
    except ValueError:  # rows of different lengths
        array = np.empty(0, object)
    if array.dtype.kind not in "biuf":
        raise UsageError(f"Graph: found {array.dtype}, expected arrays of real numbers; convert it first")
    return array
