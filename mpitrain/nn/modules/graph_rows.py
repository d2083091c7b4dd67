"""Numbers for the rows of a batch of graphs, from which dropout and `Module.random` draw.

A row's number comes from its graph's sample and its place in that graph, so it does not depend on how graphs are dealt.
The length of an array says whether its rows are nodes, edges or graphs, unless these happen to be equally many. So each
draw of a forward remembers the kinds that its lengths have allowed. A trial with three different lengths comes first.
"""

import warnings
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.graph import FEATURES, Graph, as_graph, map_arrays, number_rows, row_counts
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.modules.outline import Inlined, with_conditions
from mpitrain.ops.tape.refusals import refusal, users_line

RowKinds = dict[Hashable, set[str]]
"""For each draw of a forward: the `FEATURES` that have had its number of rows in every batch so far."""

NO_KIND = "a row for each node, each edge or each graph of the batch"


class GraphRows:
    """The rows of the batch `graph` in the forward with this `call`. It adds to what is `known` of the draws.

    If the run `is_reproducible`, rows of an unknown kind are refused.
    """

    def __init__(self, graph: Graph, call: Call, known: RowKinds | None, is_reproducible: bool = False):
        self._is_reproducible = is_reproducible
        samples = np.arange(len(graph)) if call.samples is None else call.samples
        self._numbers = {kind: number_rows(row_counts(graph)[kind], samples, 1 << 32) for kind in FEATURES}
        self._known, self._training = {} if known is None else known, call.training

    def numbers(self, draw: Hashable, rows: int, warns: bool = True) -> np.ndarray | None:
        """Return a number for each of so many `rows` in a `draw`; None if they are no nodes, edges or graphs."""
        fitting = {kind for kind, numbers in self._numbers.items() if len(numbers) == rows}
        known = self._known.setdefault((draw, self._training), set(FEATURES))
        known &= fitting
        if not fitting:
            return None
        first, *others = (self._numbers[kind] for kind in sorted(known or fitting))
        if warns and not all(np.array_equal(first, other) for other in others):
            report_unknown_rows(
                "cannot tell whether these rows are nodes, edges or graphs, so their random numbers depend on the "
                "ranks and microbatches: expected the same draws in the same order in every forward",
                self._is_reproducible,
            )
        return first


def report_unknown_rows(text: str, is_reproducible: bool, warns: bool = True) -> None:
    """Warn that valid random numbers depend on the ranks, or raise `UsageError` if the run `is_reproducible`."""
    if is_reproducible:
        raise refusal(f"{text}; or omit reproducible")
    if warns:
        warnings.warn(f"{users_line()}: {text}", stacklevel=1)


def check_takes_graphs(model: Layer) -> None:
    """Raise `UsageError` unless the network is a module: no other layer can read a `Graph`."""
    if not isinstance(model, Inlined):
        raise UsageError(
            f"the model is a {type(model).__name__}, expected an nn.Module for graphs; call its layers in one",
            agreed=True,
        )


def find_row_kinds(model: Any, graph: Graph, place: Callable[[Graph], Graph], training: bool) -> RowKinds:
    """Run a trial forward on one `graph`, and return the kind of rows of each draw. `place` moves it to the device."""
    graph, known = _with_different_lengths(graph), RowKinds()
    call = Call(training, samples=np.arange(len(graph)), recomputing=True, forgetting=True, counts=(len(graph),))
    with np.errstate(all="ignore"):  # the weights may all be zero
        with_conditions(model, row_kinds=known, warns=False).forward(place(graph), call)
    return known


def _resized(rows: int, array: np.ndarray) -> np.ndarray:
    return np.resize(array, (rows, *array.shape[1:]))


def _with_different_lengths(graph: Graph) -> Graph:
    """Return one graph, and after it as many pairs of lone nodes as make nodes, edges and graphs differ in number."""
    two, one, none = (map_arrays(partial(_resized, rows), graph) for rows in (2, 1, 0))
    own = map_arrays(lambda x: x[0], one).globals
    graphs = [graph]
    while len({len(graphs), sum(len(each.batch) for each in graphs), graph.edge_index.shape[1]}) < 3:
        graphs.append(Graph(two.nodes, [], none.edges, own))
    return as_graph(graphs, "trial") or graph
