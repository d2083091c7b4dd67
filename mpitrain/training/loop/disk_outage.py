"""A run under --survive whose disk is full or absent: it goes on from snapshots, and tries to save again and again."""

import math

from mpitrain.engines.agreement import first_rank
from mpitrain.errors import UsageError
from mpitrain.launch.lifeline import tell
from mpitrain.launch.times import TIMES, pause_for_disk
from mpitrain.log import logger
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import World


class DiskOutage:
    """The failures of the disk that has a run's `files`, by rank 0's clock. `error` is that of the latest save."""

    def __init__(self, world: World, files: RunFolder):
        self._world = world
        self._files = files
        self._since = math.inf
        self._next_try = 0.0
        self.error: UsageError | None = None

    def asks_to_save(self) -> bool:
        """Return True on rank 0, once, if it is time to try the disk again."""
        backlog = self._files.backlog
        if backlog is None or not (backlog.is_behind or self._since < math.inf) or self._world.now() < self._next_try:
            return False
        self._next_try = math.inf
        return True

    def note_failure(self, error: UsageError) -> None:
        """Take note of a save that has failed. Raise its `error` unless the run is to go on. Collective."""
        world, fault = self._world, str(error).partition(";")[0]
        if not fault.startswith(("cannot write", "cannot read")):
            raise error
        if world.rank == 0 and self._since == math.inf:
            self._since = world.now()
            logger.warning("%s; the training goes on without checkpoints for up to %d s", fault, TIMES.disk)
        seconds = world.now() - self._since
        if first_rank(world, seconds >= TIMES.disk) is not None:
            tell("failed")  # so that `run` does not wait as long again
            raise UsageError(f"the disk has failed for {TIMES.disk} s: {error}", agreed=True) from None
        self.error = error
        self._next_try = world.now() + pause_for_disk(seconds)

    def note_success(self, step: int) -> None:
        """Take note, on rank 0, that the checkpoint of a `step` is complete."""
        if self._since < math.inf:
            logger.warning("the disk is back after %d s; step %d is saved", self._world.now() - self._since, step)
        self._since = math.inf
        self._next_try = 0.0
