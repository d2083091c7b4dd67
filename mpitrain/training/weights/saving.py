"""Convert a learner's state to the named arrays of a checkpoint, which ranks of any mesh can load.

done, last_loss                    numbers
deal                               with --non-iid: the number of replicas, and a checksum of who has which sample
weights_of_models, ..._statistics  how much each replica counts in their means, unless all count equally
values/fc1.weight                  a vector of the strategy, cut into parameters
3:optimiser.velocity/fc1.weight    a vector of replica 3, if it differs between replicas
3:rights/pipeline 1 of 2,...       another array of that replica, from a rank that is not its first
optimiser.past/... with shard ...  several vectors in one array of custom code, which only the same sharding can load
frozen/fc1.weight                  a parameter that is not trainable
optimiser.steps/of critic          another array of one learner, whose parameters are such as values/critic.fc1.weight
statistics/norm.mean               a buffer: one row for each rank, or one if all have the same
statistics/lstm.reads_padding      the mark of a layer that an earlier release has trained (nn/marks.py)
robust/norm.mean                   one row: the robust mean of those rows, if the strategy takes one
made_by                            which strategy has made the state, if it keeps more than weights and optimiser
layers/block.mean                  a custom layer's attribute, stored as a weight (nn/state_in_weights.py)
layers.first, layers.each          such attributes, if they differ between ranks (store/rank_states.py)
evaluated/fc1.weight               a parameter as the `consensus` of a subclass gives it
epoch, run, callbacks/, program.   the entries that `TrainingLoop` adds

Data identical in all replicas is written and read once: by the first replica, or in portions by the first rank of
each node if it is large (`portion_of`). The readers broadcast the data.
"""

import json
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import compress
from typing import Any

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import TREE, text_of
from mpitrain.nn.marks import marks_of
from mpitrain.parallel.pieces import EvenShare, Piece, pieces, portion_of
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.store.checkpoint import (
    CALLBACKS,
    EVALUATED,
    FROZEN,
    LAYERS,
    MODEL_WEIGHTS,
    PROGRAM,
    ROBUST,
    STATISTICS,
    STATISTICS_WEIGHTS,
)
from mpitrain.training.store.rank_states import keys_of
from mpitrain.training.weights.custom_state import (
    ATTRIBUTES,
    custom_state,
    custom_vectors,
    sides_within,
)
from mpitrain.training.weights.learner_state import LearnerState

OF_THE_RUN = ("done", "last_loss")


MADE_BY, DEAL = "made_by", "deal"


BESIDES = (
    *OF_THE_RUN,
    "epoch",
    "run",
    MADE_BY,
    DEAL,
    MODEL_WEIGHTS,
    STATISTICS_WEIGHTS,
    STATISTICS,
    ROBUST,
    FROZEN,
    CALLBACKS,
    EVALUATED,
    LAYERS,
    *keys_of(LAYERS),
    *keys_of(PROGRAM),
)
"""The names in a checkpoint that are not part of the strategy's state."""


OF_THE_UPDATE = ("optimiser.", "average.")
"""The name prefixes of the vectors that belong to one rank alone, and so can be read in place."""


PORTABLE = ("values", "skipped", "idle"), (*OF_THE_UPDATE, "loss_scale.", ATTRIBUTES)
"""The names, and the name prefixes, of state that any strategy can load. `ATTRIBUTES` are named after their class."""


def state_of_learner(learner: LearnerState, statistics_differ: bool) -> dict[str, Any]:
    """Return this rank's share of a learner's arrays, by their names in a checkpoint. Collective."""
    strategy, replicas = learner.strategy, learner.mesh[learner.partition.sides.same_state]
    learner.stand_in_for_crashed()
    state = _statistics(learner, statistics_differ)
    state |= custom_state(learner)
    common, own = custom_vectors(learner)
    own |= strategy.own_state()
    frozen = learner.replica.frozen
    state |= first_held(learner, FROZEN, frozen.first_pieces())
    common |= strategy.state()
    if learner.world.rank == 0 and private_names({*common, *own}):
        state[MADE_BY] = np.frombuffer(json.dumps(maker_of(strategy.between_replicas)).encode(), np.uint8)
    number, count = 0 if replicas.rank == 0 or not learner.is_replicated else None, 1
    if learner.is_replicated and strategy.alike:
        number, count = portion_of(replicas, sum(one.nbytes for one in common.values() if strategy.is_vector(one)))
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
        others = {name: array for name, array in own.items() if not strategy.is_vector(array)}
        keyed |= {f"{name}/{name_of_place(learner)}": np.array(to_host(array)) for name, array in others.items()}
    return state | {f"{replicas.rank}:{name}": array for name, array in keyed.items()}


def maker_of(strategy: Strategy) -> dict[str, str]:
    """Return the names of the strategy, its compressor and its graph, which determine the meaning of its state."""
    compressor = getattr(strategy.feedback or strategy, "compressor", None)
    kind = "" if compressor is None else type(getattr(compressor, "inner", compressor)).__name__
    return {"strategy": type(strategy).__name__, "compressor": kind, "graph": strategy.graph_name}


def private_names(names: Iterable[str]) -> set[str]:
    """Return the `names` of the state entries that only the strategy that saved them can use."""
    portable, beginnings = PORTABLE
    return {name for name in names if name not in (*portable, *BESIDES) and not name.startswith(beginnings)}


def _statistics(learner: LearnerState, may_differ: bool) -> dict[str, Any]:
    """Return the buffers on rank 0: one row per rank if a buffer differs between ranks, else one row. Collective."""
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
    if may_differ and learner.strategy.between_replicas.traits.is_robust:
        state |= {
            f"{ROBUST}/{name}": row[np.newaxis] for name, row in _whole(learner, learner.mean_statistics()).items()
        }
    return state if world.rank == 0 else {}


def _whole(learner: LearnerState, buffers: Array) -> dict[str, np.ndarray]:
    """Return a copy of the whole model's buffers by name, given those of this rank's part. Collective."""
    partition = learner.partition
    return partition.whole.named_buffers(np.array(to_host(partition.gathered_buffers(buffers))))


def name_of_place(learner: LearnerState) -> str:
    """Return a name for this rank's part of the model. It matches only on a mesh that splits the model identically."""
    at, sides = learner.mesh.at, learner.mesh.sides
    cut = (side for side in sides_within(learner) if side in ("pipeline", "tensor") or sides[side] > 1)
    return ",".join(f"{side} {at[side]} of {sides[side]}" for side in cut)


def is_stacked(learner: LearnerState, array: Array, is_own: bool) -> bool:
    """Return whether custom code keeps several numbers for each master in one array, and ranks divide the masters.

    A per-replica array (`is_own`) is stored for each rank anyway, and can be mistaken only for another shard's.
    """
    strategy, count = learner.strategy, len(learner.strategy.masters)
    is_divided = (strategy.part is not None and strategy.world.size > 1) or not learner.partition.complete
    if not (learner.mesh.sides["shard"] > 1 if is_own else is_divided) or strategy.is_vector(array):
        return False
    is_custom = not (is_ours(type(strategy.between_replicas)) and is_ours(type(learner.update.plain)))
    return is_custom and 1 < count <= array.size and array.size % count == 0


def name_of_division(learner: LearnerState) -> str:
    """Return a name for the exact elements in this rank's master weights. It starts with their first parameter."""
    strategy, slots = learner.strategy, learner.partition.layout.slots
    shard = "" if strategy.part is None else f"{strategy.world.rank} of {strategy.world.size} "
    checksum = zlib.crc32(repr(([one[:3] for one in slots], strategy.divided_ranges)).encode())
    return f"{slots[0].name} with shard {shard}{name_of_place(learner)} {checksum:08x}"


def _take_stacked(learner: LearnerState, kept: dict[str, Array], is_own: bool = False) -> dict[str, Any]:
    """Remove the arrays for which `is_stacked` holds from `kept`, and return them by checkpoint key."""
    names = [name for name, array in kept.items() if is_stacked(learner, array, is_own)]
    return {f"{name}/{name_of_division(learner)}": np.array(to_host(kept.pop(name))) for name in names}


def _named(
    learner: LearnerState, kept: Mapping[str, Array], numbers: bool, portion: int = 0, portions: int = 1
) -> dict[str, Any]:
    """Split the vectors in `kept` into parameters, by checkpoint key. Include other arrays whole if `numbers`.

    Each vector is divided into `portions` parts, and only the part with the index `portion` is included.
    """
    found = dict[str, Any]()
    for name, array in kept.items():
        if learner.strategy.is_vector(array):
            shares = _shares(learner, array, portion, portions)
            found |= first_held(learner, name, ((key, one._replace(array=to_host(one.array))) for key, one in shares))
        elif numbers:
            found[name] = np.array(to_host(array))
    return found


def _shares(learner: LearnerState, own: Array, portion: int, portions: int) -> Iterator[tuple[str, Piece]]:
    """Yield the parameter pieces in one of `portions` parts of `own`, a vector laid out like the master weights.

    Each parameter gets a piece, even an empty one, so that the files of all shares have the same structure.
    """
    layout, strategy = learner.partition.layout, learner.strategy
    spans, number, count = [slice(0, layout.count)], portion, portions
    if strategy.part is not None:
        spans, number, count = (
            [*strategy.divided_ranges],
            strategy.world.rank * count + number,
            strategy.world.size * count,
        )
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


def first_held(learner: LearnerState, name: str, held: Iterable[tuple[str, Piece]]) -> dict[str, Any]:
    """Return those pieces of the vector `name` that no earlier rank of this replica has."""
    owners, found = learner.partition.owners, {}
    for parameter, piece in held:
        if owners is None or owners.first[parameter]:
            whole = piece.array.size == math.prod(piece.shape) and (piece.even is None or piece.even.shares == 1)
            found[f"{name}/{parameter}"] = piece.array.reshape(piece.shape) if whole else piece
    return found
