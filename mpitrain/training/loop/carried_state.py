"""What a program changes beside its model while it trains. A checkpoint has each rank's, and a resume gives it back.

    callback NAME/ATTRIBUTE    of a callback without a `state` of its own: an attribute that the steps have changed
    function NAME/VARIABLE     likewise of a loss, a schedule, a custom step or an optimiser (resumed_objects.py)
    variable NAME.HOOK/NAME    likewise of such a callback's hook
    started PATH/ATTRIBUTE     one of these that only `on_start` has changed
    form PATH/ATTRIBUTE        what the program had made of one, before the training changed it
    opens/PATH                 `on_start` has made something there that cannot be stored
    lost PATH/ATTRIBUTE        a step has done so; likewise `opened ...` and `replaced ...` (resumed_objects.py)
    time PATH/ATTRIBUTE        a step has read a clock; `model ...`: changed a model; `deleted ...`: deleted it
    set PATH/NAME              a setting that a callback has changed elsewhere (set_by_callbacks.py)
    array/NAME                 an array of the samples that a callback has changed (sample_arrays.py)
    state/NAME                 what a callback's `state` returns, where that is not rank 0's
    stream FUNCTION/VARIABLE   of a `Stream` (stream_state.py)
    generators/NAME            the global generators, if something has drawn from them
    drawn/NAME                 likewise the generators of the samples, and those in variables

On another mesh, a generator that was a rank's own gets a new seed, since no rank may draw the numbers of another.
"""

import random
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.process.global_generators import BORROWED
from mpitrain.base.process.ownership import HAS_PROGRAM, Owner, is_ours, owner_of, package_of
from mpitrain.data.samples.adapters import DatasetSamples, Stream
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.models.function_loss import FunctionLoss
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import is_plain
from mpitrain.nn.program_state import reachable
from mpitrain.nn.state_encoding import (
    Attributes,
    Decoder,
    Encoded,
    Encoder,
    digest_of,
    foreign_checksum,
    not_stored_by,
)
from mpitrain.nn.state_in_weights import holders_in
from mpitrain.parallel.optimiser_checks import optimisers_in
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.hooks import Hooks
from mpitrain.training.store.checkpoint import PROGRAM
from mpitrain.training.store.rank_states import RankState, read_by_rank, stored_by_rank
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.base import BaseTrainer

if TYPE_CHECKING:
    from mpitrain.training.loop.resumed_objects import KeptAttributes
    from mpitrain.training.loop.set_by_callbacks import SetByCallbacks
    from mpitrain.training.loop.stream_state import StreamState

FIRST_BATCH, WITHHELD = "first batch/checksum", "first batch/withheld"

MUTABLE = (list, dict, set, deque, np.ndarray)


class CarriedState:
    """Watches the callbacks of some `hooks`, a `trainer`'s functions and stream, and the global generators."""

    def __init__(self, trainer: BaseTrainer, hooks: Hooks):
        self._trainer, self._hooks, self._saved = trainer, hooks, RankState({})
        self._watches: dict[str, Attributes] = {}
        self._kept: dict[str, KeptAttributes] = {}
        self._set: SetByCallbacks | None = None
        self._stream: StreamState | None = None
        if HAS_PROGRAM.get():
            self._watch_program(trainer, hooks)
        with BORROWED:
            self._watches["generators"] = Attributes(_global_generators())
            self._watches["drawn"] = Attributes({} if self._set is None else self._set.generators)
        self._has_started = False
        self._replaced: list[tuple[str, str]] = []  # the paths and names of what the checkpoint lacks
        self._batches, self._size = trainer.batches, _size_of(trainer.samples)
        self._steps, self._foreign = 0, dict[str, list[Any]]()

    def _watch_program(self, trainer: BaseTrainer, hooks: Hooks) -> None:
        """Search the program's callbacks, functions and samples for state, and start to watch it."""
        from mpitrain.training.loop.resumed_objects import KeptAttributes, holds_numbers, is_of_library
        from mpitrain.training.loop.set_by_callbacks import SetByCallbacks
        from mpitrain.training.loop.stream_state import StreamState, watches_of

        self._watches = _watches_of_callbacks(hooks.by_name)
        models = [model for one in trainer.bound_learners.values() for model in (one.model, one.given.model)]
        trained = {id(layer) for model in models for _, layer in descendants(model)}
        trained |= {
            id(one) for learner in trainer.bound_learners.values() for one in optimisers_in(learner.update.optimiser)
        }
        functions = _functions_of(trainer)
        for name, function in functions.items():
            self._watches |= watches_of(function, f"function {name}", lambda value: isinstance(value, Callback))
        self._watches |= _watches_of_variables(hooks.by_name, self._watches, trainer.samples)
        self._kept = {
            path: KeptAttributes(watch, trained, is_of_library if path.startswith("function") else holds_numbers)
            for path, watch in self._watches.items()
        }
        layers = {f"model {path}": one for path, one in holders_in(trainer.model).items()}
        self._set = SetByCallbacks(trainer.samples, hooks.by_name | functions | layers)
        hooks.around = partial(_during, self._kept, self._set)  # no method: a cycle would hold the trainer
        self._stream = StreamState(trainer.batches) if isinstance(trainer.samples, Stream) else None
        if self._stream is not None:
            self._watches |= {f"stream {name}": one for name, one in self._stream.watches.items()}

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
        if self._set is not None:
            entries |= {f"set {key}": Encoder().encode("", one) for key, one in self._set.stored().items()}
            entries |= {f"array/{key}": Encoder().encode("", one) for key, one in self._set.arrays.changed().items()}
        entries |= self._kept_entries()
        with BORROWED:
            for path in (path for path in self._watches if path not in self._kept):
                changed = self._watches[path].changed()
                if self._stream is not None and path.startswith("stream"):
                    changed = {name: self._stream.public(name, one) for name, one in changed.items()}
                entries |= {f"{path}/{name}": one for name, one in changed.items()}
        if self._stream is not None and self._stream.has_withheld:
            entries[WITHHELD] = Encoded(True, {}, {})
        entries = {key: one for key, one in entries.items() if not one.is_foreign}
        return stored_by_rank(self._trainer.mesh, PROGRAM, entries, self._starts(), elsewhere)

    def _kept_entries(self) -> dict[str, Encoded]:
        """Return the entries of the callbacks and functions."""
        entries = dict[str, Encoded]()
        for path, kept in self._kept.items():
            by_steps, by_start = kept.changed()
            unstorable = kept.unstorable()
            by_steps = {name: one for name, one in by_steps.items() if unstorable.get(name) != "opened"}
            entries |= {f"{kind} {path}/{name}": Encoded(True, {}, {}) for name, kind in unstorable.items()}
            entries |= {f"deleted {path}/{name}": Encoded(True, {}, {}) for name in kept.deleted()}
            entries |= {f"time {path}/{name}": one for name, one in kept.times().items()}
            entries |= {f"model {path}/{name}": one for name, one in kept.models().items()}
            entries |= {f"{path}/{name}": one for name, one in by_steps.items()}
            entries |= {f"form {path}/{name}": Encoded(kept.forms.get(name), {}, {}) for name in by_steps}
            entries |= {f"started {path}/{name}": one for name, one in by_start.items()}
            entries |= {f"opens/{path}": Encoded(True, {}, {})} if by_start and kept.opens else {}
        return entries

    def load(self, saved: SavedState) -> dict[str, Any]:
        """Continue from a checkpoint. Return those states of callbacks that are not rank 0's, by name. Collective."""
        own = read_by_rank(self._trainer.mesh, PROGRAM, saved, self._starts())
        self._saved = own
        self._restore_all("callback", "function", "variable", "started")
        for kept in self._kept.values():
            kept.before_start()
        self._restore_settings()
        states = {key.partition("/")[2]: one for key, one in own.entries.items() if key.startswith("state/")}
        return {name: Decoder().restored(one) for name, one in states.items()}

    def refuse_lost(self) -> None:
        """Raise `UsageError` if a callback or a function had something that the loaded checkpoint lacks. Collective."""

        def refuse() -> None:
            if lost := self._lacking("lost"):
                path = lost[0][0]
                raise UsageError(_has_lost(path, *(name for place, name in lost if place == path)))

        agreed(self._trainer.world, refuse)
        self._replaced = self._lacking("replaced")
        for path, name in self._lacking("opened"):
            self._kept[path].unopened.append(name)

    def _lacking(self, kind: str) -> list[tuple[str, str]]:
        return [(path, name) for path, name, _ in self._entries(kind) if not self._kept[path].watch.omits(name)]

    def _entries(self, kind: str) -> Iterator[tuple[str, str, Encoded]]:
        """Yield the loaded entries of a `kind` whose callback or function is still there: path, name and value."""
        for key, value in self._saved.entries.items():
            path, _, name = key.removeprefix(f"{kind} ").rpartition("/")
            if key.startswith(f"{kind} ") and path in self._kept:
                yield path, name, value

    def _restore_settings(self) -> None:
        for key, value in self._saved.entries.items():
            if self._set is not None and key.startswith("set "):
                self._set.restore(key.removeprefix("set "), Decoder().restored(value))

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
            is_list = path.startswith("variable") and isinstance(watch.space.get(name), list)
            if is_list and digest_of(form.tree) != digest_of(kept.forms.get(name)):  # other runs have filled it, too
                return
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
        if self._set is not None:
            if self._hooks.has_custom_code:
                self._set.watch_functions(self._layers())
                self._set.arrays.start()
            for key in (key for key in self._saved.entries if key.startswith("array/")):
                self._set.arrays.restore(key.removeprefix("array/"), Decoder().restored(self._saved.entries[key]))
        agreed(self._trainer.world, self._refuse_now)
        if not self._skip_batches() or self._saved.is_same_mesh:
            self._restore_all("stream")
        self._restore_all("callback", "function", "variable", "started", "generators", "drawn")
        self._restore_settings()
        for path, name, value in self._entries("time"):
            self._kept[path].restore_time(name, value)
        for path, name, value in self._entries("model"):
            self._kept[path].restore_model(name, value)
        for path, name, _ in self._entries("deleted"):
            if not self._kept[path].watch.omits(name):
                self._kept[path].watch.space.pop(name, None)
        for path, name in self._replaced:
            from mpitrain.training.loop.resumed_objects import LostAtResume

            self._kept[path].watch.space[name] = LostAtResume(_has_lost(path, name))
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
        return self._stream.resume(
            trainer.done, first, saved.is_same_mesh, lacks_state and not has_generators, WITHHELD in saved.entries
        )

    def check_size(self) -> None:
        """Raise `UsageError` if the samples have become more or fewer since the trainer has got them."""
        trainer, size = self._trainer, _size_of(self._trainer.samples)
        if trainer.batches is not self._batches:
            self._batches, self._size = trainer.batches, size
        elif size != self._size:
            raise UsageError(
                f"{trainer.batches.name} has {size} samples now, expected the {self._size} that its epochs were cut "
                f"for; give the new samples to trainer.use, or train on a Stream"
            )

    def after_step(self) -> None:
        """Raise `UsageError` in the first steps for state that changes, and that no checkpoint can hold. Collective."""
        self._steps += 1
        if self._steps == 1:  # a library may fill a cache at the first call
            for path in (path for path in self._kept if path.startswith("function")):
                self._kept[path].note_checksums()
        if self._steps > 2 or not any(one.attributes.has_layers for one in self._trainer.bound_learners.values()):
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
        learners = self._trainer.bound_learners.values()
        return {path: watch for one in learners for path, watch in one.attributes.working().items()}

    def _refuse_now(self) -> None:
        """Raise `UsageError` for the state of a callback that cannot be saved, and for iterators."""
        self._hooks.states()
        if self._set is None:
            return
        from mpitrain.training.loop.resumed_objects import is_moving

        callbacks = {path.rpartition(".")[0]: one for path, one in self._watches.items() if path.startswith("callback")}
        for path, watch in (callbacks | self._layers()).items():
            for name in watch.names():
                if any(map(is_moving, watch.walked([name]).foreign)):
                    raise _cannot_store(f"{path or 'the model'}: self.{name}", "an iterator")


def _watches_of_callbacks(callbacks: Mapping[str, Callback]) -> dict[str, Attributes]:
    """Start to watch the program's callbacks that have no `state`, with the lists and arrays of their classes."""
    watches = dict[str, Attributes]()
    for name, one in callbacks.items():
        if _has_no_state(one):
            members = (item for base in type(one).__mro__[::-1] if not is_ours(base) for item in vars(base).items())
            shared = {key: value for key, value in members if isinstance(value, MUTABLE) and not key.startswith("__")}
            omitted, package = not_stored_by(one) | {"not_stored"}, package_of(type(one))
            watches[f"callback {name}"] = Attributes(vars(one), omitted, package)
            watches |= {f"callback {name} class": Attributes(shared, omitted, package)} if shared else {}
    return watches


def _has_no_state(callback: Callback) -> bool:
    return not is_ours(type(callback)) and (is_ours(callback.state) or is_ours(callback.load_state))


def _watches_of_variables(
    callbacks: Mapping[str, Callback], others: Mapping[str, Attributes], samples: Any
) -> dict[str, Attributes]:
    """Start to watch the variables that the hooks of such callbacks name: not what `others` watch, and no samples."""
    from mpitrain.training.loop.stream_state import watches_of

    callbacks = {name: one for name, one in callbacks.items() if _has_no_state(one)}
    watches, taken = dict[str, Attributes](), set(map(id, reachable(samples, through_all=True) if callbacks else ()))

    def skips(value: Any) -> bool:
        is_shared = is_plain(value) or isinstance(value, type | ModuleType)  # others may name other attributes of it
        return isinstance(value, Callback) or (id(value) in taken and not is_shared)

    for (name, one), hook in product(callbacks.items(), ("after_step", "after_evaluation")):
        taken |= {id(watch.space[key]) for watch in (*others.values(), *watches.values()) for key in watch.names()}
        watches |= watches_of(getattr(one, hook), f"variable {name}.{hook}", skips, not_stored_by(one))
    return watches


def _functions_of(trainer: BaseTrainer) -> dict[str, Any]:
    """Return the loss, the schedules, the step and the custom optimisers' steps, by name. Some are numbers or None."""
    loss = trainer.task.objective.function
    functions: dict[str, Any] = {"loss": loss.function if isinstance(loss, FunctionLoss) else loss}
    functions |= {f"lr {name}".strip(): one.rate for name, one in trainer.bound_learners.items()}
    for name, learner in trainer.bound_learners.items():
        custom = (one for one in optimisers_in(learner.update.optimiser) if not is_ours(type(one)))
        functions |= {f"optimiser {name}{type(one).__name__}": one.step for one in custom}
    return functions | {"step": getattr(trainer, "_step", None)}


def _size_of(samples: Any) -> int:
    """Return how many items a data set has, or how many samples there are to train on; 0 for a stream."""
    return len(samples.train.dataset) if isinstance(samples, DatasetSamples) else int(getattr(samples, "count", 0))


def _has_lost(path: str, *names: str) -> str:
    if path.startswith("variable"):
        path = f"callback {path.split()[1].partition('.')[0]}"
    is_callback = path.startswith("callback")
    where = "in its class" if is_callback else "on the function, or in the class of the object that holds that"
    other = "save it by state() and load_state()" if is_callback else "compute it from the number of the step"
    return (
        f"{path.removesuffix('.0')} cannot go on where it was, since no checkpoint can store its {', '.join(names)}: "
        f"expected numbers, text, arrays and random generators; {other}, or to let that begin anew, set not_stored = "
        f"{names} {where}"
    )


def _global_generators() -> dict[str, Any]:
    of_torch = getattr(sys.modules.get("torch"), "default_generator", None)
    return {"random": random.random.__self__, "np.random": np.random.random.__self__, "torch": of_torch}  # type: ignore[attr-defined]


def _foreign_objects(layers: Mapping[str, Attributes]) -> dict[str, list[int]]:
    """Return, for each attribute of some layers, the checksum of each object of a library in it."""
    found = dict[str, list[int]]()
    for path, watch in layers.items():
        for name in watch.names():
            for one in watch.walked([name]).foreign:
                is_of_library = owner_of(type(one)) in (Owner.LIBRARY, Owner.PYTHON) and not isinstance(one, np.memmap)
                if is_of_library and (checksum := foreign_checksum(one)) is not None:
                    found.setdefault(f"{path or 'the model'}: self.{name}", []).append(checksum)
    return found


def _cannot_store(where: str, what: str) -> UsageError:
    return UsageError(
        f"{where} holds {what}, which no checkpoint can store: expected numbers, text, arrays and random generators, "
        f'also in lists, dicts and your own objects; if no result depends on it, set not_stored = ("'
        f'{where.rpartition("self.")[2]}",) in the class'
    )


@contextmanager
def _during(
    kept: Mapping[str, "KeptAttributes"], changes: "SetByCallbacks", callback: str, hook: str
) -> Iterator[None]:
    """Note what a hook of a callback sets, and the times that it takes from clocks."""
    own = [one for path, one in kept.items() if path.startswith((f"callback {callback}", f"variable {callback}."))]
    try:
        with changes.during(hook), ExitStack() as stack:
            for one in own:
                stack.enter_context(one.noting_times())
            yield
    except (AttributeError, TypeError, LookupError) as error:
        if not (names := sorted({name for one in own for name in one.still_closed()})):
            raise
        raise UsageError(
            f"callback {callback.removesuffix('.0')}: {hook} fails after the resume ({error}), and has not opened its "
            f"{', '.join(names)} again, which no checkpoint can store: expected that in on_start"
        ) from error
