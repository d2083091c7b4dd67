"""A trainer as the worker of a member: its steps and evaluations, with their callbacks and their output."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import assign, to_host
from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.engines.agreement import first_rank, vector_from
from mpitrain.errors import UsageError
from mpitrain.nn.marks import marks_of
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.display import EpochEnd, display
from mpitrain.training.loop.joined.ledger import VALUES, Ledger
from mpitrain.training.loop.run import Run
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.steps import EpochTotals, checksums_of
from mpitrain.training.loop.time_shares import TimeShares
from mpitrain.training.scoring.evaluation import Evaluation
from mpitrain.training.store.checkpoint import LAYERS, STATISTICS
from mpitrain.training.store.rounds import Arrays
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.base import BaseTrainer

ENDLESS = 1 << 60
"""The last step of a member that has no limit of its own."""

RESOLVED = 1000
"""The times of so many steps are summed at once."""


def arrays_of(trainer: BaseTrainer) -> dict[str, np.ndarray]:
    """Return a copy of a trainer's model on rank 0, by the keys of a checkpoint, without frozen weights. Collective."""
    main, layout = trainer.main_learner, trainer.partition.layout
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


class TrainerWorker(Run):
    """The `Worker` of a member, which callbacks see as their run. Collective to make.

    Attributes:
        held_out: The latest evaluation, on this member's samples.
        totals: The sums over the steps since the one before.
        shares: The times of its steps.
        steps: The metrics of this member's own steps that have a loss. The run's have only those of whole rounds.
    """

    def __init__(
        self, trainer: BaseTrainer, files: RunFolder, callbacks: Sequence[Callback], signals: Signals, ledger: Ledger
    ):
        super().__init__(trainer, files, callbacks)
        self._signals, self._ledger = signals, ledger
        self.held_out: Evaluation | None = None
        self.totals, self.shares = EpochTotals(), TimeShares(self.world)
        self.train_loss: float | None = None
        self.steps: list[dict[str, float]] = []

    @contextmanager
    def training(self, progress: str) -> Iterator[None]:
        """Let the trainer follow the run's schedule while this lasts, and show that as the option `progress` says."""
        trainer, ledger, batches = self.trainer, self._ledger, self.trainer.batches
        own_schedule = batches.steps, batches.last
        # With another batch, this member has its own tickets. They must not lead to the samples that others have now.
        has_other_batch = batches.global_batch != ledger.rules.batch
        self._first_ticket = batches.global_batch * batches.steps_an_epoch if has_other_batch else 0
        batches.end_at(trainer.options.steps or ENDLESS)
        epochs = math.ceil(ledger.total / ledger.pool)
        self._screen = display(self.world, progress, epochs, ledger.steps, trainer.task.score)
        runs_program = self._hooks.has_custom_code or trainer.runs_program
        try:
            with nullcontext() if runs_program else trainer.passes.undisturbed():
                yield
        finally:
            self._screen.close()
            batches.end_at(own_schedule[1])
            batches.steps = own_schedule[0]

    @property
    def wants_to_leave(self) -> bool:
        """Whether a signal, a callback or the limit of steps ends this member."""
        return bool(self._signals.ending or self._hooks.wish) or self.trainer.done >= self.trainer.batches.last

    def call(self, hook: str, *arguments: Any) -> None:
        """Call a hook of the callbacks. What `after_step` writes into the weights is part of that step. Collective.

        Raise `UsageError` if another hook changes the model: the next result would undo that.
        """
        if not self._hooks.has(hook):
            return
        trainer, is_step = self.trainer, hook == "after_step"
        before = None if is_step else checksums_of(trainer.main_learner)
        trainer.watch_writes()
        self._hooks.call(hook, lambda: (self, *arguments), agreeing=not is_step)
        trainer.end_watch()
        if not is_step and first_rank(self.world, before != checksums_of(trainer.main_learner)) is not None:
            raise UsageError(
                f"{hook}: a callback has changed the model, expected no change with join=, where all jobs share it; "
                f"do that in after_step, before you make the trainer, or on what mpitrain.load returns",
                agreed=True,
            )

    def take_step(self, ledger: Ledger, samples: int, tickets: tuple[int, int]) -> tuple[int, Mapping[str, float]]:
        """Take a step on the batch of the first ticket, and call the callbacks; see `Worker`."""
        trainer, batches = self.trainer, self.trainer.batches
        assert isinstance(trainer, Trainer)
        batches.steps = ledger.steps
        step = min(ledger.step_at(samples), ledger.steps - 1)
        done = trainer.step(batches=[self._first_ticket + ticket for ticket in tickets], lr=partial(trainer.lr, step))
        self.totals.add(done)
        self.shares.add(done)
        if trainer.done % RESOLVED == 0:
            self.shares.resolve()
        self.call("after_step", done)
        epoch = min(samples, ledger.total - 1) // ledger.pool + 1
        self._screen.step(done._replace(step=step + 1, epoch=epoch))
        results = {"loss": done.loss} if done.has_loss else {}
        if results and math.isfinite(done.loss):
            self.steps.append({**results, "samples": done.samples, "epoch": epoch})
        results |= {trainer.task.score.key: done.score} if done.targets else {}
        return done.samples, {**results, "lr": done.lr, **done.terms, **self._hooks.take_logged()}

    def arrays(self) -> Arrays:
        """Return a copy of the model on rank 0, with what callbacks have written into it."""
        self.trainer.settle_writes()
        return arrays_of(self.trainer)

    def load(self, arrays: Arrays, exactly: bool) -> None:
        """Give all ranks the model in rank 0's `arrays`; with the attributes of layers, if `exactly`."""
        trainer, world = self.trainer, self.world
        layout, masters, buffers = trainer.partition.layout, trainer.strategy.masters, trainer.replica.buffers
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

    def evaluate(self, ledger: Ledger) -> Mapping[str, float]:
        """Evaluate on this member's held-out samples, show the results, and give them to the callbacks."""
        totals, self.totals = self.totals, EpochTotals()
        self.held_out = held_out = self.trainer.evaluate()
        self.train_loss = totals.loss if totals.targets else self.train_loss
        end = EpochEnd(ledger.epoch(ledger.evaluates == "epoch"), ledger.step, 0.0)
        self._screen.epoch(
            end, totals.loss if totals.targets else math.nan, held_out, totals.rate, self.shares.resolve()
        )
        if self._hooks.has("after_evaluation"):
            own = {**held_out.metrics, "train_loss": totals.loss}
            own = dict(zip(own, self.world.bcast(np.array(list(own.values()))).tolist(), strict=True))
            self.call("after_evaluation", own | self._hooks.latest)
        return held_out.metrics
