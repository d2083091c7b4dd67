"""The files that trials read, and whether these still have the content with which the first trial has begun."""

import hashlib
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.data.catalogue import locate
from mpitrain.data.loading.cache import files_of
from mpitrain.errors import UsageError
from mpitrain.training.command.config import Config
from mpitrain.training.store.run_folder import RunFolder

MOST_READ = 1 << 30
"""Bytes. The content of a larger source gets no checksum, so a new time of one of its files counts as a change."""


class SourceState(NamedTuple):
    """Two checksums of a file, a folder or a pattern: of its files' names, sizes and times; and of their content."""

    stamp: str
    content: str


def data_of(config: Config) -> Path | None:
    """Return the file, folder or pattern of a trial's data; None if they are built in, or not there."""
    with suppress(UsageError):  # which the trial reports
        return locate(config.recipe.data, config.data_dir)
    return None


def sources_of(config: Config) -> list[Path]:
    """Return the paths of a trial's data, tokenizer and starting weights, as far as they are there."""
    weights = config.init_weights
    if weights is not None and RunFolder(Path(weights)).weights.exists():
        weights = RunFolder(Path(weights)).weights
    others = [Path(name) for name in (config.tokenizer, weights) if name is not None and os.path.exists(name)]
    return [path for path in (data_of(config), *others) if path is not None]


class Sources:
    """The `states` of some sources, by their paths. Files in the folder of the `results` do not count."""

    def __init__(self, states: Mapping[str, SourceState], results: Path):
        self.states, self._results = dict(states), os.path.join(os.path.abspath(results), "")

    def add(self, configs: Iterable[Config]) -> None:
        """Note the present state of each source of these trials that has none yet."""
        for source in {str(source): source for config in configs for source in sources_of(config)}.values():
            if str(source) not in self.states:
                files = self._files(source)
                self.states[str(source)] = SourceState(_stamp(files), _content(source, files))

    def changed(self, configs: Iterable[Config]) -> Path | None:
        """Return a source of these trials whose content is not the noted one; None if there is none."""
        for source in dict.fromkeys(source for config in configs for source in sources_of(config)):
            if (known := self.states.get(str(source))) is None:
                continue
            files = self._files(source)
            if (stamp := _stamp(files)) != known.stamp:
                if not known.content or _content(source, files) != known.content:
                    return source
                self.states[str(source)] = known._replace(stamp=stamp)
        return None

    def _files(self, source: Path) -> dict[str, os.stat_result]:
        """Return the state of each file of a source. Of hidden files only those of Zarr are data."""
        found = {}
        for name in files_of(source):
            path, base = os.path.abspath(os.path.join(source, name)), os.path.basename(name)
            is_result = path.startswith(self._results) and not os.path.abspath(source).startswith(self._results)
            if not is_result and (not base.startswith(".") or base.startswith(".z")):
                with suppress(OSError):  # which the reader reports
                    found[path] = os.stat(path)
        return found


def _stamp(files: Mapping[str, os.stat_result]) -> str:
    states = [(path, state.st_size, state.st_mtime_ns) for path, state in files.items()]
    return hashlib.sha256(ascii(states).encode()).hexdigest()[:16]


def _content(source: Path, files: Mapping[str, os.stat_result]) -> str:
    """Return a checksum of the bytes of a source's files, and of their names within it; "" if they are too large."""
    if sum(state.st_size for state in files.values()) > MOST_READ:
        return ""
    digest = hashlib.sha256()
    for path in filter(os.path.isfile, files):  # to read a pipe would empty it
        with suppress(OSError), open(path, "rb") as file:
            digest.update(os.fsencode(os.path.relpath(path, source)) + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()[:16]
