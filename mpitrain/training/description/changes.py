"""The description of a run as a checkpoint stores it, and what differs between that and a run that is to continue it.

Whatever only one of the two knows is not compared: a later version may add an option or a setting.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.messages.spelling import spelled
from mpitrain.nn.container import joined
from mpitrain.training.description.fields import OnResume
from mpitrain.training.description.network import Component, Network
from mpitrain.training.description.options import OPTIONS, Options
from mpitrain.training.description.run import Description, LearnerDescription

StoredRun = Mapping[str, Any]
"""A description in JSON, or a part of one."""

CALLERS = {"command": "the command line", "program": "a program", "torch": "a PyTorch loop"}

BECOME_OBJECTS = (
    "optimiser",
    "momentum",
    "nesterov",
    "betas",
    "weight_decay",
    "loss",
    "class_weights",
    "init_weights",
    "batch",
)
"""A program may say the same by these keywords or by objects. So what they have made is stored, and they are not."""


class Change(NamedTuple):
    """One thing in which two runs differ: as it `was` and as it is `now`, each with its name.

    If it is `allowed`, the run may continue all the same.
    """

    was: str
    now: str
    allowed: bool = False

    @classmethod
    def of(cls, words: Iterable[str]) -> "Change":
        """Return the change from the first of two `words` to the second."""
        was, now = words
        return cls(was, now)


def stored(run: Description, command: Options | None = None) -> dict[str, Any]:
    """Return what a checkpoint stores of a run. For the `command` line that has all options, not only a trainer's."""
    options = {
        name: value.absolute() if isinstance(value, Path) else value  # as config.toml has it
        for name, value in (command or run.options).values().items()
        if value not in (None, ()) and OPTIONS[name].resume not in (OnResume.LOCAL, OnResume.ASKED_ANEW)
    }
    if command is None:
        options = {name: value for name, value in options.items() if name not in BECOME_OBJECTS}
    elif command.has_path:
        del options["data"]  # they may move
    content: dict[str, Any] = {
        "caller": "program" if command is None else "command",
        "options": options,
        "strategy": run.exchange.kind,
        "steps": run.steps,
        "ranks": run.ranks and run.ranks.size,
        "learners": [_stored_learner(one) for one in run.learners],
    }
    return dict(_in_json(content))


def _stored_learner(learner: LearnerDescription) -> dict[str, Any]:
    return learner._asdict() | {"network": stored_network(learner.network), "optimiser": _stored(learner.optimiser)}


def stored_network(network: Network) -> dict[str, Any]:
    """Return what a checkpoint stores of a network: each layer by its path."""
    return dict(_in_json({path: _stored(layer) for path, layer in network.layers.items()}))


def _stored(component: Component) -> dict[str, Any]:
    return {name: value for name, value in component._asdict().items() if value}


def _in_json(value: Any) -> Any:
    """Return the value as JSON reads it back. Paths and numbers that are not finite become text."""
    return json.loads(json.dumps(value, default=str), parse_constant=lambda name: str(float(name)))


def with_tuples(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return values that JSON or TOML has held, with tuples in the place of its lists."""
    return {name: tuple(one) if isinstance(one, list) else one for name, one in values.items()}


def learners_of(run: StoredRun) -> dict[str, StoredRun]:
    """Return the learners of a stored run by name. That of a run without a step of its own is called ""."""
    return {one.get("name", ""): one for one in run.get("learners", ())}


def changes(old: StoredRun, new: StoredRun) -> Iterator[Change]:
    """Yield what differs between two stored descriptions, except for what may change without a word."""
    if old["caller"] != new["caller"]:
        yield Change.of(f"the options of {CALLERS[one['caller']]}" for one in (old, new))
        return
    if _networks(old) != _networks(new):
        yield Change.of(map(_networks, (old, new)))
        return
    yield from _option_changes(old, new)
    if old.get("learners") and new["learners"]:
        for name, learner in learners_of(new).items():
            own = learners_of(old)[name]
            found = chain(_learner_changes(own, learner), _option_changes(own, learner))
            prefix = f"{name}: " if name else ""
            yield from (Change(prefix + was, prefix + now, allowed) for was, now, allowed in found)


def _networks(run: StoredRun) -> str:
    names = sorted(learners_of(run))
    return f"the learner{'s' * (len(names) > 1)} {', '.join(names)}" if any(names) else "a Trainer of one model"


def _option_changes(old: StoredRun, new: StoredRun) -> Iterator[Change]:
    """Yield the options that differ between two runs, or between two of their learners."""
    defaults = _in_json(Options().values())
    for name, declaration in OPTIONS.items():
        was, now = (one.get("options", {}).get(name, defaults[name]) for one in (old, new))
        noted = declaration.resume is OnResume.NOTED
        if name == "lr" and None in (was, now) and new.get("caller") == "command":  # the recipe's was not stored
            continue
        if name == "replica_weights" and new.get("options", {}).get("non_iid", "none") == "none":  # it has no effect
            continue
        if (noted or declaration.resume is OnResume.FIXED) and not _is_same(name, was, now):
            yield Change(_spelled(name, was), _spelled(name, now), allowed=noted)


def _spelled(name: str, value: Any) -> str:
    return "a function as lr" if (name, value) == ("lr", None) else spelled(name, _from_json(value))


def _is_same(name: str, was: object, now: object) -> bool:
    """Return whether two values of an option make the same run."""
    off = (None, 0, "inf") if name == "clip" else (None, "samples" if name == "replica_weights" else "none")
    return was == now or any(was in same and now in same for same in (off, OPTIONS[name].interchangeable))


def _from_json(value: Any) -> Any:
    return tuple(map(_from_json, value)) if isinstance(value, list) else value


def _learner_changes(old: StoredRun, new: StoredRun) -> Iterator[Change]:
    yield from network_changes(old["network"], new["network"])
    yield from component_changes("the optimiser", old["optimiser"], new["optimiser"])
    for name in sorted({*old["frozen"]} ^ {*new["frozen"]})[:1]:
        yield Change.of(f"{name} {'frozen' if name in one['frozen'] else 'learning'}" for one in (old, new))
    for name in ("groups", "decays"):
        if old[name] != new[name]:
            yield Change.of(f"{name}={one[name]!r}" for one in (old, new))
    if old.get("loss") and new["loss"] and old["loss"] != new["loss"]:
        yield Change.of(spelled("loss", one["loss"]) for one in (old, new))
    if old.get("class_weights", new["class_weights"]) != new["class_weights"]:
        yield Change.of("class weights" if one["class_weights"] else "no class weights" for one in (old, new))


def network_changes(old: StoredRun, new: StoredRun) -> Iterator[Change]:
    """Yield what differs between two stored networks. A missing layer shows in the `layers` of its container."""
    old, new = _without_identities(old), _without_identities(new)
    for path in filter(new.__contains__, old):
        yield from component_changes(f"layer {path}" if path else "the model", old[path], new[path])


def _without_identities(network: StoredRun) -> StoredRun:
    """Return a stored network whose containers do not list the layers that do nothing, such as `Dropout(0)`."""
    idle = {
        path
        for path, layer in network.items()
        if layer["kind"] == "Identity" or (layer["kind"] == "Dropout" and not layer.get("settings", {}).get("p"))
    }
    found = {path: {**layer, "kind": "Identity"} if path in idle else layer for path, layer in network.items()}
    for path, layer in network.items():
        if isinstance(names := layer.get("settings", {}).get("layers"), list):
            working = [name for name in names if joined(path, str(name)) not in idle]
            found[path] = {**layer, "settings": layer["settings"] | {"layers": working}}
    return found


def component_changes(what: str, old: StoredRun, new: StoredRun) -> Iterator[Change]:
    """Yield what differs between two stored layers or optimisers, which messages call `what`."""
    if old["kind"] != new["kind"]:
        yield Change.of(f"{one['kind']} as {what}" for one in (old, new))
        return
    was, now = old.get("settings", {}), new.get("settings", {})
    for name in was:
        if name in now and was[name] != now[name]:
            yield Change.of(f"{name}={_from_json(one[name])!r} in {what}" for one in (was, now))
    was, now = old.get("shapes", {}), new.get("shapes", {})
    for name in was | now:
        if was.get(name) != now.get(name):
            shown = [f"{name} of shape {tuple(one[name])}" if name in one else f"no {name}" for one in (was, now)]
            yield Change.of(f"{one} in {what}" for one in shown)
