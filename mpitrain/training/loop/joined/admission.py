"""Who may join a run: what a member must be, and what it must have in common with the founder."""

import inspect
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import named, spelled, worded
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.parallel.strategies.catalogue import STRATEGIES
from mpitrain.parallel.strategies.maker import Maker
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
    "keep",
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
    return {name: making.arguments.get(name, defaults[name]) for name in RULE}


def check_program(trainer: BaseTrainer, callbacks: Sequence[Callback]) -> None:
    """Raise `UsageError` unless a program's trainer and callbacks can be those of a member."""
    run = trainer.description
    if run.own_step or run.stream:
        found = "a StepTrainer" if run.own_step else "a Stream"
        raise UsageError(f"join=: expected a Trainer with samples that can be counted, found {found}")
    if any(isinstance(one, KeepBest) for one in callbacks):
        raise UsageError("KeepBest: expected none with join=, since each member has its own results; omit it")


def refuse_differences(path: Path, theirs: StoredRun, rules: Rules, own: StoredRun, own_rules: Rules) -> None:
    """Raise `UsageError` for the first thing in which this job differs from the run in `path`."""
    found = [*changes(_common(theirs), _common(own)), *_rule_changes(rules, own_rules)]
    if found:
        raise another_run(path, found[0])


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
    lengths = [("schedule_steps", one.schedule_steps) if one.schedule_steps else ("epochs", one.epochs) for one in both]
    if lengths[0] != lengths[1]:
        yield Change.of(spelled(*one) for one in lengths)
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
