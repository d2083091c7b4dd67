"""Warnings that the model which trains is not the one that its author may think. None of them changes a number."""

import json
import pickle
import random
import sys
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.base.process.bytecode import all_names_in
from mpitrain.base.process.global_generators import global_states
from mpitrain.data.wording import listed
from mpitrain.engines.agreement import differs, first_rank, first_text, text_of
from mpitrain.nn.container import descendants, subclasses_in
from mpitrain.nn.declaration import declaration_of, overridden_passes, says_positionwise
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.parallel.mesh import REPLICAS, SIDES, Mesh
from mpitrain.training.description.forward import Sketches, differing, reach_of, sketch_forward, sketch_starts
from mpitrain.training.description.network import Network
from mpitrain.training.description.reach import Reach
from mpitrain.world import World

GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)

READING: tuple[str, ...] = ("batch", "batch_of_epoch", "__getitem__", "__call__", "forward", "train", "collate")
READING += ("dataset", "datasets", "transform", "transforms", "target_transform", "_modules")
"""The methods that make a batch, and the attributes that lead to them through `from_dataset` and PyTorch's classes."""


def unused_code(model: Layer, mesh: Mesh) -> Iterator[str]:
    """Yield a warning for each subclass that the mesh cannot share."""
    for kind, layer in {type(layer).__name__: layer for layer in subclasses_in(model).values()}.items():
        declared, methods = declaration_of(layer), " and ".join(overridden_passes(layer))
        for side in ("sequence", "space"):
            if mesh.sides[side] > 1 and methods and not says_positionwise(layer):
                yield (
                    f"{side}: {kind} overrides {methods}, which gets only a part of each sample; check it with "
                    f"mpitrain.testing.assert_equals_serial, and then give its class positionwise = True"
                )
        side = "expert" if declared.role == "experts" else "tensor"
        if mesh.sides[side] > 1:
            yield f"{side}: {kind} overrides {' and '.join(declared.overridden)}, so these ranks do not divide it"


def doubts_of_groups(mesh: Mesh, network: Network) -> list[str]:
    """Return warnings about a mesh with `shard`. Collective."""
    if mesh.sides["shard"] == 1:
        return []
    found, group = [], mesh[REPLICAS[1:]]
    if 0 < network.ranks < mesh.size(("data", "shard")):
        found.append(
            f"mesh {mesh}: a module holds a world of only {network.ranks} ranks, so its collectives miss samples; for "
            f"all of them, give it mesh['data', 'shard']"
        )
    ranks = mesh.size(SIDES[2:])
    if first_rank(mesh.world, group.node_size < group.size and ranks <= mesh.world.node_size) is not None:
        found.append(f"mesh {mesh}: some groups span two nodes, which is slow; put a multiple of {ranks} ranks on each")
    return found


def compare_ranks(mesh: Mesh, model: Layer, network: Network, forward: Sketches, given: Collection[str]) -> None:
    """Warn if some rank has other layers, code or constants than the first. `given` weights were loaded. Collective."""
    layers, objects = {}, dict(descendants(model))
    for path, one in network.layers.items():
        if path in objects and not is_built_in(objects[path]):  # its other attributes count if its forward uses them
            ours = {name for name, is_ours in constructor_parameters(type(objects[path])) if is_ours}  # type: ignore[arg-type]
            known = {
                name: value
                for name, value in one.settings.items()
                if name.partition(".")[0] in {*ours, "layers", "ties"}
            }
            one = one._replace(settings=known)
        layers[f"layer {path}" if path else "the model"] = ["value", repr(one)]
    others = {**sketch_starts(model, given), **layers}
    digest = -1 - mesh.world.rank if forward else zlib.crc32(json.dumps(others).encode())
    if not differs(mesh.world, digest):  # so a model without custom code takes one small allreduce
        return
    found = _differing_from_first(mesh.world, {**forward, **others})
    if first_rank(mesh.world, bool(found)) is not None:  # scratch arrays have been filled by now, in a trial
        still = _differing_from_first(mesh.world, {**sketch_forward(model), **others})
        found = [name for name in found if name in still]
    late = _differing_from_first(mesh["data", "shard"], sketch_forward(model, drawn_late=True) if forward else {})
    names = found or late
    line = first_text(mesh.world, f"{listed(names, 5)} (first on rank {mesh.world.rank})" if names else "")
    if line and mesh.world.rank == 0:
        logger.warning(
            "the ranks may compute different functions: they differ in %s, expected one model on all; draw "
            "constants with one seed, as np.random.default_rng(0) does; the training goes on",
            line,
        )


def _differing_from_first(world: World, own: Sketches) -> list[str]:
    return list(differing(json.loads(text_of(world, json.dumps(own))), own)) if world.size > 1 else []


class RandomnessWatch:
    """Looks for random numbers that the seed of a reproducible run does not decide, up to the end of its first step."""

    def __init__(self, model: Layer, samples: Any):
        reached = {f"the model's {name}": thing for name, thing in reach_of(model).found.items()}
        reached |= Reach({"samples": samples}, READING).found
        self._unseeded = [
            f"a generator without a seed in {name}" for name in reached if _makes_generator(reached[name])
        ]
        kinds = (*GENERATORS, getattr(sys.modules.get("torch"), "Generator", None))
        self._generators = {name: one for name, one in reached.items() if type(one) in kinds and "__self__" not in name}
        self._before = self._states()

    def _states(self) -> dict[str, bytes]:
        return {
            name: pickle.dumps(one if type(one) in GENERATORS else one.get_state().numpy())
            for name, one in self._generators.items()
        }

    @contextmanager
    def passes(self, world: World) -> Iterator[None]:
        """Watch the passes of the first step, and warn after them. Collective."""
        world.barrier()  # virtual ranks share the global generators, and their programs may still be drawing
        before = self._before | global_states()
        yield
        after = self._states() | global_states()
        names = [name for name, state in before.items() if after[name] != state] + self._unseeded
        if (line := first_text(world, listed(names, 5) if names else "")) and world.rank == 0:
            logger.warning(
                "reproducible: a step draws random numbers from %s, so its bits may depend on ranks and restarts; "
                "in a data set, draw from np.random, random or torch; in a model, from self.random or call.seed",
                line,
            )


def _makes_generator(function: Any) -> bool:
    """Return whether this is a function that calls `default_rng()` or the like without an argument."""
    names = all_names_in(function.__code__) if isinstance(function, FunctionType) else []
    return any(
        name.parts[-1] in ("default_rng", "RandomState", "Random", "seed") and name.arguments == 0 for name in names
    )
