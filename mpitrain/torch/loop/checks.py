"""What the state of a PyTorch loop must pass before it is saved, so that no good checkpoint gives way to a bad one."""

from collections.abc import Iterator, Mapping

import torch

from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import first_text
from mpitrain.errors import Diverged, UsageError
from mpitrain.torch.loop.arithmetic import Arithmetic
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.sections import differing
from mpitrain.torch.loop.values import Section, local_part
from mpitrain.training.checks.hardware import vote_on
from mpitrain.training.loop.checks import CHECK_MEMORY, end_over
from mpitrain.training.loop.life import RunLife


class StateChecks:
    """The checks of some `objects`. `has_one_model` is None if the program itself exchanges its gradients.

    Attributes:
        compares: Whether the replicas must be the same. If only the program knows, its first step shows that.
    """

    def __init__(self, life: RunLife, objects: Objects, has_one_model: bool | None):
        self._world = life.world
        self._life = life
        self._objects = objects
        self.compares = has_one_model
        self._watches_all = bool(has_one_model)
        self._masks = set(self._not_finite())  # a parameter may begin with -inf

    def _not_finite(self) -> Iterator[str]:
        learning = ((name, one) for name, one in self._objects.parameters().items() if one.requires_grad)
        return (name for name, one in learning if not local_part(one).isfinite().all())

    def check_numbers(self, step: int) -> None:
        """Raise `Diverged` on all ranks if a parameter is no longer finite. Collective."""
        if name := first_text(self._world, next((name for name in self._not_finite() if name not in self._masks), "")):
            line = f"step {step}: {name} is not finite, so this state is not saved; "
            line += "torch.autograd.detect_anomaly() finds the operation, if the data are finite"
            raise self._life.with_last_checkpoint(Diverged(line))

    def compare(self, step: int, sections: Mapping[str, Section]) -> list[str]:
        """Return the keys of the sections that differ between ranks. End the run if replicas do. Collective."""
        plain, apart = differing(self._world, sections)
        names = [name for name in self._objects.trained() if f"state.{name}" in apart]
        if self.compares is None:
            self.compares = not names and torch.distributed.is_initialized()
            self._warn(step, names, "is DistributedDataParallel missing?")
        if self.compares and names:
            self._judge(step, names[0], sections, [name for name in names if f"state.{name}" in plain])
        modules = [name for name in self._objects.modules if {f"state.{name}", f"buffers.{name}"} & {*apart}]
        if self._watches_all and modules:
            self._watches_all = False
            self._warn(step, modules, "update it on all ranks, and evaluate after model.eval()")
        return apart

    def _warn(self, step: int, names: list[str], remedy: str) -> None:
        if names and self._world.rank == 0:
            logger.warning(
                "step %d: %s differs between the ranks, and each keeps its state; %s", step, names[0], remedy
            )

    def _judge(self, step: int, name: str, sections: Mapping[str, Section], settings: list[str]) -> None:
        """End the run, unless different processors explain it. The objects named in `settings` have other ones."""
        self._life.writer.finish()
        kind = str(Arithmetic.here(torch.get_num_threads()))
        found = vote_on(self._world, kind, sections[f"state.{name}"].hashes()[1])
        if settings or (found is not None and step == 1):
            raise UsageError(
                f"step {step}: {[*settings, name][0]} differs between the ranks, expected the same, so this state is "
                f"not saved; update it on all ranks, by the same numbers, such as step.loss",
                agreed=True,
            )
        if found is not None:
            line = f"step {step}: the parameters or the optimiser's state of {found} differ from other replicas'"
            end_over(self._world, self._life.attempt is not None, "bits", found, line, CHECK_MEMORY)
