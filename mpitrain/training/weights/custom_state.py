"""Save and load the attributes of a custom optimiser or strategy in a checkpoint (parallel/undeclared_state.py).

attributes.Lookahead.slow/fc1.weight     a vector, stored like the strategy's vectors
attributes.first, attributes.each        all other changed attributes (store/rank_states.py)
"""

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote

from mpitrain.base.array import Array, namespace
from mpitrain.engines.agreement import agreed, different_texts
from mpitrain.nn.state_encoding import Encoded
from mpitrain.parallel.mesh import SIDES
from mpitrain.training.store.rank_states import read_by_rank, stored_by_rank
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.weights.learner_state import LearnerState

if TYPE_CHECKING:
    from mpitrain.parallel.undeclared_state import CustomAttributes

ATTRIBUTES = "attributes"
"""The prefix of the checkpoint keys for the attributes of a custom optimiser or strategy."""

LAYOUT = "layout"
"""The name of the entry that stores `_division`, and the number of attribute holders in each custom object."""


def _kept_by(learner: LearnerState) -> "list[CustomAttributes]":
    return [one for one in (learner.update.attributes, learner.strategy.between_replicas.custom_attributes) if one]


def sides_within(learner: LearnerState) -> list[str]:
    """Return the mesh dimensions along which ranks belong to the same replica."""
    return [side for side in SIDES if side not in learner.partition.sides.same_state]


def _division(learner: LearnerState) -> list[int]:
    """Return numbers that are equal for two meshes only if both divide the master weights identically."""
    strategy, within = learner.strategy, [learner.mesh.sides[side] for side in sides_within(learner)]
    return [*within, 1 if strategy.part is None else strategy.world.size]


def custom_vectors(learner: LearnerState) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return two dicts of custom vectors by key: identical in all replicas, and possibly different. Collective."""
    common, own, masters = dict[str, Array](), dict[str, Array](), learner.strategy.masters
    has_one_optimiser = learner.strategy.alike or learner.strategy.traits.shares_optimiser
    for kept in _kept_by(learner):
        vectors = kept.vectors()
        said = different_texts(learner.world, json.dumps({path: one.dtype.name for path, one in vectors.items()}))
        types = {path: dtype for text in said for path, dtype in json.loads(text).items()}
        for path, dtype in types.items():  # a rank whose part is empty cannot tell its vectors
            vector = vectors[path] if path in vectors else namespace(masters).zeros(masters.shape, dtype)
            is_common = kept is learner.update.attributes and has_one_optimiser
            (common if is_common else own)[f"{ATTRIBUTES}.{kept.name}.{quote(path, safe='')}"] = vector
    return common, own


def load_custom_vectors(learner: LearnerState, found: Mapping[str, Array]) -> None:
    """Restore the vectors of a custom optimiser and strategy from the arrays `found` in a checkpoint."""
    for kept in _kept_by(learner):
        prefix = f"{ATTRIBUTES}.{kept.name}."
        kept.set_vectors({unquote(key[len(prefix) :]): one for key, one in found.items() if key.startswith(prefix)})


def custom_state(learner: LearnerState) -> dict[str, Any]:
    """Return this rank's checkpoint entries for the custom attributes that are not vectors. Collective."""
    if not (every := _kept_by(learner)):
        return {}
    changes = agreed(learner.world, lambda: {kept.name: kept.changes() for kept in every})
    entries = {LAYOUT: Encoded([_division(learner), {kind: len(one) for kind, one in changes.items()}], {}, {})}
    for kind, holders in changes.items():
        entries |= {f"{kind}/{at}/{name}": one for at, own in enumerate(holders) for name, one in own.items()}
    return stored_by_rank(learner.mesh, ATTRIBUTES, entries, {})


def load_custom_state(learner: LearnerState, saved: SavedState) -> None:
    """Restore the entries of `custom_state`. On another mesh, all replicas get the first replica's. Collective."""
    if not (every := _kept_by(learner)):
        return
    entries = dict(read_by_rank(learner.mesh, ATTRIBUTES, saved, {}, sides_within(learner)).entries)
    division, counts = entries.pop(LAYOUT).tree if entries else (_division(learner), {})
    changes = {kind: [dict[str, Encoded]() for _ in range(count)] for kind, count in counts.items()}
    for key, one in entries.items():
        kind, at, name = key.split("/", 2)
        changes[kind][int(at)][name] = one

    def load() -> None:
        for kept in every:
            kept.restore(changes.get(kept.name, ()), division != _division(learner))

    agreed(learner.world, load)
