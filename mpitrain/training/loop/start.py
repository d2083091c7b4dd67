"""How every run starts or continues, from the command line and from a program alike.

1. `open_folder` locks the folder and finds its newest whole checkpoint. The command line builds its trainer from that.
2. `resume` checks that the checkpoint is of the same run, and loads it.

description/changes.py says what makes it another run. The learning rate and the content of the data may change, with a
warning, but only if steps are left: else the stored result would pass for that of the new ones.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.compat.editions import EDITION
from mpitrain.data import Stream
from mpitrain.data.catalogue import as_released
from mpitrain.data.samples.batch import packed_targets
from mpitrain.engines.agreement import agreed, from_rank_0, text_of
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.files import read_json
from mpitrain.launch.attempt import current_attempt
from mpitrain.log import logger
from mpitrain.nn.container import descendants, joined
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.lora import A, share_adapters
from mpitrain.training.description.changes import Change, changes, learners_of
from mpitrain.training.loop.signals import Signals
from mpitrain.training.store.checkpoint import Checkpoint, Origin, Weights, read_schema
from mpitrain.training.store.damage import reading
from mpitrain.training.store.folder_lock import watch_lock
from mpitrain.training.store.old_texts import Built, text_changes
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.snapshots import newest_state
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.initial import schema_of_run
from mpitrain.training.trainer.matching import scaled_as
from mpitrain.training.trainer.state import load_saved
from mpitrain.world import World


@dataclass
class OpenFolder:
    """The folder of a run that is about to start or continue. `files` are locked by rank 0, which alone writes them.

    The command line also sets the `signals` that it already listens to, how to continue
    (`again`), and the modelled `network` of virtual ranks.
    """

    files: RunFolder
    saved: Checkpoint | None
    began: float  # on the world's clock
    signals: Signals | None = None
    again: str = "start it again to continue"
    network: str | None = None
    new_data: bool = False  # they have changed since the checkpoint


def open_folder(world: World, lock: Callable[[], RunFolder]) -> OpenFolder:
    """Open the folder that `lock` gives at rank 0, with its newest checkpoint or snapshot. Collective.

    The caller closes its `files`. Raise `UsageError` if the folder is in use, or holds what a new run would overwrite.
    """
    began = world.now()
    locked = agreed(world, lambda: lock() if world.rank == 0 else None)
    files = locked or RunFolder(Path())
    try:
        path = Path(text_of(world, str(files.path)))
        files = locked or RunFolder(path)
        watch_lock(files.path)
        saved = newest_state(world, files, current_attempt())
        if saved is None:
            agreed(world, lambda: locked.check_unused() if locked else None)
    except BaseException:
        files.close()
        raise
    return OpenFolder(files, saved, began)


def keep_stored_network(trainer: Trainer, saved: Checkpoint | None) -> None:
    """Set a program's trainer up again if `pretrained` built its network otherwise when the run began. Collective.

    Until format 10, the projections of a weight shared one adapter, and no attention weights were dropped.
    """
    if saved is None or trainer.description.caller != "program":
        return
    gained = _gained_dropout(trainer.model, saved.origin)
    if gained or any(name.endswith(A) for name in trainer._shapes):
        weights = agreed(trainer.world, lambda: Weights(saved, latest=True).stand_ins())
        for layer in gained:
            layer.dropout = 0.0
        if gained and trainer.world.rank == 0:
            logger.warning("%s: the run goes on without dropout of attention weights, as it began", saved.path)
        if share_adapters(trainer.model, weights) or gained:
            trainer._start_again(weights)


def _gained_dropout(model: Layer, origin: Origin) -> list[Attention]:
    """Return the attentions that have dropout, and had none in the stored run."""
    had = {
        joined(name, path)
        for name, learner in learners_of(origin.description).items()
        for path, layer in learner["network"].items()
        if layer.get("settings", {}).get("dropout")
    }
    return [one for path, one in descendants(model) if isinstance(one, Attention) and one.dropout and path not in had]


def resume(trainer: Trainer, folder: OpenFolder) -> list[str]:
    """Load the folder's checkpoint into the trainer, if there is one; return what has changed since. Collective."""
    saved, world = folder.saved, trainer.world
    if saved is None:
        return []
    if trainer.description.caller == "program":
        _keep_released_split(trainer, saved)
        _keep_scaling(trainer, saved)
    changed = agreed(world, lambda: allowed_changes(_changes(trainer, saved.origin), folder.files.path))
    if saved.origin.ranks == world.size:  # else the bits differ anyway
        limit_blas_threads(saved.origin.blas_threads)

    was, now = saved.origin.instruction_set, "" if trainer.parts is None else trainer.parts.instruction_set
    if was != now and world.rank == 0:
        logger.warning(
            "%s: computed on %s, and continues on %s: its bits will differ from now on", saved.path, was, now
        )

    def load() -> list[str]:
        try:
            return load_saved(trainer, saved.state)
        except UsageError as error:
            raise UsageError(f"{saved.path}: {error}") from None

    left = agreed(world, load)
    if left and world.rank == 0:
        logger.warning("%s: not carried over, since this strategy has none: %s", saved.path, ", ".join(left))
    if _data_differ(trainer, saved.origin):
        changed.append("the data have changed since")
        folder.new_data = True
    return changed


def _changes(trainer: Trainer, origin: Origin) -> Iterator[Change]:
    """Yield what differs between a trainer's run and the one that has saved a checkpoint."""
    run = trainer.description
    if run.caller == "program" and "text" in origin.description and not run.own_step:
        built = Built(trainer.model, trainer.update.plain, trainer.optimisation.groups)
        return text_changes(origin.description["text"], run, built)
    return changes(origin.description, run)


def allowed_changes(found: Iterable[Change], folder: Path) -> list[str]:
    """Return a sentence for each change. Raise `UsageError` for one that makes it another run than the `folder`'s."""
    sentences = []
    for was, now, allowed in found:
        if not allowed:
            raise UsageError(
                f"{folder} holds another run: it was saved with {was}, found {now}; undo that change, or choose "
                f"another folder"
            )
        sentences.append(f"{was} has changed to {now}")
    return sentences


def stored_summary(world: World, files: RunFolder) -> dict[str, Any] | None:
    """Return the summary of a run that has ended and written all its files; else None. Collective."""

    def read() -> str:
        with reading(files.summary):
            whole = files.weights.exists() and files.summary.exists()
            return files.summary.read_text(errors="replace") if whole else ""

    text = from_rank_0(world, read)
    try:
        return dict(read_json(text))
    except (ValueError, TypeError, RecursionError):
        return None  # the end of the run writes it again


def _data_differ(trainer: Trainer, origin: Origin) -> bool:
    """Return whether the run was saved with other data than rank 0 has now. Collective."""
    differ = trainer.world.rank == 0 and origin.data not in ("", fingerprint(trainer))
    return bool(trainer.world.allreduce(np.array([int(differ)]), "max")[0])


def _keep_released_split(trainer: Trainer, saved: Checkpoint) -> None:
    """Let a run of an earlier release keep its samples, where `load` now splits or reads them otherwise. Collective."""
    world, today = trainer.world, trainer.samples
    schema = agreed(world, lambda: read_schema(saved))
    edition = 1 if schema is None else schema.edition
    if edition == EDITION or not _data_differ(trainer, saved.origin):
        return
    samples = agreed(world, lambda: as_released(today, edition))
    if samples is None:
        return
    trainer.use(samples)
    if _data_differ(trainer, saved.origin):
        trainer.use(today)
    elif _sizes_for_network(samples) != _sizes_for_network(today):
        raise UsageError(  # the program has built its network for today's
            f"{saved.path}: its data were read by earlier rules, which give other inputs or classes than today's; to "
            f"continue this run, call load(..., edition={edition})",
            agreed=True,
        )


def _sizes_for_network(samples: Any) -> tuple[Any, ...]:
    """Return the sizes of samples on which any network depends. A length need not be among them."""
    return samples.classes, samples.shape[-1:] if samples.kind not in ("text", "texts") else ()


def _keep_scaling(trainer: Trainer, saved: Checkpoint) -> None:
    """Let a run keep its normalisation, where 0.3.0 took less of it from the starting weights. Collective."""
    today = trainer.samples
    samples = agreed(trainer.world, lambda: scaled_as(today, schema_of_run(saved, saved.origin.samples)))
    if _data_differ(trainer, saved.origin) and samples is not None:
        trainer.use(samples)
        if _data_differ(trainer, saved.origin):
            trainer.use(today)


def fingerprint(trainer: Trainer) -> str:
    """Return a checksum of the data: of what ranks compare of them, and of some 256 targets from all over."""
    samples, digest = trainer.samples, hashlib.sha256(" ".join(f"{number:.4g}" for number in trainer.shown).encode())
    if not isinstance(samples, Stream):
        spread = np.arange(0, samples.count, -(-samples.count // 256))
        for start in range(0, len(spread), 16):  # inputs may be large
            inputs, targets, *_ = samples.batch(spread[start : start + 16])
            digest.update(packed_targets(targets, inputs, trainer.batches.name).tobytes())
    return digest.hexdigest()[:8]
