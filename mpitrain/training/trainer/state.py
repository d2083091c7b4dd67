"""A trainer's state as a checkpoint has it: arrays by name, which ranks of any mesh can take.

done, last_loss                    numbers
deal                               with --non-iid: the number of replicas, and a checksum of who has which sample
values/fc1.weight                  a vector of the strategy, cut into parameters
3:optimiser.velocity/fc1.weight    the same of replica 3, where each has its own
3:rights/pipeline 1 of 2,...       another array of that replica, from a rank that is not its first
optimiser.past/... with shard ...  several vectors in one array of custom code, which only the same division can take
frozen/fc1.weight                  a parameter that does not learn
optimiser.steps/of critic          another array of one learner, whose parameters are such as values/critic.fc1.weight
statistics/norm.mean               a buffer: one row for each rank, or one if all have the same
statistics/lstm.reads_padding      the mark of a layer that an earlier release has trained (nn/marks.py)
robust/norm.mean                   one row: the robust mean of those rows, if the strategy takes one
made_by                            which strategy has made the state, if it keeps more than weights and optimiser
layers/block.mean                  of a custom layer, as the weights have it (nn/layer_attributes.py)
layers.first, layers.each          the same, where ranks have their own (store/rank_states.py)
evaluated/fc1.weight               a parameter as the `consensus` of a subclass gives it
epoch, run, callbacks/, program.   what `TrainingLoop` adds

What all replicas have alike is written once and read once: by the first of them, or in portions by the first rank of
each node if it is large (`portion_of`). They broadcast what they have read.
"""

import json
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import named
from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import TREE, agreed, first_rank, text_of
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import read_part
from mpitrain.nn.marks import copy_marks, marks_of, take_marks
from mpitrain.parallel.compressors import COMPRESSORS
from mpitrain.parallel.frozen import Types, frozen_types
from mpitrain.parallel.pieces import EvenShare, LazyArray, Mean, Piece, Shard, pieces, portion_of
from mpitrain.parallel.strategies.sharded import own_piece
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.store.checkpoint import (
    CALLBACKS,
    EVALUATED,
    FROZEN,
    LAYERS,
    PROGRAM,
    ROBUST,
    STATISTICS,
    mean_of_rows,
    run_notes,
    vector_of,
)
from mpitrain.training.store.rank_states import keys_of
from mpitrain.training.store.saved_state import EACH, SavedArray, SavedState
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.trainer.custom_state import (
    ATTRIBUTES,
    custom_state,
    custom_vectors,
    load_custom_state,
    load_custom_vectors,
    sides_within,
)
from mpitrain.training.trainer.trial import Trial

OF_THE_RUN = ("done", "last_loss")

MADE_BY, DEAL = "made_by", "deal"

BESIDES = (
    *OF_THE_RUN,
    "epoch",
    "run",
    MADE_BY,
    DEAL,
    STATISTICS,
    ROBUST,
    FROZEN,
    CALLBACKS,
    EVALUATED,
    LAYERS,
    *keys_of(LAYERS),
    *keys_of(PROGRAM),
)
"""What a state has besides that of the strategy."""

OF_THE_UPDATE = ("optimiser.", "average.")
"""How the names of vectors begin that belong to one rank alone, so that they can be read in place."""

PORTABLE = ("values", "skipped", "idle"), (*OF_THE_UPDATE, "loss_scale.", ATTRIBUTES)
"""The names that pass between strategies, and how further ones begin. `ATTRIBUTES` are named after their class."""

State = Mapping[str, Any]

OLDER = "remove this checkpoint to continue from the one before it"


class Source(NamedTuple):
    """What was saved for one array of a strategy: for a vector its parameters by name; else the array, under "".

    `alike`: all replicas get the same numbers.
    """

    arrays: Mapping[str, LazyArray]
    alike: bool


def state_of(trainer: BaseTrainer) -> dict[str, Any]:
    """Return this rank's share of all that the next step depends on: arrays, and `Piece`s of arrays. Collective.

    What several ranks have, the first of them returns.
    """
    state: dict[str, Any] = {}
    if trainer.world.rank == 0:
        state = {"done": np.array(trainer.done), "last_loss": np.array(trainer.last_loss)}
        state |= {DEAL: np.array(trainer.batches.deal, np.int64)} if trainer.batches.deal else {}
    for name, one in trainer._learners.items():
        own = one.attributes.state(one.shapes, partial(Trial, one))
        own = _state_of_network(one, trainer._statistics_differ_in(one)) | own
        state |= {f"{key}/of {name}" if name and "/" not in key else key: array for key, array in own.items()}
    if type(trainer).consensus is not BaseTrainer.consensus:
        learning = {name for one in trainer._learners.values() for name in one.partition.whole.parameters}
        weights = {f"{EVALUATED}/{name}": one for name, one in trainer.weights() if name in learning - trainer.frozen}
        state |= weights if trainer.world.rank == 0 else {}
    return state


def constant_names(trainer: BaseTrainer) -> frozenset[str]:
    """Return the names of the frozen parameters that a run stores only once; the same on all ranks."""
    frozen = (one.replica.frozen for one in trainer._learners.values())
    return frozenset(name for one in frozen if one.is_constant for name in one.types)


def constant_state(trainer: BaseTrainer) -> dict[str, Any]:
    """Return those parameters, as this rank has them in `state_of`. Collective."""
    state: dict[str, Any] = {}
    for one in trainer._learners.values():
        if one.replica.frozen.is_constant:
            state |= _first_held(one, FROZEN, one.replica.frozen.first_pieces())
    return state


def _state_of_network(learner: BoundLearner, statistics_differ: bool) -> dict[str, Any]:
    strategy, replicas = learner.strategy, learner.mesh[learner.partition.sides.same_state]
    learner.stand_in_for_crashed()
    state = _statistics(learner, statistics_differ)
    state |= custom_state(learner)
    common, own = custom_vectors(learner)
    own |= strategy.own_state()
    frozen = learner.replica.frozen
    state |= _first_held(learner, FROZEN, frozen.first_pieces())
    common |= strategy.state()
    if learner.world.rank == 0 and _private({*common, *own}):
        state[MADE_BY] = np.frombuffer(json.dumps(maker_of(strategy._between_replicas)).encode(), np.uint8)
    number, count = 0 if replicas.rank == 0 or not learner.is_replicated else None, 1
    if learner.is_replicated and strategy.alike:
        number, count = portion_of(replicas, sum(one.nbytes for one in common.values() if strategy._is_vector(one)))
        if strategy.part is not None:  # all shards are cut into as many portions
            number, count = json.loads(text_of(strategy.world, json.dumps([number, count])))
    stacked = _take_stacked(learner, common)
    if replicas.rank == 0 or not learner.is_replicated:
        state |= stacked
    if number is not None:
        state |= _named(learner, common, learner.world.rank == 0, number, count)
    is_first = not any(learner.mesh.at[side] for side in sides_within(learner))
    keyed = _take_stacked(learner, own, is_own=True)
    keyed |= _named(learner, own, is_first)
    if not is_first:
        others = {name: array for name, array in own.items() if not strategy._is_vector(array)}
        keyed |= {f"{name}/{_place(learner)}": np.array(to_host(array)) for name, array in others.items()}
    return state | {f"{replicas.rank}:{name}": array for name, array in keyed.items()}


def maker_of(strategy: Strategy) -> dict[str, str]:
    """Return the names of the strategy, its compressor and its graph, which give a meaning to its state."""
    compressor = getattr(strategy.feedback or strategy, "compressor", None)
    kind = "" if compressor is None else type(getattr(compressor, "inner", compressor)).__name__
    return {"strategy": type(strategy).__name__, "compressor": kind, "graph": strategy._graph}


def _private(names: Iterable[str]) -> set[str]:
    """Return those names of a state that only the strategy can use that has made it."""
    portable, beginnings = PORTABLE
    return {name for name in names if name not in (*portable, *BESIDES) and not name.startswith(beginnings)}


def _statistics(learner: BoundLearner, may_differ: bool) -> dict[str, Any]:
    """Return the buffers on rank 0: a row for each rank of those that differ, and one of the others. Collective."""
    world = learner.world
    buffers = learner.own_statistics()
    if may_differ and learner.options.balance:  # a reader would not know the weights of the mean
        learner.average_statistics()
        buffers = learner.replica.buffers
    own = _whole(learner, buffers)
    rows = {name: array[np.newaxis] for name, array in own.items()}
    if may_differ and own:
        checksums = np.array([zlib.crc32(array.tobytes()) for array in own.values()])
        differing = list(compress(own, world.allreduce(np.stack([checksums, -checksums]), "max").sum(axis=0)))
        every = (
            world.gather(np.concatenate([own[name].ravel() for name in differing]), algorithm=TREE)
            if differing
            else None
        )
        for name in differing:
            if every is not None:
                part, every = np.split(every.reshape(world.size, -1), [own[name].size], axis=1)
                rows[name] = part.reshape(-1, *own[name].shape).copy()
    rows |= {name: mark[np.newaxis] for name, mark in marks_of(learner.model).items()}
    state = {f"{STATISTICS}/{name}": array for name, array in rows.items()}
    if may_differ and learner.strategy._between_replicas._robust_mean is not None:
        state |= {
            f"{ROBUST}/{name}": row[np.newaxis] for name, row in _whole(learner, learner.mean_statistics()).items()
        }
    return state if world.rank == 0 else {}


def _whole(learner: BoundLearner, buffers: Array) -> dict[str, np.ndarray]:
    """Return a copy of the whole model's buffers by name, given those of this rank's part. Collective."""
    partition = learner.partition
    return partition.whole.named_buffers(np.array(to_host(partition.gathered_buffers(buffers))))


def _place(learner: BoundLearner) -> str:
    """Return a name for this rank's part of the network, which is the same only on a mesh that cuts it alike."""
    at, sides = learner.mesh.at, learner.mesh.sides
    cut = (side for side in sides_within(learner) if side in ("pipeline", "tensor") or sides[side] > 1)
    return ",".join(f"{side} {at[side]} of {sides[side]}" for side in cut)


def _is_stacked(learner: BoundLearner, array: Array, is_own: bool) -> bool:
    """Return whether custom code keeps several numbers for each master in one array, and ranks divide the masters.

    What `is_own` to a replica is stored for each rank anyway, and can be mistaken only for another shard's.
    """
    strategy, count = learner.strategy, len(learner.strategy.masters)
    is_divided = (strategy.part is not None and strategy.world.size > 1) or not learner.partition.complete
    if not (learner.mesh.sides["shard"] > 1 if is_own else is_divided) or strategy._is_vector(array):
        return False
    is_custom = not (is_ours(type(strategy._between_replicas)) and is_ours(type(learner.update.plain)))
    return is_custom and 1 < count <= array.size and array.size % count == 0


def _division(learner: BoundLearner) -> str:
    """Return a name for the very elements that this rank's masters are. It begins as those of its learner's do."""
    strategy, slots = learner.strategy, learner.partition.layout.slots
    shard = "" if strategy.part is None else f"{strategy.world.rank} of {strategy.world.size} "
    checksum = zlib.crc32(repr(([one[:3] for one in slots], strategy._divided)).encode())
    return f"{slots[0].name} with shard {shard}{_place(learner)} {checksum:08x}"


def _take_stacked(learner: BoundLearner, kept: dict[str, Array], is_own: bool = False) -> dict[str, Any]:
    """Remove the stacked arrays from those `kept`, and return them by their keys."""
    names = [name for name, array in kept.items() if _is_stacked(learner, array, is_own)]
    return {f"{name}/{_division(learner)}": np.array(to_host(kept.pop(name))) for name in names}


def _named(
    learner: BoundLearner, kept: Mapping[str, Array], numbers: bool, portion: int = 0, portions: int = 1
) -> dict[str, Any]:
    """Cut the vectors among `kept` into parameters. Other arrays are included as they are, if `numbers` says so.

    Of each vector it takes one of so many `portions`.
    """
    found = dict[str, Any]()
    for name, array in kept.items():
        if learner.strategy._is_vector(array):
            shares = _shares(learner, array, portion, portions)
            found |= _first_held(learner, name, ((key, one._replace(array=to_host(one.array))) for key, one in shares))
        elif numbers:
            found[name] = np.array(to_host(array))
    return found


def _shares(learner: BoundLearner, own: Array, portion: int, portions: int) -> Iterator[tuple[str, Piece]]:
    """Yield the pieces in one of so many `portions` of a vector like the masters.

    Each parameter gets a piece, if only an empty one, so that the files of all shares are of one kind.
    """
    layout, strategy = learner.partition.layout, learner.strategy
    spans, number, count = [slice(0, layout.count)], portion, portions
    if strategy.part is not None:
        spans, number, count = [*strategy._divided], strategy.world.rank * count + number, strategy.world.size * count
    held = dict(pieces(own, layout, strategy.part))
    if count == 1 or not spans:
        yield from held.items()
        return
    for slot in (slot for slot in layout.slots if math.prod(slot.shape)):
        span = next(span for span in spans if span.stop > slot.offset)
        even = EvenShare(span.start - slot.offset, span.stop - slot.offset, number, count)
        piece = Piece(own[:0], layout.parameters[slot.name].shape, slot.cut, even=even)
        if wanted := even.within(math.prod(slot.shape)):
            array = held[slot.name].array[wanted.start - held[slot.name].start :][: len(wanted)]
            piece = piece._replace(array=array, start=wanted.start)
        yield slot.name, piece


def _first_held(learner: BoundLearner, name: str, held: Iterable[tuple[str, Piece]]) -> dict[str, Any]:
    """Return those pieces of the vector `name` that no earlier rank of this replica has."""
    owners, found = learner.partition.owners, {}
    for parameter, piece in held:
        if owners is None or owners.first[parameter]:
            whole = piece.array.size == math.prod(piece.shape) and (piece.even is None or piece.even.shares == 1)
            found[f"{name}/{parameter}"] = piece.array.reshape(piece.shape) if whole else piece
    return found


def load_state(trainer: BaseTrainer, *states: State) -> list[str]:
    """Do as `load_saved`, given the states of all ranks, rank 0's first."""
    left = load_saved(trainer, SavedState(states))
    for one in trainer._learners.values():
        if one.writes.is_open:  # a stored state is no write of the program
            one.writes.begin()
    return left


def load_saved(
    trainer: BaseTrainer,
    saved: SavedState,
    marks: Iterable[str] = (),
    with_constants: bool = True,
    run: State | None = None,
) -> list[str]:
    """Let the trainer continue from a state of any mesh and strategy. Collective.

    Return the names of what has no place here. Raise `UsageError` if something is missing. What this strategy keeps
    and none has saved stays as it is, except that a copy of the initial weights becomes one of the saved weights.
    `marks` are the names of those that its checkpoint has: see `Weights.marks`. `run` is its description.
    """
    numbers, left = saved.broadcast(trainer.world, (*OF_THE_RUN, DEAL)), set[str]()
    for name in OF_THE_RUN:
        if numbers.get(name, np.empty(0)).shape != ():
            raise UsageError(f"the saved state has no {name}; {OLDER}", agreed=True)
    if DEAL in numbers and trainer.batches.deal and numbers["done"] < trainer.batches.last and with_constants:
        _check_deal(trainer, *numbers[DEAL].tolist())
    weights = {key.partition("/")[2] for key in saved.keys}.union(marks)
    for name, one in trainer._learners.items():
        own = _of_learner(name, saved) if name else saved
        left.update(_load_network(one, own, numbers["done"].item(), with_constants, run or {}))
        one.attributes.load(own, numbers["done"].item())
        take_marks(one.model, weights)
        copy_marks(one.model, one.partition.model)
    trainer.done, trainer.last_loss = numbers["done"].item(), numbers["last_loss"].item()
    return sorted(left)


def _check_deal(trainer: BaseTrainer, replicas: int, checksum: int) -> None:
    """Raise `UsageError` unless each replica has the samples that it had in a run with so many `replicas`."""
    if (now := trainer.batches.deal) != (replicas, checksum):
        found = "other samples" if now[0] == replicas else f"{now[0]} replicas"
        raise UsageError(
            f"{trainer.description.given('non_iid')} has dealt the samples to {replicas} replicas, expected the same "
            f"deal, found {found}; continue as before, or start a new run with this one as {named('init_weights')}",
            agreed=True,
        )


@contextmanager
def loaded_on_trial(trainer: BaseTrainer, saved: SavedState) -> Iterator[None]:
    """Let the trainer have a saved state while this lasts, but its own constant weights. Collective."""
    with undone(trainer):
        load_saved(trainer, saved, with_constants=False)
        yield


@contextmanager
def undone(trainer: BaseTrainer) -> Iterator[None]:
    """Give the trainer its present state again at the end. Collective."""
    with ExitStack() as undo:
        for name in ("done", "last_loss"):
            undo.callback(setattr, trainer, name, getattr(trainer, name))
        for one in trainer._learners.values():
            kept = {
                name: np.array(to_host(array))
                for name, array in (one.strategy.state() | one.strategy.own_state()).items()
            }
            undo.callback(one.passes.continue_at, trainer.done)
            undo.callback(one.strategy.load_state, kept)
            undo.enter_context(one.statistics_kept())
            undo.enter_context(one.attributes.put_back())
            undo.enter_context(one.replica.frozen.kept())
        yield


def _of_learner(name: str, saved: SavedState) -> SavedState:
    """Return the part of a state that is one learner's, as it has given it."""
    keys = {key: key for key in saved.keys if key.partition("/")[2].partition(".")[0] == name}
    keys |= {key.partition("/")[0]: key for key in saved.keys if key.partition("/")[2] == f"of {name}"}
    return saved.renamed(keys)


def _load_network(learner: BoundLearner, saved: SavedState, done: int, with_constants: bool, run: State) -> set[str]:
    replica, strategy = learner.replica, learner.strategy
    common, own = dict[str, Array](), dict[str, Array]()
    if with_constants:  # else it is a trial, which takes no step
        load_custom_state(learner, saved)
        common, own = custom_vectors(learner)
    own |= strategy.own_state()
    kept, private = common | strategy.state() | own, _private({*strategy.state(), *own})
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
    replica.buffers[...] = learner.device.xp.asarray(learner.partition.taken_buffers(_read_buffers(learner, buffers)))
    others_kept = {name: np.array(to_host(array)) for name, array in kept.items() if name not in sources}
    copies = [
        name for name, array in others_kept.items() if strategy._is_vector(kept[name]) and _is_copy(learner, array)
    ]
    found = _read(learner, kept, sources)
    loaded = others_kept | dict.fromkeys(copies, found["values"]) | found
    load_custom_vectors(learner, loaded)
    strategy.load_state({name: array for name, array in loaded.items() if not name.startswith(ATTRIBUTES)})
    return {vector_of(key) for key in saved.keys if ATTRIBUTES not in key.partition("/")[0]} - {*found, *BESIDES}


def _changed_maker(learner: BoundLearner, saved: SavedState, private: Mapping[str, Array], run: State) -> set[str]:
    """Return the keys of `maker_of` in which the saved state differs from this learner's strategy. Collective.

    A state without `MADE_BY` is known by its `run`, and by its names: these must be among the `private` ones, and
    include all their vectors.
    """
    now = maker_of(learner.strategy._between_replicas)
    if not (was := run_notes(saved.broadcast(learner.world, [MADE_BY]).get(MADE_BY))):
        vectors = {name for name, array in private.items() if learner.strategy._is_vector(array)}
        if first_rank(learner.world, not vectors <= _private(map(vector_of, saved.keys)) <= {*private}) is not None:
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


def _is_copy(learner: BoundLearner, vector: np.ndarray) -> bool:
    """Return whether a vector equals the masters, and is not all zeros. Collective for the shards of a replica."""
    found = np.array([vector.any(), not np.array_equal(vector, to_host(learner.strategy.masters))], np.int32)
    has_numbers, differs = learner.strategy.world.allreduce(found) if learner.mesh.sides["shard"] > 1 else found
    return bool(has_numbers and not differs)


def _saved_buffers(learner: BoundLearner, saved: SavedState) -> list[SavedArray]:
    """Return the saved rows of each buffer of the whole network. Raise `UsageError` if one does not fit."""
    every, is_robust = [], learner.strategy._between_replicas._robust_mean is not None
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


def _read_buffers(learner: BoundLearner, buffers: Sequence[SavedArray]) -> np.ndarray:
    """Return this rank's saved buffers, or the mean of all if the ranks were not as many. Collective."""
    world, own = learner.world, np.empty(learner.partition.whole.buffer_count, np.float32)
    counts = [world.size if one.shape[0] == world.size else 1 for one in buffers]

    def read(count: int) -> np.ndarray | None:
        if world.rank > 0:
            return None
        saved = (np.array(one) for one, rows in zip(buffers, counts, strict=True) if rows == count)
        every = (one if len(one) == count else mean_of_rows(one) for one in saved)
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


def _saved_frozen(learner: BoundLearner, saved: SavedState) -> tuple[Types, dict[str, SavedArray]]:
    """Return the types of the saved frozen parameters, and those. Raise `UsageError` if one does not fit."""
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


def _load_frozen(learner: BoundLearner, types: Types, sources: Mapping[str, SavedArray]) -> None:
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
    learner: BoundLearner, kept: Mapping[str, Array], own: Mapping[str, Array], saved: SavedState
) -> dict[str, Source]:
    """Return what was saved of what the strategy has `kept`; the mean, if each of other replicas had its own.

    `own` differs between replicas. What does not fit, since it is of another mesh, is left out.
    """
    mesh, sides, found = learner.mesh, learner.partition.sides.same_state, {}
    for name, like in kept.items():
        replicas = saved.replicas(key for key in saved.keys if key.partition("/")[0] == EACH + name)
        is_own = name in own and len(replicas) == mesh.size(sides) == replicas[-1] + 1
        places = [(name, 0)] if any(key.partition("/")[0] == name for key in saved.keys) else []
        places += [(EACH + name, one) for one in ([mesh.place(sides)] if is_own else replicas.tolist())]
        if learner.strategy._is_vector(like):
            if places:
                arrays = _saved_parameters(learner, places, like, saved)
                found[name] = Source(arrays, alike=not is_own and learner.is_replicated)
            continue
        is_stacked = _is_stacked(learner, like, name in own)
        here = [(f"{key}/{_division(learner) if is_stacked else _place(learner)}", replica) for key, replica in places]
        is_here = any(key in saved.keys for key, _ in here)
        if is_stacked and places and not is_here and mesh.sides["shard"] > 1:
            raise UsageError(
                f"the saved {name} is divided in another way, expected the same mesh, sharding and buckets: only an "
                f"array with the shape of the masters can be divided anew, so keep one for each name"
            )
        places = here if is_here or is_stacked else places
        every = [array for place in places if (array := saved.find(*place)) is not None]
        if every and all((array.shape, array.dtype) == (like.shape, like.dtype) for array in every):
            found[name] = Source({"": every[0] if len(every) == 1 else Mean(every)}, alike=not (is_own or is_stacked))
    if "values" not in found:
        raise UsageError(f"the saved state has no values; {OLDER}")
    return found


def _saved_parameters(
    learner: BoundLearner, places: Sequence[tuple[str, int]], like: Array, saved: SavedState
) -> dict[str, LazyArray]:
    """Return the parameters in this rank's part of a vector: the mean of those of some `places`, vectors of replicas.

    Raise `UsageError` if a parameter is missing or does not fit.
    """
    sources: dict[str, LazyArray] = {}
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
        sources[parameter] = found[0] if len(found) == 1 else Mean(found)
    return sources


def _read(learner: BoundLearner, kept: Mapping[str, Array], sources: Mapping[str, Source]) -> dict[str, Array]:
    """Return the arrays of the `sources`, read block by block, and where possible into those `kept`. Collective."""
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


def _buffer(learner: BoundLearner, name: str, like: Array) -> Array:
    """Return the array into which to read one that the strategy keeps: that itself, if it is this rank's alone."""
    if not learner.strategy._is_vector(like):
        return np.empty(like.shape, like.dtype)
    in_place = like is learner.strategy.masters or name.startswith(OF_THE_UPDATE)
    return like if in_place else namespace(like).zeros(like.shape, like.dtype)
