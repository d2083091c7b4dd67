"""Read a learner's state from a checkpoint of any mesh and strategy. saving.py lists its arrays."""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import TREE, agreed, first_rank, text_of
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import read_part
from mpitrain.parallel.frozen import Types, frozen_types
from mpitrain.parallel.pieces import LazyArray, Mean, Shard, pieces, portion_of
from mpitrain.parallel.strategies.catalogue import COMPRESSORS
from mpitrain.parallel.strategies.sharded import own_piece
from mpitrain.training.store.checkpoint import (
    FROZEN,
    MODEL_WEIGHTS,
    ROBUST,
    STATISTICS,
    STATISTICS_WEIGHTS,
    mean_of_rows,
    run_notes,
    stored_weights,
    vector_of,
)
from mpitrain.training.store.saved_state import EACH, SavedArray, SavedState
from mpitrain.training.upgrade.strategies import keep_rule_of_run
from mpitrain.training.weights.custom_state import (
    ATTRIBUTES,
    custom_vectors,
    load_custom_state,
    load_custom_vectors,
)
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.training.weights.saving import (
    BESIDES,
    MADE_BY,
    OF_THE_UPDATE,
    is_stacked,
    maker_of,
    name_of_division,
    name_of_place,
    private_names,
)

State = Mapping[str, Any]


OLDER = "remove this checkpoint to continue from the one before it"


class Source(NamedTuple):
    """The saved data for one array of a strategy: a vector's parameters by name, or any other array under "".

    `alike` is true if all replicas get identical values.
    """

    arrays: Mapping[str, LazyArray]
    alike: bool


def load_learner(learner: LearnerState, saved: SavedState, done: int, with_constants: bool, run: State) -> set[str]:
    """Load a learner from a `saved` state. Return the names of the arrays that it has no use for. Collective."""
    replica, strategy = learner.replica, learner.strategy
    common, own = dict[str, Array](), dict[str, Array]()
    if with_constants:  # else it is a trial, which takes no step
        load_custom_state(learner, saved)
        common, own = custom_vectors(learner)
    keep_rule_of_run(strategy.between_replicas, {vector_of(key) for key in saved.keys})
    own |= strategy.own_state()
    kept, private = common | strategy.state() | own, private_names({*strategy.state(), *own})
    changed = _changed_maker(learner, saved, {name: kept[name] for name in private}, run)
    taken = {name: array for name, array in kept.items() if name not in private or changed <= {"graph"}}
    if changed:  # what a strategy keeps beside the models may hold only for equal ones, so all begin with their mean
        own = {name: array for name, array in own.items() if name not in (*private, "values")}

    def look() -> tuple[list[SavedArray], tuple[Types, dict[str, SavedArray]], dict[str, Source]]:
        frozen = _saved_frozen(learner, saved)
        return _saved_buffers(learner, saved), frozen, _sources(learner, taken, own, saved)

    buffers, frozen, sources = agreed(learner.world, look)  # nothing has changed so far
    if with_constants or not replica.frozen.is_constant:
        _load_frozen(learner, *frozen)
    learner.restore_buffers()
    learner.passes.continue_at(done)
    statistics = _read_buffers(learner, buffers, saved)
    replica.buffers[...] = learner.device.xp.asarray(learner.partition.taken_buffers(statistics))
    others_kept = {name: np.array(to_host(array)) for name, array in kept.items() if name not in sources}
    copies = [
        name for name, array in others_kept.items() if strategy.is_vector(kept[name]) and _is_copy(learner, array)
    ]
    found = _read(learner, kept, sources)
    loaded = others_kept | dict.fromkeys(copies, found["values"]) | found
    load_custom_vectors(learner, loaded)
    strategy.load_state({name: array for name, array in loaded.items() if not name.startswith(ATTRIBUTES)})
    return {vector_of(key) for key in saved.keys if ATTRIBUTES not in key.partition("/")[0]} - {*found, *BESIDES}


def _changed_maker(learner: LearnerState, saved: SavedState, private: Mapping[str, Array], run: State) -> set[str]:
    """Return the keys of `maker_of` in which the saved state differs from this learner's strategy. Collective.

    A state without `MADE_BY` is identified by its `run` and its private names. These must all be in `private`, and
    must include every vector in `private`.
    """
    now = maker_of(learner.strategy.between_replicas)
    if not (was := run_notes(saved.broadcast(learner.world, [MADE_BY]).get(MADE_BY))):
        vectors = {name for name, array in private.items() if learner.strategy.is_vector(array)}
        if (
            first_rank(learner.world, not vectors <= private_names(map(vector_of, saved.keys)) <= {*private})
            is not None
        ):
            return {"strategy"}
        if not private:
            return set()
        compressor = COMPRESSORS.get(run.get("options", {}).get("compress", "").partition("(")[0])
        was = {"strategy": run.get("strategy"), "compressor": compressor and compressor.__name__}
    changed = {key for key, name in was.items() if name not in (None, now[key])}
    if "strategy" in changed and learner.world.rank == 0:
        logger.info("the strategy was %s and is %s now, which begins anew", was["strategy"], now["strategy"])
    if changed == {"graph"} and learner.world.rank == 0:
        graphs = (one["graph"] or "none" for one in (was, now))
        logger.info("the graph was %s and is %s now, so all replicas go on from their mean", *graphs)
    return changed


def _is_copy(learner: LearnerState, vector: np.ndarray) -> bool:
    """Return whether a vector equals the masters, and is not all zeros. Collective for the shards of a replica."""
    found = np.array([vector.any(), not np.array_equal(vector, to_host(learner.strategy.masters))], np.int32)
    has_numbers, differs = learner.strategy.world.allreduce(found) if learner.mesh.sides["shard"] > 1 else found
    return bool(has_numbers and not differs)


def _saved_buffers(learner: LearnerState, saved: SavedState) -> list[SavedArray]:
    """Return the saved rows of each buffer of the whole model. Raise `UsageError` if one does not fit."""
    every, is_robust = [], learner.strategy.between_replicas.traits.is_robust
    for name, shape, _ in learner.partition.whole.buffers:
        found = saved.find(f"{STATISTICS}/{name}")
        goes_on_robustly = is_robust and found is not None and found.shape[:1] == (learner.world.size,)
        if f"{ROBUST}/{name}" in saved.keys and not goes_on_robustly:  # a plain mean would take a faulty rank's row
            found = saved.find(f"{ROBUST}/{name}")
        if found is None or found.shape[1:] != shape or not math.prod(found.shape[:1]):
            raise UsageError(
                f"{name} in the saved {STATISTICS} is {() if found is None else found.shape[1:]}, expected {shape}; "
                f"resume with the model that was saved"
            )
        every.append(found)
    return every


def _read_buffers(learner: LearnerState, buffers: Sequence[SavedArray], state: SavedState) -> np.ndarray:
    """Return this rank's saved buffers, or the mean over the saved ranks if the world size differs. Collective."""
    world, own = learner.world, np.empty(learner.partition.whole.buffer_count, np.float32)
    counts = [world.size if one.shape[0] == world.size else 1 for one in buffers]

    def read(count: int) -> np.ndarray | None:
        if world.rank > 0:
            return None
        saved = (np.array(one) for one, rows in zip(buffers, counts, strict=True) if rows == count)
        every = (
            one if len(one) == count else mean_of_rows(one, stored_weights(state, STATISTICS_WEIGHTS)) for one in saved
        )
        return np.concatenate([one.reshape(count, -1) for one in every], axis=1, dtype=np.float32).ravel()

    for count in sorted(set(counts)):
        places = np.repeat(np.equal(counts, count), [math.prod(one.shape[1:]) for one in buffers])
        rows, part = agreed(world, partial(read, count)), own[places]
        if count > 1:
            own[places] = world.scatter(rows, part, algorithm=TREE)
        else:
            own[places] = world.bcast(part if rows is None else rows, algorithm=TREE)
    stages = learner.partition.stage.world
    if stages.size > 1 and world.size in counts:  # they share one row; on another mesh each has had its own
        every = np.tile(own, stages.size)
        stages.allgather(every)
        return mean_of_rows(every.reshape(stages.size, -1))
    return own


def _saved_frozen(learner: LearnerState, saved: SavedState) -> tuple[Types, dict[str, SavedArray]]:
    """Return the dtypes and the saved arrays of the frozen parameters. Raise `UsageError` if one does not fit."""
    frozen, sources = learner.replica.frozen, {}
    whole = frozen.whole.only(frozen.types)
    for name, _, shape, *_ in (slot for slot in whole.slots if math.prod(slot.shape)):
        found = saved.find(f"{FROZEN}/{name}")
        if found is None or found.shape != shape:
            raise UsageError(
                f"{name} in the saved {FROZEN} is {'in parts' if found is None else found.shape}, expected {shape}; "
                f"resume with the model that was saved"
            )
        sources[name] = found
    return frozen_types(whole, sources, learner.strategy.values.dtype), sources


def _load_frozen(learner: LearnerState, types: Types, sources: Mapping[str, SavedArray]) -> None:
    """Read the frozen parameters. Collective."""
    frozen = learner.replica.frozen
    cuts, faults = {slot.name: slot.cut for slot in frozen.layout.slots}, list[UsageError]()

    def fill(name: str, part: np.ndarray, start: int) -> None:
        try:
            if part.size and not faults:
                read_part(sources[name], part, cuts[name], start)
        except UsageError as error:  # the others wait for this rank at the end of `load`
            faults.append(error)

    def report() -> None:
        if faults:
            raise faults[0]

    frozen.load(types, fill)
    agreed(learner.world, report)


def _sources(
    learner: LearnerState, kept: Mapping[str, Array], own: Mapping[str, Array], saved: SavedState
) -> dict[str, Source]:
    """Return the source of each array in `kept`: the mean over the saved replicas if it cannot stay per replica.

    `own` has the arrays that differ between replicas. Arrays from another mesh that do not fit are omitted.
    """
    mesh, sides, found = learner.mesh, learner.partition.sides.same_state, {}
    for name, like in kept.items():
        replicas = saved.replicas(key for key in saved.keys if key.partition("/")[0] == EACH + name)
        is_own = name in own and len(replicas) == mesh.size(sides) == replicas[-1] + 1
        places = [(name, 0)] if any(key.partition("/")[0] == name for key in saved.keys) else []
        places += [(EACH + name, one) for one in ([mesh.place(sides)] if is_own else replicas.tolist())]
        if learner.strategy.is_vector(like):
            if places:
                arrays = _saved_parameters(learner, places, like, saved)
                found[name] = Source(arrays, alike=not is_own and learner.is_replicated)
            continue
        are_stacked = is_stacked(learner, like, name in own)
        here = [
            (f"{key}/{name_of_division(learner) if are_stacked else name_of_place(learner)}", replica)
            for key, replica in places
        ]
        is_here = any(key in saved.keys for key, _ in here)
        if are_stacked and places and not is_here and mesh.sides["shard"] > 1:
            raise UsageError(
                f"the saved {name} is divided in another way, expected the same mesh, sharding and buckets: only an "
                f"array with the shape of the masters can be divided anew, so keep one for each name"
            )
        places = here if is_here or are_stacked else places
        every = [array for place in places if (array := saved.find(*place)) is not None]
        if every and all((array.shape, array.dtype) == (like.shape, like.dtype) for array in every):
            found[name] = Source({"": every[0] if len(every) == 1 else Mean(every)}, alike=not (is_own or are_stacked))
    if "values" not in found:
        raise UsageError(f"the saved state has no values; {OLDER}")
    return found


def _saved_parameters(
    learner: LearnerState, places: Sequence[tuple[str, int]], like: Array, saved: SavedState
) -> dict[str, LazyArray]:
    """Return the saved parameters in this rank's part of a vector, averaged over `places`: (key, replica) pairs.

    Raise `UsageError` if a parameter is missing or does not fit.
    """
    sources: dict[str, LazyArray] = {}
    weights = stored_weights(saved, MODEL_WEIGHTS) if len(places) > 1 else None
    weights = weights if weights is not None and len(weights) == len(places) else None  # some replicas may lack it
    for parameter, piece in pieces(like, learner.partition.layout, learner.strategy.part):
        found = []
        for vector, replica in places:
            whole = saved.find(f"{vector}/{parameter}", replica)
            if whole is None or (whole.shape, whole.dtype) != (piece.shape, like.dtype):
                what = "in parts" if whole is None else f"{whole.shape} {whole.dtype}"
                raise UsageError(
                    f"{parameter} in the saved {vector_of(vector)} is {what}, expected {piece.shape} {like.dtype}; "
                    f"resume with the model that was saved"
                )
            found.append(whole)
        sources[parameter] = found[0] if len(found) == 1 else Mean(found, weights)
    return sources


def _read(learner: LearnerState, kept: Mapping[str, Array], sources: Mapping[str, Source]) -> dict[str, Array]:
    """Read and return the arrays of `sources`, block by block, and into the `kept` arrays if possible. Collective."""
    strategy, layout, replicas = (
        learner.strategy,
        learner.partition.layout,
        learner.mesh[learner.partition.sides.same_state],
    )
    found = {name: _buffer(learner, name, kept[name]) for name in sources}
    common = repr([(name, found[name].shape, found[name].dtype) for name, one in sources.items() if one.alike])
    if first_rank(replicas, common != text_of(replicas, common)) is not None:  # a strategy keeps other arrays on some
        sources = {name: source._replace(alike=False) for name, source in sources.items()}
    vectors = [name for name, source in sources.items() if source.alike and "" not in source.arrays]
    number, count = portion_of(replicas, sum(found[name].nbytes for name in vectors))
    portions = [own_piece(slice(0, len(strategy.masters)), one, count) for one in range(count)]

    def read() -> None:
        for name, (arrays, alike) in sources.items():
            vector, part = found[name], strategy.part or Shard((slice(0, layout.count),))
            if "" in arrays:
                if replicas.rank == 0 or not alike:
                    vector[...] = np.asarray(arrays[""])
                continue
            if alike:
                portion = slice(0, 0) if number is None else portions[number]
                vector, part = vector[portion], part.portion(portion)
            for parameter, piece in pieces(vector, layout, part):
                read_part(arrays[parameter], piece.array, piece.cut, piece.start)

    agreed(learner.world, read)
    readers = replicas.allreduce(np.array([replicas.rank * (one == number) for one in range(count)])).tolist()
    for name, source in sources.items():
        if name in vectors:
            for portion, reader in zip(portions, readers, strict=True):
                replicas.bcast(found[name][portion], root=reader)
        elif source.alike:
            replicas.bcast(found[name].reshape(-1).view(np.uint8), algorithm=TREE)
    return found


def _buffer(learner: LearnerState, name: str, like: Array) -> Array:
    """Return the buffer for reading the strategy's array `like`: `like` itself, if only this rank uses it."""
    if not learner.strategy.is_vector(like):
        return np.empty(like.shape, like.dtype)
    in_place = like is learner.strategy.masters or name.startswith(OF_THE_UPDATE)
    return like if in_place else namespace(like).zeros(like.shape, like.dtype)
