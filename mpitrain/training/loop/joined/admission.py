"""Who may join a run: what a member must be, and what it must have in common with the founder."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import named, spelled, worded
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import from_rank_0
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.models.task import Task
from mpitrain.parallel.strategies.catalogue import STRATEGIES
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.batches.held_out import holds_out_trained, trains_on_held_out
from mpitrain.training.description.changes import Change, StoredRun, changes
from mpitrain.training.description.fields import declarations
from mpitrain.training.description.options import DataOptions, Options
from mpitrain.training.description.words import OF_THE_EXCHANGE
from mpitrain.training.loop.callbacks import Callback, KeepBest
from mpitrain.training.loop.joined.ledger import Rules
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.weights.initial import schema_of_data
from mpitrain.training.weights.matching import Matching

OUTER = {"diloco": {}, "local": {"outer_lr": 1.0, "momentum": 0.0}}
"""The strategies of a joined run, with the settings of the outer step that they do not have as parameters."""

RULE = ("every", "outer_lr", "momentum")

NOT_WITH_JOIN = (
    "compress",
    "topology",
    "non_iid",
    "average",
    "reproducible",
    "shard",
    "weights",
    "tensorboard",
    "profile",
    "save_every",
    "patience",
)

PER_MEMBER = frozenset(
    (
        *declarations(DataOptions),
        "data",
        "batch",
        "global_batch",
        "seed",
        "eval_samples",
        "init_weights",
        "reinitialise",
        "replica_weights",
    )
)
"""The options of a description that are not compared. command/joining.py compares the first, and `Rules` the last."""

NO_SURVIVING = "--survive: expected none with --join; a job that has failed can join again"


def rule_of(making: Maker, options: Options) -> dict[str, Any]:
    """Return the length of a round and the outer step of a strategy. Raise `UsageError` unless such a job can join."""
    join = named("join")
    for name in NOT_WITH_JOIN:
        if getattr(options, name) not in (getattr(Options, name), False, "none"):
            raise UsageError(f"{spelled(name, getattr(options, name))}: expected none with {join}; omit it")
    if options.mesh == "auto" or any(size > 1 for side, size in options.sides.items() if side != "data"):
        raise UsageError(f"{spelled('mesh', options.mesh)}: expected only data parallel ranks with {join}; omit it")
    if current_attempt() is not None:
        raise UsageError(NO_SURVIVING)
    kind = next((name for name in OUTER if making.kind is STRATEGIES[name]), None)
    if kind is None:
        expected = f"{spelled('strategy', 'diloco')} or {spelled('strategy', 'local')}"
        raise UsageError(f"{join}: jobs meet once in many steps, so expected {expected}; add one of these")
    for name in making.arguments.keys() - {*RULE, *OF_THE_EXCHANGE}:
        raise UsageError(f"{kind}({name}=...): expected none with {join}; omit it")
    parameters = inspect.signature(making.kind).parameters
    defaults = {name: parameters[name].default for name in RULE if name in parameters} | OUTER[kind]
    adapts = kind == "diloco" and making.arguments.keys().isdisjoint(RULE[1:])
    return {name: making.arguments.get(name, defaults[name]) for name in RULE} | {"adapts": adapts}


def check_program(trainer: BaseTrainer, callbacks: Sequence[Callback]) -> None:
    """Raise `UsageError` unless a program's trainer and callbacks can be those of a member."""
    run = trainer.description
    if run.own_step or run.stream:
        found = "a StepTrainer" if run.own_step else "a Stream"
        raise UsageError(f"join=: expected a Trainer with samples that can be counted, found {found}")
    if any(isinstance(one, KeepBest) and type(one) is not KeepBest for one in callbacks):
        raise UsageError(
            "KeepBest: expected no subclass of it with join=, since members choose the best weights together"
        )


def best_by(task: Task, callbacks: Sequence[Callback]) -> tuple[str, int]:
    """Return the held-out result that chooses the best weights, and 1 if higher is better, else -1.

    That is the result which `KeepBest` names; without one, the task's score.
    """
    own = task.judged_by.key if task.higher_is_better(task.judged_by.key) is not None else "loss"
    keeper = next((one for one in callbacks if isinstance(one, KeepBest)), KeepBest(own))
    is_higher = task.higher_is_better(keeper.metric) if keeper.mode is None else keeper.mode == "max"
    names = dict.fromkeys(("loss", task.score.key, *(one.name for one in task.metrics)))
    if is_higher is None or keeper.metric not in names:
        raise UsageError(f"KeepBest({keeper.metric!r}): expected one of {', '.join(names)} with join=, and its mode")
    return keeper.metric, 1 if is_higher else -1


def refuse_shared_rows(trainer: BaseTrainer, path: Path, splits: Sequence[Mapping[str, Any]]) -> None:
    """Raise `UsageError` if this member holds out samples that others train on, or the other way round. Collective.

    `splits` are those of the other sites of the run in `path`, and of the runs that have given its first weights.
    """
    found = ""
    if holds_out_trained(trainer.world, trainer.samples, splits):
        found = f"{path} has trained on many samples that this job holds out"
    elif from_rank_0(trainer.world, lambda: trains_on_held_out(trainer.samples, splits)):
        found = f"this job would train on many samples that {path} holds out"
    if found:
        raise UsageError(
            f"{trainer.batches.name}: {found}, expected none; keep the data in their old order, with new samples at "
            f"the end, and give no sample to two sites",
            agreed=True,
        )


def refuse_differences(path: Path, theirs: StoredRun, own: StoredRun, *rules: Rules) -> None:
    """Raise `UsageError` for the first thing in which a job differs from the run in `path`; also by both `rules`."""
    for change in chain(changes(_common(theirs), _common(own)), _rule_changes(*rules) if rules else ()):
        raise another_run(path, change)


def another_run(path: Path, change: Change) -> UsageError:
    """Return the error for a job that differs from the run in `path` by a `change`."""
    return UsageError(
        f"{path} holds another run: its members train with {change.was}, found {change.now}; give this job the same, "
        f"or choose another folder",
        agreed=True,
    )


def _common(run: StoredRun) -> StoredRun:
    return {**run, "options": {name: value for name, value in run["options"].items() if name not in PER_MEMBER}}


def _rule_changes(theirs: Rules, own: Rules) -> Iterator[Change]:
    both = theirs, own
    for name in RULE:
        if getattr(theirs, name) != getattr(own, name):
            yield Change.of(f"{name}={getattr(one, name)} in the strategy" for one in both)
    if theirs.adapts and not own.adapts:  # the other way round, the run may have begun with earlier defaults
        yield Change("diloco's default outer step", "outer_lr or momentum in the strategy")
    if theirs.length_option != own.length_option:  # of two lengths, the longer one counts
        yield Change.of(spelled(one.length_option, getattr(one, one.length_option)) for one in both)
    if (theirs.metric, theirs.sign) != (own.metric, own.sign):
        yield Change.of(f"the {'highest' if one.sign > 0 else 'lowest'} {one.metric} as the best" for one in both)
    if theirs.by_samples != own.by_samples:
        yield Change.of(spelled("replica_weights", "samples" if one.by_samples else "equal") for one in both)
    if theirs.frozen != own.frozen:
        yield Change("certain frozen weights", f"others, as by another {worded('--seed', 'seed')} or pretrained model")


def read_as_in_run(trainer: BaseTrainer, shapes: Mapping[str, Any], schema: Schema | None, form: Any) -> Any:
    """Return a program's samples with the normalisation of a run that has this `schema` and this `form` of data.

    `shapes` has stand-ins for the run's weights. Raise `UsageError` if the samples number anything otherwise.
    """
    matched = Matching(trainer.model, shapes, schema_of_data(schema, form), trainer.samples)
    if matched.changed or matched.drawn:
        raise UsageError(
            f"{trainer.batches.name}: expected the columns, categories and classes of the run, in its order; "
            f"{'; '.join(matched.notes) or 'found others'}; give each member the same"
        )
    if trainer.world.rank == 0:
        for warning in matched.warnings:
            logger.warning("%s", warning)
    return matched.samples
