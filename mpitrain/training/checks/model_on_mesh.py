"""Check a model against a mesh: errors where a result would be wrong, and warnings where training would be slow."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mpitrain.engines.agreement import first_rank, first_text
from mpitrain.errors import UsageError
from mpitrain.nn.container import leaves, subclasses_in
from mpitrain.nn.cost import watching
from mpitrain.nn.declaration import declaration_of, overridden_passes, says_positionwise
from mpitrain.nn.layer import Layer
from mpitrain.parallel.mesh import REPLICAS, SIDES, Mesh
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.description.network import Network
from mpitrain.training.description.options import Options


def check_model_on_mesh(model: Layer, network: Network, mesh: Mesh) -> None:
    """Raise `UsageError` if the mesh would give custom code only a part of the batch or sample that it expects."""
    if mesh.sides["shard"] > 1 and 0 < network.ranks < mesh.size(("data", "shard")):
        raise UsageError(
            f"mesh {mesh}: a module holds a world of only {network.ranks} ranks, so its collectives miss samples: "
            f"expected all ranks that have some; give it mesh['data', 'shard']",
            agreed=True,
        )
    for layer in subclasses_in(model).values() if mesh.sides["space"] > 1 else ():  # the slabs refuse a forward
        if (methods := overridden_passes(layer)) and "forward" not in methods and not says_positionwise(layer):
            raise UsageError(
                f"space: {type(layer).__name__} overrides {' and '.join(methods)}, which gets only a part of each "
                f"sample: expected code that mixes no positions; if it is, give its class positionwise = True",
                agreed=True,
            )


@contextmanager
def batch_norms_checked(model: Layer, strategy: Strategy, mesh: Mesh, options: Options) -> Iterator[None]:
    """Raise `UsageError` if a replica's batch norm gets only one value per channel, which it would turn into 0.

    The `with` block passes one sample through the `model`. Collective.
    """
    parts = mesh.sides["data"] * (options.microbatches or 1)
    is_alone = (
        strategy.of_own_samples and not strategy.between_replicas.traits.mixes_statistics and mesh.sides["data"] > 1
    )
    if not (is_alone and 0 < (options.global_batch or 0) <= parts):
        yield
        return
    paths = list[str]()

    def note(path: str, x: Any, *_: Any) -> None:
        if x.size == x.shape[-1]:
            paths.append(path)

    norms = {path: layer for path, layer in leaves(model) if declaration_of(layer).role == "batch_norm"}
    with watching(norms, note):
        yield
    if path := first_text(mesh.world, next(iter(paths), "")):
        raise UsageError(
            f"the batch norm {path} takes the statistics of a single sample with this strategy, so its output is "
            f"constant: expected a global batch of at least {2 * parts}; or use the strategy sync or gossip",
            agreed=True,
        )


def slow_on_mesh(model: Layer, mesh: Mesh) -> Iterator[str]:
    """Yield a warning for each subclass that the mesh cannot divide, and for groups on two nodes. Collective."""
    for kind, layer in {type(layer).__name__: layer for layer in subclasses_in(model).values()}.items():
        declared = declaration_of(layer)
        side = "expert" if declared.role == "experts" else "tensor"
        if mesh.sides[side] > 1:
            yield f"{side}: {kind} overrides {' and '.join(declared.overridden)}, so these ranks do not divide it"
    if mesh.sides["shard"] > 1:
        group, ranks = mesh[REPLICAS[1:]], mesh.size(SIDES[2:])
        if first_rank(mesh.world, group.node_size < group.size and ranks <= mesh.world.node_size) is not None:
            yield f"mesh {mesh}: some groups span two nodes, which is slow; put a multiple of {ranks} ranks on each"
