"""A run's folder: what is written where, by rank 0 alone.

    runs/20261123-152117-mlp/
        config.toml           complete: `--config` of it runs the same again
        mpitrain.json         what tells it from other runs: see experiment.py
        metrics.jsonl         a line for each step, epoch, evaluation and failure, each flushed; see metric_fields.py
        tensorboard/          the metrics once more, with --tensorboard
        timeline.json         what each rank did when, in some of the steps; Perfetto opens it
        calls/                the last calls of each node's ranks, for `mpitrain autopsy`; removed if the run ends well
        checkpoints/          what --resume continues from; see checkpoint.py
        frozen/               frozen weights that are constant, once for the checkpoints and the next two files
        weights.safetensors   the other parameters by name, of a run that has ended
        best.safetensors      the same at the best evaluation; its metadata say which that was
        summary.json          the run in numbers
        pretrained/           of a published model: its config.json, tokenizer and preprocessor, without weights
        stored_topology/      a copy of the file of edges or the matrix that --topology names, for --resume
        .lock                 while the run is running, and after it was killed
        .lock-job             while `run --survive` has the run, also between its attempts
        state/                only in runs of format 1: their checkpoint; once they are resumed, all their files

Files appear whole or not at all: they are written under another name and then renamed. A new kind of file needs
an entry in `FILE_OF_A_RUN` of mpitrain/base/files/output_checks.py, so that no command's output replaces it.
In a run that jobs join, all of them write: see rounds.py.
"""

import errno
import json
import os
import re
import shutil
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any, Self, TextIO

from mpitrain.base.files import FAULTS, parsing, private_name, read, write_at_once
from mpitrain.base.files.access import NOTED, restrict
from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.base.messages.log import logger
from mpitrain.base.process.children import disable, in_children
from mpitrain.collectives.graphs import is_graph_file
from mpitrain.engines.perfetto import HEAD as TIMELINE_BEGIN
from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import is_failure
from mpitrain.training.description.options import Options
from mpitrain.training.store.backlog import LARGEST, Backlog
from mpitrain.training.store.damage import FILE_SYSTEM, MISSING, REMEDIES, Damaged, checking, reading
from mpitrain.training.store.folder_lock import (
    JOB_LOCK,
    LOCK,
    SLURM_LOCK,
    FolderLock,
    check_attempt,
    is_restarting,
    unwatch_lock,
)
from mpitrain.training.store.formats import refuse_newer
from mpitrain.training.store.metric_fields import EVENTS, KINDS, TEXTS
from mpitrain.training.store.summary_file import summary_json
from mpitrain.training.upgrade.migrations import FORMAT1_FILE, FORMAT1_FOLDER, UNREADABLE, format1_step

MANIFEST = "manifest.json"
"""In the folder of a checkpoint once all else is there."""

SCHEMA = "schema.json"

FROZEN_FOLDER = "frozen"

RANK_FILE = re.compile(r"\d+(-[0-9a-f]{8})?\.safetensors(\.unfinished)?")
"""A file that a rank has written, or has begun to write."""

UNSEALED = re.compile(
    r"\d+(/(\d+(-[0-9a-f]{8})?\.safetensors(\.unfinished)?|(manifest|schema)\.json\.unfinished|schema\.json))?"
)
"""What a run that was killed in its first save leaves below checkpoints/."""

KEPT_NAMED = 20
"""The most steps of kept checkpoints that a message names."""

SWEEP = "sweep.json"
"""The file by which the folder of a sweep is known."""

LINES_BEGIN = tuple(f'{{"kind": "{kind}"'.encode() for kind in KINDS)
EVENTS_BEGIN = tuple(f'{{"kind": "{kind}"' for kind in EVENTS)


BEST = "mpitrain.best"
"""The key in the metadata of the best weights."""


def about_best(path: Path) -> dict[str, Any]:
    """Return the metric, value, step, epoch and loss of a file of best weights; nothing if it is missing or not ours.

    The loss is None if nothing was held out, or if 0.3.0 has written the file.
    """
    try:
        with checking(path, "", *UNREADABLE):
            about = json.loads(map_safetensors(path).about[BEST])
            kinds = {"metric": str, "value": float, "step": int, "epoch": int}
            found = {name: kind(about[name]) for name, kind in kinds.items()}
            return found | {"loss": None if about.get("loss") is None else float(about["loss"])}
    except Damaged:
        return {}


def sealed_in(folder: Path) -> dict[int, Path]:
    """Return the checkpoints in a folder that have a manifest, by step. Raise `UsageError` if the system does not say.

    `glob` would hide such an error, and with it a checkpoint.
    """
    names: list[str] = []
    with suppress(*MISSING), reading(folder):
        names = os.listdir(folder)
    return {int(name): folder / name for name in names if name.isdecimal() and is_there(folder / name / MANIFEST)}


def is_there(path: Path) -> bool:
    """Return whether a file exists. Raise `UsageError` if the system does not say."""
    with reading(path):
        return path.exists()


def _run_around(path: Path) -> tuple[Path, int | None]:
    """Return the run and the step of a path such as RUN/checkpoints/24; any other path with None."""
    whole = path if path.parent.name else Path(os.path.abspath(path))
    if whole.name.isdecimal() and whole.parent.name == "checkpoints":
        is_gone = not os.path.exists(path) and sealed_in(whole.parent)
        if is_gone or os.path.exists(path / MANIFEST):
            return whole.parent.parent, int(whole.name)
    return path, None


class _Inside:
    """An attribute of a `RunFolder`: the path of the file or folder with this `name` in it."""

    def __init__(self, name: str):
        self._name = name

    def __get__(self, run: "RunFolder", kind: object = None) -> Path:
        return run.path / self._name


class RunFolder:
    """The files of the run in a `path`. If that names one of its checkpoints, only that `step` counts as saved."""

    config, experiment, summary = map(_Inside, ("config.toml", "mpitrain.json", "summary.json"))
    metrics, timeline, calls = map(_Inside, ("metrics.jsonl", "timeline.json", "calls"))
    weights, best, pretrained = map(_Inside, ("weights.safetensors", "best.safetensors", "pretrained"))
    checkpoints, format1, frozen = map(_Inside, ("checkpoints", FORMAT1_FOLDER, FROZEN_FOLDER))
    topology = _Inside("stored_topology")

    def __init__(self, path: Path):
        self._given, self.step = _run_around(path)
        self._whole = self._given.absolute()
        self._metrics: TextIO | None = None
        self._scalars: Any = None  # a writer for TensorBoard
        self._has_tensorboard = False
        self._lock: FolderLock | None = None
        self.backlog: Backlog | None = None  # on rank 0 of a run that outlives a failing disk
        self.is_interrupted = False  # by a signal

    @property
    def path(self) -> Path:
        """The folder as it was given; its whole path while the program has another working directory."""
        with suppress(OSError):
            if self._given.absolute() == self._whole:
                return self._given
        return self._whole

    @classmethod
    def create(cls, config: Options) -> "RunFolder":
        """Make a `dated` folder for a training of the command line, with its options."""
        folder = cls.dated(config.run_dir, str(config.name))
        folder.write_config(config)
        return folder

    @classmethod
    def dated(cls, run_dir: Path, name: str) -> "RunFolder":
        """Make and lock a folder that is named by the time and a `name`. Raise `UsageError` if that fails."""
        stem = f"{time.strftime('%Y%m%d-%H%M%S')}-{name}"
        for number in count(1):
            path = run_dir / (stem if number == 1 else f"{stem}-{number}")
            try:
                path.mkdir(parents=True)
                break
            except FileExistsError as error:
                if not path.is_dir():
                    raise UsageError(f"--run-dir {run_dir}: {error.filename} is a file: expected a folder") from None
            except OSError as error:
                raise UsageError(
                    f"--run-dir {run_dir}: cannot make {path}: {error.strerror}; choose another folder"
                ) from None
        return cls(path).lock()

    @classmethod
    def at(cls, path: Path) -> "RunFolder":
        """The folder `path`, which is made if it is not there, kept from other processes."""
        path = Path(os.path.expanduser(path))
        cls(path).check_is_run()
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise UsageError(f"{path}: cannot make this folder: {error.strerror}; choose another one") from None
        return cls(path).lock()

    @property
    def saved(self) -> dict[int, Path]:
        """The folder of each checkpoint by its step, the newest first. They may be damaged."""
        found = {format1_step(self.format1): self.format1} if is_there(self.format1 / FORMAT1_FILE) else {}
        found |= sealed_in(self.checkpoints)
        if self.step is not None and self.step not in found:
            kept = ", ".join(map(str, sorted(found)[-KEPT_NAMED:]))
            raise UsageError(
                f"{self.path} has no checkpoint of step {self.step}, expected one that it has kept: {kept}"
            )
        return {step: found[step] for step in sorted(found, reverse=True) if self.step in (None, step)}

    @property
    def saved_steps(self) -> list[int]:
        """The steps of the checkpoints, the newest first."""
        return list(self.saved)

    def check_is_run(self) -> None:
        """Raise `UsageError` if the path names a checkpoint, where a run is to be written."""
        if self.step is not None:
            raise UsageError(
                f"{self.checkpoints / str(self.step)}: a checkpoint, expected the folder of a run; to go on from it "
                f"in a new folder, add --folder NEW to --resume, or use fit(trainer, NEW, start=it)"
            )

    def take_history(self, other: "RunFolder", step: int) -> None:
        """Copy what a branch from a `step` of an `other` run needs: metrics, best weights so far, pretrained files."""
        best = about_best(other.best)
        if best and best["step"] > step:
            logger.warning(
                "%s is of step %d, after the branch: its best weights are the best from step %d on",
                other.best, best["step"], step,
            )  # fmt: skip
        lines = other._metrics_text().splitlines(True)
        write_whole(self.metrics, [line.encode() for line in lines if not line.startswith(EVENTS_BEGIN)])
        try:
            if best and best["step"] <= step:
                with other.best.open("rb") as file:
                    write_whole(self.best, iter(partial(file.read, 1 << 22), b""))
            if other.pretrained.exists():
                shutil.copytree(other.pretrained, self.pretrained, copy_function=shutil.copyfile, dirs_exist_ok=True)
                restrict(self.pretrained, NOTED)
        except OSError as error:
            raise cannot_write(self.path, error) from None

    def check_unused(self) -> None:
        """Raise `UsageError` if a run that starts here at step 0 would overwrite or delete anything of value.

        Call this for a folder that has no checkpoint. It may hold what a run of ours leaves before its first one.
        """
        if (self.path / SWEEP).exists():
            raise UsageError(
                f"{self.path} holds a sweep: expected a new folder, or that of a run; to continue the sweep, repeat "
                f"its command"
            )
        found = [path for path in (self.weights, self.summary, self.format1) if path.exists()]
        found += [self.best] if self.best.exists() and not (self.metrics.exists() and about_best(self.best)) else []
        if self.pretrained.exists():
            from mpitrain.models.published.files import foreign_files

            found += foreign_files(self.pretrained)
        below = sorted(self.checkpoints.rglob("*"))
        found += [path for path in below if not UNSEALED.fullmatch(str(path.relative_to(self.checkpoints)))]
        found += [path for path in sorted(self.calls.glob("*")) if not re.fullmatch(r".+\.calls|\.nfs.+", path.name)]
        for path, begins in ((self.metrics, LINES_BEGIN), (self.timeline, [TIMELINE_BEGIN])):
            with suppress(FileNotFoundError), path.open("rb") as file:
                head = file.read(max(map(len, begins)))
                found += [] if any(begin.startswith(head[: len(begin)]) for begin in begins) else [path]
        if found:
            raise UsageError(
                f"{self.path} holds {found[0].relative_to(self.path)}, but no checkpoint that this mpitrain can "
                f"continue: expected a new folder, or a run that has saved itself; choose another folder"
            )

    def keep_given_config(self) -> None:
        """Copy a config.toml that no run has written, before the first run in this folder writes its own there."""
        if self.config.exists() and not self.metrics.exists():
            self.keep_copy(self.config, "gets all options of the run")

    def keep_copy(self, path: Path, why: str) -> None:
        """Copy a user's file that the run is about to replace, and say so."""
        names = (path.with_stem(f"{path.stem}-given-{number}") for number in count(1))
        copy = next(name for name in names if not name.exists())
        write_whole(copy, [read(path, "a file of yours")])
        logger.warning("%s %s; your file is kept as %s", path, why, copy.name)

    def keep_format1(self) -> None:
        """Copy the files that a resumed run will replace into the folder of the checkpoint of format 1, once."""
        if (self.format1 / FORMAT1_FILE).exists() and not (self.format1 / self.config.name).exists():
            for path in filter(Path.exists, (self.weights, self.summary, self.metrics, self.config)):
                write_whole(self.format1 / path.name, [read(path, "a file of the run")])

    def check_format(self) -> None:
        """Raise `UsageError` if a newer version of mpitrain has stored a checkpoint here.

        Call this before anything else is read. Such a run would look damaged, and to continue it from an older
        checkpoint would delete the newer ones.
        """
        for path in (folder / MANIFEST for folder in self.saved.values()):
            with suppress(*MISSING, *FAULTS), reading(path):  # whoever reads the checkpoint reports what is damaged
                refuse_newer(json.loads(path.read_bytes()), path)

    def log(self, line: dict[str, Any]) -> None:
        """Append to metrics.jsonl, and flush; without what is None. If that fails, a `backlog` keeps the line."""
        line = {name: value for name, value in line.items() if value is not None}
        text, backlog = json.dumps(line, allow_nan=False) + "\n", self.backlog
        if backlog is None:
            return self._append(line, text)
        backlog.lines.append(text)
        try:
            if not backlog.is_behind:
                self._append(line, text)
        except UsageError:
            backlog.is_behind = True

    def _append(self, line: dict[str, Any], text: str) -> None:
        try:
            if self._metrics is None or self._scalars is not None:  # a later attempt replaces the file of metrics
                check_attempt()
            if self._metrics is None:
                self._metrics = self.metrics.open("a")
            self._metrics.write(text)
            self._metrics.flush()
            if self._scalars is not None:
                for name in line.keys() - {*TEXTS, "step", "epoch"}:
                    self._scalars.add_scalar(f"{line['kind']}/{name}", float(line[name]), line["step"])
        except OSError as error:
            text = f"cannot write {self.metrics}: {error.strerror}; free some space, then --resume"
            raise UsageError(text)._because(FILE_SYSTEM) from None

    def write_or_keep(self, path: Path, content: Iterable[bytes | memoryview]) -> None:
        """Write a file of this folder as `write_whole` does. If that fails, a `backlog` keeps a small one."""
        if (backlog := self.backlog) is None:
            return write_whole(path, content)
        head, rest = bytearray(), iter(content)
        for part in rest:
            if len(head) + memoryview(part).nbytes > LARGEST:
                return write_whole(path, chain([bytes(head), part], rest))
            head += memoryview(part)
        backlog.files[path.name] = bytes(head)
        try:
            write_whole(path, [backlog.files[path.name]])
            del backlog.files[path.name]
        except UsageError:
            backlog.is_behind = True

    def begin_backlog(self) -> None:
        """Keep a `backlog` from now on."""
        with reading(self.metrics), self.metrics.open(errors="replace") as lines:
            self.backlog = Backlog("".join(deque(lines, maxlen=1)))

    def end_backlog(self) -> None:
        """Write the `backlog`, and keep none from now on."""
        self.write_backlog(self.backlog)
        self.backlog = None

    def write_backlog(self, backlog: Backlog | None) -> None:
        """Wait until the disk has all of a `backlog`, if there is one. Raise `UsageError` if it does not take that."""
        if backlog is None:
            return
        self.sync_metrics()
        if not backlog.is_behind:
            return backlog.forget(backlog.lines)
        check_attempt()
        self._close_metrics()
        try:
            backlog.write(self.metrics)
            if self._has_tensorboard:
                self.show_in_tensorboard()
        except OSError as error:
            backlog.is_behind = True
            raise cannot_write(self.metrics, error) from None

    def _close_metrics(self) -> None:
        files, self._metrics, self._scalars = (self._metrics, self._scalars), None, None
        for file in files:
            if file is not None:
                with suppress(OSError):  # `log` has flushed each line, or noted why it could not
                    file.close()

    def sync_metrics(self) -> None:
        """Wait until the disk has the metrics so far; or note in the `backlog` that it has failed. For any thread."""
        try:
            if (file := self._metrics) is not None:
                os.fdatasync(file.fileno())
        except (OSError, ValueError):
            if self.backlog is not None and file is self._metrics:  # else `write_backlog` has closed it
                self.backlog.is_behind = True

    def events(self) -> list[dict[str, Any]]:
        """Return the lines of the metrics that tell of failures and of hosts."""
        with reading(self.metrics), self.metrics.open(errors="replace") as lines:
            return [json.loads(line) for line in lines if line.startswith(EVENTS_BEGIN) and line.endswith("\n")]

    def step_lines(self) -> Iterator[dict[str, Any]]:
        """Yield the lines of the metrics that are of steps, as far as they can be read."""
        with suppress(OSError), self.metrics.open(errors="replace") as lines:
            for line in (line for line in lines if line.startswith('{"kind": "step"')):
                with suppress(*FAULTS):
                    yield json.loads(line)

    def show_in_tensorboard(self) -> None:
        """Write the metrics from now on for TensorBoard, too."""
        self._has_tensorboard = True
        self._scalars = tensorboard_writer()(str(self.path / "tensorboard"))
        restrict(self.path / "tensorboard", NOTED)

    def _metrics_text(self) -> str:
        """Return the content of the file of metrics; "" if there is none."""
        with reading(self.metrics):
            return self.metrics.read_text(errors="replace") if self.metrics.exists() else ""

    def forget_after(self, step: int, evaluation_due: bool = False) -> None:
        """Drop the metrics of later steps, which a resumed run will write again, and a line that was cut short.

        If the `evaluation_due` after `step` is still to be done, drop its line, too. Events stay.
        """
        kept = [
            line
            for number, line in enumerate(self._metrics_text().splitlines(), 1)
            if line.endswith("}")
            and (_step(line, f"{self.metrics}: line {number}") <= step or line.startswith(EVENTS_BEGIN))
        ]
        for place in reversed(range(len(kept) if evaluation_due else 0)):
            if not kept[place].startswith(EVENTS_BEGIN):
                if (last := json.loads(kept[place]))["step"] != step or last.get("kind") == "step":
                    break
                del kept[place]
        write_whole(self.metrics, [(line + "\n").encode() for line in kept])

    def forget_field(self, name: str) -> None:
        """Drop a field from all metrics so far: a program logs its own values under that name from now on."""
        self.write_backlog(self.backlog)
        check_attempt()
        text = self._metrics_text()
        if (rest := re.sub(rf', "{name}": [-+.\de]+', "", text)) != text:
            file, self._metrics = self._metrics, None
            if file is not None:
                file.close()
            write_whole(self.metrics, [rest.encode()])
            if self.backlog is not None:
                self.begin_backlog()

    def _leave_to_parent(self) -> None:
        """Keep a forked child from writing the run's files, and from removing its locks."""
        disable(self, ["log", "write_or_keep"], ["_close_metrics"])
        if self._lock is not None:
            disable(self._lock, skipped=["release"])

    def lock(self) -> Self:
        """Keep other processes out until `close`, and return this folder.

        Raise `UsageError` if one is in, or if we would write somewhere else.
        """
        self.check_is_run()
        for link in filter(Path.is_symlink, (self.checkpoints, self.format1, self.frozen)):
            raise UsageError(f"--resume: {link} is a link: expected a folder inside the run's own")
        try:
            self._lock = FolderLock(self.path)
            in_children(self, RunFolder._leave_to_parent)
        except BlockingIOError:
            lock = JOB_LOCK if is_restarting(self.path) else LOCK
            raise UsageError(
                f"{self.path} is still running: wait until it ends, or stop it first; if its node has failed, remove "
                f"{self.path / (SLURM_LOCK if os.path.exists(self.path / SLURM_LOCK) else lock)}"
            ) from None
        return self

    def write_config(self, config: Options) -> None:
        if config.topology and is_graph_file(config.topology):
            self.topology.mkdir(exist_ok=True)
            write_whole(self.topology / Path(config.topology).name, [read(Path(config.topology), "a graph")])
        write_whole(self.config, [config.toml().encode()])

    def close(self) -> None:
        """Let go of the folder; a second call does nothing."""
        self._close_metrics()
        unwatch_lock(self.path)
        if self._lock is not None:
            self._lock.release(self.is_interrupted or is_failure(sys.exception()))
        self._lock = None

    def write_summary(self, summary: dict[str, Any]) -> None:
        write_whole(self.summary, summary_json(summary))


def tensorboard_writer() -> Any:
    """TensorBoard's own class. `UsageError` if it is not installed."""
    try:
        from tensorboard.summary import Writer
    except ImportError:
        raise UsageError('--tensorboard: needs TensorBoard: pip install "mpitrain[tensorboard]"') from None
    return Writer


def _step(line: str, where: str) -> int:
    """Of which step a line of the metrics is. `UsageError` if it is none."""
    expected = "expected the metrics of a step or an epoch; remove the line, then --resume"
    with parsing(f"{where}: not JSON", expected):
        record = json.loads(line)
    numbers = isinstance(record, dict) and [value for key, value in record.items() if key not in TEXTS]
    if not numbers or "step" not in record or not all(type(n) in (int, float) and abs(n) < 1e300 for n in numbers):
        raise UsageError(f"{where}: not metrics, {expected}")
    return record["step"]


def write_whole(path: Path, content: Iterable[bytes | memoryview]) -> None:
    """Put a file there at once: a reader finds the old one or the new one, never a part. `UsageError` if it cannot."""
    check_attempt()
    try:
        path.parent.mkdir(exist_ok=True)
        write_at_once(path, content, check_attempt)
    except OSError as error:
        check_attempt()  # which knows more if the folder was moved meanwhile
        raise cannot_write(path, error) from None


def cannot_write(path: Path, error: OSError) -> UsageError:
    remedies = {errno.EMFILE: REMEDIES[errno.EMFILE], errno.ENOENT: "the run's folder was moved or removed"}
    remedy = remedies.get(error.errno or 0, "free some space, or use another --run-dir")
    return UsageError(f"cannot write {path}: {error.strerror or error}; {remedy}")._because(FILE_SYSTEM)


def try_disk(folder: Path) -> None:
    """Write and remove a file in a folder, larger than what a lock has freed. Raise `OSError` if that fails."""
    trial = private_name(folder / LOCK)
    write_at_once(trial, [bytes(1 << 16)])
    trial.unlink()
