"""The callbacks of a run as a whole: what they log and ask for on each rank, what all agree on, and their state."""

import inspect
import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from difflib import get_close_matches
from functools import partial
from itertools import count
from types import CodeType
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.assignments import names_in
from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import first_rank, first_text, text_of
from mpitrain.errors import UsageError
from mpitrain.nn.layer import described
from mpitrain.nn.state_encoding import digest_of
from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.store.checkpoint import CALLBACKS
from mpitrain.training.store.metric_fields import YIELDING, is_built_in
from mpitrain.world import World

HOOKS = ("on_start", "after_step", "after_evaluation", "on_end")


class Hooks:
    """Calls the `callbacks`. `taken` are the names of the task's results, which nobody may log. Collective to
    make.

    `stopped` is what all ranks have agreed on: the callback that has stopped the run, and its reason. Each hook
    of the program runs inside `around`, which is given the names of the callback and of the hook.
    """

    def __init__(self, world: World, callbacks: Sequence[Callback], taken: Sequence[str] = ()):
        for callback in callbacks:
            if not isinstance(callback, Callback):
                remedy = f": write {callback.__name__}()" if isinstance(callback, type) else ""
                raise TypeError(f"callbacks: found {callback!r}, expected a mpitrain.callbacks.Callback{remedy}")
        self.world, self.callbacks, self.taken = world, callbacks, set(taken)
        self.settings = [described(callback) for callback in callbacks]  # before a state changes them
        self.latest: dict[str, float] = {}
        self.taken_over: list[str] = []  # fields of ours that callbacks have just begun to log
        self.wish: tuple[str, str] | None = None  # this rank's, to stop
        self.stopped: tuple[str, str] | None = None
        self.around: Callable[[str, str], AbstractContextManager[Any]] = lambda name, hook: nullcontext()
        self._pending: dict[str, float] = {}
        self._calling, self._warned = "", set[str]()
        self._having = {
            hook: [number for number, callback in enumerate(callbacks) if _overrides(callback, hook)] for hook in HOOKS
        }
        self._custom = {
            hook: [at for at in numbers if not is_ours(type(callbacks[at])) or hook in vars(callbacks[at])]
            for hook, numbers in self._having.items()
        }
        own = f"[{', '.join(type(callback).__name__ for callback in callbacks)}]"
        first = text_of(world, own)
        if other := first_rank(world, own != first):
            raise UsageError(
                f"callbacks: rank 0 has {first} and rank {other} has {text_of(world, own, other)}, expected the same "
                f"on all ranks; test run.world.rank inside the callback",
                agreed=True,
            )
        self.by_name = _by_name(callbacks)
        self._names = list(self.by_name)
        for callback in callbacks:
            _check_hooks(callback)

    def name_as(self, stored: Mapping[str, str]) -> None:
        """Give each callback the name under which a checkpoint has its settings, as `identities`. Collective.

        So callbacks of one class keep their states if they change places, or if one of them comes or goes.
        """
        free, names = dict(stored), dict[int, str]()
        for at, identity in enumerate(self.identities.values()):
            if (name := next((name for name, one in free.items() if one == identity), None)) is not None:
                names[at] = name
                del free[name]
        for at in (at for at in range(len(self.callbacks)) if at not in names):
            kind = self._names[at].rpartition(".")[0]
            names[at] = next(name for number in count() if (name := f"{kind}.{number}") not in names.values())
        self._names = json.loads(text_of(self.world, json.dumps([names[at] for at in sorted(names)])))
        self.by_name = dict(zip(self._names, self.callbacks, strict=True))

    @property
    def identities(self) -> dict[str, str]:
        """A hash of the class and the first settings of each callback, by its name."""
        return dict(zip(self._names, map(digest_of, self.settings), strict=True))

    def has(self, hook: str) -> bool:
        """Return whether any callback acts at this hook."""
        return bool(self._having[hook])

    def has_custom(self, hook: str) -> bool:
        """Return whether a callback of the program acts at this hook."""
        return bool(self._custom[hook])

    @property
    def has_custom_code(self) -> bool:
        """Whether a callback of the program acts at any hook."""
        return any(self._custom.values())

    def call(
        self,
        hook: str,
        arguments: Callable[[], tuple[Any, ...]],
        agreeing: bool = False,
        first: Callable[[Callback], bool] | None = None,
    ) -> None:
        """Call a hook of each callback. If `agreeing`, each sees what rank 0 has logged before it: collective.

        They are called in their order, but one goes `first` as soon as that function says so.
        """
        waiting = list(self._having[hook])
        while waiting:
            if agreeing:
                self.agree()
            number = next((at for at in waiting if first(self.callbacks[at])), waiting[0]) if first else waiting[0]
            waiting.remove(number)
            self._calling = self.settings[number]
            with self.around(self._names[number], hook) if number in self._custom[hook] else nullcontext():
                getattr(self.callbacks[number], hook)(*arguments())
        if agreeing and self.has(hook):
            self.agree()

    def stop(self, reason: str) -> None:
        """Note that the callback that is being called wants the run to stop."""
        self.wish = self.wish or (self._calling, reason)

    def agree(self) -> None:
        """Stop if any rank wishes to, and take rank 0's logged values. Collective."""
        wish = first_text(self.world, json.dumps(self.wish) if self.wish else "")
        self.stopped = self.stopped or (tuple(json.loads(wish)) if wish else None)
        self.latest = json.loads(text_of(self.world, json.dumps(self.latest)))

    def log(self, values: Mapping[str, Any]) -> None:
        """Note values for the next line of the metrics. Raise `UsageError` for a name or a value that cannot be."""
        for name, value in values.items():
            if is_built_in(name) or name in self.taken:
                raise UsageError(f"run.log: the name {name} is one of the run's own, expected another one")
            if np.ndim(value) or isinstance(value, str | bytes) or not hasattr(value, "__float__"):
                raise UsageError(f"run.log: {name} is {value!r:.40}, expected one number")
            if name in YIELDING and name not in self.latest:
                self.taken_over.append(name)
            self.latest[name] = self._pending[name] = float(value)

    def take_logged(self) -> dict[str, float]:
        """Return what was logged since the last call."""
        logged, self._pending = self._pending, {}
        return logged

    def line(self, own: Mapping[str, Any], logged: Mapping[str, float]) -> dict[str, Any]:
        """Return a line of the metrics, with what was `logged`, and without NaN or infinity."""
        line = {name: value for name, value in own.items() if name not in YIELDING or name not in self.latest}
        line.update(logged)
        return without_nan(line, self._warned) if self.world.rank == 0 else line

    def states(self) -> dict[str, dict[str, Any]]:
        """Return the state of each callback by its name, as `load_state` will get it. Raise if it cannot be saved."""
        states = {}
        for name, callback in self.by_name.items():
            state = callback.state()
            _check_keys(name, state)
            arrays = {key: np.asarray(value) for key, value in state.items() if _is_stored_array(value)}
            rest = {key: value for key, value in state.items() if key not in arrays}
            states[name] = json.loads(json.dumps(rest, default=partial(_as_json, name))) | arrays
        return states

    def state(self) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
        """Return the state of all callbacks: what JSON holds, and the arrays by their keys in a checkpoint."""
        plain, arrays = dict[str, Any](), dict[str, np.ndarray]()
        for name, state in self.states().items():
            own = {key: value for key, value in state.items() if _is_stored_array(value)}
            arrays |= {f"{CALLBACKS}/{name}/{key}": array for key, array in own.items()}
            if state:
                plain[name] = {key: value for key, value in state.items() if key not in own}
        latest = {name: value for name, value in self.latest.items() if math.isfinite(value)}
        return {"callbacks": plain, "stopped": self.stopped, "logged": latest, "identities": self.identities}, arrays

    def load_state(self, plain: Mapping[str, Any], state: Mapping[str, Any], own: Mapping[str, Any] = {}) -> None:
        """Give each callback its saved state: this rank's `own`, or else rank 0's.

        A run stays stopped while it has the callback that stopped it: that is this rank's wish again.
        """
        for name, callback in self.by_name.items():
            if own.get(name):
                callback.load_state(own[name])
            elif name not in own and name in plain.get("callbacks", {}):
                prefix = f"{CALLBACKS}/{name}/"
                arrays = {key.removeprefix(prefix): np.array(state[key]) for key in state if key.startswith(prefix)}
                callback.load_state(plain["callbacks"][name] | arrays)
        self.latest = dict(plain.get("logged", {}))
        if (stopped := plain.get("stopped")) and stopped[0] in self.settings:
            self.wish = tuple(stopped)
        elif stopped and self.world.rank == 0:
            kind = f"{stopped[0].partition('(')[0]}("
            for now in [own for own in self.settings if own.startswith(kind)][:1]:
                logger.info("%s has stopped this run; it goes on, since that is now %s", stopped[0], now)


def _by_name(callbacks: Sequence[Callback]) -> dict[str, Callback]:
    """Return each callback by its name in a checkpoint: its class, and its number among those of that class."""
    seen, found = Counter[str](), {}
    for callback in callbacks:
        kind = re.sub(r"\W", "_", type(callback).__name__)
        found[f"{kind}.{seen[kind]}"] = callback
        seen[kind] += 1
    return found


def _check_hooks(callback: Callback) -> None:
    """Raise `UsageError` for a method that is named like a hook, is none, and is used by no other method."""
    kind, used = type(callback), defaultdict[str, set[str]](set)
    for holder in (callback, *(base for base in kind.__mro__ if not is_ours(base))):
        for name, member in vars(holder).items():
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if callable(function):
                code = getattr(inspect.unwrap(function), "__code__", None)
                used[name] |= names_in(code) - {name} if isinstance(code, CodeType) else set()
    for name in (name for name in used if name not in HOOKS and not isinstance(getattr(kind, name, 0), property)):
        near = get_close_matches(name, HOOKS, 1, cutoff=0.85) if not name.startswith("_") else []
        if (near or re.match("on_|after_|before_", name)) and not any(name in names for names in used.values()):
            raise UsageError(
                f"callback {kind.__name__}: nothing calls {name}, expected one of the hooks {', '.join(HOOKS)}; rename "
                f"it{f' to {near[0]}' if near else ''}, or call it from a hook",
                agreed=True,
            )


def without_nan(line: dict[str, Any], warned: set[str]) -> dict[str, Any]:
    """Remove NaN and infinity from a line of the metrics, and return it. Warn of names that are not yet `warned`."""
    for name in [name for name, value in line.items() if isinstance(value, float) and not abs(value) < 1e300]:
        if name not in warned:
            logger.warning("step %d: %s is %s; such values are left out of the metrics", line["step"], name, line[name])
        warned.add(name)
        del line[name]
    return line


def _overrides(callback: Callback, hook: str) -> bool:
    return getattr(getattr(callback, hook), "__func__", None) is not getattr(Callback, hook)


def _is_stored_array(value: object) -> bool:
    return isinstance(value, np.ndarray) and value.dtype.kind in "biuf" and value.dtype.itemsize <= 8


def _check_keys(name: str, value: object) -> None:
    """Raise `UsageError` for a key that is no text, which JSON would turn into one."""
    for key in value if isinstance(value, dict) else ():
        if not isinstance(key, str):
            raise UsageError(
                f"callback {name.partition('.')[0]}: its state has the key {key!r}, expected text: str(key)"
            )
    for part in value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ():
        _check_keys(name, part)


def _as_json(name: str, value: object) -> Any:
    if isinstance(value, np.number | np.bool_):
        return value.item()
    raise UsageError(
        f"callback {name.partition('.')[0]}: its state has {type(value).__name__} inside, expected numbers, text, "
        f"lists "
        f"and dicts of them, or arrays of numbers directly in the state"
    )
