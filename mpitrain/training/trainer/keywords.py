"""The one way into a trainer: its keywords become the description of a run, and the objects that they name.

An option of the command line is the keyword of its name, and takes the same words. Some take objects, too.
"""

import inspect
import math
import os
import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import Any, NoReturn, TypeVar

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.spelling import named, spelled
from mpitrain.base.process.ownership import is_ours
from mpitrain.base.scalars import native
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import full_name
from mpitrain.data import Stream
from mpitrain.errors import TORCH_LOOP, UsageError
from mpitrain.models.task import Task
from mpitrain.nn.container import descendants
from mpitrain.optim import SGD
from mpitrain.parallel import SHARDED, SharedWeights, strategy_named
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.strategies.catalogue import STRATEGIES, compressor_named
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.batches import name_of
from mpitrain.training.description.misplaced import VALUES, check_placed, put_in_place, remedy_for
from mpitrain.training.description.options import AUTO, OPTIONS, OWN, PARTS, Options
from mpitrain.training.description.rules import check_ranges
from mpitrain.training.description.run import Description
from mpitrain.training.description.words import (
    OF_THE_EXCHANGE,
    SYNCHRONOUS,
    check_algorithm,
    check_given_once,
    collectives_of,
    graph_named,
    optimiser_of,
    placed,
)
from mpitrain.training.trainer.ingredients import Ingredients, ranks_of
from mpitrain.training.trainer.option_groups import Computation, Optimisation, Parallelism
from mpitrain.world import World

Group = TypeVar("Group")

SAMPLES_HAVE = ("test_count", "count", "batch", "test_batch")

IN_GROUPS = {**vars(Optimisation()), **vars(Parallelism()), **vars(Computation())}
"""The fields of the three groups, with their defaults."""

KEYWORDS = {*IN_GROUPS, *(name for name, declaration in OPTIONS.items() if declaration.keyword)}

TAKE_OBJECTS = ("optimiser", "strategy", "algorithm", "topology", "class_weights")
"""The keywords whose objects do not go into the options."""

AS_IF_OMITTED: Mapping[str, tuple[Any, ...]] = {
    "steps": (0,),
    "clip": (math.inf,),
    "schedule": ("constant",),
    "warmup_steps": (0,),
    "min_lr": (0,),
    "eval_samples": (0,),
    "compress": ("none",),
    "non_iid": ("none",),
    "freeze": ((),),
    "mesh": ("",),
    "balance": (False,),
    "reproducible": (False,),
}
"""The values for which the options have None, so that equal runs have equal descriptions."""

TAKEN_ELSEWHERE = {
    "mpitrain.fit": ("eval_every", "save_every", "keep", "progress", "tensorboard", "profile", "callbacks"),
    "mpitrain.callbacks.EarlyStopping": ("patience",),
    "mpitrain.init": ("engine", "tuning", "stall_warn", "stall_abort"),
}
"""Who takes the options that do not concern a trainer."""


def refuse_torch_module(model: object) -> None:
    """Raise `UsageError` if a model is PyTorch's."""
    if isinstance(model, getattr(sys.modules.get("torch.nn"), "Module", ())):
        raise UsageError(f"{type(model).__name__} is a PyTorch module, expected one of mpitrain.nn; use {TORCH_LOOP}")


def refuse_keyword(taker: type, known: Collection[str], name: str, value: object, strategy: object = "") -> NoReturn:
    """Raise `TypeError` for a keyword that is neither a parameter of a class, nor `known`. Say what to write."""
    known = {*known, *inspect.signature(taker).parameters} - {"options"}
    remedies = [f"give it to {other}" for other, names in TAKEN_ELSEWHERE.items() if name in names]
    if isinstance(strategy, str) and strategy not in ("", "sync") and Maker.of(strategy_named(strategy)).takes(name):
        remedies.append(f"use strategy='{strategy.partition('(')[0]}({name}={value})'")
    aliases = {(one.alias or "")[2:].replace("-", "_"): option for option, one in OPTIONS.items()}
    meant = [aliases[name]] if aliases.get(name) in known else get_close_matches(name, known, 1, cutoff=0.75)
    remedies += [f"did you mean {one!r}?" for one in meant]
    by_value = remedy_for(value, "program") if isinstance(value, str) else ""
    if by_value and strategy == "sync":  # else the word may be meant for the strategy
        remedies.append(by_value)
    raise TypeError("; ".join([f"{taker.__name__}() got an unexpected keyword argument {name!r}", *remedies[:1]]))


def translated(
    world: World, model: Any, task: Task, samples: Any, keywords: Mapping[str, Any]
) -> tuple[Description, Ingredients]:
    """Return the description of a run, and its ingredients. The `device` among the `keywords` is a `Device`.

    Raises:
        TypeError: An argument is missing, or of the wrong kind.
        UsageError: A value is outside its range, or a word names nothing.
    """
    refuse_torch_module(model)
    keywords = {name: native(value) for name, value in keywords.items()}
    moved, notes = put_in_place(keywords, "program")
    keywords |= moved
    if notes and world.rank == 0:
        logger.info("; ".join(notes))
    check_placed({name: value for name, value in keywords.items() if name in VALUES}, "program")
    _check_task_and_samples(task, samples, any(keywords.get(name) is not None for name in ("global_batch", "batch")))
    for _, layer in descendants(model):
        vars(layer).pop("_began_local", None)  # that belongs to the stored run which an earlier trainer has continued
    asked = _options(keywords, samples, world.size)
    _check_rate(keywords["lr"], asked)
    strategy, run = _strategy(world, keywords, asked)
    if (graph := graph_named(keywords["topology"])) is not None:
        if not isinstance(keywords["strategy"], str):  # for a word, a rule says so
            check_given_once("graph", graph, strategy)
        strategy = strategy.with_fitting(graph=graph)
        run = replace(run, options=replace(run.options, topology=asked.topology or graph.name))
    options = run.options
    if keywords["decays"] not in (None, "all", "weights"):
        raise UsageError(f"decays={keywords['decays']!r}: expected 'all' or 'weights'")
    mesh = keywords["mesh"]
    optimiser = keywords["optimiser"]
    given = Ingredients(
        model,
        _weighted(task, keywords.get("class_weights")),
        samples,
        partial(SGD, momentum=0.0) if optimiser is None else optimiser_of(optimiser, options),
        strategy,
        keywords["lr"],
        device=keywords["device"],
        mesh=mesh if isinstance(mesh, Mesh) and mesh.world is world else None,
        initial=initial_weights(keywords.get("initial"), keywords.get("init_weights")),
        reinitialise=keywords.get("reinitialise") or (),
        groups=tuple(keywords["groups"] or ()),
        decays=keywords["decays"] or "all",
        slowdown=options.slowdowns.get(world.rank, keywords["slowdown"]),
        frozen=frozenset(one.name for one in model.parameters()) if optimiser is None else None,
        as_given={name: keywords[name] for name in ("algorithm", "topology", "compress", "shard", "weights")},
    )
    return run, given


def _options(keywords: Mapping[str, Any], samples: Any, ranks: int) -> Options:
    """Return the keywords as plain values, with their defaults. Raise `UsageError` for one outside its range."""
    values = {name: _plain(value) for name, value in keywords.items() if name in OPTIONS and name != "reinitialise"}
    values = {name: value for name, value in values.items() if name not in TAKE_OBJECTS or isinstance(value, str)}
    if not isinstance(values["compress"], str | None):
        raise UsageError(f"compress={values['compress']!r}: expected a word such as 'bf16' or 'topk(share=0.01)'")
    if not isinstance(keywords["algorithm"], str | Algorithm | None):
        raise UsageError(f"algorithm={keywords['algorithm']!r}: expected a word such as 'ring', or an Algorithm")
    freeze = values["freeze"] or ()
    mesh = values["mesh"]
    values |= {
        "data": name_of(samples),
        "lr": None if callable(values["lr"]) else values["lr"],
        "global_batch": _whole_batch(values["global_batch"], None if values["non_iid"] == OWN else samples),
        "freeze": (freeze,) if isinstance(freeze, str) else tuple(freeze),
        "betas": tuple(betas) if isinstance(betas := values.get("betas"), list | np.ndarray) else betas,
        "device": values["device"].name,
        "mesh": mesh and str(mesh),
        "algorithm": full_name(values.get("algorithm", "auto")),
        "strategy": values.get("strategy", "sync"),
    }
    values |= {name: None for name, same in AS_IF_OMITTED.items() if values.get(name) in same}
    if not values["reproducible"] and values["reproducible_parts"] == PARTS:
        values["reproducible_parts"] = None
    options = Options(**values)
    check_ranges(options)
    if options.batch is not None:
        if options.global_batch is not None or isinstance(samples, Stream):
            other = "a Stream, which has its own batches" if isinstance(samples, Stream) else named("global_batch")
            raise UsageError(f"{spelled('batch', options.batch)}: expected none with {other}")
        options = replace(options, global_batch=options.batch * (options.parts or ranks))
    if options.mesh == AUTO:  # what is not given is left to the planner
        return options
    return replace(
        options,
        shard=None if options.shard == "none" and not options.is_hybrid else options.shard,
        microbatches=options.microbatches or 1,
        pipeline=options.pipeline or "1f1b",
        chosen=None,
    )


def _check_rate(lr: Any, options: Options) -> None:
    if lr is None:
        raise TypeError("lr=None: expected a number, or a function of the step and the number of steps")
    if callable(lr) and not _takes_two_arguments(lr):
        raise TypeError("lr: expected a function of two arguments, the step and the number of steps")
    for name in ("schedule", "warmup_steps", "min_lr"):
        if callable(lr) and (value := getattr(options, name)):
            raise UsageError(
                f"{spelled(name, value)}: expected a number as lr with it; a function is the whole schedule"
            )
    if options.min_lr and (options.schedule is None or options.min_lr > lr):
        expected = (
            f"at most the rate, {lr:.3g}" if options.schedule else f"a {named('schedule')} that falls, such as cosine"
        )
        raise UsageError(f"{spelled('min_lr', options.min_lr)}: expected {expected}")


def initial_weights(initial: Any, init_weights: Any) -> Any:
    """Return the weights to start from, which one of these two keywords may give."""
    if init_weights is None:
        return initial
    if initial is not None:
        raise UsageError("init_weights=: expected none with initial=, which says the same")
    return init_weights if isinstance(init_weights, Mapping) else os.path.expanduser(init_weights)


def _weighted(task: Task, class_weights: Any) -> Task:
    """Return the task with class weights that are given as numbers. Those of a word are computed later."""
    if class_weights is not None and task.objective.class_weights is not None:
        raise UsageError(f"{named('class_weights')}: the task has class weights; give them only once")
    return task if class_weights is None or isinstance(class_weights, str) else task.with_class_weights(class_weights)


def _strategy(world: World, keywords: Mapping[str, Any], asked: Options) -> tuple[Maker, Description]:
    """Return what makes the strategy, with its algorithm and its compressor; and the description that says so."""
    making = keywords["strategy"]
    options = asked
    algorithm = keywords["algorithm"]
    exchange = {name: getattr(asked, name) for name in OF_THE_EXCHANGE if getattr(asked, name) != IN_GROUPS[name]}
    if not isinstance(algorithm, str | None):
        exchange["algorithm"] = algorithm
    if isinstance(making, str):
        making = Maker.of(strategy_named(asked.strategy, asked.compress))
    elif not callable(making):
        raise TypeError(f"strategy={making!r}: expected a name such as 'gossip', or a class of mpitrain.parallel")
    else:
        making = Maker.of(making)
        options = _with_object(asked, making)
        for name, value in exchange.items():
            check_given_once(name, value, making)
        exchange |= {name: value for name, value in making.arguments.items() if name in OF_THE_EXCHANGE}
        making = _compressing(making, asked.compress) if asked.compress else making
    making = placed(making, options)
    if asked.algorithm != "auto":
        check_algorithm(asked.algorithm, collectives_of(making), ranks_of(world))
    own = getattr(exchange.get("algorithm"), "name", "")  # the rules refuse an algorithm that the strategy drops
    return making.with_fitting(**exchange), Description(options=options, own_algorithm=own)


def _with_object(options: Options, making: Maker) -> Options:
    """Return the options with the words that a strategy's class stands for, so that the same rules hold for it."""
    kind = making.kind
    arguments = making.arguments
    found: dict[str, Any] = {}
    if shard := next((shard for shard, one in SHARDED.items() if one is kind), None):
        found["shard"] = shard
    if kind is SharedWeights:
        found["weights"] = "shared"
    if kind not in SYNCHRONOUS:
        found["strategy"] = making.name
    if arguments.get("compress") is not None:
        found["compress"] = Maker.of(arguments["compress"]).name
    if isinstance(arguments.get("algorithm"), str):
        found["algorithm"] = full_name(arguments["algorithm"])
    for name, value in found.items():
        if getattr(options, name) not in (value, getattr(Options, name)):
            given = spelled(name, getattr(options, name))
            raise UsageError(f"{given}: expected none with strategy={making.name}, which has another one")
    return replace(options, **found)


def _compressing(making: Maker, compress: str) -> Maker:
    """Return what makes a strategy that is given as a class, with the compressor of a word."""
    if making.kind in SYNCHRONOUS:
        return Maker.of(strategy_named("sync", compress))
    if making.kind is STRATEGIES["diloco"]:  # whose class depends on the compressor
        return Maker.of(strategy_named("diloco", compress)).with_arguments(**making.arguments)
    if not making.takes("compress"):
        raise UsageError(
            f"compress={compress!r}: expected none with {making.name}, which does not take `compress`; or "
            f"give a built-in strategy by its name, such as strategy='gossip'"
        )
    return making.with_arguments(compress=compressor_named(compress))


def _plain(value: Any) -> Any:
    """Return an array without axes as a number, and one of integers, such as seeds, as a tuple."""
    if not isinstance(value, np.ndarray):
        return value
    return value.item() if not value.ndim else tuple(value.tolist()) if value.dtype.kind in "iu" else value


def _whole_batch(size: Any, samples: Any) -> Any:
    """Return the number of all samples for a global batch such as 1e6 or infinity. Others stay as they are."""
    is_all = isinstance(size, float) and size >= getattr(samples, "count", math.nan) > 0
    return int(samples.count) if is_all else size


def _takes_two_arguments(function: Callable[..., Any]) -> bool:
    try:
        inspect.signature(function, follow_wrapped=is_ours(function)).bind(0, 1)
    except TypeError:
        return False
    except ValueError:  # it is compiled, and has no signature
        pass
    return True


def _check_task_and_samples(task: Any, samples: Any, has_batch: bool) -> None:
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
    if not has_batch:
        raise TypeError("Trainer() needs the argument global_batch: the samples of all ranks in one step")


def grouped(kind: Callable[..., Group], options: Options, given: Ingredients) -> Group:
    """Return one of the three groups, with the values that a trainer has."""
    values = options.values() | given._asdict() | {"mesh": given.mesh or options.mesh}
    values |= dict(given.as_given) | ({"shard": options.shard} if options.chosen else {})
    names = kind.__dataclass_fields__  # type: ignore[attr-defined]
    return kind(**{name: values[name] for name in names if values[name] is not None})
