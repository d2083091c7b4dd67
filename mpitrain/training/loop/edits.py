"""Whether a program is still the one that has trained a stored run: by what it computes, not by its code.

A checkpoint has the readings (checks/trial.py) of the program as it `first` was, before any step or callback, and as
it was at `last`. A callback may change a model or a loss on the way, so a program is the same if it fits either.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.data import Stream
from mpitrain.data.samples.adapters import DatasetSamples
from mpitrain.engines.agreement import first_rank, from_rank_0, text_of
from mpitrain.errors import UsageError
from mpitrain.nn.container import has_custom_code
from mpitrain.nn.program_state import Generators, reachable, wait_for_reading
from mpitrain.ops.changes import checksum
from mpitrain.training.checks.diagnosis import squared_norm
from mpitrain.training.checks.readings import HALF_ROUNDING, Reading, is_rough, is_same
from mpitrain.training.checks.trial import Trial, apart_from_programs, code_of, first_reading
from mpitrain.training.scoring.evaluation import LARGE
from mpitrain.training.store.summary_file import without_added
from mpitrain.training.trainer.base import BaseTrainer, StepDone
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.trainer.state import undone

Readings = dict[str, Reading | None]

Notes = Mapping[str, Any]
"""What a checkpoint stores of the trials, by learner."""

OTHER_LOSS = "the task gives other losses or scores for the same outputs"

STATE_OUTSIDE = (
    "changes a global variable, a closure or an attribute of its class, on which its outputs depend, and which no "
    "checkpoint stores: expected such state on self; move it there"
)

LOSS_ROUNDING, SCORE_ROUNDING = 1e-3, 0.02
"""By how much two evaluations of the same weights may differ. One sample may turn a score, and 16 bits do so, too."""


class ProgramTrials:
    """The trials of a `trainer` that has not yet loaded a checkpoint. Making it and its methods are collective."""

    def __init__(self, trainer: BaseTrainer, has_callbacks: bool):
        self._trainer, self._has_callbacks = trainer, has_callbacks  # of the program's own
        self._first_step: Reading | None = None
        self._trials = {name: Trial(learner) for name, learner in trainer.bound_learners.items()}
        self._samples = trainer.samples
        self._loaded: dict[str, Readings] = {}  # of the models, with the stored weights and before any callback
        self._first = {name: self._first_readings(name) for name in self._trials}

    def renew(self) -> None:
        """Try the learners as they are now, after an upgrade has given them other parts or samples."""
        self._trials = {name: Trial(learner) for name, learner in self._trainer.bound_learners.items()}
        if self._samples is not self._trainer.samples:
            self._samples = self._trainer.samples
            for name, trial in self._trials.items():
                self._first[name] |= self._of_all({"samples": trial.samples()})

    def _first_readings(self, name: str) -> Readings:
        trial, own = self._trials[name], Readings()
        if has_custom_code(self._trainer.bound_learners[name].model):
            with trial.without_zeros():
                if trial.has_state_outside():
                    raise UsageError(f"{_model(name)} {STATE_OUTSIDE}", agreed=True)
                own = {"outputs": trial.outputs(), "training": trial.training()}
        own["optimiser"] = trial.optimiser()
        first = self._of_all(own | {"loss": trial.loss(), "rates": trial.rates(), "samples": trial.samples()})
        may_change = self._has_callbacks and first["samples"] and self._has_custom_samples
        return first | (self._of_all({"targets": trial.targets()}) if may_change else {})

    def _of_all(self, own: Readings) -> Readings:
        return {kind: first_reading(self._trainer.world, reading) for kind, reading in own.items()}

    def _outputs(self) -> dict[str, Readings]:
        """Return each learner's readings for the weights that are evaluated, where that is of use and costs little."""
        trainer, own = self._trainer, dict[str, Readings]()
        names = [
            name
            for name, one in trainer.bound_learners.items()
            if has_custom_code(one.model) or (one.strategy.alike and one.partition.whole.size <= LARGE)
        ]
        if names:
            with ExitStack() as stack:
                for learner in trainer.bound_learners.values():
                    stack.enter_context(learner.statistics_kept())
                stack.enter_context(trainer.consensus())
                for name, trial in ((name, self._trials[name]) for name in names):
                    found = self._of_all({"outputs": trial.outputs(), "held out": trial.held_out()})
                    own[name] = {} if trial.communicates else found
        return own

    @property
    def first_notes(self) -> Notes:
        """The part of the `notes` that is known before the first step."""
        return {name: {"first": first} for name, first in self._first.items()}

    def notes(self, may_vary: bool) -> Notes:
        """Return what a checkpoint stores. The program `may_vary` if some code of its own runs between the steps."""
        outputs, notes = self._outputs(), {}
        for name, trial in self._trials.items():
            targets = trial.form_of_targets()
            last = self._of_all({"loss": trial.loss(targets), "rates": trial.rates()}) if may_vary or targets else {}
            if may_vary and "targets" in self._first[name] and self._trainer.samples is self._samples:
                last |= self._of_all({"samples": trial.samples(), "targets": trial.targets()})
            notes[name] = {
                "first": self._first[name],
                "last": last | outputs.get(name, {}),
                "inputs": trial.form,
                "targets": targets,
                "step": self._first_step,
                "may_vary": may_vary,
                "other_samples": self._trainer.samples is not self._samples,
            }
        return notes

    @property
    def _has_custom_samples(self) -> bool:
        samples = self._trainer.samples
        return not is_ours(type(samples)) or (
            isinstance(samples, DatasetSamples) and not is_ours(samples.train.dataset)
        )

    def refuse_lost_changes(self, stored: Notes, folder: Path) -> None:
        """Raise `UsageError` if a resumed program computes as it did at first, and no longer as at its checkpoint.

        Call this after `on_start`, when all that the checkpoint has is restored.
        """
        for name in (name for name in self._trials if stored.get(name, {}).get("may_vary")):
            if what := self._lost_change(name, stored[name]):
                raise UsageError(
                    f"{folder}: the training had changed {what} in a way that no checkpoint stores: expected the same "
                    f"after the resume; make that change again in a callback's on_start, or go on without it by "
                    f"fit(trainer, NEW_FOLDER, start={str(folder)!r})",
                    agreed=True,
                )

    def _lost_change(self, name: str, stored: Mapping[str, Any]) -> str:
        """Return which part of a learner has lost what the training had changed; "" if none has."""
        trial, last = self._trials[name], stored["last"]
        if stored.get("other_samples") and first_rank(self._trainer.world, self._trainer.samples is self._samples) == 0:
            return "the samples"
        tried: dict[str, Callable[[], Reading | None]] = {
            "loss": trial.loss,
            "rates": trial.rates,
            "samples": trial.samples,
            "targets": trial.targets,
        }
        for kind, read in tried.items():
            first = stored["first"].get(kind)
            if is_same(first, last.get(kind)) is False and is_same(first, self._first[name].get(kind)):
                now = first_reading(self._trainer.world, read())
                if is_same(first, now) and is_same(last[kind], now) is False:
                    return f"the {kind}"
        loaded = self._loaded.get(name, {})
        if kinds := [kind for kind, one in loaded.items() if is_same(last.get(kind), one) is False]:
            outputs = self._outputs()[name]
            for kind in kinds:
                if is_same(loaded[kind], outputs.get(kind)) and is_same(last[kind], outputs[kind]) is False:
                    return _model(name)
        return ""

    def _differs(self, stored: Notes, name: str, kind: str) -> bool:
        """Return whether a first reading fits neither of the stored ones."""
        now, (first, last) = self._first[name].get(kind), (stored[name].get(one, {}) for one in ("first", "last"))
        return is_same(first.get(kind), now) is False and not is_same(last.get(kind), now)

    def _begins_alike(self, stored: Notes, name: str) -> bool:
        """Return whether the model has given the same outputs at both starts: so its weights were the same, too."""
        return bool(is_same(stored[name]["first"].get("outputs"), self._first[name].get("outputs")))

    def edits_at_start(self, stored: Notes, new_data: bool = False) -> Iterator[str]:
        """Yield a sentence for each edit that shows without the stored weights. Class weights may follow `new_data`."""
        for name in filter(stored.__contains__, self._trials):
            follows_data = new_data and self._trainer.task.objective.class_weights is not None
            if self._differs(stored, name, "loss") and not follows_data:
                yield OTHER_LOSS
            if self._begins_alike(stored, name) and self._differs(stored, name, "training"):
                yield f"{_model(name)} computes other outputs or terms in training"

    def edits_of_streams(self, stored: Notes) -> list[str]:
        """Return a sentence if the loss of a stream is another one. It has no first reading if nothing is held out."""
        own = stored.get("", {})
        if not own.get("targets") or own["may_vary"] or self._trainer.samples.test_count:
            return []
        now = first_reading(self._trainer.world, self._trials[""].loss(own["targets"]))
        return [OTHER_LOSS] if is_same(own["last"].get("loss"), now) is False else []

    def first_step(self, take: Callable[[], StepDone]) -> StepDone:
        """Return the result of the run's first step, which this is to `take`. Note its results and its gradients.

        No other trial shows what the code of a `StepTrainer` computes, or a backward.
        """
        trainer, learners = self._trainer, self._trainer.bound_learners.values()
        if not self._is_custom or isinstance(trainer.samples, Stream) or not is_ours(type(trainer.strategy)):
            return take()
        if not trainer.strategy.alike or trainer.mesh.sides["data"] < trainer.world.size:
            return take()
        generators = Generators(reachable(*self._code, trainer.samples, through_all=True))
        starts = [f"{squared_norm(one.strategy.masters):.4g} {_checksum_of_arrays(one)}" for one in learners]
        how = [getattr(trainer.options, name) for name in ("microbatches", "compress", "shard", "precision", "device")]
        how += [(one.options.clip, None if callable(one.rate) else one.lr(0)) for one in learners]
        conditions = text_of(trainer.world, f"{trainer.mesh} {type(trainer.strategy).__name__} {how} {starts}")
        done = take()
        results = np.array([done.loss, *(value for _, value in sorted(done.results.items()))])
        gradients = [one.strategy.summed() for one in learners if one.learns]
        own = Reading.of((results, gradients), None, trainer.precision, f"{conditions} {sorted(done.results)}")
        own = own._replace(rounding=min(own.rounding, HALF_ROUNDING))
        wait_for_reading()
        has_drawn = first_rank(trainer.world, generators.have_drawn()) is not None
        self._first_step = None if has_drawn else first_reading(trainer.world, own)
        return done

    @property
    def _is_custom(self) -> bool:
        """Whether a step runs a model, a loss or a step of the program's own."""
        trainer = self._trainer
        return trainer.description.own_step or has_custom_code(trainer.model) or not trainer.task.objective.is_built_in

    @property
    def _code(self) -> list[Any]:
        trainer = self._trainer
        rates = (one.rate for one in trainer.bound_learners.values())
        return [trainer.model, getattr(trainer, "_step", None), *code_of(trainer.task.objective), *rates]

    def edits_of_steps(self, stored: Notes, has_ended: bool) -> list[str]:
        """Take the first step again, and undo it. Return a sentence if its results are others.

        Other trials know a `Trainer` well enough, so it takes no step more unless the run `has_ended`.
        """
        trainer = self._trainer
        first = next((one.get("step") for one in stored.values()), None)

        def repeated() -> Reading | None:
            generators, self._first_step = Generators(reachable(trainer.samples, through_all=True)), None
            with undone(trainer), apart_from_programs(trainer.world, *self._code):
                self.first_step(trainer.step)
            trainer.batches.close()
            generators.put_back()
            return self._first_step

        is_due = first and not trainer.done and (has_ended or trainer.description.own_step)
        is_edited = is_due and is_same(first, now := repeated()) is False and now == repeated()
        self._first_step = first
        return ["the first step gives other results or gradients"] if is_edited else []

    def edits_of_models(self, stored: Notes) -> list[str]:
        """Return a sentence for each model that computes something else with the stored weights, which it has now."""
        if not any(has_custom_code(one.model) for one in self._trainer.bound_learners.values()):
            return []
        self._loaded = self._outputs()
        return [
            f"{_model(name)} computes other outputs with the stored weights"
            for name, now in self._loaded.items()
            if name in stored and "last" in stored[name]
            if any(is_same(stored[name]["last"].get(kind), one) is False for kind, one in now.items())
            if not (stored[name]["may_vary"] and self._begins_alike(stored, name))
        ]

    def changed_schedules(self, stored: Notes) -> list[str]:
        """Return a sentence for each function as `lr` that gives other rates, and each edited custom optimiser."""
        names = [name for name in self._trials if name in stored and self._differs(stored, name, "rates")]
        found = [f"the function as lr{f' of {name}' if name else ''} gives other rates" for name in names]
        names = [name for name in self._trials if name in stored and self._differs(stored, name, "optimiser")]
        return found + [f"the optimiser{f' of {name}' if name else ''} takes other steps" for name in names]

    def changed_samples(self, stored: Notes) -> bool:
        """Return whether the first training samples are others, as after an edit of their augmentation."""
        return any(name in stored and self._differs(stored, name, "samples") for name in self._trials)

    def begin_as(self, stored: Notes) -> bool:
        """Return False if the loss, the schedule or the training has begun otherwise. This sends nothing."""
        return not (any(self.edits_at_start(stored)) or self.changed_schedules(stored))

    def other_result(self, stored: Notes, summary: Mapping[str, Any]) -> str:
        """Evaluate a run that has ended, and has loaded its weights. Return a sentence if its `summary` is not true."""
        trainer, task = self._trainer, self._trainer.task
        if not trainer.held_out_count or not (self._is_custom or not all(is_ours(one.sums) for one in task.metrics)):
            return ""
        if trainer.pace is not None:  # each rank scores other samples from one evaluation to the next
            return ""
        may_vary = not trainer.description.own_step and any(one.get("may_vary") for one in stored.values())
        results = {key.removeprefix("test_"): one for key, one in without_added(summary).items() if "test_" in key[:5]}
        if not stored:  # earlier releases have computed some scores otherwise, and stored less of callbacks
            results = {} if self._has_callbacks else {"loss": results.get("loss")}
        elif may_vary:  # a callback may have changed these
            results = {one.name: results.get(one.name) for one in task.metrics}

        def differing(one: Mapping[str, Any], other: Mapping[str, float]) -> Iterator[str]:
            for key in (key for key in other if one.get(key) is not None and math.isfinite(other[key])):
                is_exact = stored and key == "loss" and not is_rough(trainer.precision)
                if not np.isclose(one[key], other[key], LOSS_ROUNDING if is_exact else SCORE_ROUNDING, 1e-6):
                    yield key

        def evaluate() -> dict[str, float]:
            metrics = trainer.evaluate().metrics
            return dict(from_rank_0(trainer.world, lambda: dict(metrics)))

        if not results or not (keys := list(differing(results, found := evaluate()))):
            return ""
        if any(not math.isclose(again, found[key], rel_tol=1e-6) for key, again in evaluate().items() if key in keys):
            return ""  # the evaluation draws random numbers
        doubt = "" if stored else " (or an earlier release has not stored what its model keeps on self)"
        return (
            f"its weights had the held-out {keys[0]} {results[keys[0]]:.4g}, and have {found[keys[0]]:.4g} now{doubt}"
        )


def _checksum_of_arrays(learner: BoundLearner) -> int:
    """Return a checksum of the arrays that custom layers keep. Each start may draw others, until it loads the run's."""
    return checksum(map(np.ascontiguousarray, learner.attribute_weights().values()))


def _model(name: str) -> str:
    return f"the model {name}" if name else "the model"
