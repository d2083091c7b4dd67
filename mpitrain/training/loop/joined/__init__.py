"""A run that jobs join and leave: `--join`, and `fit(trainer, join=folder)`.

    result r  --each member trains-->  its change to round r  --any member: outer step-->  result r + 1

A member is a job that trains synchronously inside. Members meet only in a folder.

    admission.py          who may join
    same_program.py       whether its code computes what the founder's does
    member.py             when a member trains, gives its change, waits, and closes a round
    ledger.py             what closing a round computes
    worker.py             the trainer of a member
    ../../store/rounds.py the files, and why a round has only one result
"""

import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.access import NOTED, Barrier
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import named, spelled
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.engines.agreement import agreed, from_rank_0, gathered_values, path_of_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.notes import notes_on
from mpitrain.nn.omitted_weights import checksum_of
from mpitrain.training.batches.same_data import fingerprint, site_of
from mpitrain.training.description.changes import Change, StoredRun, stored
from mpitrain.training.description.options import Options
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.display import terminal
from mpitrain.training.loop.joined.admission import another_run, read_as_in_run, refuse_differences
from mpitrain.training.loop.joined.ledger import Ledger, Report, Rules
from mpitrain.training.loop.joined.member import Member
from mpitrain.training.loop.joined.same_program import difference_from, readings_of
from mpitrain.training.loop.joined.worker import TrainerWorker, arrays_of
from mpitrain.training.loop.results import final_mean
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.summary import show, summarise
from mpitrain.training.store.checkpoint import FROZEN, Origin, Weights, read, write_weights
from mpitrain.training.store.experiment import Experiment, options_of_program, plain_settings
from mpitrain.training.store.rounds import JOINED, Result, Rounds
from mpitrain.training.store.run_folder import RunFolder, write_whole
from mpitrain.training.store.summary_file import merge_summaries, summary_json
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.world import World


class Known(NamedTuple):
    """What all ranks know of the run that they join."""

    description: StoredRun
    schema: Schema | None
    form: Form | None
    ledger: Ledger
    program: Mapping[str, Any] | None


class Joining:
    """One job's part in the run in a `path`, with the `rule` of `admission.rule_of`. Its methods are collective.

    The command line sets its `options`, which say all that the run is.
    """

    options: Options | None = None

    def __init__(self, world: World, path: str | Path, rule: Mapping[str, Any]):
        self.world, self._rule = world, rule
        self.rounds = agreed(world, partial(Rounds, path_of_rank_0(world, path)))
        self.path = self.rounds.run.path
        self.name = from_rank_0(world, _new_name)
        self._base: Result | None = None

    def look(self, has_begun: bool = False) -> Known | None:
        """Read the newest result, as `Rounds.newest_result` does. Return what the run is; None if it has not begun."""

        def read_newest() -> list[Any] | None:
            self._base = base = self.rounds.newest_result(has_begun)
            if base is None:
                return None
            form, program = base.origin.samples, base.notes.get("program")
            return [base.origin.description, base.schema.decode(), form and form._asdict(), base.ledger, program]

        if (found := from_rank_0(self.world, read_newest)) is None:
            return None
        description, schema, form, ledger, program = found
        form = form and Form(**with_tuples(form))
        return Known(description, Schema.from_json(schema) if schema else None, form, Ledger.of(ledger), program)

    def open(
        self, trainer: BaseTrainer, settings: Any = None, write_others: Callable[[RunFolder], None] = lambda _: None
    ) -> Known:
        """Begin the run with this trainer's model, unless it has begun. `write_others` adds files to a new one."""
        for barriers in gathered_values(self.world, sorted(NOTED)):  # other ranks may have read other files
            NOTED.update(map(Barrier._make, barriers))
        from_rank_0(self.world, self.rounds.make_folder)
        if (known := self.look()) is None:
            rules = self._rules(trainer)
            about, arrays = self._about(trainer, rules), arrays_of(trainer)
            notes = {"program": readings_of(trainer)} if self.options is None else {}
            from_rank_0(self.world, lambda: self._found(trainer, rules, about, arrays, notes, settings, write_others))
            known = self.look(has_begun=True)
            assert known is not None
        return known

    def _rules(self, trainer: BaseTrainer) -> Rules:
        options, frozen = trainer.options, (piece.array for _, piece in trainer.replica.frozen.pieces())
        return Rules(
            **self._rule,
            epochs=options.epochs or 1,
            schedule_steps=options.schedule_steps or 0,
            batch=trainer.global_batch,
            by_samples=options.replica_weights != "equal",
            frozen=from_rank_0(self.world, lambda: f"{checksum_of(frozen)[0]:x}"),
            sites_by_inputs=True,
        )

    def _about(self, trainer: BaseTrainer, rules: Rules) -> Report:
        checksum = site_of if rules.sites_by_inputs else partial(fingerprint, shown=trainer.shown)
        data = from_rank_0(self.world, lambda: checksum(trainer.samples, options=trainer.options))
        sizes = int(trainer.samples.count), trainer.global_batch
        return Report(data, *sizes, str(trainer.seed), held_out=trainer.held_out_count, ranks=self.world.size)

    def _found(
        self,
        trainer: BaseTrainer,
        rules: Rules,
        about: Report,
        arrays: Mapping[str, np.ndarray],
        notes: dict[str, Any],
        settings: Any,
        write_others: Callable[[RunFolder], None],
    ) -> None:
        """Write the first result, on rank 0."""
        end = 2 * rules.every
        ledger = Ledger(self.name, rules, {about.data: about.size})
        ledger = replace(ledger, cursors={about.order: end}, tickets={self.name: (0, end)})
        description = stored(trainer.description, self.options) | {JOINED: True}
        data = fingerprint(trainer.samples, trainer.shown, trainer.options)
        origin = Origin(0, 1, 1, description, trainer.form, data)
        schema = b"" if (own := schema_in(trainer.samples)) is None else own.to_json().encode()
        experiment = Experiment(type(trainer.model).__name__, ledger.steps, settings=plain_settings(settings or {}))
        experiment.options = {} if self.options else options_of_program(description) | dict(self._rule)
        notes = notes | {"inputs": notes_on(trainer.model).input_shapes}
        frozen = {f"{FROZEN}/{name}": one.array.reshape(one.shape) for name, one in trainer.replica.frozen.pieces()}

        def write_all(run: RunFolder) -> None:
            experiment.write(run)
            write_others(run)

        self.rounds.create(Result(0, origin, schema, arrays, ledger.stored(), notes), frozen, write_all)

    def admit(self, trainer: BaseTrainer, known: Known) -> None:
        """Raise `UsageError` unless the trainer is one of the run. Give a program's samples the run's normalisation."""
        own = stored(trainer.description, self.options), self._rules(trainer)
        agreed(self.world, lambda: refuse_differences(self.path, known.description, known.ledger.rules, *own))
        if self._about(trainer, known.ledger.rules).data != next(iter(known.ledger.sizes)):
            self._admit_other_data(trainer, known)
        if known.program and known.ledger.run != self.name and (found := difference_from(known.program, trainer)):
            raise another_run(self.path, Change("the founder's code", found))

    def _admit_other_data(self, trainer: BaseTrainer, known: Known) -> None:
        if trainer.options.class_weights == "balanced":
            raise UsageError(
                f"{spelled('class_weights', 'balanced')}: this job has other data than the founder of {self.path}, and "
                f"would weigh the classes otherwise; expected the same data, or a run without it",
                agreed=True,
            )
        if self.options is None:
            shapes = {name: np.broadcast_to(np.float32(0), shape) for name, shape in trainer._shapes.items()}
            samples = agreed(self.world, lambda: read_as_in_run(trainer, shapes, known.schema, known.form))
            if samples is not trainer.samples:
                trainer.use(samples)

    def train(
        self,
        trainer: BaseTrainer,
        callbacks: Sequence[Callback],
        signals: Signals,
        eval_every: int | None,
        progress: str,
    ) -> dict[str, Any] | None:
        """Take part until the run ends or this member leaves. Return its summary; None if a signal has ended it."""
        world, began, whole = self.world, time.monotonic(), os.path.abspath(self.path)
        known = self.look(has_begun=True)
        assert known is not None
        worker = TrainerWorker(trainer, self.rounds.run, callbacks, signals, known.ledger)
        about = self._about(trainer, known.ledger.rules)
        member = Member(world, self.rounds, self.name, about, worker, self._base, eval_every)
        signals.note(world, "opened", whole, known.ledger.step)
        if world.rank == 0:
            logger.info("%s: %s", self.path, _greeting(self.name, known.ledger))
        worker.call("on_start")
        with worker.training(progress):
            with signals.seen_to():
                has_ended = member.take_part()
            seconds, ledger = time.monotonic() - began, member.ledger
            if ending := signals.note(world, "left", whole, ledger.step, whole if has_ended else ""):
                signals.ending = ending
            if ending and not has_ended:
                if world.rank == 0:
                    signals.answer(f"mpitrain: has left {self.path} at step {ledger.step}; {named('join')} goes on")
                return None
            if not (has_ended and member.has_evaluated_last):
                worker.evaluate(ledger)
        worker._hooks.agree()
        worker.call("on_end")
        summary = summarise(trainer, worker.shares, worker.train_loss, worker.held_out, seconds)
        in_steps = sum(worker.shares.step_seconds)
        summary |= {"training_seconds": in_steps, "resumed_at": 0, "stalls": []}
        summary["final_train_loss"] = final_mean(worker.steps)
        summary |= {"member": {"name": self.name, "rounds": member.counted, "share_in_steps": in_steps / seconds}}
        summary |= {} if worker.stopped is None else {"stopped": worker.stopped}
        if has_ended:
            from_rank_0(self.world, lambda: self._write_end(trainer, member, summary, worker.summary))
        if world.rank == 0 and progress != "none":
            show(terminal(progress), summary, str(self.path), trainer.task)
        return merge_summaries(summary, worker.summary) | {"folder": str(self.path)}

    def _write_end(
        self, trainer: BaseTrainer, member: Member, own: Mapping[str, Any], added: Mapping[str, Any]
    ) -> None:
        """Write the weights and the summary of the ended run, unless another member has. On rank 0."""
        rounds, ledger, score = self.rounds, member.ledger, trainer.task.score
        summary = {name: value for name, value in own.items() if name not in ("member", "stopped")}
        summary |= {"steps": ledger.step, "epochs": ledger.samples / ledger.pool, "exchanges": member.base.number - 1}
        summary |= {"total_seconds": ledger.seconds, "samples_per_second": ledger.samples / ledger.seconds}
        if len(ledger.sizes) > 1 and score.key in ledger.scores:  # this member has seen only its own data
            scores = dict(ledger.scores)
            summary |= {"held_out_samples": scores.pop("held_out"), "details": None, "judged_by": None}
            summary |= {f"test_{name}": value for name, value in scores.items()}
            for key in ("own_score", "worst_own_score"):
                summary |= {key: scores[score.key], f"shown_{key}": score.shown(scores[score.key])}
            summary["shown_score"] = score.shown(scores[score.key])
        rounds.log(ledger.offset, ledger.lines)
        last = rounds.run.checkpoints / str(member.base.number)
        rounds.publish(rounds.run.weights, lambda path: write_weights(path, Weights(read(last))))
        rounds.publish(
            rounds.run.summary, lambda path: write_whole(path, summary_json(merge_summaries(summary, added)))
        )


def with_tuples(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return values that JSON has held, with tuples in the place of its lists."""
    return {name: tuple(one) if isinstance(one, list) else one for name, one in values.items()}


def _greeting(name: str, ledger: Ledger) -> str:
    """Return the line with which a member starts: whether it begins the run, joins it, or finds it ended."""
    if ledger.has_ended:
        return f"the run has ended at step {ledger.step}: there is nothing left to do"
    if ledger.run == name:
        return f"{name} begins the run, which other jobs may join"
    return f"{name} joins at step {ledger.step} of {ledger.steps}"


def _new_name() -> str:
    """Return a name for a member: its host, its job under SLURM, and some random digits."""
    parts = gethostname().partition(".")[0][:40], os.environ.get("SLURM_JOB_ID", "")[:20], os.urandom(4).hex()
    return re.sub(r"[^\w-]", "_", "-".join(filter(None, parts)))
