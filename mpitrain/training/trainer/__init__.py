"""One rank's training: model, data, optimiser and strategy, moved on one step at a time."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.compat.names import add_old_names
from mpitrain.data import Form, Samples, Stream
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.engines.agreement import agreed, rows
from mpitrain.errors import Diverged, UsageError
from mpitrain.models.task import Task
from mpitrain.nn.container import leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.batch_norm import BatchNorm
from mpitrain.optim import SGD, Optimiser
from mpitrain.parallel.mesh import OWN_SAMPLES
from mpitrain.parallel.strategies.catalogue import strategy_named
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged, Strategy
from mpitrain.rank_names import numbered
from mpitrain.training.batches import Totals
from mpitrain.training.description.run import Description
from mpitrain.training.trainer.assembly import Ingredients, assemble, task_for
from mpitrain.training.trainer.cleanup import Resources
from mpitrain.training.trainer.evaluation import Evaluation, evaluate, predict
from mpitrain.training.trainer.initial import Initial
from mpitrain.training.trainer.keywords import Computation, Optimisation, Parallelism, grouped, translated
from mpitrain.training.trainer.own_pace import OwnPace
from mpitrain.training.trainer.passes import Meeting
from mpitrain.training.trainer.rates import Rates
from mpitrain.training.trainer.reproducible import ReproduciblePasses
from mpitrain.training.trainer.same_data import known_by
from mpitrain.world import World

UPDATE_FLOPS = 6
"""Operations for each parameter: in SGD weight decay, momentum and the step, each a product and a sum."""


Blocks = Iterator[tuple[str, np.ndarray]]
"""Arrays in flat blocks of some megabytes on the host, each with the name of its array, and valid until the next."""


class _StepFields(NamedTuple):
    step: int
    epoch: int
    loss: float
    score: float
    samples: int
    lr: float
    begun: float
    ended: float
    exchanged: Exchanged
    met: bool = False
    waits: tuple[tuple[float, float], ...] = ()
    targets: float = 0


class StepDone(_StepFields):
    """What one step of a `Trainer` did. Where replicas have models of their own, the numbers are this replica's.

    Attributes:
        step: The number of steps that are done, with this one.
        epoch: Its epoch, from 1.
        loss: The mean loss over the targets of the global batch that count, plus the `terms`.
        score: The task's score on the global batch.
        samples: The samples in the global batch.
        lr: The learning rate.
        begun: When the step began, in seconds on the world's clock.
        ended: When it ended.
        exchanged: The sums that the ranks exchanged, and the time that this took.
        met: True if it was no step: ranks that go at their own pace have waited for each other.
        waits: From when to when this rank waited for others that have parts of the same network.
        targets: The targets in the global batch that count.
        terms: By name, what modules have added to the loss in this step: the mean over the samples of the global batch.
        results: By name, the means of what the step of a `StepTrainer` has returned, and of its networks' terms.
    """

    terms: Mapping[str, float] = {}
    results: Mapping[str, float] = {}


class Trainer:
    """Trains a network on all ranks of a world. Give it to `fit`, or call `step` in a loop of your own.

    Every rank makes one with the same arguments. Making it and all its methods are collective.

    Args:
        world: The ranks that train, such as `mpitrain.init()` or a part of it from `world.split`.
        model: The network. The trainer binds it to its weights.
        task: The loss, the score and further metrics, such as `mpitrain.models.CLASSES`.
        samples: The data: `Samples`, or a `Stream`.
        optimiser: A class of `mpitrain.optim`. For other settings: `functools.partial(AdamW, weight_decay=0.1)`.
        strategy: How replicas learn from each other: a class of `mpitrain.parallel`, or a name such as "local".
        lr: The learning rate; or a function of the step, from 0, and of the number of steps. `fit` also calls it for
            some steps ahead, to know the schedule: so a call must change nothing.
        global_batch: The samples of all ranks together in one step. Omit it for a `Stream`.
        epochs: Passes over the samples.
        steps: End after this many steps, if that is earlier. The schedule of the learning rate stays the same.
        seed: The seed of the initial weights, the order of the samples, and dropout.
        initial: The weights to start from instead of random ones: all parameters and buffers by name, a .safetensors
            file, or the folder of a run. Default: those that `mpitrain.load` has given to layers of the model, if any.
        reinitialise: Patterns, as for `freeze`, of parameters that start from random values all the same: a new head.
        optimisation: Frozen parameters, groups, clipping, and the moving average.
        parallelism: The mesh, microbatches, recomputation, and whether the bits may depend on the ranks.
        computation: The device and the precision.
        **options: Any field of those three groups by itself, such as `freeze=["encoder"]` or `clip=1.0`.

    Attributes:
        done: The number of steps that are done.
        world: The ranks that train.
        model: The network.

    Raises:
        UsageError: The arguments do not fit together, or the ranks have different data.
    """

    def __init__(
        self,
        world: World,
        model: Layer,
        task: Task,
        samples: Samples | Stream,
        optimiser: Callable[..., Optimiser] = SGD,
        strategy: Callable[..., Strategy] | str = DataParallel,
        *,
        lr: float | Callable[[int, int], float],
        global_batch: int | None = None,
        epochs: int = 1,
        steps: int | None = None,
        seed: int = 0,
        initial: Initial = None,
        reinitialise: str | Sequence[str] = (),
        optimisation: Optimisation | None = None,
        parallelism: Parallelism | None = None,
        computation: Computation | None = None,
        **options: Any,
    ):
        making = strategy_named(strategy) if isinstance(strategy, str) else strategy
        given = Ingredients(model, task, samples, optimiser, making, lr, initial=initial, reinitialise=reinitialise)
        keywords = {"global_batch": global_batch, "epochs": epochs, "steps": steps, "seed": seed}
        for group in (optimisation or Optimisation(), parallelism or Parallelism(), computation or Computation()):
            keywords |= vars(group)
        self._set_up(world, *agreed(world, lambda: translated(given, keywords | options)))

    @classmethod
    def _of(cls, world: World, run: Description, given: Ingredients) -> Self:
        """Make the trainer of a run that another front end has described."""
        trainer = cls.__new__(cls)
        trainer._set_up(world, run, given)
        return trainer

    def _set_up(self, world: World, run: Description, given: Ingredients) -> None:
        self._run, self.passes, samples, shown, self.positions = assemble(world, run, given)
        self._given = given._replace(samples=None, initial=None)  # which may be large
        self.world, self.model, self.options = world, given.model, run.options
        self.seed, self.precision, self.slowdown = run.options.seed, run.options.precision, float(given.slowdown)
        self.mesh, self.together = self.passes.mesh, self.passes.together
        self.replica, self.strategy = self.passes.replica, self.passes.strategy
        self.partition, self.device, self.update = self.replica.partition, self.replica.device, self.strategy.update
        self.frozen = frozenset(self._run.learners[0].frozen)
        self.layout = self.partition.unpadded
        self.resources = Resources(self.strategy.close, self.partition.close, self.replica.frozen.close)
        self._rates = Rates(given.lr)
        self.done = 0
        self.last_loss = math.nan
        self._vectors = {name: getattr(self.strategy, name) for name in ("values", "gradients", "masters")}
        self._asked_to_end: Callable[[], bool] | None = None  # set by `fit` while a signal may end an evaluation
        self._take(samples, shown)

    def _start_again(self, weights: Mapping[str, Any]) -> None:
        """Set the trainer up anew from these `weights`, after its network has changed."""
        given = self._given._replace(samples=self.samples, mesh=self.mesh, initial=weights, reinitialise=())
        self.close()
        self._set_up(self.world, self._run, given)

    def use(self, samples: Any) -> None:
        """Train and evaluate on these `samples` from now on. They must have the shapes of the earlier ones."""
        self._take(samples, known_by(self.world, samples))

    def _take(self, samples: Any, shown: tuple[float, ...]) -> None:
        self.samples, self.shown = samples, shown
        self.batches = self.passes.deal(samples, self._given.task.ignored_label)
        if self._given.task.sees_whole_batch:
            self.batches.keep_padding()
        self.task = task_for(self._given.task, samples).per_number(self.batches.numbers_in_prediction)
        self.global_batch, self.steps_an_epoch = self.batches.global_batch, self.batches.steps_an_epoch
        described = all(hasattr(samples, name) for name in ("kind", "shape", "classes"))
        self.form = Form.of(samples) if described else None
        self.scaling = Scaling.of(self.form, schema_in(samples))
        self.replica.use(self.model, self.task, self.scaling)
        vars(self).pop("description", None)

    @cached_property
    def description(self) -> Description:
        """The run in plain values, as its checkpoints store it."""
        run, steps = self._run, self.batches.steps
        options, learner = replace(run.options, global_batch=self.global_batch or None), run.learners[0]
        if options.lr is None:
            first, highest, shares = self._rates.outline(steps)
            options, learner = replace(options, lr=highest), learner._replace(first_lr=first, schedule=shares)
        if run.caller == "program":
            options = replace(options, data=self.batches.name)
        return replace(run, options=options, learners=(learner,), steps=steps)

    def step(self, asked: tuple[float, ...] = NOTHING) -> StepDone:
        """Train on one global batch: forward, backward, exchange and update.

        Args:
            asked: Three numbers that travel with the gradients; `exchanged.asked` has their sums. `fit` uses them.

        Returns:
            What the step did. Ranks of their own pace that find nothing left to do before step `pace.until` wait for
            each other instead: they have `met`.

        Raises:
            Diverged: The loss or the gradient is not finite.
        """
        self.passes.clock.begin()
        step = self.passes.next_step(self.done, asked)
        if isinstance(step, Meeting):
            return self._record_meeting(step)
        counted, reported = self._begin_batch(step, asked)
        self.passes.forward_and_backward(self.batches, step, counted)
        self._end_passes()
        lr = self.lr(step)
        exchanged, updated = self.strategy.step(lr)  # exchange and update, in the strategy's order
        return self._record(self.passes.summed(exchanged), updated, reported, lr)

    def _begin_batch(self, step: int, asked: tuple[float, ...]) -> tuple[Totals, Totals]:
        """Begin a step. Return the samples and targets that make its gradient, and those that make its loss."""
        strategy, batches = self.strategy, self.batches
        self.done = step
        self.partition.waits()  # forget those of an evaluation
        strategy.asked = asked
        strategy.begin(step)
        self.replica.resume()
        batches.begin(step)  # a stream may use the network to make its batch
        counted = batches.totals(step, of_replica=strategy.of_own_samples)
        if strategy.of_own_samples == strategy.alike:
            return counted, batches.totals(step, of_replica=not strategy.alike)
        return counted, counted

    def _end_passes(self) -> None:
        """Wait until the device has done the passes."""
        self.replica.check_bound()
        self.world.wait_for_compute()
        self.passes.clock.lag()

    def _record(self, exchanged: Exchanged, updated: bool, batch: Totals, lr: float) -> StepDone:
        """Count the step, and return what it did. Raise `Diverged` if its loss or its gradient was not finite."""
        self._check_vectors()
        terms = self.passes.loss_terms(batch.samples)
        own_loss, added = exchanged.loss_sum / (batch.targets or 1), sum(terms.values())
        loss = own_loss + added
        if not (math.isfinite(loss) and (updated or self.update.loss_scale is not None)):
            self._report_divergence(loss, terms)
        self.passes.count(UPDATE_FLOPS * self.layout.count)
        self.done += 1
        self.last_loss = loss
        waits = tuple(self.partition.waits())
        overlapped = exchanged.overlapped + self.passes.clock.summing + sum(end - start for start, end in waits)
        done = StepDone(
            step=self.done,
            epoch=(self.done - 1) // self.steps_an_epoch + 1,
            loss=loss,
            score=self.task.score.beside_terms(own_loss, exchanged.score_sum / (batch.targets or 1), added),
            samples=batch.samples,
            lr=float(lr),
            begun=self.passes.clock.begun,
            ended=self.world.now(),
            exchanged=exchanged._replace(overlapped=overlapped),
            waits=waits,
            targets=batch.targets,
        )
        done.terms = terms
        return done

    def _record_meeting(self, meeting: Meeting) -> StepDone:
        """Take note that all ranks are at one step from here on."""
        self.done, begun, ended = meeting.done, self.passes.clock.begun, self.world.now()
        exchanged = Exchanged(0.0, 0.0, 0.0, begun, ended, meeting.asked)
        epoch = self.done // self.steps_an_epoch
        return StepDone(self.done, epoch, 0.0, 0.0, 0, 0.0, begun, ended, exchanged, met=True)

    def _check_vectors(self) -> None:
        """Network and optimiser are bound to the strategy's vectors: they would never hear of new ones."""
        for name, vector in self._vectors.items():
            if getattr(self.strategy, name) is not vector:
                raise UsageError(
                    f"strategy {type(self.strategy).__name__}: self.{name} is another array now: expected a change in "
                    f"place, as in self.{name}[...] = new"
                )

    @property
    def flops(self) -> float:
        """The operations that this rank has done in its steps."""
        return self.passes.flops

    @flops.setter
    def flops(self, count: float) -> None:
        self.passes.flops = count

    @property
    def slowdown(self) -> float:
        """How many times as long this rank takes for its passes. It may be set between two steps."""
        return self.passes.clock.slowdown

    @slowdown.setter
    def slowdown(self, factor: float) -> None:
        self.passes.clock.slowdown = factor

    @property
    def pace(self) -> OwnPace | None:
        """The passes, if each rank goes at its own pace: set their `until` to the step at which ranks are to meet."""
        return self.passes if isinstance(self.passes, OwnPace) else None

    @property
    def parts(self) -> ReproduciblePasses | None:
        """The passes, if the run is reproducible."""
        return self.passes if isinstance(self.passes, ReproduciblePasses) else None

    @property
    def optimisation(self) -> Optimisation:
        """The trainer's options of this group."""
        return grouped(Optimisation, self.options, self._given)

    @property
    def parallelism(self) -> Parallelism:
        """The trainer's options of this group."""
        return grouped(Parallelism, self.options, self._given)

    @property
    def computation(self) -> Computation:
        """The trainer's options of this group."""
        return grouped(Computation, self.options, self._given)

    @property
    def values(self) -> Array:
        """All parameters as one vector, in float32."""
        found = [array.ravel() for _, array in self.parameters()]
        return namespace(found[0]).concatenate(found)

    def parameters(self) -> Iterator[tuple[str, Array]]:
        """Yield the name and the present value of each parameter, in float32. Every rank must take all of them."""
        return ((name, self.device.xp.asarray(array)) for name, array in self._whole(self._parameter_blocks()))

    def _parameter_blocks(self, own: Array | None = None, but: Collection[str] = ()) -> Blocks:
        """Yield the parameters of the whole network, `but` for some, from a vector like `masters`. Collective."""
        own = self.strategy.masters if own is None else own
        return self.partition.blocks(own, partial(self.strategy.whole, own), self.replica.frozen, but)

    def _weight_blocks(self) -> Blocks:
        """Yield what `weights` does, in blocks. Collective, to the end."""
        return self._weight_blocks_without(())

    def _weight_blocks_without(self, names: Collection[str]) -> Blocks:
        """Yield the blocks of one network's weights, without the parameters of these `names`."""
        with self._statistics_kept(), self.consensus():
            yield from self._parameter_blocks(but=names)
            buffers = to_host(self.partition.gathered_buffers(self.replica.buffers))
            for name, array in self.partition.whole.named_buffers(buffers).items():
                yield name, array.ravel()

    @property
    def _by_network(self) -> Mapping[str, "Trainer"]:
        """The trainers that hold the weights, by the names of their learners. A run of one network has no name."""
        return {"": self}

    @property
    def _shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of all parameters and buffers, in the order of `weights`."""
        return {name: shape for one in self._by_network.values() for name, shape in one.partition.whole.shapes.items()}

    @property
    def held_out_count(self) -> int:
        """The number of samples that `evaluate` takes."""
        return int(self.samples.test_count)

    def _whole(self, blocks: Blocks) -> Iterator[tuple[str, np.ndarray]]:
        """Put parameters and buffers together from their blocks, in new memory."""
        shapes, done = self._shapes, 0
        for name, block in blocks:
            if not done:
                whole = np.empty(math.prod(shapes[name]), block.dtype)
            whole[done : done + block.size] = block
            done += block.size
            if done == whole.size:
                done = 0
                yield name, whole.reshape(shapes[name])

    def lr(self, step: int) -> float:
        """Return the learning rate of a `step`, from 0."""
        return self._rates.at(step, self.batches.steps)

    def evaluate(self) -> Evaluation:
        """Return the loss, the score and the metrics on the held-out samples, which are dealt to all ranks.

        It uses the moving average of the weights, if one is kept, and the mean of the replicas, if they differ. Running
        statistics that each rank has kept for itself become their mean, unless each replica has a model of its own.
        """
        self._check_open("evaluate")
        return evaluate(self)

    def predict(self, inputs: Any, mask: Array | None = None) -> Any:
        """Compute the network's outputs on any mesh, with the weights that `evaluate` uses. The ranks share the work.

        Args:
            inputs: An array with one sample in each row, or a tuple of such arrays; the same on all ranks. If the
                samples normalise their inputs, as `Features` do, these are normalised alike.
            mask: For padded sequences, (samples, length): True at the real positions.

        Returns:
            On every rank, one row for each sample: for classes their logits, for numbers the predictions. If the
            network has several outputs, a tuple or a dict of such arrays.
        """
        self._check_open("predict")
        with self._statistics_kept():
            return predict(self, inputs, mask)

    def _check_open(self, method: str) -> None:
        if self.resources.closed:
            raise UsageError(f"{method}: the trainer is closed, expected an open one; use mpitrain.load", agreed=True)

    @property
    def statistics_differ(self) -> bool:
        """Whether each rank keeps running statistics of its own."""
        own = not self.strategy.alike and self.layout.buffer_count > 0
        if self.parts is not None:
            return False
        return self.world.size > 1 and (own or any(type(layer) is BatchNorm for _, layer in leaves(self.model)))

    def weights(self) -> Iterator[tuple[str, np.ndarray]]:
        """Yield the name and a copy on the host of each parameter and buffer, as `evaluate` uses them.

        Every rank must take all of them, as `dict(trainer.weights())` does.
        """
        return self._whole(self._weight_blocks())

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Give all replicas the network that is evaluated, with the mean of their statistics, while this lasts."""
        with nullcontext() if self.strategy.alike else self._statistics_kept():
            if self.statistics_differ:
                self.replica.buffers[...] *= self.passes.weight()
                self.mesh[OWN_SAMPLES].allreduce(self.replica.buffers, "mean")
            with self.strategy.consensus():
                yield

    @contextmanager
    def _statistics_kept(self) -> Iterator[None]:
        """Put this rank's running statistics back at the end."""
        kept = self.replica.buffers.copy()
        yield
        self.replica.buffers[...] = kept

    def gradients(self) -> dict[str, np.ndarray]:
        """Return the gradients of the last step by name, on the host. Frozen parameters have none."""
        return dict(self._whole(self._parameter_blocks(self.strategy.summed(), self.frozen)))

    def close(self) -> None:
        """Free the trainer's shared memory and plans. A second call does nothing.

        `with Trainer(...) as trainer` calls this. A trainer that `fit` has trained need not be closed.
        """
        self.batches.close()
        self.resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:  # after an error, other ranks may never come
            self.close()

    def _report_divergence(self, loss: float, terms: Mapping[str, float]) -> NoReturn:
        if not self.strategy.alike:
            raise Diverged(
                f"rank {self.world.rank}, step {self.done + 1}: the loss is {loss}, or the gradient is not finite; try "
                f"a smaller learning rate (--lr), or a warm-up (--warmup-steps)", agreed=False,
            )  # fmt: skip
        finite = rows(self.world, np.array([math.isfinite(float(self.passes.own_sums[0]))]))
        culprits = [rank for rank in range(self.world.size) if not finite[rank]]
        wrong = (f"the term {name} of the loss is {value}" for name, value in terms.items() if not math.isfinite(value))
        where = next(wrong, "the gradient is not finite")
        where = f"the loss is {loss}, on {numbered(culprits)}" if culprits else where
        last = f"the last finite step is {self.done}, loss {self.last_loss:.6g}" if self.done else "no step was finite"
        raise Diverged(
            f"step {self.done + 1}: {where}; {last}; try a smaller learning rate (--lr), or a warm-up (--warmup-steps)"
        )


add_old_names(__name__)
