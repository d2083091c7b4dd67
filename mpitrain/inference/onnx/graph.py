"""The nodes of one recorded forward, and the ONNX graph that two such recordings make for batches of any size.

A forward knows the size of its batch as a plain number. So it is recorded with 2 samples and with 3, and constants that
differ are computed from the size: shapes such as (len(x), 16), and arrays such as `30 * np.arange(len(x))`.
"""

import hashlib
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.extras import library
from mpitrain.errors import UsageError
from mpitrain.ops.tape.refusals import users_line

RECORDED_SIZES = (2, 3)
OPSET, IR_VERSION = 18, 8  # those of ONNX 1.13, which the runtimes on clusters read
TYPES: dict[str, np.dtype[Any]] = {
    "f": np.dtype(np.float32),
    "i": np.dtype(np.int64),
    "u": np.dtype(np.int64),
    "b": np.dtype(bool),
}
TYPE_NUMBERS = {"float32": 1, "int64": 7, "bool": 9, "float64": 11}  # of onnx.TensorProto


def type_in_file(dtype: Any) -> np.dtype[Any]:
    """Return the type in which the file computes with numbers of this `dtype`."""
    return np.dtype(dtype) if np.dtype(dtype) == np.float64 else TYPES[np.dtype(dtype).kind]


class Node(NamedTuple):
    """An operator with the names of its inputs and outputs, or a constant in the place of an input."""

    operator: str
    inputs: Sequence[str | np.ndarray]
    outputs: Sequence[str]
    attributes: Mapping[str, Any]
    line: str  # of the user's program


class OnnxGraph:
    """The `nodes` of a forward. Names of values begin with the `prefix`.

    Attributes:
        promotes: The running code gets plain arrays in `predict`, so constants widen them, as in NumPy.
    """

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix
        self.nodes: list[Node] = []
        self.refusal: UsageError | None = None
        self.promotes = False

    def add(self, operator: str, *inputs: Any, output: int = 0, **attributes: Any) -> str:
        """Append a node, and return the name of one `output`. An input is a name, or else a constant."""
        outputs = [f"{self._prefix}{operator}_{len(self.nodes)}{'_' * number}" for number in range(output + 1)]
        given = [one if isinstance(one, str) else _constant(one) for one in inputs]
        if operator == "Reshape" and isinstance(given[1], np.ndarray) and 0 in given[1]:
            attributes["allowzero"] = 1  # else a 0 stands for the side that the input has
        self.nodes.append(Node(operator, given, outputs, attributes, users_line()))
        return outputs[output]


def _constant(value: Any) -> np.ndarray:
    array = np.asarray(value, np.int64 if isinstance(value, tuple | list) else None)
    return array.astype(np.float32 if type(value) is float else type_in_file(array.dtype), copy=False)


def model_of(
    small: OnnxGraph,
    large: OnnxGraph,
    inputs: Mapping[str, Sequence[np.ndarray]],
    outputs: Mapping[str, tuple[str, Sequence[np.ndarray]]],
    weights: Mapping[str, np.ndarray],
) -> Any:
    """Return the `onnx.ModelProto` of two recordings. Raise `UsageError` if the size of the batch has changed more.

    Args:
        inputs: For each name, its array in each recording.
        outputs: For each name, the value that it stands for, and its arrays.
        weights: The network's parameters, which give their names to constants.
    """
    onnx = library("onnx", "ONNX")
    joined = OnnxGraph("batch/")
    joined.nodes = [Node("Shape", [next(iter(inputs))], ["samples"], {"end": 1}, "")]
    joined.nodes.append(Node("Squeeze", ["samples"], ["batch"], {}, ""))
    for one, other in zip_longest(small.nodes, large.nodes):
        if one is None or other is None or _outline(one) != _outline(other):
            raise UsageError(
                f"{(other or large.nodes[-1]).line}: the model does other steps for a batch of another size, "
                f"expected the same for ONNX; work on whole arrays, not on one sample after the other"
            )
        given = [_for_any_size(joined, one, *pair) for pair in zip(one.inputs, other.inputs, strict=True)]
        joined.nodes.append(one._replace(inputs=given))
    joined.nodes += [Node("Identity", [value], [name], {}, "") for name, (value, _) in outputs.items()]
    names, constants = {_digest(_constant(array)): name for name, array in weights.items()}, dict[str, Any]()

    def named(value: str | np.ndarray) -> str:
        if isinstance(value, str):
            return value
        name = names.setdefault(_digest(value), f"constant_{len(names)}")
        constants[name] = value
        return name

    def declared(name: str, arrays: Sequence[np.ndarray]) -> Any:
        sides = zip(arrays[0].shape, arrays[1].shape, strict=True)
        shape = [a if a == b else "batch" if (a, b) == RECORDED_SIZES else None for a, b in sides]
        dtype = arrays[0].dtype if name in inputs else TYPES[arrays[0].dtype.kind]
        return onnx.helper.make_tensor_value_info(name, onnx.helper.np_dtype_to_tensor_dtype(dtype), shape)

    nodes = [  # each needs a name: ONNX Runtime 1.20 derives those of fused nodes from it, and refuses equal ones
        onnx.helper.make_node(one.operator, list(map(named, one.inputs)), one.outputs, f"node_{at}", **one.attributes)
        for at, one in enumerate(joined.nodes)
    ]
    if (nbytes := sum(array.nbytes for array in constants.values())) > 2_000_000_000:
        raise UsageError(
            f"the weights have {nbytes:,} bytes, expected at most 2 GB in one ONNX file; use --layout torch"
        )
    graph = onnx.helper.make_graph(
        nodes,
        "mpitrain",
        [declared(name, arrays) for name, arrays in inputs.items()],
        [declared(name, arrays) for name, (_, arrays) in outputs.items()],
        [onnx.numpy_helper.from_array(array, name) for name, array in constants.items()],
    )
    return onnx.helper.make_model(graph, opset_imports=[onnx.helper.make_opsetid("", OPSET)], ir_version=IR_VERSION)


def _outline(node: Node) -> Any:
    return node.operator, [one if isinstance(one, str) else one.dtype for one in node.inputs], node.attributes


def _digest(array: np.ndarray) -> Any:
    return array.shape, array.dtype, hashlib.blake2b(array.tobytes()).digest()


def _for_any_size(graph: OnnxGraph, node: Node, small: Any, large: Any) -> str | np.ndarray:
    """Return an input of a `node`, given what it was in both recordings. What differs is linear in the size."""
    if isinstance(small, str) or np.array_equal(small, large, equal_nan=True):
        return small
    kind, (few, more) = small.dtype.name, RECORDED_SIZES

    def line(first: np.ndarray, step: np.ndarray, at: str) -> str:
        at = graph.add("Cast", at, to=TYPE_NUMBERS[step.dtype.name])
        return graph.add("Cast", graph.add("Add", graph.add("Mul", at, step), first), to=TYPE_NUMBERS[kind])

    def rise(low: np.ndarray, high: np.ndarray) -> np.ndarray:
        with np.errstate(invalid="ignore"):
            return np.where(low == high, 0, high - low)

    small, large = (one.astype(np.int64) if kind == "bool" else one for one in (small, large))
    if small.shape == large.shape:
        if node.operator == "Reshape" and np.count_nonzero(small != large) == 1 and 0 not in small:
            return np.where(small == large, small, -1)
        return line(small - few * rise(small, large), rise(small, large), "batch")
    axis = next((at for at, sides in enumerate(zip(small.shape, large.shape, strict=False)) if len(set(sides)) > 1), 0)
    before, after = large.shape[:axis], large.shape[axis + 1 :]
    if (
        large.ndim
        and large.shape[axis] % more == 0
        and small.shape == (*before, large.shape[axis] // more * few, *after)
    ):
        parts = large.reshape(*before, more, -1)  # one for each sample
        first, step = parts[..., :1, :], rise(parts[..., :1, :], parts[..., 1:2, :])
        expected = first + step * np.arange(more)[:, np.newaxis]
        if np.allclose(expected, parts) and np.allclose(expected[..., :few, :].reshape(small.shape), small):
            numbers = graph.add("Reshape", graph.add("Range", 0, "batch", 1), (-1, 1))
            return graph.add("Reshape", line(first, step, numbers), (*before, -1, *after))
    raise UsageError(
        f"{node.line}: an array of shape {large.shape} depends on the size of the batch in a way that ONNX cannot "
        f"follow, expected one that is equal or rises evenly from sample to sample; make it an input, such as noise"
    )
