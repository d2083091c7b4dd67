"""One rank's copy of the network: its layers, the vectors they work on, and a batch's way through them."""

from typing import Any

import numpy as np

from mpitrain.array import Array, to_host
from mpitrain.data.samples import Inputs
from mpitrain.device import Device
from mpitrain.errors import UsageError
from mpitrain.models.task import Task
from mpitrain.nn.container import Sequential, descendants, leaves
from mpitrain.nn.cost import cost
from mpitrain.nn.layer import Call, Guarded, Layer
from mpitrain.nn.linear import Linear
from mpitrain.nn.loss import Scored, softmax_cross_entropy
from mpitrain.nn.recompute import recomputed
from mpitrain.parallel.partition import ModelPartition

BOUND = ("values", "gradients", "running", "begun_elsewhere", "path")
"""The attributes that a layer gets from the network and the vectors that it works in."""


def placed(device: Device, inputs: Inputs, dtype: np.dtype) -> Any:
    """A batch on the host as a network of that type takes it on the device: ids stay as they are."""
    if isinstance(inputs, tuple):
        return tuple(placed(device, part, dtype) for part in inputs)
    return _cast(device.array(inputs), dtype)


def _cast(inputs: Any, dtype: np.dtype) -> Any:
    if isinstance(inputs, tuple):
        return tuple(_cast(part, dtype) for part in inputs)
    return inputs.astype(dtype, copy=False) if inputs.dtype.kind == "f" else inputs


def _forgets_result(layer: Layer) -> bool:
    """Return whether the result is known to be an array of its own that no backward needs."""
    while type(layer) is Sequential and layer.layers:
        *_, layer = layer.layers.values()
    return type(layer) is Linear and layer.activation == "identity"


class Replica:
    """A rank's partition of the network on `values`, a flat vector that a strategy keeps; `buffers` are what its layers
    keep."""

    def __init__(self, partition: ModelPartition, task: Task, values: Array, device: Device):
        self.partition, self.model, self.layout = partition, partition.model, partition.layout
        self.device, self.task, self.values = device, task, values
        self._may_overwrite = _forgets_result(self.model)
        self.buffers = device.xp.empty(self.layout.buffer_count, np.float32)
        self.layout.initialise_buffers(self.buffers)

    def bind(self, gradients: Array, inputs: Inputs) -> None:
        """Backward writes to this vector of the layout. `inputs` are some on which to count what a pass costs.
        Collective."""
        self.layout.bind(self.model, self.values, gradients, self.buffers)
        self.layout.clear_padding(gradients)
        stage, ranks, comes = self.partition.stage, self.partition.group.size, [self.place(inputs)]
        if stage.world.size > 1:
            comes = stage.learn_shapes(comes[0], Call(False, forgetting=True, counts=(1,) * ranks))
        self.costs = [cost(part, x, ranks) for part, x in zip(stage.parts, comes, strict=True)]
        self.unit_flops, self.input_flops = dict[str, float](), [0.0] * len(self.costs)
        for number, found in enumerate(self.costs):
            units = dict(found.backward)
            if stage.place(number) > 0 and units:  # whose input has a gradient
                units[next(reversed(units))] += found.input
            if stage.splits:
                self.input_flops[number] = sum(units.values()) - sum(found.weights.values())
                units = dict(found.weights)
            self.unit_flops |= units

    def own(self, whole: Layer) -> None:
        """Note the arrays that the layers are bound to, for `resume`. Layers of the `whole` network that are not in
        this rank's partition refuse to compute from now on."""
        own = [layer for _, layer in descendants(self.model)]
        others = [layer for _, layer in leaves(whole) if layer.parameters() and not any(layer is one for one in own)]
        for layer in others:
            layer.values = Guarded({}, [], "this network is cut into parts for the ranks of a mesh")
        self._bound = [(layer, {name: getattr(layer, name) for name in BOUND}) for layer in (*own, *others)]
        self._learning = [(layer, bound) for layer, bound in self._bound if bound["gradients"]]
        self._whole = whole
        vars(whole).pop("_loaded", None)

    def resume(self) -> None:
        """Bind the layers to this replica again: since its last pass, the program may have bound them to others."""
        vars(self._whole).pop("_loaded", None)
        for layer, bound in self._bound:
            vars(layer).update(bound)

    def check_loaded(self) -> None:
        """Raise `UsageError` if `load_weights` has given the network other weights than this replica has."""
        if "_loaded" not in vars(self._whole):
            return
        for layer, bound in self._learning:
            for name, own in () if isinstance(bound["values"], Guarded) else bound["values"].items():
                if not np.array_equal(to_host(layer.values[name]).astype(own.dtype), to_host(own), equal_nan=True):
                    raise UsageError(
                        "evaluate() uses the trainer's weights, but load_weights has given the network others: to "
                        "evaluate those, make a Trainer with initial=weights"
                    )

    def check_bound(self) -> None:
        """Raise `UsageError` if the layers were bound to other arrays in the midst of a pass."""
        if any(layer.gradients is not bound["gradients"] for layer, bound in self._learning[:1]):
            raise UsageError(
                "two trainers use one network at the same time: expected one for each; on virtual ranks, build the "
                "network inside the function that each rank runs"
            )

    def flops(self, part: int, back: bool) -> float:
        """Of a sample's way through a part of the stage; or of its gradient's way back, where weights are put off."""
        return self.input_flops[part] if back else self.costs[part].forward

    def pass_placed(self, inputs: Any, targets: Array, scale: float, call: Call) -> Scored:
        """Forward and backward of a batch that is on the device."""
        output, context = self.model.forward(_cast(inputs, self.values.dtype), call)
        scored = self.task.loss(output, targets, scale)
        self.model.backward(context, scored.gradient, input_gradient=False)
        return scored

    def loss(self, output: Array, targets: np.ndarray, scale: float) -> Scored:
        """That of the task, whose gradient is multiplied by `scale`, for targets on the host. `UsageError` if the last
        layer does not fit them."""
        try:
            if self._may_overwrite and self.task.loss is softmax_cross_entropy:
                return softmax_cross_entropy(output, self.device.array(targets), scale, in_place=True)
            return self.task.loss(output, self.device.array(targets), scale)
        except ValueError as error:
            if not getattr(self.task.loss, "__module__", "").startswith("mpitrain."):
                raise  # a loss of the user's own
            raise UsageError(f"the last layer does not fit the data: {error}") from error

    def place(self, inputs: Inputs) -> Any:
        """A batch on the host as the network takes it."""
        return placed(self.device, inputs, self.values.dtype)

    def recompute(self) -> None:
        """Each block keeps its input alone: before its backward comes its forward, once more."""
        stage = self.partition.stage
        for number, (part, found) in enumerate(zip(stage.parts, self.costs, strict=True)):
            again = {name for name, layer in part.children().items() if layer.children()}
            if stage.splits:
                self.input_flops[number] += sum(found.layers[name] for name in again)
                continue
            for unit in found.backward:
                name = unit.partition(".")[0]
                if name in again:
                    again.remove(name)
                    self.unit_flops[unit] += found.layers[name]
        stage.parts = [recomputed(part) for part in stage.parts]
