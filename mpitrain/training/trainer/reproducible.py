"""--reproducible: the same bits on any number of ranks.

The global batch is cut into a fixed number of parts. A part is one microbatch on one rank, so its gradient has the same
bits wherever it is computed. What remains is to give every sum over the parts one order:

    gradients            in a fixed tree, on a rank and between ranks     parallel/fixed_tree.py
    their norm           as integers, whose sums have no order            ops/norm.py
    losses, statistics   one row for each part, which all ranks add       `sum_of_parts`
"""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.native import bfloat16_tiles
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.engines.agreement import different_texts, text_of
from mpitrain.engines.cores import instruction_set, limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.product_precision import Products
from mpitrain.parallel import Strategy
from mpitrain.parallel.fixed_tree import homes_of, nested
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.parallel.strategies.buckets import cut_buckets
from mpitrain.parallel.strategies.hybrid import Hybrid
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.parallel.tree_gradients import ShardedTreeAccumulator, TreeAccumulator
from mpitrain.training.batches import Batches, PartBatches, Totals, sum_of_parts
from mpitrain.training.description.run import Description
from mpitrain.training.trainer.passes import Passes, batches_of
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.analysis.sum_tree import Tree


def prepare(world: World, run: Description) -> None:
    """Refuse ranks of different kinds, and say what is replaced. Collective."""
    options = run.options
    found = different_texts(world, _arithmetic(options.precision))
    if len(found) > 1:
        raise UsageError(
            f"{run.given('reproducible')}: the ranks compute in different ways ({'; '.join(found)}), expected nodes "
            f"of one kind",
            agreed=True,
        )
    limit_blas_threads(1)  # its bits change with its threads
    if world.rank == 0:
        given = run.given("reproducible")
        parts = options.parts
        if (options.microbatches or 1) > 1:
            logger.warning(
                "%s: %s is not used: each of the %d parts is a microbatch", given, run.given("microbatches"), parts
            )
        if any(learner.network.sums_statistics for learner in run.learners):
            logger.warning("%s: batch norm takes the statistics of each of the %d parts alone", given, parts)


def _arithmetic(precision: str) -> str:
    """Return all that the bits of a part depend on in this process, such as "x86_64 avx2, int16"."""
    if precision == "bf16" and (tiles := bfloat16_tiles().name):
        return f"{instruction_set()}, {tiles}"
    return instruction_set(precision == "fp64") + (", int16" if Products(precision).on_integers else "")


def algorithm_for(strategy: Maker, mesh: Mesh, layout: Layout, side: str = "data") -> dict[str, Any]:
    """Return the strategy's arguments for an algorithm that sums in the fixed tree: the one that it names, or the best.

    `layout` is that of the whole network: all stages of a pipeline need the same tree. Collective.
    """
    kind = strategy.kind
    options = strategy.arguments
    world = mesh[side]
    collective = kind.collectives[0]
    asked = options.get("algorithm", "auto")
    if asked != "auto":
        tree_of([_found(collective, asked)], world, kind, asked)
        return {"algorithm": asked}
    nbytes = 4 * layout.count // max(1, len(cut_buckets(layout.units, options.get("bucket_bytes", 1 << 20), 4)))
    chosen = text_of(mesh.world, next(_suitable(collective, world, nbytes)))
    return {"algorithm": chosen} | ({"gather_algorithm": "auto"} if "allgather" in kind.collectives else {})


def _found(collective: str, algorithm: Any) -> Any:
    return find(collective, algorithm) if isinstance(algorithm, str) else algorithm


def _suitable(collective: str, world: World, nbytes: int) -> Iterator[str]:
    """Return the algorithms whose proof shows the tree, some twice: that of `auto` first, then by their cost."""
    from mpitrain.analysis.price.quick import claimed
    from mpitrain.analysis.sum_tree import sum_tree
    from mpitrain.tuning.cheapest import CLUSTER

    def has_tree(name: str) -> bool:
        found = find(collective, name)
        # One with parameters is left out: a world would fit them to its nodes.
        return isinstance(found, Algorithm) and not found.parameters and sum_tree(found, world.size) is not None

    def candidates() -> Iterator[str]:
        if world.size > 1:
            yield world.explain(collective, nbytes).algorithm
        cards = claimed(collective, world.size, (world.size,), 1, None)
        priced = filter(None, (one.terms() for one in cards if has_tree(one.name)))
        yield from (one.algorithm for one in sorted(priced, key=lambda one: one.seconds(nbytes, CLUSTER)))
        yield from CATALOGUE[collective]

    return filter(has_tree, candidates())


def tree_of(algorithms: list[Any], world: World, kind: Any, name: object) -> "Tree":
    """Return the tree in which all these algorithms add. Raise `UsageError` if they have none in common."""
    from mpitrain.analysis.sum_tree import sum_tree

    trees = {sum_tree(one, world.size) if isinstance(one, Algorithm) else None for one in algorithms}
    if len(trees) > 1 or None in trees:
        suitable = _suitable(kind.collectives[0], world, 1 << 20)
        names = {one for one in suitable if all(one in CATALOGUE[collective] for collective in kind.collectives)}
        raise UsageError(
            f"--reproducible: --algorithm {name} is not proved to sum in the fixed tree on {world.size} ranks, "
            f"expected {' or '.join(['auto', *sorted(names)])}",
            agreed=True,
        )
    return trees.pop()


def _tree_of_strategy(strategy: Strategy, making: Maker) -> "Tree":
    """Return the tree in which a strategy adds the gradients of its ranks."""
    found = [plan.found for plan in strategy.plans]  # type: ignore[attr-defined]
    # A stage on which nothing learns has no plans, but it must have the same parts as the others.
    found = found or [_found(strategy.collectives[0], making.arguments["algorithm"])]
    return tree_of(found, strategy.world, type(strategy), strategy.algorithms)


class ReproduciblePasses(Passes):
    """Passes over the parts of each step: their gradients, their losses, and what they add to the running statistics.

    `making` has made the strategy, with its algorithms. `turns` say which parts this rank has.
    """

    gradients: TreeAccumulator | ShardedTreeAccumulator

    is_reproducible = True

    def __init__(self, *arguments: Any, making: Maker):
        self._making = making
        super().__init__(*arguments)
        self.turns = self.gradients.turns
        self._buffers = self.replica.buffers
        self.instruction_set = _arithmetic(self.options.precision)
        self._before = self._buffers.copy()
        self._sums: dict[int, Any] = {}
        self._moves: dict[int, Any] = {}

    def _accumulator(self) -> TreeAccumulator | ShardedTreeAccumulator:
        strategy = self.strategy
        partition = self.partition
        parts = self.options.parts or 1
        if isinstance(strategy, Hybrid):
            makers = self._making.arguments
            inner = _tree_of_strategy(strategy.inner, makers["inner"])
            outer = _tree_of_strategy(strategy.outer, makers["outer"])
            home = homes_of(outer, range(parts))[self.mesh.at["data"]]
        else:
            inner = _tree_of_strategy(strategy, self._making)
            outer = 0
            home = range(parts)
        if not strategy.keeps_gradients:
            return ShardedTreeAccumulator(partition, strategy, inner, parts, home)
        multiple = partition.stage.world.size if len(partition.stage.parts) > 1 else 1
        return TreeAccumulator(partition, strategy, self.mesh[OWN_SAMPLES], nested(outer, inner), parts, multiple)

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        return batches_of(partial(PartBatches, turns=self.turns), samples, self.options, self.mesh, ignored)

    def _sum_over_samples(self) -> None:
        """Let batch norm see each part alone."""

    def _run_microbatches(self, microbatches: list[Microbatch], step: int, counted: Totals) -> None:
        self._sums = {}
        self._moves = {}
        self._before[...] = self._buffers
        turns = zip(microbatches, self.turns.own, strict=True)
        watched = [self._watched(one, part, counted.samples) for one, part in turns]
        super()._run_microbatches(watched, step, counted)

    def _watched(self, microbatch: Microbatch, part: int | None, samples: int) -> Microbatch:
        """Return a microbatch of a step of so many `samples`, so that its results are noted."""

        def scored(loss_sum: Any, score_sum: Any) -> None:
            if part is not None:
                self._sums[part] = float(loss_sum), float(score_sum)

        def passed(layers: int, back: bool) -> None:
            microbatch.passed(layers, back)
            if self._buffers.size and not back:  # every part starts from the statistics of the last step
                if part is not None and microbatch.samples:
                    move = (self._buffers.astype(np.float64) - self._before) * (microbatch.samples / samples)
                    self._moves[part] = self._moves.get(part, 0.0) + move
                self._buffers[...] = self._before

        return microbatch._replace(scored=scored, passed=passed)

    def summed(self, exchanged: Exchanged) -> Exchanged:
        """Move the running statistics by the mean of all parts, and sum their losses and scores. Collective."""
        exchanged = super().summed(exchanged)
        if self._buffers.size:
            self._buffers += sum_of_parts(self.mesh[OWN_SAMPLES], self._moves, self.turns.parts, self._buffers.size)
        loss_sum, score_sum = sum_of_parts(self.world, self._sums, self.turns.parts, 2).tolist()
        return exchanged._replace(loss_sum=loss_sum, score_sum=score_sum)
