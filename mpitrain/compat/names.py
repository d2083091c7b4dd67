"""Names that an earlier release offered, and what they are called today. Each works, with a `DeprecationWarning`.

The rest of the code knows only today's names. A module that has had other ones ends with `add_old_names(__name__)`.
What replaces a method of a class is in arguments.py instead, as a decorator that the class shows.
Old modules have no files: a finder makes them when they are imported. All names below leave out "mpitrain.".
"""

import sys
import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from opcode import opname
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any

_IN_NN = {
    "layers": "activation attention batch_norm convolution dropout embedding experts group_norm layer_norm linear lora "
    "pooling recurrent shape skip upsample",
    "modules": "calls cross_attention exchanges layer_step module module_backward outline random_numbers "
    "recompute recording",
}
SHORT_PATHS = {f"nn.{name}": f"nn.{folder}.{name}" for folder, names in _IN_NN.items() for name in names.split()}
"""Paths that stay without a warning: every pickle of a network has them."""

MODULES = {
    **SHORT_PATHS,
    "analysis.estimate": "analysis.price",
    **{f"analysis.estimate.{name}": f"analysis.price.{name}" for name in ("bound", "curve", "estimate")},
    "analysis.lowering": "engines.shared.lowering",
    **{name: f"messages.{name}" for name in ("console", "escaping", "log")},
    "data.prefetch": "training.batches",
    **{f"data.{name}": f"data.samples.{name}" for name in ("adapters", "batch", "labelled", "preprocessing", "schema")},
    "data.images": "data.mnist_cifar",
    "data.readers.mnist_cifar": "data.mnist_cifar",
    "data.shuffle": "data.samples.shuffle",
    "diagnosis": "doctor",
    **{f"diagnosis.{name}": f"doctor.{name}" for name in ("checks", "facts", "trial")},
    **{f"diagnosis.{name}": "doctor.checks" for name in ("differences", "gpu", "job", "machine", "report")},
    "engines.start": "engines.mpi.start",
    "engines.transport": "engines.devices.transport",
    "network": "interconnect",
    **{f"network.{name}": f"interconnect.{name}" for name in ("network", "read", "topology")},
    "network.quantity": "interconnect.units",
    "network.trouble": "interconnect.faults",
    "scaling.architectures": "scaling.layers",
    **{f"training.{name}": f"training.command.{name}" for name in ("build", "config", "config_file")},
    "models.generation": "inference.decoding",
    "nn.torch_export": "inference.torch_export",
    "onnx": "inference.onnx",
    "onnx.export": "inference.onnx.export",
    **{f"training.{name}": "inference.trained" for name in ("trained", "command.trained")},
    "training.command.generation": "inference.generation",
    "training.inference": "inference",
    "training.inference.prediction": "inference.prediction",
    **{f"training.{name}": f"training.loop.{name}" for name in ("callbacks", "run", "summary")},
    **{f"training.{name}": f"training.store.{name}" for name in ("checkpoint", "formats", "run_folder")},
    **{f"training.{name}": f"training.trainer.{name}" for name in ("evaluation", "state")},
    "training.options": "training.trainer.keywords",
}

STEPS = ("INPUT", "OUTPUT", "SCRATCH", "LEFT", "RIGHT", "Chunks", "ChunksLike", "Side", "Space", "scratch_chunks")

NAMES = {
    "collectives.schedule": {name: f"collectives.steps.{name}" for name in STEPS}
    | {"ScheduleError": "errors.ScheduleError"},
    "data": {"Dataset": "data.Images", "Kind": "data.SampleKind"},
    "models": {},  # but it had the module `generation`
    "nn": {"Parallel": "nn.Branches"},
    "parallel": {"Sharded": "parallel.ShardedOptimiser"},
    "tuning": {"LIBRARY_WAY": "tuning.THE_LIBRARY", "Place": "tuning.JobShape", "Way": "tuning.Candidate"},
}
"""By module: names that it had."""

NOTES = "mpitrain.nn.notes"
STATE = "mpitrain.training.trainer.state"

NO_STEP = SimpleNamespace(results={}, terms={})

REPLICATED = "replicated"
"""The only `Slot.group` that there was."""


def _at(error: Any, rank: int, step: int, chunk: object) -> Any:
    fault, expected, found = (vars(error).get(name) for name in ("fault", "expected", "found"))
    return _located(type(error)(fault or str(error), rank=rank, step=step), chunk, expected, found)


def _located(error: Any, chunk: object, expected: object, found: object) -> Any:
    """Write the place and the outcome of a `ScheduleError` into its text, and return the error."""
    fault = str(error)
    parts = (("rank", error.rank), ("step", error.step), ("chunk", chunk))
    place = ", ".join(f"{name} {value}" for name, value in parts if value is not None)
    outcome = "" if expected is None else f": expected {expected}, found {found}"
    error.args = (f"{place}: {fault}{outcome}" if place else f"{fault}{outcome}",)
    vars(error).update(fault=fault, chunk=chunk, expected=expected, found=found)
    return error


MEMBERS: dict[str, Mapping[str, tuple[str, Callable[[Any], Any]]]] = {
    "collectives.algorithm": {"Algorithm.description": ("Algorithm.steps.__doc__", lambda a: a.steps.__doc__ or "")},
    "communicator": {
        "Communicator.by_library": ("Communicator.explain()", lambda comm: defaultdict(set)),
        "Communicator.calls_now": ("Communicator.calls", lambda comm: lambda: comm.calls),
    },
    "data": {"Schema.old_rules": ("Schema.edition", lambda schema: schema.edition == 1)},
    "errors": {
        "ScheduleError.at": ("ScheduleError(text, rank=, step=, chunks=)", lambda error: partial(_at, error)),
        "ScheduleError.chunk": ("ScheduleError.chunks", lambda error: error.chunks),
        "ScheduleError.expected": ("str(error)", lambda error: None),
        "ScheduleError.fault": ("str(error)", str),
        "ScheduleError.found": ("str(error)", lambda error: None),
    },
    "models": {
        "Model.kind": ("Model.kinds", lambda model: model.kinds[0]),
        "Task.class_weights": ("the weights that you have given it", lambda task: task._loss.class_weights),
        "Task.is_from_function": ("the task as it is", lambda task: task._loss.is_taped),
        "Task.sees_whole_batch": ("the task as it is", lambda task: task._loss.sees_whole_batch),
    },
    "nn": {
        "Layer.begun_elsewhere": ("Layer.adds", lambda layer: import_module(NOTES).notes_on(layer).shared),
        "Layer.frozen_parameters": (
            "mpitrain.nn.notes.notes_on(layer).frozen",
            lambda layer: import_module(NOTES).notes_on(layer).frozen,
        ),
        "Layer.state": ("Layer.running", lambda layer: layer.running),
        "Layout.initialisers": (
            "Layout.parameters",
            lambda layout: {name: parameter.initialise for name, parameter in layout.parameters.items()},
        ),
        "Slot.group": ("Slot.cut", lambda slot: REPLICATED),
    },
    "training.trainer": {
        "Trainer.asked": ("Trainer.strategy.asked", lambda trainer: trainer.strategy.asked),
        "Trainer.results": ("the results of step()", lambda trainer: (trainer._last_step or NO_STEP).results),
        "Trainer.terms": ("the terms of step()", lambda trainer: (trainer._last_step or NO_STEP).terms),
        "Trainer.collected": ("Trainer.passes.gradients", lambda trainer: trainer.passes.gradients),
        "Trainer.graphed": ("Trainer.computation.graphs", lambda trainer: getattr(trainer.passes, "graphs", None)),
        "Trainer.portion": ("Trainer.partition", lambda trainer: trainer.partition),
        "Trainer.state_of_one": ("fit", lambda trainer: partial(import_module(STATE).state_of, trainer, True)),
        "Trainer.state": ("fit", lambda trainer: partial(import_module(STATE).state_of, trainer)),
        "Trainer.load_state": ("fit", lambda trainer: partial(import_module(STATE).load_state, trainer)),
    },
}
"""By module: attributes that its classes had, what to use instead, and how to get their value."""

MEMBERS["training.trainer.own_step"] = {f"Step{path}": old for path, old in MEMBERS["training.trainer"].items()}

KEYWORDS: Mapping[str, Mapping[str, Mapping[str, str]]] = {
    "keras": {name: {"tensor": "value"} for name in ("allgather", "allreduce", "broadcast")},
}
"""By module: parameters that its functions and methods had."""

Fits = Callable[[Mapping[int, Any]], bool]


def _no_text(place: int) -> Fits:
    return lambda given: not isinstance(given.get(place, ""), str)


def _no_bool(place: int) -> Fits:
    return lambda given: not isinstance(given.get(place, True), bool)


def _old_allreduce(given: Mapping[int, Any]) -> bool:
    return isinstance(given.get(1), bool) or isinstance(given.get(2), str) or isinstance(given.get(3, 1), str | None)


ORDERS: Mapping[str, Mapping[str, tuple[str, Fits]]] = {
    "keras": {
        "allreduce": ("value average name op", _old_allreduce),
        "DistributedGradientTape.__init__": ("self gradtape compression op", _no_text(2)),
        "DistributedOptimizer": (
            "optimizer name compression op backward_passes_per_step average_aggregated_gradients",
            _no_text(2),
        ),
        "LearningRateScheduleCallback.__init__": (
            "self initial_lr multiplier start_epoch end_epoch staircase steps_per_epoch",
            _no_bool(6),
        ),
        "LearningRateWarmupCallback.__init__": ("self initial_lr warmup_epochs steps_per_epoch verbose", _no_bool(3)),
    },
}
"""By module: the order that parameters had, and how to tell it from today's by the types of the arguments."""


def warn_of_old(old: str, new: str, stacklevel: int = 3) -> None:
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel)


def add_old_names(name: str) -> None:
    """Give the module `name`, whose own code has run, the names, attributes and parameters that it once had."""
    module, short = sys.modules[name], name.removeprefix("mpitrain.")
    if short in NAMES:
        vars(module)["__getattr__"] = partial(_old_name, short, vars(module).get("__getattr__"))
        if hasattr(module, "__all__"):
            module.__all__.extend(NAMES[short])
    for path, (new, get) in MEMBERS.get(short, {}).items():
        kind, _, member = path.partition(".")
        setattr(getattr(module, kind), member, _OldAttribute(path, new, get))
    if short in VALUES:
        VALUES[short](module)
    _wrap_functions(module, ORDERS.get(short, {}), _with_old_order)
    _wrap_functions(module, KEYWORDS.get(short, {}), with_old_keywords)


def _wrap_functions(module: Any, table: Mapping[str, Any], wrap: Callable[[Any, str, Any], Any]) -> None:
    """Replace each function or method that `table` names by `wrap(function, its name, its entry)`."""
    for path, old in table.items():
        kind, _, method = path.rpartition(".")
        owner = getattr(module, kind) if kind else module
        setattr(owner, method, wrap(getattr(owner, method), path.partition(".__")[0], old))


def _old_name(module: str, fetch: Callable[[str], Any] | None, name: str) -> Any:
    """Be the `__getattr__` of a module, in front of the one by which it may `fetch` names of today."""
    if f"{module}.{name}" in MODULES:
        return import_module(f"mpitrain.{module}.{name}")
    if name not in NAMES[module] and fetch is not None:
        return fetch(name)
    if name not in NAMES[module]:
        raise AttributeError(f"module 'mpitrain.{module}' has no attribute {name!r}")
    home, _, new = NAMES[module][name].rpartition(".")
    caller = sys._getframe(1)
    star = opname[caller.f_code.co_code[caller.f_lasti]] in ("IMPORT_STAR", "CALL_INTRINSIC_1")
    if not star and caller.f_globals.get("__name__") != "importlib._bootstrap":  # which only looks if it is there
        warn_of_old(f"mpitrain.{module}.{name}", f"mpitrain.{home}.{new}")
    return getattr(import_module(f"mpitrain.{home}"), new)


class _OldAttribute:
    """An attribute that is computed when it is read. An instance may still have one of its own by that name."""

    def __init__(self, old: str, new: str, get: Callable[[Any], Any]):
        self.old, self.new, self.get = old, new, get

    def __get__(self, instance: object, kind: type) -> Any:
        if instance is None:
            return self.get(kind) if self.old == "Layer.state" else self  # which programs use as a default of `bind`
        warn_of_old(self.old, self.new)
        return self.get(instance)


def with_old_keywords(method: Callable[..., Any], name: str, renamed: Mapping[str, str]) -> Callable[..., Any]:
    @wraps(method)
    def call(*arguments: Any, **keywords: Any) -> Any:
        for old in renamed.keys() & keywords.keys():
            warn_of_old(f"{name}({old}=)", f"{name}({renamed[old]}=)")
            keywords[renamed[old]] = keywords.pop(old)
        return method(*arguments, **keywords)

    vars(call)["old_keywords"] = getattr(method, "old_keywords", {}) | dict(renamed)
    return call


def _with_old_order(method: Callable[..., Any], name: str, old: tuple[str, Fits]) -> Callable[..., Any]:
    order, fits = old[0].split(), old[1]

    @wraps(method)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if len(arguments) > len(order) or not fits(dict(enumerate(arguments))):
            return method(*arguments, **keywords)
        warn_of_old(f"the order {name}({', '.join(one for one in order if one != 'self')})", "keywords")
        return method(**dict(zip(order, arguments, strict=False)), **keywords)

    vars(call)["old_order"] = order
    return call


# Arguments that had another type.


def _values_of_errors(errors: Any) -> None:
    today = errors.ScheduleError.__init__

    @wraps(today)
    def make(self: Any, *text: str, **keywords: Any) -> None:
        old = {name: keywords.pop(name) for name in ("fault", "chunk", "expected", "found") if name in keywords}
        today(self, *text, *([old["fault"]] if "fault" in old else []), **keywords)
        if old:
            warn_of_old(f"ScheduleError({next(iter(old))}=)", "ScheduleError(text, rank=, step=, chunks=)")
            _located(self, old.get("chunk"), old.get("expected"), old.get("found"))

    vars(make)["old_keywords"] = {"fault": "text", "chunk": "chunks", "expected": None, "found": None}
    errors.ScheduleError.__init__ = make


def _values_of_own_step(own_step: Any) -> None:
    import_module("mpitrain.training.trainer").Trainer.register(own_step.StepTrainer)  # of which it was a subclass


VALUES = {
    "errors": _values_of_errors,
    "training.trainer.own_step": _values_of_own_step,
}


# Modules that have moved.


class _OldModule(ModuleType):
    """A module that has all names of today's."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # with today's __path__, its modules would be loaded a second time
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(_moved_to(self.__name__), name)

    def __dir__(self) -> list[str]:
        return dir(_moved_to(self.__name__))

    def __setattr__(self, name: str, value: Any) -> None:
        """Keep a function such as `network.read`, which the import of the module `network.read` would hide."""
        if not (isinstance(value, _OldModule) and callable(getattr(self, name, None))):
            super().__setattr__(name, value)


def _moved_to(old: str) -> ModuleType:
    return import_module(f"mpitrain.{MODULES[old.removeprefix('mpitrain.')]}")


def warn_of_module(old: str) -> None:
    """Warn that the module `old` has moved, in the name of the code that imports it."""
    if old.removeprefix("mpitrain.") not in SHORT_PATHS:
        warn_of_old(old, _moved_to(old).__name__, stacklevel=4)


class _Finder:
    """Finds and loads the old modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        short = name.removeprefix("mpitrain.")
        if short == name or short not in MODULES:
            return None
        package = any(other.startswith(f"{short}.") for other in MODULES)
        return ModuleSpec(name, self, is_package=package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _OldModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        warn_of_module(module.__name__)
        today = _moved_to(module.__name__)
        public = [name for name in vars(today) if not name.startswith("_")]
        vars(module)["__all__"] = list(getattr(today, "__all__", public))

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m` runs: only the warning, since today's modules are no programs."""
        source = f"from {__name__} import warn_of_module\n(lambda: warn_of_module({name!r}))()"
        return compile(source, name, "exec")


sys.meta_path.append(_Finder())
