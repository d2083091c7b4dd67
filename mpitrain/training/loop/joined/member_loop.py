"""The ordinary loop of `fit` (steps.py) as a member runs it.

Steps, evaluations, callbacks, checks and output are the same. Three things differ: the `Member` chooses each step's
batch and its place in the schedule, it says when to evaluate, and its rounds take the place of checkpoints.
"""

import math
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.array import assign, to_host
from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.base.messages.spelling import named
from mpitrain.base.process import set_to
from mpitrain.base.process.ownership import HAS_PROGRAM
from mpitrain.engines.agreement import first_rank, from_rank_0, vector_from
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.marks import marks_of
from mpitrain.parallel.strategies.diloco import adapted_settings
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.joined.admission import refuse_shared_rows
from mpitrain.training.loop.joined.ledger import VALUES
from mpitrain.training.loop.joined.member import Done, Member, Turn, Wish, Worker
from mpitrain.training.loop.life import RunLife
from mpitrain.training.loop.results import final_mean
from mpitrain.training.loop.start import OpenFolder
from mpitrain.training.loop.steps import EpochTotals, TrainingLoop, checksums_of, omits_frozen
from mpitrain.training.loop.summary import summarise
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.store.checkpoint import LAYERS, STATISTICS, FrozenFiles, Omitted, Weights, read, write_weights
from mpitrain.training.store.rounds import Arrays
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.store.summary_file import merge_summaries
from mpitrain.training.trainer.base import BaseTrainer, StepDone

ENDLESS = 1 << 60
"""The last step of a member that has no limit of its own."""


def arrays_of(trainer: BaseTrainer) -> dict[str, np.ndarray]:
    """Return a copy of a trainer's model on rank 0, by the keys of a checkpoint, without frozen weights. Collective."""
    main = trainer.main_learner
    layout = trainer.partition.layout
    buffers = main.mean_statistics() if trainer.statistics_differ else main.replica.buffers
    attributes = trainer.attribute_weights(all_come=True)
    if trainer.world.rank:
        return {}
    values = layout.named(np.array(to_host(trainer.strategy.masters)))
    statistics = layout.named_buffers(np.array(to_host(buffers))) | marks_of(trainer.model)
    return (
        {VALUES + name: array for name, array in values.items()}
        | {f"{STATISTICS}/{name}": array[np.newaxis] for name, array in statistics.items()}
        | {f"{LAYERS}/{name}": array for name, array in attributes.items()}
    )


class MemberLife(RunLife):
    """The life of a run that writes no checkpoint and no summary of its own: the folder is that of all members."""

    def save(self, compares_cores: bool = True) -> None:
        pass

    def save_for_signal(self) -> str:
        return f"mpitrain: has left {self._run.files.path}; {named('join')} goes on"

    def write_summary(self, ours: Mapping[str, Any], added: Mapping[str, Any]) -> dict[str, Any]:
        return merge_summaries(ours, added)


class MemberLoop(TrainingLoop):
    """The loop of a `trainer`, and the `Worker` of the member that `make_member` returns. Collective to make."""

    def __init__(
        self,
        trainer: BaseTrainer,
        folder: OpenFolder,
        callbacks: Sequence[Callback],
        make_member: Callable[[Worker], Member],
    ):
        with set_to(HAS_PROGRAM, False):  # no checkpoint needs the state of the program's callbacks and functions
            super().__init__(trainer, folder, callbacks)
        self.member = make_member(weakref.proxy(self))
        self.rates = 0.0, 0.0
        self._turn: Turn | None = None
        self._own_steps: list[dict[str, float]] = []  # the run's metrics have only whole rounds
        self._checked_splits = 0
        self._is_epoch_reported = False
        # With another batch, this member has its own tickets. They must not lead to the samples that others have now.
        has_other_batch = trainer.global_batch != self.member.ledger.rules.batch
        self._first_ticket = trainer.global_batch * trainer.steps_an_epoch if has_other_batch else 0
        self.member.load(with_carried=False)
        self._refuse_shared_rows()

    # What the member needs

    @property
    def wish(self) -> Wish:
        """Whether a signal, a callback or the limit of steps ends this member."""
        if self._signals.ending:
            return Wish.HURRY
        return Wish.LEAVE if self._hooks.wish or self.step >= self.trainer.batches.last else Wish.STAY

    def arrays(self) -> Arrays:
        """Return a copy of the model on rank 0, with what callbacks have written into it, if all ranks agree on it."""
        self._check_hardware()
        return arrays_of(self.trainer)

    def load(self, arrays: Arrays, exactly: bool) -> None:
        """Give all ranks the model in rank 0's `arrays`; with the attributes of layers, if `exactly`."""
        trainer = self.trainer
        world = self.world
        layout = trainer.partition.layout
        masters = trainer.strategy.masters
        buffers = trainer.replica.buffers
        trainer.end_watch()
        trainer.main_learner.restore_statistics()
        if world.rank == 0:
            for name, view in layout.named(masters).items():
                assign(view, arrays[VALUES + name])
            for name, view in layout.named_buffers(buffers).items():
                assign(view, arrays[f"{STATISTICS}/{name}"][0])
        for vector in (one for one in (masters, buffers) if one.size and world.size > 1):
            world.bcast(vector)
        trainer.strategy.publish()
        own = {key: array for key, array in arrays.items() if key.startswith(f"{LAYERS}/")}
        if exactly and (packed := vector_from(world, pack_arrays(own) if own else np.empty(0, np.uint8))).size:
            trainer.main_learner.attributes.load(SavedState([unpack_arrays(packed)]), trainer.done)
        self._held_out = -1, None
        self._evaluated = -1
        schedule = trainer.options.steps or ENDLESS, self.member.ledger.steps
        if (trainer.batches.last, trainer.batches.steps) != schedule:
            trainer.batches.end_at(*schedule)

    def write_weights(self, result: Path, path: Path, best: Mapping[str, Any] | None = None) -> None:
        """Write the weights of a `result` into a file; as any run does, without the pretrained ones under LoRA."""
        weights = Weights(saved := read(result))
        omitted = None
        if weights.frozen and omits_frozen(self.trainer):
            checksum = np.array([int(self.member.ledger.rules.frozen, 16)], np.uint64)
            omitted = Omitted(FrozenFiles(SoloWorld(), self.files, weights.frozen, {}, saved), checksum)
        write_weights(path, weights, omitted, best and {key: one for key, one in best.items() if key != "sites"})

    # What the loop asks

    @property
    def has_steps_left(self) -> bool:
        return self._turn is not None and bool(self._turn.tickets)

    @property
    def _position(self) -> tuple[int, int]:
        return self.member.ledger.step, self.member.ledger.epoch(self._ends_epoch)

    @property
    def _length(self) -> tuple[int, int]:
        ledger = self.member.ledger
        return math.ceil(ledger.total / ledger.pool), ledger.steps

    @property
    def _ends_epoch(self) -> bool:
        return self.member.ledger.evaluates == "epoch"

    def _begin_files(self, keep: int) -> tuple[RunLife, None]:
        return MemberLife(weakref.proxy(self), self._opened, self._signals, self._every.save, keep, 1), None

    def _take_steps(self) -> bool:
        with closing(self.member.turns()) as self._turns:
            self._advance(None)
            super()._take_steps()
        return self.member.ledger.has_ended or self.member.wish is not Wish.HURRY

    def _advance(self, done: Done | None) -> None:
        """Tell the member what the last turn has `done`. It takes part in the round, until it has the next turn."""
        try:
            self._turn = self._turns.send(done)  # type: ignore[arg-type]
        except StopIteration:
            self._turn = None
        self.evaluation_due = self._turn == Turn()

    def _prepare_step(self) -> int:
        if self._is_epoch_reported:
            self._totals = EpochTotals()
            self._is_epoch_reported = False
        return ENDLESS

    def _next_stop(self, end_of_epoch: int) -> int:
        return self.step + 1

    def _batch_and_rate(self) -> dict[str, Any]:
        assert self._turn is not None
        ledger = self.member.ledger
        self._samples = min(self._turn.samples, ledger.total - 1)
        batches = [self._first_ticket + ticket for ticket in self._turn.tickets]
        return {"batches": batches, "lr": partial(self._rate, ledger.step_at(self._samples))}

    def _rate(self, step: int) -> float:
        """Return the learning rate at a `step` of the run's schedule."""
        ledger = self.member.ledger
        lr = float(self.trainer.lr(step))
        if not ledger.rules.adapts:
            return lr
        # The schedule counts the steps of all members. But each one's optimiser needs the whole warm-up.
        if warmup := min(self.trainer.options.warmup_steps or 0, ledger.steps // 2):
            lr *= max(step + 1, warmup) / max(step + 1, min(warmup * max(1, ledger.sharing), ledger.steps // 2))
        self.rates = lr, max(lr, self.rates[1], ledger.peak_lr)
        return adapted_settings(*self.rates, ledger.rounds + 1, ledger.replicas).local_lr

    def _note_step(self, done: StepDone) -> None:
        ledger = self.member.ledger
        epoch = self._samples // ledger.pool + 1
        self._screen.step(done._replace(step=ledger.step_at(self._samples) + 1, epoch=epoch))
        results = {"loss": done.loss} if done.has_loss else {}
        if results:
            self._own_steps.append({**results, "samples": done.samples, "epoch": epoch})
        results |= {self.trainer.task.score.key: done.score} if done.targets else {}
        self._advance((done.samples, {**results, "lr": done.lr, **done.terms, **self._hooks.take_logged()}))

    def _is_evaluation_due(self, before: int, end_of_epoch: int) -> bool:
        return self.evaluation_due

    def _evaluate_and_save(self, saves: bool) -> bool:
        while self.evaluation_due:
            self._is_epoch_reported = self._ends_epoch
            super()._evaluate_and_save(saves=False)
            self._advance((0, {} if self._held_out[1] is None else self._held_out[1].metrics))
        return False  # the member hears of a signal itself

    def _evaluate(self, totals: EpochTotals) -> Evaluation | None:
        self._refuse_shared_rows()
        return super()._evaluate(totals)

    def _refuse_shared_rows(self) -> None:
        """Raise `UsageError` if this member shares samples with a site that has come since the last call."""
        splits = from_rank_0(self.world, lambda: self.member.splits[self._checked_splits :])
        self._checked_splits += len(splits)
        refuse_shared_rows(
            self.trainer, self.files.path, [one for one in splits if one.get("site") != self.member.about.data]
        )

    def _call(self, hook: str, arguments: Callable[[], tuple[Any, ...]], agreeing: bool = False, **how: Any) -> None:
        """Call the callbacks. Raise `UsageError` if they change the model outside a step: a result would undo that."""
        learner = self.trainer.main_learner
        is_checked = hook != "after_step" and self._hooks.has_custom(hook)
        before = checksums_of(learner) if is_checked else None
        super()._call(hook, arguments, agreeing, **how)
        if is_checked and first_rank(self.world, before != checksums_of(learner)) is not None:
            raise UsageError(
                f"{hook}: a callback has changed the model, expected no change with join=, where all jobs share it; "
                f"do that in after_step, before you make the trainer, or on what mpitrain.load returns",
                agreed=True,
            )

    def _write(self, *line: Any, **logged: Any) -> None:
        """Write nothing: the member that closes a round writes the lines of all."""

    def _write_result(self, seconds: float) -> dict[str, Any]:
        """Return our entries of this member's summary. Collective."""
        member = self.member
        loss = self._totals.loss if self._totals.targets else None
        summary = summarise(self.trainer, self._shares, loss, self._held_out[1], seconds)
        in_steps = sum(self._shares.step_seconds)
        summary |= {"training_seconds": in_steps, "resumed_at": 0, "stalls": []}
        summary["final_train_loss"] = final_mean(self._own_steps)
        summary["member"] = {"name": member.name, "rounds": member.counted, "share_in_steps": in_steps / (seconds or 1)}
        if best := member.ledger.best:
            summary["best"] = {key: best[key] for key in ("metric", "value", "step", "epoch")}
        return summary | ({} if self.stopped is None else {"stopped": self.stopped})
