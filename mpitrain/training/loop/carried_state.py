"""What a program changes beside its model while it trains. A checkpoint has each rank's, and a resume gives it back.

    callback NAME/ATTRIBUTE    of a callback without a `state` of its own: an attribute that the steps have changed
    started NAME/ATTRIBUTE     one that only its `on_start` has changed
    state/NAME                 what a callback's `state` returns, where that is not rank 0's
    stream FUNCTION/VARIABLE   of a `Stream` (stream_state.py)
    generators/NAME            the global generators, if something has drawn from them

On another mesh, a generator that was a rank's own gets a new seed, since no rank may draw the numbers of another.
"""

import pickle
import random
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from mpitrain.base.process.global_generators import BORROWED
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.data.samples.adapters import Stream
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.nn.attributes import Attributes, Decoder, Digest, Encoded, Encoder, digest_of, not_stored_by
from mpitrain.training.loop.hooks import Hooks
from mpitrain.training.loop.stream_state import StreamState, holds_iterator
from mpitrain.training.store.checkpoint import PROGRAM
from mpitrain.training.store.rank_states import RankState, read_by_rank, stored_by_rank
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.base import BaseTrainer

FIRST_BATCH = "first batch/checksum"


class CarriedState:
    """Watches the callbacks of some `hooks`, a `trainer`'s stream and the global generators from now on."""

    def __init__(self, trainer: BaseTrainer, hooks: Hooks):
        self._trainer, self._hooks, self._saved = trainer, hooks, RankState({})
        self._watches = {
            f"callback {name}": Attributes(vars(one), not_stored_by(one), package_of(type(one)))
            for name, one in hooks.by_name.items()
            if not is_ours(type(one)) and (is_ours(one.state) or is_ours(one.load_state))
        }
        self._started: dict[str, Digest] = {}  # the attributes of those after `on_start`
        self._stream = StreamState(trainer.batches) if isinstance(trainer.samples, Stream) else None
        if self._stream is not None:
            self._watches |= {f"stream {name}": one for name, one in self._stream.watches.items()}
        with BORROWED:
            self._watches["generators"] = Attributes(_global_generators())
        self._steps, self._foreign = 0, dict[str, list[Any]]()

    def _starts(self) -> dict[str, str]:
        watches = self._watches.items()
        return {f"{path}/{name}": digest_of(one) for path, watch in watches for name, one in watch.first.items()}

    def state(self) -> dict[str, Any]:
        """Return this rank's share of a checkpoint. Collective."""
        world, entries = self._trainer.world, dict[str, Encoded]()
        if not all(is_ours(one.state) for one in self._hooks.callbacks):
            states = agreed(world, self._hooks.states)
            entries = {f"state/{name}": Encoder().encode("", state) for name, state in states.items()}
        elsewhere = list(entries)
        if self._stream is not None and self._stream.first is not None:
            entries[FIRST_BATCH] = Encoder().encode("", self._stream.first)
        with BORROWED:
            for path, watch in self._watches.items():
                for name, one in watch.encoded().items():
                    key, digest = f"{path}/{name}", one.digest()
                    if digest != self._started.get(key, watch.first.get(name)) or name in watch.known_to_change:
                        entries[key] = one
                    elif digest != watch.first.get(name):
                        entries[key.replace("callback", "started", 1)] = one
        entries = {key: one for key, one in entries.items() if not one.is_foreign}
        return stored_by_rank(self._trainer.mesh, PROGRAM, entries, self._starts(), elsewhere)

    def load(self, saved: SavedState) -> dict[str, Any]:
        """Continue from a checkpoint. Return those states of callbacks that are not rank 0's, by name. Collective."""
        self._saved = own = read_by_rank(self._trainer.mesh, PROGRAM, saved, self._starts())
        self._restore_all("callback", "started")
        states = {key.partition("/")[2]: one for key, one in own.entries.items() if key.startswith("state/")}
        return {name: Decoder().restored(one) for name, one in states.items()}

    def _restore_all(self, *kinds: str) -> None:
        with BORROWED:
            for key in self._saved.entries:
                if key.startswith(kinds):
                    self._restore(key)

    def _restore(self, key: str) -> None:
        """Give a variable the value that the checkpoint has under a `key`."""
        path, _, name = key.rpartition("/")
        if (watch := self._watches.get(path.replace("started", "callback", 1))) is None:
            return
        value = self._saved.entries[key]
        if self._saved.is_same_mesh or key not in self._saved.differing:
            watch.restore(name, value)
        else:
            if path.startswith(("callback", "started")):
                watch.restore(name, value._replace(generators={}))
            watch.reseed([name], self._trainer.done)
        if not path.startswith("started"):
            watch.known_to_change.add(name)

    def start(self) -> None:
        """Restore what the steps had changed, after `on_start`, which may have reset it. Collective."""
        for path, watch in self._watches.items():
            if path.startswith("callback"):
                self._started |= {f"{path}/{name}": one.digest() for name, one in watch.encoded().items()}
        agreed(self._trainer.world, self._refuse_now)
        if not self._skip_batches() or self._saved.is_same_mesh:
            self._restore_all("stream")
        self._restore_all("callback", "generators")
        self._saved = RankState({})

    def _skip_batches(self) -> bool:
        """Let a stream that begins anew skip the batches of the steps that are done. Return whether it has."""
        saved, trainer = self._saved, self._trainer
        if self._stream is None or FIRST_BATCH not in saved.entries or trainer.done >= trainer.batches.last:
            return False
        first = Decoder().restored(saved.entries[FIRST_BATCH])
        own = {key: one for key, one in saved.entries.items() if key.startswith(("stream", "generators"))}
        lacks_state = not saved.is_same_mesh and any(key in saved.differing for key in own)
        has_generators = any(one.generators for one in own.values())  # whose new seeds make new batches
        return self._stream.resume(trainer.done, first, saved.is_same_mesh, lacks_state and not has_generators)

    def after_step(self) -> None:
        """Raise `UsageError` in the first steps for state that changes, and that no checkpoint can hold. Collective."""
        self._steps += 1
        if self._steps > 2 or not any(one.attributes.has_layers for one in self._trainer._learners.values()):
            return
        before, self._foreign = self._foreign, _foreign_objects(self._layers())

        def refuse() -> None:
            for name, now in self._foreign.items():
                if before.get(name, now) != now:
                    raise _cannot_store(name, "an object that changes in each step")

        if self._trainer.pace is None:
            agreed(self._trainer.world, refuse)
        else:
            refuse()

    def _layers(self) -> dict[str, Attributes]:
        learners = self._trainer._learners.values()
        return {path: watch for one in learners for path, watch in one.attributes.working().items()}

    def _refuse_now(self) -> None:
        """Raise `UsageError` for the state of a callback that cannot be saved, and for iterators."""
        self._hooks.states()
        callbacks = {path.rpartition(".")[0]: one for path, one in self._watches.items() if path.startswith("callback")}
        for path, watch in (callbacks | self._layers()).items():
            for name in watch.names():
                if holds_iterator(watch.walked([name]).foreign):
                    raise _cannot_store(f"{path or 'the model'}: self.{name}", "an iterator")


def _global_generators() -> dict[str, Any]:
    of_torch = getattr(sys.modules.get("torch"), "default_generator", None)
    return {"random": random.random.__self__, "np.random": np.random.random.__self__, "torch": of_torch}  # type: ignore[attr-defined]


def _foreign_objects(layers: Mapping[str, Attributes]) -> dict[str, list[int]]:
    """Return, for each attribute of some layers, a hash of each object of a library in it that can be pickled."""
    found = dict[str, list[int]]()
    for path, watch in layers.items():
        for name in watch.names():
            for one in watch.walked([name]).foreign:
                if owner_of(type(one)) in (Owner.LIBRARY, Owner.PYTHON) and not isinstance(one, np.memmap):
                    with suppress(Exception):  # any error may come from a library's own way to be pickled
                        checksum = hash(pickle.dumps(one))
                        found.setdefault(f"{path or 'the model'}: self.{name}", []).append(checksum)
    return found


def _cannot_store(where: str, what: str) -> UsageError:
    return UsageError(
        f"{where} holds {what}, which no checkpoint can store: expected numbers, text, arrays and random generators, "
        f'also in lists, dicts and your own objects; if no result depends on it, set not_stored = ("'
        f'{where.rpartition("self.")[2]}",) in the class'
    )
