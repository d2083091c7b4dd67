"""What a program changes beside its model while it trains. A checkpoint has each rank's, and a resume gives it back.

    callback NAME/ATTRIBUTE    of a callback without a `state` of its own: an attribute that the steps have changed
    function NAME/VARIABLE     likewise of a loss or a schedule (kept_attributes.py)
    started PATH/ATTRIBUTE     one of either kind that only `on_start` has changed
    form PATH/ATTRIBUTE        what the program had made of one, before the training changed it
    opens/PATH, anew/PATH      `on_start`, or a step, has made something there that cannot be stored
    samples/ATTRIBUTE          a number that a callback has set (set_by_callbacks.py)
    state/NAME                 what a callback's `state` returns, where that is not rank 0's
    stream FUNCTION/VARIABLE   of a `Stream` (stream_state.py)
    generators/NAME            the global generators, if something has drawn from them

On another mesh, a generator that was a rank's own gets a new seed, since no rank may draw the numbers of another.
"""

import json
import pickle
import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.global_generators import BORROWED
from mpitrain.base.process.ownership import Owner, is_ours, owner_of, package_of
from mpitrain.data.samples.adapters import Stream
from mpitrain.engines.agreement import agreed, first_text
from mpitrain.errors import UsageError
from mpitrain.models.function_loss import FunctionLoss
from mpitrain.nn.attributes import Attributes, Decoder, Encoded, Encoder, digest_of, not_stored_by
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.hooks import Hooks
from mpitrain.training.loop.kept_attributes import KeptAttributes
from mpitrain.training.loop.set_by_callbacks import SetByCallbacks
from mpitrain.training.loop.stream_state import StreamState, holds_iterator, watches_of
from mpitrain.training.store.checkpoint import PROGRAM
from mpitrain.training.store.rank_states import RankState, read_by_rank, stored_by_rank
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.base import BaseTrainer

FIRST_BATCH = "first batch/checksum"

BEGINS_ANEW = (
    "%s begins anew, since no checkpoint can store its %s; name that in not_stored to get back its other attributes"
)


class CarriedState:
    """Watches the callbacks of some `hooks`, a `trainer`'s functions and stream, and the global generators."""

    def __init__(self, trainer: BaseTrainer, hooks: Hooks):
        self._trainer, self._hooks, self._saved = trainer, hooks, RankState({})
        self._watches = {
            f"callback {name}": Attributes(vars(one), not_stored_by(one), package_of(type(one)))
            for name, one in hooks.by_name.items()
            if not is_ours(type(one)) and (is_ours(one.state) or is_ours(one.load_state))
        }
        self._watches |= _watches_of_functions(trainer)
        self._kept = {path: KeptAttributes(watch) for path, watch in self._watches.items()}
        self._set = SetByCallbacks(trainer.samples)
        hooks.around = partial(_during, self._kept, self._set)  # no method: a cycle would hold the trainer
        self._stream = StreamState(trainer.batches) if isinstance(trainer.samples, Stream) else None
        if self._stream is not None:
            self._watches |= {f"stream {name}": one for name, one in self._stream.watches.items()}
        with BORROWED:
            self._watches["generators"] = Attributes(_global_generators())
        self._has_started = False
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
        entries |= {f"samples/{name}": Encoder().encode(name, one) for name, one in self._set.stored().items()}
        entries |= self._kept_entries()
        with BORROWED:
            for path in (path for path in self._watches if path not in self._kept):
                entries |= {f"{path}/{name}": one for name, one in self._watches[path].changed().items()}
        entries = {key: one for key, one in entries.items() if not one.is_foreign}
        return stored_by_rank(self._trainer.mesh, PROGRAM, entries, self._starts(), elsewhere)

    def _kept_entries(self) -> dict[str, Encoded]:
        """Return the entries of the callbacks and functions. One begins anew on all ranks if on any. Collective."""
        anew = {path: name for path, kept in self._kept.items() if (name := kept.lacking())}
        if self._hooks.has_custom_code:
            anew |= json.loads(first_text(self._trainer.world, json.dumps(anew) if anew else "") or "{}")
        entries = {f"anew/{path}": Encoded(name, {}, {}) for path, name in anew.items()}
        for path, kept in self._kept.items():
            by_steps, by_start = ({}, {}) if path in anew else kept.changed()
            entries |= {f"{path}/{name}": one for name, one in by_steps.items()}
            entries |= {f"form {path}/{name}": Encoded(kept.forms.get(name), {}, {}) for name in by_steps}
            entries |= {f"started {path}/{name}": one for name, one in by_start.items()}
            entries |= {f"opens/{path}": Encoded(True, {}, {})} if by_start and kept.opens else {}
        return entries

    def load(self, saved: SavedState) -> dict[str, Any]:
        """Continue from a checkpoint. Return those states of callbacks that are not rank 0's, by name. Collective."""
        self._saved = own = read_by_rank(self._trainer.mesh, PROGRAM, saved, self._starts())
        self._restore_all("callback", "function", "started")
        for kept in self._kept.values():
            kept.before_start()
        for kind, _, name in (key.partition("/") for key in own.entries):
            if kind == "samples":
                self._set.restore(name, Decoder().restored(own.entries[f"{kind}/{name}"]))
            elif kind == "anew" and name in self._kept and self._trainer.world.rank == 0:
                logger.warning(BEGINS_ANEW, name.removesuffix(".0"), own.entries[f"{kind}/{name}"].tree)
        states = {key.partition("/")[2]: one for key, one in own.entries.items() if key.startswith("state/")}
        return {name: Decoder().restored(one) for name, one in states.items()}

    def _restore_all(self, *kinds: str) -> None:
        with BORROWED:
            for key in self._saved.entries:
                if key.startswith(kinds):
                    self._restore(key)

    def _restore(self, key: str) -> None:
        """Give a variable the value that the checkpoint has under a `key`."""
        place, _, name = key.rpartition("/")
        if (watch := self._watches.get(path := place.removeprefix("started "))) is None:
            return
        value, kept = self._saved.entries[key], self._kept.get(path)
        if kept is not None and place != path:  # a flag must not keep `on_start` from opening its file again
            waits = f"opens/{path}" in self._saved.entries
            if waits != self._has_started or (waits and not kept.is_untouched(name)):
                return
        elif kept is not None and (form := self._saved.entries.get(f"form {key}")) is not None:
            value = kept.merged(name, value, form.tree)
        if self._saved.is_same_mesh or key not in self._saved.differing:
            watch.restore(name, value)
        else:
            if kept is not None:
                watch.restore(name, value._replace(generators={}))
            watch.reseed([name], self._trainer.done)
        if place == path:
            watch.known_to_change.add(name)

    def start(self) -> None:
        """Restore what the steps had changed, after `on_start`, which may have reset it. Collective."""
        self._has_started = True
        for kept in self._kept.values():
            kept.after_start()
        if self._hooks.has_custom_code:
            self._set.watch_functions(self._layers())
        agreed(self._trainer.world, self._refuse_now)
        if not self._skip_batches() or self._saved.is_same_mesh:
            self._restore_all("stream")
        self._restore_all("callback", "function", "started", "generators")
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
                foreign = watch.walked([name]).foreign
                if holds_iterator(one for one in foreign if not hasattr(one, "execute")):  # a cursor of a database
                    raise _cannot_store(f"{path or 'the model'}: self.{name}", "an iterator")


def _watches_of_functions(trainer: BaseTrainer) -> dict[str, Attributes]:
    """Start to watch what the program's loss and schedules can change, but for callbacks, which have their own."""
    loss = trainer.task._loss.function
    functions: dict[str, Any] = {"loss": loss.function if isinstance(loss, FunctionLoss) else loss}
    functions |= {f"lr {name}".strip(): one.given.lr for name, one in trainer._learners.items()}
    watches = dict[str, Attributes]()
    for name, function in functions.items():
        watches |= watches_of(function, f"function {name}", Callback)
    return watches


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


@contextmanager
def _during(kept: Mapping[str, KeptAttributes], changes: SetByCallbacks, callback: str, hook: str) -> Iterator[None]:
    """Note what a hook of a callback sets, and the times that it takes from clocks."""
    own = kept.get(f"callback {callback}")
    with changes.during(hook), nullcontext() if own is None else own.noting_times():
        yield
