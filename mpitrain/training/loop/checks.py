"""What a run does about wrong hardware: when it compares its ranks (trainer/hardware.py), and what follows.

They are compared before each evaluation, checkpoint and snapshot. So no state is kept that has not passed, and the
newest one is always one to go back to.
"""

import time
from collections.abc import Callable
from typing import NoReturn

import numpy as np

from mpitrain.errors import WrongBits
from mpitrain.launch.lifeline import tell
from mpitrain.log import logger
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.assembly import drifting_algorithm, is_built_in
from mpitrain.training.trainer.hardware import Comparisons, Dissent

MOST_BLAMED = 64
"""Ranks. If more differ at one time, the hardware is not the cause."""

KILLED_WITHIN = 30.0
"""Seconds in which `run --survive` ends the ranks, once it has heard of wrong hardware."""


class HardwareChecks:
    """The comparisons of a run. Only one that `survives` compares its cores, and goes on after a fault.

    `before_end` is called on all ranks before a fault ends them.
    """

    def __init__(self, trainer: Trainer, survives: bool, before_end: Callable[[], None]):
        self._trainer, self._survives, self._before_end = trainer, survives, before_end
        self._comparisons = Comparisons(trainer)
        networks = trainer._by_network.values()
        self._compares_replicas = True
        parts = [
            (one.strategy, one.update.plain, getattr(one.strategy.feedback, "compressor", one)) for one in networks
        ]
        self._has_own_update = not all(is_built_in(type(part)) for some in parts for part in some)
        has_one_model = trainer.strategy.alike or not self._has_own_update  # or our strategies make one of several
        self._compares_cores = survives and has_one_model and self._comparisons.can_compare_cores
        self._passed = -1  # the step

    def check(self, cores: bool = True) -> None:
        """Compare the replicas, and the `cores`, once for a step. Raise `WrongBits` on all ranks if they differ."""
        step = self._trainer.done
        if self._passed == step:
            return
        if self._compares_replicas and (found := self._comparisons.of_replicas()) is not None:
            line = f"step {step}: the parameters or the optimiser's state of {found} differ from {_others(found)}"
            self._compares_replicas = self._compares_cores = False
            drifts = any(drifting_algorithm(one.strategy) for one in self._trainer._by_network.values())
            if not self._trainer.world.allreduce(np.array([int(drifts)]), "max")[0]:  # else the trainer has warned
                if not self._has_own_update:
                    self._end("bits", found, line, "check the memory there, and code that changes them on some ranks")
                self._warn(f"{line}; the training goes on, since a custom strategy or optimiser may be the cause")
        if cores and self._compares_cores:
            self._check_cores(may_blame=True)
        self._passed = step

    def check_at_start(self) -> None:
        """Find out whether two replicas of a program's model can be compared, which no majority could tell later."""
        trainer = self._trainer
        if self._compares_cores and trainer.mesh.sides["data"] == 2 and trainer.description.caller == "program":
            self._check_cores(may_blame=False)

    def _check_cores(self, may_blame: bool) -> None:
        found, is_telling = self._comparisons.of_cores()
        if found is None:
            return
        line = f"step {self._trainer.done}: the results of {found} for one microbatch differ from {_others(found)}"
        if is_telling and may_blame:
            self._end("core", found, line, "check the processors there")
        self._compares_cores = False
        self._warn(f"{line}; the model may depend on the rank or on random numbers, so cores are no longer compared")

    def _warn(self, line: str) -> None:
        if self._trainer.world.rank == 0:
            logger.warning("%s", line)

    def _end(self, cause: str, found: Dissent, line: str, remedy: str) -> NoReturn:
        """Let `run` start the ranks again; or else raise `WrongBits`."""
        self._before_end()
        is_hardware = (found.outvoted or found.voters == 2) and len(found.ranks) <= MOST_BLAMED
        if self._survives and is_hardware:
            if self._trainer.world.rank == 0:
                tell(f"wrong {cause} {','.join(map(str, found.ranks))} {line[:500]}")
            time.sleep(KILLED_WITHIN)
        raise WrongBits(f"{line}, expected the same bits, so this state is not saved; {remedy}")


def _others(found: Dissent) -> str:
    return "those of the other replicas" if found.outvoted else "each other"
