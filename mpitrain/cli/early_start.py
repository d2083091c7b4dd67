"""Under a launcher, the commands that train start MPI before they load anything else, so that one rank loads for all.

The parser is part of that load. So the few words of the command line that matter until then are read here.
"""

import os
import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from threading import Event

from mpitrain.engines.code_broadcast import loaded_once
from mpitrain.engines.watch import starting
from mpitrain.errors import UsageError
from mpitrain.launch.environment import LaunchedRank
from mpitrain.launch.record import kept_options, options_in

ON_ALL_RANKS = ("train", "sweep", "compare", "eval", "predict", "generate")

WITHOUT_MPI = {"--help", "-h", "--version", "--virtual"}

NOT_SENT = (
    "analysis/scaling",
    "cli",
    "collectives/formats",
    "data/parsing",
    "data/readers",
    "data/text",
    "engines/communicator",
    "inference",
    "keras",
    "ops/emulated",
    "parallel/planning",
    "programs",
    "tools",
    "torch",
)
"""The folders that few runs need. Rank 0 sends of them only what it has loaded."""

_PREFLIGHT_DUE = Event()


def early_start(launched: LaunchedRank, command: str, arguments: Sequence[str]) -> AbstractContextManager[None]:
    """Return the block in which a rank loads and runs its command."""
    if launched.size == 1 or command not in ON_ALL_RANKS or WITHOUT_MPI & set(arguments):
        return nullcontext()
    try:
        warn, abort = (_seconds(name, arguments) for name in ("stall-warn", "stall-abort"))
        starting.asked[:] = [starting.limits_of(os.environ, warn or 30.0, abort)]
    except UsageError:  # the command meets it again, and reports it
        return nullcontext()
    if command in ("train", "sweep") and "--preflight" in arguments:
        _PREFLIGHT_DUE.set()
    return loaded_once(launched, partial(_load, command), NOT_SENT)


def _load(command: str) -> None:
    """Import a command, and what most of its runs import later.

    After its first step a run imports nothing of ours: the installation may change, or go away, while it trains.
    """
    import_module(f"mpitrain.cli.{command}")
    import numpy.random  # noqa: F401
    import safetensors.numpy  # noqa: F401
    import threadpoolctl  # noqa: F401

    from mpitrain.analysis import card, prove  # noqa: F401
    from mpitrain.engines import init  # noqa: F401


def run_preflight(data: Path | None) -> None:
    """Run the preflight of a command that has read its options. Collective."""
    from mpitrain.engines.mpi.preflight import preflight

    _PREFLIGHT_DUE.clear()
    preflight(data)


def join_preflight() -> None:
    """Take part in a preflight that is still due, though this rank's options have failed: the others wait there."""
    if _PREFLIGHT_DUE.is_set():
        from mpitrain.engines.mpi.preflight import preflight

        preflight(None, knows_data=False)


def _typed(arguments: Sequence[str]) -> dict[str, str]:
    """Return the word that follows each flag, with `~` expanded."""
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return {flag.replace("_", "-"): os.path.expanduser(value) for flag, value in pairwise(words)}


def option_files(arguments: Sequence[str]) -> list[Path]:
    """Return the files from which a training with these `arguments` may take options; the first counts most."""
    typed = _typed(arguments)
    runs = [re.sub(r"/checkpoints/\d+/*$", "", typed[flag]) for flag in ("--folder", "--resume") if flag in typed]
    files = [Path(run, "config.toml") for run in runs]
    if "--config" in typed:
        files.insert(0, Path(typed["--config"]))
    return files


def run_named(arguments: Sequence[str]) -> str:
    """Return the folder that a training with these `arguments` writes, if they name one; else the working directory."""
    typed = _typed(arguments)
    return os.path.abspath(typed.get("--folder") or typed.get("--resume") or typed.get("--join") or "")


def _seconds(option: str, arguments: Sequence[str]) -> float | None:
    """Return a limit that the command line or its files give. None if there is none that the parser would take."""
    found = _typed(arguments).get(f"--{option}")
    for file in option_files(arguments):
        found = found or (kept_options(file) or options_in(str(file)) or {}).get(option)
    with suppress(TypeError, ValueError, OverflowError):
        if found is not None and float(found) > 0:
            return float(found)
    return None
