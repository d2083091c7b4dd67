"""The metrics, the progress and the summary of a PyTorch loop, with the values that it logs."""

import math
import statistics
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Any

import numpy as np
import torch

from mpitrain.errors import UsageError
from mpitrain.models.task import CLASSES
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.parallel.traffic import count_bytes
from mpitrain.torch.loop.passes import TorchPasses
from mpitrain.training.loop.display import EpochEnd, display
from mpitrain.training.loop.hooks import without_nan
from mpitrain.training.loop.replica_steps import ReplicaSteps
from mpitrain.training.loop.steps import EpochTotals
from mpitrain.training.loop.time_shares import PARTS, TOGETHER, TimeShares
from mpitrain.training.loop.timeline import Timeline
from mpitrain.training.store.metric_fields import TEXTS, is_built_in
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import World

HELD_OUT = "test_"
"""Begins the names of values that belong to an evaluation, and not to a step."""


class LoopMetrics:
    """Writes into a run's `files`, on rank 0. `notes` may have an earlier `state`."""

    def __init__(self, world: World, files: RunFolder, notes: Mapping[str, Any]):
        self._world = world
        self._files = files
        self._totals = EpochTotals(*notes.get("epoch", ()))
        self._held_out: dict[str, float] = notes.get("held_out", {})  # the latest of each
        self._pending: dict[str, float] = {}
        self._warned: set[str] = set()
        self._seconds = 0.0  # of the epochs that have ended
        self._at_the_end = ExitStack()

    def begin(self, step: int, last: int, steps_an_epoch: int, progress: str, passes: TorchPasses | None) -> None:
        """Prepare for the steps from `step` on. Collective."""
        self._are_apart = passes is not None and not passes.has_one_model  # then each replica has its own losses
        world, epochs = self._world, last // steps_an_epoch
        self._step = step
        self._steps_an_epoch = steps_an_epoch
        self.replica_steps = ReplicaSteps(world, 1, step, steps_an_epoch, CLASSES.score, self._report_step)
        if self._are_apart and world.rank > 0:
            self._totals = EpochTotals(seconds=self._totals.seconds)
        left = max(1, epochs - step // steps_an_epoch)
        timeline = Timeline([world], self._files.timeline if world.rank == 0 else None, left)
        self._at_the_end.callback(timeline.close)
        self._shares = TimeShares(world, TOGETHER if self._are_apart else PARTS, timeline, sees_data=passes is not None)
        self._screen = self._at_the_end.enter_context(closing(display(world, progress, epochs, last, CLASSES.score)))

    def log(self, values: Mapping[str, Any]) -> None:
        """Note values for the next line. Raise `UsageError` for a name or a value that cannot be."""
        for name, value in values.items():
            is_free = name in ("loss", "lr") or name.startswith((HELD_OUT, "train_"))
            if name in TEXTS or (is_built_in(name) and not is_free):
                raise UsageError(f"state.log: the run itself writes {name}, expected another name")
            number = value.item() if isinstance(value, torch.Tensor) and value.numel() == 1 else value
            if isinstance(number, torch.Tensor | str | bytes) or not hasattr(number, "__float__") or np.ndim(number):
                raise UsageError(f"state.log: {name} is {value!r:.40}, expected one number")
            self._pending[name] = float(number)

    def add_step(self, step: int, begun: float, arrived: float, passes: TorchPasses | None, lr: float | None) -> None:
        """Write the line of a step, whose program has ended at `arrived`. At the end of an epoch, collective."""
        logged, self._pending, now = self._pending, {}, self._world.now()
        held_out = {name: logged.pop(name) for name in list(logged) if name.startswith(HELD_OUT)}
        self._held_out |= {name: value for name, value in held_out.items() if math.isfinite(value)}
        self._step = step
        epoch, at = divmod(step - 1, self._steps_an_epoch)
        if passes is None:
            loss, count, samples = logged.get("loss", math.nan), float("loss" in logged), 0
            exchanged = Exchanged(0.0, 0.0, 0.0, arrived, now)
        else:
            loss_sum, count, samples = passes.own_sums if self._are_apart else passes.sums
            exchanged = passes.times._replace(loss_sum=loss_sum)
            loss = loss_sum / count if count else math.nan
        done = StepDone(step, epoch + 1, loss, 0.0, samples, 0.0, begun, now, exchanged, targets=count)
        done.data_waits = () if passes is None else tuple(passes.data_waits)
        self._shares.add(done)
        self._totals = self._totals if at else EpochTotals()
        self._totals.add(done if math.isfinite(loss) else done._replace(loss=0.0, targets=0))
        ends_epoch = at + 1 == self._steps_an_epoch
        report = self.replica_steps.add if self._are_apart else self._report_step
        report(done, ({"lr": lr} | logged, {} if ends_epoch else held_out))
        if ends_epoch:
            self._add_epoch(done, held_out)

    def _report_step(self, done: StepDone, notes: tuple[Mapping[str, Any], Mapping[str, float]]) -> None:
        """Write and show a step, with this rank's `notes`: the values of the step, and those of an evaluation."""
        values, held_out = notes
        line = {"loss": done.loss if done.targets else None, "lr": None, "samples": done.samples or None}
        times = {"seconds": done.ended - done.begun, "exchange_seconds": done.exchanged.seconds}
        self._write("step", done.step, done.epoch, {**line, **times, **values})
        self._screen.step(done)
        if held_out:
            self._write("evaluation", done.step, done.epoch, held_out)

    def _add_epoch(self, done: StepDone, held_out: Mapping[str, float]) -> None:
        totals, shares = self._all_totals(), self._shares.resolve()
        self._seconds += totals.seconds
        loss = {"loss": totals.loss} if totals.targets else {}
        line = {"train_loss": loss.get("loss"), **held_out, "samples_per_second": totals.rate or None, **shares.fields}
        self._write("epoch", done.step, done.epoch, line | {"seconds": self._seconds})
        end = EpochEnd(done.epoch, done.step, done.ended, {**loss, **held_out})
        self._screen.epoch(end, math.nan, None, totals.rate, shares)

    def add_end(self, step: int, epoch: int) -> None:
        """Write what was logged after the loop."""
        logged, self._pending = self._pending, {}
        with closing(self._files):
            self._write("end", step, epoch, logged)

    def _write(self, kind: str, step: int, epoch: int, values: Mapping[str, Any]) -> None:
        if self._world.rank == 0:
            self._files.log(without_nan({"kind": kind, "step": step, "epoch": epoch, **values}, self._warned))

    def _all_totals(self) -> EpochTotals:
        """Return the totals of all replicas, after all steps so far are reported. Collective."""
        if not self._are_apart:
            return self._totals
        self.replica_steps.resolve(self._step)
        return self._totals.over(self._world, 1, has_modules=False)

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint keeps. Collective."""
        return {"epoch": self._all_totals().state().tolist(), "held_out": self._held_out}

    def resolve(self) -> None:
        """Account for the time of the steps since the last epoch. Collective."""
        self._shares.resolve()

    def summary(self, passes: TorchPasses | None) -> dict[str, Any]:
        """Return the results and the times of the run. Collective."""
        world, totals, shares, seconds = self._world, self._all_totals(), self._shares.total, self._shares.step_seconds
        score = next((name for name in self._held_out if name != "test_loss"), "test_loss")
        return {
            "test_loss": None,
            **self._held_out,
            "score": score.removeprefix(HELD_OUT),
            "shown_score": f"{self._held_out[score]:.4g}" if self._held_out else "",
            "train_loss": totals.loss if totals.targets else None,
            "steps": self._step,
            "epochs": self._step / self._steps_an_epoch,
            "samples_per_second": totals.rate or None,
            "step_seconds": statistics.median(seconds) if seconds else None,
            "communication_share": shares.communication_share,
            **shares.fields,
            "ranks": world.size,
            "crowded": world.crowded,
            "mesh": f"data={world.size}",
            "engine": world.engine,
            **({"algorithm": "", **count_bytes(world, [])} if passes is None else passes.exchange.summary(world)),
        }

    def close(self) -> None:
        """End the display and the timeline."""
        self._at_the_end.close()
