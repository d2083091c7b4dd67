"""--reproducible: the same bits on any number of ranks.

The global batch is cut into a fixed number of parts. A part is one microbatch on one rank, so its gradient has the same
bits wherever it is computed. What remains is to give every sum over the parts one order:

    gradients            in a fixed tree, on a rank and between ranks     parallel/fixed_tree.py
    their norm           as integers, whose sums have no order            ops/norm.py
    losses, statistics   one row for each part, which all ranks add       `sum_of_parts`
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.analysis.price.quick import terms
from mpitrain.analysis.sum_tree import Tree, sum_tree
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.data import Stream
from mpitrain.engines.agreement import distinct_texts, texts
from mpitrain.engines.cores import instruction_set, limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.log import logger
from mpitrain.nn.batch_norm import SyncBatchNorm
from mpitrain.nn.container import leaves
from mpitrain.nn.layout import Layout
from mpitrain.nn.loss import Scored
from mpitrain.parallel import SHARDED, ShardedGradients, Strategy
from mpitrain.parallel.footprint import unwrapped
from mpitrain.parallel.mesh import Mesh, shown
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.parallel.strategies.buckets import cut_buckets
from mpitrain.parallel.tree_gradients import ShardedTreeAccumulator, TreeAccumulator
from mpitrain.training.batches import sum_of_parts
from mpitrain.training.trainer.replica import Replica
from mpitrain.tuning.choose import CLUSTER
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.training.trainer import Trainer


def prepare(trainer: "Trainer", strategy: Callable[..., Strategy], samples: Any) -> None:
    """Refuse what cannot have the same bits on other ranks, and say what is replaced. Collective."""
    parts, sides, kind = trainer.parallelism.reproducible_parts, trainer.mesh.sides, unwrapped(strategy)[0]
    others = {side: size for side, size in sides.items() if side not in ("data", "pipeline") and size > 1}
    found = distinct_texts(trainer.world, instruction_set(trainer.precision == "fp64"))
    for wrong, told in (
        (parts < 1, f"{parts} parts, expected 1 or more"),
        (others, f"--mesh {shown(others)} splits the sums of a sample, expected only data and pipeline ranks"),
        (
            sides["data"] > parts,
            f"{sides['data']} data parallel ranks for {parts} parts, expected a part for each; start a run with "
            f"--reproducible-parts {1 << (sides['data'] - 1).bit_length()}, or use fewer ranks",
        ),
        (
            kind not in SHARDED.values(),
            f"the results of {getattr(kind, '__name__', 'this strategy')} depend on the ranks, expected --strategy "
            f"sync, with or without --shard, and no --compress or --weights shared",
        ),
        (not trainer.device.on_host, "expected --device cpu: no order of the sums is fixed on GPUs"),
        (trainer.computation.graphs, "expected no --graphs"),
        (isinstance(samples, Stream), "each rank has a Stream of its own, expected Samples"),
        (len(found) > 1, f"the ranks compute in different ways ({'; '.join(found)}), expected nodes of one kind"),
    ):
        if wrong:
            raise UsageError(f"--reproducible: {told}", agreed=True)
    limit_blas_threads(1)  # its bits change with its threads
    if trainer.world.rank == 0:
        if trainer.parallelism.microbatches > 1:
            logger.warning("--reproducible: --microbatches is not used: each of the %d parts is a microbatch", parts)
        if any(isinstance(layer, SyncBatchNorm) for _, layer in leaves(trainer.model)):
            logger.warning("--reproducible: batch norm takes the statistics of each of the %d parts alone", parts)


def algorithm_for(strategy: Callable[..., Strategy], mesh: Mesh, layout: Layout) -> dict[str, Any]:
    """Return the strategy's arguments for an algorithm that sums in the fixed tree: the one that it names, or the best.

    `layout` is that of the whole network: all stages of a pipeline need the same tree. Collective.
    """
    (kind, options), world = unwrapped(strategy), mesh["data"]
    collective, asked = kind.collectives[0], options.get("algorithm", "auto")
    if asked != "auto":
        tree_of([_found(collective, asked)], world, kind, asked)
        return {"algorithm": asked}
    nbytes = 4 * layout.count // max(1, len(cut_buckets(layout.units, options.get("bucket_bytes", 1 << 20), 4)))
    chosen = texts(mesh.world, next(_suitable(collective, world, nbytes)))[0]
    return {"algorithm": chosen} | ({"gather_algorithm": "auto"} if "allgather" in kind.collectives else {})


def _found(collective: str, algorithm: Any) -> Any:
    return find(collective, algorithm) if isinstance(algorithm, str) else algorithm


def _suitable(collective: str, world: World, nbytes: int) -> Iterator[str]:
    """Yield the algorithms whose proof shows the tree: that of `auto` first, then by their price."""
    priced = sorted(terms(collective, world.size, (world.size,), 1), key=lambda one: one.seconds(nbytes, CLUSTER))
    usual = [world.explain(collective, nbytes).algorithm] if world.size > 1 else []
    for name in dict.fromkeys([*usual, *(one.algorithm for one in priced), *CATALOGUE[collective]]):
        found = find(collective, name)
        # One with parameters is left out: a world would fit them to its nodes.
        if isinstance(found, Algorithm) and not found.parameters and sum_tree(found, world.size) is not None:
            yield name


def tree_of(algorithms: list[Any], world: World, kind: Any, name: object) -> Tree:
    """Return the tree in which all these algorithms add. Raise `UsageError` if they have none in common."""
    trees = {sum_tree(one, world.size) if isinstance(one, Algorithm) else None for one in algorithms}
    if len(trees) > 1 or None in trees:
        suitable = _suitable(kind.collectives[0], world, 1 << 20)
        names = [one for one in suitable if all(one in CATALOGUE[collective] for collective in kind.collectives)]
        raise UsageError(
            f"--reproducible: --algorithm {name} is not proved to sum in the fixed tree on {world.size} ranks, "
            f"expected {' or '.join(['auto', *sorted(names)])}",
            agreed=True,
        )
    return trees.pop()


class Parts:
    """The parts of a trainer's steps: their gradients, their losses, and what they add to the running statistics."""

    def __init__(self, strategy: Strategy, replica: Replica, mesh: Mesh, parts: int, algorithm: str):
        partition = replica.partition
        found = [plan.found for plan in strategy.plans]  # type: ignore[attr-defined]
        # A stage on which nothing learns has no plans, but it must have the same parts as the others.
        found = found or [_found(strategy.collectives[0], algorithm)]
        tree = tree_of(found, strategy.world, type(strategy), strategy.algorithms)
        self.gradients: TreeAccumulator | ShardedTreeAccumulator
        if isinstance(strategy, ShardedGradients):
            self.gradients = ShardedTreeAccumulator(partition, strategy, tree, parts)
        else:
            multiple = partition.stage.world.size if len(partition.stage.parts) > 1 else 1
            self.gradients = TreeAccumulator(partition, strategy, tree, parts, multiple)
        self.turns, self._mesh, self._buffers = self.gradients.turns, mesh, replica.buffers
        self.instruction_set = instruction_set(replica.values.dtype == np.float64)
        self._before = self._buffers.copy()
        self._sums: dict[int, Any] = {}
        self._moves: dict[int, Any] = {}

    def watched(self, microbatches: list[Microbatch], samples: int) -> list[Microbatch]:
        """Return the microbatches of a new step of so many `samples`, so that their results are noted."""
        self._sums, self._moves, self._before[...] = {}, {}, self._buffers
        return [self._watched(one, part, samples) for one, part in zip(microbatches, self.turns.own, strict=True)]

    def _watched(self, microbatch: Microbatch, part: int | None, samples: int) -> Microbatch:
        def loss(output: Any) -> Scored:
            scored = microbatch.loss(output)
            if part is not None:
                self._sums[part] = float(scored.loss_sum), float(scored.score_sum)
            return scored

        def passed(layers: int, back: bool) -> None:
            microbatch.passed(layers, back)
            if self._buffers.size and not back:  # every part starts from the statistics of the last step
                if part is not None and microbatch.samples:
                    move = (self._buffers.astype(np.float64) - self._before) * (microbatch.samples / samples)
                    self._moves[part] = self._moves.get(part, 0.0) + move
                self._buffers[...] = self._before

        return microbatch._replace(loss=loss, passed=passed)

    def end(self) -> tuple[float, float]:
        """Move the running statistics by the mean of all parts, and return the sums of loss and score. Collective."""
        if self._buffers.size:
            self._buffers += sum_of_parts(self._mesh["data"], self._moves, self.turns.parts, self._buffers.size)
        loss_sum, score_sum = sum_of_parts(self._mesh.world, self._sums, self.turns.parts, 2).tolist()
        return loss_sum, score_sum
