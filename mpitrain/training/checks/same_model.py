"""Refuse a learner whose ranks would train different models, or whose results are not reproducible from its seed."""

import json
import zlib

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.base.process.ownership import is_ours
from mpitrain.data.wording import listed
from mpitrain.engines.agreement import differs, first_rank, first_text, text_of
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.lifeline import tell
from mpitrain.nn.container import descendants, has_custom_code, joined
from mpitrain.nn.layer import Layer, is_plain
from mpitrain.nn.program_state import reachable
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.traced import is_array
from mpitrain.training.checks.hardware import MOST_BLAMED, ask_for_restart
from mpitrain.training.checks.readings import is_same
from mpitrain.training.description.changes import changes, stored
from mpitrain.training.weights.learner_state import LearnerState

ONE_SEED = "draw its constants with one seed, as np.random.default_rng(0) does"

OF_OWN_MODELS = ("lr", "clip", "schedule", "warmup_steps", "min_lr")
"""The options in which replicas may differ if each trains a separate model."""


def check_one_model(learner: LearnerState) -> None:
    """Raise `UsageError` if the ranks differ in their options, layers, model outputs or loss. Collective."""
    if learner.world.size > 1:
        _compare_descriptions(learner)
        _compare_graphs(learner)
        if has_custom_code(learner.model):
            _compare_outputs(learner)
        if not learner.replica.objective.is_built_in and learner.strategy.alike:
            _compare_losses(learner)
    if learner.options.reproducible:
        _refuse_other_randomness(learner)


def compare_rates(learner: LearnerState, done: int, rates_hash: int) -> None:
    """Raise `UsageError` if ranks that train one model differ in the hash of their learning rates. Collective."""
    takes_first = learner.update.repeats_passes  # L-BFGS takes the rate of rank 0
    if learner.strategy.alike and not takes_first and differs(learner.world, rates_hash):
        raise UsageError(
            f"step {done}: the ranks have had different learning rates, expected one, since they train one "
            f"model; if lr reads a clock or a rank's own loss, broadcast its result",
            agreed=True,
        )


def _compare_descriptions(learner: LearnerState) -> None:
    world, own = learner.world, stored(learner.description)
    (described,), layers = own["learners"], dict(descendants(learner.model))
    for path, layer in described["network"].items():
        if path in layers and not is_ours(kind := type(layers[path])):  # its own attributes may name the rank
            ours = {name for name, is_built_in in constructor_parameters(kind) if is_built_in}  # type: ignore[arg-type]
            settings = layer.get("settings", {}).items()
            layer["settings"] = {name: one for name, one in settings if name.partition(".")[0] in {*ours, "layers"}}
    if not (learner.strategy.alike and is_ours(type(learner.update.plain))):
        described["optimiser"].pop("settings", None)
    if not learner.strategy.alike:
        own["options"] = {name: one for name, one in own["options"].items() if name not in OF_OWN_MODELS}
    if not differs(world, zlib.crc32((text := json.dumps(own)).encode())):
        return
    first = json.loads(text_of(world, text))
    found = [f"rank 0 has {was} and rank {world.rank} has {now}" for was, now, _ in changes(first, own)]
    if learner.strategy.alike and first["learners"][0]["start"] != described["start"]:
        found.append(f"rank {world.rank} starts from other weights than rank 0")
    if line := first_text(world, next(iter(found), "")):
        remedy = "; each rank gets its own samples and dropout from one seed" if "seed" in line else ""
        raise UsageError(f"{line}, expected the same on all ranks, which train one model{remedy}", agreed=True)


def _compare_graphs(learner: LearnerState) -> None:
    world, own = learner.world, learner.strategy.between_replicas.graph_name
    if own and differs(world, zlib.crc32(own.encode())):
        first = text_of(world, own)
        line = first_text(
            world, f"rank 0 has the graph {first} and rank {world.rank} has {own}" if own != first else ""
        )
        raise UsageError(f"{line}, expected the same on all ranks; draw a random graph with one seed", agreed=True)


def _compare_outputs(learner: LearnerState) -> None:
    from mpitrain.training.checks.trial import Trial, first_reading

    world, trial = learner.world, Trial(learner)
    with trial.without_zeros():
        readings = trial.outputs(), trial.held_out()
    rank = first_rank(world, is_other := False in [is_same(first_reading(world, own), own) for own in readings])
    if rank is None or trial.communicates:
        return
    replicas = learner.mesh[learner.partition.sides.same_state]
    if first_rank(world, differs(replicas, checksum([learner.strategy.masters]))) is None:
        constants = _constants_of(learner.model)
        first = json.loads(text_of(world, json.dumps(constants)))
        names = [name for name, one in constants.items() if first.get(name) != one]
        where = first_text(world, f" (they differ in {listed(names, 5)})" if names else "")
    elif learner.strategy.alike:
        where = " (they differ in their first weights)"
    else:
        return
    if not where:
        _suspect_hosts(learner, is_other)
    raise UsageError(
        f"rank {rank} computes other outputs than the first for the same inputs{where}, expected one model on all "
        f"ranks; {ONE_SEED}",
        agreed=True,
    )


def _suspect_hosts(learner: LearnerState, is_other: bool) -> None:
    """Under --survive, ask `run` for a restart if a few ranks differ, as their hosts may be faulty. Collective."""
    world, attempt = learner.world, current_attempt()
    if attempt is not None and attempt.compares_cores and attempt.names_hosts and world.node_size < world.size:
        others = world.allreduce((np.arange(world.size) == world.rank) * np.int64(is_other))
        few = np.flatnonzero(others == (2 * int(others.sum()) < world.size)).tolist()
        if 2 * len(few) < world.size and len(few) <= MOST_BLAMED:
            if world.rank == 0:  # as `fit` will, so that the program is one that may be started again
                tell(f"fit {world.size // learner.mesh.sides['data']}")
            ask_for_restart(world, "results", few, f"the outputs of rank {few[0]} differ from those of most ranks")


def _compare_losses(learner: LearnerState) -> None:
    world, sides, loss = learner.world, learner.mesh.sides, learner.replica.objective
    has_parts = any(sides[side] > 1 for side in ("tensor", "sequence", "space", "expert"))
    from mpitrain.training.checks.trial import Trial, code_of, first_reading, worlds_among

    if has_parts or first_rank(world, bool(worlds_among(reachable(*code_of(loss))))) is not None:
        return
    own = Trial(learner).loss()
    if (rank := first_rank(world, is_same(first_reading(world, own), own) is False)) is not None:
        raise UsageError(
            f"the loss {loss.name} gives other results on rank {rank} than on the first, expected one loss on all "
            f"ranks; {ONE_SEED}",
            agreed=True,
        )


def _constants_of(model: Layer) -> dict[str, int]:
    """Return a checksum of each number and array that a custom layer has as an attribute, for a message."""
    return {
        joined(path, name): zlib.crc32(repr(one).encode() if is_plain(one) else np.asarray(to_host(one)).tobytes())
        for path, layer in descendants(model)
        for name, one in vars(layer).items()
        if not is_ours(type(layer)) and (is_plain(one) or is_array(one))
    }


def _refuse_other_randomness(learner: LearnerState) -> None:
    from mpitrain.training.checks.trial import Trial, first_samples

    trial, fault = Trial(learner), ""
    first = first_samples(learner.samples) if learner.world.rank == 0 else None
    if first_rank(learner.world, first is not None and (bool(first.generators) or not first.repeats)) is not None:
        fault = f"{learner.batches.name} draws from a generator of its own; draw from np.random, random or torch"
    elif has_custom_code(learner.model) and trial.training() is None and trial.draws:
        fault = (
            "the model gives other results for the same batch; draw from self.random or call.seed, and keep what it "
            "changes in buffers"
        )
    elif not learner.replica.objective.is_built_in and trial.loss() is None and trial.draws:
        fault = "the loss draws random numbers; draw them in the model, from self.random"
    if fault:
        raise UsageError(f"reproducible=True: expected only numbers that the seed decides, but {fault}", agreed=True)
