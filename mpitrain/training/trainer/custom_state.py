"""How a checkpoint has what a custom optimiser or strategy keeps in its attributes (parallel/attributes.py).

attributes.Lookahead.slow/fc1.weight     a vector, as those of the strategy
attributes                               all else that has changed, as JSON, if it is the same on all ranks
3:attributes pipeline 1 of 2,...         else that of each rank: here of one in replica 3
"""

import json
import zlib
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.files import FAULTS
from mpitrain.engines.agreement import agreed, different_texts
from mpitrain.errors import UsageError
from mpitrain.parallel.attributes import CustomAttributes
from mpitrain.parallel.mesh import SIDES
from mpitrain.training.store.saved_state import EACH, SavedState
from mpitrain.training.trainer.bound_learner import BoundLearner

ATTRIBUTES = "attributes"
"""How all these keys begin."""

UNREADABLE: tuple[type[Exception], ...] = (*FAULTS, KeyError)


def _kept_by(learner: BoundLearner) -> list[CustomAttributes]:
    return [one for one in (learner.update.attributes, learner.strategy._between_replicas._attributes) if one]


def _division(learner: BoundLearner) -> list[int]:
    """Return numbers that are the same only for meshes whose ranks divide the masters alike."""
    strategy, sides = learner.strategy, learner.partition.sides.same_state
    within = [learner.mesh.sides[side] for side in SIDES if side not in sides]
    return [*within, 1 if strategy.part is None else strategy.world.size]


def custom_vectors(learner: BoundLearner) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return the vectors that are the same in all replicas, and those that may differ, by their keys. Collective."""
    common, own, masters = dict[str, Array](), dict[str, Array](), learner.strategy.masters
    for kept in _kept_by(learner):
        vectors = kept.vectors()
        said = different_texts(learner.world, json.dumps({path: one.dtype.name for path, one in vectors.items()}))
        types = {path: dtype for text in said for path, dtype in json.loads(text).items()}
        for path, dtype in types.items():  # a rank whose part is empty cannot tell its vectors
            vector = vectors[path] if path in vectors else namespace(masters).zeros(masters.shape, dtype)
            is_common = kept is learner.update.attributes and learner.strategy.alike
            (common if is_common else own)[f"{ATTRIBUTES}.{kept.name}.{quote(path, safe='')}"] = vector
    return common, own


def load_custom_vectors(learner: BoundLearner, found: Mapping[str, Array]) -> None:
    """Give the optimiser and the strategy their vectors among those that were `found` in a checkpoint."""
    for kept in _kept_by(learner):
        prefix = f"{ATTRIBUTES}.{kept.name}."
        kept.set_vectors({unquote(key[len(prefix) :]): one for key, one in found.items() if key.startswith(prefix)})


def custom_state(learner: BoundLearner, place: str) -> dict[str, Any]:
    """Return this rank's share of all that is no vector. `place` names it within its replica. Collective."""
    if not (every := _kept_by(learner)):
        return {}
    changes = agreed(learner.world, lambda: {kept.name: kept.changes() for kept in every})
    replicas = learner.mesh[learner.partition.sides.same_state]
    text = json.dumps([_division(learner), changes]).encode()
    checksum = zlib.crc32(text)
    length, highest, minus_lowest = learner.world.allreduce(np.array([len(text), checksum, -checksum]), "max").tolist()
    array = np.frombuffer(text.ljust(length), np.uint8)  # so that the files of all replicas are of one kind
    if highest != -minus_lowest:
        return {f"{replicas.rank}:{ATTRIBUTES} {place}": array}
    return {ATTRIBUTES: array} if learner.world.rank == 0 else {}


def load_custom_state(learner: BoundLearner, saved: SavedState, place: str) -> None:
    """Restore what `custom_state` has `saved`. On another mesh, all ranks get the first rank's. Collective."""
    if not (every := _kept_by(learner)):
        return
    common = saved.broadcast(learner.world, [ATTRIBUTES]).get(ATTRIBUTES)
    replicas = learner.mesh[learner.partition.sides.same_state]

    def load() -> None:
        first = min((key for key in saved.keys if key.startswith(f"{EACH}{ATTRIBUTES} ")), default="")
        own = f"{EACH}{ATTRIBUTES} {place}" if f"{EACH}{ATTRIBUTES} {place}" in saved.keys else first
        is_own = own and len(saved.replicas([own])) == replicas.size
        array = saved.find(own, replicas.rank if is_own else 0) if common is None else common
        try:
            division, changes = json.loads("[null, {}]" if array is None else np.asarray(array).tobytes())
            for kept in every:
                kept.restore(changes.get(kept.name, ()), division not in (None, _division(learner)))
        except UsageError:
            raise
        except UNREADABLE as error:
            raise UsageError(f"the saved {ATTRIBUTES} of {every[0].name} cannot be read: {error}") from None

    agreed(learner.world, load)
