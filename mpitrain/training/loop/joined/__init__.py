"""A run that jobs join and leave: `--join`, and `fit(trainer, join=folder)`.

    result r  --each member trains-->  its change to round r  --any member: outer step-->  result r + 1

A member is a job that trains synchronously inside. Members meet only in a folder.

    admission.py          who may join
    same_program.py       whether its code computes what the founder's does
    units.py              whether its data have the founder's units
    member_loop.py        the ordinary loop of `fit`, as a member runs it
    member.py             when a member trains, gives its change, waits, and closes a round
    closing.py            what closing a round computes
    ledger.py             the plain values of a result
    ../../store/rounds.py the files, and why a round has only one result
    ../../store/signs.py  how a member shows that it lives
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.access import NOTED, Barrier
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import spelled
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.engines.agreement import agreed, from_rank_0, gathered_values, path_of_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.notes import notes_on
from mpitrain.nn.omitted_weights import checksum_of
from mpitrain.training.batches.held_out import held_out_marks, split_of, with_earlier
from mpitrain.training.batches.same_data import fingerprint, site_of
from mpitrain.training.description.changes import Change, StoredRun, stored, with_tuples
from mpitrain.training.description.options import Options, every
from mpitrain.training.loop.callbacks import Callback, KeepBest
from mpitrain.training.loop.joined.admission import RULE, another_run, best_by, read_as_in_run, refuse_differences
from mpitrain.training.loop.joined.ledger import Ledger, Report, Rules
from mpitrain.training.loop.joined.member import Member
from mpitrain.training.loop.joined.member_loop import MemberLoop, arrays_of
from mpitrain.training.loop.joined.same_program import difference_from, readings_of
from mpitrain.training.loop.joined.units import ANY_UNITS, Ranges, other_unit, ranges_of
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.start import OpenFolder
from mpitrain.training.loop.steps import Periods
from mpitrain.training.store.checkpoint import FROZEN, Origin
from mpitrain.training.store.experiment import Experiment, options_of_program, plain_settings
from mpitrain.training.store.rounds import JOINED, Result, Rounds
from mpitrain.training.store.run_folder import RunFolder, write_whole
from mpitrain.training.store.summary_file import merge_summaries, summary_json, without_added
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.world import World


class Known(NamedTuple):
    """What all ranks know of the run that they join."""

    description: StoredRun
    schema: Schema | None
    form: Form | None
    ledger: Ledger
    program: Mapping[str, Any] | None
    ranges: Ranges


class Joining:
    """One job's part in the run in a `path`, with the `rule` of `admission.rule_of`. Its methods are collective.

    The command line sets its `options`, which say all that the run is.
    """

    options: Options | None = None

    def __init__(self, world: World, path: str | Path, rule: Mapping[str, Any], callbacks: Sequence[Callback] = ()):
        self.world = world
        self._rule = rule
        self._callbacks = callbacks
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
            form = base.origin.samples
            notes = base.notes.get("program"), base.notes.get("ranges", {})
            return [base.origin.description, base.schema.decode(), form and form._asdict(), base.ledger, *notes]

        if (found := from_rank_0(self.world, read_newest)) is None:
            return None
        description, schema, form, ledger, *notes = found
        form = form and Form(**with_tuples(form))
        return Known(description, Schema.from_json(schema) if schema else None, form, Ledger.of(ledger), *notes)

    def open(
        self, trainer: BaseTrainer, settings: Any = None, write_others: Callable[[RunFolder], None] = lambda _: None
    ) -> Known:
        """Begin the run with this trainer's model, unless it has begun. `write_others` adds files to a new one."""
        for barriers in gathered_values(self.world, sorted(NOTED)):  # other ranks may have read other files
            NOTED.update(map(Barrier._make, barriers))
        from_rank_0(self.world, self.rounds.make_folder)
        if (known := self.look()) is None:
            rules = self._rules(trainer)
            about = self._about(trainer, rules)
            arrays = arrays_of(trainer)
            notes = {"program": readings_of(trainer)} if self.options is None else {}
            from_rank_0(self.world, lambda: self._found(trainer, rules, about, arrays, notes, settings, write_others))
            known = self.look(has_begun=True)
            assert known is not None
        return known

    def _rules(self, trainer: BaseTrainer) -> Rules:
        options = trainer.options
        frozen = (piece.array for _, piece in trainer.replica.frozen.pieces())
        metric, sign = agreed(self.world, lambda: best_by(trainer.task, self._callbacks))
        return Rules(
            **self._rule,
            epochs=options.epochs or 1,
            schedule_steps=options.schedule_steps or 0,
            batch=trainer.global_batch,
            by_samples=options.replica_weights != "equal",
            frozen=from_rank_0(self.world, lambda: f"{checksum_of(frozen)[0]:x}"),
            sites_by_inputs=True,
            metric=metric,
            sign=sign,
        )

    def _about(self, trainer: BaseTrainer, rules: Rules) -> Report:
        checksum = site_of if rules.sites_by_inputs else partial(fingerprint, shown=trainer.shown)
        data = from_rank_0(self.world, lambda: checksum(trainer.samples, options=trainer.options))
        sizes = int(trainer.samples.count), trainer.global_batch
        length = getattr(trainer.options, rules.length_option) or 1
        return Report(
            data, *sizes, str(trainer.seed), held_out=trainer.held_out_count, ranks=self.world.size, length=length
        )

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
        ledger = Ledger(
            self.name, rules, {about.data: about.size}, cursors={about.order: end}, tickets={self.name: (0, end)}
        )
        description = stored(trainer.description, self.options) | {JOINED: True}
        data = fingerprint(trainer.samples, trainer.shown, trainer.options)
        origin = Origin(0, 1, 1, description, trainer.form, data)
        schema = b"" if (own := schema_in(trainer.samples)) is None else own.to_json().encode()
        experiment = Experiment(type(trainer.model).__name__, ledger.steps, settings=plain_settings(settings or {}))
        shown = {name: self._rule[name] for name in (RULE[:1] if rules.adapts else RULE)}
        experiment.options = {} if self.options else options_of_program(description) | shown
        split = _split_of_site(trainer, about, with_earlier(trainer.main_learner.split_at_start))
        ranges = ranges_of(trainer.samples, trainer.options)
        notes = notes | {"inputs": notes_on(trainer.model).input_shapes, "split": split, "ranges": ranges}
        frozen = {f"{FROZEN}/{name}": one.array.reshape(one.shape) for name, one in trainer.replica.frozen.pieces()}

        def write_all(run: RunFolder) -> None:
            experiment.write(run)
            write_others(run)

        self.rounds.create(Result(0, origin, schema, arrays, ledger.stored(), notes), frozen, write_all)

    def admit(self, trainer: BaseTrainer, known: Known) -> None:
        """Raise `UsageError` unless the trainer is one of the run. Give a program's samples the run's normalisation."""
        rules = self._rules(trainer)
        if not any(isinstance(one, KeepBest) for one in self._callbacks):
            rules = rules._replace(metric=known.ledger.rules.metric, sign=known.ledger.rules.sign)
        own = stored(trainer.description, self.options)
        agreed(self.world, lambda: refuse_differences(self.path, known.description, own, known.ledger.rules, rules))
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
        if os.environ.get(ANY_UNITS) == "1":
            return
        if found := from_rank_0(
            self.world, lambda: other_unit(known.ranges, ranges_of(trainer.samples, trainer.options))
        ):
            raise UsageError(
                f"{trainer.batches.name}: {found}, as at the site that has begun {self.path}; convert it to that "
                f"unit; if it has that unit, set {ANY_UNITS}=1, but such a range may harm the model",
                agreed=True,
            )

    def train(self, trainer: BaseTrainer, signals: Signals, options: Options) -> dict[str, Any] | None:
        """Take part until the run ends or this member leaves. Return its summary; None if a signal has ended it.

        `options` say how often to evaluate, how many results to keep, and how to show the progress.
        """
        world = self.world
        folder = OpenFolder(self.rounds.run, None, world.now(), self.options)
        known = self.look(has_begun=True)
        assert known is not None
        about = self._about(trainer, known.ledger.rules)
        about = replace(about, keep=options.keep, split=from_rank_0(world, lambda: _split_of_site(trainer, about)))
        make_member = partial(
            Member, world, self.rounds, self.name, about, base=self._base, eval_every=options.eval_every
        )
        callbacks = [one for one in self._callbacks if not isinstance(one, KeepBest)]
        schedule = trainer.batches.last, trainer.batches.steps
        try:
            loop = MemberLoop(trainer, folder, callbacks, make_member)
            member = loop.member
            signals.note(world, "opened", os.path.abspath(self.path), member.ledger.step)
            if world.rank == 0:
                logger.info("%s: %s", self.path, _greeting(self.name, member.ledger))
            summary = loop.run_to_end(signals, Periods(None, every("10m")), options.keep, options.progress, False)
        finally:
            trainer.batches.end_at(*schedule)
        has_ended = summary is not None and member.ledger.has_ended
        if summary is not None and has_ended:
            from_rank_0(world, lambda: self._write_end(trainer, member, without_added(summary), loop.summary))
        signals.ending = folder.note_left(
            world, signals, member.ledger.step + member.has_given, {} if has_ended else None
        )
        return summary and summary | {"folder": str(self.path)}

    def _write_end(
        self, trainer: BaseTrainer, member: Member, own: Mapping[str, Any], added: Mapping[str, Any]
    ) -> None:
        """Write the weights and the summary of the ended run, unless another member has. On rank 0."""
        rounds = self.rounds
        ledger = member.ledger
        score = trainer.task.score
        number = member.base.number
        summary = {name: value for name, value in own.items() if name not in ("member", "stopped")}
        summary |= {"steps": ledger.step, "epochs": ledger.samples / ledger.pool, "exchanges": number - 1}
        summary |= {"total_seconds": ledger.seconds, "samples_per_second": ledger.samples / ledger.seconds}
        if len(ledger.sizes) > 1 and score.key in ledger.scores:  # this member has seen only its own data
            scores = dict(ledger.scores)
            summary |= {"held_out_samples": scores.pop("held_out"), "details": None, "judged_by": None}
            summary |= {f"test_{name}": value for name, value in scores.items()}
            for key in ("own_score", "worst_own_score"):
                summary |= {key: scores[score.key], f"shown_{key}": score.shown(scores[score.key])}
            summary["shown_score"] = score.shown(scores[score.key])
        rounds.announce(member.base)
        last = rounds.run.checkpoints / str(number)
        rounds.publish(number, rounds.run.weights, partial(member.worker.write_weights, last))
        content = summary_json(merge_summaries(summary, added))
        rounds.publish(number, rounds.run.summary, lambda path: write_whole(path, content))


def _split_of_site(trainer: BaseTrainer, about: Report, earlier: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Return the `split_of` a member's samples, with the name of its site; nothing if they have no checksums."""
    split = split_of(trainer.samples, earlier)
    marks = {"held_out_marks": held_out_marks(trainer.samples)} if split.get("marks") else {}
    return split and split | marks | {"site": about.data}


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
