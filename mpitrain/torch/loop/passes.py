"""`for batch in step`: from this rank's microbatches to the gradient of the global batch.

    gradient = sum of count * (gradient of a microbatch's mean loss) / sum of all counts

That last sum is known only at the end. So each backward is weighted by its count in some unit, and the result is scaled
once. The unit is this rank's first count, so that a single microbatch costs nothing; in a reproducible run it is the
global batch, which is the same on any ranks.
"""

import math
import time
from collections.abc import Callable, Collection, Generator
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import Any

import numpy as np
import torch

from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.log import logger
from mpitrain.parallel import Strategy
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.batches import DatasetBatches
from mpitrain.torch.loop.buffers import ForwardChanges
from mpitrain.torch.loop.exchange import Allreduce, FlatVectors, StrategyExchange, Tensors
from mpitrain.torch.loop.objects import Objects, parameters_of
from mpitrain.torch.loop.tree import GradientTree
from mpitrain.torch.loop.values import as_real
from mpitrain.training.description.options import Options
from mpitrain.training.trainer.reproducible import algorithm_for
from mpitrain.world import World

LOSS_SUM, COUNT, SAMPLES, USES = range(4)
"""Places in the row of a microbatch. From the last on it has a flag for each parameter, then the statistics' moves."""


@dataclass
class OpenPass:
    """A pass over this rank's microbatches. `row` is that of the present one, until its backward."""

    unit: float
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
        lr: The learning rate at which an optimiser has stepped since the step began.
        times: The exchanges of the present step.
        data_waits: From when to when it has waited for its batches.
    """

    def __init__(
        self,
        world: World,
        objects: Objects,
        options: Options,
        making: Callable[..., Strategy],
        deal: Callable[..., DatasetBatches],
        exchanged: Collection[str] = (),
    ):
        self._world = world
        self._objects = objects
        self._options = options
        self._parameters = objects.parameters()
        self._scalers = [one for one in objects.by_name.values() if isinstance(one, torch.amp.GradScaler)]
        is_wide = any(as_real(one).dtype == torch.float64 for one in self._parameters.values())
        self._dtype = np.float64 if is_wide else np.float32
        vectors = self._vectors(exchanged or self._learning())
        microbatches = options.microbatches or 1
        parts = options.parts or world.size * microbatches
        self._tree = None
        if options.reproducible:
            name = algorithm_for(making, Mesh(world), vectors.layout)["algorithm"]
            making = partial(making, algorithm=name)
            self._tree_of_rows = GradientTree(world, name, parts, torch.float64)
            self._tree = GradientTree(world, name, parts, torch.float64 if is_wide else torch.float32)
        self.batches = deal(parts, range(world.rank, parts, world.size) if self._tree is None else self._tree.own)
        self._making = making
        self.exchange = StrategyExchange(world, making, vectors)
        self.has_one_model = self.exchange.strategy.alike
        self._is_plain = isinstance(self.exchange.strategy, Allreduce)
        self._together = world if self.has_one_model else SoloWorld()
        self._changes = ForwardChanges(objects, is_cut=(parts if self.has_one_model else microbatches) > 1)
        self._open: OpenPass | None = None
        self._given: set[int] = set()  # the identities of the last pass's gradients
        self._stepped: list[Any] = []  # the optimisers, since then
        self._searched = 0  # the passes of a step whose graphs have been searched for other parameters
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

    def begin_step(self, step: int) -> None:
        """Prepare for a step, from 0."""
        if step % self.batches.steps_an_epoch == 0:
            self.batches.close()
        self._step = step
        self.done = 0
        self.data_waits: list[tuple[float, float]] = []
        self.lr: float | None = None
        self.sums = math.nan, 0.0, 0
        self.times = Exchanged(0.0, 0.0, 0.0, 0.0, 0.0)
        self.exchange.strategy.begin(step)

    def note_optimiser_step(self, optimiser: Any, *_: Any) -> None:
        """Take note that an optimiser is about to step. Raise `UsageError` if that is too early."""
        if self._open is not None:
            raise UsageError("optimiser.step(): found it before the end of `for batch in step`, expected it after that")
        self._stepped.append(optimiser)
        self.lr = self._objects.rate()

    def microbatches(self, before_wait: Callable[[], None]) -> Generator[Any, None, None]:
        """Yield this rank's microbatches, and then set `.grad`. Call `before_wait` where ranks meet. Collective."""
        if self._open is not None:
            self._refuse_unfinished()
        self._drop_gradients()
        tree = self._tree
        self._open = own = OpenPass(0.0 if tree is None else len(self.batches.samples_of(self._step)))
        moves = USES + len(self._parameters)
        is_virtual = self._world.engine == "virtual"
        with randomness.put_back() if is_virtual else randomness.set_aside():
            before_wait()
            rows, width = dict[int, np.ndarray](), moves + self._changes.begin(self._together)
            began = time.perf_counter()
            for part in self.batches.parts_of(self._step):
                asked = self._world.now()
                batch = self.batches.read(part, is_repeated=self.done > 0)
                self.data_waits.append((asked, self._world.now()))
                own.row = row = rows[part.number] = np.zeros(width)
                row[SAMPLES] = len(part.samples)
                randomness.seed(self._options.seed, "model", self._step, part.number, self.done)
                yield batch
                if width > moves:
                    row[moves:] = self._changes.take_move() * len(part.samples)
                if tree is not None:
                    tree.add(part.number, own.gradients)
                    own.gradients = {}
            self._check_no_gradients()
            self._changes.check()
            if is_virtual:
                self._world.compute(time.perf_counter() - began)
            before_wait()
            self._end_pass(own, rows, width)
        self._open = None
        self.done += 1

    def backward(self, loss: torch.Tensor, count: Any) -> None:
        """Add the gradient of the present microbatch; see `Step.backward`."""
        if (own := self._open) is None or (row := own.row) is None:
            raise UsageError(
                "step.backward: expected one call for each `batch` of `for batch in step`; add up the losses"
            )
        count = checked_count(loss, row[SAMPLES] if count is None else count)
        own.row = None
        if count == 0:  # a mean over nothing is NaN
            return
        self._check_no_gradients()
        own.unit = own.unit or count
        for name, gradient in own.gradients.items():
            self._parameters[name].grad = gradient
        if self._searched == self.done and self._world.rank == 0:
            self._searched += 1
            _warn_of_others(loss, set(self._parameters.values()))
        storages = set[int]()
        loss.backward(None if count == own.unit else torch.full_like(loss, count / own.unit))
        for place, (name, parameter) in enumerate(self._parameters.items(), USES):
            if (gradient := parameter.grad) is not None:
                if gradient.is_sparse:
                    raise UsageError(f"step.backward: {name} has a sparse gradient, expected a dense one: sparse=False")
                storage = gradient.untyped_storage().data_ptr()  # autograd may give two parameters views of one
                own.gradients[name] = gradient.clone() if storage in storages else gradient
                storages.add(storage)
                parameter.grad = None
                row[place] = 1
        row[LOSS_SUM] = loss.item() * count / (self._scalers[0].get_scale() if self._scalers else 1)
        row[COUNT] = count

    def _end_pass(self, own: OpenPass, rows: dict[int, np.ndarray], width: int) -> None:
        """Sum the rows and the gradients over the ranks, and give the results to the model. Collective."""
        world, tree, arrived = self._together, self._tree, self._world.now()
        local = sum(rows.values(), np.zeros(width))
        if tree is None:
            total = world.allreduce(local.copy()) if world.size > 1 else local
        else:
            total = self._tree_of_rows.allreduce(rows, width)
        used = list(compress(self._parameters, total[USES:].tolist()))
        self._include(used)
        exchange, loss_sum, gradients = self.exchange, total[LOSS_SUM], own.gradients
        factor = float(own.unit / ((local if exchange.strategy.of_own_samples else total)[COUNT] or 1))
        if tree is not None:  # scaled after the sum, where the ranks make no difference
            gradients = exchange.sum_gradients(tree.take_sum(exchange.vectors), 1.0, used, 0.0)
        elif self.has_one_model and (world.size > 1 or not self._is_plain):
            gradients, factor = exchange.sum_gradients(gradients, factor, used, local[LOSS_SUM]), 1.0
            loss_sum = loss_sum if self._is_plain else exchange.exchanged.loss_sum  # which may omit outliers
        if factor != 1 and gradients:
            torch._foreach_mul_(list(gradients.values()), factor)
        for name, gradient in gradients.items():
            self._parameters[name].grad = gradient.to(self._parameters[name])
        self._given = {id(self._parameters[name].grad) for name in gradients}
        self._stepped = []
        self._changes.end(total[USES + len(self._parameters) :] / (total[SAMPLES] or 1))
        self.sums = float(loss_sum), float(total[COUNT]), int(total[SAMPLES])
        self.times = Exchanged(0.0, 0.0, self.times.seconds, arrived, self._world.now())

    def _include(self, used: list[str]) -> None:
        """Make the vectors longer if a parameter has begun to learn. Collective, if they are those of an allreduce."""
        held = self.exchange.vectors.parameters
        if not (new := [name for name in used if name not in held]):
            return
        if not self._is_plain:
            raise UsageError(
                f"state.steps: {new[0]} has a gradient, but was not trained at the start, which this strategy expects; "
                f"keep it frozen, or omit strategy= and compress="
            )
        self.exchange.strategy.close()
        self.exchange = StrategyExchange(self._world, self._making, self._vectors({*held, *new, *self._learning()}))

    def end_step(self) -> None:
        """Let replicas with models of their own exchange them. Raise if the step has had no whole pass. Collective."""
        if self._open is not None or not self.done:
            self._refuse_unfinished()
        if not self.has_one_model:
            self.exchange.mix_models(self.sums[0])
            self.times = self.exchange.exchanged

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

    def _drop_gradients(self) -> None:
        """Set all `.grad` to None. Raise `UsageError` if an optimiser would miss one."""
        left = {name: one for name, one in self._parameters.items() if one.grad is not None}
        if not left:
            return
        optimised = {one for optimiser in self._objects.optimisers.values() for one in parameters_of(optimiser)}
        updated = {one for optimiser in self._stepped for one in parameters_of(optimiser)}
        for name, one in left.items():
            if one in optimised and not (one in updated and id(one.grad) in self._given) and one.grad.any():
                raise UsageError(
                    f"step {self._step + 1}: {name} has a gradient that `for batch in step` would replace, expected "
                    f"zero_grad() before it; to accumulate gradients, use microbatches="
                )
            one.grad = None

    def _check_no_gradients(self) -> None:
        for name, one in self._parameters.items():
            if one.grad is not None:
                raise UsageError(f"{name} has a gradient from loss.backward(), expected step.backward(loss) instead")


def _warn_of_others(loss: torch.Tensor, known: Collection[torch.Tensor]) -> None:
    """Warn if a loss depends on a parameter that is not `known`."""
    waiting, seen = [loss.grad_fn], {None}
    while waiting:
        if (node := waiting.pop()) in seen:
            continue
        seen.add(node)
        waiting += [earlier for earlier, _ in node.next_functions]
        if isinstance(leaf := getattr(node, "variable", None), torch.nn.Parameter) and leaf not in known:
            return logger.warning(
                "the loss depends on a parameter of shape %s that State does not have, so its gradient is wrong, and "
                "it is not saved; give its module to State, or freeze it",
                tuple(leaf.shape),
            )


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
