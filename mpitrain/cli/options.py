"""Checks the options of a training before a job starts, and changes those of a run for other data."""

import os
import re
from collections.abc import Sequence
from contextlib import redirect_stderr
from dataclasses import fields, replace
from functools import cache
from inspect import BoundArguments
from io import StringIO
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from mpitrain.base.messages.spelling import flag
from mpitrain.cli.option_files import run_with_options
from mpitrain.cli.parser import parser
from mpitrain.data import Form
from mpitrain.data.catalogue import locate
from mpitrain.data.loading.cache import files_of
from mpitrain.data.loading.folders import is_pattern
from mpitrain.data.samples.schema import schema_in
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.nn.layer import Layer
from mpitrain.parallel.partition import cut
from mpitrain.parallel.pipeline_schedules import named
from mpitrain.training.command.build import check_suited
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.config_file import options_of
from mpitrain.training.command.resuming import without_obsolete
from mpitrain.training.description.options import DataOptions, FileOptions, unused_options
from mpitrain.training.description.rules import MISSING_RANKS, OTHER_RANKS, Conflict
from mpitrain.training.description.run import Ranks
from mpitrain.training.store.run_folder import RunFolder

MOST_RANKS_PER_NODE = 512

SMALL_FILES, SMALL_BYTES = 200, 1 << 23
"""Data up to this size are read by one process before a job starts."""


class Asked(NamedTuple):
    """What options mean to `mpitrain train`."""

    config: Config
    resume: Path | None
    folder: Path | None
    join: Path | None = None


def parsed_ahead(command: str, arguments: Sequence[str]) -> BoundArguments:
    """Parse the arguments of a command that ranks will run. Its notes are left to them."""
    with redirect_stderr(StringIO()):
        return parser().parse_args([command, *arguments], exit_on_error=False, print_error=False)[1]


def train_options(arguments: Sequence[str]) -> Asked:
    """Before anything starts or waits in a queue: `UsageError` or `CycloptsError` for the first that is wrong."""
    given = parsed_ahead("train", arguments).arguments
    resume, folder = given.get("resume"), given.get("folder")
    config = checked_options(given.get("options", Config()), run_with_options(resume, folder))[0]
    if given.get("join") is not None:
        check_join(config, resume, folder)
    return Asked(config, resume, folder, given.get("join"))


def check_join(config: Config, resume: Path | None, folder: Path | None) -> None:
    """Raise `UsageError` unless a training with these options can join a run."""
    from mpitrain.training.command.joining import check_joining

    if resume is not None or folder is not None:
        raise UsageError(f"{'--resume' if resume else '--folder'}: expected none with --join, which names the run")
    check_joining(config)


def check_ranks_of_job(
    trainings: Sequence[Asked], nodes: str, ranks_per_node: int | None, ranks_per_trial: int | None = None
) -> None:
    """Raise `UsageError` unless each training can run on every number of `nodes` that SLURM may give to its job.

    If `ranks_per_node` is left to the nodes, some number of them must do. With `ranks_per_trial`, the trainings are the
    trials of a sweep, and each gets so many ranks of the job.
    """

    @cache
    def fault_on(ranks: Ranks) -> UsageError | None:
        for config, resume, folder, _ in trainings:
            in_one_process = config.virtual is not None and ranks.size == 1
            try:
                run = run_with_options(resume, folder)
                without_obsolete(config, run, Ranks(config.virtual or 1) if in_one_process else ranks)
            except UsageError as error:
                return error if ranks_per_trial is None else UsageError(f"{config.name}: {error}")
        return None

    def fault_of_job(count: int, per_node: int) -> UsageError | None:
        size = count * per_node
        if ranks_per_trial is None:
            return fault_on(Ranks(size, count > 1))
        if size < ranks_per_trial:
            is_virtual = size == 1 and trainings[0].config.virtual is not None
            return None if is_virtual else UsageError(f"--ranks-per-trial {ranks_per_trial}: expected at most {size}")
        working = size - size % ranks_per_trial  # in groups of neighbours, which may reach beyond the first node
        return fault_on(Ranks(ranks_per_trial, working > per_node and per_node % ranks_per_trial != 0))

    if ranks_per_trial is not None and (fault := fault_on(Ranks(ranks_per_trial))):
        raise UsageError(f"--ranks-per-trial {ranks_per_trial}: {fault}")
    counts, lines = _node_counts(nodes), []
    for per_node in range(1, MOST_RANKS_PER_NODE + 1) if ranks_per_node is None else [ranks_per_node]:
        found = next(((count, fault) for count in counts if (fault := fault_of_job(count, per_node))), None)
        if found is None:
            return
        count, fault = found
        lines.append(f"--nodes {nodes}: on {count} of them with {per_node} rank{'s' * (per_node > 1)} each, {fault}")
        wants_more = isinstance(fault, Conflict) and fault.rule.other in (MISSING_RANKS, OTHER_RANKS)
        if not wants_more and ranks_per_trial is None:
            break
    raise UsageError(lines[0])


def fits_fewer_ranks(config: Config, ranks: int) -> bool:
    """Return whether a training can go on with so many `ranks`. Of its mesh, only the data dimension may shrink."""
    if config.non_iid not in (None, "none"):  # each replica has samples of its own
        return False
    try:
        fitted, _ = without_obsolete(config, None, Ranks(ranks), restarts=True)
    except UsageError:
        return False
    return all(fitted.sides.get(side, 1) == size for side, size in config.sides.items() if side != "data")


def _node_counts(nodes: str) -> list[int]:
    """Return the numbers that sbatch's --nodes allows, such as 2, 2-4, 2-8:2 or 2,4,8. None of any other text."""
    if found := re.fullmatch(r"(\d{1,6})-(\d{1,6})(?::([1-9]\d{0,5}))?", nodes):
        return list(range(max(1, int(found[1])), int(found[2]) + 1, int(found[3] or 1)))
    return list(map(int, nodes.split(","))) if re.fullmatch(r"[1-9]\d{0,5}(,[1-9]\d{0,5})*", nodes) else []


def check_data(asked: Asked) -> None:
    """Raise `UsageError` for what is wrong with small data, before any rank starts or waits in a queue.

    Of large ones it only checks that they are there: all ranks prepare them together. A published model and a tokenizer
    are downloaded now, since compute nodes may have no network.
    """
    config, run = asked.config, asked.join or run_with_options(asked.resume, asked.folder)
    source = locate(config.recipe.data, config.data_dir)
    continues = run is not None and bool(RunFolder(run).saved_steps)  # then its schema says how they are read
    if continues and config.is_published:
        return
    has_tokenizer = False
    if config.is_published:
        from mpitrain.training.command.pretrained import fetched

        config = with_model = fetched(config)
        has_tokenizer = with_model.published.other_tokenizer is not None
    if config.tokenizer is not None and not continues and not has_tokenizer:
        from mpitrain.data.text.tokenizer import definition_of

        definition_of(config.tokenizer)
    is_checked = source is not None and not (continues or asked.join) and _is_small(source)  # a run has its schema
    if source is None or not (source.exists() or is_pattern(source)) or is_checked:
        samples = config.load(runs=None if run is None else run.absolute().parent)
        config = config.suited(samples)
        check_suited(config, samples)
        if config.sides.keys() - {"data"}:
            _check_cut(config, config.build_network(Form.of(samples), schema_in(samples)))


def _check_cut(config: Config, network: Layer) -> None:
    """Raise `UsageError` if the mesh cannot share the network, on however many ranks."""
    groups = {side: SimpleNamespace(rank=0, size=size) for side, size in config.sides.items()}
    cut(network, {}, groups, config.stages, named(config.pipeline or "1f1b").parts if config.stages > 1 else 1)


def _is_small(source: Path) -> bool:
    try:
        files = [source / name for name in islice(files_of(source), SMALL_FILES + 1)]
        return len(files) <= SMALL_FILES and sum(file.stat().st_size for file in files) <= SMALL_BYTES
    except OSError:
        return True  # to read them says what is wrong


def checked_options(given: Config, run: Path | None) -> tuple[Config, list[str]]:
    """Return the completed options of a training, and a line for each one that has no effect and is dropped.

    `run` is the folder in which the training continues or starts, if the user has named one. `UsageError` names the
    first option that is wrong.
    """
    stored = options_of(run) if run is not None and RunFolder(run).config.exists() else {}
    notes, launched = [], environment_rank(os.environ)
    if given.virtual is not None and stored.get("virtual") == given.virtual and launched and launched.size != 1:
        notes.append(f"{as_typed(given, 'virtual')} of the run is dropped: it continues on real ranks")
        given = replace(given, virtual=None, network=None)
    if given.engine == stored.get("engine") == "solo" and launched and launched.size != 1:
        notes.append(f"{as_typed(given, 'engine')} of the run is dropped: it continues on several ranks")
        given = replace(given, engine="auto")
    config, dropped = without_obsolete(given, run)
    notes += dropped
    if not stored and not given.is_published and Path(given.model, "config.json").exists():
        notes.append(f"--model {given.model} is the built-in model; for the folder of that name, write ./{given.model}")
    optimiser = config.recipe.optimiser
    unused = [name for name in unused_options(optimiser) if getattr(given, name) and not stored.get(name)]
    if given.schedule_steps and given.epochs not in (None, stored.get("epochs")):
        notes.append(f"--epochs is ignored: {as_typed(given, 'schedule_steps')} is the length of the training")
    return config, notes + [f"{flag(name)} is ignored: {optimiser} does not take it" for name in unused]


def with_other_data(config: Config, data: str | None, data_dir: Path | None, options: FileOptions) -> Config:
    """Return the configuration of a run with the data and the options of files that `eval` or `predict` are given.

    Other data get none of the run's options for data: its schema says all that they have decided.
    """
    if data is not None:
        unset: dict[str, Any] = {field.name: None for field in fields(DataOptions) if field.name != "sequence"}
        config = replace(config, **unset, data=data, data_dir=None, augment=None, progress="auto")
    given: dict[str, Any] = vars(options) | {"data_dir": data_dir}
    given = {name: value for name, value in given.items() if value is not None}
    return replace(config, **given).completed() if given or data is not None else config
