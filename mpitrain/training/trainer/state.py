"""A trainer's state as a checkpoint has it: arrays by name, which ranks of any mesh can take.

done, last_loss                    numbers
values/fc1.weight                  a vector of the strategy, cut into parameters
3:optimiser.velocity/fc1.weight    the same of replica 3, where each has its own
3:rights/pipeline 1 of 2,...       another array of that replica, from a rank that is not its first
frozen/fc1.weight                  a parameter that does not learn
optimiser.steps/of critic          another array of one learner, whose parameters are such as values/critic.fc1.weight
statistics/norm.mean               a buffer: one row for each rank, or one if all have the same
epoch, run, callbacks/...          what `TrainingLoop` adds
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.engines.agreement import agreed, rows
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import read_part
from mpitrain.nn.layout import Layout
from mpitrain.parallel.frozen import Fill, Types, frozen_types
from mpitrain.parallel.mesh import OWN_PARAMETERS, REPLICAS
from mpitrain.parallel.pieces import Mean, Piece, Shard, pieces, saved_parameter
from mpitrain.training.store.checkpoint import CALLBACKS, FROZEN, STATISTICS, vector_of

if TYPE_CHECKING:
    from mpitrain.training.trainer import Trainer


OF_THE_RUN = ("done", "last_loss")

BESIDES = (*OF_THE_RUN, "epoch", "run", STATISTICS, FROZEN, CALLBACKS)
"""What a state has besides that of the strategy."""

OF_THE_UPDATE = ("optimiser.", "average.")
"""How the names of vectors begin that belong to one rank alone, so that they can be read in place."""

State = Mapping[str, Any]

Reader = Callable[[Array], Array]
"""Fills a vector with saved values, block by block, and returns it."""


def state_of(trainer: "Trainer", alone: bool = False) -> dict[str, Any]:
    """Return this rank's share of all that the next step depends on: arrays, and `Piece`s of arrays. Collective.

    What several ranks have, the first of them returns. `alone`: this rank has the whole network and returns all of it,
    without a word to the others, which may be gone.
    """
    state: dict[str, Any] = {}
    if alone or trainer.world.rank == 0:
        state = {"done": np.array(trainer.done), "last_loss": np.array(trainer.last_loss)}
    for name, one in trainer._by_network.items():
        own = _state_of_network(one, alone)
        state |= {f"{key}/of {name}" if name and "/" not in key else key: array for key, array in own.items()}
    return state


def constant_names(trainer: "Trainer") -> frozenset[str]:
    """Return the names of the frozen parameters that a run stores only once; the same on all ranks."""
    frozen = (one.replica.frozen for one in trainer._by_network.values())
    return frozenset(name for one in frozen if one.is_constant for name in one.types)


def constant_state(trainer: "Trainer") -> dict[str, Any]:
    """Return those parameters, as this rank has them in `state_of`."""
    state: dict[str, Any] = {}
    for one in trainer._by_network.values():
        if one.replica.frozen.is_constant:
            state |= _first_held(one, FROZEN, one.replica.frozen.first_pieces())
    return state


def _state_of_network(trainer: "Trainer", alone: bool) -> dict[str, Any]:
    partition, strategy = trainer.partition, trainer.strategy
    first, replica = alone or trainer.world.rank == 0, 0 if alone else trainer.mesh.place(REPLICAS)
    buffers = to_host(partition.gathered_buffers(trainer.replica.buffers))
    every = rows(trainer.world, buffers) if trainer.statistics_differ and not alone else buffers[np.newaxis]
    state: dict[str, Any] = {}
    if first:
        for name, place in partition.whole.named_buffers(np.arange(every.shape[1])).items():
            state[f"{STATISTICS}/{name}"] = every[:, place.ravel()].reshape(-1, *place.shape)
    own = strategy.own_state()
    frozen = trainer.replica.frozen
    state |= _first_held(trainer, FROZEN, frozen.pieces() if alone else frozen.first_pieces())
    if replica == 0 or strategy.part is not None:
        state |= _named(trainer, strategy.state(), numbers=first)
    named = _named(trainer, own, partition.first)
    if not partition.first:
        others = {name: array for name, array in own.items() if array.shape != strategy.masters.shape}
        named |= {f"{name}/{_place(trainer)}": np.array(to_host(array)) for name, array in others.items()}
    return state | {f"{replica}:{name}": array for name, array in named.items()}


def _place(trainer: "Trainer") -> str:
    """Return a name for this rank's part of the network, which is the same only on a mesh that cuts it alike."""
    at, sides = trainer.mesh.at, trainer.mesh.sides
    return ",".join(
        f"{side} {at[side]} of {sides[side]}" for side in OWN_PARAMETERS if side != "expert" or sides[side] > 1
    )


def _named(trainer: "Trainer", kept: Mapping[str, Array], numbers: bool) -> dict[str, Any]:
    """Cut the vectors among `kept` into parameters. Other arrays are included as they are, if `numbers` says so."""
    found: dict[str, Any] = {}
    for name, array in kept.items():
        if array.shape == trainer.strategy.masters.shape:
            found |= _first_held(trainer, name, pieces(to_host(array), trainer.partition.layout, trainer.strategy.part))
        elif numbers:
            found[name] = np.array(to_host(array))
    return found


def _first_held(trainer: "Trainer", name: str, held: Iterable[tuple[str, Piece]]) -> dict[str, Any]:
    """Return those pieces of the vector `name` that no earlier rank of this replica has."""
    owners, found = trainer.partition.owners, {}
    for parameter, piece in held:
        if owners is None or owners.first[parameter]:
            whole = piece.array.size == math.prod(piece.shape)
            found[f"{name}/{parameter}"] = piece.array.reshape(piece.shape) if whole else piece
    return found


def load_state(trainer: "Trainer", state: State, *others: State) -> list[str]:
    """Let the trainer continue from the states of all ranks, rank 0's first, of any mesh and strategy. Collective.

    Return the names of what has no place here. Raise `UsageError` if something is missing. What this strategy keeps
    and none has saved stays as it is, except that a copy of the initial weights becomes one of the saved weights.
    """
    left = set[str]()
    for name, one in trainer._by_network.items():
        left.update(_load_network(one, [_of_learner(name, part) if name else part for part in (state, *others)]))
    trainer.last_loss = state["last_loss"].item()
    return sorted(left)


def _of_learner(name: str, state: State) -> State:
    """Return the part of a state that is one learner's, as its trainer has given it."""
    keys = {key: key for key in state if key in OF_THE_RUN or key.partition("/")[2].partition(".")[0] == name}
    keys |= {key.partition("/")[0]: key for key in state if key.partition("/")[2] == f"of {name}"}
    return {own: state[key] for own, key in keys.items()}


def _load_network(trainer: "Trainer", saved: Sequence[State]) -> set[str]:
    state, replica, strategy = saved[0], trainer.replica, trainer.strategy
    own = strategy.own_state()
    kept = strategy.state() | own

    def look() -> tuple[np.ndarray, tuple[Types, Fill], dict[str, Array | Reader]]:
        frozen = _saved_frozen(trainer, saved)
        return _saved_buffers(trainer, state), frozen, _saved_vectors(trainer, kept, own, saved)

    buffers, frozen, found = agreed(trainer.world, look)  # nothing has changed so far
    replica.frozen.load(*frozen)
    trainer.done, trainer.last_loss = state["done"].item(), state["last_loss"].item()
    trainer.passes.continue_at(trainer.done)
    replica.buffers[...] = trainer.device.xp.asarray(trainer.partition.taken_buffers(buffers))
    others_kept = {name: np.array(to_host(array)) for name, array in kept.items() if name not in found}
    copies = [name for name, array in others_kept.items() if _is_copy(array, strategy.masters)]
    for name, read in found.items():
        if callable(read):
            like = kept[name]
            in_place = like is strategy.masters or name.startswith(OF_THE_UPDATE)
            found[name] = read(like if in_place else namespace(like).zeros(like.shape, like.dtype))
    strategy.load_state(others_kept | dict.fromkeys(copies, found["values"]) | found)
    return {vector_of(key) for part in saved for key in part} - {*found, *BESIDES}


def _is_copy(array: np.ndarray, masters: Array) -> bool:
    return array.shape == masters.shape and bool(array.any()) and np.array_equal(array, to_host(masters))


def _saved_buffers(trainer: "Trainer", state: State) -> np.ndarray:
    """Return the buffers of the whole network: this rank's own, or the mean of all if the ranks were not as many."""
    for name in OF_THE_RUN:
        if state.get(name, np.empty(0)).shape != ():
            raise UsageError(f"the saved state has no {name}; start a new run")
    every = [np.empty(0, np.float32)]
    for name, shape, _ in trainer.partition.whole.buffers:
        found = state.get(f"{STATISTICS}/{name}", np.empty(0))
        if found.shape[1:] != shape or not len(found):
            raise UsageError(
                f"{name} in the saved {STATISTICS} is {found.shape[1:]}, expected {shape}; resume with the model "
                f"that was saved"
            )
        own = found[trainer.world.rank] if len(found) == trainer.world.size else found.mean(axis=0)
        every.append(own.ravel())
    return np.concatenate(every)


def _saved_frozen(trainer: "Trainer", saved: Sequence[State]) -> tuple[Types, Fill]:
    """Return the types of the saved frozen parameters, and what reads them. Raise `UsageError` if one does not fit."""
    frozen, sources = trainer.replica.frozen, {}
    whole, cuts = frozen.whole.only(frozen.types), {slot.name: slot.cut for slot in frozen.layout.slots}
    for name, _, shape, *_ in (slot for slot in whole.slots if math.prod(slot.shape)):
        found = sources[name] = saved_parameter(f"{FROZEN}/{name}", saved)
        if found is None or found.shape != shape:
            raise UsageError(
                f"{name} in the saved {FROZEN} is {'in parts' if found is None else found.shape}, expected {shape}; "
                f"resume with the model that was saved"
            )

    def fill(name: str, part: np.ndarray, start: int) -> None:
        if part.size:
            read_part(sources[name], part, cuts[name], start)

    return frozen_types(whole, sources, trainer.strategy.values.dtype), fill


def _saved_vectors(
    trainer: "Trainer", kept: Mapping[str, Array], own: Mapping[str, Array], saved: Sequence[State]
) -> dict[str, Array | Reader]:
    """Return what was saved of what the strategy has `kept`: a reader for each vector, and other arrays as they are.

    `own` differs between replicas. What does not fit, since it is of another mesh, is left out.
    """
    strategy, mesh = trainer.strategy, trainer.mesh
    keys = {key.partition("/")[0] for part in saved for key in part}
    found: dict[str, Array | Reader] = {}
    for name, like in kept.items():
        places = sorted(key for key in keys if vector_of(key) == name)  # those of each replica, or one for all
        mine = f"{mesh.place(REPLICAS)}:{name}"
        if name in own and mine in places and len(places) == mesh.size(REPLICAS):
            places = [mine]
        if like.shape == strategy.masters.shape:
            if places:
                found[name] = _reader(places, like, trainer.partition.layout, strategy.part, saved)
            continue
        here = [f"{place}/{_place(trainer)}" for place in places]
        places = here if any(place in part for place in here for part in saved) else places
        arrays = [part[place] for place in places for part in saved if place in part]
        if arrays and all((array.shape, array.dtype) == (like.shape, like.dtype) for array in arrays):
            found[name] = np.array(arrays[0]) if len(arrays) == 1 else np.mean(arrays, axis=0).astype(like.dtype)
    if "values" not in found:
        raise UsageError("the saved state has no values; start a new run")
    return found


def _reader(keys: Sequence[str], like: Array, layout: Layout, part: Shard | None, saved: Sequence[State]) -> Reader:
    """Return the reader of this rank's `part` of a vector: the mean of those that were saved under `keys`.

    Raise `UsageError` if a parameter is missing or does not fit.
    """
    sources = {}
    for parameter, piece in pieces(like, layout, part):
        found = []
        for key in keys:
            whole = saved_parameter(f"{key}/{parameter}", saved)
            if whole is None or (whole.shape, whole.dtype) != (piece.shape, like.dtype):
                what = "in parts" if whole is None else f"{whole.shape} {whole.dtype}"
                raise UsageError(
                    f"{parameter} in the saved {vector_of(key)} is {what}, expected {piece.shape} {like.dtype}; resume "
                    f"with the model that was saved"
                )
            found.append(whole)
        sources[parameter] = found[0] if len(found) == 1 else Mean(found)

    def read(own: Array) -> Array:
        for parameter, piece in pieces(own, layout, part):
            read_part(sources[parameter], piece.array, piece.cut, piece.start)
        return own

    return read
