"""What a run does about wrong hardware: when it compares its ranks (checks/hardware.py), and what follows.

They are compared before each evaluation, checkpoint and snapshot. So no state is kept that has not passed, and the
newest one is always one to go back to.
"""

from collections.abc import Callable
from typing import NoReturn

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.base.messages.log import logger
from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import first_rank, first_text
from mpitrain.errors import UsageError, WrongBits
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.lifeline import tell
from mpitrain.nn.container import descendants
from mpitrain.parallel.strategies.strategy import drifting_algorithm
from mpitrain.training.checks.hardware import MOST_BLAMED, REPEATS, Comparisons, Dissent, ask_for_restart
from mpitrain.training.checks.readings import is_rough
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.world import World

SAME_START = "one model; draw them with one seed, and make each write into them on all ranks"

CHECK_MEMORY = "check the memory there, and code that changes them on some ranks"

CHECK_CORES = "check the processors there"

ROUNDING = 1e-2
"""Copies of a parameter that differ by less may have been computed by other processors, or summed in another order."""

DRIFT = 1e-4
"""Replicas that differ by less of their norm may only add in different orders. In 16 bits, `ROUNDING` holds."""


class HardwareChecks:
    """The comparisons of a run. Only an `attempt` of --survive compares its cores, and goes on after a fault.

    `before_end` is called on all ranks before a fault ends them. Ranks `may_differ` by design, unless options say all
    that they do.
    """

    def __init__(self, trainer: BaseTrainer, attempt: Attempt | None, before_end: Callable[[], None], may_differ: bool):
        self._trainer, self._survives, self._before_end = trainer, attempt is not None, before_end
        self._comparisons = Comparisons(trainer, keeps_gradients=may_differ)
        self._may_differ = may_differ
        networks = trainer.bound_learners.values()
        parts = [
            (one.strategy.between_replicas, one.update.plain, getattr(one.strategy.feedback, "compressor", one))
            for one in networks
        ]
        self._has_own_update = not all(is_ours(type(part)) for some in parts for part in some)
        has_one_model = trainer.strategy.alike or not self._has_own_update  # or our strategies make one of several
        is_asked = attempt is not None and attempt.compares_cores
        self._compares_cores = is_asked and has_one_model and self._comparisons.can_compare_cores
        self._can_move_hosts = (
            attempt is not None and attempt.names_hosts and trainer.world.node_size < trainer.world.size
        )
        self._passed = -1  # the step

    def check(self, cores: bool = True) -> None:
        """Compare replicas, copies and `cores`, once for a step. Raise `WrongBits` on all ranks if they differ."""
        step = self._trainer.done
        if self._passed == step:
            return
        self._trainer._compare_rates()
        self.check_replicas()
        if not self._trainer.partition.complete:
            self._check_copies()
        if cores and self._compares_cores:
            self._check_cores()
        self._passed = step

    def check_replicas(self) -> None:
        """Compare what the replicas hold. Raise on all ranks if it differs, unless their own sums round differently."""
        trainer = self._trainer
        if (found := self._comparisons.of_replicas()) is None:
            return
        line = f"step {trainer.done}: the parameters or the optimiser's state of {found} differ from {_others(found)}"
        drifts = any(drifting_algorithm(one.strategy) for one in trainer.bound_learners.values())
        if not self._has_own_update and first_rank(trainer.world, drifts) is None:
            self._end("bits", found, line, CHECK_MEMORY)
        self._compares_cores = False
        if (distance := self._distance()) > (ROUNDING if is_rough(trainer.precision) else DRIFT):
            self._before_end()
            remedy = "let a custom strategy or optimiser compute the same on all, or give the strategy alike = False"
            if not self._has_own_update:
                remedy = "take an allreduce for which `mpitrain prove` says `alike yes`"
            raise UsageError(f"{line}, by {distance:.1g} of their size, expected one model; {remedy}", agreed=True)

    def _distance(self) -> float:
        """Return the largest distance of a replica's parameters from those of the first, by their norm. Collective."""
        trainer, distance = self._trainer, 0.0
        for learner in (one for one in trainer.bound_learners.values() if one.is_replicated):
            own = np.array(to_host(learner.strategy.masters), float)
            first = trainer.mesh[learner.partition.sides.same_state].bcast(own.copy())
            distance = max(distance, float(np.linalg.norm(own - first) / (np.linalg.norm(first) or 1.0)))
        return float(trainer.world.allreduce(np.array([distance]), "max")[0])

    def _check_copies(self, at_start: bool = False) -> None:
        """Compare the copies of parameters within each replica. End the run, unless they differ by rounding."""
        trainer, learner, world = self._trainer, self._trainer.main_learner, self._trainer.world
        distance, name = learner.copies(learner.partition.sharings).farthest(learner.strategy.masters)
        if not (most := world.allreduce(np.array([distance]), "max")[0]):
            return
        where = first_text(world, f"{name} on rank {world.rank}" if distance == most else "")
        line = f"step {trainer.done}: the copy of {where} differs from the first by {most:.1g} of its size"
        if most > ROUNDING and at_start:
            raise UsageError(f"{line}, expected {SAME_START}", agreed=True)
        if most > ROUNDING:
            self._before_end()
            raise WrongBits(f"{line}, expected the same bits, so this state is not saved; {CHECK_MEMORY}")
        self._warn(f"{line}; the training goes on, and all copies follow the first")
        learner.hold_copies_together(every=True)
        learner.unify_copies()

    def check_at_start(self) -> None:
        """Refuse a program whose ranks begin with different weights; see whether its cores compare. Collective."""
        if self._may_differ:
            if self._comparisons.of_replicas() is not None and not self._trainer.done and self._distance() > 0:
                raise UsageError(f"the ranks begin with different weights, expected {SAME_START}", agreed=True)
            if not self._trainer.partition.complete:
                self._check_copies(at_start=True)
            if self._compares_cores:
                self._check_cores(at_start=True)

    @property
    def _has_own_model(self) -> bool:
        """Whether a pass runs code of the program."""
        loss, layers = self._trainer.replica.objective, descendants(self._trainer.model)
        return not (loss.is_built_in and all(is_ours(type(one)) for _, one in layers))

    def _check_cores(self, at_start: bool = False) -> None:
        """Compare the cores, and let `run` hear of a difference that lasts, unless the program is its cause.

        A program's model may depend on the rank. So `run` then first sees whether the difference follows the host.
        Where it cannot, a model of built-in layers that has agreed at the start is taken to have a wrong core.
        """
        trainer, (found, is_telling) = self._trainer, self._comparisons.of_cores()
        if found is None:
            return
        line = f"step {trainer.done}: the results of {found} for one microbatch differ from {_others(found)}"
        if is_telling and found.repeats < (REPEATS // 2 if self._has_own_model else 1):
            again = f"that came again in {found.repeats} of {REPEATS} repeats, so no host is blamed"
            return self._warn(f"{line}; {again}; if the model draws no random numbers, {CHECK_CORES}")
        if is_telling and len(found.ranks) <= MOST_BLAMED:
            if self._may_differ and found.outvoted and self._can_move_hosts:
                self._before_end()
                ask_for_restart(trainer.world, "results", found.ranks, line)
            if not at_start and not (self._may_differ and found.outvoted and self._has_own_model):
                doubt = " (unless the model's own code depends on the rank)" * self._has_own_model
                self._end("core", found, line + doubt, CHECK_CORES)
        self._compares_cores = False
        if trainer.world.rank == 0:
            tell("acquitted")
        self._warn(f"{line}; the model may depend on the rank or on random numbers, so cores are no longer compared")

    def _warn(self, line: str) -> None:
        if self._trainer.world.rank == 0:
            logger.warning("%s", line)

    def _end(self, cause: str, found: Dissent, line: str, remedy: str) -> NoReturn:
        self._before_end()
        end_over(self._trainer.world, self._survives, cause, found, line, remedy)


def end_over(world: World, survives: bool, cause: str, found: Dissent, line: str, remedy: str) -> NoReturn:
    """Let `run` start the ranks again, if the job `survives`; or else raise `WrongBits`. Collective."""
    if survives and (found.outvoted or found.voters == 2) and len(found.ranks) <= MOST_BLAMED:
        ask_for_restart(world, cause, found.ranks, line)
    raise WrongBits(f"{line}, expected the same bits, so this state is not saved; {remedy}")


def _others(found: Dissent) -> str:
    return "those of the other replicas" if found.outvoted else "each other"
