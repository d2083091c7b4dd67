"""`--mesh auto`: the options of a run become a question for the planner, and its first answer becomes options.

A run keeps `mesh = "auto"` and what the user has fixed, and stores the answer as `chosen`. It continues with that
answer as long as it suits the ranks and the options. Else the planner is asked again.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from mpitrain.base.graph import Graph
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import parse_size
from mpitrain.base.messages.spelling import spelled
from mpitrain.base.process.global_generators import put_back
from mpitrain.data.samples.batch import as_batch
from mpitrain.data.samples.schema import schema_in
from mpitrain.device import Device
from mpitrain.engines.agreement import text_of
from mpitrain.errors import UsageError
from mpitrain.interconnect import read
from mpitrain.launch.attempt import current_attempt
from mpitrain.models.catalogue import model_for_samples
from mpitrain.nn.cost import InputMismatch
from mpitrain.nn.declaration import is_pretrained
from mpitrain.nn.layer import Layer
from mpitrain.nn.selection import frozen_parameters
from mpitrain.ops.cast import is_half
from mpitrain.optim import Optimiser
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import state_numbers, strategy_numbers
from mpitrain.parallel.mesh import SIDES
from mpitrain.parallel.planning.job import Arrangement, Job, Sides
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.search import Forecast, Freedom, Planner
from mpitrain.parallel.planning.wording import nothing_fits, reason
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.batches import name_of
from mpitrain.training.checks.capacity import USABLE, memory_for_each_rank
from mpitrain.training.description import rules
from mpitrain.training.description.options import AUTO, Options
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.description.run import Description, Exchange, Ranks
from mpitrain.training.description.words import check_algorithm, collectives_of, placed
from mpitrain.training.trainer.ingredients import Ingredients
from mpitrain.world import World

Planned = TypeVar("Planned", bound=Options)


def applied(options: Planned, arrangement: Arrangement) -> Planned:
    """Return the options with this arrangement in the place of `--mesh auto`."""
    sides, shard, microbatches, recompute, pipeline = arrangement
    return replace(
        options,
        mesh=str(sides),
        shard=shard,
        microbatches=options.microbatches if options.parts else microbatches,
        recompute=recompute,
        pipeline=pipeline,
        chosen=None,
        memory=None,
        network=None if options.virtual is None else options.network,
    )


class Planning(NamedTuple):
    """A `run` whose mesh is auto, with what makes its `strategy` and its `optimiser`.

    If it `has_weights`, a pretrained model is going to be loaded.
    """

    run: Description
    strategy: Maker
    optimiser: Callable[..., Optimiser]
    has_weights: bool

    def planner(self, network: Layer, inputs: Any, global_batch: int, machine: Machine, survives: str = "") -> Planner:
        """Return its planner; `Job` explains the arguments."""
        options = self.run.options
        job = Job(
            network=network,
            inputs=inputs,
            global_batch=global_batch,
            dtype=PRECISIONS[options.precision].dtype,
            state=state_numbers(self.optimiser) + (options.average > 0) + strategy_numbers(self.strategy),
            one_model=getattr(self.strategy.kind, "alike", True),
            frozen=frozen_parameters(network, options.freeze or ()),
            published_type=_published_type(network) if self.has_weights else None,
            on_host=options.device == "cpu",
            bucket_bytes=options.bucket_bytes,
            algorithm=options.algorithm,
            parts=options.parts,
            survives=survives,
        )
        if (options.microbatches or 1) > global_batch:
            raise UsageError(f"{self.run.given('microbatches')}: expected at most the {global_batch} samples of a step")
        try:
            return Planner(job, machine, self._freedom())
        except InputMismatch as error:
            raise UsageError(f"the model does not take such samples: {error}") from None

    def _freedom(self) -> Freedom:
        """Return what the options leave open."""
        options = self.run.options
        parts = self.run.options.parts
        usual = Freedom()

        def allows(sides: Sides) -> bool:
            """Ask the rules about the mesh alone: the planner chooses a sharding and a schedule that go with it."""
            run = replace(self.run, options=replace(options, mesh=str(sides)), ranks=Ranks(sides.size()))
            return not any(rule.head in rules.OF_SIDES or rule.other in rules.OF_SIDES for rule in rules.broken(run))

        def microbatches(sides: Sides) -> int | None:
            return options.microbatches if parts is None else math.ceil(parts / (sides.data * sides.shard))

        given = None if options.shard == "none" else options.shard
        return Freedom(
            allows=allows,
            shards=tuple(filter(self._may_shard, SHARDED)) if options.shard is None else (given,),
            shards_replicas=(options.strategy, options.compress) == ("sync", None),
            recompute=(True,) if options.recompute else usual.recompute,
            pipelines=usual.pipelines if options.pipeline is None else (options.pipeline,),
            microbatches=microbatches,
        )

    def _may_shard(self, shard: str | None) -> bool:
        """Return whether a value of --shard goes with the other options."""
        if shard and self.run.own_algorithm:  # it is an allreduce, and shards need other collectives
            return False
        options = replace(self.run.options, shard=shard)
        making = placed(self.strategy, options)
        try:
            check_algorithm(options.algorithm, collectives_of(making), None)
        except UsageError:
            return False
        run = replace(self.run, options=options, exchange=Exchange.of(making))
        return all(rule.harmless for rule in rules.broken(run))


def _published_type(network: Layer) -> np.dtype | None:
    """Return the 16-bit type that a pretrained model's config.json names for its weights, if any."""
    settings = network.published.config if is_pretrained(network) else {}
    name = settings.get("dtype") or settings.get("torch_dtype")
    return next((one.dtype for one in PRECISIONS.values() if is_half(one.dtype) and one.dtype.name == name), None)


def choices(planner: Planner, ranks: int, limit: float, count: int, limited_by: str) -> list[Forecast]:
    """Return the fastest choices. If none fits, raise `UsageError`, which says what the memory is `limited_by`.

    Some choices change what is computed, and are taken only if no others fit: microbatches, for batch normalisation;
    and fewer replicas, for a strategy that is not the plain sum.
    """

    def has_replicas(count: int, sides: Sides) -> bool:
        fewer, more = sorted((sides.size(SIDES[2:]), planner.machine.ranks_per_node))
        follows_nodes = sides.shard == 1 or more % fewer == 0 or ranks <= planner.machine.ranks_per_node
        return sides.data == count and follows_nodes and free.allows(sides)

    free = same = planner.freedom
    if planner.job.network.buffers():
        same = replace(same, microbatches=lambda sides: free.microbatches(sides) or 1)
    found = [] if same is free or not free.shards_replicas else planner.fastest(ranks, limit, count, same)
    for replicas in () if free.shards_replicas else (one for one in range(ranks, 0, -1) if ranks % one == 0):
        if found := planner.fastest(ranks, limit, count, replace(same, allows=partial(has_replicas, replicas))):
            break
    if not (found := found or planner.fastest(ranks, limit, count)):
        raise UsageError(nothing_fits(planner, ranks, limit, limited_by))
    return found


def with_chosen_mesh(world: World, run: Description, given: Ingredients, has_weights: bool) -> Description:
    """Return the run with the planner's choice in the place of its mesh "auto"; rank 0 says why. Collective.

    Raises:
        UsageError: On all ranks, if nothing fits.
    """
    options = run.options
    samples = given.samples
    is_real = world.engine != "virtual"
    limit, limited_by = _limit(world, options, given.device)
    ranks_per_node = int(world.allreduce(np.array([world.node_size]), "max")[0])

    def choose() -> str:
        with put_back():
            inputs = as_batch(samples.test_batch(slice(0, 1)), name_of(samples)).inputs
        rules.check(replace(run, graph_samples=isinstance(inputs, Graph)))
        network = model_for_samples(given.model, schema_in(samples))
        machine = machine_of(options, world.size, ranks_per_node, is_real)
        # After a failure the snapshots are there already, and the limit is what they leave free.
        is_first = (attempt := current_attempt()) is not None and attempt.number == 1 and is_real
        survives = ("host" if ranks_per_node == world.size else "hosts") if is_first else ""
        planning = Planning(run, given.strategy, given.optimiser, has_weights)
        planner = planning.planner(network, inputs, run.task.global_batch, machine, survives)
        earlier = None if options.chosen is None else Arrangement.of(options.chosen)
        suits = earlier is not None and earlier.sides.size() == world.size and planner.permits(earlier)
        if earlier is not None and suits and planner.forecast(earlier).memory.total <= limit:
            logger.info("%s keeps %s, which the run has chosen before", run.given("mesh"), earlier.options)
            return earlier.options
        found = choices(planner, world.size, limit, 2, limited_by)
        logger.info("%s takes %s: %s", run.given("mesh"), found[0].arrangement.options, reason(planner, found, limit))
        return found[0].arrangement.options

    chosen = fault = ""
    try:
        chosen = choose() if world.rank == 0 else ""
    except UsageError as error:
        fault = str(error)
    if fault := text_of(world, fault):
        raise UsageError(fault, agreed=True)
    chosen = text_of(world, chosen)
    return replace(run, options=replace(applied(options, Arrangement.of(chosen)), chosen=chosen))


def machine_of(options: Options, ranks: int, ranks_per_node: int, real: bool) -> Machine:
    """Return the ranks to plan for: virtual or `real` ones, on the interconnect of the options if they name one."""
    network = None if real and options.network is None else read(options.network or "flat")
    if network is None:
        return Machine.real(ranks_per_node, options.device == "cpu")
    try:
        network.check_ranks(ranks)
    except ValueError as error:
        raise UsageError(f"{spelled('network', options.network)}: {error}") from None
    return Machine.real(ranks_per_node, options.device == "cpu", network) if real else Machine(network)


def _limit(world: World, options: Options, device: Device) -> tuple[float, str]:
    """Return the bytes that a rank may use, and what says so. Collective."""
    if options.memory is not None:
        return parse_size(options.memory) or 0, spelled("memory", options.memory)
    if world.engine == "virtual":
        return math.inf, spelled("mesh", AUTO)
    free, where = memory_for_each_rank(world, device)
    return USABLE * free, f"{spelled('mesh', AUTO)}, with {USABLE:.0%} of the memory {where}"
