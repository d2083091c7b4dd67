"""Callbacks: a program's own code within `fit`, and the two that most runs want."""

import json
import math
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from mpitrain.base.files import FAULTS
from mpitrain.base.messages.log import logger
from mpitrain.base.scalars import NativeArguments
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.state_in_weights import refuse_lacking
from mpitrain.training.store.checkpoint import omitted_names, write_best
from mpitrain.training.store.run_folder import about_best, cannot_write
from mpitrain.training.trainer.base import StepDone

if TYPE_CHECKING:
    from mpitrain.training.loop.run import Run


class Callback(NativeArguments):
    """The base class of callbacks. Override the methods that you need, and give an instance to `fit`.

    Each method is called on every rank, for the callbacks in their order. So it may make collective calls, such as
    `run.trainer.predict`. Use `run.log` to record values, and `run.stop` to end the run.
    """

    def on_start(self, run: "Run") -> None:
        """Act before the first step of `run`, also when it continues; the saved state has been loaded."""

    def after_step(self, run: "Run", step: StepDone) -> None:
        """Act after each `step` of `run`. Under an asynchronous strategy, make no collective calls here."""

    def after_evaluation(self, run: "Run", results: Mapping[str, float]) -> None:
        """Act after each evaluation of `run`.

        `results` are the same on all ranks: the held-out "loss", the task's score and metrics, the epoch's "train_loss"
        so far, and the latest of each value that rank 0 has logged.
        """

    def on_end(self, run: "Run") -> None:
        """Act after the last evaluation of `run`. This is not called if a signal or an error ends the program."""

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint is to keep, by name: NumPy arrays, and whatever JSON holds. Each rank's is saved.

        Without this method, it keeps the attributes that change during the run, but those named in `not_stored`.
        """
        return {}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the `state` that was saved. This is not called if the checkpoint has none of this callback."""


class Standing(NamedTuple):
    """The watched result of an evaluation, and its held-out loss: None if nothing is held out, or it is not known."""

    value: float
    loss: float | None


class Monitor(Callback):
    """A callback that watches one of the results, and knows its best value so far. The loss breaks ties."""

    not_stored = ("_sign", "_best", "_waited", "_loaded", "_about")  # `on_start` restores them, also for a subclass

    def __init__(self, metric: str = "loss", *, mode: Literal["min", "max"] | None = None):
        if mode not in (None, "min", "max"):
            raise UsageError(f"{type(self).__name__}: mode {mode!r}: expected 'min' or 'max'", agreed=True)
        self.metric, self.mode = metric, mode
        self._sign = 0  # 1 if higher is better, else -1

    def on_start(self, run: "Run") -> None:
        task = run.trainer.task
        higher = task.higher_is_better(self.metric) if self.mode is None else self.mode == "max"
        if higher is None:
            remedy = "for another result, say which way is better: mode='min' or mode='max'"
            known = ", ".join(name for name in run.result_names if task.higher_is_better(name) is not None)
            fault = f"expected one of {known}; {remedy}"
            if self.metric in run.result_names:
                fault = (
                    f"{self.metric} has no direction, expected higher_is_better=True or False for its Metric or "
                    f"Task.from_function; or give this callback mode='max' or mode='min'"
                )
            raise UsageError(f"{type(self).__name__}({self.metric!r}): {fault}", agreed=True)
        self._sign = 1 if higher else -1

    def _standing(self, results: Mapping[str, float]) -> Standing:
        if self.metric not in results:
            raise UsageError(
                f"{type(self).__name__}({self.metric!r}): expected one of {', '.join(results)}; a callback that logs "
                f"it must come earlier in the list",
                agreed=True,
            )
        return Standing(results[self.metric], results.get("loss"))

    def _is_better(self, new: Standing, best: Standing | None, margin: float = 0.0) -> bool:
        if not math.isfinite(new.value):
            return False
        if best is None:
            return True
        if not self._sign:
            raise UsageError(
                f"{type(self).__name__}.on_start: expected a call of super().on_start(run) in it; add that"
            )
        if new.value == best.value and new.loss is not None:
            return best.loss is None or best.loss - new.loss > margin
        return self._sign * (new.value - best.value) > margin

    def _restored(self, run: "Run", saved: Mapping[str, Any], value: float | None) -> Standing | None:
        """Return the best evaluation of a run that continues, which has `saved` it with this `value`. Collective."""
        if value is None:
            return None
        if saved.get("loss") is not None:
            return Standing(value, saved["loss"])
        from mpitrain.training.upgrade.best import best_without_loss

        return Standing(*best_without_loss(run.trainer, run.files.metrics, self.metric, saved, value))


class EarlyStopping(Monitor):
    """A callback that stops the run when a result has not improved for some evaluations.

    A result that equals the best one is an improvement if the held-out loss is lower.

    Args:
        metric: The name of the result: "loss", the task's score or one of its metrics, or a logged value.
        patience: Stop after this many evaluations in a row that are no better than the best one.
        min_delta: An improvement must be larger than this; so must that of the loss, where it breaks a tie.
        mode: "min" or "max": which way is better. Needed unless the task knows the result's direction.
    """

    def __init__(
        self,
        metric: str = "loss",
        patience: int = 3,
        *,
        min_delta: float = 0.0,
        mode: Literal["min", "max"] | None = None,
    ):
        super().__init__(metric, mode=mode)
        if patience < 1 or not min_delta >= 0:
            raise UsageError(
                f"EarlyStopping: patience {patience}, min_delta {min_delta}: expected at least 1 and 0", agreed=True
            )
        self.patience, self.min_delta = patience, min_delta
        self._best: Standing | None = None
        self._waited = 0
        self._loaded: Mapping[str, Any] = {}

    def on_start(self, run: "Run") -> None:
        super().on_start(run)
        saved, self._loaded = self._loaded, {}  # so that the same object can serve another run
        holds = saved.get("metric") == self.metric and not run.new_data
        self._best = self._restored(run, saved, saved["best"]) if holds else None
        self._waited = saved["waited"] if holds else 0

    def after_evaluation(self, run: "Run", results: Mapping[str, float]) -> None:
        standing = self._standing(results)
        if self._is_better(standing, self._best, self.min_delta):
            self._best, self._waited = standing, 0
            return
        self._waited += 1
        if self._waited >= self.patience:
            run.stop(f"{self.metric} has not improved in {self._waited} evaluation{'s' * (self._waited > 1)}")

    def state(self) -> dict[str, Any]:
        best, loss = self._best or (None, None)
        return {"metric": self.metric, "best": best, "loss": loss, "waited": self._waited}

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._loaded = state


class KeepBest(Monitor):
    """A callback that writes the weights of the best evaluation to `best.safetensors` in the run's folder.

    `mpitrain.load(folder, model, best=True)` loads them. The file itself says of which step and result they are, so a
    run that continues never replaces them with worse ones. Of equal results, that with the lowest held-out loss wins.

    Args:
        metric: The name of the result: "loss", the task's score or one of its metrics, or a logged value.
        mode: "min" or "max": which way is better. Needed unless the task knows the result's direction.
    """

    _about: Mapping[str, Any] = {}
    _best: Standing | None = None

    def on_start(self, run: "Run") -> None:
        super().on_start(run)
        if sum(isinstance(callback, KeepBest) for callback in run.callbacks) > 1:
            raise UsageError("KeepBest: found several, expected one: a run has one file of best weights", agreed=True)
        best = from_rank_0(run.world, lambda: about_best(run.files.best))
        self._about = best if run.step and best.get("metric") == self.metric and not run.new_data else {}
        known = {name: one for name, one in best.items() if one is not None}
        self._best = self._restored(run, known, self._about.get("value"))
        if self._best is not None:
            self._about = {name: one for name, one in best.items() if name != "loss"} | {"value": self._best.value}
        elif best:
            agreed(run.world, lambda: _set_aside(run.files.best, best) if run.world.rank == 0 else None)
        if run._is_branching and self._best is None and self.metric in (results := _results_at_start(run)):
            self._keep_if_better(run, self._standing(results))

    def after_evaluation(self, run: "Run", results: Mapping[str, float]) -> None:
        self._keep_if_better(run, self._standing(results))

    def _keep_if_better(self, run: "Run", standing: Standing) -> None:
        trainer = run.trainer
        if not self._is_better(standing, self._best):
            return
        self._best = standing
        self._about = {"metric": self.metric, "value": standing.value, "step": run.step, "epoch": run.epoch}
        about, attributes = {**self._about, "loss": standing.loss}, trainer.attribute_weights(all_come=True)
        agreed(run.world, lambda: refuse_lacking(attributes))  # no checkpoint may have these weights

        def write() -> None:
            weights = trainer._weight_blocks(omitted_names(run._omitted), to_all=False)
            try:
                if run.world.rank == 0:
                    file, shapes = run.files.best, trainer._shapes
                    write_best(file, shapes, weights, about, run._omitted, run.files.write_or_keep, attributes)
            finally:
                for _ in weights:  # all ranks send their parts, also if the disk is full
                    pass

        agreed(run.world, write)

    def on_end(self, run: "Run") -> None:
        if self._about:
            run._our_summary["best"] = dict(self._about)
            run.summary.setdefault("best", dict(self._about))  # later callbacks may change or remove it


def _results_at_start(run: "Run") -> dict[str, float]:
    """Return the results of the weights from which a branch starts: from its metrics, or else evaluated. Collective."""

    def read() -> dict[str, float]:
        found: dict[str, float] = {}
        with suppress(OSError), run.files.metrics.open(errors="replace") as lines:
            for text in lines:
                with suppress(*FAULTS, KeyError):  # a line that is damaged
                    if (line := dict(json.loads(text)))["step"] == run.step and line["kind"] != "step":
                        found |= line | {key[5:]: one for key, one in line.items() if key.startswith("test_")}
        return found if "loss" in found and not run.new_data else {}

    trainer = run.trainer
    if (results := from_rank_0(run.world, read)) or not trainer.held_out_count:
        return dict(results)
    with ExitStack() as stack:
        for learner in trainer.bound_learners.values():
            stack.enter_context(learner.statistics_kept())
        evaluated = dict(trainer.evaluate().metrics)
    return dict(from_rank_0(run.world, lambda: evaluated))


def _set_aside(file: Path, about: Mapping[str, Any]) -> None:
    """Move best weights that this run cannot compare with its own to a name that is free."""
    stem = f"{file.stem}-{about['step']}"
    names = (file.with_stem(f"{stem}-{number}" if number > 1 else stem) for number in count(1))
    kept = next(name for name in names if not name.exists())
    try:
        file.replace(kept)
    except OSError as error:
        raise cannot_write(kept, error) from None
    logger.warning(
        "%s was the best by another metric or on other data, or of an earlier start: it is now %s", file, kept.name
    )
