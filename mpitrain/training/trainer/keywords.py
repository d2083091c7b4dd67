"""A program's front end: the arguments of `Trainer` become a description of the run, and its ingredients."""

import inspect
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from functools import partial
from typing import Any, NoReturn, TypeVar

import numpy as np

from mpitrain.collectives.catalogue import full_name
from mpitrain.data import Stream
from mpitrain.device import Device
from mpitrain.errors import TORCH_LOOP, UsageError
from mpitrain.models.task import Task
from mpitrain.optim.groups import ParameterGroup
from mpitrain.parallel import SHARDED, DataParallel, SharedWeights, Strategy, strategy_named
from mpitrain.parallel.footprint import unwrapped
from mpitrain.parallel.mesh import Mesh
from mpitrain.training.batches import name_of
from mpitrain.training.description.misplaced import VALUES, check_placed, may_take, remedy_for
from mpitrain.training.description.options import AUTO, OPTIONS, PARTS, Options
from mpitrain.training.description.rules import check_ranges
from mpitrain.training.description.run import Description, Exchange
from mpitrain.training.trainer.assembly import Ingredients

Group = TypeVar("Group")

SAMPLES_HAVE = ("test_count", "count", "batch", "test_batch")

OBJECTS = ("device", "mesh", "groups", "decays", "slowdown", "shard", "weights")
"""The keywords that are `Ingredients`."""

KEYWORDS = {*OBJECTS, *(name for name, declaration in OPTIONS.items() if declaration.keyword)}


@dataclass(frozen=True, kw_only=True)
class Optimisation:
    """The options of a `Trainer` that say which parameters learn, and how gradients move them.

    Attributes:
        freeze: Patterns of the parameters that do not learn: a layer's path such as "encoder", or wildcards such as
            "*.bias". A pattern that begins with "!" makes an exception. Frozen parameters get no gradient, have no
            state in the optimiser, and are never sent.
        groups: Parameters with a learning rate or a weight decay of their own.
        clip: The limit for the norm of the gradient; a larger one is scaled down to it. 0 means no limit, too.
        average: The decay of a moving average of the weights, which is what is evaluated and saved; 0 for none.
        decays: "all", or "weights" to leave parameters of one dimension, such as biases, out of the weight decay.
    """

    freeze: str | Sequence[str] = ()
    groups: Sequence[ParameterGroup] = ()
    clip: float = math.inf
    average: float = 0.0
    decays: str = "all"


@dataclass(frozen=True, kw_only=True)
class Parallelism:
    """The options of a `Trainer` that say how the ranks share the work.

    Attributes:
        mesh: A `Mesh`, or its sizes such as "pipeline=2,tensor=2". Default: all ranks are data parallel.
        shard: What the ranks divide, as --shard: "optimiser", "gradients" or "parameters". On a mesh with the dimension
            `shard`, the ranks of each replica do so, and the strategy runs between the replicas.
        weights: "shared" for one copy of the parameters in the memory of a node, as --weights.
        pipeline: The schedule of the pipeline's stages, such as "1f1b" or "gpipe".
        microbatches: Into how many parts each rank's samples are cut; their gradients are added.
        recompute: Keep only the input of each block for the backward, and compute the rest again.
        slowdown: Make this rank take so many times as long, to try what the others do then.
        reproducible: Compute the same bits on any number of ranks. It limits BLAS to one thread in this process.
        reproducible_parts: Into how many parts such a run cuts its global batch: the most data parallel ranks that it
            can use. Each part is a microbatch.
        balance: Let the data parallel replicas take shares of each global batch by their measured speed.
    """

    mesh: Mesh | str | None = None
    shard: str | None = None
    weights: str = "own"
    pipeline: str = "1f1b"
    microbatches: int = 1
    recompute: bool = False
    slowdown: float = 1.0
    reproducible: bool = False
    reproducible_parts: int = PARTS
    balance: bool = False


@dataclass(frozen=True, kw_only=True)
class Computation:
    """The options of a `Trainer` that say where it computes, and with which numbers.

    Attributes:
        device: The CPU by default. For another device, the trainer's world must give memory of that device.
        precision: The type of the model's numbers: "fp32", "tf32", "bf16", "fp16" or "fp64"; or "int16",
            which is float32 with large products on 16-bit integers.
        graphs: Record the pass over a microbatch once, and replay it: on a GPU as a CUDA graph. By default a CPU does
            so for small models of built-in layers with a built-in loss.
    """

    device: Device | None = None
    precision: str = "fp32"
    graphs: bool | None = None


def refuse_torch_module(model: object) -> None:
    """Raise `UsageError` if a model is PyTorch's."""
    if isinstance(model, getattr(sys.modules.get("torch.nn"), "Module", ())):
        raise UsageError(f"{type(model).__name__} is a PyTorch module, expected one of mpitrain.nn; use {TORCH_LOOP}")


def strategy_of(given: Callable[..., Strategy] | str) -> Callable[..., Strategy]:
    """Return what makes the strategy that a program has given, or named. Raise `UsageError` for a wrong name."""
    if not isinstance(given, str):
        return given
    check_placed({"strategy": given}, "program")
    return strategy_named(given)


def refuse_keyword(trainer: str, name: str, value: object, strategy: Callable[..., Strategy] | str) -> NoReturn:
    """Raise `TypeError` for a keyword that a trainer with this strategy does not take. Say what to write, if known."""
    near = "".join(f"did you mean {one!r}?" for one in get_close_matches(name, KEYWORDS, 1))
    by_value = remedy_for(value, "program") if isinstance(value, str) else ""
    if by_value.startswith("use strategy=") and strategy not in (DataParallel, "sync"):
        by_value = ""  # it would replace the program's strategy
    remedy = _remedy_by_strategy(name, value, strategy) or near or by_value
    raise TypeError(f"{trainer}() got an unexpected keyword argument {name!r}{remedy and f'; {remedy}'}")


def _remedy_by_strategy(name: str, value: object, strategy: Callable[..., Strategy] | str) -> str:
    """Return how to give a keyword to the program's strategy; "" if that does not take it."""
    if name == "algorithm" and isinstance(value, str) and not may_take(name, value):
        return ""
    shown = repr(value) if isinstance(value, str | int | float) else "..."
    text = "sync" if strategy is DataParallel else strategy
    if name == "compress" and isinstance(text, str):
        return f"use strategy=mpitrain.parallel.strategy_named({text!r}, compress={shown})"
    if name not in inspect.signature(strategy_of(strategy)).parameters:
        return ""
    making = f"mpitrain.parallel.strategy_named({text!r})" if isinstance(text, str) else "your_strategy"
    making = "mpitrain.parallel.DataParallel" if text == "sync" else making
    return f"use strategy=functools.partial({making}, {name}={shown})"


def translated(given: Ingredients, keywords: Mapping[str, Any]) -> tuple[Description, Ingredients]:
    """Return the description of a program's run, and the ingredients with those that are among the `keywords`.

    Raises:
        TypeError: An argument is missing, or of the wrong kind.
        UsageError: A value is outside its range.
    """
    refuse_torch_module(given.model)
    check_placed({name: value for name, value in keywords.items() if name in VALUES}, "program")
    _check_task_and_samples(given.task, given.samples, keywords["global_batch"])
    if given.lr is None:
        raise TypeError("lr=None: expected a number, or a function of the step and the number of steps")
    if callable(given.lr) and not _takes_two_arguments(given.lr):
        raise TypeError("lr: expected a function of two arguments, the step and the number of steps")
    mesh, freeze = keywords["mesh"], keywords["freeze"] or ()
    given = given._replace(**{name: keywords[name] for name in OBJECTS})
    given = given._replace(
        mesh=mesh if isinstance(mesh, Mesh) else None, groups=tuple(given.groups or ()), decays=given.decays or "all"
    )
    values = {name: _plain(value) for name, value in keywords.items() if name not in OBJECTS}
    values |= _of_strategy(given) | {
        "data": name_of(given.samples),
        "lr": None if callable(given.lr) else _plain(given.lr),
        "steps": values["steps"] or None,
        "global_batch": _whole_batch(values["global_batch"], given.samples),
        "freeze": (freeze,) if isinstance(freeze, str) else tuple(freeze) or None,
        "clip": None if values["clip"] == math.inf else values["clip"],
        "device": getattr(given.device or "cpu", "name", given.device or "cpu"),
        "mesh": str(mesh) if mesh else None,
        "balance": bool(values["balance"]) or None,
        "reproducible": bool(values["reproducible"]) or None,
    }
    if not values["reproducible"] and values["reproducible_parts"] == PARTS:
        values["reproducible_parts"] = None
    options = Options(**values)
    check_ranges(Description(caller="program", options=options))
    given = given._replace(strategy=_placed(given.strategy, options))
    named = ("shard",) * bool(given.shard or options.is_hybrid)
    named += ("weights",) * (given.weights != "own" or options.is_hybrid)
    run = Description(caller="program", options=options, exchange=Exchange.of(given.strategy), keywords=named)
    if mesh == AUTO:
        raise UsageError("mesh='auto': expected sizes such as 'data=2,tensor=2'; `mpitrain mesh` lists the fastest")
    if isinstance(given.device, str):
        raise UsageError(f"device={given.device!r}: expected a Device, such as mpitrain.device.find({given.device!r})")
    if given.decays not in ("all", "weights"):
        raise UsageError(f"decays={given.decays!r}: expected 'all' or 'weights'")
    return run, given


def _plain(value: Any) -> Any:
    """Return a NumPy number as one of Python's, and an array of integers, such as seeds, as a tuple."""
    if not isinstance(value, np.generic | np.ndarray):
        return value
    return value.item() if not value.ndim else tuple(value.tolist()) if value.dtype.kind in "iu" else value


def _whole_batch(size: Any, samples: Any) -> Any:
    """Return the number of all samples for a global batch such as 1e6 or infinity. Others stay as they are."""
    return samples.count if isinstance(size, float) and size >= getattr(samples, "count", math.nan) > 0 else size


def _takes_two_arguments(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function, follow_wrapped=False).bind(0, 1)
    except TypeError:
        return False
    except ValueError:  # it is compiled, and has no signature
        pass
    return True


def _placed(making: Callable[..., Any], options: Options) -> Callable[..., Any]:
    """Return the class of the synchronous strategy that the options ask for, with its arguments; others unchanged."""
    kind, arguments = unwrapped(making)
    wanted = SharedWeights if options.weights == "shared" else SHARDED[options.sharding]
    wanted = SHARDED[None] if options.is_hybrid else wanted
    if kind is wanted or kind not in (*SHARDED.values(), SharedWeights):
        return making
    taken = () if wanted is SharedWeights else ("algorithm", "bucket_bytes")
    return partial(wanted, **{name: arguments[name] for name in taken if name in arguments})


def _of_strategy(given: Ingredients) -> dict[str, Any]:
    """Return the options of the command line that stand for a strategy, and for where it keeps the weights."""
    kind, arguments = unwrapped(given.strategy)
    shard = next((shard for shard, one in SHARDED.items() if one is kind), None)
    if shard and given.shard not in (None, shard):
        raise UsageError(f"shard={given.shard!r}: expected none with strategy={kind.__name__}, which says the same")
    found: dict[str, Any] = {"shard": shard or given.shard, "weights": given.weights}
    if kind is SharedWeights:
        found["weights"] = "shared"
    elif kind not in SHARDED.values():
        found["strategy"] = getattr(kind, "__name__", type(kind).__name__)
    if (compressor := unwrapped(arguments.get("compress"))[0]) is not None:  # type: ignore[arg-type]
        found["compress"] = getattr(compressor, "__name__", type(compressor).__name__)
    if isinstance(arguments.get("algorithm"), str):
        found["algorithm"] = full_name(arguments["algorithm"])
    return found


def _check_task_and_samples(task: Any, samples: Any, global_batch: int | None) -> None:
    if not isinstance(task, Task):
        raise TypeError(f"task {task!r}: expected a Task, such as mpitrain.models.CLASSES, before the samples")
    names = ["loss", "train_loss", *{task.score.key} - {"loss"}, *(metric.name for metric in task.metrics)]
    for name in names:
        if names.count(name) > 1:
            raise UsageError(f"metric {name}: the task has another result of that name, expected a name of its own")
    if isinstance(samples, Stream):
        return
    for name in SAMPLES_HAVE:
        if not hasattr(samples, name):
            raise TypeError(
                f"samples: {type(samples).__name__} has no {name}, expected Samples or a Stream; for a list or a data "
                f"set, use mpitrain.data.from_dataset"
            )
    if global_batch is None:
        raise TypeError("Trainer() needs the argument global_batch: the samples of all ranks in one step")


def grouped(kind: Callable[..., Group], options: Options, given: Ingredients) -> Group:
    """Return one of the three groups, with the values that a trainer has."""
    values = options.values() | given._asdict() | {"mesh": given.mesh or options.mesh}
    names = kind.__dataclass_fields__  # type: ignore[attr-defined]
    return kind(**{name: values[name] for name in names if values[name] is not None})
