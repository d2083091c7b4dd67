"""Apply a program's changes to the weights between two steps to the arrays that the trainer updates and stores.

    the program                        the trainer
    writes into `layer.values`         copies the write into the masters, and into their 16-bit copy (masters.py)
    assigns `values[name] = array`     copies that array into the weight
    loads other weights                continues from them; also after another trainer has changed them

A checksum before and after the program's code detects writes. So nothing changes without a write, and the program may
still write into the masters themselves. Where layers compute with the stored arrays, there is nothing to watch.
"""

import zlib
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.data.samples.schema import Schema
from mpitrain.engines.agreement import differs, first_rank
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined, owners_of
from mpitrain.nn.layer import Guarded, Layer
from mpitrain.nn.marks import copy_marks
from mpitrain.nn.modules.outline import own_parameters
from mpitrain.nn.notes import Converting, annotate, is_built_in, notes_on
from mpitrain.ops.cast import cast, converted
from mpitrain.ops.changes import checksum, take_changes
from mpitrain.ops.tape.traced import is_array
from mpitrain.parallel.mesh import REPLICAS, Mesh
from mpitrain.parallel.pieces import Piece, pieces
from mpitrain.parallel.strategies.shared_weights import SharedWeights
from mpitrain.parallel.strategies.strategy import Strategy, drifting_algorithm
from mpitrain.training.replica import Replica
from mpitrain.training.weights.layer_state import LayerAttributes
from mpitrain.training.weights.masters import CONSTANT, LentValues, Loan, Masters
from mpitrain.training.weights.start import Share, checksum_of, own_buffers, share_of, weights_of

SAME_WRITE = "expected the same write on all ranks"

LOST = (
    "the weights were written or loaded, but each step of the strategy server fetches them from the servers: expected "
    "another strategy; or change them before you make the trainer"
)


def adopt_values(strategy: Strategy) -> None:
    """Copy into the master weights each value that was changed in `strategy.values`, which the layers use."""
    own, masters = strategy.values, strategy.masters
    if strategy.part is not None:
        own = namespace(masters).empty(masters.shape, own.dtype)
        strategy.part.take(strategy.values, own)
    take_changes(own, masters)
    if (copy := strategy.between_replicas.copy) is not None and copy is not strategy.values:
        cast(masters, copy)


def _check_same_data(theirs: Schema | None, own: Schema, with_classes: bool) -> None:
    """Raise `UsageError` if weights trained on the schema `theirs` would misread data with the schema `own`."""
    if theirs is None:
        return
    scales = "mean", "deviation", "target_mean", "target_deviation"
    pairs = [(getattr(theirs, name), getattr(own, name)) for name in scales]
    is_same = all(len(a) == len(b) and np.allclose(a, b, rtol=1e-6, atol=0) for a, b in pairs)
    if not is_same or theirs.columns != own.columns or (with_classes and theirs.classes != own.classes):
        raise UsageError(
            "the model was given the weights of a run on data with another normalisation, or other columns or classes: "
            "expected those of this trainer's data; make a new trainer, which matches the weights to its data"
        )


class WriteWatch:
    """A watch that applies a program's changes to one learner's weights, made between `begin` and `end`.

    Args:
        mesh: All ranks.
        strategy: Holds the trainable parameters.
        replica: Has the layers, and the frozen parameters.
        is_shared: Whether the ranks of `strategy.world` have one copy of the values. Then they may synchronise in
            `begin` and `end`, which otherwise send nothing.

    Attributes:
        masters: This rank's weights in full precision.
        lends: Whether the program gets the master weights instead of the arrays that the layers compute with.
        is_open: Whether a watch has begun, and not ended.
    """

    def __init__(self, mesh: Mesh, strategy: Strategy, replica: Replica, is_shared: bool):
        self._mesh, self._strategy, self._replica, self._frozen = mesh, strategy, replica, replica.frozen
        self.masters = Masters(strategy, replica.layout, replica.frozen)
        has_vector = is_array(strategy.values)
        # A device has no memory for constant weights in full precision.
        self.lends = self.masters.are_hidden and has_vector and (replica.device.on_host or not self._frozen.is_constant)
        are_stored = strategy.masters is strategy.values
        if isinstance(strategy, SharedWeights):
            are_stored = strategy.copy is None
        self._keeps_writes = strategy.between_replicas.traits.keeps_writes
        self._sees_writes = not (are_stored and self._keeps_writes)
        self._watches_values = self._sees_writes and has_vector and not self.lends
        self._meets = is_shared and self._sees_writes
        self._before: tuple[int, int] | None = None
        self._history = 0  # a checksum of all writes since the last comparison
        self._is_compared = True
        self.is_open = self._is_giving = False
        self._given: set[tuple[str, int]] = set()  # weights by name and checksum that are no news to the trainer
        self._given_at: int | None = None  # the checksum of its own weights then
        self._plain: list[tuple[dict[str, Array], dict[str, Array]]] = []  # `values`, and what they had
        self._lent: list[LentValues] = []

    @property
    def is_passive(self) -> bool:
        """Whether a write needs no handling: the layers compute with the masters, and the strategy ignores writes."""
        is_ignored = type(self._strategy.between_replicas).expect_writes is Strategy.expect_writes
        return is_ignored and not (self._sees_writes or self._frozen.types)

    # The weights that the layers expose

    def hold(self, model: Layer, schema: Schema, buffers_differ: bool, attributes: LayerAttributes) -> None:
        """Record on each layer of the whole `model` where its weights are, and the schema of the training data."""
        self._model, self._schema = model, schema
        self._buffers_differ, self._attributes = buffers_differ, attributes
        self._annotate()

    def _annotate(self) -> None:
        model, replica, owners = self._model, self._replica, owners_of(self._model)
        watches, holders = self._attributes.working(), list[Layer]()
        self._types = self._frozen.types
        self.masters.take_frozen(self._frozen)
        replica.resume()
        replica.shown, self._plain, self._lent = [], [], []
        for path, layer in descendants(model):
            paths = {name: owners.get(joined(path, name), joined(path, name)) for name in own_parameters(layer)}
            starts = {name: one.values for name, one in watches[path].first.items()} if path in watches else None
            if not (paths or own_buffers(layer)):
                if not is_built_in(layer):
                    annotate(layer, share=Share({}, attributes=starts))
                continue
            share = self._share_of(path, layer, paths)._replace(buffers_differ=self._buffers_differ, attributes=starts)
            annotate(layer, schema=self._schema, share=share, is_replica=not self._strategy.alike)
            holders.append(layer)
            values, notes = layer.values, notes_on(layer)
            if self.lends and paths and not isinstance(values, Guarded):
                self._lent.append(lent := LentValues(paths, self.masters.lend, notes))
                wide = self._strategy.masters.dtype
                replica.shown.append((layer, Converting(lent, wide, notes) if notes.frozen else lent))
            elif isinstance(values, dict):
                self._plain.append((values, dict(values)))
        replica.remember(holders)
        if self.is_open:
            replica.show()

    def _share_of(self, path: str, layer: Layer, paths: Mapping[str, str]) -> Share:
        """Return the `Share` that a later trainer needs besides the layer's arrays. `paths` names its parameters."""
        replica, strategy, frozen = self._replica, self._strategy, self._frozen
        whole, on_host = replica.partition.whole, replica.device.on_host

        def piece(name: str) -> Piece:
            none = Piece(np.empty(0, frozen.types.get(name, strategy.masters.dtype)), whole.parameters[name].shape)
            return self.masters.pieces.get(name, none)

        if isinstance(layer.values, Guarded) or frozen.is_divided or not replica.computes_with(layer):
            found = {name: piece(whole_name) for name, whole_name in paths.items()}
            buffers = replica.layout.named_buffers(replica.buffers)
            for name in own_buffers(layer):
                own = buffers.get(joined(path, name), replica.buffers[:0])
                found[name] = Piece(own.reshape(-1), whole.shapes[joined(path, name)])
            return Share(found, is_divided=self._mesh.world.size > 1)
        is_rounded = strategy.values.dtype != strategy.masters.dtype
        needed = (
            name
            for name, whole_name in paths.items()
            if (not on_host if frozen.is_constant and whole_name in frozen.types else is_rounded)
        )
        is_sharded = strategy.part is not None and strategy.world.size > 1
        return Share({name: piece(paths[name]) for name in needed}, is_sharded, strategy.values.dtype)

    # Writes

    def begin(self, meets: bool = True) -> None:
        """Start detecting writes from the current weights. Unless `meets`, skip the barrier and keep any baseline."""
        if not self.is_open:
            self.is_open = True
            if self._types is not self._frozen.types:  # a stored run has brought others
                self._annotate()
            self._replica.show()
            self._strategy.between_replicas.expect_writes()
        if (self._sees_writes or self._frozen.types) and (meets or self._before is None):
            self.masters.refresh()
            self._before = self._checksums()
            if self._meets and meets:
                self._strategy.world.barrier()

    def pause(self, meets: bool = True) -> bool:
        """Apply the writes and loaded weights so far, as before an evaluation. Return whether to `begin` again."""
        is_watched = self._adopt(meets)
        if self.is_open:
            self._adopt_loaded(of_trainers=False)
        return is_watched

    def end(self, meets: bool = True) -> None:
        """Apply all changes since `begin`, and bind the layers to the trainer's arrays. Do nothing if not open."""
        if not self.is_open:
            return
        self.is_open = False
        for values, name, own, new in self._replaced():
            own[...] = self._replica.device.xp.asarray(new)
            values[name] = own
        self._adopt(meets)
        self.masters.commit()
        self._adopt_loaded(of_trainers=True)
        self._replica.resume()

    def _replaced(self) -> list[tuple[MutableMapping[str, Array], str, Array, Array]]:
        """Return (values, name, weight, new array) for each weight that the program has replaced by assignment."""
        found: list[tuple[Any, str, Array, Array]] = [
            (values, name, own, values[name])
            for values, arrays in self._plain
            for name, own in arrays.items()
            if values.get(name, own) is not own
        ]
        for lent in self._lent:
            found += [(lent, name, lent.lend(lent.paths[name]), new) for name, new in lent.replaced.items()]
        for _, name, own, new in found:
            if np.shape(new) != own.shape:
                raise UsageError(f"values[{name!r}] of a layer was set to shape {np.shape(new)}, expected {own.shape}")
        return found

    @contextmanager
    def with_replaced(self) -> Iterator[None]:
        """Copy the arrays that the program has assigned into the weights that they replace, for a `with` block.

        The old values are restored afterwards, since the program may still put the original weights back.
        """
        replaced = [(*one, one[2].copy()) for one in self._replaced()]
        for values, name, own, new, _ in replaced:
            own[...] = self._replica.device.xp.asarray(new)
            values[name] = own
        try:
            yield
        finally:
            for values, name, own, new, kept in replaced:
                own[...] = kept
                values[name] = new

    def _adopt(self, meets: bool) -> bool:
        before, self._before = self._before, None
        if before is None:
            return False
        written = self.masters.written()
        if self._meets and meets:
            written = self._written_on_node(written)
        values, frozen = self._checksums()
        if values != before[0]:
            adopt_values(self._strategy)
            self._note_write(values)
        if frozen != before[1]:
            self._frozen.adopt_writes()
        self.masters.adopt(written)
        for name in sorted(written.keys() - self._frozen.types.keys()):
            self._note_write(checksum([written[name].array]))
        self._is_compared = False
        return True

    def _note_write(self, checksum: int) -> None:
        self._history = zlib.crc32(checksum.to_bytes(4), self._history)

    def _written_on_node(self, written: dict[str, Loan]) -> dict[str, Loan]:
        """Return the writes of all ranks that share one copy of the values, as if each had made them. Collective."""
        strategy, layout = self._strategy, self._replica.layout
        own = {name: one for name, one in written.items() if name in layout.parameters}
        if first_rank(strategy.world, bool(own)) is None:
            return written
        old = converted(strategy.values, strategy.masters.dtype).copy()
        new = np.full_like(old, -np.inf)
        olds, news = layout.named(old), layout.named(new)
        for name, one in own.items():
            olds[name][...] = one.before
            np.copyto(news[name], one.array, where=one.array != one.before)
        strategy.world.allreduce(new, "max")
        np.copyto(new, old, where=new == -np.inf)
        changed = (name for name in news if not np.array_equal(news[name], olds[name], equal_nan=True))
        return written | {name: Loan(news[name], 0, olds[name]) for name in changed}

    def checksum_of_all(self) -> int:
        """Return a checksum of all weights that a program can write."""
        values = [self._strategy.values] if is_array(self._strategy.values) else []
        frozen = () if self._frozen.is_constant else self._frozen.in_use.values()
        return checksum([*values, self._strategy.masters, *frozen])

    def _checksums(self) -> tuple[int, int]:
        """Return the checksums of the trainable values, and of the frozen copies."""
        values = [self._strategy.values] if self._watches_values else []
        return checksum(values), checksum(() if self.lends else self._frozen.changeable_copies())

    # Other weights

    def note_given(self, name: str, weight: Array) -> None:
        """Record an evaluated weight that the program gets. Loading it again, as for `predict`, changes nothing."""
        self._given.add((name, checksum_of(weight)))

    @contextmanager
    def giving(self) -> Iterator[None]:
        """Remember the weights given out in the `with` block, until the trainer's weights change after it."""
        self._forget_given()
        was_giving, self._is_giving, self._given_at = self._is_giving, True, None
        try:
            yield
        finally:
            self._is_giving = was_giving
            self._given_at = self._state() if self._given and not was_giving else None

    def _forget_given(self) -> None:
        if self._given_at is not None and self._given_at != self._state():
            self._given, self._given_at = set(), None

    def _state(self) -> int:
        """Return a checksum of the parameters, which changes on all ranks that shard them if it does on one."""
        strategy, frozen = self._strategy, self._frozen
        own = strategy.values if strategy.part and is_array(strategy.values) else strategy.masters
        return checksum([own, *(() if frozen.is_constant else (piece.array for _, piece in frozen.pieces()))])

    def _adopt_loaded(self, of_trainers: bool) -> None:
        """Continue from the weights that the program has loaded; if `of_trainers`, also from another trainer's."""
        rebound = self._replica.rebound()
        if not of_trainers:
            rebound = [one for one in rebound if share_of(one) is None]
        if not rebound:
            return
        weights = weights_of(self._mesh.world, self._model, layers={*map(id, rebound)})
        given = {(name, checksum_of(array)) for name, array in weights.items()}
        self._forget_given()
        if given <= self._given:
            if not self._buffers_differ:  # else the mean that was given would replace each rank's own
                self._store_buffers(weights)
            return
        if not self._keeps_writes:
            raise UsageError(LOST)
        is_loaded, before = any(share_of(one) is None for one in rebound), self._state()
        _check_same_data(notes_on(rebound[0]).schema, self._schema, with_classes=is_loaded)
        self._store(weights, is_loaded)
        self._store_buffers(weights)
        copy_marks(self._model, self._replica.model)
        self._given, self._given_at = given, self._state()
        if before != self._given_at or self._meets or not is_array(self._strategy.values):  # or it cannot tell
            self._note_write(zlib.crc32(repr(sorted(given)).encode()))

    def _store(self, weights: Mapping[str, Array], is_loaded: bool) -> None:
        """Store this rank's part of the whole `weights`. If `is_loaded`, restart their moving average."""
        strategy, replica = self._strategy, self._replica
        xp, between, layout = replica.device.xp, strategy.between_replicas, replica.layout
        shapes = replica.partition.whole.shapes
        for name, array in weights.items():
            if np.shape(array) != shapes.get(name):
                raise UsageError(
                    f"the model was given {name} of shape {np.shape(array)}, expected {shapes.get(name, 'none')} as "
                    f"when the trainer was made; make a new trainer"
                )
        following = between.earlier_masters()
        if is_loaded and strategy.update.average is not None:
            following.append(strategy.update.average.average)
        followers = [dict(pieces(vector, layout, strategy.part)) for vector in following]
        for slot in (slot for slot in (*layout.slots, *self._frozen.layout.slots) if slot.name in weights):
            whole = np.asarray(weights[slot.name], strategy.masters.dtype)
            self.masters.store(slot.name, xp.asarray(np.array(slot.cut.of(whole) if slot.cut else whole, order="C")))
            for follower in (one for one in followers if slot.name in one):
                follower[slot.name].array[...] = self.masters.pieces[slot.name].array
        if not is_array(strategy.values):
            strategy.publish()  # it only drops what it has gathered

    def _store_buffers(self, weights: Mapping[str, Array]) -> None:
        replica = self._replica
        for name, buffer in replica.layout.named_buffers(replica.buffers).items():
            if name in weights:
                buffer[...] = replica.device.xp.asarray(np.asarray(weights[name], buffer.dtype))

    # Between the ranks

    def refuse_lost(self) -> None:
        """Raise `UsageError` on this rank if it has written into weights that the next step overwrites."""
        if self._history and not self._keeps_writes:
            self._history = 0
            raise UsageError(LOST)

    def compare(self, step: int, unseen: bool = False) -> None:
        """Compare the ranks' writes up to `step`; if `unseen`, also writes that no watch detects. Collective.

        Raises:
            UsageError: Ranks that train one model have written differently, or a write would be lost.
        """
        strategy, frozen = self._strategy, self._frozen
        unseen = unseen and strategy.alike and not self._sees_writes and self._mesh.size(REPLICAS) > 1
        if self._is_compared and not unseen:
            return
        self._is_compared = True
        history, self._history = self._history, 0
        if frozen.is_constant and self._any(frozen.has_changed_on_device()):
            raise UsageError(f"step {step}: a frozen weight was written, but {CONSTANT}", agreed=True)
        has_written = self._sees_writes and self._any(history != 0)
        if has_written and not self._keeps_writes:
            raise UsageError(f"step {step}: {LOST}", agreed=True)
        if has_written and strategy.part is not None and self._any(differs(strategy.world, history)):
            fault = "ranks that shard one model have written different numbers into its weights"
            raise UsageError(f"step {step}: {fault}: {SAME_WRITE}", agreed=True)
        differ = False
        if unseen or (has_written and strategy.alike):
            own = self._state() if is_array(strategy.values) else history
            differ = differs(self._mesh[REPLICAS], own) and not drifting_algorithm(strategy)
        if frozen.types and not frozen.is_constant:
            differ |= self._frozen_differ()
        elif not (has_written or unseen):
            return
        if self._any(differ):
            fault = "the replicas differ after a write into their weights"
            raise UsageError(f"step {step}: {fault}: {SAME_WRITE}", agreed=True)

    def _frozen_differ(self) -> bool:
        """Return whether any frozen parameter that is not split differs between ranks. Collective."""
        own = {name: checksum([piece.array]) for name, piece in self._frozen.pieces() if piece.cut is None}
        bounds = [(own[name], -own[name]) if name in own else (-(1 << 40),) * 2 for name in sorted(self._frozen.types)]
        return bool((self._mesh.world.allreduce(np.array(bounds), "max").sum(axis=1) > 0).any())

    def _any(self, holds: bool) -> bool:
        """Return whether `holds` is true on any rank. Collective."""
        return first_rank(self._mesh.world, holds) is not None
