"""A batch of graphs is one disjoint graph, laid out as in PyTorch Geometric; what is no graph is refused."""

import numpy as np
import pytest

from mpitrain import UsageError
from mpitrain.data import Graph, from_dataset
from mpitrain.data.samples.batch import unpacked_targets

PAIR = Graph({"x": [[1.0], [2.0]]}, [[0], [1]], edges=[7], globals=[1, 2])
LONE = Graph({"x": [[3.0]]}, [], edges=[], globals=[3, 4])
CHAIN = Graph({"x": [[4.0], [5.0], [6.0]]}, [[0, 1], [1, 2]], edges=[8, 9], globals=[5, 6])
GRAPHS = [PAIR, LONE, CHAIN]


def batch_of(targets, graphs=GRAPHS, **options):
    items = list(zip(graphs, targets, strict=True))
    return from_dataset(items, items, **options).batch(slice(None))


def test_rows_are_joined_and_edges_are_shifted():
    graph = batch_of([0, 1, 2]).inputs
    assert len(graph) == 3 and graph.batch.tolist() == [0, 0, 1, 2, 2, 2]
    assert graph.nodes["x"][:, 0].tolist() == [1, 2, 3, 4, 5, 6]
    assert graph.edge_index.tolist() == [[0, 3, 4], [1, 4, 5]]
    assert graph.edges.tolist() == [7, 8, 9] and graph.edges.dtype.kind == "i"
    assert graph.globals.tolist() == [[1, 2], [3, 4], [5, 6]]


@pytest.mark.parametrize("part", [[2, 0], [1], [2, 2, 1], []])
@pytest.mark.parametrize("targets", [[5, 6, 7], [[1, 2], [3], [4, 5, 6]], [[1], [], [2, 3]]])
def test_some_rows_of_a_batch_are_the_batch_of_those_graphs(part, targets):
    for own in (targets, [{"y": one} for one in targets]):
        found = batch_of(own).rows(np.array(part, int))
        rows = unpacked_targets(found.targets)
        rows = rows["y"] if isinstance(rows, dict) else rows
        assert rows.tolist() == [number for at in part for number in np.atleast_1d(targets[at])]
        assert rows.dtype == np.int64 and len(found.inputs) == len(part)
        if part:
            expected = batch_of([0] * len(part), [GRAPHS[at] for at in part]).inputs
            for name in ("edge_index", "edges", "globals", "batch"):
                np.testing.assert_array_equal(getattr(found.inputs, name), getattr(expected, name))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Graph([1, 2], [[0, 1], [1, 0], [0, 0]]), r"edge_index has int64 of shape \(3, 2\), expected integers"),
        (lambda: Graph([1, 2], [[0], [2]]), "edge_index has the nodes 0 to 2, expected 0 to 1"),
        (lambda: Graph([1, 2], [[0], [-1]]), "edge_index has the nodes -1 to 0"),
        (lambda: Graph({"a": [1, 2], "b": [1]}, []), "nodes has the shape .* expected a row for each node"),
        (lambda: Graph(3, []), "expected a row for each node"),
        (lambda: Graph([1, 2], [[0], [1]], edges=[1, 2]), r"edges has the shape \(2,\), expected 1 rows"),
        (lambda: Graph(["C", "H"], []), "found <U1, expected arrays of real numbers"),
        (lambda: Graph([[1], [2, 3]], []), "found object, expected arrays of real numbers"),
        (lambda: setattr(PAIR, "nodes", 0), "a Graph does not change"),
        (lambda: batch_of([0, 0], [PAIR, Graph([1], [])]), "expected a Graph whose rows have the shapes"),
        (lambda: batch_of([0], [(PAIR, 1)]), "a Graph is used as an array"),
        (lambda: batch_of([0, 0], [PAIR, [1]]), r"item 0 has a Graph, expected \(graph, target\) for all items"),
        (lambda: batch_of([[1, 2]] * 3), r"a target has shape \(2,\) for a graph of 1 nodes .* target\[None\]"),
        (lambda: batch_of([None] * 3), "a target is NoneType of object, expected numbers"),
        (lambda: batch_of([{"a": 1}, {"b": 1}, {"a": 1}]), "expected names, and the same for all graphs"),
        (lambda: batch_of([0, 1, 2], length=4), "length 4: expected none for graphs"),
        (lambda: batch_of([0, 1, 2], collate=lambda items: (GRAPHS, [0])), "a batch has 3 graphs, expected a list"),
        (lambda: batch_of([0, 1, 2], collate=lambda items: (GRAPHS, [0] * 3, [1] * 3)), "graphs have a mask"),
    ],
)
def test_what_is_wrong_is_refused_in_one_line(make, message):
    with pytest.raises(UsageError, match=message):
        make()
