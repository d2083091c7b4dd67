"""A run from start to summary: epochs, metrics, checkpoints."""

import hashlib
import math
import os
import shutil
import sys
import threading
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.catalogue import notes_of
from mpitrain.data.samples import Form
from mpitrain.data.schema import schema_in
from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed, rows, texts
from mpitrain.engines.cores import blas_threads, limit_blas_threads
from mpitrain.engines.watch.autopsy import read as read_flights
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.errors import Diverged, UsageError
from mpitrain.files import read_json
from mpitrain.launch.environment import SURVIVE
from mpitrain.nn.layer import described
from mpitrain.optim import SCALINGS
from mpitrain.training.build import build
from mpitrain.training.checkpoint import Checkpoint, Origin, Weights, Writer, newest, read, read_schema, write_weights
from mpitrain.training.config import Config, every
from mpitrain.training.display import display, terminal
from mpitrain.training.reading import samples_for
from mpitrain.training.run_folder import RunFolder, tensorboard_writer
from mpitrain.training.signals import Asked, Questions, Signals
from mpitrain.training.summary import apart, ranks_as, show, summarise
from mpitrain.training.time_shares import PARTS, TOGETHER, TimeShares
from mpitrain.training.timeline import Timeline
from mpitrain.training.trainer import Evaluation, StepDone, Trainer
from mpitrain.world import World

JUST_NOW = 1.0
"""Seconds."""


@dataclass
class EpochTotals:
    """Sums over the steps of an epoch so far; part of a checkpoint, since a run may stop within an epoch."""

    loss_sum: float = 0.0
    score_sum: float = 0.0
    samples: int = 0
    seconds: float = 0.0

    def add(self, done: StepDone) -> None:
        self.loss_sum += done.loss * done.samples
        self.score_sum += done.exchanged.score_sum
        self.samples += done.samples
        self.seconds += done.ended - done.begun

    @property
    def loss(self) -> float:
        return self.loss_sum / max(1, self.samples)

    def over(self, world: World, ranks: int) -> "EpochTotals":
        """Of all replicas, of so many `ranks` each. Collective."""
        loss_sum, score_sum, samples, seconds = world.allreduce(self.state()).tolist()
        return EpochTotals(loss_sum / ranks, score_sum / ranks, round(samples / ranks), seconds / world.size)

    def state(self) -> np.ndarray:
        return np.array([self.loss_sum, self.score_sum, self.samples, self.seconds])

    @classmethod
    def of(cls, state: np.ndarray) -> "EpochTotals":
        if state.shape != (4,) or not np.isfinite(state).all():
            raise UsageError("the saved state has no sums of the epoch; start a new run")
        return cls(float(state[0]), float(state[1]), int(state[2]), float(state[3]))


def train(
    world: World,
    config: Config,
    resumed: Path | None = None,
    signals: Signals | None = None,
    into: Path | None = None,
) -> dict[str, Any] | None:
    """Train as configured, or continue the run in the folder `resumed`; returns the summary. Collective.

    `signals` may ask the run to save itself and end before its last step: then there is no summary, None. `into`: the
    folder of the run, which starts there, or continues.

    `UsageError` on every rank for what the user can mend, `Diverged` on every rank for a loss that is no number.
    """
    signals = signals or Signals()
    with np.errstate(over="ignore", invalid="ignore"):  # numbers that are none are found, and said once
        if config.device == "cpu":
            return _train_on(world, find("cpu"), config, resumed, signals, into)
        from mpitrain.engines.devices.transport import reach_devices

        device = agreed(world, lambda: _device(config, world.node_rank))
        with reach_devices(world, device) as reaching:
            return _train_on(reaching, device, config, resumed, signals, into)


def _device(config: Config, local_rank: int) -> Device:
    device = find(config.device, local_rank)
    if config.precision == "tf32":
        device.allow_tf32()
    return device


def _train_on(
    world: World, device: Device, config: Config, resumed: Path | None, signals: Signals, into: Path | None,
    remembered: Checkpoint | None = None,
) -> dict[str, Any] | None:  # fmt: skip
    """`remembered`: what ranks that are left go on from."""
    began = world.now()
    with ExitStack() as at_the_end:
        folder = agreed(world, lambda: _reopened(world, resumed, into))
        if folder is not None:
            at_the_end.callback(folder.close)
        found, *_ = texts(world, "" if folder is None else str(folder.path))
        saved = remembered or (newest(world, RunFolder(Path(found))) if found else None)
        if found and saved is None and into is None:
            raise UsageError(f"--resume {found}: the run has not saved itself yet: start it again", agreed=True)
        if saved is None:
            agreed(world, lambda: folder.check_unused() if folder else None)
        else:
            config = replace(config, global_batch=config.global_batch or saved.origin.global_batch)
            saved.origin.check(config.mathematics)  # before a changed one could ask for anything
        schema = None if saved is None else agreed(world, lambda: read_schema(saved))
        old_rules = saved is not None and schema is None
        samples = samples_for(world, config, resumed or into, schema, old_rules=old_rules, signals=signals)
        for note in notes_of(samples) if world.rank == 0 else ():
            print(note, flush=True)
        config = agreed(world, lambda: config.suited(samples))
        initial = None if saved is None else Weights(saved, latest=True)
        trainer = build(world, config, samples, device, initial)
        at_the_end.callback(trainer.batches.close)
        config = replace(config, global_batch=trainer.global_batch)  # from now on the same on any number of ranks
        totals = _loaded(trainer, saved)
        done, last = trainer.done, trainer.batches.last
        whole = folder is not None and folder.summary.exists() and folder.weights.exists()
        if texts(world, "ended" if done > last or (done == last and whole) else "")[0]:
            if world.rank == 0:
                print(f"{found} is at step {done}, the run ends at {last}: there is nothing left to do", flush=True)
            return {"folder": found}
        folder = agreed(world, lambda: _begun(world, config, folder, trainer))
        if folder is not None:
            at_the_end.callback(folder.close)
            if config.tensorboard:
                folder.show_in_tensorboard()
        if config.explain and world.rank == 0:
            print(trainer.strategy.explain(), flush=True)
        network = None if config.virtual is None else config.network or "flat"
        run = Run(
            trainer, folder, totals, signals, config.save_every, config.keep, config.progress, config.mathematics,
            network,
        )  # fmt: skip
        try:
            summary = run.to_the_end(began)
            if SURVIVE in os.environ:
                world.barrier()  # else those that leave first would seem to have died
            return summary
        except Exception as error:
            left = world.survivors(error)
            if left is None:
                raise
        remembered = _remembered(left, run)
    return _train_on(left, device, config, run.path.path, signals, None, remembered)


def _remembered(left: World, run: "Run") -> Checkpoint:
    """What the ranks that are left know of the run: the state of the one that has come furthest. Collective."""
    trainer, lost = run.trainer, run.trainer.world.size - left.size
    steps = rows(left, np.array([trainer.done]))[:, 0]
    leader, state = int(steps.argmax()), trainer.state_of_one() | {"epoch": run.totals.state()}
    for name, value in sorted(state.items()):
        array = np.array(value, ndmin=1)
        left.bcast(array, root=leader)
        state[name] = array.reshape(np.shape(value))
    if left.rank == 0:
        who = "a rank has" if lost == 1 else f"{lost} ranks have"
        print(f"{who} died: the other {left.size} continue from step {steps.max()}", flush=True)
    origin = Origin(int(steps.max()), left.size, blas_threads(), run.about, run.form)
    return Checkpoint(run.path.path, origin, [state], run.schema)


def fit(
    trainer: Trainer, path: str | Path, *, save_every: str = "10m", keep: int = 2, progress: str = "auto"
) -> dict[str, Any]:
    """Train to the end, with progress on the screen, and keep metrics, weights and state in the folder `path`.

    If the folder has a state, the run continues from there; `UsageError` if it is that of other data or another
    network. A signal (Ctrl-C, SIGTERM, SIGUSR1) saves the run and ends the program. Returns the summary. Collective.
    `save_every`: steps such as "500", or a time such as "30s", "10m" or "2h". The newest `keep` checkpoints stay.
    """
    world, began, path = trainer.world, trainer.world.now(), Path(path)
    signals, about = Signals(), _about(trainer)
    with ExitStack() as at_the_end:
        at_the_end.enter_context(np.errstate(over="ignore", invalid="ignore"))  # as in `train`
        folder = agreed(world, lambda: RunFolder.at(path) if world.rank == 0 else None)
        if folder is not None:
            at_the_end.callback(folder.close)
        at_the_end.callback(trainer.batches.close)
        saved = newest(world, RunFolder(path))
        if saved is None:
            agreed(world, lambda: folder.check_unused() if folder else None)
        elif saved.origin.configuration != about:
            kept, now = (set(text.splitlines()) for text in (saved.origin.configuration, about))
            raise UsageError(
                f"{path} holds another run, with {', '.join(sorted(kept - now))}; this one has "
                f"{', '.join(sorted(now - kept))}: choose another folder, or remove that one",
                agreed=True,
            )
        totals = _loaded(trainer, saved)
        if saved is not None and trainer.done > trainer.batches.last:
            raise UsageError(
                f"{path} is at step {trainer.done}, and this run ends at {trainer.batches.last}: choose another "
                f"folder, or remove that one",
                agreed=True,
            )
        if saved is not None and trainer.done == trainer.batches.last:
            whole = folder is not None and folder.weights.exists() and folder.summary.exists()
            told = texts(world, folder.summary.read_text() if folder is not None and whole else "")[0]
            if told:
                if world.rank == 0:
                    print(f"{path} is finished: nothing left to train; remove the folder to start again", flush=True)
                return dict(read_json(told)) | {"folder": str(path)}
        if folder is not None:
            folder.forget_after(trainer.done)  # also of a run that died before it had saved itself
        if folder is not None and saved is not None:
            print(f"{path} continues at step {trainer.done} of {trainer.batches.last}", flush=True)
            folder.summary.unlink(missing_ok=True)  # by which an ended run is known
        virtual = getattr(world, "engine", "") == "virtual"  # ranks of one process
        if not virtual and threading.current_thread() is threading.main_thread():
            at_the_end.enter_context(signals.heard())
        run = Run(
            trainer, folder, totals, signals, save_every, keep, progress, about, "as modelled" if virtual else None,
            again="start it again to continue",
        )  # fmt: skip
        summary = run.to_the_end(began)
    if summary is None:
        sys.exit(signals.code)
    return summary


def _about(trainer: Trainer) -> str:
    """What a run is known by that `fit` may continue, one thing a line."""
    network = hashlib.sha256(repr(trainer.model).encode()).hexdigest()[:8]
    return (
        f"data {trainer.samples.name} (checksum {_fingerprint(trainer)})\n"
        f"a network of {trainer.partition.whole.count} parameters ({network})\n"
        f"{described(trainer.update.optimiser)}, lr {trainer.lr(0):g}, clip {trainer.update.clip:g}\n"
        f"global batch {trainer.global_batch}, seed {trainer.seed}, {trainer.precision}\n"
    )


def _fingerprint(trainer: Trainer) -> str:
    """By which other data are noticed: what ranks compare of them, and some 256 targets from all over the samples."""
    samples, digest = trainer.samples, hashlib.sha256(" ".join(f"{number:.4g}" for number in trainer.shown).encode())
    spread = np.arange(0, samples.count, -(-samples.count // 256))
    for start in range(0, len(spread), 16):  # inputs may be large
        digest.update(samples.batch(spread[start : start + 16])[1].tobytes())
    return digest.hexdigest()[:8]


def _reopened(world: World, resumed: Path | None, into: Path | None) -> RunFolder | None:
    """At rank 0 the folder of the run to continue, kept from other processes; None for a new run."""
    if world.rank == 0 and into is not None:
        return RunFolder.at(into)
    if world.rank != 0 or resumed is None:
        return None
    folder = RunFolder(resumed)
    folder.lock()
    return folder


def _loaded(trainer: Trainer, saved: Checkpoint | None) -> EpochTotals:
    """The trainer has the saved state, if there is one; what the epoch came to before. `UsageError` names the file."""
    if saved is None:
        return EpochTotals()
    if saved.origin.ranks == trainer.world.size:  # else the bits differ anyway
        limit_blas_threads(saved.origin.blas_threads)

    def load_state() -> EpochTotals:
        try:
            left = trainer.load_state(*saved.states)
            if left and trainer.world.rank == 0:
                print(f"{saved.path}: not carried over, since this strategy has none: {', '.join(left)}", flush=True)
            if trainer.world.rank == 0 and saved.origin.data not in ("", _fingerprint(trainer)):
                print(f"{saved.path}: the data have changed since; the run continues on the new ones", flush=True)
            totals = EpochTotals.of(saved.states[0].get("epoch", np.empty(0)))
            theirs = not trainer.strategy.alike and trainer.mesh.at["data"] > 0  # the first replica has all
            return EpochTotals(seconds=totals.seconds) if theirs else totals
        except UsageError as error:
            raise UsageError(f"{saved.path}: {error}") from None

    return agreed(trainer.world, load_state)


def _begun(world: World, config: Config, folder: RunFolder | None, trainer: Trainer) -> RunFolder | None:
    """At rank 0 the folder to write to: that one, ready to be continued, or a new one."""
    if world.rank != 0:
        return None
    if config.tensorboard:
        tensorboard_writer()  # before there is a folder
    if folder is None or not folder.config.exists():  # a new run
        if folder is None:
            folder = RunFolder.create(config)
        else:
            folder.write_config(config)
        if config.progress != "none":
            ranks = ranks_as(world.size, str(trainer.mesh))
            print(f"{config.model} on {trainer.samples.name}, ranks: {ranks}, in {folder.path}", flush=True)
            _say_rate(config, trainer.global_batch)
        return folder
    print(f"{folder.path} continues at step {trainer.done} of {trainer.batches.last}", flush=True)
    if config.progress != "none":
        _say_rate(config, trainer.global_batch)
    folder.keep_format1()
    folder.write_config(config)
    folder.forget_after(trainer.done)
    folder.summary.unlink(missing_ok=True)  # by which an ended run is known
    return folder


def _say_rate(config: Config, batch: int) -> None:
    """Where the learning rate is not what the options suggest."""
    recipe, usual = config.recipe, replace(config, lr=None, optimiser=None).recipe
    scaled = SCALINGS[recipe.scaling](recipe.lr, batch, recipe.base_batch)
    if recipe.lr not in (scaled, usual.lr):
        print(f"--lr {recipe.lr:g} is for a batch of {recipe.base_batch}: {scaled:.3g} for this one of {batch}")
    elif recipe.lr == usual.lr and recipe.optimiser != usual.optimiser:
        print(f"--lr {recipe.lr:g} is the recipe's for {usual.optimiser}: {recipe.optimiser} may need another one")


class Run:
    """The steps of a run that are left, and their records in its `folder`, which rank 0 has.

    `about`: what must be alike when the run is continued. `network`: the modelled one of virtual ranks. `again`: how to
    continue it, if not by --resume.
    """

    def __init__(
        self, trainer: Trainer, folder: RunFolder | None, totals: EpochTotals, signals: Signals,
        save_every: str, keep: int, progress: str, about: str, network: str | None = None, again: str = "",
    ):  # fmt: skip
        self.trainer, self.folder, self.totals, self.signals = trainer, folder, totals, signals
        self.every, self.progress, self.about, self.network = every(save_every), progress, about, network
        self.again = again or f"continue with --resume {folder.path if folder else ''}"
        if folder is not None:
            shutil.rmtree(folder.calls, ignore_errors=True)  # of the part before, perhaps on more ranks
        self.path = RunFolder(Path(texts(trainer.world, str(folder.path) if folder else "")[0]))
        if network is None and trainer.world.size > 1 and "MPITRAIN_RECORD" not in os.environ:
            agreed(trainer.world, lambda: RECORDER.keep(self.path.calls, trainer.world.rank, trainer.world.size))
        self.schema = schema_in(trainer.samples)
        self.writer = Writer(trainer.world, self.path.checkpoints, keep, since=trainer.done, schema=self.schema)
        self.form = Form.of(trainer.samples)
        self.data = _fingerprint(trainer) if trainer.world.rank == 0 else ""  # which writes the manifests
        self.written = 0.0  # by so many ranks
        epochs = trainer.batches.epochs - trainer.done // trainer.steps_an_epoch
        self.timeline = Timeline(trainer.mesh.worlds, folder.timeline if folder else None, max(1, epochs))
        by_data = trainer.strategy.alike and trainer.mesh.sides["data"] == trainer.world.size
        self.shares = TimeShares(trainer.world, PARTS if by_data else TOGETHER, self.timeline)
        self.first = self.saved = trainer.done
        self.saved_at = trainer.world.now()
        self.seconds = 0.0  # of all steps of the epochs that have ended
        self.waiting = False  # for the save that this rank has asked for
        self.questions = Questions(trainer.world)

    def to_the_end(self, began: float) -> dict[str, Any] | None:
        """Train, and write the summary, which it returns. None if the run was asked to end before: it is saved."""
        trainer, folder, score = self.trainer, self.folder, self.trainer.task.score
        epochs, last = trainer.batches.epochs, trainer.batches.last
        self.screen = display(trainer.world.rank, self.progress, epochs, last, score, self.network is not None)
        try:
            with self.signals.seen_to():
                held_out = self._steps()
        except KeyboardInterrupt:
            saved = f", saved at step {folder.saved_steps[0]}; {self.again}" if folder and folder.saved_steps else ""
            raise KeyboardInterrupt(f"interrupted after step {trainer.done}{saved}") from None
        except Diverged as error:
            if error.agreed:
                self.writer.finish()
            raise
        finally:
            self.screen.close()
            self.writer.close()
            self.timeline.close()
        if held_out is None:
            return None
        seconds = trainer.world.now() - began
        self.questions.close()
        summary = summarise(trainer, self.shares, self._all_totals().loss, held_out, seconds, self.network)
        summary["resumed_at"] = self.first
        trainer.close()
        trainer.mesh.close()
        if folder is not None:
            write_weights(folder.weights, Weights(read(folder.saved[trainer.done])))
            flights = read_flights(folder.calls) if folder.calls.exists() else {}
            summary["stalls"] = [stall for flight in flights.values() for stall in flight.stalls]
            shutil.rmtree(folder.calls, ignore_errors=True)
            folder.write_summary(summary)
            summary["folder"] = str(folder.path)
            if self.progress != "none":
                show(terminal(self.progress), summary, str(folder.path), score)
        return summary

    def _steps(self) -> Evaluation | None:
        """Up to the last one, where it evaluates. None if the run was asked to end before that: it is saved."""
        trainer, last, held_out = self.trainer, self.trainer.batches.last, None
        begins = trainer.done % trainer.steps_an_epoch == 0
        while trainer.done < last:
            if begins:
                self.totals = EpochTotals()
            end = (trainer.done // trainer.steps_an_epoch + 1) * trainer.steps_an_epoch
            asked = self._advance(min(end, last))
            self.written += asked.done
            if self.written >= trainer.world.size:
                self.writer.finish()
                self.written = 0.0
            begins = trainer.done == end
            held_out = self._end_epoch() if begins else None
            if asked.to_end and trainer.done < last:
                self._leave()
                return None
            if held_out is None and (asked.to_save or trainer.done % self.every.steps == 0) and trainer.done < last:
                self._save()
        if held_out is None:
            if self.saved < trainer.done:
                self._save()  # first: to evaluate may average what ranks keep apart
            self.shares.resolve()
            held_out = self._evaluate()
        self.writer.finish()
        return held_out

    def _advance(self, end: int) -> Asked:
        """One step; where each rank goes at its own pace, all steps until they meet."""
        trainer, every = self.trainer, self.every.steps
        if trainer.pace is not None:
            trainer.pace.until = end if math.isinf(every) else min(end, int((trainer.done // every + 1) * every))
        asked = self._step()
        while trainer.pace is not None and not self.last_done.met:
            asked = self._step()
        return asked

    def _all_totals(self) -> EpochTotals:
        """Of all replicas, where each has its own. Collective."""
        trainer = self.trainer
        return self.totals if trainer.strategy.alike else self.totals.over(trainer.world, trainer.together.size)

    def _step(self) -> Asked:
        """Gives what the ranks asked for meanwhile."""
        asked = self.signals.take()._replace(done=float(self.writer.just_written()))
        late = self.trainer.world.now() - self.saved_at > self.every.seconds
        if self.trainer.world.rank == 0 and late and not self.waiting:
            asked, self.waiting = asked._replace(to_save=1), True
        try:
            done = self.trainer.step(asked)
        except Diverged as error:
            raise self._told(error) from None
        self.shares.add(done)
        self.last_done = done
        if done.met:
            return Asked(*done.exchanged.asked or ())
        self.totals.add(done)
        if self.folder is not None:
            self.folder.log({
                "kind": "step", "step": done.step, "epoch": done.epoch, "loss": done.loss,
                self.trainer.task.score.key: done.score, "lr": done.lr, "samples": done.samples,
                "seconds": done.ended - done.begun,
                "exchange_seconds": done.exchanged.seconds,
            })  # fmt: skip
        self.screen.step(done)
        if done.exchanged.asked is None and self.trainer.pace is None:
            return self.questions.ask(asked, done.ended - done.begun)
        return Asked(*done.exchanged.asked or ())

    def _leave(self) -> None:
        """Save, unless time is short and that was just done. Collective."""
        world = self.trainer.world
        will_do = self.signals.in_a_hurry and self.saved > self.first and world.now() - self.saved_at < JUST_NOW
        if self.saved < self.trainer.done and world.allreduce(np.array([int(not will_do)]), "min")[0]:
            self._save()
        self.writer.finish()
        if self.folder is not None:
            self.screen.close()
            self.signals.answer(f"mpitrain: saved at step {self.saved}; {self.again}")

    def _evaluate(self) -> Evaluation:
        held_out = self.trainer.evaluate()
        if not math.isfinite(held_out.loss):
            raise self._told(Diverged(f"step {self.trainer.done}: held-out loss {held_out.loss}; try a smaller --lr"))
        return held_out

    def _told(self, error: Diverged) -> Diverged:
        """The same, and where the last good values are."""
        kept = self.folder is not None and self.folder.saved_steps
        text = f"{error}; the last checkpoint is in {self.folder.path}" if kept and self.folder else str(error)
        return Diverged(text, error.agreed)

    def _end_epoch(self) -> Evaluation:
        distance = {} if self.trainer.strategy.alike else {"apart": apart(self.trainer)}
        held_out, shares, totals = self._evaluate(), self.shares.resolve(), self._all_totals()
        done, score = self.last_done, self.trainer.task.score
        self.seconds += totals.seconds
        rate = totals.samples / totals.seconds
        if self.folder is not None:
            self.folder.log({
                "kind": "epoch", "step": done.step, "epoch": done.epoch, "train_loss": totals.loss,
                f"train_{score.key}": self._training_score(totals), "test_loss": held_out.loss,
                f"test_{score.key}": held_out.score, "samples_per_second": rate,
                "computing_seconds": shares.computing, "communicating_seconds": shares.communicating,
                "waiting_seconds": shares.waiting, "slowest_rank": shares.slowest, "seconds": self.seconds,
                **distance,
            })  # fmt: skip
        self.screen.epoch(done, totals.loss, held_out, rate, shares)
        self._save()
        return held_out

    def _training_score(self, totals: EpochTotals) -> float:
        predictions = totals.samples * self.trainer.samples.predictions
        return self.trainer.task.score.of(totals.loss, totals.score_sum / predictions)

    def _save(self) -> None:
        """Copy the state; it is written while the run goes on, unless ranks have met for this. Collective."""
        trainer = self.trainer
        state, totals = trainer.state(), self._all_totals()
        if trainer.world.rank == 0:
            state["epoch"] = totals.state()
        origin = Origin(trainer.done, trainer.world.size, blas_threads(), self.about, self.form, self.data)
        self.writer.begin(origin, state)
        if self.network is not None or trainer.pace is not None:
            self.writer.finish()
        self.written = 0.0
        self.saved, self.saved_at, self.waiting = trainer.done, trainer.world.now(), False
