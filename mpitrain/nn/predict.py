"""Inference in one process: from a user's arrays, through the network, to outputs on the host."""

import math
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.graph import Graph, as_graph, map_arrays, row_counts
from mpitrain.base.scalars import native_arguments
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants
from mpitrain.nn.cost import InputMismatch, try_forward
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.hooks import check_calls
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.modules.graph_rows import check_takes_graphs, find_row_kinds
from mpitrain.nn.modules.outline import all_with_conditions
from mpitrain.nn.notes import as_stored, notes_on
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import INTERCHANGEABLE, Products
from mpitrain.ops.tape.traced import flattened, mapped

SAMPLES_AT_ONCE = 256

SMALL_FIELD = 32 * 32
"""Pixels. The size of such samples does not limit how many are computed at once."""

PIXELS_AT_ONCE = 256 * 256
"""The most pixels in one forward of samples above `SMALL_FIELD`. With 64 channels, they take 16 MiB."""

MORE_ON_DEVICES = 16
"""A device takes so many times the pixels, to keep busy."""


def pixels_in(arrays: Any) -> int:
    """Return the pixels, steps or cells of one sample, in the largest of some batches. 1 for rows of features.

    Those of a graph are its nodes and edges.
    """
    found = flattened(arrays)[0]
    if graphs := [row_counts(one) for one in found if isinstance(one, Graph)]:
        return max(int((counts["nodes"] + counts["edges"]).max(initial=1)) for counts in graphs)
    shapes = (array.shape[1:] for array in found if array.ndim > 2)
    # A long last axis may be a side of the field as well as its channels.
    return max((math.prod(shape) // min(shape[-1] or 1, 4) for shape in shapes), default=1)


def samples_at_once(most: int, pixels: int, on_host: bool = True, in_step: int = 0) -> int:
    """Return how many samples of so many `pixels` a forward takes: `most`, or fewer if they are large.

    `in_step` are the pixels that a training step computes at once, if that is known. So many fit into memory.
    """
    limit = max(in_step, PIXELS_AT_ONCE * (1 if on_host else MORE_ON_DEVICES))
    return most if pixels <= SMALL_FIELD else max(1, min(most, limit // pixels))


def check_precision(precision: str, on_host: bool, takes_bf16: bool = False) -> None:
    """Raise `UsageError` unless an inference can have this `precision`, on the CPU or else on a GPU."""
    on_cpus = (*INTERCHANGEABLE, "bf16") if takes_bf16 else INTERCHANGEABLE
    if precision not in (known := on_cpus if on_host else ("fp32",)):
        raise UsageError(f"precision {precision!r}: expected {' or '.join(known)} on a {'CPU' if on_host else 'GPU'}")


@native_arguments
def predict(model: Layer, inputs: Any, mask: Array | None, batch: int | None) -> Any:
    """Do the work of `Layer.predict`."""
    check_calls(model)
    inputs, mask, count = checked_inputs(inputs, mask)
    if batch is not None and batch < 1:
        raise UsageError(f"predict: batch {batch}: expected 1 or more")
    like, outputs = some_parameter(model), []
    batch = batch or samples_at_once(SAMPLES_AT_ONCE, pixels_in(inputs), namespace(like) is np)
    products = Products(notes_on(model).precision)
    scaling = notes_on(model).scaling
    if isinstance(inputs, Graph):
        check_takes_graphs(model)
        kinds = find_row_kinds(model, inputs[:1], partial(_placed, like=like), training=False)
        model = all_with_conditions(model, row_kinds=kinds)
    for start in range(0, max(1, count), batch):
        part = slice(start, start + batch)
        x = _placed(prepared_rows(model, inputs, part, scaling, like.dtype), like)
        real = None if mask is None else namespace(like).asarray(mask[part])
        call = Call(False, samples=np.arange(start, min(start + batch, count)), forgetting=True, mask=real)
        try:
            with products:
                outputs.append(widened_copy(try_forward(model, x, call)))
        except InputMismatch as error:
            raise UsageError(f"predict: the model does not take these inputs: {error}") from error
    raise_bad_index()
    joined = concatenated(outputs)
    return joined if scaling is None else scaling.outputs(joined)


def checked_inputs(inputs: Any, mask: Any) -> tuple[Any, np.ndarray | None, int]:
    """Return inputs and mask as arrays, and the number of samples. Raise `UsageError` if their lengths differ."""
    if (graph := as_graph(inputs, "predict")) is not None:
        if mask is not None:
            raise UsageError("predict: graphs have a mask, expected none: they are not padded")
        return graph, None, len(graph)
    inputs = tuple(map(_on_host, inputs)) if isinstance(inputs, tuple) else _on_host(inputs)
    mask = None if mask is None else _on_host(mask).astype(bool)
    arrays = [*(inputs if isinstance(inputs, tuple) else (inputs,)), *(() if mask is None else (mask,))]
    if len({array.shape[:1] for array in arrays}) != 1 or not arrays[0].ndim:
        shapes = " and ".join(str(array.shape) for array in arrays)
        raise UsageError(f"predict: found arrays of shape {shapes}, expected one row for each sample in all of them")
    return inputs, mask, len(arrays[0])


def rows_of(inputs: Any, part: slice) -> Any:
    """Return a copy of some rows of an array, or of each array of a tuple: layers may work in place."""
    if isinstance(inputs, Graph):
        return inputs[part]
    return tuple(array[part].copy() for array in inputs) if isinstance(inputs, tuple) else inputs[part].copy()


def prepared_rows(model: Layer, inputs: Any, part: slice, scaling: Any, dtype: Any) -> Any:
    """Return some rows of raw `inputs` on the host, as a network that computes in `dtype` takes them."""
    x = rows_of(inputs, part)
    x = x if scaling is None else scaling.inputs(x)
    return x.astype(dtype) if isinstance(x, np.ndarray) and x.dtype.kind in "biu" and _needs_floats(model) else x


def concatenated(outputs: list[Any]) -> Any:
    """Join the outputs of some batches: arrays, or tuples and dicts of arrays."""
    flat, nested = [flattened(output)[0] for output in outputs], flattened(outputs[0])[1]
    if any(not array.ndim for array in flat[0]):
        raise UsageError("predict: an output of the model is a single number, expected one row for each sample")
    return nested(map(np.concatenate, zip(*flat, strict=True)))


def widened_copy(output: Any) -> Any:
    """Return a copy of a network's outputs on the host, with half types as float32."""
    if isinstance(output, tuple | list | dict):
        return mapped(widened_copy, output)
    array = to_host(output)
    return array.astype(np.float32 if array.dtype.name in ("float16", "bfloat16") else array.dtype)


def _on_host(array: Any) -> np.ndarray:
    try:
        return np.asarray(array) if namespace(array) is np else to_host(array)
    except ValueError:
        raise UsageError("predict: the samples differ in shape, expected one; pad them, and give the mask") from None


def some_parameter(model: Layer) -> Array:
    """Return an array that shows the model's device and the type in which it computes."""
    for _, layer in descendants(model):
        for name in layer.values:
            dtype = notes_on(layer).dtype  # of a layer with frozen weights, which are not to be converted for this
            return layer.values[name] if dtype is None else namespace(as_stored(layer, name)).empty(0, dtype)
    if model.parameters():
        raise UsageError("predict: the model has no weights yet: train it, or call mpitrain.load(folder, model)")
    return np.empty(0, np.float32)


def _needs_floats(layer: Layer) -> bool:
    """Return whether the first layer is known to compute with its input. Others may take integers as ids."""
    declared = declaration_of(layer)
    children = [(child, declaration_of(child)) for child in layer.children().values()]
    working = [child for child, its in children if its.role not in ("flatten", "identity") or its.definition is None]
    if declared.joins:
        return bool(working) and all(map(_needs_floats, working[:1] if declared.joins == "chain" else working))
    return bool(declared.definition or declared.operator) and not children and declared.role != "table"


def _placed(inputs: Any, like: Array) -> Any:
    if isinstance(inputs, Graph):
        return map_arrays(partial(_placed, like=like), inputs)
    if isinstance(inputs, tuple):
        return tuple(_placed(array, like) for array in inputs)
    return namespace(like).asarray(inputs.astype(like.dtype, copy=False) if inputs.dtype.kind == "f" else inputs)
