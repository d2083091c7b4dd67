"""Merge the attributes that an earlier trainer left on custom layers, so that all ranks of a new trainer agree.

Each rank has trained with local attributes, and in a pipeline only with the attributes of its stage. As in an
evaluation (layer_state.py), float arrays are averaged, and all other values come from the first rank.
"""

import numpy as np

from mpitrain.base.process.ownership import package_of
from mpitrain.engines.agreement import differs, first_rank
from mpitrain.nn.layer import Layer
from mpitrain.nn.state_encoding import Attributes, Encoded, digest_of
from mpitrain.nn.state_in_weights import holders_in, note_changing, omitted_names
from mpitrain.training.store.rank_states import entries_of
from mpitrain.training.weights.layer_state import mean_of
from mpitrain.training.weights.start import share_of
from mpitrain.world import World


def join_attributes(world: World, model: Layer) -> None:
    """Give all ranks the same values of the attributes that an earlier trainer has changed. Collective."""
    layers = holders_in(model) if world.size > 1 else {}
    if not layers or first_rank(world, any(map(share_of, layers.values()))) is None:
        return
    for layer in layers.values():
        watch, share = (
            Attributes(vars(layer), omitted_names(layer), package_of(type(layer)), are_weights=True),
            share_of(layer),
        )
        starts = None if share is None else share.attributes
        if not differs(world, int(digest_of({name: one.values for name, one in watch.first.items()}), 16)):
            continue
        changed = [name for name, one in watch.first.items() if starts is not None and one.values != starts.get(name)]
        if (rank := first_rank(world, bool(changed))) is None:
            continue
        first, first_starts = entries_of(world, {name: watch.whole(name) for name in changed}, dict(starts or {}), rank)
        for name, value in first.items():
            is_per_rank = starts is not None and starts.get(name) != first_starts.get(name)  # from its start
            if first_rank(world, is_per_rank) is None:
                own = watch.whole(name) if starts is not None and name in watch.first else None
                watch.restore(name, _mean(world, value, own)._replace(generators={}))
                note_changing(layer, {name: watch.made.get(name)})


def _mean(world: World, first: Encoded, own: Encoded | None) -> Encoded:
    """Return the `first` rank's value, with floats averaged over the ranks whose `own` is not None. Collective."""
    if first_rank(world, own is not None and own.outline() != first.outline()) is not None:
        return first
    return mean_of(world, first, own or first, int(world.allreduce(np.array([int(own is not None)]))[0]))
