"""One replica's training: model, data, optimiser and strategy, moved on one step at a time."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.data import share
from mpitrain.data.samples import Samples
from mpitrain.data.schema import schema_in
from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed, rows
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError
from mpitrain.models.task import Task
from mpitrain.native import kernel_path
from mpitrain.nn.batch_norm import BatchNorm
from mpitrain.nn.container import leaves
from mpitrain.nn.cost import InputMismatch
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layout import ON_DEVICES
from mpitrain.optim import SGD, Optimiser
from mpitrain.parallel.gradients import GradientAccumulator
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pieces import gathered, pieces
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.strategy import NOTHING, Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.rank_names import numbered
from mpitrain.training.batches import Batches
from mpitrain.training.cuda_graph import GraphedPass
from mpitrain.training.own_pace import OwnPace
from mpitrain.training.precision import PRECISIONS
from mpitrain.training.replica import Replica, placed
from mpitrain.world import World

EVALUATED_AT_ONCE = 64
"""Samples; fewer if each has many predictions, of which then `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1024

UPDATE_FLOPS = 6
"""Operations for each parameter: in SGD weight decay, momentum and the step, each a product and a sum."""

STATISTICS = "statistics"
"""In a state, before the names of buffers: those of each rank, or one if all have the same."""


BESIDES = ("done", "last_loss", "epoch", STATISTICS)
"""What else a state has, besides that of the strategy."""


def vector_of(key: str) -> str:
    """The name that the strategy gives it; a key begins with the replica if each has its own, and ends with a
    parameter: `3:optimiser.velocity/fc1.weight`."""
    return key.partition("/")[0].rpartition(":")[2]


class StepDone(NamedTuple):
    """What one step did. `loss` and `score` are those of the global batch; times are seconds on the world's clock.
    `met`: it was no step, but all ranks, each at its own pace, have waited for each other. `waits`: from when to when
    this rank has waited for others that have the same network together."""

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


class Evaluation(NamedTuple):
    """`score` is what the model's task makes of it: an accuracy, bits per byte, ..."""

    loss: float
    score: float


class Trainer:
    """One rank's training: alike on every rank but for the samples it is dealt. `step` and `evaluate` are collective.

    trainer = Trainer(world, model, CLASSES, samples, SGD, lr=0.1, global_batch=128, epochs=3)
    while trainer.done < trainer.batches.last:
        print(trainer.step().loss)
    """

    def __init__(
        self,
        world: World,
        model: Layer,
        task: Task,
        samples: Samples,
        optimiser: Callable[..., Optimiser] = SGD,
        strategy: Callable[..., Strategy] = DataParallel,
        *,
        lr: float | Callable[[int, int], float],
        global_batch: int,
        epochs: int = 1,
        steps: int | None = None,
        microbatches: int = 1,
        clip: float = math.inf,
        average: float = 0.0,
        decays: str = "all",
        precision: str = "fp32",
        graphs: bool = False,
        seed: int = 0,
        device: Device | None = None,
        mesh: Mesh | None = None,
        pipeline: str = "1f1b",
        recompute: bool = False,
        slowdown: float = 1.0,
        initial: Mapping[str, Array] | None = None,
    ):
        """Collective.

        `optimiser` is made from a flat vector of parameters; `strategy` from the world, the layout of that vector, and
        what makes the `Update` that moves it. `lr` is a number, or a function of the step, from 0, and of how many
        there are. The run ends after so many `epochs`, or `steps` if that is earlier. `clip`, `average`: see `Update`.
        `decays`: "weights" if parameters of one dimension do not. `graphs`: the pass over a batch is one CUDA graph.
        `world` gives memory of the `device`, by default the CPU. `mesh`: how its ranks share the work; all are data
        parallel if it is omitted. `recompute`: each block keeps its input alone for the backward. `slowdown`: this rank
        takes so many times as long, to try what others do then.
        `initial`: what parameters and buffers start from, by name, instead of drawn values: all of them, in their
        own shapes.
        """
        if not isinstance(task, Task):
            raise TypeError(f"task {task!r}: expected a Task, such as mpitrain.models.CLASSES, before the samples")
        if (schema := schema_in(samples)) is not None:
            task = task.in_unit(schema.target_deviation)
        self.world, self.samples, self.seed, self.precision = world, samples, seed, precision
        self.model = model  # all of it, of which the replica may have a part
        for wrong, told in (
            (global_batch < 1, f"global_batch {global_batch}: expected 1 or more"),
            (epochs < 1, f"epochs {epochs}: expected 1 or more"),
            (samples.test_count < 1, f"{samples.name}: no samples are held out, expected some to evaluate with"),
            (
                microbatches > global_batch,
                f"microbatches {microbatches}: expected at most the {global_batch} of a step",
            ),
            (graphs and microbatches > 1, f"graphs: expected 1 microbatch with them, found {microbatches}"),
        ):
            if wrong:
                raise UsageError(told, agreed=True)
        agreed(world, kernel_path)
        self.shown = _alike(world, samples)
        self.device = find("cpu") if device is None else device
        self.mesh = Mesh(world) if mesh is None else mesh
        self.batches = Batches(world, samples, global_batch, epochs, steps, microbatches, seed, self.mesh)
        self.global_batch, self.steps_an_epoch = self.batches.global_batch, self.batches.steps_an_epoch
        kind, others, sample = PRECISIONS[precision], self.mesh["data"], samples.test_batch(slice(0, 1))[0]
        try:
            inputs = placed(find("cpu"), sample, np.dtype(np.float32))
            self.partition = ModelPartition(model, self.mesh, pipeline, inputs, self.device.xp.empty)
            if initial is not None:
                agreed(world, lambda: self.partition.whole.check(initial, "initial"))
                self.partition.layout = self.partition.layout.starting(initial)
            self.task, self.layout = task, self.partition.layout
            if not self.device.on_host and _is_built_in(strategy):
                self.partition.layout = self.layout.aligned(ON_DEVICES)
            updating = partial(
                Update, world=others, partition=self.partition, optimiser=optimiser, decays=decays, clip=clip,
                average=average, scaled=kind.scaled,
            )  # fmt: skip
            self.strategy = strategy(others, self.partition.layout, updating, seed=seed, dtype=kind.dtype)
            self.replica = Replica(self.partition, task, self.strategy.values, self.device)
            self.replica.bind(self.strategy.gradients, sample)
            if recompute:
                self.replica.recompute()
            self.partition.stage.parts = [self.strategy.asking(part) for part in self.partition.stage.parts]
            self.replica.own(model)
        except InputMismatch as error:
            raise UsageError(f"the network does not take {samples.name}: {error}", agreed=True) from error
        if not self.strategy.keeps_gradients and self.mesh.sides["pipeline"] > 1:
            raise UsageError(
                "--shard gradients or parameters: expected no pipeline, whose microbatches would each send all "
                "gradients; use --shard optimiser",
                agreed=True,
            )
        self.pace = None
        if self.strategy.own_pace:
            if others.size < world.size:
                raise UsageError(
                    f"mesh {self.mesh}: expected data parallel ranks alone, each of which goes at its own pace",
                    agreed=True,
                )
            self.pace = OwnPace(world, self.strategy, self.batches)
        # The ranks whose samples make one gradient.
        self.together = self.mesh["pipeline", "tensor"] if self.strategy.of_own_samples else world
        self.update = self.strategy.update
        self._vectors = {name: getattr(self.strategy, name) for name in ("values", "gradients", "masters")}
        self._lr = lr
        self.graphed = GraphedPass(self.device, self._whole_pass, self.replica.buffers) if graphs else None
        self.collected = GradientAccumulator(self.partition, self.strategy, microbatches)
        self.slowdown = slowdown
        self.done = 0  # steps so far
        self.last_loss = math.nan
        self.flops = 0.0  # that this rank has done in its steps, as `nn/cost.py` counts them

    def step(self, asked: tuple[float, ...] = NOTHING) -> StepDone:
        """One global batch, forward, backward, exchange, update. `Diverged` on every rank if it is no number.

        `exchanged.asked` is the sum of what the ranks `asked`. Where replicas are not alike, `loss`, `score` and
        `samples` are those of this one. Ranks of their own pace that find nothing left to do before step `pace.until`
        wait for each other: they have `met`.
        """
        begun, _ = self.world.now(), self.partition.waits()
        if self.pace is not None:
            step = self.pace.next_step(asked)
            if step is None:
                return self._meet(self.pace, begun)
            self.done = step
        epoch, samples = self.done // self.steps_an_epoch, self.batches.count(self.done)
        own = self.batches.own(self.done) if self.strategy.of_own_samples else samples
        scale = self.update.scale / max(1, own * self.samples.predictions)
        self.strategy.asked = asked
        self.strategy.begin(self.done)
        self.replica.resume()
        own_loss_sum = self._pass(scale) if self.graphed is None else self._pass_by_graph(self.graphed, scale)
        self.replica.check_bound()
        self.world.wait_for_compute()  # what comes after this is the exchange
        if self.slowdown > 1:
            self.world.sleep((self.slowdown - 1) * (self.world.now() - begun))
        lr, skipping = self.lr(self.done), self.update.loss_scale is not None
        exchanged, moved = self.strategy.step(lr)
        self._check_vectors()
        exchanged, waits = self._of_all(exchanged, asked), self.partition.waits()
        exchanged = exchanged._replace(overlapped=exchanged.overlapped + sum(ended - begun for begun, ended in waits))
        samples = samples if self.strategy.alike else own
        predictions = max(1, samples * self.samples.predictions)
        loss = exchanged.loss_sum / predictions
        if not (math.isfinite(loss) and (moved or skipping)):
            self._report_divergence(loss, own_loss_sum)
        self._computed(UPDATE_FLOPS * self.layout.count)
        self.done += 1
        self.last_loss = loss
        score = self.task.score.of(loss, exchanged.score_sum / predictions)
        ended = self.world.now()
        return StepDone(self.done, epoch + 1, loss, score, samples, lr, begun, ended, exchanged, waits=tuple(waits))

    def _computed(self, flops: float) -> None:
        self.flops += flops
        self.world.compute(flops=flops)

    def _check_vectors(self) -> None:
        """Network and optimiser are bound to the strategy's vectors: they would never hear of new ones."""
        for name, vector in self._vectors.items():
            if getattr(self.strategy, name) is not vector:
                raise UsageError(
                    f"strategy {type(self.strategy).__name__}: self.{name} is another array now: expected a change in "
                    f"place, as in self.{name}[...] = new"
                )

    def _meet(self, pace: OwnPace, begun: float) -> StepDone:
        """Wait for all others: from here on they are at one step."""
        self.done, asked = pace.meet()
        ended = self.world.now()
        exchanged = Exchanged(0.0, 0.0, 0.0, begun, ended, asked)
        return StepDone(
            self.done, self.done // self.steps_an_epoch, 0.0, 0.0, 0, 0.0, begun, ended, exchanged, met=True
        )

    @property
    def values(self) -> Array:
        """All parameters, in float32. Collective."""
        found = [array.ravel() for _, array in self.parameters()]
        return namespace(found[0]).concatenate(found)

    def parameters(self) -> Iterator[tuple[str, Array]]:
        """Each of the network with its name, one after the other, in float32. Collective, to the end."""
        return self._whole(self.strategy.masters)

    def _whole(self, own: Array) -> Iterator[tuple[str, Array]]:
        """Of a vector like `masters`: each parameter of the whole network, one after the other. Collective."""
        return self.partition.parameters(own, partial(self.strategy.whole, own))

    def lr(self, step: int) -> float:
        """The learning rate of a step, from 0."""
        return self._lr(step, self.batches.steps) if callable(self._lr) else self._lr

    def _pass(self, scale: float) -> Any:
        """Microbatch by microbatch; buckets go out while the last one's backward runs. Gives the sum of the losses."""
        loads = [self._load(number, scale) for number in range(self.batches.microbatches)]
        self._own_sums = self.partition.stage.run(loads, self._forward_done)
        self.collected.end()
        return self._own_sums[0]

    def _load(self, number: int, scale: float) -> Microbatch:
        """A microbatch of this step, read when a stage asks for it."""
        samples, counts = self.batches.dealt(self.done, number)
        taken = cache(partial(self.batches.take, self.done, number))
        # The ranks that have the same layers.
        alike = self.mesh["tensor" if self.strategy.of_own_samples else ("data", "tensor")]
        replica, reduce = self.replica, alike.allreduce if alike.size > 1 else None
        return Microbatch(
            len(samples),
            lambda: replica.place(taken().inputs),
            Call(True, self.seed, self.done, samples, reduce, counts=counts),
            lambda output: replica.loss(output, taken().targets, scale),
            lambda part, back: self._computed(replica.flops(part, back) * len(samples)),
            partial(self._finished, len(samples), number),
            accumulate=self.collected.accumulate(number),
        )

    def _forward_done(self, loss_sum: Any, score_sum: Any) -> None:
        """Of a network in parts no rank knows the loss alone: it is summed at the end."""
        self.strategy.scored(*((loss_sum, score_sum) if self.partition.complete else (0.0, 0.0)))

    def _of_all(self, exchanged: Exchanged, asked: tuple[float, ...]) -> Exchanged:
        """With the sums over all ranks, or over the replica's if replicas are not alike: the strategy only knows those
        of ranks with the same part."""
        if self.partition.complete:
            return exchanged
        summing = self.world if self.strategy.alike else self.together
        loss, score, *answered = map(float, summing.allreduce(np.array([*map(float, self._own_sums), *asked])))
        exchanged = exchanged._replace(loss_sum=loss, score_sum=score)
        return exchanged._replace(asked=tuple(answered)) if self.strategy.alike else exchanged

    def _pass_by_graph(self, graphed: GraphedPass, scale: float) -> Any:
        """The same, of one microbatch, as one launch; buckets go out after it."""
        batch = self.batches.take(self.done, 0)
        sums = graphed(batch.inputs, batch.targets, scale)
        self.strategy.scored(*sums)
        for unit in self.layout.units:
            self._finished(len(batch.targets), 0, unit)
        return sums[0]

    def _whole_pass(self, inputs: Any, targets: Any, scale: float) -> tuple[Any, Any]:
        """What a graph is made of: all that happens on the device between a batch and its gradients."""
        scored = self.replica.pass_placed(inputs, targets, scale, Call(True, self.seed))
        return scored.loss_sum, scored.score_sum

    def evaluate(self) -> Evaluation:
        """Mean loss and score over the held-out data, dealt to all ranks; with averaged weights, if there are any.

        Running statistics that each rank has kept for itself become their mean: from here on all ranks are alike,
        unless the strategy gives each replica a model of its own.
        """
        count, predictions = self.samples.test_count, self.samples.predictions
        at_once = max(1, min(EVALUATED_AT_ONCE, PREDICTED_AT_ONCE // predictions))
        shares = [share(count, rank, self.batches.ranks) for rank in self.batches.group]
        mine, totals = shares[self.partition.group.rank], np.zeros(2)
        with self._consensus(self._statistics_differ):
            self.replica.check_loaded()
            self.replica.resume()
            for done in range(0, math.ceil(count / self.batches.ranks), at_once):  # alike on all ranks
                part = slice(*(min(mine.start + at, mine.stop) for at in (done, done + at_once)))
                counts = tuple(max(0, min(at_once, len(own) - done)) for own in shares)
                totals += list(map(float, self.partition.stage.run([self._held_out(part, counts)])))
            self.replica.check_bound()
        loss, score = (float(total) / (count * predictions) for total in self.world.allreduce(totals))
        return Evaluation(loss, self.task.score.of(loss, score))

    def _held_out(self, part: slice, counts: tuple[int, ...]) -> Microbatch:
        taken, count, replica = cache(partial(self.samples.test_batch, part)), part.stop - part.start, self.replica
        return Microbatch(
            count,
            lambda: replica.place(taken()[0]),
            Call(False, self.seed, self.done, forgetting=True, counts=counts),
            lambda output: replica.loss(output, taken()[1], 1.0),
            lambda part, back: self.world.compute(flops=replica.flops(part, back) * count),
        )

    @property
    def _statistics_differ(self) -> bool:
        """Whether each rank keeps running ones of its own."""
        own = not self.strategy.alike and self.layout.buffer_count > 0
        return self.world.size > 1 and (own or any(type(layer) is BatchNorm for _, layer in leaves(self.model)))

    def weights(self) -> Iterator[tuple[str, np.ndarray]]:
        """Parameters and buffers with their names, one after the other, on the host: averaged, if an average is kept.
        Collective, to the end."""
        with self._consensus(self._statistics_differ and not self.strategy.alike):
            for name, array in self._whole(self.strategy.masters):
                yield name, np.array(to_host(array))
            buffers = self.partition.gathered_buffers(self.replica.buffers)
            for name, array in self.partition.whole.named_buffers(buffers).items():
                yield name, np.array(to_host(array))

    @contextmanager
    def _consensus(self, statistics: bool) -> Iterator[None]:
        """While it lasts all replicas have one network, with the mean of their running `statistics`, if these differ.
        Collective."""
        buffers, kept = self.replica.buffers, None if self.strategy.alike else self.replica.buffers.copy()
        if statistics:
            self.mesh["data", "tensor"].allreduce(buffers, "mean")
        with self.strategy.consensus():
            yield
        if kept is not None:
            buffers[...] = kept

    def gradients(self) -> dict[str, np.ndarray]:
        """Those of the last step by name, on the host. Collective."""
        return {name: np.array(to_host(array)) for name, array in self._whole(self.strategy.summed())}

    def close(self) -> None:
        """Free what was made. Collective."""
        self.batches.close()
        self.strategy.close()
        self.partition.close()

    def state(self) -> dict[str, Any]:
        """What this rank has of all that the next step depends on, besides the configuration: arrays, and `Piece`s of
        arrays. What is alike on several ranks, the first of them has. Collective."""
        buffers = to_host(self.partition.gathered_buffers(self.replica.buffers))
        every = rows(self.world, buffers) if self._statistics_differ else buffers[np.newaxis]
        state: dict[str, Any] = {}
        if self.world.rank == 0:
            state = {"done": np.array(self.done), "last_loss": np.array(self.last_loss)}
            for name, place in self.partition.whole.named_buffers(np.arange(every.shape[1])).items():
                state[f"{STATISTICS}/{name}"] = every[:, place.ravel()].reshape(-1, *place.shape)
        replica, own = self.mesh.at["data"], self.strategy.own_state()
        if replica == 0 or self.strategy.part is not None:
            state |= self._named(self.strategy.state(), numbers=self.world.rank == 0)
        named = self._named(own, numbers=self.partition.first)
        return state | {f"{replica}:{name}": array for name, array in named.items()}

    def state_of_one(self) -> dict[str, Any]:
        """The same from this rank alone, which has the whole network; others may be gone. This trainer ends with it."""
        self.world = SoloWorld()
        self.mesh = Mesh(self.world)
        return self.state()

    def _named(self, kept: Mapping[str, Array], numbers: bool) -> dict[str, Any]:
        """What this rank has of vectors, by parameter; all others as they are, from one rank of a replica."""
        found: dict[str, Any] = {}
        first = None if self.partition.owners is None else self.partition.owners.first
        for name, array in kept.items():
            if array.shape != self.strategy.masters.shape:
                found |= {name: np.array(to_host(array))} if numbers else {}
                continue
            for parameter, piece in pieces(to_host(array), self.partition.layout, self.strategy.part):
                if first is None or first[parameter]:
                    whole = piece.array.size == math.prod(piece.shape)
                    found[f"{name}/{parameter}"] = piece.array.reshape(piece.shape) if whole else piece
        return found

    def load_state(self, state: Mapping[str, Any], *others: Mapping[str, Any]) -> list[str]:
        """Continue from the `state()`s of all ranks, rank 0's first, that a run had, on this mesh or another, with this
        strategy or another. Gives the names of what has no place here. `UsageError` if something is missing.
        Collective.

        What this strategy keeps and none has saved stays as it is: such a trainer is to be made with the saved weights
        as `initial` ones.
        """
        saved = (state, *others)
        buffers, found = agreed(self.world, lambda: (self._saved_buffers(state), self._saved_vectors(saved)))
        self.done, self.last_loss = state["done"].item(), state["last_loss"].item()
        if self.pace is not None:
            self.pace.begin(self.done)
        self.replica.buffers[...] = self.device.xp.asarray(self.partition.taken_buffers(buffers))
        kept = self.strategy.state() | self.strategy.own_state()
        as_it_is = {name: np.array(to_host(array)) for name, array in kept.items() if name not in found}
        self.strategy.load_state(as_it_is | found)
        return sorted({vector_of(key) for part in saved for key in part} - {*found, *BESIDES})

    def _saved_buffers(self, state: Mapping[str, Any]) -> np.ndarray:
        """Those of the whole network: this rank's own, or the mean of all if they were not as many as now."""
        for name in ("done", "last_loss"):
            if state.get(name, np.empty(0)).shape != ():
                raise UsageError(f"the saved state has no {name}; start a new run")
        every = [np.empty(0, np.float32)]
        for name, shape, _ in self.partition.whole.buffers:
            found = state.get(f"{STATISTICS}/{name}", np.empty(0))
            if found.shape[1:] != shape or not len(found):
                raise UsageError(
                    f"{name} in the saved {STATISTICS} is {found.shape[1:]}, expected {shape}; resume with the model "
                    f"that was saved"
                )
            own = found[self.world.rank] if len(found) == self.world.size else found.mean(axis=0)
            every.append(own.ravel())
        return np.concatenate(every)

    def _saved_vectors(self, saved: Sequence[Mapping[str, Any]]) -> dict[str, Array]:
        """What the strategy keeps, as it was saved; not what does not fit, since it is of another mesh."""
        keys = {key.partition("/")[0] for part in saved for key in part}
        common, own = self.strategy.state(), self.strategy.own_state()
        found = {}
        for name, like in (common | own).items():
            places = sorted(key for key in keys if vector_of(key) == name)  # those of each replica, or one for all
            mine = f"{self.mesh.at['data']}:{name}"
            if name in own and mine in places and len(places) == self.mesh.sides["data"]:
                places = [mine]
            if like.shape == self.strategy.masters.shape:
                arrays = [self._taken(place, like, saved) for place in places]
            else:
                arrays = [part[place] for place in places for part in saved if place in part]
                if any((array.shape, array.dtype) != (like.shape, like.dtype) for array in arrays):
                    arrays = []
            if not arrays and name == "values":
                raise UsageError("the saved state has no values; start a new run")
            if arrays:
                found[name] = arrays[0] if len(arrays) == 1 else np.mean(arrays, axis=0).astype(like.dtype)
        return found

    def _taken(self, key: str, like: Array, saved: Sequence[Mapping[str, Any]]) -> np.ndarray:
        """This rank's part of a vector, from what all ranks had of it."""
        own = np.zeros(like.shape, like.dtype)
        for parameter, piece in pieces(own, self.partition.layout, self.strategy.part):
            whole = gathered(f"{key}/{parameter}", saved)
            if whole is None or (whole.shape, whole.dtype) != (piece.shape, own.dtype):
                what = "in parts" if whole is None else f"{whole.shape} {whole.dtype}"
                raise UsageError(
                    f"{parameter} in the saved {vector_of(key)} is {what}, expected {piece.shape} {own.dtype}; resume "
                    f"with the model that was saved"
                )
            piece.array[...] = piece.of(whole)
        return own

    def _finished(self, samples: int, number: int, unit: str) -> None:
        """A microbatch's backward is past a unit."""
        self._computed(self.replica.unit_flops[unit] * samples)
        self.collected.finished(number, unit)

    def _report_divergence(self, loss: float, own_loss_sum: Any) -> NoReturn:
        if not self.strategy.alike:
            raise Diverged(
                f"rank {self.world.rank}, step {self.done + 1}: the loss is {loss}, or the gradient is not finite; try "
                f"a smaller learning rate (--lr), or a warm-up (--warmup-steps)", agreed=False,
            )  # fmt: skip
        finite = rows(self.world, np.array([math.isfinite(float(own_loss_sum))]))
        culprits = [rank for rank in range(self.world.size) if not finite[rank]]
        where = f"the loss is {loss}, on {numbered(culprits)}" if culprits else "the gradient is not finite"
        last = f"the last finite step is {self.done}, loss {self.last_loss:.6g}" if self.done else "no step was finite"
        raise Diverged(
            f"step {self.done + 1}: {where}; {last}; try a smaller learning rate (--lr), or a warm-up (--warmup-steps)"
        )


def _is_built_in(strategy: Callable[..., Strategy]) -> bool:
    """Return whether the strategy is one of mpitrain's. A program's own expects vectors without padding."""
    while isinstance(strategy, partial):
        strategy = strategy.func
    return str(getattr(strategy, "__module__", "")).startswith("mpitrain.")


def _alike(world: World, samples: Samples) -> tuple[float, ...]:
    """Some numbers by which data are known. `UsageError` if they differ: ranks would train on what others hold out.

    Held-out samples are normalised by all of those to train on, so that they tell of both.
    """
    inputs, targets = samples.test_batch(slice(0, min(8, samples.test_count)))
    sums = [float(np.abs(array).sum()) for array in (*(inputs if isinstance(inputs, tuple) else (inputs,)), targets)]
    own = np.array([samples.count, samples.test_count, *sums])
    table = rows(world, own)
    others = [rank for rank in range(world.size) if not np.allclose(table[rank], table[0], rtol=1e-4, equal_nan=True)]
    if others:
        raise UsageError(
            f"{samples.name}: {numbered(others)} {'has' if len(others) == 1 else 'have'} other samples than rank 0, "
            f"expected the same arrays on all ranks; if they are drawn or shuffled, give the generator a seed",
            agreed=True,
        )
    return tuple(own.tolist())
