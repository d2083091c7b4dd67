"""Test whether two ranks, or two starts of a program, have the same model, loss and schedule, by these readings:

    outputs     the model's outputs in evaluation mode, for seeded inputs
    held out    its outputs for the first held-out samples, whose ids and range the seeded inputs may lack
    training    its outputs in training mode, with the terms that it adds to the loss
    loss        the loss and its gradient, for seeded outputs and the first held-out targets
    rates       the results of a function given as lr, for some steps
    optimiser   the steps of a custom optimiser, for seeded values and gradients
    samples     the first training samples, as seeded generators augment them
    targets     the targets of some evenly spaced training samples, which a callback may relabel

Each replica computes all readings. A trial restores the state that custom code changes (nn/program_state.py). There is
no reading of code that draws from a generator, or that refuses the seeded inputs.
"""

import json
import pickle
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.base.graph import Graph, arrays_of
from mpitrain.base.process.global_generators import seeded
from mpitrain.data import Stream
from mpitrain.data.samples.batch import Batch, as_batch, count_samples, unpacked_targets
from mpitrain.engines.agreement import first_rank, first_text, text_of
from mpitrain.errors import FAILURES, UsageError
from mpitrain.models.function_loss import FunctionLoss
from mpitrain.models.loss import Loss
from mpitrain.nn.container import Wrapper, has_custom_code
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.loss import Scored
from mpitrain.nn.object_search import is_restorable
from mpitrain.nn.predict import checked_inputs, rows_of, widened_copy
from mpitrain.nn.program_state import Generators, ProgramState, reachable, wait_for_reading
from mpitrain.nn.state_encoding import generator_state
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import Products
from mpitrain.ops.tape.traced import flattened, is_array, is_inexact, mapped
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.space.array import Split
from mpitrain.training.batches import name_of
from mpitrain.training.checks.readings import (
    HALF_ROUNDING,
    NUDGE,
    ROUGH_NUDGE,
    ROWS,
    InputForm,
    Reading,
    form_of,
    is_rough,
    seeded_inputs,
)
from mpitrain.training.scoring.evaluation import LARGE
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.world import World

HELD_OUT = 8
"""The number of held-out samples on which the loss is tested, unless they are large."""

SPREAD = 16
"""The number of training samples whose targets are read; only two if they are large."""

PERIOD = 4093
"""The number of elements after which seeded outputs repeat."""

FIRST_RATES, OTHER_RATES = 48, 80
"""The numbers of steps on which a schedule is tested: the first steps, and others spread over the whole run."""

IN_PLACE_OF_ZERO = 0.125
"""The value that replaces zero weights in a trial. Weights often start at zero, which would hide earlier layers."""


def code_of(loss: Loss) -> list[Any]:
    """Return the functions that a program has given for a loss and its score."""
    return [loss.function.function, loss.function.score] if isinstance(loss.function, FunctionLoss) else [loss.function]


def worlds_among(objects: list[Any]) -> list[Any]:
    """Return the worlds of several ranks and the communicators among `objects`, including the worlds of meshes."""
    found = [one for one in objects if isinstance(one, World) or hasattr(type(one), "Get_size")]
    found += [world for one in objects if isinstance(one, Mesh) for world in one.worlds]
    return [one for one in found if not isinstance(one, World) or one.size > 1]


def _calls_in(world: Any) -> object:
    """Return a value that changes with each call of `world`. For any other communicator, the value always changes."""
    if (progress := getattr(world, "progress", None)) is None:
        return object()
    return progress.tally.collectives, progress.tally.begun


@contextmanager
def apart_from_programs(world: World, *roots: Any) -> Iterator[ProgramState]:
    """Restore the state reachable from `roots` after the `with` block. Collective: virtual ranks share globals."""
    meet = world.barrier if getattr(world, "engine", "") == "virtual" else lambda: None
    wait_for_reading()
    meet()
    state = ProgramState(*roots)
    meet()
    yield state
    meet()
    state.put_back()
    meet()


class FirstSamples(NamedTuple):
    """The first training samples as a `batch`, read with the global generators seeded.

    Attributes:
        generators: A checksum of the states of the data set's generators, if it has drawn from any; else "".
        repeats: Whether these states determine the batch. If not, the data set makes generators without a seed.
    """

    batch: Batch
    generators: str
    repeats: bool


def first_samples(samples: Any) -> FirstSamples:
    """Read the first training samples, and leave all generators as they were."""
    generators, found = Generators(reachable(samples, through_all=True)), []
    for _ in range(2):
        with seeded((0,)):
            batch = as_batch(samples.batch(np.arange(min(2, samples.count))), name_of(samples))
        found.append(pickle.dumps(batch))
        has_drawn = generators.have_drawn()
        generators.put_back()
    return FirstSamples(pickle.loads(found[0]), generators.checksum if has_drawn else "", found[0] == found[1])


class Catching(Wrapper):
    """A wrapper of a pipeline part that appends an error of its forward to `errors`, and then returns no result."""

    def __init__(self, layer: Layer, errors: list[BaseException]):
        super().__init__(layer)
        self._errors = errors

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        try:
            return self.layer.forward(x, call)
        except FAILURES as error:
            self._errors.append(error)
            return None, None


def _checksum_of(inputs: Any) -> str:
    """Return a checksum of a batch's inputs; for a split field, only of this rank's part."""
    own = inputs.local if isinstance(inputs, Split) else inputs
    return str(zlib.crc32(pickle.dumps(own)))


def form_of_packed(targets: np.ndarray) -> InputForm:
    """Return the form of a batch's `targets`, with their names if they have any."""
    found = unpacked_targets(targets)
    arrays = tuple(one for one in flattened(found)[0] if one is not None)
    return {**form_of(arrays, None), "names": list(found) if isinstance(found, dict) else []}


class Trial:
    """The trials that take readings of one `learner`: of its model, loss, schedule and data.

    The methods are collective in `world`, which is the learner's by default.

    Attributes:
        form: The form of the seeded inputs.
        communicates: Whether the model has used a world that it holds in a trial. Its outputs then depend on the ranks.
        draws: Whether tested code has drawn random numbers that the run's seed does not determine, or keeps state.
    """

    def __init__(self, learner: LearnerState, world: World | None = None):
        self._learner = learner
        self._world = learner.world if world is None else world
        self._model: Layer = getattr(learner, "network", learner.model)  # of a `StepTrainer`, without its wrapper
        self._errors: list[BaseException] = []  # of the program's code in the present trial
        self._useless: set[str] = set()  # the readings that have failed, and are not tried again
        example = learner.batches.example() if learner.samples.test_count else None
        example = example or Batch(checked_inputs(learner.samples.example, None)[0], np.empty(1))
        self.form: InputForm = json.loads(text_of(self._world, json.dumps(form_of(example.inputs, example.mask))))
        self.communicates = self.draws = False
        # If such a model refused the seeded inputs on one rank, the others might wait in its collectives.
        has_worlds = first_rank(self._world, bool(worlds_among(reachable(self._model)))) is not None
        self._example = example if has_worlds else None

    def outputs(self) -> Reading | None:
        """Return the reading of the model in an evaluation, with the weights that it has now."""
        conditions = "" if self._example is None else _checksum_of(self._example.inputs)
        return self._read("outputs", [self._model], partial(self._outputs, training=False), conditions)

    def held_out(self) -> Reading | None:
        """Return the reading of the model's outputs for the first held-out samples, if the model has custom code."""
        if not (self._learner.samples.test_count and has_custom_code(self._model)):
            return None
        batch = self.first_held_out
        compute = partial(self._outputs, training=False, sample=batch)
        return self._read("held out", [self._model], compute, _checksum_of(batch.inputs))

    def training(self) -> Reading | None:
        """Return the reading of the model in training mode. Its random numbers and loss terms depend on the mesh."""
        if self._example is not None:
            return None
        conditions = f"{self._cut} {self._learner.mesh.sides['pipeline']}"
        return self._read("training", [self._model], partial(self._outputs, training=True), conditions)

    def has_state_outside(self) -> bool:
        """Return whether the outputs depend on state that the model's forward leaves in a global, closure or class."""
        learner, found = self._learner, list[Any]()
        if self._example is not None:
            return False
        roots = [self._model, *learner.attributes.workers().values()]
        for _ in range(2):  # the repeat shows that nothing else lets the outputs vary
            with apart_from_programs(self._world, *roots) as state, np.errstate(all="ignore"):
                if learner.mesh.sides["data"] == self._world.size:  # a virtual rank may have had its turn before this
                    state.put_back()
                on_self = ProgramState(*roots, with_generators=False, through_code=False)
                for _ in range(2):
                    with learner.statistics_kept():
                        found.append([self._one_output(training) for training in (False, True)])
                    on_self.put_back()
                    state.generators.put_back()
        first, second, again, _ = found
        is_steady, is_kept = (Reading.of(first, one, learner.precision).is_steady for one in (again, second))
        return first_rank(self._world, is_steady and not is_kept) is not None

    def can_repeat(self) -> bool:
        """Return whether the model may get any inputs and attributes: an error must not leave other ranks waiting."""
        if self._example is None:
            return True
        return self._world is self._learner.world and self.outputs() is not None and not self.communicates

    def read_samples(self, number: int, count: int) -> Batch:
        """Read batch `number` of `count`, which take turns in the held-out and the training samples, and cover both.

        Call it within `evaluating`, with an even `count`, and only if there is a `sample_count`.
        """
        learner = self._learner
        samples = learner.samples
        if samples.test_count and (number % 2 or not self._reads_training):
            return self._read_held_out(
                number // 2 * max(0, samples.test_count - self.batch_size) // max(1, count // 2 - 1)
            )
        places = np.arange(number // 2, self.batch_size * (count // 2), count // 2) / (self.batch_size * (count // 2))
        with seeded((0,)):
            return self._copy_of(lambda: learner.batches.checked(samples.batch((places * samples.count).astype(int))))

    @property
    def batch_size(self) -> int:
        """The number of samples in a batch of the data; only one if they are large."""
        return HELD_OUT if self.form["rows"] > 1 else 1

    @property
    def _reads_training(self) -> bool:
        return self._learner.batches.slab is None and not isinstance(self._learner.samples, Stream)

    @property
    def sample_count(self) -> int:
        """The number of held-out samples, or that of the training samples if there are more that a trial can read."""
        samples = self._learner.samples
        return int(max(samples.test_count, samples.count if self._reads_training else 0))

    @contextmanager
    def evaluating(self) -> Iterator[tuple[Callable[[Batch], list[Any] | None], ProgramState]]:
        """Yield a function that returns a batch's outputs, or None after an error; and the state that is put back."""

        def evaluate(batch: Batch) -> list[Any] | None:
            found = self._one_output(False, batch)
            return None if self._errors else found

        learner = self._learner
        roots = [self._model, *learner.attributes.workers().values()]
        with learner.statistics_kept(), apart_from_programs(self._world, *roots) as state, np.errstate(all="ignore"):
            yield evaluate, state

    def _one_output(self, training: bool, batch: Batch | None = None) -> list[Any]:
        """Return the output for a `batch` or the seeded inputs in a list, which is empty if this rank has none."""
        inputs, mask = seeded_inputs(self.form) if batch is None else (rows_of(batch.inputs, slice(None)), batch.mask)
        count, found = self.form["rows"] if batch is None else count_samples(batch), list[Any]()
        self._errors.clear()

        def keep(output: Any, batch: Batch, call: Call) -> None:
            found.append(mapped(widened_copy, self._learner.replica.whole_outputs(output, call.positions)))

        try:
            self._pass(Batch(inputs, np.empty(count), mask), Call(training, 0), keep, has_targets=False)
        except FAILURES as error:  # the steps will meet it, or it is about these inputs
            self._errors.append(error)
        return found

    def loss(self, targets: InputForm | None = None) -> Reading | None:
        """Return the reading of the loss and the score. Without held-out samples, pass the form of the `targets`."""
        learner, loss = self._learner, self._learner.replica.objective
        if self._model is not learner.model or not (learner.samples.test_count or targets):
            return None
        if loss.is_built_in and (self.form["rows"] < ROWS or learner.partition.whole.size > LARGE):  # which is dear
            weights = learner.task.objective.class_weights
            return Reading.of((weights, np.array([zlib.crc32(loss.name.encode()) % 97])), None, "fp32", "built-in")
        roots = code_of(loss)
        batch = self.first_held_out if targets is None else self._seeded_batch(targets)
        conditions = f"{self._cut} {zlib.crc32(batch.targets.tobytes())}"
        if any(isinstance(one, Layer) for one in reachable(*roots)):  # so it may read the weights
            conditions += f" {learner.squares_at_start:.3g}"
        compute = partial(self._losses, batch)
        reading = self._read("loss", [self._model, *roots], compute, first_text(self._world, conditions))
        return reading and reading._replace(rounding=min(reading.rounding, HALF_ROUNDING))  # it computes in float32

    @cached_property
    def first_held_out(self) -> Batch:
        """The first held-out samples."""
        with apart_from_programs(self._world):
            return self._read_held_out(0)

    def _read_held_out(self, start: int) -> Batch:
        part = slice(start, min(start + self.batch_size, self._learner.samples.test_count))
        return self._copy_of(partial(self._learner.batches.held_out, part))

    def _copy_of(self, read: Callable[[], Batch]) -> Batch:
        """Read a batch, and leave all generators as they were. Copy its inputs: a data set may fill them again."""
        generators = Generators(self._generators_of_samples)
        batch = read()
        generators.put_back()
        return batch._replace(inputs=rows_of(batch.inputs, slice(None)))

    @cached_property
    def _generators_of_samples(self) -> list[Any]:
        return [one for one in reachable(self._learner.samples, through_all=True) if generator_state(one) is not None]

    def _seeded_batch(self, targets: InputForm) -> Batch:
        inputs, _ = seeded_inputs(self.form)
        arrays = seeded_inputs({**targets, "rows": self.form["rows"]})[0]
        found = dict(zip(targets["names"], arrays, strict=True)) if targets["names"] else next(iter(arrays), None)
        return self._learner.batches.checked((inputs, found))

    def form_of_targets(self) -> InputForm | None:
        """Return the form of the targets in the last step of a stream that holds nothing out; else None."""
        batches, own = self._learner.batches, ""
        if not self._learner.samples.test_count and batches.of_step and "graph" not in self.form and not self._example:
            own = json.dumps(form_of_packed(batches.of_step[0].targets))
        return json.loads(first_text(self._world, own) or "null")

    def samples(self) -> Reading | None:
        """Return rank 0's reading of the first training samples. Its conditions are the data set's generator states."""
        samples = self._learner.samples
        if self._world.rank or isinstance(samples, Stream):
            return None
        found = first_samples(samples)
        inputs = found.batch.inputs
        arrays = arrays_of(inputs) if isinstance(inputs, Graph) else inputs, np.array([getattr(samples, "augment", 0)])
        reading = Reading.of(arrays, None, "fp32", f"sums {found.generators}")
        weights = np.cos(np.outer([1, 2], np.arange(len(reading.numbers)) ** 2))  # a checkpoint stores no sample
        return reading._replace(numbers=(weights @ reading.numbers).tolist()) if found.repeats else None

    def targets(self) -> Reading | None:
        """Return a reading whose `shapes` hold a checksum of some training targets, on rank 0 only. Not collective."""
        if self._world.rank:
            return None
        samples = self._learner.samples
        spread = np.unique(np.linspace(0, samples.count - 1, SPREAD if self.form["rows"] > 1 else 2, dtype=int))
        generators = Generators(reachable(samples, through_all=True))
        with seeded((0,)):
            targets = as_batch(samples.batch(spread), name_of(samples)).targets
        generators.put_back()
        return Reading([], str(zlib.crc32(targets.tobytes())), 0, 0)

    def rates(self, length: int = 0) -> Reading | None:
        """Return the reading of a function given as `lr`, for a run of this `length` in steps or of the learner's.

        Return None if its state cannot be restored, as of an iterator.
        """
        schedule = self._learner.rate
        steps = length or self._learner.batches.steps
        can_try = callable(schedule) and is_restorable(reachable(schedule))
        if first_rank(self._world, not can_try) is not None or not callable(schedule):
            return None
        tried = sorted({*range(min(steps, FIRST_RATES)), *np.linspace(0, steps - 1, OTHER_RATES, dtype=int).tolist()})

        def compute() -> list[Any]:
            rates = np.log10(np.array([float(schedule(step, steps)) for step in tried]) + 1e-12)
            return [rates, rates, None]

        return self._read("rates", [schedule], compute, f"{steps} steps", "fp32")

    def optimiser(self) -> Reading | None:
        """Return the reading of a custom optimiser, unless it cannot be tried on a vector alone."""
        steps = self._learner.update.seeded_steps
        moves = None if steps is None else steps()
        return None if moves is None else Reading.of(moves, None, "fp32")

    @contextmanager
    def without_zeros(self) -> Iterator[None]:
        """Replace zero weights by `IN_PLACE_OF_ZERO` in a `with` block, unless the weights are sharded or shared."""
        values = self._learner.strategy.values
        if not is_array(values) or (self._world.size > 1 and self._learner.options.weights == "shared"):
            yield
            return
        zeros = namespace(values).flatnonzero(values == 0)
        before = values[zeros]  # some may be -0
        values[zeros] = IN_PLACE_OF_ZERO
        try:
            yield
        finally:
            values[zeros] = before

    @property
    def _cut(self) -> str:
        sides = self._learner.mesh.sides
        return " ".join(str(sides[side]) for side in ("tensor", "sequence", "space", "expert"))

    def _read(
        self, name: str, roots: list[Any], compute: Callable[[], Any], conditions: str = "", precision: str = ""
    ) -> Reading | None:
        """Return this rank's reading of `compute`, which returns its results, their repeat, and the nudged results.

        Return None if this rank has no results, or if any rank fails or cannot repeat them.
        """
        if name in self._useless:
            return None
        learner, found = self._learner, None
        self._errors.clear()
        roots = [*roots, *learner.attributes.workers().values()]
        with (
            learner.statistics_kept(),
            apart_from_programs(self._world, *roots) as state,
            np.errstate(all="ignore"),
        ):
            calls = list(map(_calls_in, worlds := worlds_among(state.objects)))
            try:
                found = compute()
            except FAILURES as error:
                self._errors.append(error)
            has_called = name in ("outputs", "held out") and calls != list(map(_calls_in, worlds))
            has_drawn = state.generators.have_drawn()
        precision = precision or learner.precision
        has_drawn |= found is not None and not Reading.of(found[0], found[1], precision).is_steady
        facts = np.array([bool(self._errors), has_called, has_drawn], np.int32)
        has_failed, has_called, has_drawn = map(bool, self._world.allreduce(facts, "max"))
        self.communicates |= has_called
        self.draws |= has_drawn
        if has_failed or has_drawn:
            self._useless.add(name)
        if name in self._useless or found is None:
            return None
        return Reading.of(found[0], found[2], precision, conditions)

    def _outputs(self, training: bool, sample: Batch | None = None) -> list[Any] | None:
        replica, found = self._learner.replica, []

        def keep(output: Any, batch: Batch, call: Call) -> None:
            terms = np.array([float(total) for _, total in sorted(replica.terms.summands, key=lambda one: one[0])])
            found.append((replica.whole_outputs(output, call.positions), terms if training else None))

        # A learner's name is in the paths that seed its layers, and not in those of a loaded model.
        other_seed = int(self._model is not self._learner.model)
        for nudge, seed in (
            (0.0, 0),
            (0.0, 0),
            (ROUGH_NUDGE if is_rough(self._learner.precision) else NUDGE, other_seed),
        ):
            if (given := sample or self._example) is None:
                inputs, mask = seeded_inputs(self.form, nudge)
            else:
                inputs, mask = rows_of(given.inputs, slice(None)), given.mask
                for array in (one for one in flattened(inputs)[0] if is_array(one) and is_inexact(one.dtype)):
                    array *= 1 + nudge
            batch = Batch(inputs, np.empty(self.form["rows"] if given is None else count_samples(given)), mask)
            self._pass(batch, Call(training, seed), keep, has_targets=False)
        return found if len(found) == 3 else None

    def _losses(self, given: Batch) -> list[Any] | None:
        learner, found = self._learner, list[Any]()
        predictions = learner.batches.predictions if learner.partition.ring is None else None

        def results(output: Any, batch: Batch, lowest: int) -> Any:
            generator = np.random.RandomState(0)

            def drawn(like: Any) -> Any:
                numbers = (2 * generator.randint(lowest, 64, PERIOD) + 1) / (32 if lowest else 128)
                numbers = np.resize(numbers.astype(like.dtype), like.shape)
                return namespace(like).asarray(numbers) if is_inexact(like.dtype) else like

            scored = learner.replica.loss(mapped(drawn, output), batch, 1.0, predictions=predictions)
            gradients = [widened_copy(one.ravel()[:PERIOD]) for one in flattened(scored.gradient)[0] if one is not None]
            return np.array([float(scored.loss_sum), float(scored.score_sum)]), gradients[:3]

        def keep(output: Any, batch: Batch, call: Call) -> None:
            try:  # some losses take any numbers, and others only probabilities
                found.extend([results(output, batch, lowest) for lowest in (-64, 0)] for _ in range(2))
            except FAILURES as error:  # the stages of a pipeline must end their pass
                self._errors.append(error)

        # Only the shape of the output counts. A stored model has no marks yet, and might refuse the padding.
        mask = None if given.mask is None else np.ones_like(given.mask)
        own = given._replace(inputs=rows_of(given.inputs, slice(None)), targets=given.targets.copy(), mask=mask)
        self._pass(own, Call(False), keep, has_targets=True)
        return [*found, None] if len(found) == 2 else None

    @contextmanager
    def _errors_caught(self) -> Iterator[None]:
        """Catch errors in a pipeline's stages, so that all stages end their pass. A failed stage sends zeros."""
        stage = self._learner.partition.stage
        parts = stage.parts
        stage.parts = [Catching(part, self._errors) for part in parts] if stage.world.size > 1 else parts
        try:
            yield
        finally:
            self._errors += [UsageError(stage.fault)] if stage.fault else []
            stage.parts, stage.fault = parts, ""

    def _pass(self, batch: Batch, call: Call, keep: Callable[[Any, Batch, Call], None], has_targets: bool) -> None:
        """Pass one batch through this replica, and give the output to `keep` on the ranks that have it."""
        learner, replica, count = self._learner, self._learner.replica, count_samples(batch)
        call = call._replace(samples=np.arange(count), forgetting=True, counts=(count,) * learner.partition.group.size)

        def finish(output: Any, own: Batch, call: Call) -> Scored:
            if not self._errors:
                keep(output, own, call)
            return Scored(0.0, 0.0, None)

        learner.passes.make_room()
        replica.resume()
        replica.terms.begin()
        try:
            with Products(learner.precision), replica.computing_all(), self._errors_caught():
                if self._model is learner.model:
                    replica.partition.stage.run([replica.microbatch(lambda: batch, call, finish, targets=has_targets)])
                else:
                    call = call._replace(mask=replica.place_mask(batch.mask, count))
                    keep(self._model.forward(replica.place(batch.inputs), call)[0], batch, call)
        finally:
            replica.partition.waits()
            replica.terms.begin()
            raise_bad_index()


def first_reading(world: World, own: Reading | None) -> Reading | None:
    """Return the reading of the first rank that has one: in a pipeline, only the last stage does. Collective."""
    text = first_text(world, "" if own is None else json.dumps(own))
    return Reading(*json.loads(text)) if text else None
