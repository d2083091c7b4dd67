"""What the words of options stand for: a strategy with its algorithm and graph, and an optimiser with its settings."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from mpitrain.base.messages.spelling import spelled
from mpitrain.base.process.assignments import parameters_of
from mpitrain.base.process.ownership import is_ours
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import (
    CATALOGUE,
    LIBRARY,
    GraphLike,
    find,
    full_name,
    gossip_named,
    near,
    own_file,
    rounds_of,
)
from mpitrain.collectives.graphs import graph_of, is_graph_file
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.optim import OPTIMISERS, Optimiser
from mpitrain.parallel import SHARDED, SharedWeights
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.description.options import Options
from mpitrain.training.description.run import Ranks

SYNCHRONOUS = (*SHARDED.values(), SharedWeights)
"""The classes of the strategy `sync`. They differ in where they keep the weights."""

OF_THE_EXCHANGE = ("algorithm", "bucket_bytes")
"""The options that a strategy gets as arguments, if it takes them."""


def check_given_once(name: str, value: object, making: Maker) -> None:
    """Raise `UsageError` if a keyword has a `value`, and a `partial` has another one for it."""
    if making.arguments.get(name, value) != value:
        shown = spelled(name, getattr(value, "name", value))
        raise UsageError(f"{shown}: the partial of {making.name} has another one; give it only once")


def placed(making: Maker, options: Options) -> Maker:
    """Return the class of `sync` that keeps the weights as the options say. Other strategies stay as they are.

    On a mesh with `shard`, this is the strategy between the replicas.
    """
    wanted = SharedWeights if options.weights == "shared" else SHARDED[options.sharding]
    wanted = SHARDED[None] if options.is_hybrid else wanted
    if making.kind is wanted or making.kind not in SYNCHRONOUS:
        return making
    return Maker(wanted).with_fitting(**{name: making.arguments.get(name) for name in OF_THE_EXCHANGE})


def optimiser_of(given: Callable[..., Optimiser] | str, options: Options) -> Callable[..., Optimiser]:
    """Return what makes an optimiser, which is `given` by its name or its class, with the settings of the options."""
    making = OPTIMISERS[given] if isinstance(given, str) else given
    settings = {name: getattr(options, name) for name in ("momentum", "nesterov", "betas", "weight_decay")}
    settings = {name: value for name, value in settings.items() if value is not getattr(Options, name)}
    for name, value in settings.items():
        check_given_once(name, value, Maker.of(making))
        if name not in parameters_of(making):
            title = given if isinstance(given, str) else Maker.of(making).name
            raise UsageError(f"{spelled(name, value)}: the optimiser {title} does not take it; omit it")
    return partial(making, **settings) if settings else making


def collectives_of(making: Maker) -> Sequence[str]:
    """Return the collectives to which a strategy applies the option `algorithm`."""
    found = getattr(making.kind, "collectives", ())
    has_graph = found == ("gossip",) and is_ours(making.kind) and not making.takes("algorithm")
    return () if has_graph else found


def graph_named(topology: GraphLike | None, replicas: int | None = None, must_join: bool = False) -> Algorithm | None:
    """Return the gossip of a topology. Raise `UsageError` if there is none, or if it is not for so many `replicas`.

    With `must_join`, each of them must hear of all others in the end.
    """
    if topology is None:
        return None
    is_given = not isinstance(topology, str) or is_graph_file(topology)  # then the error begins with its name
    try:
        found = gossip_named(topology)
        if replicas is not None:
            graph = graph_of(found)
            rounds_of(replace(graph, must_join=must_join).algorithm if graph else found, replicas)
    except ScheduleError as error:
        raise UsageError(str(error) if is_given else f"{spelled('topology', topology)}: {error}") from None
    return found


def check_algorithm(name: str, collectives: Sequence[str], ranks: Ranks | None) -> None:
    """Raise `UsageError` unless a `name` is that of an algorithm for the `collectives`, proved on these `ranks`."""
    names = ("auto", *CATALOGUE["allreduce"], LIBRARY)
    if own_file(name) is None and full_name(name).partition("(")[0] not in names:
        expected = f"{near(name, CATALOGUE['allreduce'], 'allreduce')}, {LIBRARY}, or auto"
        raise UsageError(f"{spelled('algorithm', name)}: expected {expected}")
    try:
        for collective in () if name == "auto" else collectives:
            if isinstance(algorithm := find(collective, name), Algorithm) and ranks is not None:
                from mpitrain.analysis.prove import proved

                proved(algorithm, ranks.size)
                algorithm.schedule(ranks.size).program(0)
    except ScheduleError as error:  # that of a custom file already says where it is
        raise UsageError(str(error) if own_file(name) else f"{spelled('algorithm', name)}: {error}") from None
