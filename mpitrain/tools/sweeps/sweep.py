"""A sweep from its start to its end: which trials are left in its folder, their check, and their training."""

import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import agreed, from_rank_0, text_of, texts
from mpitrain.errors import Diverged, UsageError
from mpitrain.tools.sweeps.folder import SweepFolder, SweepRecord
from mpitrain.tools.sweeps.search import Axis, combinations, named
from mpitrain.tools.sweeps.sources import data_of
from mpitrain.tools.sweeps.trials import Groups, Result, Trial, TrialSignals
from mpitrain.training.batches.same_data import data_differ, known_by
from mpitrain.training.command.config import Config
from mpitrain.training.command.config_file import configuration, options_of
from mpitrain.training.command.pretrained import with_model
from mpitrain.training.command.reading import samples_for
from mpitrain.training.store.checkpoint import newest, read_schema
from mpitrain.training.store.folder_lock import unwatch_lock, watch_lock
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import World

OF_THE_JOB = (
    "virtual", "network", "latency", "bandwidth", "trace", "engine", "tuning", "stall_warn", "stall_abort", "run_dir",
    "name", "progress", "explain", "save_every", "keep", "tensorboard",
)  # fmt: skip
"""Fields of `Config` that say where and how a sweep runs. They cannot vary, and may be new when it continues."""

NEW, SAVED, ENDED = range(3)
"""How far a trial has come."""


@dataclass(frozen=True)
class Sweep:
    """A sweep whose options are checked. `job` has those that start its ranks."""

    folder: SweepFolder
    record: SweepRecord
    trials: Sequence[Trial]
    ranks_per_trial: int
    job: Config

    @classmethod
    def of(cls, options: Config, axes: Sequence[Axis], drawn: int | None, ranks: int, folder: Path) -> "Sweep":
        """Return the sweep over `axes`: all combinations, or so many are `drawn`. Each trial has so many `ranks`.

        `UsageError` names the first trial whose options do not go together.
        """
        if ranks < 1:
            raise UsageError(f"--ranks-per-trial {ranks}: expected 1 or more")
        varied = [axis.field for axis in axes]
        first = SweepFolder(folder).first_record()
        if "scale-lr" in first.options:
            options = replace(options, scale_lr=True)
        options = replace(options, replica_weights=options.replica_weights or first.options.get("replica-weights"))
        if "batch" in varied:  # else all trials would have the same
            options = replace(options, global_batch=None)
        chosen, trials = named(axes, combinations(axes, drawn, options.seed)), list[Trial]()
        for name, combination in chosen.items():
            own = {axis.field: value.parsed for axis, value in zip(axes, combination, strict=True)}
            try:
                config = replace(options, **own)
                config = (_with_defaults_of_strategy(config) if first.prefers_strategy else config).completed()
            except UsageError as error:
                raise UsageError(f"{name}: {error}") from None
            alone = replace(config, name=name, progress="none", trace=None, virtual=config.virtual and ranks)
            trials.append(Trial(name, alone, folder / name))
        job = replace(config, seed=options.seed, name=options.name or "sweep")
        if job.virtual is not None and job.slowdowns:  # --slow counts the ranks of each trial
            firsts = range(0, job.virtual - ranks + 1, ranks)
            slow = [f"{first + rank}:{by:f}" for first in firsts for rank, by in job.slowdowns.items() if rank < ranks]
            job = replace(job, slow=",".join(slow))
        unused = [*OF_THE_JOB, *(field for field in varied if field != "seed" or drawn is None)]
        unused += [] if options.graphs else ["graphs"]  # up to 0.5.0, false was the default
        lasting = _typed(replace(options, **{field: getattr(Config(), field) for field in unused}))
        lasting |= {"ranks-per-trial": str(ranks)}
        values = {name: {a.option: v.text for a, v in zip(axes, row, strict=True)} for name, row in chosen.items()}
        record = SweepRecord(lasting, {axis.option: axis.text for axis in axes}, values, first.prefers_strategy)
        return cls(SweepFolder(folder), record, trials, ranks, job)

    def train(self, world: World, signals: TrialSignals) -> list[str]:
        """Train the trials that have not ended, or until a signal comes. Return the errors of those that have failed.

        A trial that diverges has ended, and has not failed. Collective.
        """
        groups, failed = Groups(world, self.ranks_per_trial, signals), list[str]()
        with ExitStack() as at_the_end:
            states = agreed(world, lambda: self._open(at_the_end) if world.rank == 0 else [NEW] * len(self.trials))
            watch_lock(self.folder.path)
            at_the_end.callback(unwatch_lock, self.folder.path)
            states = world.bcast(np.array(states)).tolist()
            new, saved = ([t for t, s in zip(self.trials, states, strict=True) if s == one] for one in (NEW, SAVED))
            begun = [trial for trial, state in zip(self.trials, states, strict=True) if state != NEW]
            if new or saved:
                self._check_sources(world, groups, begun)
            groups.check(new)
            left = [*agreed(world, lambda: [_continued(trial) for trial in saved]), *new]
            tickets = agreed(world, lambda: self._begin(world, len(left), groups) if world.rank == 0 else "")
            groups.train(left, Path(text_of(world, tickets)), partial(self._note, failed))
        groups.close()
        return [line for text in texts(world, "\n".join(failed)) for line in text.splitlines()]

    def _open(self, at_the_end: ExitStack) -> list[int]:
        """Lock the folder, and return how far each trial has come."""
        at_the_end.enter_context(self.folder.locked())
        at_the_end.callback(self.folder.remove_tickets)
        self.folder.check_takes(self.record)
        return [
            ENDED if self.folder.ending(name) else SAVED if RunFolder(self.folder.path / name).saved_steps else NEW
            for name in self.record.trials
        ]

    def _check_sources(self, world: World, groups: Groups, begun: Sequence[Trial]) -> None:
        """Raise `UsageError` if the trials that are left would read other files than those that have `begun`."""
        folder, configs = self.folder, [trial.config for trial in begun]
        known = from_rank_0(world, lambda: list(folder.read_sources()) if begun else [])
        groups.watch(self.trials, folder.path, folder.read_sources if begun else dict)
        changed = from_rank_0(world, lambda: str(groups.sources.changed(configs) or ""))
        remedy = f"; if the change does not concern the samples, remove {folder.sources}" if changed else ""
        paths = from_rank_0(world, lambda: [_saved_data(trial) for trial in begun])
        unknown = {path: trial for path, trial in zip(paths, begun, strict=True) if path and path not in known}
        for path, trial in unknown.items():
            if not changed and _has_other_samples(world, trial):
                changed = path
        if changed:
            raise UsageError(
                f"--folder {folder.path}: {changed} has changed since its trials began, expected the same for all, "
                f"whose results are compared; restore it, or choose another folder{remedy}",
                agreed=True,
            )

    def _begin(self, world: World, left: int, groups: Groups) -> str:
        """Store the sweep, say what starts, and return the folder for the tickets."""
        self.folder.write(self.record)
        self.folder.write_sources(groups.sources.states)
        count, size = len(self.trials), self.ranks_per_trial
        if self.job.progress != "none" and left:
            trials = f"{count} trial{'s' * (count > 1)}" if left == count else f"{left} of {count} trials are left"
            at_once = f"{min(groups.count, left)} at a time, each on {size} rank{'s' * (size > 1)}"
            logger.info("%s in %s: %s", trials, self.folder.path, at_once)
        if left and (idle := world.size % size):
            logger.warning("--ranks-per-trial %d leaves %d of %d ranks without work", size, idle, world.size)
        return str(self.folder.new_tickets())

    def _note(self, failed: list[str], trial: Trial, result: Result) -> None:
        """Record how a trial has ended, and say it on stderr, the only stream that all ranks have."""
        if isinstance(result, Diverged):
            self.folder.note_divergence(trial.name, str(result))
            ends_the_job = not result.agreed and self.ranks_per_trial > 1  # its other ranks cannot be told
            text = "diverged" + " on one rank, which ends the job; the same command trains the others" * ends_the_job
        elif isinstance(result, UsageError):
            failed.append(f"{trial.name}: {result}")
            text = f"failed: {result}"
        else:
            text = "{label} {shown}".format_map(result["judged_by"]) if result.get("judged_by") else "finished"
        if self.job.progress != "none":
            sys.stderr.write(f"{trial.name}: {text}\n")  # in one piece, between the lines of other ranks
            sys.stderr.flush()


def _with_defaults_of_strategy(config: Config) -> Config:
    """Return an old sweep's options, with the defaults that its strategy had then in the place of omitted ones."""
    name, _, settings = config.strategy.removesuffix(")").partition("(")
    if name == "diloco" and not (config.topology or config.compress or "momentum" in settings or "graph" in settings):
        config = replace(config, strategy=f"diloco({','.join(filter(None, (settings, 'momentum=0.9')))})")
    defaults = {name: value for name, value in config.of_strategy.items() if getattr(config, name, "") is None}
    return replace(config, **defaults, scale_lr=config.scale_lr or "lr" in defaults)


def _saved_data(trial: Trial) -> str:
    """Return the path of a trial's data; "" if there is none, or no checkpoint that knows them."""
    assert trial.folder is not None
    return str(data_of(trial.config) or "") if RunFolder(trial.folder).saved_steps else ""


def _has_other_samples(world: World, trial: Trial) -> bool:
    """Return whether the samples of a trial have another fingerprint than its checkpoint has stored. Collective."""
    assert trial.folder is not None
    saved = newest(world, RunFolder(trial.folder))
    if saved is None:
        return False
    config = with_model(world, trial.config, trial.folder)
    samples = samples_for(world, config, trial.folder, agreed(world, lambda: read_schema(saved)))
    return data_differ(world, samples, known_by(world, samples, None, config), saved.origin.data, config)


def _continued(trial: Trial) -> Trial:
    """Return a saved trial with the options that its run has stored: the data have decided some of them."""
    assert trial.folder is not None
    stored = configuration(options_of(trial.folder), RunFolder(trial.folder).config)
    return trial._replace(config=replace(stored, **{field: getattr(trial.config, field) for field in OF_THE_JOB}))


def _typed(options: Config) -> dict[str, str]:
    """Return the options that differ from their defaults, as TOML has them. So later versions may add options."""

    def lines(config: Config) -> Mapping[str, str]:
        return dict(line.partition(" = ")[::2] for line in config.toml().split("\n") if line)

    defaults = lines(Config())
    return {name: value for name, value in lines(options).items() if defaults.get(name) != value}
