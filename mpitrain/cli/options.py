"""Options from files: `--config run.toml`, and the configuration of a run that is continued or used."""

import os
import re
from collections.abc import Sequence
from dataclasses import fields, replace
from functools import cache
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from cyclopts import App, Argument, ArgumentCollection
from cyclopts.config import Dict

from mpitrain.data import NAMES, Form
from mpitrain.data.catalogue import locate
from mpitrain.data.loading.cache import files_of
from mpitrain.data.loading.folders import is_pattern
from mpitrain.data.samples.schema import schema_in
from mpitrain.errors import UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.nn.layer import Layer
from mpitrain.parallel.partition import cut
from mpitrain.parallel.pipeline_schedules import named
from mpitrain.parts import formats, pretrained
from mpitrain.training.command.build import check_suited
from mpitrain.training.command.config import Config, as_typed
from mpitrain.training.command.config_file import check_format, options_of, read_options
from mpitrain.training.command.resuming import without_obsolete
from mpitrain.training.description.fields import OnResume, flag
from mpitrain.training.description.options import AUTO, OPTIONS, DataOptions, FileOptions, Options, unused_options
from mpitrain.training.description.rules import MISSING_RANKS, OTHER_RANKS, Conflict
from mpitrain.training.description.run import Description, Ranks
from mpitrain.training.store.run_folder import RunFolder

ASKED_ANEW = tuple(flag(name)[2:] for name, one in OPTIONS.items() if one.resume is OnResume.ASKED_ANEW)
"""What a resumed run does not take from its file: where it stopped, and which file to write over."""

NOT_WITH_RESUME = {"--config", "--run-dir", "--name"} | {
    flag(name) for name, one in OPTIONS.items() if one.resume is OnResume.FIXED and not one.interchangeable
}
"""The flags that would make it another run, or put it into another folder."""

MOST_RANKS_PER_NODE = 512

SMALL_FILES, SMALL_BYTES = 200, 1 << 23
"""Data up to this size are read by one process before a job starts."""


def from_toml(app: App, commands: tuple[str, ...], arguments: ArgumentCollection) -> None:
    """Give options that the command line leaves open the values of a file, as if they had been typed: of the one that
    `--config` names, and of the run that is continued."""
    config, resume, folder = (_given(arguments, name) for name in ("--config", "--resume", "--folder"))
    if resume is not None:
        for argument in arguments:
            moved = argument.name == "--data" and _given(arguments, "--data") not in NAMES
            if argument.tokens and not moved and argument.name in NOT_WITH_RESUME:
                values = _stored_and_typed(argument, Path(resume))
                raise UsageError(
                    f"{argument.name} cannot change when a run is resumed: {values}; omit it, or start a new run"
                )
    if config is not None:
        _give(app, arguments, Path(os.path.expanduser(config)), f"--config {config}")
    begun = run_with_options(*(None if one is None else Path(one) for one in (resume, folder)))
    if begun is not None:
        check_format(begun)
    if begun is not None and ((path := RunFolder(begun).config).exists() or resume is not None):
        asked = "--folder" if resume is None else "--resume"
        _give(app, arguments, path, f"{asked} {begun}: expected the folder of a run", ASKED_ANEW)


def run_with_options(resume: Path | None, folder: Path | None) -> Path | None:
    """Return the run whose stored options a training takes: a branch has those of --resume until it has its own.

    Raise `UsageError` if the run would be written into a checkpoint.
    """
    if (written := folder or resume) is not None:
        RunFolder(written).check_is_run()
    has_begun = folder is not None and RunFolder(folder).config.exists() and RunFolder(folder).saved
    return folder if resume is None or has_begun else resume


def _stored_and_typed(argument: Argument, run: Path) -> str:
    """Say which value a run has for an option, and which one is typed."""
    name = argument.name[2:].replace("-", "_")
    if name not in OPTIONS or OPTIONS[name].resume is not OnResume.FIXED:
        return "it continues as its config.toml says"
    value = options_of(run).get(argument.name[2:])
    was = Description(caller="command", options=Options()).spelled(name, tuple(value) if type(value) is list else value)
    typed = [argument.tokens[0].keyword or argument.name, *(token.value for token in argument.tokens if token.value)]
    return f"it was saved with {was}, found {' '.join(typed)}"


def _give(app: App, arguments: ArgumentCollection, path: Path, what: str, but: Sequence[str] = ()) -> None:
    """The values of one file, `but` for these options."""
    content = {name: value for name, value in read_options(path, what).items() if name not in but}
    if but and _given(arguments, "--mesh") == AUTO != content.get("mesh"):  # a run had these for its earlier mesh
        content = {name: value for name, value in content.items() if name not in ("microbatches", "pipeline")}
    if _given(arguments, "--batch") is not None:
        content.pop("global-batch", None)
    if isinstance(content.get("target"), list):
        content["target"] = ",".join(content["target"])
    Dict(content, source=str(path))(_WithoutCommands(app), (), arguments)  # type: ignore[arg-type]


class _WithoutCommands:
    """An application of which no option in a file is taken for a command of the same name."""

    def __init__(self, app: App):
        self.app_stack = app.app_stack

    def __contains__(self, name: str) -> bool:
        return False


def _given(arguments: ArgumentCollection, name: str) -> str | None:
    argument = next((argument for argument in arguments if argument.name == name), None)
    return argument.tokens[0].value if argument is not None and argument.tokens else None


class Asked(NamedTuple):
    """What options mean to `mpitrain train`."""

    config: Config
    resume: Path | None
    folder: Path | None


def train_options(arguments: Sequence[str]) -> Asked:
    """Before anything starts or waits in a queue: `UsageError` or `CycloptsError` for the first that is wrong."""
    from mpitrain.cli import app

    _, bound, _ = app.parse_args(["train", *arguments], exit_on_error=False, print_error=False)
    given = bound.arguments
    resume, folder = given.get("resume"), given.get("folder")
    return Asked(checked_options(given.get("options", Config()), run_with_options(resume, folder))[0], resume, folder)


def check_ranks_of_job(
    trainings: Sequence[Asked], nodes: str, ranks_per_node: int | None, ranks_per_trial: int | None = None
) -> None:
    """Raise `UsageError` unless each training can run on every number of `nodes` that SLURM may give to its job.

    If `ranks_per_node` is left to the nodes, some number of them must do. With `ranks_per_trial`, the trainings are the
    trials of a sweep, and each gets so many ranks of the job.
    """

    @cache
    def fault_on(ranks: Ranks) -> UsageError | None:
        for config, resume, folder in trainings:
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
    config, run = asked.config, run_with_options(asked.resume, asked.folder)
    source = locate(config.recipe.data, config.data_dir)
    continues = run is not None and bool(RunFolder(run).saved_steps)  # then its schema says how they are read
    if continues and config.is_published:
        return
    if config.is_published:
        config = pretrained.fetched(config)
    has_tokenizer = pretrained.is_fetched(config) and config.published.other_tokenizer is not None
    if config.tokenizer is not None and not continues and not has_tokenizer:
        formats.definition_of(config.tokenizer)
    if source is None or not (source.exists() or is_pattern(source)) or (not continues and _is_small(source)):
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
    config, dropped = without_obsolete(given, run)
    notes += dropped
    if not stored and not given.is_published and Path(given.model, "config.json").exists():
        notes.append(f"--model {given.model} is the built-in model; for the folder of that name, write ./{given.model}")
    optimiser = config.recipe.optimiser
    unused = [name for name in unused_options(optimiser) if getattr(given, name) and not stored.get(name)]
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
