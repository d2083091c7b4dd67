"""Track the attributes of custom layers during training: find the changed ones, and merge them across ranks.

Each rank trains with local values. As with buffers, evaluations and stored weights use the *common* values: the mean
of float arrays, and the first rank's value of anything else. A checkpoint also stores each rank's local values.

In a model that communicates, an attribute may differ between ranks by design, and then has no common value. Such an
attribute differs from the start, or stays constant after the first step, such as the indices of a halo.

The ranks send nothing for the common values until `compare` finds that training makes attributes differ. Until then,
a single rank can read the weights without the others.
"""

import json
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import towards
from mpitrain.base.process.ownership import package_of
from mpitrain.engines.agreement import agreed, differs, text_of
from mpitrain.engines.solo import SoloWorld
from mpitrain.nn.layer import Layer
from mpitrain.nn.program_state import ProgramState
from mpitrain.nn.state_encoding import MISSING, Attributes, Decoder, Encoded, digest_of, names_in, public_tree
from mpitrain.nn.state_in_weights import (
    CHANGING,
    Stored,
    as_weights,
    for_a_file,
    give_attributes,
    holders_in,
    note_changing,
    omitted_names,
)
from mpitrain.parallel.mesh import SIDES, Mesh
from mpitrain.parallel.partition import ModelPartition
from mpitrain.training.store.checkpoint import LAYERS
from mpitrain.training.store.rank_states import entries_of, read_by_rank, stored_by_rank
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.weights.exported_state import Change, Judge, Outputs, Verdict, is_single, mark_for_files
from mpitrain.world import World

StartTrial = Callable[[World, Change], Outputs | None]
"""Takes the model's outputs after a change, together with the ranks of a world; None if no trial can run."""


class Swap(NamedTuple):
    """An attribute whose local value, `own`, is temporarily replaced by the `common` value with this `digest`."""

    path: str
    name: str
    own: Any
    common: Any
    digest: Any
    length: int | None  # of the common value, if that is a list that grows


class Row(NamedTuple):
    """An attribute's summary that ranks compare: hashes of its `outline`, its `values` and its `first` values."""

    outline: str
    values: str
    first: str
    has_arrays: bool
    is_settled: bool

    def flags(self, other: "Row") -> list[bool]:
        """Return five flags: whether each hash differs from `other`'s, the value has changed, and still changes."""
        differences = [own != theirs for own, theirs in zip(self[:3], other[:3], strict=True)]
        return [*differences, self.values != self.first, not self.is_settled]


class LayerAttributes:
    """A watch on the attributes of a model's custom layers, from its creation on. Keys look like `block/mean`."""

    def __init__(self, model: Layer):
        self._model, self._layers = model, holders_in(model)
        self._watches = {
            path: Attributes(vars(layer), omitted_names(layer), package_of(type(layer)), are_weights=True)
            for path, layer in self._layers.items()
        }
        self._first_arrays: dict[str, dict[str, int]] | None = None  # their checksums, by the key of their attribute
        self._verdicts: dict[str, Verdict] = {}  # of the last trial that all ranks took part in
        held = (one for watch in self._watches.values() for one in watch.foreign)
        self._communicates = any(isinstance(one, World | Mesh) for one in held) or any(
            type(layer).communicates is not Layer.communicates for layer in self._layers.values()
        )
        self.has_layers = bool(self._layers)
        self._swaps: list[Swap] = []
        self._has_stepped = False
        self._steps = 0  # in this process
        self._settled: dict[str, str] | None = None  # the digests after the first of them, if the model communicates
        self._other_constants = set[str]()  # the keys of the constants that differed at the last comparison

    def bind(self, mesh: Mesh, partition: ModelPartition, xp: ModuleType, has_all_weights: bool) -> None:
        """Store the mesh, this rank's model partition, its array module, and whether it holds all weights."""
        self._mesh, self._partition, self._xp = mesh, partition, xp
        self._may_differ = not has_all_weights  # the same on all ranks
        if self._first_arrays is None:
            self._take_constants(self._watches)

    def _take_constants(self, watches: Mapping[str, Attributes], are_loaded: bool = False) -> None:
        """Record the current constant arrays as initial values, since some may have been loaded from a run."""
        self._first_arrays = self._first_arrays or {}
        for path, watch in watches.items():
            changing = vars(self._layers[path]).get(CHANGING, ())
            for name, one in watch.encoded([name for name in watch.names() if name not in changing]).items():
                if one.has_arrays and (are_loaded or (name in watch.made and watch.made[name].has_arrays)):
                    watch.first[name], self._first_arrays[f"{path}/{name}"] = one.digest(), _checksums(one)

    def workers(self) -> dict[str, Layer]:
        """Return the custom layers that compute on this rank, by path. These may be copies of the model's."""
        found = {} if self._mesh.sides["pipeline"] > 1 else dict(self._layers)
        for part in self._partition.stage.parts if self._layers else ():
            for path, layer in holders_in(part).items():
                if type(layer) is type(self._layers.get(path)):
                    found[path] = layer
        return found

    def working(self) -> dict[str, Attributes]:
        """Return the attribute watches of the custom layers that compute on this rank, by path."""
        found = self.workers()
        for path, layer in found.items():
            self._watches[path].space = vars(layer)
            self._watches[path].known_to_change.update(vars(self._layers[path]).get(CHANGING, ()))
        return {path: watch for path, watch in self._watches.items() if path in found}

    def before_step(self) -> None:
        """Restore this rank's local attributes. Before the first step, drop results that forward passes cached.

        Those passes had no tape. So a cached function of a `Weight` would be a constant, and the `Weight` not learn.
        """
        self.take_own()
        if not self._has_stepped:
            self._has_stepped = True
            for watch in self.working().values():
                watch.forget_traced()
        self._steps += 1
        if self._steps == 2 and self._communicates:
            self._settled = {key: one.digest().values for key, one in self._now().items()}

    def follow(self, leader: "LayerAttributes", decay: float) -> None:
        """Update the attribute arrays as a moving average of the `leader`'s changed arrays, as for buffers."""
        theirs = {path.partition(".")[2]: watch for path, watch in leader.working().items()}  # without the learner
        for path, watch in self.working().items():
            if decay == 1 or (other := theirs.get(path.partition(".")[2])) is None:
                continue
            for name, target in other.changed().items():
                if target.has_arrays:
                    own = watch.encoded([name])[name] if name in watch.space else None
                    watch.restore(name, _moved(own, target._replace(generators={}), decay), self._xp)

    # Values common to the ranks

    def _now(self) -> dict[str, Encoded]:
        watches = self.working().items()
        return {f"{path}/{name}": one for path, watch in watches for name, one in watch.encoded().items()}

    def _whole(self, key: str) -> Encoded:
        path, _, name = key.rpartition("/")
        return self._watches[path].whole(name)

    def _peers(self) -> World:
        return self._mesh[tuple(side for side in SIDES if side != "pipeline")]

    def compare(self) -> None:
        """Check whether training has made attributes differ between ranks, unless already known. Collective."""
        if self._layers and self._mesh.world.size > 1 and not self._may_differ:
            self._flags(self._now(), asks=True)

    def _flags(self, now: Mapping[str, Encoded], asks: bool) -> tuple[dict[str, Row], dict[str, list[bool]]]:
        """Return the first rank's rows, and each row's `Row.flags` ORed over the ranks. Collective if `asks`."""
        peers, rows = self._peers(), {}
        for key, one in now.items():
            path, _, name = key.rpartition("/")
            watch, digest = self._watches[path], one.digest().values
            first = "" if name in watch.known_to_change or name not in watch.first else watch.first[name].values
            is_settled = self._communicates and (self._settled is None or self._settled.get(key) == digest)
            rows[key] = Row(
                one.outline(), digest, first, one.has_arrays, is_settled and name not in watch.known_to_change
            )
        if asks and peers.size > 1 and differs(peers, int(digest_of(rows), 16)):
            rows, flags = _compared(peers, rows)
            changed = {key: has_changed for key, (_, other_values, _, has_changed, _) in flags.items() if other_values}
            self._other_constants = {*changed, *now.keys() - flags.keys()}
            self._may_differ |= any(changed.values())
            return rows, flags
        return rows, {key: row.flags(row) for key, row in rows.items() if asks or key not in self._other_constants}

    def _common(self, now: Mapping[str, Encoded], asks: bool = True) -> tuple[dict[str, Stored], list[str]]:
        """Return this stage's attributes to store, and the keys that differ between ranks. Collective if `asks`."""
        peers, (rows, flags) = self._peers(), self._flags(now, asks)
        stored, differing, averaged = {}, [], []
        for key, (other_shape, other_values, other_start, has_changed, moves) in flags.items():
            if other_start and other_values and (self._communicates or not has_changed):
                if has_changed and rows[key].has_arrays:
                    stored[key] = Stored(Encoded(None, {}, {}), is_constant=False, own_values=True)
            elif other_values:
                differing += [key] if moves else []
                averaged += [key] if moves and not other_shape else []
            elif has_changed or rows[key].has_arrays:
                value = self._whole(key) if has_changed else now[key]
                stored[key] = Stored(value._replace(generators={}), is_constant=not has_changed)
        if differing:
            own = {key: self._whole(key) for key in differing if key in now}
            first_values, _ = entries_of(peers, own)
            for key in averaged:
                first_values[key] = mean_of(peers, first_values[key], own[key], peers.size)
            stored |= {key: Stored(one._replace(generators={}), False) for key, one in first_values.items()}
        for key in [key for key, one in stored.items() if not (one.is_constant or one.own_values)]:
            path, _, name = key.rpartition("/")
            same = _checksums(stored[key].value).items() & (self._first_arrays or {}).get(key, {}).items()
            stored[key] = stored[key]._replace(constants=sorted(name for name, _ in same))
            note_changing(self._layers[path], {name: self._watches[path].made.get(name)} if asks else {})
        return dict(sorted(stored.items())), differing

    @contextmanager
    def in_common(self) -> Iterator[None]:
        """Give the layers their common values until the next step; growing lists only in the block. Collective."""
        self.take_own()
        if self._layers and self._mesh.world.size > 1 and self._may_differ:
            stored, differing = self._common(self._now())
            for key in differing:
                self._swap(*key.rpartition("/")[::2], stored[key].value)
        self._show()
        try:
            yield
        finally:
            self.take_own(lambda swap: swap.length is not None)
        self._show()

    def _swap(self, path: str, name: str, value: Encoded) -> None:
        watch = self._watches[path]
        own = watch.space.get(name, MISSING)
        common = Decoder(watch.package, self._xp, in_place=False).restored(value, own)
        if common is not MISSING:
            watch.space[name] = common
            grows = isinstance(own, list | deque) and type(common) is type(own) and len(own) != watch.lengths.get(name)
            digest = watch.encoded([name])[name].digest()
            self._swaps.append(Swap(path, name, own, common, digest, len(common) if grows else None))

    def take_own(self, which: Callable[[Swap], bool] = lambda _: True) -> None:
        """Replace the common attribute values by this rank's local ones, unless the program has changed them."""
        if not self._swaps:
            return
        self.working()
        for path, name, own, common, digest, length in filter(which, self._swaps):
            watch = self._watches[path]
            if name not in watch.space:
                continue
            if length is not None and watch.space[name] is common:  # such as a log, to which an evaluation adds
                own.extend(list(common)[length:])
            elif watch.encoded([name])[name].digest() != digest:
                continue
            if own is MISSING:
                del watch.space[name]
            else:
                watch.space[name] = own
        self._swaps = [swap for swap in self._swaps if not which(swap)]

    @contextmanager
    def own_kept(self) -> Iterator[None]:
        """Restore this rank's local attributes after the block, unless the layers had the common ones before it."""
        was_common = bool(self._swaps)
        try:
            yield
        finally:
            if not was_common:
                self.take_own()

    @contextmanager
    def put_back(self) -> Iterator[None]:
        """Undo all changes that the `with` block makes to the attributes, as a trial requires."""
        kept = list(self._swaps), self._has_stepped, self._steps, self._settled
        state = ProgramState(self._model, *self.workers().values(), with_generators=self.has_layers)
        try:
            yield
        finally:
            state.put_back()
            self._swaps, self._has_stepped, self._steps, self._settled = kept

    def _show(self) -> None:
        """Copy the changed attributes from the layer copies that compute to the model's original layers."""
        for path, watch in self.working().items():
            if watch.space is not (space := vars(self._layers[path])):
                space.update({name: watch.space[name] for name in watch.changed()})

    @contextmanager
    def _own_for_now(self) -> Iterator[None]:
        """Give the layers this rank's local attributes during the block, then restore the previous values."""
        swaps, before = self._swaps, {path: dict(watch.space) for path, watch in self.working().items()}
        self.take_own()
        try:
            yield
        finally:
            for swap in (swap for swap in swaps if swap.name in before[swap.path]):
                self._watches[swap.path].space[swap.name] = before[swap.path][swap.name]
            self._swaps = swaps

    def weights(
        self, taken: Collection[str], trial: StartTrial | None = None, all_come: bool = False
    ) -> dict[str, np.ndarray]:
        """Return the attributes as named weight arrays, avoiding the names in `taken`.

        With a `trial`, return the arrays for a weights file. Collective if `all_come` or the ranks' values differ.
        """
        if not self._layers:
            return {}
        asks = all_come or self._may_differ
        with self._own_for_now():
            found = self._as_weights(self._common(self._now(), asks)[0], taken, trial, asks)
        return found if trial is None else for_a_file(found)

    def _as_weights(
        self, own: Mapping[str, Stored], taken: Collection[str], trial: StartTrial | None, asks: bool = True
    ) -> dict[str, np.ndarray]:
        stages, every = self._mesh["pipeline"], dict(own)
        for stage in range(stages.size) if stages.size > 1 else ():
            values = {key: one.value for key, one in own.items()}
            values, notes = entries_of(stages, values, {key: one[1:] for key, one in own.items()}, stage)
            every |= {key: Stored(value, *notes[key]) for key, value in values.items()}
        if trial is not None:
            every |= self._marked_for_files(every, trial, asks or self._mesh.world.size == 1)
        found = dict[str, np.ndarray]()
        for path in self._layers:
            of_layer = {key.rpartition("/")[2]: one for key, one in every.items() if key.rpartition("/")[0] == path}
            found |= as_weights(path, of_layer, {*taken, *found})
        return found

    def _marked_for_files(self, stored: Mapping[str, Stored], trial: StartTrial, all_come: bool) -> dict[str, Stored]:
        """Return the attributes that may hold samples, each with the part that a weights file gets.

        Unless `all_come`, this rank tries the model alone, if it can compute the outputs without the others.
        """
        world = self._mesh.world if all_come else SoloWorld()
        made = partial(_as_made, self._layers, self._watches)
        named = {f"{path}/{name}" for path, layer in self._layers.items() for name in names_in(layer, "as_stored")}
        keys = sorted(key for key, one in stored.items() if not one.own_values)
        are_exempt = [key in named or (is_single(stored[key].value.tree) and made(key) is not None) for key in keys]
        are_exempt = world.allreduce(np.array(are_exempt, np.int32), "min").tolist() if keys else []
        judged = {key: stored[key] for key, is_exempt in zip(keys, are_exempt, strict=True) if not is_exempt}
        verdicts = self._verdicts
        if all_come or (self._mesh.sides["data"] == self._mesh.world.size and not self._communicates):
            verdicts = Judge(judged, self.working(), made, self._xp).verdicts(verdicts, partial(trial, world))
        if all_come:
            self._verdicts = verdicts
        return {key: mark_for_files(key, one, verdicts.get(key)) for key, one in judged.items()}

    # In a checkpoint

    def _starts(self) -> dict[str, str]:
        watches = self._watches.items()
        return {f"{path}/{name}": digest_of(one) for path, watch in watches for name, one in watch.first.items()}

    def state(self, taken: Collection[str], trial: StartTrial) -> dict[str, Any]:
        """Return this rank's checkpoint entries for the attributes, avoiding the names in `taken`. Collective."""
        if not self._layers:
            return {}
        with self._own_for_now():
            now, own = self._now(), {}
            common, differing = self._common(now)
            for key, one in now.items():
                path, _, name = key.rpartition("/")
                has_changed = one.digest() != self._watches[path].first.get(name) if key not in common else False
                if key in differing or one.generators or has_changed or (key in common and common[key].own_values):
                    value = self._whole(key) if key in common else one
                    own[key] = value._replace(tree=public_tree(value.tree, name))
            state = stored_by_rank(self._mesh, LAYERS, own, self._starts())
            weights = self._as_weights(common, taken, trial)
        return state | {f"{LAYERS}/{name}": one for name, one in weights.items() if self._mesh.world.rank == 0}

    def load(self, saved: SavedState, step: int) -> None:
        """Restore the attributes saved at `step`. On another mesh, all ranks get the common values. Collective."""
        if not self._layers:
            return
        self._swaps, self._has_stepped = [], step > 0
        world, watches = self._mesh.world, self.working()
        for path, watch in watches.items() if self._steps else ():  # what was constant until the checkpoint goes back
            changed = (name for name, one in watch.changed().items() if one.has_arrays)
            note_changing(self._layers[path], {name: watch.made.get(name) for name in changed})
        arrays = saved.broadcast(world, [key for key in saved.keys if key.startswith(f"{LAYERS}/")])
        weights = {key.partition("/")[2]: array for key, array in arrays.items()}
        own = read_by_rank(self._mesh, LAYERS, saved, self._starts())
        spaces = {path: watch.space for path, watch in watches.items()}
        agreed(world, lambda: give_attributes(self._layers, weights, self._xp, own.is_same_mesh, spaces))
        self._take_constants(self.working(), are_loaded=True)
        for key, one in own.entries.items():
            path, _, name = key.rpartition("/")
            if path in watches and (own.is_same_mesh or key not in own.differing):
                watches[path].restore(name, one, xp=self._xp)
            elif path in watches:
                watches[path].reseed([name], step)
        self.compare()
        self._show()


def _checksums(value: Encoded) -> dict[str, int]:
    return {name: zlib.crc32(np.ascontiguousarray(one).data) for name, one in value.arrays.items()}


def _as_made(layers: Mapping[str, Layer], watches: Mapping[str, Attributes], key: str) -> Encoded | None:
    """Return an attribute as it was before any training; None if it was not there."""
    path, _, name = key.rpartition("/")
    return vars(layers[path]).get(CHANGING, {}).get(name, watches[path].made.get(name))


def _moved(own: Encoded | None, target: Encoded, decay: float) -> Encoded:
    """Return the moving average of an attribute's float arrays, with all other values taken from `target`."""
    if own is None or own.outline() != target.outline():
        return target
    floats = {name: array for name, array in target.arrays.items() if array.dtype.kind == "f"}
    means = {name: towards(array, own.arrays[name], decay) for name, array in floats.items()}
    return target._replace(arrays={**target.arrays, **means})


def _compared(peers: World, rows: Mapping[str, Row]) -> tuple[dict[str, Row], dict[str, list[bool]]]:
    """Return the first rank's `rows`, and each row's flags ORed over the ranks. Collective."""
    first = {key: Row(*row) for key, row in json.loads(text_of(peers, json.dumps(rows))).items()}
    own = [rows.get(key, row._replace(outline="", values="")).flags(row) for key, row in first.items()]
    flags = peers.allreduce(np.array(own, np.int32), "max").tolist() if first else []
    return first, dict(zip(first, flags, strict=True))


def mean_of(world: World, first: Encoded, own: Encoded, count: int) -> Encoded:
    """Return the `first` rank's value, with its floats averaged over the `own` values of `count` ranks. Collective.

    The other ranks pass `first` as `own`. Numbers that are identical on all ranks keep their bits.
    """
    means = dict(first.arrays)
    for name, array in first.arrays.items():
        if array.dtype.kind == "f":
            with np.errstate(all="ignore"):  # a mask may hold infinities
                apart = np.where(own.arrays[name] == array, 0, np.subtract(own.arrays[name], array, dtype=float))
                total = world.allreduce(apart.ravel()).reshape(apart.shape)
                means[name] = np.asarray(array + total / count, array.dtype)
    return first._replace(arrays=means)
