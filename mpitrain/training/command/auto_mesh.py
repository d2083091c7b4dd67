"""`--mesh auto`: the options of a run become a question for the planner, and its first answer becomes options.

A run keeps `mesh = "auto"` and what the user has fixed, and stores the answer as `chosen`. It continues with that
answer as long as it suits the ranks and the options. Else the planner is asked again.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import parse_size
from mpitrain.data.samples.protocols import DescribedSamples, Form
from mpitrain.data.samples.schema import schema_in
from mpitrain.device import Device
from mpitrain.engines.agreement import text_of
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.models.forecast import unrolled
from mpitrain.models.published import is_pretrained
from mpitrain.nn.cost import InputMismatch
from mpitrain.nn.layer import Layer
from mpitrain.nn.selection import frozen_parameters
from mpitrain.ops.cast import is_half
from mpitrain.optim import OPTIMISERS
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import state_numbers, strategy_numbers
from mpitrain.parallel.mesh import SIDES
from mpitrain.parallel.planning.job import Arrangement, Job, Sides
from mpitrain.training.command.config import Config
from mpitrain.training.description import rules
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.description.run import Ranks
from mpitrain.training.trainer.capacity import USABLE, memory_for_each_rank
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.parallel.planning.machine import Machine
    from mpitrain.parallel.planning.search import Forecast, Freedom, Planner


def applied(config: Config, arrangement: Arrangement) -> Config:
    """Return the options with this arrangement in the place of `--mesh auto`."""
    sides, shard, microbatches, recompute, pipeline = arrangement
    return replace(
        config,
        mesh=str(sides),
        shard=shard,
        microbatches=config.microbatches if config.parts else microbatches,
        recompute=recompute,
        pipeline=pipeline,
        chosen=None,
        memory=None,
        network=None if config.virtual is None else config.network,
    )


def planner_for(
    config: Config, network: Layer, inputs: Any, global_batch: int, machine: "Machine", survives: str = ""
) -> "Planner":
    """Return the planner of a training with the completed options `config`, whose mesh is auto; see also `Job`."""
    from mpitrain.parallel.planning.search import Planner

    optimiser = OPTIMISERS[config.recipe.optimiser]
    job = Job(
        network=network,
        inputs=inputs,
        global_batch=global_batch,
        dtype=PRECISIONS[config.precision].dtype,
        state=state_numbers(optimiser) + (config.average > 0) + strategy_numbers(config.making),
        one_model=config.strategy_kind.alike,
        frozen=frozen_parameters(network, config.freeze or ()),
        published_type=_published_type(network) if config.takes_weights else None,
        on_host=config.device == "cpu",
        bucket_bytes=config.bucket_bytes,
        algorithm=config.algorithm,
        parts=config.parts,
        survives=survives,
    )
    if (config.microbatches or 1) > global_batch:
        raise UsageError(f"--microbatches {config.microbatches}: expected at most the {global_batch} samples of a step")
    try:
        return Planner(job, machine, freedom_of(config))
    except InputMismatch as error:
        raise UsageError(f"the model does not take such samples: {error}") from None


def _published_type(network: Layer) -> np.dtype | None:
    """Return the half type that a published model's config.json names for its weights, if any."""
    settings = network.published.config if is_pretrained(network) else {}
    name = settings.get("dtype") or settings.get("torch_dtype")
    return next((one.dtype for one in PRECISIONS.values() if is_half(one.dtype) and one.dtype.name == name), None)


def freedom_of(config: Config) -> "Freedom":
    """Return what the options leave open."""
    from mpitrain.parallel.planning.search import Freedom

    run, parts, usual = config.described(), config.parts, Freedom()

    def allows(sides: Sides) -> bool:
        """Ask the rules about the mesh alone: the planner chooses a sharding and a schedule that go with it."""
        options = replace(run.options, mesh=str(sides))
        found = rules.broken(replace(run, options=options, ranks=Ranks(sides.size())))
        return not any(rule.head in rules.OF_SIDES or rule.other in rules.OF_SIDES for rule in found)

    def microbatches(sides: Sides) -> int | None:
        return config.microbatches if parts is None else math.ceil(parts / (sides.data * sides.shard))

    return Freedom(
        allows=allows,
        shards=tuple(_shards(config)),
        shards_replicas=(config.strategy, config.compress) == ("sync", None),
        recompute=(True,) if config.recompute else usual.recompute,
        pipelines=usual.pipelines if config.pipeline is None else (config.pipeline,),
        microbatches=microbatches,
    )


def _shards(config: Config) -> Iterator[str | None]:
    """Yield the values of --shard that go with the other options."""
    if config.shard is not None:
        yield None if config.shard == "none" else config.shard
        return
    for shard in SHARDED:
        try:
            replace(config, shard=shard or "none").completed()
        except UsageError:
            continue
        yield shard


def choices(
    config: Config, planner: "Planner", ranks: int, limit: float, count: int, limited_by: str
) -> "list[Forecast]":
    """Return the fastest choices. If none fits, raise `UsageError`, which says what the memory is `limited_by`.

    Some choices change what is computed, and are taken only if no others fit: microbatches, for batch normalisation;
    and fewer replicas, for a strategy that is not the plain sum.
    """
    from mpitrain.parallel.planning.wording import nothing_fits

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


def with_arrangement(world: World, config: Config, samples: DescribedSamples, device: Device | None) -> Config:
    """Return the options with the choice of `--mesh auto` in its place. Collective, unless they have `chosen`."""
    return applied(config, Arrangement.of(config.chosen or str(with_choice(world, config, samples, device).chosen)))


def with_choice(world: World, config: Config, samples: DescribedSamples, device: Device | None) -> Config:
    """Return the options with what `--mesh auto` has `chosen`; rank 0 says why. Collective.

    Raises:
        UsageError: On all ranks, if nothing fits.
    """
    from mpitrain.parallel.planning.wording import reason

    limit, limited_by = _limit(world, config, device)
    ranks_per_node = int(world.allreduce(np.array([world.node_size]), "max")[0])

    def choose() -> str:
        schema, inputs = schema_in(samples), samples.test_batch(slice(0, 1))[0]
        network = unrolled(config.build_network(Form.of(samples), schema), schema.forecast if schema else None)
        machine = machine_of(config, world.size, ranks_per_node, real=config.virtual is None)
        # After a failure the snapshots are there already, and the limit is what they leave free.
        is_first = (attempt := current_attempt()) is not None and attempt.number == 1 and config.virtual is None
        survives = ("host" if ranks_per_node == world.size else "hosts") if is_first else ""
        batch = config.global_batch_on(world.size, samples.count)
        planner = planner_for(config, network, inputs, batch, machine, survives)
        earlier = None if config.chosen is None else Arrangement.of(config.chosen)
        suits = earlier is not None and earlier.sides.size() == world.size and planner.permits(earlier)
        if earlier is not None and suits and planner.forecast(earlier).memory.total <= limit:
            _say(config, f"--mesh auto keeps {earlier.options}, which the run has chosen before")
            return earlier.options
        found = choices(config, planner, world.size, limit, 2, limited_by)
        _say(config, f"--mesh auto takes {found[0].arrangement.options}: {reason(planner, found, limit)}")
        return found[0].arrangement.options

    chosen = fault = ""
    try:
        chosen = choose() if world.rank == 0 else ""
    except UsageError as error:
        fault = str(error)
    if fault := text_of(world, fault):
        raise UsageError(fault, agreed=True)
    return replace(config, chosen=text_of(world, chosen))


def machine_of(config: Config, ranks: int, ranks_per_node: int, real: bool) -> "Machine":
    """Return the ranks to plan for: virtual or `real` ones, on the network of the options if they name one."""
    from mpitrain.interconnect import read
    from mpitrain.parallel.planning.machine import Machine

    network = None if real and config.network is None else read(config.network or "flat")
    if network is None:
        return Machine.real(ranks_per_node, config.device == "cpu")
    try:
        network.check_ranks(ranks)
    except ValueError as error:
        raise UsageError(f"--network {config.network}: {error}") from None
    return Machine.real(ranks_per_node, config.device == "cpu", network) if real else Machine(network)


def _say(config: Config, text: str) -> None:
    if config.progress != "none":
        logger.info("%s", text)


def _limit(world: World, config: Config, device: Device | None) -> tuple[float, str]:
    """Return the bytes that a rank may use, and what says so. Collective."""
    if config.memory is not None:
        return parse_size(config.memory) or 0, f"--memory {config.memory}"
    if config.virtual is not None:
        return math.inf, "--mesh auto"
    free, where = memory_for_each_rank(world, device)
    return USABLE * free, f"--mesh auto, with {USABLE:.0%} of the memory {where}"
