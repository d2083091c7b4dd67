"""`for batch in step`: from this rank's microbatches to the gradient of the global batch.

    gradient = sum of count * (gradient of a microbatch's mean loss) / sum of all counts

That last sum is known only at the end. So each backward is weighted by its count in some unit, and the result is scaled
once. The unit is this rank's first count, so that a single microbatch costs nothing; in a reproducible run it is the
global batch, which is the same on any ranks. Where a weight would be so large that fp16 overflows, the unit is
multiplied by a power of two, which changes no bit in other types.
"""

import math
import time
import weakref
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch.utils.weak import WeakTensorKeyDictionary

from mpitrain.engines.agreement import first_rank, first_text
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import Exchanged, robust_mean_of
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.batches import DatasetBatches
from mpitrain.torch.loop.buffers import ForwardChanges
from mpitrain.torch.loop.corrections import CorrectedExchange, corrects_steps
from mpitrain.torch.loop.device_sum import DeviceExchange, backend_for
from mpitrain.torch.loop.exchange import Allreduce, FlatVectors, StrategyExchange, Tensors, pack
from mpitrain.torch.loop.graphs import are_out_of_proportion, divisor_of, leaves_of, moments_of
from mpitrain.torch.loop.objects import Objects, parameters_of
from mpitrain.torch.loop.overlap import OverlappedExchange
from mpitrain.torch.loop.sections import SavedSections, differing
from mpitrain.torch.loop.tree import GradientTree
from mpitrain.torch.loop.values import Section, as_real, is_dense
from mpitrain.torch.loop.wrappers import hidden_wrappers, sums_gradients
from mpitrain.training.description.options import Options
from mpitrain.training.trainer.reproducible import algorithm_for
from mpitrain.training.upgrade.strategies import keep_rule_of_run
from mpitrain.training.weights.saving import maker_of
from mpitrain.world import World

LOSS_SUM, COUNT, SAMPLES, STALE, OUTSIDE, MOMENTS = range(6)
USES = MOMENTS + len(moments_of(0, 1, 1))
"""Places in the row of a microbatch. From the last on it has a flag for each parameter, then the statistics' moves."""

FIRST_STEPS = 8


@dataclass
class OpenPass:
    """A pass over this rank's microbatches. `row` is that of the present one, until its backward.

    `left` are gradients from before the pass that the program has yet to clear, each with its version.
    """

    unit: float
    left: dict[str, tuple[torch.Tensor, int]]
    is_last: bool = False
    gradients: Tensors = field(default_factory=dict)
    row: np.ndarray | None = None


class TorchPasses:
    """The passes of a loop over some `objects`, with the strategy that `making` makes. Collective to make.

    Args:
        deal: Makes the batches, given the number of parts and this rank's.
        exchanged: The parameters that the stored run has exchanged, if there is one.

    Attributes:
        done: The passes of the present step so far.
        sums: Of the last one, over the ranks that have one model: the losses, the counts and the samples.
        own_sums: The same of this rank's samples.
        has_one_model: Whether the replicas are the same after every step of the run.
        lr: The learning rate at which an optimiser has stepped since the step began.
        times: The exchanges of the present step.
        counts: For each pass of a step, the latest sum of its counts; only with a `GradScaler`.
        has_stranger: Whether an optimiser has stepped tensors outside `State`. The losses are then searched for such
            tensors in each step; else in the first steps after the start, and at powers of two.
        data_waits: From when to when it has waited for its batches.
    """

    def __init__(
        self,
        world: World,
        objects: Objects,
        options: Options,
        making: Maker,
        deal: Callable[..., DatasetBatches],
        exchanged: Collection[str] = (),
    ):
        self._world = world
        self._objects = objects
        self._options = options
        self._parameters = objects.parameters()
        self._wrappers = hidden_wrappers(self._parameters.values())
        self._has_wrapper_summed = False  # in the present pass
        self._scalers = [one for one in objects.by_name.values() if isinstance(one, torch.amp.GradScaler)]
        self._scalers = [one for one in self._scalers if one.is_enabled()]
        is_wide = any(as_real(one).dtype == torch.float64 for one in self._parameters.values())
        self._dtype = np.float64 if is_wide else np.float32
        names = exchanged or self._learning()
        self._microbatches = options.microbatches or 1
        self._parts = parts = options.parts or world.size * self._microbatches
        self._tree = None
        if options.reproducible:
            name = algorithm_for(making, Mesh(world), self._vectors(names).layout)["algorithm"]
            making = making.with_arguments(algorithm=name)
            self._tree_of_rows = GradientTree(world, name, parts, torch.float64)
            self._tree = GradientTree(world, name, parts, torch.float64 if is_wide else torch.float32)
        self.batches = deal(parts, range(world.rank, parts, world.size) if self._tree is None else self._tree.own)
        self._asked = making, (options.strategy, options.compress) == ("sync", None)
        self._sync_steps = -1
        self._use(*self._asked, names)
        self.has_one_model = self._is_alike
        self.counts: dict[int, float] = {}
        self.has_stranger = False
        self._age = 0
        self._scales = [1.0 for _ in self._scalers]  # in the latest pass
        self._open: OpenPass | None = None
        self._given: dict[str, weakref.ref[Any]] = {}  # the last pass's gradients; a new one may get a freed one's id
        self._stepped: list[Any] = []  # the optimisers, since then
        self._others = WeakTensorKeyDictionary()  # the step in which each leaf outside was found, and its values then
        self._changed_other = ""  # the shape of one that has changed since
        for scaler in self._scalers:  # it begins at its first loss, and a rank may have none
            scaler.scale(torch.zeros((), device=next(iter(self._parameters.values())).device))
        if self.exchange.strategy.of_own_samples:
            self.batches.fewest_parts = world.size
            if self.has_one_model and (least := len(self.batches.samples_of(self.batches.last - 1))) < world.size:
                raise UsageError(
                    f"strategy={options.strategy!r}: a batch has {least} samples, expected one for each of the "
                    f"{world.size} ranks, which all vote; use drop_last=True, or another global_batch",
                    agreed=True,
                )

    def _use(self, making: Maker, is_plain: bool, names: Collection[str]) -> None:
        """Exchange the parameters with these `names` by a new strategy, from their present values. Collective."""
        self._making, self._is_plain = making, is_plain
        self.exchange = self._exchange_of(names)
        self._is_alike = self.exchange.strategy.alike
        self._together = self._world if self._is_alike else SoloWorld()
        self._is_cut = (self._parts if self._is_alike else self._microbatches) > 1
        self._changes = ForwardChanges(self._objects, self._is_cut)

    def _switch(self, making: Maker, is_plain: bool) -> None:
        """Replace the strategy between two steps. The bytes so far stay counted. Collective."""
        old = self.exchange
        old.close()
        self._use(making, is_plain, old.parameters)
        self.exchange.traffic.sent.update(old.traffic.sent)
        self.exchange.traffic.steps = old.traffic.steps

    def stay_synchronous(self, steps: int) -> None:
        """Sum the gradients of all ranks until so many `steps` are done; the strategy begins then. Collective."""
        if not self._is_plain:
            self._sync_steps = steps
            self._switch(Maker(Allreduce, {"algorithm": self._options.algorithm}), True)

    def _learning(self) -> set[str]:
        trained = (self._objects.modules.get(name) for name in self._objects.trained())
        found = {one for module in trained if module is not None for one in module.parameters() if one.requires_grad}
        if not found:
            raise UsageError(
                "state.steps: no parameter requires a gradient, expected State(..., model=model) with some"
            )
        return {name for name, one in self._parameters.items() if one in found}

    def _vectors(self, names: Collection[str]) -> FlatVectors:
        return FlatVectors({name: one for name, one in self._parameters.items() if name in names}, self._dtype)

    def _exchange_of(self, names: Collection[str]) -> StrategyExchange:
        """Make the fastest exchange that serves for the parameters with these `names`. Collective."""
        world, vectors = self._world, self._vectors(names)
        if corrects_steps(self._making):
            return CorrectedExchange(world, self._making, vectors, self._objects, self._microbatches)
        if not self._is_plain or self._tree is not None or world.size == 1:
            return StrategyExchange(world, self._making, vectors)
        learning = list(vectors.parameters.values())
        if self._options.algorithm == "auto" and (backend := backend_for(world, learning)):
            return DeviceExchange(self._making, vectors.parameters, learning[0].device, backend)
        # Autograd calls a GPU's hooks in another thread, and virtual ranks cannot take turns within it.
        is_fit = world.node_size < world.size and world.engine != "virtual" and all(one.is_cpu for one in learning)
        if first_rank(world, not is_fit) is not None:
            return StrategyExchange(world, self._making, vectors)
        return OverlappedExchange(
            world, self._making, FlatVectors(dict(reversed(vectors.parameters.items())), self._dtype)
        )

    def begin_step(self, step: int) -> None:
        """Prepare for a step, from 0."""
        if step % self.batches.steps_an_epoch == 0:
            self.batches.close()
        if step == self._sync_steps:
            self._switch(*self._asked)
        self._step = step
        self._has_mixed = False
        self._age += 1
        self.done = 0
        self.data_waits: list[tuple[float, float]] = []
        self.lr: float | None = None
        self.sums = self.own_sums = math.nan, 0.0, 0
        self.times = Exchanged(0.0, 0.0, 0.0, 0.0, 0.0)
        self.exchange.begin(step)

    def note_optimiser_step(self, optimiser: Any, has_closure: bool) -> None:
        """Take note that an optimiser is about to step. Raise `UsageError` if that is too early."""
        if self._open is not None:
            raise UsageError("optimiser.step(): found it before the end of `for batch in step`, expected it after that")
        self._stepped.append(optimiser)
        self.lr = self._objects.rate()
        if isinstance(self.exchange, CorrectedExchange):
            self.exchange.before_step(optimiser, self._own_loss, has_closure)

    @property
    def _own_loss(self) -> float:
        """The mean loss of this rank's samples in the last pass."""
        return self.own_sums[0] / (self.own_sums[1] or 1)

    @property
    def _loss_scale(self) -> float:
        """By which a `GradScaler` has multiplied the losses of the latest pass."""
        return self._scales[0] if self._scales else 1.0

    def microbatches(self, before_wait: Callable[[], None]) -> Generator[Any, None, None]:
        """Yield this rank's microbatches, and then set `.grad`. Call `before_wait` where ranks meet. Collective."""
        if self._open is not None:
            self._refuse_unfinished()
        tree, device = self._tree, self._objects.device
        self._samples = len(self.batches.samples_of(self._step))
        corrected = self.exchange if isinstance(self.exchange, CorrectedExchange) else None
        if corrected is not None:
            corrected.drop_made_gradients()
        self._open = own = OpenPass(0.0 if tree is None else self._samples, self._drop_used_gradients())
        moves = USES + len(self._parameters)
        is_virtual = self._world.engine == "virtual"
        with randomness.put_back(device) if is_virtual else randomness.set_aside(device), ExitStack() as in_pass:
            for wrapper in self._wrappers:  # its mean over the ranks would come before the weighing by the counts
                if not wrapper.static_graph:  # whose first backward must send
                    in_pass.enter_context(wrapper.no_sync())
            if corrected is not None:
                in_pass.enter_context(corrected.in_pass(self._loss_scale))
            self._has_wrapper_summed = False
            before_wait()
            rows, width = dict[int, np.ndarray](), moves + self._changes.begin(self._together)
            began = time.perf_counter()
            parts, asked = list(self.batches.parts_of(self._step)), self._world.now()
            for part, batch in zip(parts, self.batches.read(parts, is_repeated=self.done > 0), strict=False):
                self.data_waits.append((asked, self._world.now()))
                own.is_last = part is parts[-1]
                own.row = row = rows[part.number] = np.zeros(width)
                row[SAMPLES] = len(part.samples)
                randomness.seed(self._options.seed, "model", self._step, part.number, self.done)
                yield batch
                if width > moves:
                    row[moves:] = self._changes.take_move() * len(part.samples)
                if tree is not None:
                    tree.add(part.number, own.gradients)
                    own.gradients = {}
                asked = self._world.now()
            self._drop_left_gradients(own, would_add=False)
            self._check_no_gradients()
            self._changes.check()
            if is_virtual:
                self._world.compute(time.perf_counter() - began)
            before_wait()
            if self._wrappers:
                self._check_counts([row[COUNT] for row in rows.values()])
            with np.errstate(over="ignore", invalid="ignore"):  # as in PyTorch; a `GradScaler` expects both
                self._end_pass(own, rows, width)
            if corrected is not None:
                corrected.correct(self._own_loss, self._loss_scale)
        self._open = None
        self.done += 1

    def _check_counts(self, counts: list[float]) -> None:
        """Raise `UsageError` if a wrapper has averaged gradients whose counts differ. Collective."""
        own = np.array([self._has_wrapper_summed, max(counts, default=0.0), -min(counts, default=0.0)])
        has_summed, most, minus_least = self._world.allreduce(own, "max")
        if has_summed and most + minus_least > 0:
            raise UsageError(
                "step.backward: DistributedDataParallel has averaged gradients whose counts differ: expected the plain "
                "model in the forward; remove the wrapper",
                agreed=True,
            )

    def backward(self, loss: torch.Tensor, count: Any) -> None:
        """Add the gradient of the present microbatch; see `Step.backward`."""
        self._has_wrapper_summed |= any(map(sums_gradients, self._wrappers))
        if (own := self._open) is None or (row := own.row) is None:
            raise UsageError(
                "step.backward: expected one call for each `batch` of `for batch in step`; add up the losses"
            )
        count = checked_count(loss, row[SAMPLES] if count is None else count)
        own.row = None
        if count == 0:  # a mean over nothing is NaN
            return
        self._drop_left_gradients(own, would_add=True)
        self._check_no_gradients()
        own.unit = own.unit or count
        unit = own.unit * 2.0 ** max(0, math.frexp(self._expected_count(count, row[SAMPLES]) / own.unit)[1] - 1)
        if self._tree is None:
            _multiply(own.gradients, own.unit / unit)
            own.unit = unit
        for name, gradient in own.gradients.items():
            self._parameters[name].grad = gradient
        if self.has_stranger or self._age <= FIRST_STEPS or self._age.bit_count() == 1:
            self._search_others(loss)
        row[OUTSIDE] = bool(self._changed_other)
        divisor, factor = divisor_of(loss.grad_fn) if self._is_cut else (0, 1)
        storages = set[int]()
        early = self.exchange if own.is_last and isinstance(self.exchange, OverlappedExchange) else None
        with nullcontext() if early is None else early.sending(unit / self._samples):
            loss.backward(None if count == unit else torch.full_like(loss, count / unit))
        for place, (name, parameter) in enumerate(self._parameters.items(), USES):
            if (gradient := parameter.grad) is not None:
                if gradient.is_sparse:
                    raise UsageError(f"step.backward: {name} has a sparse gradient, expected a dense one: sparse=False")
                storage = gradient.untyped_storage().data_ptr()  # autograd may give two parameters views of one
                own.gradients[name] = gradient.clone() if storage in storages else gradient
                storages.add(storage)
                parameter.grad = None
                row[place] = 1
        _multiply(own.gradients, unit / own.unit)
        row[LOSS_SUM] = loss.item() * count / self._loss_scale
        row[COUNT] = count
        row[MOMENTS:USES] = moments_of(float(divisor), float(factor), count)

    def _search_others(self, loss: torch.Tensor) -> None:
        """Note the leaves of a loss that `State` does not have. Inputs are new in each step, or stay as they are."""
        known = set(self._parameters.values())
        for leaf in (leaf for leaf in leaves_of(loss) if leaf not in known and is_dense(leaf)):
            now = leaf._version, repr(leaf.detach().norm().item())  # a write to `.data` changes no version
            step, first = self._others.setdefault(leaf, (self._step, now))
            if step < self._step and first != now:
                self._changed_other = str(tuple(leaf.shape))

    def _check_losses(self, total: np.ndarray) -> None:
        """Raise `UsageError` if the `total` of all rows shows that the gradient would be wrong. Collective."""
        if total[OUTSIDE]:
            shape = first_text(self._together, self._changed_other)
            raise UsageError(
                f"step {self._step + 1}: the loss depends on a tensor of shape {shape} that changes, and that State "
                f"does not have; expected it in a module of State, such as a torch.nn.ParameterList. If it is an "
                f"input, make it anew each time",
                agreed=self._is_alike,
            )
        if are_out_of_proportion(total[MOMENTS:USES]):
            raise UsageError(
                f"step {self._step + 1}: the losses of the microbatches have divided by numbers that are not in "
                f"proportion to their counts, by default their samples; expected step.backward(loss, count=...) with "
                f"what the mean divides by, such as (labels != -100).sum()",
                agreed=self._is_alike,
            )

    def _expected_count(self, count: float, samples: float) -> float:
        """Return about how large the unit should be for a microbatch with this `count` and so many `samples`.

        With a `GradScaler`, that is a rank's share of the latest sum of the counts. Each term of the loss then has the
        weight that it has in DistributedDataParallel, or for a reproducible run in one process.
        """
        if not (self._scalers and self._is_cut):
            return count if self._tree is None else 0.0
        if self.done not in self.counts:
            return (self._options.parts or self._microbatches) * max(count, samples)
        return max(count, self.counts[self.done] / (self._together.size if self._tree is None else 1))

    def _end_pass(self, own: OpenPass, rows: dict[int, np.ndarray], width: int) -> None:
        """Sum the rows and the gradients over the ranks, and give the results to the model. Collective."""
        world, tree, arrived = self._together, self._tree, self._world.now()
        local, early = sum(rows.values(), np.zeros(width)), None
        if isinstance(self.exchange, OverlappedExchange):
            early = self.exchange.finish(own.gradients, own.unit / self._samples)
            local[STALE] = early is None
        if tree is None:
            total = world.allreduce(local.copy()) if world.size > 1 else local
        else:
            total = self._tree_of_rows.allreduce(rows, width)
        self._check_losses(total)
        used = list(compress(self._parameters, total[USES:].tolist()))
        self._include(used)
        exchange, loss_sum, gradients = self.exchange, total[LOSS_SUM], own.gradients
        factor = float(own.unit / ((local if exchange.strategy.of_own_samples else total)[COUNT] or 1))
        if tree is not None:  # scaled after the sum, where the ranks make no difference
            gradients = exchange.sum_gradients(tree.take_sum(exchange.vectors), 1.0, used, 0.0)
        elif isinstance(exchange, OverlappedExchange):  # it divides by the samples, which are known early
            if early is None or total[STALE] or not early.keys() >= set(used):
                early = exchange.sum_gradients(gradients, own.unit / self._samples, used, 0.0)
            gradients = {name: early[name].detach() for name in used}
            factor = float(self._samples / (total[COUNT] or 1))
        elif self._is_alike and (world.size > 1 or not self._is_plain):
            gradients, factor = exchange.sum_gradients(gradients, factor, used, local[LOSS_SUM]), 1.0
            loss_sum = loss_sum if self._is_plain else exchange.exchanged.loss_sum  # which may omit outliers
        _multiply(gradients, factor)
        for name, gradient in gradients.items():
            self._parameters[name].grad = gradient.to(self._parameters[name])
        self._given = {name: weakref.ref(self._parameters[name].grad) for name in gradients}
        self._stepped = []
        if self._scalers:
            self.counts[self.done] = float(total[COUNT])
        moves = slice(USES + len(self._parameters), None)
        robust_mean = robust_mean_of(exchange.strategy)
        if robust_mean is not None and total[moves].size:
            self._changes.end(robust_mean(local[moves] / (local[SAMPLES] or 1)))
        else:
            self._changes.end(total[moves] / (total[SAMPLES] or 1))
        self.sums = float(loss_sum), float(total[COUNT]), int(total[SAMPLES])
        self.own_sums = float(local[LOSS_SUM]), float(local[COUNT]), int(local[SAMPLES])
        self.times = Exchanged(0.0, 0.0, self.times.seconds, arrived, self._world.now())

    def _include(self, used: list[str]) -> None:
        """Make the vectors longer if a parameter has begun to learn. Collective, if they are those of an allreduce."""
        held = self.exchange.parameters
        if not (new := [name for name in used if name not in held]):
            return
        if not self._is_plain:
            raise UsageError(
                f"state.steps: {new[0]} has a gradient, but was not trained at the start, which this strategy expects; "
                f"keep it frozen, or omit strategy= and compress="
            )
        self.exchange.close()
        self.exchange = self._exchange_of({*held, *new, *self._learning()})

    @property
    def is_whole(self) -> bool:
        """Whether the present step has had a pass, and none is open."""
        return self._open is None and self.done > 0

    def end_step(self) -> None:
        """Let replicas with models of their own exchange them. Raise if the step has had no whole pass. Collective."""
        if not self.is_whole:
            self._refuse_unfinished()
        if self._has_mixed:
            self.exchange.adopt_change()
        elif not self._is_alike:
            self.exchange.mix_models(self.sums[0])
            self.times = self.exchange.exchanged
            self._has_mixed = True

    @contextmanager
    def mean_model(self, has_updated: bool) -> Iterator[None]:
        """Give the modules the mean of all replicas while this lasts. Collective.

        If the optimiser `has_updated` them, the step's exchange comes first, so the mean is that of a checkpoint.
        """
        if self._open is not None:
            raise UsageError("state.mean_model: found it within `for batch in step`, expected it after that")
        if self._is_alike:
            yield
            return
        if first_rank(self._world, not (has_updated and self.is_whole)) is None:
            self.end_step()
        states = (one.state_dict(keep_vars=True) for one in self._objects.modules.values())
        tensors = dict.fromkeys(one for state in states for one in state.values() if is_dense(one))
        numbers = {str(at): one.data for at, one in enumerate(tensors) if as_real(one).is_floating_point()}
        of_other_shapes, apart = differing(self._world, {key: Section(key, one) for key, one in numbers.items()})
        numbers = {key: numbers[key] for key in apart if key not in of_other_shapes}
        vectors = FlatVectors(numbers, self._dtype)
        own = {key: one.to("cpu", copy=True) for key, one in numbers.items()}
        mean = np.empty(vectors.layout.count, self._dtype)
        pack(vectors.views(mean), own)
        self._world.allreduce(mean, "mean")
        try:
            pack(numbers, vectors.views(mean))
            yield
        finally:
            pack(numbers, own)

    def sections(self) -> dict[str, Section]:
        """Return what a checkpoint keeps of the passes."""
        found = {"strategy": self.exchange.state()} | ({"counts": self.counts} if self.counts else {})
        return {key: Section(key, value) for key, value in found.items()}

    @property
    def maker(self) -> dict[str, str]:
        """What has made the state of the exchange."""
        return maker_of(self.exchange.strategy)

    def load(self, saved: SavedSections, reordered: str, load_mean: Callable[[], None]) -> None:
        """Continue from a checkpoint. The strides of a parameter may be `reordered` since. Collective.

        If another strategy has made its state, this one begins anew, after `load_mean` has made the modules equal.
        """
        self.counts = saved.read("counts") if saved.has("counts") else {}
        state = saved.read("strategy")
        keep_rule_of_run(self.exchange.strategy, state)
        is_foreign = (
            saved.notes.get("made_by", self.maker) != self.maker or state.keys() != self.exchange.state().keys()
        )
        if first_rank(self._world, is_foreign) is not None:
            load_mean()
            self._switch(self._making, self._is_plain)
            return
        if state and reordered:
            raise UsageError(
                f"{saved.folder}: {reordered} has another memory format than in the checkpoint, expected the same with "
                f"strategy= or compress=, whose state is in that order; undo that change",
                agreed=True,
            )
        self.exchange.load_state(state)

    def check_parameters(self) -> None:
        """Raise `UsageError` if the model has got a parameter since the loop began."""
        for name, one in self._objects.parameters().items():
            if one is not self._parameters.get(name):
                raise UsageError(f"state.steps: {name} is new, expected all parameters before the loop, even if frozen")

    def _refuse_unfinished(self) -> None:
        raise UsageError(
            f"step {self._step + 1}: `for batch in step` has not run to its end, expected that on all ranks; to skip "
            f"a batch, use `continue` in it"
        )

    def _drop_used_gradients(self) -> dict[str, tuple[torch.Tensor, int]]:
        """Set those `.grad` to None that no optimiser would miss. Return the others, each with its version."""
        before, self._scales = self._scales, [one.get_scale() for one in self._scalers]
        left = {name: one for name, one in self._parameters.items() if one.grad is not None}
        if not left:
            return {}
        optimisers = self._objects.optimisers.values()
        # A scaler that skips a step lowers its scale. Until its `update`, it knows which optimisers it was given.
        has_overflowed = any(now < was for was, now in zip(before, self._scales, strict=True))
        checked = {key for scaler in self._scalers for key in scaler._per_optimizer_states}
        stepped = [*self._stepped, *(one for one in optimisers if has_overflowed or id(one) in checked)]
        optimised = {one for optimiser in optimisers for one in parameters_of(optimiser)}
        updated = {one for optimiser in stepped for one in parameters_of(optimiser)}
        for name, one in left.items():
            if one not in optimised or (one in updated and name in self._given and self._given[name]() is one.grad):
                one.grad = None
        return {name: (one.grad, one.grad._version) for name, one in left.items() if one.grad is not None}

    def _drop_left_gradients(self, own: OpenPass, would_add: bool) -> None:
        """Set the other `.grad` to None. Raise `UsageError` if a plain loop's backward `would_add` to one now.

        That is not known earlier, since `zero_grad()` may stand just before the backward.
        """
        for name, (gradient, version) in own.left.items():
            parameter = self._parameters[name]
            if parameter.grad is not gradient:
                continue
            if (would_add or gradient._version != version) and gradient.any():
                raise UsageError(
                    f"step {self._step + 1}: {name} has a gradient that `for batch in step` would replace, expected "
                    f"zero_grad() before it; to accumulate gradients, use microbatches="
                )
            parameter.grad = None
        own.left = {}

    def _check_no_gradients(self) -> None:
        for name, one in self._parameters.items():
            if one.grad is not None:
                raise UsageError(f"{name} has a gradient from loss.backward(), expected step.backward(loss) instead")


def _multiply(gradients: Tensors, factor: float) -> None:
    if factor != 1 and gradients:
        torch._foreach_mul_(list(gradients.values()), factor)


def checked_count(loss: Any, count: Any) -> float:
    """Return a count as a number. Raise `UsageError` unless it and its `loss` are single numbers."""
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
        found = f"has shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else f"is a {type(loss).__name__}"
        raise UsageError(f"step.backward: the loss {found}, expected a tensor with one number: the mean")
    try:
        number = float(count.item() if isinstance(count, torch.Tensor | np.ndarray) else count)
    except (TypeError, ValueError, RuntimeError):
        number = math.nan
    if not 0 <= number < math.inf:
        raise UsageError(f"step.backward: count={count!r:.40}: expected one number, 0 or more, such as mask.sum()")
    return number
