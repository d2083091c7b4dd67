"""The steps of a run, and what happens between them: evaluations, callbacks, metrics, checkpoints.

A checkpoint of a step is written after that step's evaluation. But a signal must not wait for an evaluation, so there
may be one before it, too, which notes that the evaluation is due. A run that continues from there begins with it.
"""

import json
import math
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import add
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.process.children import ParentStack
from mpitrain.data.samples.schema import schema_in
from mpitrain.engines.agreement import agreed, combined, first_rank, from_rank_0
from mpitrain.engines.cores import blas_threads
from mpitrain.errors import Diverged, UsageError
from mpitrain.nn.container import descendants
from mpitrain.nn.notes import notes_on
from mpitrain.ops.changes import checksum
from mpitrain.parallel.mesh import INSIDE
from mpitrain.training.batches.same_data import fingerprint
from mpitrain.training.checks.diagnosis import Diagnosis
from mpitrain.training.description.options import Every
from mpitrain.training.loop.callbacks import Callback, KeepBest
from mpitrain.training.loop.carried_state import CarriedState
from mpitrain.training.loop.changed_settings import changed_settings, restore_settings
from mpitrain.training.loop.checks import HardwareChecks
from mpitrain.training.loop.display import EpochEnd, display, terminal
from mpitrain.training.loop.life import RunLife, record_calls
from mpitrain.training.loop.results import final_mean
from mpitrain.training.loop.run import Run
from mpitrain.training.loop.signals import Asked, Questions, Signals
from mpitrain.training.loop.start import OpenFolder, notes_of
from mpitrain.training.loop.summary import distance_of, show, summarise
from mpitrain.training.loop.time_shares import PARTS, TOGETHER, TimeShares
from mpitrain.training.loop.timeline import Timeline
from mpitrain.training.replica.terms import sums_by_name
from mpitrain.training.scoring.evaluation import Evaluation, EvaluationCutShort
from mpitrain.training.store.checkpoint import (
    CALLBACKS,
    Checkpoint,
    FrozenFiles,
    Origin,
    Weights,
    read,
    write_weights,
)
from mpitrain.training.store.summary_file import without_added
from mpitrain.training.trainer.base import BaseTrainer, StepDone
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.trainer.state import constant_names, constant_state, state_of
from mpitrain.training.upgrade.migrations import migrate_epoch
from mpitrain.training.weights.loading import OLDER
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.loop.profiling import StepProfile
    from mpitrain.training.loop.replica_steps import ReplicaSteps

LONG_EVALUATION = 1.0
"""Seconds, with its callbacks. After a longer evaluation, a run saves itself before the next one."""

SAVING_FIRST = 0.1
"""The largest share of an evaluation's time that the checkpoint before it may take."""


@dataclass
class EpochTotals:
    """Sums over the steps of an epoch so far; part of a checkpoint, since a run may stop within an epoch."""

    loss_sum: float = 0.0
    score_sum: float = 0.0
    samples: int = 0
    seconds: float = 0.0
    targets: float = 0
    terms: dict[str, float] = field(default_factory=dict)  # weighted as `loss_sum`, of which they are a part
    results: dict[str, tuple[float, float]] = field(default_factory=dict)  # the sum of each, and its samples

    def add(self, done: StepDone) -> None:
        targets = done.weight * done.targets
        self.loss_sum += done.loss * targets
        self.score_sum += done.weight * done.exchanged.score_sum
        self.samples += done.samples
        self.seconds += done.ended - done.begun
        self.targets += targets
        for name, value in done.terms.items():
            self.terms[name] = self.terms.get(name, 0.0) + value * targets
        for name, value in done.results.items():
            total, samples = self.results.get(name, (0.0, 0.0))
            self.results[name] = total + value * done.samples, samples + done.samples

    @property
    def loss(self) -> float:
        return self.loss_sum / (self.targets or 1)

    @property
    def rate(self) -> float:
        """The samples of a second."""
        return self.samples / self.seconds if self.seconds else 0.0

    @property
    def mean_terms(self) -> dict[str, float]:
        return {name: total / (self.targets or 1) for name, total in sorted(self.terms.items())}

    @property
    def mean_results(self) -> dict[str, float]:
        """The mean of each result of a program's step, over the steps that have returned it."""
        return {name: total / samples for name, (total, samples) in self.results.items()}

    def over(self, world: World, ranks: int, has_modules: bool) -> "EpochTotals":
        """Sum the totals over all replicas; each has `ranks` ranks. The seconds are the slowest one's. Collective."""
        loss_sum, score_sum, samples, _, targets = (world.allreduce(self.state()) / ranks).tolist()
        seconds = world.allreduce(np.array([self.seconds]), "max").item()
        terms = sums_by_name(world, ((name, one / ranks) for name, one in self.terms.items())) if has_modules else {}
        return EpochTotals(loss_sum, score_sum, round(samples), seconds, targets, terms)

    def state(self) -> np.ndarray:
        return np.array([self.loss_sum, self.score_sum, self.samples, self.seconds, self.targets])

    @classmethod
    def of(cls, state: np.ndarray, predictions: int) -> "EpochTotals":
        """Return the totals in a checkpoint, whose samples have so many `predictions` each."""
        state = migrate_epoch(state, predictions)
        if state.shape != (5,) or not np.isfinite(state[2:]).all():  # the squares of a huge error may overflow
            raise UsageError(f"the saved state has no sums of the epoch; {OLDER}")
        return cls(float(state[0]), float(state[1]), int(state[2]), float(state[3]), float(state[4]))


class StepNotes(NamedTuple):
    """What a step's line has from this rank alone: some `values` of ours, and those that callbacks have `logged`."""

    values: Mapping[str, Any]
    logged: Mapping[str, float]


class Periods(NamedTuple):
    """How often a run evaluates, in steps (None: after each epoch), and how often it saves."""

    evaluation: int | None
    save: Every


class TrainingLoop(Run):
    """The run of a trainer that has loaded the checkpoint of its `folder`. Collective to make."""

    _replica_steps: "ReplicaSteps | None" = None  # where replicas have models of their own
    _stop_at = 0  # see `_next_stop`

    def __init__(self, trainer: BaseTrainer, folder: OpenFolder, callbacks: Sequence[Callback]):
        super().__init__(trainer, folder.files, callbacks)
        self._opened, self._totals, self.new_data = folder, EpochTotals(), folder.new_data
        self._seconds = 0.0  # of the steps of all epochs that are reported, also before a resume
        self._sent_before = 0.0  # the mean bytes of a rank in earlier starts of this run
        self._sent_in_other_runs = self._own_sent_bytes()  # a program may give one trainer to `fit` again
        self._written_after = -1  # the step after whose evaluation a callback has last written into the weights
        self._last_settings: Mapping[str, Any] = {}  # as callbacks had left them at the checkpoint
        self._profile: StepProfile | None = None
        self._is_branching = folder.is_branching
        self._evaluated = -1  # the step of the last evaluation that callbacks have seen
        self.evaluation_due = False  # after the last step, and it is not yet in the metrics
        self._last_trials: Mapping[str, Any] = {}  # at the checkpoint, if the program goes on as it was
        notes = {} if folder.saved is None else notes_of(self.world, folder.saved)
        if "identities" in notes:
            self._hooks.name_as(notes["identities"])
            has_same_callbacks = from_rank_0(self.world, lambda: notes["identities"] == self._hooks.identities)
            if has_same_callbacks and not (folder.is_branching or folder.new_data):
                self._last_trials = notes.get("trials", {})
        self._carried = CarriedState(trainer, self._hooks)
        if (saved := folder.saved) is not None:
            keys = [key for key in saved.state.keys if key in ("epoch", "run") or key.startswith(f"{CALLBACKS}/")]
            state = saved.state.broadcast(self.world, keys)
            of_rank = self._carried.load(saved.state)
            agreed(self.world, lambda: self._load(saved, state, of_rank))
            self._hooks.agree()
            if self.has_steps_left:
                self._carried.refuse_lost()

    def _load(self, saved: Checkpoint, state: Mapping[str, np.ndarray], of_rank: Mapping[str, Any]) -> None:
        trainer = self.trainer
        try:
            totals = EpochTotals.of(state.get("epoch", np.empty(0)), trainer.batches.predictions or 1)
            with parsing("the saved state of the callbacks is damaged", OLDER, TypeError):
                own = dict(json.loads(state["run"].tobytes())) if "run" in state else {}
                totals.terms = {name: float(total) for name, total in dict(own.get("terms", {})).items()}
                totals.results = {name: (total, count) for name, (total, count) in dict(own.get("results", {})).items()}
                self._seconds = float(own.get("seconds", 0.0))
                self._sent_before = float(own.get("sent_bytes", math.nan))
        except UsageError as error:
            raise UsageError(f"{saved.path}: {error}") from None
        theirs = not trainer.strategy.alike and trainer.mesh.at["data"] > 0  # the first replica has all
        self._totals = EpochTotals(seconds=totals.seconds) if theirs else totals
        self._evaluated = own.get("evaluated", -1)
        self._last_settings = own.get("last_settings", {}) if self._hooks.has_custom_code else {}
        self.evaluation_due = bool(own.get("due"))
        self._hooks.load_state(own, state, of_rank)

    @property
    def has_steps_left(self) -> bool:
        """Whether the run has neither taken its last step, nor been stopped."""
        return self.step < self.trainer.batches.last and self.stopped is None

    @property
    def _position(self) -> tuple[int, int]:
        """The step and the epoch under which an evaluation is reported."""
        return self.step, self.epoch

    @property
    def _length(self) -> tuple[int, int]:
        """The epochs and the steps that the progress is shown against."""
        return self.trainer.batches.epochs, self.trainer.batches.last

    @property
    def _ends_epoch(self) -> bool:
        """Whether the evaluation that is due is that of an epoch's end."""
        return self.step % self.trainer.steps_an_epoch == 0

    def state_bytes(self) -> int:
        """Return the bytes of the strategies' states, and of the forward and backward that compare the cores."""
        strategies = [one.strategy for one in self.trainer.bound_learners.values()]
        return sum(2 * 4 * one.layout.count + sum(array.nbytes for array in one.state().values()) for one in strategies)

    def checkpoint_state(self) -> dict[str, Any]:
        """Return this rank's share of a checkpoint. Collective."""
        state, totals, sent = state_of(self.trainer), self._all_totals(), self._sent_bytes()
        trials = self._opened.trials
        known = {} if trials is None else {"trials": trials.notes(may_vary=self._hooks.has_custom_code)}

        def own() -> dict[str, Any]:
            plain, arrays = self._hooks.state()
            due: dict[str, Any] = {"due": True} if self.evaluation_due else {}
            due |= {"terms": totals.terms} if totals.terms else {}
            due |= {"results": totals.results} if totals.results else {}
            if self._hooks.has_custom_code and (changed := changed_settings(self.trainer, self._description)):
                due |= {"last_settings": changed}
            due |= {"seconds": self._seconds, "seeded": True} | sent
            due |= {"inputs": notes_on(self.trainer.model).input_shapes, "split": self._opened.split}
            plain |= {"evaluated": self._evaluated, "whole_fields": self.trainer.batches.counts_whole_fields}
            text = json.dumps(plain | due | known).encode()
            return {"epoch": totals.state(), "run": np.frombuffer(text, np.uint8), **arrays}

        return state | self._carried.state() | agreed(self.world, lambda: own() if self.world.rank == 0 else {})

    def run_to_end(
        self, signals: Signals, every: Periods, keep: int, progress: str, profile: bool
    ) -> dict[str, Any] | None:
        """Take the steps that are left, evaluate, and write the summary. Return that; None if a signal ends the run."""
        trainer = self.trainer
        self._begin(signals, every, keep)
        if profile:
            from mpitrain.training.loop.profiling import StepProfile

            self._profile = StepProfile(trainer)
        with ParentStack() as at_the_end:
            at_the_end.enter_context(self._life.running())
            if self._shares.timeline is not None:
                at_the_end.callback(self._shares.timeline.close)
            self._call("on_start", lambda: (self,), agreeing=True)
            self._carried.start()
            restore_settings(trainer, self._description, self._last_settings)
            if self._opened.trials is not None and self.has_steps_left:
                self._opened.trials.refuse_lost_changes(self._last_trials, self.folder)
            is_virtual = self._opened.network is not None
            self._screen = display(self.world, progress, *self._length, trainer.task.score, is_virtual)
            at_the_end.callback(self._screen.close)
            if not (self._hooks.has_custom_code or trainer.runs_program):
                at_the_end.enter_context(trainer.passes.undisturbed())
            with signals.seen_to():
                self._checks.check_at_start()
                self._life.start()
                try:
                    has_ended = self._take_steps()
                    if has_ended:
                        trainer._check_updated()
                        self._evaluate_at_the_end()
                except EvaluationCutShort:
                    signals.stuck = self.step == self._life.first
                    has_ended = False
                if not has_ended:
                    self._leave()
                    return None
        return self._finish(progress)

    def _take_steps(self) -> bool:
        """Train, evaluate and save, up to the last step or a callback's stop. Return False if a signal comes first."""
        trainer = self.trainer
        is_signalled = self.evaluation_due and self._evaluate_and_save(saves=True)  # if a signal had cut that off
        while self.has_steps_left and not is_signalled:
            before = self.step
            end_of_epoch = self._prepare_step()

            asked = self._train_step(until := self._next_stop(end_of_epoch))
            while trainer.pace is not None and not self._last_done.met:  # at its own pace, until all ranks meet
                asked = self._train_step(until)
            while (asked.to_save or asked.to_end) and trainer.is_ahead:  # the GPU's steps must all be counted first
                asked = Asked(*map(add, asked, self._train_step(until=0)))

            saves = self._life.hear(asked, steps_ahead=trainer.is_ahead)
            if asked.to_end:
                self._hooks.agree()  # whether a callback has asked for it, or a signal
            is_signalled = bool(asked.to_end) and self.stopped is None

            self.evaluation_due = self._is_evaluation_due(before, end_of_epoch)
            if self.evaluation_due and is_signalled:
                return False
            if self.evaluation_due:
                is_signalled = self._evaluate_and_save(saves or self._life.saves_epochs)
            elif self.step == end_of_epoch:
                self._report(epoch_ended=True, evaluate=False)
                if saves or self._life.saves_epochs:
                    self._life.save()
            elif saves and not asked.to_end and self.step < trainer.batches.last:
                self._life.save()
            self._life.see_to_snapshot(asked, is_signalled)
        return not is_signalled or (not self.has_steps_left and self._held_out[0] == self.step)

    def _prepare_step(self) -> int:
        """Begin an epoch if one is due. Return the epoch's last step."""
        trainer = self.trainer
        epoch, within = divmod(self.step, trainer.steps_an_epoch)
        if within == 0:
            self._totals = EpochTotals()
        return (epoch + 1) * trainer.steps_an_epoch

    def _next_stop(self, end_of_epoch: int) -> int:
        """Return the step after which the run next looks at the weights. Ranks at their own pace meet there."""
        trainer, step = self.trainer, self.step
        if step >= self._stop_at:
            periods = [one for one in (self._every.save.steps, self._every.evaluation) if one and math.isfinite(one)]
            self._stop_at = min(end_of_epoch, trainer.batches.last, *(int((step // n + 1) * n) for n in periods))
        if trainer.pace is not None:
            trainer.pace.until = self._stop_at
        return step + 1 if self._hooks.has("after_step") else self._stop_at

    def _is_evaluation_due(self, before: int, end_of_epoch: int) -> bool:
        """Return whether to evaluate after the steps that have followed the step `before`."""
        is_last = self.step == self.trainer.batches.steps
        if self._every.evaluation is None:
            return self.step == end_of_epoch or (is_last and self.step > before)
        return self.step > before and (is_last or self.step % self._every.evaluation == 0)

    def _begin(self, signals: Signals, every: Periods, keep: int) -> None:
        trainer = self.trainer
        world = self.world
        self._signals = signals
        self._every = every
        self._description = self._opened.description_of(trainer)
        self._life, timeline = self._begin_files(keep)
        by_data = trainer.strategy.alike and trainer.mesh.sides["data"] == world.size
        by_data = by_data and not trainer.description.own_step  # which waits at each update
        self._shares = TimeShares(world, PARTS if by_data else TOGETHER, timeline)
        trainer.products.has_had_any = False  # as the shares, of these steps alone
        trainer.products.large_seconds = 0.0
        self._stepped_at = world.now()
        self._saves_first = self._opened.network is None  # before the next evaluation
        self._saving_seconds = 0.0  # that this took the last time
        self._held_out: tuple[int, Evaluation | None] = -1, None  # the last evaluation, and its step
        self._questions = Questions(world)
        if not trainer.strategy.alike:
            from mpitrain.training.loop.replica_steps import ReplicaSteps

            itself = weakref.proxy(self)
            self._replica_steps = ReplicaSteps(
                world,
                trainer.mesh.size(INSIDE),
                trainer.done,
                trainer.steps_an_epoch,
                trainer.task.score,
                lambda done, notes: itself._report_step(done, notes or StepNotes({}, {})),
            )
            self._questions = Questions(world, self._replica_steps.cargo)
        self._checks = HardwareChecks(
            trainer, self._life.attempt, self._life.writer.finish, self._opened.options is None
        )

    def _begin_files(self, keep: int) -> tuple[RunLife, Timeline | None]:
        """Prepare the run's folder for the steps. Return what saves the run there, and its timeline. Collective."""
        trainer = self.trainer
        world = self.world
        record_calls(world, self._opened)
        frozen = FrozenFiles(world, self.files, constant_names(trainer), constant_state(trainer), self._opened.saved)
        if frozen.names and omits_frozen(trainer):
            self._omitted = frozen.omitted()
        self._data = fingerprint(trainer.samples, trainer.shown, trainer.options) if world.rank == 0 else ""
        epochs = trainer.batches.epochs - trainer.done // trainer.steps_an_epoch
        timeline = Timeline(trainer.mesh.worlds, self.files.timeline if world.rank == 0 else None, max(1, epochs))
        itself = weakref.proxy(self)  # a cycle would keep the trainer's memory until Python collects it
        periods = self._every.save, keep, trainer.steps_an_epoch, trainer.pace is not None
        return RunLife(itself, self._opened, self._signals, *periods, schema_in(trainer.samples), frozen), timeline

    def _evaluate_and_save(self, saves: bool) -> bool:
        """Do the evaluation that is due, report it, and save if it `saves`. Return True if a signal has come meanwhile.

        Nothing can cut a microbatch or a callback short. So the run is saved before, too, if these may take long.
        Collective.
        """
        world = self.world
        if saves and self._saves_first and self._life.saved < self.step:
            began = world.now()
            self._life.save()
            self._life.writer.finish(spare=1)
            self._saving_seconds = world.now() - began
        began = world.now()
        try:
            self._report(self._ends_epoch, evaluate=True)
        except Diverged as error:
            if error.agreed:
                self._life.writer.discard(self.step)
            raise self._life.with_last_checkpoint(error) from None
        was_long = world.now() - began > max(LONG_EVALUATION, self._saving_seconds / SAVING_FIRST)
        self.evaluation_due = False
        if saves:
            self._life.save()
        if self._opened.network is not None:
            return False
        answers = world.allreduce(np.array([int(was_long), self._signals.ending]), "max")
        self._saves_first = bool(answers[0])
        return bool(answers[1])

    def _evaluate_at_the_end(self) -> None:
        """Evaluate the last weights, if no evaluation was due. The callbacks' state after it is in no checkpoint, so a
        run that continues from here takes the steps of one that never stopped. `KeepBest` may keep these weights."""
        self._life.save_last()  # first: to evaluate may average what ranks keep apart
        if self._held_out[0] == self.step:
            if self.step % self.trainer.steps_an_epoch:  # else the end of the epoch has summed up its times
                self._shares.resolve()
            if self._written_after == self.step:
                self._evaluate_written()
            return
        self._shares.resolve()
        stopped = self._hooks.stopped
        try:
            self._evaluate(self._all_totals())
        except Diverged as error:
            raise self._life.with_last_checkpoint(error) from None
        self._hooks.stopped = stopped
        if self._written_after == self.step:
            self._evaluate_written()
            self._life.save_again()

    def _evaluate_written(self) -> None:
        """Evaluate the last weights again, after a callback has changed them: the summary is of what is stored."""
        self.trainer.settle_writes()
        self._checks.check_replicas()
        if self._held_out[1] is not None:
            self._held_out = self.step, self.trainer.evaluate()

    def _all_totals(self) -> EpochTotals:
        """Return the totals of all replicas, after all steps so far are reported. Collective."""
        trainer = self.trainer
        if self._replica_steps is None:
            return self._totals
        self._replica_steps.resolve(self.step)
        return self._totals.over(self.world, trainer.mesh.size(INSIDE), trainer.replica.terms.has_modules)

    def _own_sent_bytes(self) -> int:
        return sum(one.traffic.sent.total() for one in self.trainer.bound_learners.values())

    def _sent_bytes(self) -> dict[str, float]:
        """Return the field `sent_bytes`; none if an earlier release has begun the run. Collective."""
        total, size = combined(self.world, self._own_sent_bytes() - self._sent_in_other_runs), self.world.size
        if math.isnan(self._sent_before):
            return {}
        # Whole bytes are added, so that a resume changes no digit.
        return {"sent_bytes": (round(self._sent_before * size) + total) / size}

    def _ask(self) -> Asked:
        """Return what this rank asks of all others in the step that it begins now."""
        self._asked = self._life.ask()
        if self._hooks.wish is not None:
            self._asked = self._asked._replace(to_end=1)
        return self._asked

    def _train_step(self, until: int) -> Asked:
        """Take a step, and return what the ranks have asked for meanwhile. A GPU may run ahead `until` that step."""
        trainer, hooks = self.trainer, self._hooks
        if hooks.has_custom_code:
            self._carried.check_size()
        try:
            if not self.step and self._opened.trials is not None:
                done = self._first_step(self._ask())
            elif self._profile is not None:
                done = self._next_step(self._ask())
            else:
                done = trainer.step(trainer.asking(self._ask, until), **self._batch_and_rate())
        except Diverged as error:
            raise self._life.with_last_checkpoint(error) from None
        self._carried.after_step()
        self._last_done = done
        self._shares.add(done)
        self._stepped_at = done.ended
        if done.met:
            return Asked(*done.exchanged.asked or ())
        self._totals.add(done)
        hooks.taken.update(done.terms, done.results)
        if hooks.has("after_step"):
            self._call("after_step", lambda: (self, done))
            if trainer.strategy.alike and self.world.allreduce(np.array([int(hooks.wish is not None)]), "max")[0]:
                hooks.agree()
        self._note_step(done)
        if done.exchanged.asked is None and trainer.pace is None:
            return self._questions.ask(self._asked, done.ended - done.begun)
        return Asked(*done.exchanged.asked or ())

    def _batch_and_rate(self) -> dict[str, Any]:
        """Return the keywords of `Trainer.step` that choose these; none if the step follows the trainer's own order."""
        return {}

    def _note_step(self, done: StepDone) -> None:
        """Report a step; where replicas have their own losses, as soon as the sum of those is known."""
        notes = None
        if self.world.rank == 0:
            own = {"lr": done.lr, "gradient_norm": getattr(self.trainer.update, "norm", None)}
            notes = StepNotes({**own, **done.terms, **done.results}, self._hooks.take_logged())
        if self._replica_steps is not None:
            self._replica_steps.add(done, notes)
            if self.trainer.pace is not None:  # the sums come only when the ranks meet
                self._screen.own_step(done)
        elif notes is not None:
            self._report_step(done, notes)

    def _report_step(self, done: StepDone, notes: StepNotes) -> None:
        """Add the line of a step to the metrics, and show it. Only on rank 0."""
        values = {
            **({"loss": done.loss} if done.has_loss else {}),
            **({self.trainer.task.score.key: done.score} if done.targets else {}),
            "lr": done.lr,
            "samples": done.samples,
            "seconds": done.ended - done.begun,
            "exchange_seconds": done.exchanged.seconds,
        }
        self._write("step", done.step, done.epoch, {**values, **notes.values}, notes.logged)
        self._screen.step(done)

    def _call(self, hook: str, arguments: Callable[[], tuple[Any, ...]], agreeing: bool = False, **how: Any) -> None:
        """Call the callbacks as `Hooks.call` does, and adopt what those of the program write into the weights."""
        trainer = self.trainer
        is_watched = self._hooks.has_custom(hook) or trainer._is_left_to_program
        if is_watched:
            trainer.watch_writes()
        self._hooks.call(hook, arguments, agreeing, **how)
        if is_watched and not trainer._is_left_to_program:
            trainer.end_watch()

    def _writes_in(
        self, hook: str, arguments: Callable[[], tuple[Any, ...]], agreeing: bool = False, **how: Any
    ) -> bool:
        """Do as `_call`. Return whether a callback has changed the model on any rank. Collective."""
        learners = list(self.trainer.bound_learners.values()) if self._hooks.has_custom(hook) else []
        before = list(map(checksums_of, learners))
        self._call(hook, arguments, agreeing, **how)
        return bool(learners) and first_rank(self.world, before != list(map(checksums_of, learners))) is not None

    def _first_step(self, asked: Asked) -> StepDone:
        """Take the first step, which the trials note, unless `on_start` may have changed it."""
        if (trials := self._opened.trials) is None or self._hooks.has_custom("on_start"):
            return self._next_step(asked)
        return trials.first_step(lambda: self._next_step(asked))

    def _next_step(self, asked: Asked) -> StepDone:
        """Take a step. After the last one of a profile, store that and show it."""
        if (profile := self._profile) is None:
            return self.trainer.step(asked)
        done = profile.step(lambda: self.trainer.step(asked))
        if profile.is_complete:
            self._profile = None
            self._opened.experiment.profile = stages = profile.stages()
            if self.world.rank == 0:
                self._opened.experiment.write(self.files)
                from mpitrain.training.loop.profiling import MOST_ROWS, profile_listings

                self._screen.tables(profile_listings(stages, MOST_ROWS))
        return done

    def _write(
        self, kind: str, step: int, epoch: int, values: Mapping[str, Any], logged: Mapping[str, float] | None = None
    ) -> None:
        """Add a line to the metrics, with what callbacks have `logged`: by default, all since the last line."""
        logged = self._hooks.take_logged() if logged is None else logged
        line = self._hooks.line({"kind": kind, "step": step, "epoch": epoch, **values}, logged)
        if self.world.rank == 0:
            while self._hooks.taken_over:
                self.files.forget_field(self._hooks.taken_over.pop())
            self.files.log(line)

    def _report(self, epoch_ended: bool, evaluate: bool) -> None:
        """Evaluate, sum up an epoch, or both; write the line and show it. Collective."""
        trainer, totals = self.trainer, self._all_totals()
        trainer.settle_writes()
        apart = distance_of(trainer)
        held_out = self._evaluate(totals) if evaluate else None
        results = {f"test_{name}": value for name, value in held_out.metrics.items()} if held_out else {}
        results |= held_out.own.fields if held_out and held_out.own else {}
        costs = {"seconds": self._seconds + totals.seconds} | self._sent_bytes()
        step, epoch = self._position
        if not epoch_ended:
            self._write("evaluation", step, epoch, results | costs | {"apart": apart})
            self._screen.evaluation(step, held_out, apart)
            return
        shares, score = self._shares.resolve(), trainer.task.score
        self._seconds += totals.seconds
        added, mean_score = sum(totals.mean_terms.values()), totals.score_sum / (totals.targets or 1)
        means = {
            "train_loss": totals.loss,
            f"train_{score.key}": score.beside_terms(totals.loss - added, mean_score, added),
        }
        line = {
            **(means if totals.targets else {}),
            **{f"train_{name}": value for name, value in (totals.mean_terms | totals.mean_results).items()},
            **results,
            "samples_per_second": totals.rate,
            **shares.fields,
            **costs,
        }
        self._write("epoch", step, epoch, line | {"apart": apart})
        end = EpochEnd(epoch, step, self._stepped_at, totals.mean_results, apart)
        self._screen.epoch(end, totals.loss if totals.targets else math.nan, held_out, totals.rate, shares)
        self._totals.seconds = 0.0  # `_seconds` has them now

    def _evaluate(self, totals: EpochTotals) -> Evaluation | None:
        """Evaluate, if anything is held out, and give the results to the callbacks, once for a step. Collective."""
        self._check_hardware()
        with self._cut_short_by_signals(True):
            held_out = self.trainer.evaluate() if self.trainer.held_out_count else None
        if held_out is not None and not math.isfinite(held_out.loss):
            symptom = f"the held-out {held_out.main} is {held_out.loss}"
            diagnosis = Diagnosis(
                self.trainer.main_learner, self.step, symptom, self.trainer.last_loss, is_held_out=True
            )
            raise diagnosis.error(lambda search: self.trainer.evaluate())
        self._held_out = self.step, held_out
        if self._evaluated != self.step:
            # Rank 0's numbers, since sums may differ in their last bit from rank to rank, and callbacks compare them.
            own = {**(held_out.metrics if held_out else {}), "train_loss": totals.loss}
            own |= {f"train_{name}": value for name, value in totals.mean_results.items()}
            own |= held_out.own.fields if held_out and held_out.own else {}
            if self._hooks.has("after_evaluation"):
                own = dict(zip(own, self.world.bcast(np.array(list(own.values())), root=0).tolist(), strict=True))
            logged = self._hooks.latest.copy()

            def is_urgent(callback: Callback) -> bool:
                """Return whether `KeepBest` has its result: then no later callback may change the weights before it."""
                name = callback.metric if type(callback) is KeepBest else None
                return name is not None and (name in own or self._hooks.latest.get(name) != logged.get(name))

            with self._cut_short_by_signals(self._life.saved == self.step):  # else half of the callbacks would be saved
                if self._writes_in("after_evaluation", lambda: (self, own | self._hooks.latest), True, first=is_urgent):
                    self._written_after = self.step
            self._evaluated = self.step
            if self._hooks.has_custom("after_evaluation"):  # its writes may be saved before the next step
                self.trainer.settle_writes()
                self._checks.check_replicas()
        return held_out

    @contextmanager
    def _cut_short_by_signals(self, allowed: bool) -> Iterator[None]:
        """Let a signal end the trainer's `evaluate` and `predict` by `EvaluationCutShort`, if that is `allowed`."""
        self.trainer._asked_to_end = (lambda: self._signals.ending != 0) if allowed else None
        try:
            yield
        finally:
            self.trainer._asked_to_end = None

    def _check_hardware(self, compares_cores: bool = True) -> None:
        self.trainer.settle_writes()
        with self._life.not_useful():
            self._checks.check(compares_cores)

    def confirmed_state(self, compares_cores: bool = True) -> tuple[Origin, dict[str, Any]]:
        """Check the hardware; return the origin of the run's state, and this rank's share of it. Collective."""
        self._check_hardware(compares_cores)
        origin = Origin(
            self.step,
            self.world.size,
            blas_threads(),
            self._description,
            self.trainer.form,
            self._data,
            instruction_set="" if self.trainer.parts is None else self.trainer.parts.instruction_set,
        )
        return origin, self.checkpoint_state()

    def _leave(self) -> None:
        """Save the run after a signal, and say so. Collective."""
        answer = self._life.save_for_signal()
        if self.world.rank == 0:
            self._screen.close()
            self._signals.answer(answer)

    def _write_result(self, seconds: float) -> dict[str, Any]:
        """Write the weights of the last checkpoint, and return our entries of the summary. Collective."""
        trainer, files, totals = self.trainer, self.files, self._all_totals()
        summary = summarise(
            trainer,
            self._shares,
            totals.loss if totals.targets else None,
            self._held_out[1],
            seconds,
            self._opened.network,
        )
        summary["training_seconds"] = self._seconds + totals.seconds
        summary |= {f"train_{name}": one for name, one in self._totals.mean_results.items() if math.isfinite(one)}
        if self.world.rank == 0:
            files.end_backlog()
            write_weights(files.weights, Weights(read(files.saved[trainer.done])), self._omitted)
        names = [key.removeprefix("train_") for key in summary if key.startswith("train_")]
        summary |= from_rank_0(  # only the metrics have the steps before a resume
            self.world, lambda: {f"final_train_{name}": final_mean(files.step_lines(), name) for name in names}
        )
        return summary | {"resumed_at": self._life.first} | ({} if self.stopped is None else {"stopped": self.stopped})

    def _finish(self, progress: str) -> dict[str, Any]:
        """Write the weights and the summary, show it, and return it. Collective."""
        trainer, files, world = self.trainer, self.files, self.world
        self._questions.close()
        seconds = world.now() - self._opened.began
        summary = self._write_result(seconds)
        averaging = [one.writes for one in trainer.bound_learners.values() if one.options.average]
        before = [one.checksum_of_all() for one in averaging]
        if self._writes_in("on_end", lambda: (self,)):
            if first_rank(world, before != [one.checksum_of_all() for one in averaging]) is not None:
                raise UsageError(
                    "on_end: a callback has written into the weights, but the run stores their moving average: "
                    "expected no change after the last step; change what mpitrain.load returns, or omit average",
                    agreed=True,
                )
            self._evaluate_written()
            self._life.save_again()
            summary = self._write_result(seconds)
        if logged := self._hooks.take_logged():
            self._write("end", self.step, self.epoch, {}, logged)
        summary |= {key: value for key, value in self._our_summary.items() if key in self.summary}
        summary = self._life.write_summary(summary, self.summary)
        if world.rank == 0 and progress != "none":
            show(terminal(progress), without_added(summary), str(files.path), trainer.task)
        return summary


def omits_frozen(trainer: BaseTrainer) -> bool:
    """Return whether the files of weights only refer to the frozen ones, as to the pretrained weights under LoRA."""
    return any(one.always_frozen or one.constant_layers for _, one in descendants(trainer.model))


def checksums_of(learner: BoundLearner) -> tuple[int, ...]:
    """Return the checksums of this rank's parameters, its buffers, and the attributes of its custom layers."""
    attributes = [np.ascontiguousarray(one) for one in learner.attribute_weights().values()]
    return learner.writes.checksum_of_all(), checksum([learner.own_statistics(), *attributes])
