"""Continue training on the living virtual ranks after interconnect faults, or report why that is impossible.

A strategy lists the kinds of faults that it survives in `outlives`. A crashed rank stops learning, and its messages are
dropped. But its program continues, since evaluations and checkpoints need all ranks: see engines/virtual/silence.py.
For these it holds the mean of the living ranks' models, so the mean over all ranks equals the mean over the living.

After a crash with `lasting` a rank returns with all that it had: model, optimiser, statistics, and its share of
push-sum. For that, each step that begins during the crash is void: the rank is not heard in it, and undoes it.
"""

from collections.abc import Collection
from math import inf
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.messages.rank_names import numbered
from mpitrain.collectives.graph_weights import both_ways, tree_from
from mpitrain.engines.agreement import rows
from mpitrain.errors import Deadlock
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.strategies.catalogue import COMPRESSED, STRATEGIES
from mpitrain.parallel.strategies.mixing import mixing_of
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Strategy
from mpitrain.training.replica import Replica
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.engines.virtual.job import Job

FAULTS = {"lose": "lost messages", "crash": "a crashed rank", "cut": "a cut link"}
ALL_CRASHED = "all ranks have crashed: no model is left"
CRASHED, RETURNED = 1, 2

NOTICE = 8
"""The number of steps from the detection that a crash or a cut has begun or ended, until all ranks act on it."""


def survivors_of(
    job: "Job", mesh: Mesh, replica: Replica, strategy: Strategy, has_own_step: bool
) -> "Survivors | None":
    """Return a learner's `Survivors`; None if the faults of the `job` will end the training."""
    if stops := _why_it_stops(job, mesh, strategy.between_replicas, has_own_step):
        job.shield(stops)
        return None
    return Survivors(mesh.world, strategy, replica.buffers, job)


def _name_of(strategy: object) -> str:
    """Return the name of a strategy for error messages."""
    names = {home.partition(":")[2]: name for name, home in (*STRATEGIES.homes.items(), *COMPRESSED.homes.items())}
    name = names.get(type(strategy).__name__, type(strategy).__name__)
    return f"{name} with a compressor" if hasattr(strategy, "compressor") else name


def _cannot_outlive(strategy: object, kinds: Collection[str]) -> str:
    faults = " or ".join(text for kind, text in FAULTS.items() if kind in kinds)
    return f"the strategy {_name_of(strategy)} cannot go on after {faults}; gossip, dpsgd and sgp can"


def _why_it_stops(job: "Job", mesh: Mesh, strategy: Strategy, has_own_step: bool) -> str:
    """Return the reason why the learner survives none of the job's faults; "" if it survives some."""
    name, kinds = _name_of(strategy), {fault.kind for fault in job.silence.faults}
    if kinds.isdisjoint(getattr(strategy, "outlives", ())):
        return _cannot_outlive(strategy, kinds)
    if job.silence.lost_share(ever=True) > (most := strategy.traits.most_lost):
        return f"the strategy {name} is unstable if more than {100 * most:g} % of the messages are lost; use gossip"
    if (mixing := mixing_of(strategy)) is not None and mixing.average:
        return f"{name}(average=...) takes the mean of all ranks, which needs every message; omit average"
    if mesh.sides["data"] < mesh.world.size:
        return f"{name} goes on after faults only with one rank for each replica"
    if has_own_step:
        return "a StepTrainer cannot go on after faults; a Trainer can"
    if job.silence.wait is None:
        return f'{name} goes on after faults if the interconnect has a wait, such as gossip_wait = "5 ms"'
    return ""


def _without_way_back(edges: set[tuple[int, int]]) -> set[tuple[int, int]]:
    """Return the edges of a directed graph from whose target no path leads to their source."""
    found = set[tuple[int, int]]()
    while edges:
        part = set.intersection(*(set(tree_from(min(edges)[0], neighbours)) for neighbours in both_ways(edges)))
        found |= {(source, target) for source, target in edges if (source in part) != (target in part)}
        edges = {edge for edge in edges if part.isdisjoint(edge)}
    return found


class Survivors:
    """The record of the living ranks of a `job`, which keeps crashed ranks out of a learner's results.

    Attributes:
        is_alive: Whether this rank counts in the results: a crash has not undone its last step.
        living: The number of living ranks at the last `stand_in`.
    """

    def __init__(self, world: World, strategy: Strategy, buffers: Any, job: "Job"):
        assert isinstance(strategy, OwnModels)
        self._world, self._strategy, self._buffers = world, strategy, buffers
        self._job, self._members = job, world.members  # type: ignore[attr-defined]
        self._rank = job.ranks[self._members[world.rank]]
        self.is_alive, self.living = True, world.size
        self._at_crash: tuple[dict[str, Array], Array] | None = None  # the state and the buffers with which it returns
        self._last_model: np.ndarray | None = None  # of a crashed rank
        self._has_stood_in = True  # since the last step
        self._checked: list[bool] = []  # which faults had begun when the graph was last checked
        self._changes = 0  # of the graph, on which this rank has acted

    def before_step(self) -> None:
        """Give a rank that may return the state that it had at its crash. Make the step void if that crash goes on."""
        job, rank = self._job, self._rank
        self._restore()
        self._at_crash = None
        if rank.retired is None or not rank.may_return:
            return
        # Without a living rank to set their pace, the steps would run out in no time.
        if job.kernel.now < (first_back := min(map(job.silence.back_at, self._members))) < inf:
            job.kernel.sleep(first_back)
            job.recover(rank)
        if rank.retired is not None:
            rank.in_void_step = True
            self._set_aside()

    def _set_aside(self) -> None:
        """Copy this rank's state for its return."""
        state = self._strategy.own_state() | OwnModels.own_state(self._strategy)  # sgp's is scaled, for checkpoints
        self._at_crash = {name: array.copy() for name, array in state.items()}, self._buffers.copy()

    def _restore(self) -> None:
        """Go back to the state that was set aside, if there is one."""
        if self._at_crash is not None:
            state, self._buffers[...] = self._at_crash
            self._strategy.load_state(state)

    def after_step(self, done: int) -> None:
        """Handle the faults that are known after `done` steps. Undo the step if this rank has crashed.

        Raises:
            Deadlock: A fault has begun that the strategy does not survive.
        """
        self._has_stood_in = False
        silence = self._job.silence
        for fault in silence.faults:
            if fault.kind not in self._strategy.outlives and fault.at <= self._job.kernel.now:  # type: ignore[operator]
                raise Deadlock(f"{fault}: {_cannot_outlive(self._strategy, [fault.kind])}")
        holding = [fault.holds_at(self._job.kernel.now) for fault in silence.faults]
        if self._world.rank == 0 and holding != self._checked:
            self._checked = holding
            self._check_graph()
        self._restore()
        changes = silence.known_changes()
        if changes > self._changes and done >= silence.agreed_steps.setdefault(changes, done + NOTICE):
            self._changes = changes
            self._strategy.forget_neighbours()
            if self._rank.in_void_step:
                self._set_aside()
        if self._rank.may_return:
            self.is_alive, self._rank.in_void_step = not self._rank.in_void_step, False
            self._job.recover(self._rank)
        if self._rank.may_return or self._rank.retired is None:
            return
        if self._last_model is None:
            self.is_alive, self._last_model = False, self._strategy.masters.copy()
        self._strategy.masters[...] = self._last_model
        self._strategy.publish()

    def stand_in(self) -> None:
        """Give each crashed rank the mean of the living ranks' models and running statistics. Collective."""
        if self._has_stood_in:
            return
        self._has_stood_in = True
        self._count_living()
        if not self.living:  # then those count that will return
            self.is_alive = self._job.silence.back_at(self._rank.number) < inf
            self._count_living()
        if not self.living:
            raise Deadlock(ALL_CRASHED)
        self._replace_if_crashed(self._buffers)
        self._strategy._stand_in(self._replace_if_crashed)
        if not self.is_alive:
            self._last_model = self._strategy.masters.copy()

    def _count_living(self) -> None:
        self.living = int(self._world.allreduce(np.array([int(self.is_alive)]))[0])

    def _replace_if_crashed(self, array: np.ndarray) -> np.ndarray:
        """Return the mean of the living ranks' arrays, and write it into `array` on crashed ranks. Collective."""
        mean = (
            self._world.allreduce(array.copy() if self.is_alive else namespace(array).zeros_like(array)) / self.living
        )
        if not self.is_alive:
            array[...] = mean
        return mean

    def _check_graph(self) -> None:
        """Raise `Deadlock` if the faults have cut the strategy's graph for ever, so that the models cannot agree."""
        from mpitrain.engines.virtual.lossy_gossip import weights_of_rounds

        job = self._job
        members = self._members
        back = [job.silence.back_at(member) for member in members]
        living = {rank for rank, member in enumerate(members) if job.ranks[member].retired is None or back[rank] < inf}
        if not living:
            raise Deadlock(ALL_CRASHED)
        if (mixing := mixing_of(self._strategy)) is None:
            return
        graph = mixing.graph
        rounds = weights_of_rounds(graph, len(members))
        pushes = mixing.pushes  # where a graph is directed, its weights vanish during a cut
        can_heal = all(one.means and (not pushes or one.heard == one.sent) for one in rounds)

        def is_open(source: int, target: int) -> bool:
            cuts = job.silence.cut_by(job.fabric.route(members[source], members[target]).links)
            return target in living and all(can_heal and fault.lasting for fault in cuts)

        edges = {(rank, peer) for one in rounds for rank in living for peer in one.sent[rank] if is_open(rank, peer)}
        for neighbours in both_ways(edges):
            if apart := sorted(living.difference(tree_from(min(living), neighbours))):
                raise Deadlock(
                    f"at {float(job.kernel.now):g} s the faults have cut {numbered(apart)} off from rank {min(living)} "
                    f"in the graph {graph.name}, so their models cannot agree; use a graph with more edges"
                )
        if pushes:  # a rank that gives and gets nothing back would lose all its weight
            away = {rank for rank in living if job.kernel.now < back[rank] < inf}
            left = {edge for edge in edges if away.isdisjoint(edge)}
            job.silence.one_way -= {pair for pair in job.silence.one_way if pair[0] in members}
            job.silence.one_way |= {(members[source], members[target]) for source, target in _without_way_back(left)}

    def summary(self) -> dict[str, Any]:
        """Return the effects of the faults, in the format of summary.json. Collective."""
        self.stand_in()
        world, strategy, silence = self._world, self._strategy, self._job.silence
        is_away = not self.is_alive or self._at_crash is not None
        fates = rows(world, np.array([CRASHED if is_away else RETURNED if self._rank.has_returned else 0]))
        ranks = {"crashed_ranks": np.flatnonzero(fates == CRASHED).tolist()}
        if RETURNED in fates:
            ranks["returned_ranks"] = np.flatnonzero(fates == RETURNED).tolist()
        drift = None
        if (mixing := mixing_of(strategy)) is not None and (sums := mixing.running_sums) is not None:
            moved = sums.moved[len(sums.moved) - len(strategy.masters) :].copy()
            if (of_both := getattr(strategy, "sums_of_both", None)) is not None:
                moved += of_both.moved[: len(moved)]
            world.allreduce(moved)
            drift = float(
                np.linalg.norm(to_host(moved))
                / (np.linalg.norm(to_host(world.allreduce(strategy.masters.copy()))) or 1)
            )
        counts = {f"{fate}_messages": silence.counts[fate] for fate in ("arrived", "lost", "silenced")}
        return {**ranks, **counts, "drift": drift}
