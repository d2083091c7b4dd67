"""Optimisers and tapes whose gradients are the mean of all ranks'.

`name`, `device_dense`, `device_sparse`, `num_groups` and `groups` only tune Horovod, and have no effect here: dense
gradients always travel together.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import keras
import tensorflow as tf

from mpitrain.errors import UsageError
from mpitrain.keras.ranks import check_process_set, global_process_set, size
from mpitrain.keras.tensors import Average, Sum, allgather, combined

_MARK = ".mpitrain."
"""In a saved optimiser's name, it precedes the settings of its exchange. Keras alone would refuse any other key."""

_DEFAULTS: list[Any] = [Average, None, False, 1.0, True, 1]


@dataclass
class Exchange:
    """How gradients are combined. Those of `local` variables, by id, stay on their rank."""

    op: str
    compression: Any
    sparse_as_dense: bool
    predivide: float
    scale_local: bool
    factor: int = 1
    local: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        if self.predivide != 1 and self.op != Average:
            raise UsageError(f"mpitrain.keras: gradient_predivide_factor={self.predivide}: expected op=Average with it")

    def _saved(self) -> str:
        """Return the end of a saved optimiser's name. It is hexadecimal, since TensorFlow restricts names."""
        compression = self.compression and tf.as_dtype(self.compression).name
        flags = bool(self.sparse_as_dense), float(self.predivide), bool(self.scale_local), int(self.factor)
        settings = [self.op, compression, *flags]
        return "" if settings == _DEFAULTS else _MARK + json.dumps(settings).encode().hex()

    def of(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return the combined gradients of these variables; None where a variable has none."""
        found, dense = [_times(one, self.factor) for one in gradients], {}
        for place, one in enumerate(found if size() > 1 else ()):
            if one is None:
                continue
            if self.local and id(variables[place]) in self.local:
                found[place] = _times(one, 1 / size() if self.scale_local else 1)
            elif isinstance(one, tf.IndexedSlices) and not self.sparse_as_dense and self.op in (Average, Sum):
                every = tf.IndexedSlices(allgather(one.values), allgather(one.indices), one.dense_shape)
                found[place] = _times(every, 1 / size() if self.op == Average else 1)
            else:
                dense[place] = one
        reduced = combined([*dense.values()], self.op, self.compression, 1 / self.predivide, self.predivide)
        for place, one in zip(dense, reduced, strict=True):
            found[place] = one
        return found


def _times(gradient: Any, factor: float) -> Any:
    if gradient is None or factor == 1:
        return gradient
    if isinstance(gradient, tf.IndexedSlices):
        return tf.IndexedSlices(gradient.values * factor, gradient.indices, gradient.dense_shape)
    return gradient * factor


def DistributedOptimizer(
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = None,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: str = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = global_process_set,
    scale_local_gradients: bool = True,
) -> Any:
    """Make a Keras optimiser apply the mean of all ranks' gradients, and return it.

    Args:
        optimizer: the optimiser, which is changed in place.
        name: has no effect; Horovod takes it.
        device_dense: has no effect; Horovod takes it.
        device_sparse: has no effect; Horovod takes it.
        compression: `Compression.fp16` sends floats as float16. None sends them as they are.
        sparse_as_dense: send sparse gradients as dense ones.
        gradient_predivide_factor: gradients are divided by it before they travel, and multiplied by it afterwards.
        op: `Average`, `Sum`, `Min` or `Max`.
        backward_passes_per_step: the weights move once for so many batches, by the sum of their gradients.
        average_aggregated_gradients: move by the mean of those batches' gradients instead.
        num_groups: has no effect: dense gradients always travel together.
        groups: has no effect, for the same reason.
        process_set: must be `global_process_set`.
        scale_local_gradients: divide the gradients of local variables by the number of ranks.
    """
    check_process_set(process_set)
    exchange = Exchange(op, compression, sparse_as_dense, gradient_predivide_factor, scale_local_gradients)
    if backward_passes_per_step != 1:
        if backward_passes_per_step < 1 or optimizer.built or optimizer.gradient_accumulation_steps:
            raise UsageError(
                f"mpitrain.keras.DistributedOptimizer: backward_passes_per_step={backward_passes_per_step}: expected 1 "
                f"or more, and a new optimiser without gradient_accumulation_steps"
            )
        optimizer.gradient_accumulation_steps = backward_passes_per_step  # which takes the mean
        exchange.factor = 1 if average_aggregated_gradients else backward_passes_per_step
    return _exchanging(optimizer, exchange)


def _exchanging(optimizer: Any, exchange: Exchange) -> Any:
    """Give the optimiser a subclass of the same name, so that a saved model loads without mpitrain."""
    kind = getattr(optimizer, "_mpitrain_class", type(optimizer))

    def get_config(self: Any) -> dict[str, Any]:
        return kind.get_config(self) | {"name": self.name.partition(_MARK)[0] + exchange._saved()}

    def apply(self: Any, grads: Any, trainable_variables: Any = None) -> Any:
        variables = self._trainable_variables if trainable_variables is None else list(trainable_variables)
        return kind.apply(self, exchange.of(grads, variables), None if trainable_variables is None else variables)

    saving = type(kind.__name__, (kind,), {"get_config": get_config, "__module__": kind.__module__})
    members = {
        "apply": apply,
        "register_local_var": lambda self, variable: exchange.local.add(id(variable)),
        "_mpitrain_class": saving,
        "_mpitrain_exchange": exchange,
        "__module__": kind.__module__,
    }
    optimizer.__class__ = type(kind.__name__, (saving,), members)
    return optimizer


def exchange_before_scaling(optimizer: Any) -> None:
    """Move the exchange from inside a `LossScaleOptimizer` to its outside, so that all ranks skip the same steps."""
    inner = getattr(optimizer, "inner_optimizer", None)
    if hasattr(inner, "_mpitrain_exchange"):
        _exchanging(optimizer, inner._mpitrain_exchange)  # type: ignore[union-attr]
        inner.__class__ = inner._mpitrain_class  # type: ignore[union-attr]


def load_model(
    filepath: Any,
    custom_optimizers: Sequence[type] | None = None,
    custom_objects: dict[str, Any] | None = None,
    compression: Any = None,
    legacy_opts: bool = False,
) -> Any:
    """Load a saved Keras model.

    Args:
        filepath: the model's file.
        custom_optimizers: your own classes of optimisers that the model uses.
        custom_objects: your other classes and functions that it uses, by name.
        compression: `Compression.fp16` sends floats as float16. None sends them as the saved optimiser did.
        legacy_opts: has no effect; Horovod takes it.

    Returns:
        The model. Its optimiser keeps its state and the arguments that `DistributedOptimizer` got; if it was not
        distributed, it applies the mean of all ranks' gradients.
    """
    known = {kind.__name__: kind for kind in custom_optimizers or ()} | (custom_objects or {})
    model = keras.models.load_model(filepath, custom_objects=known)
    if (optimizer := getattr(model, "optimizer", None)) is not None:
        saved = ""
        for one in (optimizer, getattr(optimizer, "inner_optimizer", optimizer)):
            one.name, _, digits = one.name.partition(_MARK)
            saved = saved or digits
        op, narrow, *others = json.loads(bytes.fromhex(saved)) if saved else _DEFAULTS
        _exchanging(optimizer, Exchange(op, compression or (narrow and tf.as_dtype(narrow)), *others))
        model.jit_compile = False
    return model


class DistributedGradientTape:
    """A `tf.GradientTape` whose gradients are the mean of all ranks'.

    Args:
        gradtape: the tape to wrap.
        device_dense: has no effect; Horovod takes it.
        device_sparse: has no effect; Horovod takes it.
        compression: `Compression.fp16` sends floats as float16. None sends them as they are.
        sparse_as_dense: send sparse gradients as dense ones.
        op: `Average`, `Sum`, `Min` or `Max`.
        gradient_predivide_factor: gradients are divided by it before they travel, and multiplied by it afterwards.
        num_groups: has no effect: dense gradients always travel together.
        groups: has no effect, for the same reason.
        process_set: must be `global_process_set`.
        scale_local_gradients: divide the gradients of local variables by the number of ranks.
    """

    def __init__(
        self,
        gradtape: Any,
        device_dense: str = "",
        device_sparse: str = "",
        compression: Any = None,
        sparse_as_dense: bool = False,
        op: str = Average,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Any = None,
        process_set: Any = global_process_set,
        scale_local_gradients: bool = True,
    ):
        check_process_set(process_set)
        self._tape = gradtape
        self._exchange = Exchange(op, compression, sparse_as_dense, gradient_predivide_factor, scale_local_gradients)

    def register_local_source(self, source: Any) -> None:
        """Keep the gradient of the variable `source` on its rank."""
        self._exchange.local.add(id(source))

    def gradient(self, target: Any, sources: Any, output_gradients: Any = None, **others: Any) -> Any:
        """Compute gradients, and return their mean over all ranks, or what `op` says.

        Args:
            target: the tensor to differentiate, such as the loss.
            sources: the variables. The result has the same structure.
            output_gradients: the gradients of `target`, as `tf.GradientTape.gradient` takes them.
            **others: passed on to that method.
        """
        others.pop("use_generic_names", None)
        own = self._tape.gradient(target, sources, output_gradients, **others)
        return tf.nest.pack_sequence_as(own, self._exchange.of(tf.nest.flatten(own), tf.nest.flatten(sources)))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tape, name)

    def __enter__(self) -> "DistributedGradientTape":
        self._tape.__enter__()
        return self

    def __exit__(self, *error: Any) -> Any:
        return self._tape.__exit__(*error)
