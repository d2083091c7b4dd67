"""Collectives of tensors, also inside a function that TensorFlow compiles; and of Python's objects."""

import math
import pickle
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import tensorflow as tf

from mpitrain.engines.agreement import rows
from mpitrain.errors import UsageError
from mpitrain.keras.ranks import check_process_set, global_process_set, world

Average, Sum, Min, Max = "mean", "sum", "min", "max"
"""A reduction, for the argument `op`: `Average`, `Sum`, `Min` or `Max`."""

Compression = SimpleNamespace(none=None, fp16=tf.float16)
"""The types in which floats can travel: `Compression.none` or `Compression.fp16`."""


def allreduce(
    value: Any,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: str | None = None,
    compression: Any = None,
) -> Any:
    """Return the mean of a tensor over all ranks, or what `op` says. The mean of integers is rounded towards 0.

    Args:
        value: this rank's tensor.
        name: has no effect; Horovod takes it.
        average: False gives the sum. Pass this or `op`, not both.
        prescale_factor: a factor on the tensor before it travels.
        postscale_factor: a factor on the result.
        op: `Average`, `Sum`, `Min` or `Max`.
        compression: `Compression.fp16` sends floats as float16. None sends them as they are.
    """
    if op is not None and average is not None:
        raise UsageError("mpitrain.keras.allreduce: expected op or average, found both")
    op = op or (Average if average is None or average else Sum)
    return combined([value], op, compression, prescale_factor, postscale_factor)[0]


def combined(
    tensors: Sequence[Any], op: str, compression: Any = None, before: float = 1.0, after: float = 1.0
) -> list[Any]:
    """Reduce tensors, in one allreduce for each type. They are multiplied by `before`, and the results by `after`."""
    found = [tf.convert_to_tensor(tensor) for tensor in tensors]
    for dtype in dict.fromkeys(tensor.dtype for tensor in found):
        alike = {place: tensor for place, tensor in enumerate(found) if tensor.dtype == dtype}
        flat = _scaled(tf.concat([tf.reshape(tensor, [-1]) for tensor in alike.values()], 0), before)
        sent = tf.cast(flat, compression) if compression is not None and dtype.is_floating else flat
        total = _called(lambda own: _reduced(world().allreduce, own, op), sent, sent.shape)
        parts = tf.split(_scaled(tf.cast(total, dtype), after), [tf.size(tensor) for tensor in alike.values()])
        for (place, tensor), part in zip(alike.items(), parts, strict=True):
            found[place] = tf.ensure_shape(tf.reshape(part, tf.shape(tensor)), tensor.shape)
    return found


def _scaled(tensor: Any, factor: float) -> Any:
    if factor == 1:
        return tensor
    return tf.cast(tf.cast(tensor, tf.float64) * factor, tensor.dtype) if tensor.dtype.is_integer else tensor * factor


def _reduced(collective: Callable[..., np.ndarray], own: np.ndarray, op: str, *counts: Any) -> np.ndarray:
    if op != Average or own.dtype.kind not in "iu":
        return collective(np.array(own), op, *counts)
    total = collective(np.array(own), Sum, *counts)
    return (total - np.fmod(total, world().size)) // world().size


def reducescatter(value: Any, name: str | None = None, op: str = Average) -> Any:
    """Return this rank's rows of the mean over all ranks, or of what `op` says. The first ranks may get one more.

    Args:
        value: this rank's tensor.
        name: has no effect; Horovod takes it.
        op: `Average`, `Sum`, `Min` or `Max`.
    """

    def scatter(own: np.ndarray) -> np.ndarray:
        shares = [len(own) // world().size + (rank < len(own) % world().size) for rank in range(world().size)]
        counts = [share * math.prod(own.shape[1:]) for share in shares]
        return _reduced(world().reduce_scatter, own, op, counts).reshape(shares[world().rank], *own.shape[1:])

    tensor = tf.convert_to_tensor(value)
    return _called(scatter, tensor, tf.TensorShape([None, *tensor.shape[1:]]))


def allgather(value: Any, name: str | None = None) -> Any:
    """Return the tensors of all ranks, joined along the first axis, whose length may differ.

    Args:
        value: this rank's tensor.
        name: has no effect; Horovod takes it.
    """
    tensor = tf.convert_to_tensor(value)
    return _called(lambda own: np.concatenate(_gathered(own)), tensor, tf.TensorShape([None, *tensor.shape[1:]]))


def _gathered(own: np.ndarray) -> list[np.ndarray]:
    """Return every rank's array; their first axes may differ. A number counts as an array of one."""
    own, rank = np.atleast_1d(own), world().rank
    lengths = rows(world(), np.array([len(own)]))[:, 0]
    every = np.empty((lengths.sum(), *own.shape[1:]), own.dtype)
    parts = np.split(every, lengths.cumsum()[:-1])
    parts[rank][...] = own
    world().allgather(every, [part.size for part in parts])
    return parts


def broadcast(value: Any, root_rank: int = 0, name: str | None = None) -> Any:
    """Return the root's tensor on every rank.

    Args:
        value: this rank's tensor.
        root_rank: the rank that has the data.
        name: has no effect; Horovod takes it.
    """
    tensor = tf.convert_to_tensor(value)
    return _called(lambda own: world().bcast(np.array(own), root_rank), tensor, tensor.shape)


def broadcast_variables(
    variables: Sequence[Any], root_rank: int = 0, process_set: Any = global_process_set, inplace: bool = False
) -> None:
    """Give variables the root's values on every rank. The states of Keras's random generators stay each rank's own.

    Args:
        variables: the variables to assign to.
        root_rank: the rank that has the data.
        process_set: must be `global_process_set`.
        inplace: has no effect; Horovod takes it.
    """
    check_process_set(process_set)
    for variable in variables:
        if getattr(variable, "name", "") != "seed_generator_state":  # Keras 3 counts it among a model's variables
            variable.assign(broadcast(variable, root_rank))


def broadcast_object(
    obj: Any, root_rank: int = 0, session: Any = None, name: str | None = None, process_set: Any = global_process_set
) -> Any:
    """Return the root's Python object on every rank.

    Args:
        obj: an object that `pickle` can store.
        root_rank: the rank that has the data.
        session: has no effect; Horovod takes it.
        name: has no effect; Horovod takes it.
        process_set: must be `global_process_set`.
    """
    check_process_set(process_set)
    own = np.frombuffer(bytearray(pickle.dumps(obj) if world().rank == root_rank else b""), np.uint8)
    (length,) = world().bcast(np.array([own.size]), root_rank)
    return pickle.loads(world().bcast(own if world().rank == root_rank else np.empty(length, np.uint8), root_rank))


def allgather_object(
    obj: Any, session: Any = None, name: str | None = None, process_set: Any = global_process_set
) -> list[Any]:
    """Return a list of every rank's Python object, in rank order.

    Args:
        obj: an object that `pickle` can store.
        session: has no effect; Horovod takes it.
        name: has no effect; Horovod takes it.
        process_set: must be `global_process_set`.
    """
    check_process_set(process_set)
    return [pickle.loads(part.tobytes()) for part in _gathered(np.frombuffer(pickle.dumps(obj), np.uint8))]


def _called(function: Callable[[np.ndarray], np.ndarray], tensor: Any, shape: Any) -> Any:
    """Apply a function of NumPy to a tensor. In a graph each such call follows the one before, on all ranks alike."""
    graph = tf.compat.v1.get_default_graph()
    earlier = [] if tf.executing_eagerly() else getattr(graph, "_mpitrain_calls", [])

    @tf.custom_gradient
    def call(given: Any) -> Any:
        def gradient(*_: Any) -> Any:
            raise UsageError("mpitrain.keras: what ranks exchange has no derivative: take the gradients first")

        return tf.numpy_function(function, [given], tensor.dtype), gradient

    with tf.control_dependencies(earlier):
        result = call(tensor)
    if not tf.executing_eagerly():
        graph._mpitrain_calls = [result]
    result.set_shape(shape)
    return result
