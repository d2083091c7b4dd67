"""A run under --survive whose disk is full or absent: it goes on from snapshots, and tries to save again and again."""

import math

from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import first_rank
from mpitrain.errors import UsageError, causes_of
from mpitrain.launch.lifeline import tell
from mpitrain.launch.machine_faults import cause_of, report_machine_fault
from mpitrain.launch.times import TIMES, pause_for_disk
from mpitrain.training.store.damage import FILE_SYSTEM
from mpitrain.training.store.run_folder import RunFolder, try_disk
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
        if FILE_SYSTEM not in causes_of(error):
            raise error
        if self.error is not None and cause_of(error) == "elsewhere":
            self._look_for_broken_hosts(error)
        if world.rank == 0 and self._since == math.inf:
            self._since = world.now()
            logger.warning("%s; the training goes on without checkpoints for up to %d s", fault, TIMES.disk)
        seconds = world.now() - self._since
        if first_rank(world, seconds >= TIMES.disk) is not None:
            tell("failed")  # so that `run` does not wait as long again
            raise UsageError(f"the disk has failed for {TIMES.disk} s: {error}", agreed=True) from None
        self.error = error
        self._next_try = world.now() + pause_for_disk(seconds)

    def _look_for_broken_hosts(self, error: UsageError) -> None:
        """Raise an `error` if only some hosts cannot write, as with a stale mount; these tell `run`. Collective."""
        world, fault = self._world, None
        try:
            if world.node_rank == 0:
                try_disk(self._files.path)
        except OSError as found:
            fault = found
        sound = first_rank(world, world.node_rank == 0 and fault is None)
        if sound is not None and first_rank(world, report_machine_fault(fault)) is not None:
            world.sleep(TIMES.ending)  # so that `run` hears those first
            raise error

    def note_success(self, step: int) -> None:
        """Take note, on rank 0, that the checkpoint of a `step` is complete."""
        if self._since < math.inf:
            logger.warning("the disk is back after %d s; step %d is saved", self._world.now() - self._since, step)
        self._since = math.inf
        self._next_try = 0.0
