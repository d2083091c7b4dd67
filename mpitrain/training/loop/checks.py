"""What a run does about wrong hardware: when it compares its ranks (trainer/hardware.py), and what follows.

They are compared before each evaluation, checkpoint and snapshot. So no state is kept that has not passed, and the
newest one is always one to go back to.
"""

import json
import time
from collections.abc import Callable
from typing import NoReturn

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import differs, first_rank, first_text, from_rank_0, text_of
from mpitrain.errors import WrongBits
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.lifeline import tell
from mpitrain.launch.times import TIMES
from mpitrain.nn.container import descendants
from mpitrain.parallel.mesh import REPLICAS
from mpitrain.training.description.changes import stored
from mpitrain.training.trainer.assembly import drifting_algorithm
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.trainer.hardware import REPEATS, Comparisons, Dissent
from mpitrain.world import World

MOST_BLAMED = 64
"""Ranks. If more differ at one time, the hardware is not the cause."""


SAME_RATES = "if lr reads a clock or a rank's own loss, broadcast its result"

CHECK_MEMORY = "check the memory there, and code that changes them on some ranks"

CHECK_CORES = "check the processors there"

ROUNDING = 1e-2
"""Copies of a parameter that differ by less may have been computed by other processors, or summed in another order."""


class HardwareChecks:
    """The comparisons of a run. Only an `attempt` of --survive compares its cores, and goes on after a fault.

    `before_end` is called on all ranks before a fault ends them. Ranks `may_differ` by design, unless options say all
    that they do.
    """

    def __init__(self, trainer: BaseTrainer, attempt: Attempt | None, before_end: Callable[[], None], may_differ: bool):
        self._trainer, self._survives, self._before_end = trainer, attempt is not None, before_end
        self._comparisons = Comparisons(trainer, keeps_gradients=may_differ)
        self._may_differ = may_differ
        networks = trainer._learners.values()
        self._compares_replicas = True
        self._compares_rates = may_differ and trainer.strategy.alike
        parts = [
            (one.strategy._between_replicas, one.update.plain, getattr(one.strategy.feedback, "compressor", one))
            for one in networks
        ]
        self._has_own_update = not all(is_ours(type(part)) for some in parts for part in some)
        has_one_model = trainer.strategy.alike or not self._has_own_update  # or our strategies make one of several
        is_asked = attempt is not None and attempt.compares_cores
        self._compares_cores = is_asked and has_one_model and self._comparisons.can_compare_cores
        self._can_move_hosts = (
            attempt is not None and attempt.names_hosts and trainer.world.node_size < trainer.world.size
        )
        self._began_apart = False
        self._passed = -1  # the step

    def check(self, cores: bool = True) -> None:
        """Compare replicas, copies and `cores`, once for a step. Raise `WrongBits` on all ranks if they differ."""
        step = self._trainer.done
        if self._passed == step:
            return
        self.check_replicas()
        if self._compares_rates and self._rates_differ(self._trainer.world):
            self._compares_rates = False
            self._warn(f"step {step}: the ranks have had different learning rates; the training goes on; {SAME_RATES}")
        if not self._trainer.partition.complete:
            self._check_copies()
        if cores and self._compares_cores:
            self._check_cores()
        self._passed = step

    def check_replicas(self) -> None:
        """Compare what the replicas hold. Raise `WrongBits` on all ranks if it differs without a known cause."""
        if self._compares_replicas and (found := self._comparisons.of_replicas()) is not None:
            what = f"the parameters or the optimiser's state of {found}"
            self._compares_replicas = self._compares_cores = self._compares_rates = False
            self._judge_replicas(found, f"step {self._trainer.done}: {what} differ from {_others(found)}")

    def _judge_replicas(self, found: Dissent, line: str) -> None:
        """End the run over replicas that differ, unless they may do so by design."""
        trainer, world = self._trainer, self._trainer.world
        drifts = any(drifting_algorithm(one.strategy) for one in trainer._learners.values())
        if first_rank(world, drifts) is not None:  # the trainer has warned of that
            return
        if self._settings_differ() or self._began_apart:
            self._warn(f"{line}; the training goes on, since they began with different weights or settings")
        elif first_rank(world, self._rates_differ(trainer.mesh[REPLICAS])) is not None:
            self._warn(f"{line}; the training goes on, since they have had different learning rates; {SAME_RATES}")
        elif self._has_own_update:
            self._warn(f"{line}; the training goes on, since a custom strategy or optimiser may be the cause")
        else:
            self._end("bits", found, line, CHECK_MEMORY)

    def _check_copies(self, at_start: bool = False) -> None:
        """Compare the copies of parameters within each replica. End the run, unless a cause is known. Collective."""
        trainer, learner, world = self._trainer, self._trainer._main, self._trainer.world
        distance, name = learner.copies(learner.partition.sharings).farthest(learner.strategy.masters)
        if not (most := world.allreduce(np.array([distance]), "max")[0]):
            return
        where = first_text(world, f"{name} on rank {world.rank}" if distance == most else "")
        line = f"step {trainer.done}: the copy of {where} differs from the first by {most:.1g} of its size"
        if most > ROUNDING and not (at_start or self._settings_differ() or self._rates_differ(world)):
            self._before_end()
            raise WrongBits(f"{line}, expected the same bits, so this state is not saved; {CHECK_MEMORY}")
        self._warn(f"{line}; the training goes on, and all copies follow the first")
        learner.hold_copies_together(every=True)
        learner.unify_copies()

    def _settings_differ(self) -> bool:
        """Return whether the ranks have described different runs. Collective."""
        world, settings = self._trainer.world, json.dumps(stored(self._trainer.description))
        return first_rank(world, settings != text_of(world, settings)) is not None

    def _rates_differ(self, world: World) -> bool:
        """Return whether the ranks of a `world` have had different learning rates in any step. Collective."""
        return differs(world, self._trainer._rates_hash)

    def check_at_start(self) -> None:
        """Find out before the first step what a program lets differ between its ranks by design. Collective."""
        if self._may_differ:
            self._began_apart = self._comparisons.of_replicas() is not None
            if not self._trainer.partition.complete:
                self._check_copies(at_start=True)
            if self._compares_cores and not self._began_apart:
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
                _ask_for_restart(trainer.world, "results", found, line)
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
        _ask_for_restart(world, cause, found, line)
    raise WrongBits(f"{line}, expected the same bits, so this state is not saved; {remedy}")


def _ask_for_restart(world: World, cause: str, found: Dissent, line: str) -> None:
    """Let `run` start the ranks again. Return if it does not hear them, as behind a firewall. Collective."""
    report = f"wrong {cause} {','.join(map(str, found.ranks))} {line[:500]}"
    if from_rank_0(world, lambda: tell(report)):
        time.sleep(TIMES.verdict)


def _others(found: Dissent) -> str:
    return "those of the other replicas" if found.outvoted else "each other"
