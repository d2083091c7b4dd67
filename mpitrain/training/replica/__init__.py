"""One rank's copy of the model: its layers, the vectors that they are bound to, and the passes of a batch."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from operator import is_
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.graph import Graph, map_arrays
from mpitrain.base.memory import empty
from mpitrain.data.samples.batch import IGNORED, Batch, count_targets, unpacked_targets
from mpitrain.data.samples.graph_targets import is_named, weights_of
from mpitrain.data.samples.protocols import Inputs
from mpitrain.data.samples.scaling import Scaling
from mpitrain.device import Device
from mpitrain.engines.agreement import rows as rows_of_ranks
from mpitrain.errors import UsageError
from mpitrain.models.function_loss import for_model
from mpitrain.models.graph_loss import sum_of_terms
from mpitrain.models.task import Task
from mpitrain.nn.container import Identity, Sequential, Wrapper, descendants, mark_frozen, with_layers
from mpitrain.nn.cost import Cost, cost
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.hooks import replaced
from mpitrain.nn.layer import Call, Guarded, Layer, all_layers
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.logits import DeferredHead, DeferredLogits, final_layers, has_large_head
from mpitrain.nn.loss import Scored
from mpitrain.nn.modules.graph_rows import find_row_kinds
from mpitrain.nn.modules.module import Module
from mpitrain.nn.modules.outline import all_with_conditions, with_conditions
from mpitrain.nn.modules.recompute import recomputed, recomputed_blocks
from mpitrain.nn.modules.recording import in_a_loss
from mpitrain.nn.notes import annotate, is_built_in, notes_on, rebind
from mpitrain.nn.packing import announce_mask, packed, skippable
from mpitrain.nn.padding import check_targets
from mpitrain.nn.positions import Positions, spans
from mpitrain.nn.predict import widened_copy
from mpitrain.ops.cast import cast, is_half
from mpitrain.ops.cross_entropy import check_labels
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.frozen import FrozenWeights
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.training.replica.terms import Terms

if TYPE_CHECKING:
    from mpitrain.parallel.space.reading import SlabSamples


class LayerBinding(NamedTuple):
    """A layer, with the arrays that it is bound to and its path in one replica."""

    layer: Layer
    values: Mapping[str, Array]
    gradients: Mapping[str, Array]
    running: Mapping[str, Array]
    path: str

    @classmethod
    def of(cls, layer: Layer) -> "LayerBinding":
        """Return the current binding of `layer`."""
        return cls(layer, layer.values, layer.gradients, layer.running, layer.path)


def restore(bindings: Iterable[LayerBinding]) -> None:
    """Bind each layer again to the arrays and the path recorded in `bindings`."""
    for layer, values, gradients, running, path in bindings:
        layer.__dict__["values"] = values
        if not (layer.gradients is gradients and layer.running is running and layer.path is path):
            layer.gradients, layer.running, layer.path = gradients, running, path


@contextmanager
def restored_after_error(models: Iterable[Any]) -> Iterator[None]:
    """Bind `models` to their current weights again if the `with` block raises an exception."""
    layers = (layer for model in models if isinstance(model, Layer) for _, layer in descendants(model))
    bindings = [LayerBinding.of(layer) for layer in layers]
    try:
        yield
    except BaseException:
        restore(bindings)
        raise


def placed(device: Device, inputs: Inputs, dtype: np.dtype) -> Any:
    """Move `inputs` from the host to `device`, and cast floats to `dtype`. Integer ids keep their type."""
    if type(inputs) is np.ndarray and device.xp is np and inputs.dtype == dtype:
        return inputs
    if isinstance(inputs, Graph):
        return map_arrays(lambda array: placed(device, array, dtype), inputs)
    if isinstance(inputs, tuple):
        return tuple(placed(device, part, dtype) for part in inputs)
    array = device.array(inputs)
    if is_half(dtype) and type(array) is np.ndarray and array.dtype == np.float32 and array.flags.c_contiguous:
        return cast(array, empty(array.shape, dtype))
    return array.astype(dtype, copy=False) if array.dtype.kind == "f" else array


def own_part(inputs: Inputs, mesh: Mesh, first: bool = False) -> Any:
    """Return this rank's part of the sequences in `inputs`; with `first`, the part of the first sequence rank."""
    size = mesh.sides["sequence"]
    if size == 1 or (length := _length(inputs)) is None:
        return inputs
    from mpitrain.parallel.sequence import pieces_of

    return Positions(length, pieces_of(0 if first else mesh.at["sequence"], size, length)).take(inputs)


def _length(inputs: Inputs) -> int | None:
    """Return the length of axis 1 of some inputs; None if they have none, or several."""
    shapes = {array.shape[1:2] for array in (inputs if isinstance(inputs, tuple) else (inputs,))}
    return shapes.pop()[0] if len(shapes) == 1 and () not in shapes else None


def _forgets_result(layer: Layer) -> bool:
    """Return whether the output of `layer` is known to be a fresh array that no backward needs."""
    while declaration_of(layer).joins == "chain" and layer.children():
        *_, layer = layer.children().values()
    return isinstance(layer, Linear) and is_built_in(layer) and layer.activation == "identity"


class Forgetting(Wrapper):
    """A wrapper for a layer that no backward reaches. It keeps no context from the layer's forward."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return self.layer.forward(x, call._replace(forgetting=True))[0], None


def _forgetting_below_lowest(network: Layer) -> Layer:
    """Return the model with its frozen layers before the first trainable one set to keep nothing for the backward."""
    if isinstance(network, Module):
        return with_conditions(network, input_gradient=False)
    if type(network) is not Sequential or not network.is_trainable():
        return network
    layers = dict(network.layers)
    for name, layer in network.layers.items():
        if layer.is_trainable():
            layers[name] = _forgetting_below_lowest(layer)
            break
        layers[name] = Forgetting(layer)
    return with_layers(network, layers)


def _joined(positions: Positions, own: np.ndarray) -> np.ndarray:
    """Return the outputs of whole sequences, given those of this rank's `positions`. Collective."""
    whole = np.zeros((len(own), positions.length, *own.shape[2:]), own.dtype)
    for piece, span in spans(positions.pieces):
        whole[:, piece.start : piece.stop] = own[:, span]
    return np.asarray(positions.sum(whole))


def _once(read: Callable[[], Batch]) -> Callable[[], Batch]:
    """Return a function that reads a batch at its first call, and keeps it. `functools.cache` takes long to set up."""
    kept: list[Batch] = []

    def get() -> Batch:
        if not kept:
            kept.append(read())
        return kept[0]

    return get


def has_module(network: Layer) -> bool:
    """Return whether a model is a `Module`, or contains one."""
    return any(isinstance(layer, Module) for _, layer in descendants(network))


def check_outputs(shape: tuple[int, ...], counted: np.ndarray) -> None:
    """Raise `UsageError` unless outputs of this shape have one prediction for each element of a target mask."""
    if shape[: counted.ndim] != counted.shape:
        raise UsageError(
            f"the last layer does not fit the data: its output has shape {shape}, expected {counted.shape} on the "
            f"first "
            f"axes, as the mask of the targets"
        )


class Replica:
    """A rank's partition of the model, bound to its parameters, gradients and buffers.

    `values` are the trainable parameters, a flat vector that a strategy keeps. `frozen` are the other parameters.
    `buffers` are the layers' running state, `objective` is the task's loss, and `terms` are the modules' added losses.
    """

    counted_length = 0  # of the padded sample on which it has counted its operations; 0 for none
    skips_unused = False  # see `skip_unused`
    slab: "SlabSamples | None" = None  # if batches have only this rank's slab of each field

    def __init__(self, partition: ModelPartition, task: Task, values: Array, device: Device, frozen: FrozenWeights):
        self.partition, self.model, self.layout = partition, partition.model, partition.layout
        self.device, self.values = device, values
        self._take_task(task)
        self._may_overwrite = _forgets_result(self.model)
        self.terms = Terms()
        self.missed: dict[str, set[str]] = {}  # see `Conditions`
        self._complete_parts: Sequence[Layer] = ()  # of the stage, before `skip_unused`
        self._bindings: list[LayerBinding] = []
        self.shown: list[tuple[Layer, Mapping[str, Array]]] = []  # the `values` of layers between steps, if others
        self.buffers = device.xp.empty(self.layout.buffer_count, np.float32)
        self.layout.initialise_buffers(self.buffers)
        self.frozen = frozen

    def _take_task(self, task: Task) -> None:
        self.task, self.objective = task, for_model(task.objective, self.model)
        if (weights := self.objective.class_weights) is not None:  # so that no step copies them to the device
            self.objective = replace(self.objective, class_weights=self.device.array(weights))

    def _unread_gradients(self) -> dict[str, Array]:
        """Return an array for the unused gradient of each frozen parameter. All layers share the memory.

        A layer that also has trainable parameters may compute all of its gradients.
        """
        frozen = self.partition.frozen
        longest = max(span.stop - span.start for span in frozen.units.values())
        shared = self.device.xp.zeros(longest, self.values.dtype)
        starts = {slot.name: slot.offset - frozen.units[slot.unit].start for slot in frozen.slots}
        return {s.name: shared[starts[s.name] :][: math.prod(s.shape)].reshape(s.shape) for s in frozen.slots}

    def bind(self, gradients: Array, inputs: Inputs) -> None:
        """Bind the layers to the weights and `gradients`, and count the operations for `inputs`. Collective."""
        frozen = self.partition.frozen
        if frozen.slots:
            rebind(
                self.model,
                self.layout.named(self.values) | self.frozen.in_use,
                self.layout.named(gradients) | self._unread_gradients(),
                self.layout.named_buffers(self.buffers),
            )
            mark_frozen(self.model, frozen.parameters)
            self.frozen.serve(self.model)
        else:
            self.layout.bind(self.model, self.values, gradients, self.buffers)
        self.layout.clear_padding(gradients)
        if self.partition.lockstep is not None:  # the trial forward may communicate, too
            self.supervise(lockstep=self.partition.lockstep)
        stage, ranks, comes = self.partition.stage, self.partition.group.size, [self.place(inputs)]
        if stage.world.size > 1:
            stage.find_lowest()
            call = Call(False, samples=np.arange(1), forgetting=True, counts=(1,) * ranks)
            comes = stage.learn_shapes(comes[0], call)
        self.costs = [self._cost(part, x) for part, x in zip(stage.parts, comes, strict=True)]
        if isinstance(inputs, Graph):
            find_kinds = partial(find_row_kinds, stage.parts[0], inputs, self.place)
            self.supervise(row_kinds=find_kinds(training=True) | find_kinds(training=False))
        self.unit_flops, self.input_flops = dict[str, float](), [0.0] * len(self.costs)
        for number, found in enumerate(self.costs):
            units = dict(found.backward)
            if stage.place(number) > stage.lowest and units:  # whose input has a gradient
                units[next(reversed(units))] += found.input
            if stage.splits:
                self.input_flops[number] = sum(units.values()) - sum(found.weights.values())
                units = dict(found.weights)
            self.unit_flops |= units

    def _cost(self, part: Layer, x: Any) -> Cost:
        """Pass a sample through a part of the stage, and count its operations. Collective."""
        if self.partition.ring is not None:
            from mpitrain.parallel.sequence import flops_beside_ring

            return cost(part, x, self.partition.group.size, flops_beside_ring)
        return cost(part, x, self.partition.group.size)

    def prepare_parts(self) -> None:
        """Adapt the parts of the stage to this replica, once all wrappers are in place. By default, do nothing."""

    def own(self, whole: Layer, scaling: Scaling) -> None:
        """Record the arrays that the layers are bound to, for `resume`.

        The `predict` of the `whole` model gets this `scaling`. The model's layers that are not in this rank's
        partition refuse to compute from now on.
        """
        layers = {id(layer): layer for _, layer in descendants(self.model)}
        working, self._working = dict(descendants(self.model)), frozenset(layers)
        for path, layer in descendants(whole):
            if id(layer) in layers:
                continue
            if layer.parameters() and not layer.children():
                stored = notes_on(layer).stored
                layer.values = Guarded({}, [], "this model is cut into parts for the ranks of a mesh")
                if type(working.get(path)) is type(layer):
                    layer.values.working_copy = working[path]
                else:
                    layer.values.is_divided = path in working
                annotate(layer, stored=stored)
            layers[id(layer)] = layer
        annotate(whole, scaling=scaling)
        self._addresses, self.layers = frozenset(layers), list(layers.values())
        self._containers = [(path, one, [*one.children().values()]) for path, one in descendants(whole)]
        self._containers = [one for one in self._containers if one[2]]
        self.remember()

    def remember(self, holders: Iterable[Layer] = ()) -> None:
        """Record the layers' current arrays as this replica's bindings. `rebound` checks only the layers `holders`."""
        self._bindings = [LayerBinding.of(layer) for layer in self.layers]
        self._learning = [bound for bound in self._bindings if bound.gradients]
        shown = {id(layer): values for layer, values in self.shown}
        self._holders = [(layer, layer.values, shown.get(id(layer), layer.values)) for layer in holders]

    def computes_with(self, layer: Layer) -> bool:
        """Return whether this rank's partition contains this very `layer` of the whole model, not a copy."""
        return id(layer) in self._working

    def check_layers(self) -> None:
        """Raise `UsageError` if the program has added, removed or replaced layers since the trainer was made."""
        for path, container, layers in self._containers:
            now = container.children().values()
            if len(now) != len(layers) or not all(map(is_, now, layers)):
                raise UsageError(
                    f"{path or 'the model'} has other layers than when the trainer was made: expected the same; make a "
                    f"new trainer, which starts from the weights that the model has"
                )

    def use(self, whole: Layer, task: Task, scaling: Scaling) -> None:
        """Switch to the `task` and `scaling` of other samples, and record the bindings of the `whole` model again."""
        self._take_task(task)
        self.resume()
        self.own(whole, scaling)

    def resume(self) -> None:
        """Bind the layers to the arrays that this replica computes with."""
        restore(self._bindings)

    def show(self) -> None:
        """Bind the layers to the values in `shown`, which the program sees between steps."""
        for layer, values in self.shown:
            vars(layer)["values"] = values

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Bind the layers to this replica's arrays in a `with` block, and restore their earlier bindings afterwards."""
        bindings = [LayerBinding.of(layer) for layer in self.layers]
        self.resume()
        try:
            yield
        finally:
            restore(bindings)

    def rebound(self) -> list[Layer]:
        """Return the layers that have been bound to other weights since `resume`."""
        return [layer for layer, own, shown in self._holders if own is not layer.__dict__.get("values") is not shown]

    def check_bound(self) -> None:
        """Raise `UsageError` if the layers were bound to other arrays in the midst of a pass."""
        if self._learning and self._learning[0].layer.gradients is not self._learning[0].gradients:
            raise UsageError(
                "two trainers use one model at the same time: expected one for each; on virtual ranks, build the "
                "model inside the function that each rank runs"
            )

    def flops(self, part: int, back: bool) -> float:
        """Return a sample's operations in a `part` of the stage: forward, or if `back` for the input gradient alone.

        `back` is for schedules that compute the gradients of the weights later.
        """
        return self.input_flops[part] if back else self.costs[part].forward

    def loss(
        self, output: Any, batch: Batch, scale: Any, training: bool = True, predictions: int | None = None
    ) -> Scored:
        """Return the task's loss for the targets that count. Its gradient is multiplied by `scale`.

        Outside of `training` class weights do not count, and the gradient may be missing. `predictions` is as for
        `count_targets`. Raise `UsageError` if the last layer does not fit the targets.
        For a CUDA graph the batch is on the device, and so may be the scale of a loss that takes labels.
        """
        loss, targets, counted = self.objective, batch.targets, batch.target_mask
        if batch.mask is not None and counted is not None:
            check_targets(self.partition.stage.parts[-1], batch.mask, counted)
        if loss.is_taped:
            count = count_targets(batch, predictions)
            with in_a_loss(self._addresses):
                if is_named(targets):
                    rows, weights = self._placed_targets(targets), weights_of(targets)
                    return sum_of_terms(loss.function, output, rows, weights, scale if training else None)
                return loss(output, self._placed_targets(targets), scale if training else None, counted, count)
        if loss.is_built_in and (isinstance(output, tuple | list | dict) or targets.dtype.names):
            found = "a batch has no single array of targets" if targets.dtype.names else "the model has several outputs"
            raise UsageError(f"{found}, expected one for this task; write a loss for them, with Task.from_function")
        try:
            if not loss.takes_labels:
                if counted is not None:
                    return self._loss_of_rows(output, targets, counted, scale)
                return loss(output, self._placed_targets(targets), scale)
            if targets.dtype.kind == "f":
                raise UsageError(f"the labels are {targets.dtype}, expected integers; to predict numbers, use NUMBERS")
            options: dict[str, Any] = {} if training else {"weights": None}
            if counted is not None:
                options["ignore"] = IGNORED
                targets = np.where(counted, targets.astype(np.int64, copy=False), options["ignore"])
            if isinstance(output, DeferredLogits):
                return output.scored(partial(loss, **options), targets, scale, options.get("ignore"))
            self.check_labels(batch, output.shape[-1])
            if self._may_overwrite:
                options["in_place"] = True
            return loss(output, self.device.array(targets), scale, **options)
        except ValueError as error:
            if not loss.is_built_in or isinstance(error, UsageError):
                raise
            raise_bad_index()  # which came first, and must not be left to the next step
            if counted is None and targets.dtype.kind == "i" and (targets == self.task.ignored_label).any():
                raise UsageError(
                    f"a batch has the ignored label {self.task.ignored_label}, expected none: its samples have a fixed "
                    f"number of `predictions`; set that attribute to None"
                ) from error
            raise UsageError(f"the last layer does not fit the data: {error}") from error

    def judged(self, output: Any, batch: Batch, call: Call, whole: bool) -> tuple[Any, Batch, Call]:
        """Return the output, batch and call for the metrics, by default unchanged. `whole` asks for whole fields."""
        return output, batch, call

    def gathered(self, output: Any) -> Any:
        """Return `output` with its split fields gathered from all slabs. Collective for space ranks."""
        return output

    def check_labels(self, batch: Batch, classes: int) -> None:
        """Raise `UsageError` if a batch on the host has a label that is not a class: a GPU kernel cannot raise."""
        labels, loss = batch.targets, self.objective
        if self.device.on_host or not loss.takes_labels or namespace(labels) is not np:
            return
        labels = labels.ravel() if batch.target_mask is None else labels[batch.target_mask].ravel()
        try:
            check_labels(labels if loss.ignored is None else labels[labels != loss.ignored], classes)
        except ValueError as error:
            raise_bad_index()  # which came first, and must not be left to the next step
            raise UsageError(f"the last layer does not fit the data: {error}") from error

    def _placed_targets(self, targets: np.ndarray) -> Any:
        return mapped(lambda array: None if array is None else self.device.array(array), unpacked_targets(targets))

    def _loss_of_rows(self, output: Any, targets: np.ndarray, counted: np.ndarray, scale: float) -> Scored:
        """Compute the loss of only the `counted` predictions, one in each row. The others get a gradient of zero."""
        outputs, nested = flattened(output)
        for one in outputs:
            check_outputs(one.shape, counted)
        rows = [one.reshape(counted.size, *one.shape[counted.ndim :]) for one in outputs]
        chosen = self.device.array(np.flatnonzero(counted))
        by_number = self.objective.takes_columns and counted.ndim == targets.ndim
        loss = partial(self.objective, columns=chosen % targets.shape[-1]) if by_number else self.objective
        scored = loss(nested(one[chosen] for one in rows), self._placed_targets(targets[counted]), scale)
        gradients = [namespace(one).zeros_like(one) for one in rows]
        for gradient, found in zip(gradients, flattened(scored.gradient)[0], strict=True):
            gradient[chosen] = 0 if found is None else found
        whole = (gradient.reshape(one.shape) for gradient, one in zip(gradients, outputs, strict=True))
        return Scored(scored.loss_sum, scored.score_sum, nested(whole))

    def whole_outputs(self, output: Any, positions: Positions | None) -> Any:
        """Return a copy of the outputs on the host, with the slabs and `positions` of all ranks. Collective."""
        output = widened_copy(self.gathered(output))
        return output if positions is None else mapped(partial(_joined, positions), output)

    def place(self, inputs: Inputs) -> Any:
        """Move `inputs` from the host to this replica's device, and cast floats to the model's dtype."""
        return placed(self.device, inputs, self.values.dtype)

    def microbatch(
        self,
        read: Callable[[], Batch],
        call: Call,
        finish: Callable[[Any, Batch, Call], Scored],
        computed: Callable[[float], None] = lambda flops: None,
        masked: bool = True,
        targets: bool = True,
        finished: Callable[[float, str], None] | None = None,
        accumulate: bool = False,
    ) -> Microbatch:
        """Build the `Microbatch` by which the stage runs a batch. Collective for the ranks that share layers.

        Args:
            read: Returns the batch. It is called at most once, when this rank first needs the batch.
            call: Names the samples. The batch's mask and this rank's positions are added to it.
            finish: Gets the model's output, this rank's part of the batch, and the complete call.
            computed: Is called with the operations of each part of the pass.
            masked: Whether the batch may have a padding mask that the `call` lacks.
            targets: Whether the batch has targets.
            finished: Is called with the batch's `work` and each unit that the backward has passed.
            accumulate: Whether the backward adds to the gradients.
        """
        assert call.samples is not None
        count, read = len(call.samples), _once(read)
        mask = self.place_mask(read().mask, count) if masked else call.mask
        positions, own = self.own_positions(read, computed, targets)
        if mask is not call.mask or positions is not None:
            call = call._replace(mask=mask, positions=positions)
        work = self.work(count, mask) if call.training else count
        return Microbatch(
            count,
            lambda: self.place(own().inputs),
            call,
            lambda output, batch=None: finish(output, batch or own(), call),
            lambda part, back: computed(self.flops(part, back) * work),
            None if finished is None else partial(finished, work),
            accumulate,
            own,
        )

    def work(self, samples: int, mask: Array | None) -> float:
        """Return the operations of a batch as a multiple of those of the counted sample, which may be longer."""
        return samples * (mask.shape[1] / self.counted_length if mask is not None and self.counted_length else 1)

    def own_positions(
        self, read: Callable[[], Batch], computed: Callable[[float], None], targets: bool = True
    ) -> tuple[Positions | None, Callable[[], Batch]]:
        """Return this rank's positions in the batch from `read`, and a function that returns its part of the batch.

        `computed` is called with the operations of ring attention. Without sequence ranks, nothing is read or split.
        """
        if self.partition.ring is None:
            return None, read
        batch = read()
        length, counted = _length(batch.inputs), batch.target_mask
        if length is None or (targets and batch.targets.shape[1:2] != (length,)):
            raise UsageError(
                f"sequence: the targets of a sample have shape {batch.targets.shape[1:]}, expected one for each "
                f"position, as in a language model; use a mesh without sequence",
                agreed=True,
            )
        positions = self.partition.ring_attention(length, computed, self.partition.stage.wait)
        if counted is not None and counted.ndim == 1:
            counted = np.repeat(counted[:, np.newaxis], length, axis=1)
        inputs, mask, counted = positions.take((batch.inputs, batch.mask, counted))
        own = Batch(inputs, positions.take(batch.targets) if targets else batch.targets, mask, counted)
        return positions, lambda: own

    def place_mask(self, mask: np.ndarray | None, samples: int) -> Array | None:
        """Return the padding mask of some `samples` on the device. Collective for the ranks that share layers: they
        exchange their masks, so all have one if any has."""
        if (group := self.partition.group).size > 1:
            length = int(group.allreduce(np.array([0 if mask is None else mask.shape[1]]), "max")[0])
            mask = np.ones((samples, length), bool) if mask is None and length else mask
        if mask is None:
            return None
        on_device = self.device.array(np.ascontiguousarray(mask))
        announce_mask(on_device, mask)
        return on_device

    def forget_below_lowest(self) -> None:
        """Keep no contexts of frozen layers that the backward does not reach."""
        stage = self.partition.stage
        for number, part in enumerate(parts := list(stage.parts)):
            if stage.place(number) == stage.lowest and (self.partition.frozen.slots or has_module(part)):
                parts[number] = _forgetting_below_lowest(part)
        stage.parts = parts

    def skip_unused(self, whole: Layer, is_padded: bool) -> None:
        """Let the stage skip results that the loss does not read: the padding, and logits without a label.

        `whole` is the model before it was partitioned, and `is_padded` says whether batches have masks.
        """
        partition, stage = self.partition, self.partition.stage
        self._complete_parts = stage.parts
        has_labels = self.objective.takes_labels and not self.objective.sees_whole_batch
        defers = has_labels and has_large_head(whole, self.device.on_host)
        parts, paths = list(stage.parts), set[str]()
        if is_padded and partition.ring is None and partition.group.size == 1:
            paths = skippable(whole, is_read=not has_labels)
        if defers:
            name = next(iter(final_layers(whole)))
            paths.discard(name)
            if stage.place(len(parts) - 1) == stage.last:
                parts[-1] = self._deferring(parts[-1], whole, name)
        stage.parts = [packed(part, paths) for part in parts]
        self.skips_unused = bool(paths) or defers

    def _deferring(self, last: Any, whole: Any, name: str) -> Layer:
        """Return the `last` part of the `whole` model, with a `DeferredHead` for the layer of this `name`."""
        names, stage, group = list(last.layers), self.partition.stage, self.partition.group
        before, caps = names[: names.index(name)], names[names.index(name) + 1 :]

        def group_counts(own: int) -> list[int]:
            return list(map(int, rows_of_ranks(group, np.array([own]))[:, 0]))

        head = DeferredHead(
            last.layers[name],
            whole.layers[name].outputs,
            whole.layers[caps[0]] if caps else None,
            group_counts if getattr(self.model.children()[name], "_splits_vocabulary", False) else None,
            stage.lowest < stage.last or any(last.layers[one].is_trainable() for one in before),
        )
        return with_layers(last, last.layers | {name: head} | {cap: Identity() for cap in caps})

    @contextmanager
    def computing_all(self) -> Iterator[None]:
        """Make this rank compute all logits and padded positions within the `with` block, as `predict` needs."""
        stage = self.partition.stage
        with replaced(stage, "parts", self._complete_parts or stage.parts):
            yield

    def supervise(self, **conditions: Any) -> None:
        """Set these fields in the `Conditions` of every module in this rank's stage."""
        stage = self.partition.stage
        stage.parts = [all_with_conditions(part, **conditions) for part in stage.parts]

    def recompute(self) -> None:
        """Turn on activation checkpointing: each block keeps only its input, and runs again in the backward."""
        stage = self.partition.stage
        for number, (part, found) in enumerate(zip(stage.parts, self.costs, strict=True)):
            again = {path: found.within(path) for path in recomputed_blocks(part)}
            if stage.splits:
                self.input_flops[number] += sum(again.values())
                continue
            for unit in found.backward:
                if block := next((path for path in again if f"{unit}.".startswith(f"{path}.")), ""):
                    self.unit_flops[unit] += again.pop(block)
        stage.parts = [recomputed(part) for part in stage.parts]


def layers_in(layer: Layer) -> Iterator[Layer]:
    """Yield a layer and all layers in it, also in wrappers, and the modules whose code its copies run."""
    for one in all_layers(layer):
        yield one
        if (source := getattr(one, "_source", one)) is not one and isinstance(source, Layer):
            yield source
