"""How every run starts or continues, from the command line and from a program alike.

1. `open_folder` locks the folder and finds its newest whole checkpoint. The command line builds its trainer from that.
2. `resume` checks that the checkpoint is of the same run, and loads it.

The network, the optimiser, the global batch, the seed and the name of the data must stay. The mesh, the strategy and
the number of epochs may change. So may the learning rate and the content of the data, with a warning, but only if steps
are
left: else the stored result would pass for that of the new ones.
"""

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data import Stream
from mpitrain.data.catalogue import as_released
from mpitrain.engines.agreement import agreed, texts
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.files import read_json
from mpitrain.log import logger
from mpitrain.nn.layer import Layer, described
from mpitrain.training.loop.signals import Signals
from mpitrain.training.store.checkpoint import Checkpoint, Origin, newest, read_schema
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.initial import schema_of_run
from mpitrain.training.trainer.matching import scaled_as
from mpitrain.training.trainer.state import load_state
from mpitrain.world import World


class Identity(NamedTuple):
    """What a run is known by. `text` is stored in each checkpoint. `check` raises `UsageError` for a checkpoint of
    another run, and returns what has changed in one of the same run."""

    text: str
    check: Callable[[Origin], list[str]]


@dataclass
class OpenFolder:
    """The folder of a run that is about to start or continue. `files` are locked by rank 0, which alone writes them.

    The command line also sets the run's `identity`, the `signals` that it already listens to, how to continue
    (`again`), and the modelled `network` of virtual ranks.
    """

    files: RunFolder
    saved: Checkpoint | None
    began: float  # on the world's clock
    identity: Identity | None = None
    signals: Signals | None = None
    again: str = "start it again to continue"
    network: str | None = None
    new_data: bool = False  # they have changed since the checkpoint


def open_folder(world: World, lock: Callable[[], RunFolder], saved: Checkpoint | None = None) -> OpenFolder:
    """Open the folder that `lock` gives at rank 0, with its newest checkpoint unless one is given. Collective.

    The caller closes its `files`. Raise `UsageError` if the folder is in use, or holds what a new run would overwrite.
    """
    began = world.now()
    locked = agreed(world, lambda: lock() if world.rank == 0 else None)
    try:
        files = RunFolder(Path(texts(world, str(locked.path) if locked else "")[0]))
        saved = saved or newest(world, files)
        if saved is None:
            agreed(world, lambda: locked.check_unused() if locked else None)
    except BaseException:
        if locked is not None:
            locked.close()
        raise
    return OpenFolder(locked or files, saved, began)


def resume(trainer: Trainer, folder: OpenFolder) -> list[str]:
    """Load the folder's checkpoint into the trainer, if there is one; return what has changed since. Collective."""
    saved, world = folder.saved, trainer.world
    if saved is not None and folder.identity is None:
        _keep_released_split(trainer, saved)
        _keep_scaling(trainer, saved)
    folder.identity = folder.identity or identity_of(trainer, folder.files.path)
    if saved is None:
        return []
    changes = folder.identity.check(saved.origin)
    if saved.origin.ranks == world.size:  # else the bits differ anyway
        limit_blas_threads(saved.origin.blas_threads)

    was, now = saved.origin.instruction_set, "" if trainer.parts is None else trainer.parts.instruction_set
    if was != now and world.rank == 0:
        logger.warning(
            "%s: computed on %s, and continues on %s: its bits will differ from now on", saved.path, was, now
        )

    def load() -> list[str]:
        try:
            return load_state(trainer, *saved.states)
        except UsageError as error:
            raise UsageError(f"{saved.path}: {error}") from None

    left = agreed(world, load)
    if left and world.rank == 0:
        logger.warning("%s: not carried over, since this strategy has none: %s", saved.path, ", ".join(left))
    if _data_differ(trainer, saved.origin):
        changes.append("the data have changed since")
        folder.new_data = True
    return changes


def stored_summary(world: World, files: RunFolder) -> dict[str, Any] | None:
    """Return the summary of a run that has ended and written all its files; else None. Collective."""
    whole = world.rank == 0 and files.weights.exists() and files.summary.exists()
    text = texts(world, files.summary.read_text(errors="replace") if whole else "")[0]
    try:
        return dict(read_json(text))
    except (ValueError, TypeError, RecursionError):
        return None  # the end of the run writes it again


def _data_differ(trainer: Trainer, origin: Origin) -> bool:
    """Return whether the run was saved with other data than rank 0 has now. Collective."""
    stored = origin.data or "".join(re.findall(r"\(checksum (\w+)\)", origin.configuration)[-1:])
    differ = trainer.world.rank == 0 and stored not in ("", fingerprint(trainer))
    return bool(trainer.world.allreduce(np.array([int(differ)]), "max")[0])


def _keep_released_split(trainer: Trainer, saved: Checkpoint) -> None:
    """Let a run that 0.2.0 began keep its samples, where `load` now splits or reads them otherwise. Collective."""
    world, today = trainer.world, trainer.samples
    schema = agreed(world, lambda: read_schema(saved))
    if (schema is None or schema.old_rules) and _data_differ(trainer, saved.origin):
        samples = agreed(world, lambda: as_released(today))
        if samples is not None:
            trainer.use(samples)
            if _data_differ(trainer, saved.origin):
                trainer.use(today)


def _keep_scaling(trainer: Trainer, saved: Checkpoint) -> None:
    """Let a run keep its normalisation, where 0.3.0 took less of it from the starting weights. Collective."""
    today = trainer.samples
    samples = agreed(trainer.world, lambda: scaled_as(today, schema_of_run(saved, saved.origin.samples)))
    if _data_differ(trainer, saved.origin) and samples is not None:
        trainer.use(samples)
        if _data_differ(trainer, saved.origin):
            trainer.use(today)


def identity_of(trainer: Trainer, path: Path) -> Identity:
    """Return the identity of a program's run in the folder `path`, one thing a line."""
    optimisation = trainer.optimisation
    text = (
        f"data {trainer.batches.name} (checksum {fingerprint(trainer)})\n"
        f"a network of {trainer.partition.whole.count} parameters ({describe_network(trainer.model)})\n"
        f"{described(trainer.update.plain)}, lr {trainer.lr(0):g}, clip {trainer.update.clip:g}\n"
        f"global batch {trainer.global_batch}, seed {trainer.seed}, {trainer.precision}\n"
    )
    if trainer.frozen:
        text += f"{len(trainer.frozen)} frozen parameters ({_digest(repr(sorted(trainer.frozen)))})\n"
    if trainer.parts is not None:
        text += f"reproducible in {trainer.parts.turns.parts} parts\n"
    if optimisation.groups:
        text += f"groups {[tuple(group) for group in optimisation.groups]}\n"
    return Identity(text, partial(_compare, text, path))


MAY_CHANGE = re.compile(r" \(checksum \w+\)$|, lr \S+(?=, clip)|, (reduce|gathered)=None|, matrices=\(\)")
"""What in an identity does not make it another run's: data, rate, and arguments of optimisers that follow the mesh."""


def _compare(text: str, path: Path, origin: Origin) -> list[str]:
    was, now = ({MAY_CHANGE.sub("", line) for line in one.splitlines()} for one in (origin.configuration, text))
    if was != now:
        raise UsageError(
            f"{path} holds another run, with {', '.join(sorted(was - now)) or 'less'}; this one has "
            f"{', '.join(sorted(now - was)) or 'nothing of the kind'}: choose another folder, or remove that one",
            agreed=True,
        )
    before, after = (re.findall(r", lr (\S+), clip", one)[-1:] for one in (origin.configuration, text))
    return [] if before == after else [f"the learning rate has changed from {before[0]} to {after[0]}"]


def fingerprint(trainer: Trainer) -> str:
    """Return a checksum of the data: of what ranks compare of them, and of some 256 targets from all over."""
    samples, digest = trainer.samples, hashlib.sha256(" ".join(f"{number:.4g}" for number in trainer.shown).encode())
    if not isinstance(samples, Stream):
        spread = np.arange(0, samples.count, -(-samples.count // 256))
        for start in range(0, len(spread), 16):  # inputs may be large
            digest.update(np.asarray(samples.batch(spread[start : start + 16])[1]).tobytes())
    return digest.hexdigest()[:8]


def describe_network(model: Layer) -> str:
    """Return a checksum of the layers and their settings."""
    return _digest(repr(model))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
