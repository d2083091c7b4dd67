"""DiLoCo: ranks train by themselves for long, with an optimiser of their own. What they have learnt on average is the
gradient of an outer optimiser, Nesterov's, which moves the model from which all go on.

    difference = start - mean of all models
    velocity   = momentum * velocity + difference
    start      = start - outer_lr * (difference + momentum * velocity)

The paper's momentum of 0.9 overshoots in the first rounds, and coasts on when the schedule ends. So by default outer_lr
is 1, and the rest suits the round r and the number k of replicas. `peak` is the schedule's highest rate so far.

    full       = 1 - 1 / min(r^(2/3), k, 10)                grows as far as the mean of k changes bears it
    momentum   = full * min(1, 12 * lr / peak)              fades when local steps can no longer undo an overshoot
    boost      = min(k^2, 8, max(1, 100 / r - 1))           a run of few rounds must still learn in its last ones
    local rate = min(boost * lr, (1 - full / 2) * peak)     long rounds do not bear a high momentum at the peak rate

So no step has more than the schedule's peak rate, and one replica trains as it would without DiLoCo. The constants are
measured: see benchmarks/diloco_rounds.py.

The model is exchanged in fragments, one after the other, and each travels while the next step is computed. What a rank
learns in that step is kept. Fragments are cut from the whole model, so they are the same on any mesh.

With a graph, no rank hears all others (NoLoCo). Each has a start of its own, and each outer step is a round of gossip:

    velocity   = momentum * velocity + mean of (start - model) + gamma / outer_lr * (start - mean of start)
    start      = start - outer_lr * velocity

Both means are over the neighbours, and travel as one vector.

    Douillard et al., DiLoCo: distributed low-communication training of language models, 2023
    Douillard et al., Streaming DiLoCo with overlapping communication, 2025
    Kolehmainen et al., NoLoCo: no-all-reduce low communication training method for large models, 2025
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.engines.agreement import from_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import drop_tiny
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.pieces import fragments_of, whole_of
from mpitrain.parallel.strategies.from_start import FromStart
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import Work, World

OUTER_LR = 0.7
MOMENTUM = 0.9
MOMENTUM_ON_A_GRAPH = 0.5
"""The settings of the two papers. An argument that is this very object has been omitted."""

TRIED_GAMMAS = 0.75, 0.6, 0.45, 0.3


class Settings(NamedTuple):
    """The learning rate of a local step, and the rate and the momentum of an outer step."""

    local_lr: float
    outer_lr: float
    momentum: float


class DiLoCo(FromStart):
    """Streaming DiLoCo: local steps, and an outer optimiser with Nesterov momentum on the mean change of the models.

    The model is cut into `fragments`, and each is exchanged once in `every` steps. With `compress`, the whole model is
    exchanged at once, and the ranks wait for it. With a `graph`, the outer step is a gossip, in which `gamma` pulls
    the ranks together; if 0, the graph decides it.

    By default, it follows `adapted_settings`. With `outer_lr`, `momentum`, `compress` or a `graph`, the outer
    optimiser is constant, and the local steps have the schedule's rate.

    Attributes:
        adapts: Whether it follows that default.
        peak_lr: The schedule's highest rate so far.
    """

    collectives = ("allreduce",)
    kept: tuple[str, ...] = ("start", "velocity", "sent", "message", "peak_lr")
    traits = Traits(more_vectors=4)
    recipe: ClassVar[Mapping[str, Any]] = {"optimiser": "adamw", "lr": 1e-3, "weight_decay": 0.01}

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 20,
        fragments: int = 4,
        outer_lr: float = OUTER_LR,
        momentum: float = MOMENTUM,
        graph: GraphLike = "",
        gamma: float = 0.0,
        algorithm: str = "auto",
        compress: Callable[[Layout, int], Compressor] | None = None,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.every = every
        self.outer_lr = outer_lr
        self.momentum = momentum
        self.adapts = outer_lr is OUTER_LR and momentum is MOMENTUM and compress is None and not graph
        self.peak_lr = 0.0
        self._keep_start()
        self.velocity = self.masters * 0
        self.sent = self.masters.copy()  # this rank's model when its fragments set out
        self._anchors += ("sent",)
        self.message = world.empty(layout.count, self.masters.dtype)
        self.message[...] = 0
        if compress is not None:
            self.feedback = ErrorFeedback(world, compressor_for(compress, layout, world.rank), self.masters)
        count = 1 if compress is not None else min(fragments, every, max(1, whole_of(layout).size))
        self.fragments = fragments_of(layout, count)
        self._gossip = outer_graph(graph, world.size, algorithm) if graph else None
        if self._gossip is None:
            self.weighs = "exchange"
            self._plans_of = [
                [world.plan("allreduce", self.message[span], op="mean", algorithm=algorithm) for span in spans]
                for spans in self.fragments
            ]
            self.plans = [plan for plans in self._plans_of for plan in plans]
        elif compress is None:
            self.graph_name = self._gossip.name
            self.collectives = ("gossip",)
            self.momentum = MOMENTUM_ON_A_GRAPH if momentum is MOMENTUM else momentum
            self.gamma = gamma or _stable_gamma(self._gossip, world, self.momentum, outer_lr)
        else:
            raise UsageError(f"diloco(graph={self._gossip.name}): expected the compressor topk, or none", agreed=True)
        self._under_way: list[Work] = []
        self._pulls: list[Array] = []  # of the fragment under way; loaded weights may replace `start` meanwhile
        self._is_new = True  # it has not taken the step before the next one

    def begin(self, step: int) -> None:
        super().begin(step)
        if self._is_new and self._due(step) is not None and (self.feedback is None or not self.message.any()):
            self._set_out(step)  # once more, since the stored run may have had other fragments or another period
        self._is_new = False

    @property
    def has_exchanged(self) -> bool:
        return self._due(self.number) is not None

    def learn(self, lr: float) -> bool:
        self.peak_lr = max(self.peak_lr, lr)
        settings = Settings(lr, self.outer_lr, self.momentum)
        if self.adapts:
            settings = adapted_settings(lr, self.peak_lr, max(1, math.ceil(self.number / self.every)), self._replicas)
        moved = super().learn(settings.local_lr)
        with self.exchanging():
            if (fragment := self._due(self.number)) is not None:  # it set out a step ago
                self._arrive(fragment, settings)
            if self._due(self.number + 1) is not None:
                self._set_out(self.number + 1)
        return moved

    def _due(self, step: int) -> int | None:
        """The fragment that sets out before this step, if there is one."""
        into = step % self.every
        count = len(self.fragments)
        number = -(-into * count // self.every) % count
        return number if step > 0 and number * self.every // count == into else None

    @property
    def _replicas(self) -> float:
        """The number of equal replicas whose mean would be as noisy as the weighted mean of these."""
        weights = self.weights_of_replicas
        return self.world.size if weights is None else self.world.size / float(np.mean(weights**2))

    @property
    def _pull(self) -> float:
        """The factor with which a rank's distance from its neighbours counts as a difference."""
        return self.gamma / self.outer_lr if self.outer_lr else 0.0

    def _set_out(self, step: int) -> None:
        """Start to exchange the fragment that is due before this `step`."""
        fragment = self._due(step)
        assert fragment is not None
        self._pulls = []
        if self._gossip is None:  # else the pull brings the starts together
            self._join_starts(self.fragments[fragment])
        for span in self.fragments[fragment]:
            self.sent[span] = self.masters[span]
            self.message[span] = self.start[span] - self.sent[span]
            self._weigh(self.message[span])
            if self._gossip is not None:
                self._pulls.append(self._pull * self.start[span])
                self.message[span] -= self._pulls[-1]
                work = self.world.start_gossip(self.message[span], step // self.every, algorithm=self._gossip)
                self._under_way.append(work)
        if self.feedback is not None:
            self.feedback.average(self.message)
        elif self._gossip is None:
            self._under_way = [plan.start() for plan in self._plans_of[fragment]]

    def _arrive(self, fragment: int, settings: Settings) -> None:
        """The outer step; this rank's model goes on from there with what it has learnt meanwhile."""
        self._settle()
        for span in self.fragments[fragment]:
            difference = self.message[span]
            velocity = self.velocity[span]
            start = self.start[span]
            if self._gossip is not None:
                difference += self._pulls.pop(0)
            outer_step(start, velocity, difference, settings.outer_lr, settings.momentum, nesterov=self._gossip is None)
            self.masters[span] += start - self.sent[span]
            if self.feedback is not None:
                difference[...] = 0  # so that no resume takes it again

    def _settle(self) -> None:
        """What is under way has arrived."""
        while self._under_way:
            self._under_way.pop(0).wait()

    def own_state(self) -> dict[str, Array]:
        self._settle()
        return super().own_state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        self._settle()
        super().load_state(state)
        self._is_new = True

    def close(self) -> None:
        self._settle()
        super().close()


def adapted_settings(lr: float, peak_lr: float, number: int, replicas: float) -> Settings:
    """Return DiLoCo's default settings at one point of a run; the formulas are at the top of this file.

    Args:
        lr: The schedule's rate of this step; for an outer step, that of the step that follows it.
        peak_lr: The schedule's highest rate so far.
        number: The number of the round, from 1.
        replicas: The number of replicas, 1 or more. With unequal weights, 1 over the sum of their squared shares.
    """
    full = 1 - 1 / min(math.pow(number, 2 / 3), replicas, 10)
    boost = min(replicas**2, 8, max(1, 100 / number - 1))
    peak_lr = max(lr, peak_lr)
    fading = min(1, 12 * lr / peak_lr) if peak_lr else 0
    return Settings(min(boost * lr, (1 - full / 2) * peak_lr), 1.0, fading * full)


def outer_step(
    start: Array, velocity: Array, difference: Array, lr: float, momentum: float, nesterov: bool = True
) -> None:
    """Move `start` and `velocity` in place by a step of SGD with momentum, whose gradient is the `difference`."""
    velocity *= momentum
    velocity += difference
    drop_tiny(velocity)
    start -= lr * (difference + momentum * velocity if nesterov else velocity)


def outer_graph(graph: GraphLike, size: int, algorithm: object) -> Algorithm:
    """Return the gossip of the outer steps of `size` replicas. Raise `UsageError` if it cannot be used."""
    from mpitrain.analysis.consensus import checked_graph, takes_means

    found = checked_graph(graph, size)
    if algorithm != "auto":
        raise UsageError(f"diloco(graph={found.name}): it takes no allreduce; omit the algorithm", agreed=True)
    if not takes_means(found, size):
        expected = "expected rounds of mean_of, or the strategy sgp"
        raise UsageError(f"diloco(graph={found.name}): its ranks do not take means; {expected}", agreed=True)
    return found


def _stable_gamma(graph: Algorithm, world: World, momentum: float, outer_lr: float) -> float:
    """Return 1 for a fixed, undirected graph, as in NoLoCo. Else return less, so that it is stable. Collective.

    A directed graph has complex eigenvalues. They lie in a disc, which times gamma must fit into the ellipse in which
    momentum converges. That has the semi-axes 1 + momentum and 1 - momentum. Rounds that change act like such a graph.
    Few graphs reach that bound, and on unequal data the models stay 1 / gamma apart. So rank 0 tries larger values.
    """
    program = graph.schedule(world.size).program(world.rank)
    is_directed = any({one.peer for one in step.send} != {one.peer for one in step.recv} for step in program)
    own = np.array([is_directed or len(program) > 1, max((len(step.recv) for step in program), default=0)])
    is_careful, heard = world.allreduce(own, "max").tolist()
    if not is_careful:
        return 1.0
    bound = min(1.0, (1 + 1 / heard) * (1 - momentum) ** 2 / (1 + momentum))
    return max(bound, from_rank_0(world, partial(_tried_gamma, graph, world.size, momentum, outer_lr)))


def _tried_gamma(graph: Algorithm, size: int, momentum: float, outer_lr: float) -> float:
    """Return the largest of `TRIED_GAMMAS` of which 4/3 are still stable; 0 if there is none."""
    from mpitrain.analysis.consensus import is_stable, mixes_of

    def step(gamma: float, learnt: float, mix: Callable[..., Array], starts: Array, velocities: Array) -> None:
        velocities *= momentum
        velocities += gamma * starts + (outer_lr * learnt - gamma) * mix(starts)
        starts -= velocities

    mixes = mixes_of(graph, size)
    for gamma in TRIED_GAMMAS:  # the local steps go from none to all of the way to the minimum
        if all(is_stable(mixes, size, partial(step, 4 / 3 * gamma, learnt)) for learnt in (0.0, 1.0)):
            return gamma
    return 0.0
