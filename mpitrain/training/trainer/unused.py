"""Find the parameters that no backward of a step has reached, on any rank. Only modules can have such."""

from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np

from mpitrain.nn.container import descendants, joined, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.modules.module_backward import REACHED
from mpitrain.nn.modules.outline import own_parameters
from mpitrain.nn.selection import mixtures
from mpitrain.parallel.mesh import INSIDE
from mpitrain.training.trainer.passes import Passes

if TYPE_CHECKING:
    from mpitrain.nn.layers.experts import MixtureOfExperts


class UnusedParameters:
    """Tells the update of some `passes` which parameters of the whole `model` have no gradient, though not `frozen`."""

    def __init__(self, passes: Passes, model: Layer, frozen: frozenset[str]):
        replica = passes.replica
        strategy = passes.strategy
        self._replica = replica
        self._names = [name for name in passes.partition.whole.parameters if name not in frozen]
        self._ranks = passes.mesh[INSIDE] if strategy.of_own_samples and not strategy.alike else passes.world
        self._allreduce = passes.clock.timed(self._ranks.allreduce)
        self._idle = strategy.update.watch_idle(self._names, is_noisy=strategy.alike and strategy.feedback is not None)
        self._users = defaultdict[str, set[str]](set)  # for each parameter, its names in the layers of this rank
        owners = owners_of(model)
        for _, layer in descendants(replica.model):
            for name in (joined(layer.path, own) for own in own_parameters(layer)):
                self._users[owners.get(name, name)].add(name)
        self._held = set(replica.layout.parameters)
        for mixture in mixtures(replica.model).values():
            self._count_all_experts(mixture)
        self._missed: set[str] = set()
        self._reached = self._reached_here()

    def _count_all_experts(self, layer: "MixtureOfExperts") -> None:
        """Let a backward that reaches a mixture here reach the experts of other ranks, too, as it does on one rank.

        The rank of an expert cannot tell that itself if it has no samples.
        """
        here = {joined(layer.path, name) for name in own_parameters(layer)}
        users = here.intersection(self._names) or here
        for number in range(layer.experts):
            for name in {joined(layer.path, one.name) for one in layer.parameters_of(number)} - here:
                self._users[name] = users
                self._held.add(name)

    def _reached_here(self) -> np.ndarray:
        """Return 1 for each parameter that this rank has given a gradient, else 0. One more element is spare."""
        missed = self._missed
        held = self._held
        reached = [name in held and not (self._users[name] or {name}) <= missed for name in self._names]
        return np.array([*reached, 0], np.int32)

    def find(self) -> None:
        """Look at the backward passes since the last call. Collective for the ranks whose samples make one gradient."""
        reports = self._replica.missed
        terms = self._replica.terms
        missed: set[str] = set().union(*reports.values()) - reports.get(REACHED, set())
        if reports and missed != self._missed:  # a CUDA graph reports only while it is recorded
            self._missed = missed
            self._reached = self._reached_here()
        reports.clear()
        reached = self._reached
        if self._ranks.size > 1:
            reached[-1] = bool(terms.summands)  # so that most steps need no other exchange for their terms
            reached = self._allreduce(reached.copy(), "max")
            terms.have_none = None if reached[-1] else self._ranks
        self._idle.now = [name for name, has in zip(self._names, reached.tolist(), strict=False) if not has]

    def finds_any_or_terms(self) -> bool:
        """Do as `find`. Return whether a parameter is unused, or whether any rank has added a term to the loss."""
        self.find()
        terms = self._replica.terms
        return bool(self._idle.now) or (terms.have_none is None if self._ranks.size > 1 else bool(terms.summands))
