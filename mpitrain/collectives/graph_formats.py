"""The formats of graphs that networkx and SciPy read: GML, GraphML, adjacency lists and Matrix Market."""

import io
import re
from collections.abc import Callable
from importlib import import_module
from typing import Any

from mpitrain.collectives.graph_weights import MOST_RANKS, Round, of_edges, of_matrix, of_nodes
from mpitrain.errors import ScheduleError

LARGEST_MATRIX = 4096
"""The most ranks of a matrix with weights, which is made dense."""

SAYS_DIRECTED = re.compile(r"^[ \t]*(?:[#%]+[ \t]*(?:directed|asym)|directed graph)\b.*", re.IGNORECASE | re.MULTILINE)
"""A heading such as those of SNAP and KONECT."""

GML = re.compile(r"^\s*graph\s*\[", re.MULTILINE)


def read_with_library(text: str, source: str) -> Round | None:
    """Return the round of a file in one of these formats; None for any other. `source` is the file's name."""
    read: Callable[[Any, str, str], Round]
    if text.startswith("%%MatrixMarket"):
        name, module, read = "Matrix Market", "scipy.io", _matrix_market
    elif text.lstrip().startswith("<"):
        name, module, read = "GraphML", "networkx", _graphml
    elif GML.search(text):
        name, module, read = "GML", "networkx", _gml
    elif re.search(r"\.adjlist(\.gz)?$", source):
        name, module, read = "an adjacency list", "networkx", _adjacency_list
    else:
        return None
    try:
        library = import_module(module)
    except ImportError:
        needed = module.partition(".")[0]
        raise ScheduleError(f'{source}: {name} needs {needed}: pip install "mpitrain[graphs]"') from None
    try:
        return read(library, text, source)
    except ScheduleError:
        raise
    except Exception as error:  # the parsers raise errors of many kinds
        reason = " ".join(str(error).split())[:200]
        raise ScheduleError(f"{source}: no graph in {name} ({reason}), expected a whole file") from None


def _of_networkx(graph: Any) -> Round:
    return of_nodes(tuple(graph.nodes), tuple(graph.edges()), graph.is_directed())


def _graphml(networkx: Any, text: str, source: str) -> Round:
    return _of_networkx(networkx.parse_graphml(text))


def _adjacency_list(networkx: Any, text: str, source: str) -> Round:
    lines = (line for line in SAYS_DIRECTED.sub("", text).splitlines() if line.partition("#")[0].strip())
    kind = networkx.DiGraph if SAYS_DIRECTED.search(text) else networkx.Graph
    return _of_networkx(networkx.parse_adjlist(lines, create_using=kind))


def _gml(networkx: Any, text: str, source: str) -> Round:
    """Name the nodes by their labels if each has its own. Published files repeat labels, and also edges."""
    is_declared = re.search(r"\bmultigraph\b", text)
    graph = networkx.parse_gml(text if is_declared else GML.sub(r"\g<0> multigraph 1", text, 1), label=None)
    labels = networkx.get_node_attributes(graph, "label")
    return _of_networkx(networkx.relabel_nodes(graph, labels) if len(set(labels.values())) == len(graph) else graph)


def _matrix_market(scipy_io: Any, text: str, source: str) -> Round:
    """Take a pattern, or entries that are all 1, for edges. Other values are the weights of a mixing matrix."""
    rows, columns, *_ = scipy_io.mminfo(io.StringIO(text))
    if rows != columns or rows > MOST_RANKS:
        raise ValueError(f"{rows:,} rows and {columns:,} columns")
    matrix = import_module("scipy.sparse").coo_array(scipy_io.mmread(io.StringIO(text)))
    matrix.eliminate_zeros()
    if (matrix.data == 1).all():
        edges = set(zip(matrix.row.tolist(), matrix.col.tolist(), strict=True))
        return of_edges(edges, edges != {(b, a) for a, b in edges}, rows)
    if rows > LARGEST_MATRIX:
        raise ScheduleError(f"{source}: weights for {rows:,} ranks, expected at most {LARGEST_MATRIX:,}, or a pattern")
    return of_matrix(matrix.toarray().tolist(), source)
