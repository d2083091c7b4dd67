"""The samples that `eval` scores: never those that the run has trained on.

The held-out samples of a run follow from the order of its data. So these must be as they were, wherever they are now.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from mpitrain.data.catalogue import NAMES
from mpitrain.data.editions import EDITION
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import from_rank_0
from mpitrain.errors import UsageError
from mpitrain.training.batches.held_out import (
    has_trained_on,
    holds_out_others,
    holds_out_trained,
    marks_of,
    with_earlier,
)
from mpitrain.training.batches.same_data import data_differ, fingerprint, known_by, site_of
from mpitrain.training.command.config import Config
from mpitrain.training.command.reading import samples_for
from mpitrain.training.loop.start import notes_of
from mpitrain.training.store.checkpoint import Checkpoint
from mpitrain.training.store.rounds import LEDGER
from mpitrain.world import World


def unseen_samples(
    world: World, run: Path, saved: Checkpoint, schema: Schema | None, own: Config, asked: Config, as_own: Config
) -> tuple[Config, DescribedSamples]:
    """Return the samples to score as held out, and the configuration that has read them. Collective.

    Args:
        world: The ranks.
        run: The folder of the run.
        saved: Its checkpoint.
        schema: Its schema, if it has one.
        own: Its configuration.
        asked: That configuration with the data and the options that `eval` was given.
        as_own: The same, but with the run's options for data. If it is not `asked`, all samples of a path are scored,
            unless these are the run's own data.

    Raises:
        UsageError: The run may have trained on some of them.
    """
    notes = notes_of(world, saved)
    split, *others = with_earlier(notes.get("split", {}))  # of the runs that gave the first weights, and of other sites

    def read(config: Config) -> DescribedSamples:
        return samples_for(world, config, run, schema, "train", edition=EDITION if schema else 1)

    def is_as_in_run(config: Config) -> bool:
        samples = read(replace(config, rollout=own.rollout))
        differ = not split and data_differ(world, samples, known_by(world, samples, None, own), saved.origin.data, own)
        return not from_rank_0(world, lambda: holds_out_others(samples, split, differ))

    def trained_on() -> UsageError:
        return UsageError(
            f"{asked.data_dir or asked.data}: {run} has trained on many of these samples, expected only others; give "
            f"--data those that it has not seen, or its own data as they were",
            agreed=True,
        )

    def of_a_site(config: Config, samples: DescribedSamples) -> tuple[Config, DescribedSamples]:
        """Return data that the run has held out, unless another site or an earlier run has trained on them."""
        if holds_out_trained(world, samples, others):
            raise trained_on()
        return config, samples

    is_in_place = from_rank_0(world, lambda: _place_of(as_own) == _place_of(own))
    if is_in_place:
        if is_as_in_run(as_own):
            return of_a_site(as_own, read(as_own))
        raise UsageError(
            f"{asked.data_dir or asked.data}: the data have changed since {run} was saved, and it may have trained on "
            f"samples that are now held out; expected the same data; restore them, or give --data another file, with "
            f"only samples that the run has not seen",
            agreed=True,
        )
    if LEDGER in notes:  # they may be the own data of a member
        with suppress(UsageError):
            samples = read(asked)
            shown = known_by(world, samples, None, own)
            names = from_rank_0(world, lambda: [site_of(samples, own), fingerprint(samples, shown, own)])
            if any(name in notes[LEDGER]["sizes"] for name in names):
                return of_a_site(asked, samples)
    is_split = asked is as_own or asked.data in NAMES or schema is None
    samples = read(asked) if is_split else samples_for(world, asked, run, schema, "score")
    marked = split or _marked_now(world, lambda: read(replace(own, progress="none")))
    is_seen = schema is not None and any(has_trained_on(world, samples, one) for one in (marked, *others))
    is_new = not is_seen and marked.get("marks") and not marked.get("chance")
    if not (is_split or is_new):  # they may be the run's own data in another place
        with suppress(UsageError):
            if saved.origin.data and is_as_in_run(replace(as_own, progress="none")):
                return of_a_site(as_own, read(as_own))
    if is_seen:
        raise trained_on()
    return asked, samples


def _place_of(config: Config) -> tuple[Any, ...]:
    """Return where some data are: their file or folder, or their name if they are embedded; and where in that."""
    name = config.recipe.data
    path = name if config.is_embedded else Path(config.data_dir or name).expanduser().resolve()
    return path, config.sheet, config.inputs, config.target


def _marked_now(world: World, read: Callable[[], DescribedSamples]) -> dict[str, Any]:
    """Return the marks of a run up to 0.7.0, which has stored none; nothing if its data are gone. Collective."""
    try:
        samples = read()
    except UsageError:
        return {}
    return dict(from_rank_0(world, lambda: marks_of(samples) | {"count": samples.count}))
