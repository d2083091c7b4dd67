"""What callbacks see of a run, and can do to it."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from mpitrain.training.loop.callbacks import Callback
from mpitrain.training.loop.hooks import Hooks
from mpitrain.training.store.checkpoint import Omitted
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.trainer.base import BaseTrainer


class Run:
    """A run that `fit` is training, as its callbacks see it. `fit` makes it.

    Attributes:
        trainer: The trainer.
        world: The ranks that train.
        files: The paths of the files in the run's folder. Only rank 0 writes them.
        callbacks: All callbacks of the run.
        new_data: Whether the run continues on changed data, so that earlier results cannot be compared with later ones.
        summary: What a callback puts here in `on_end` is added to the summary, as rank 0 has it. JSON must hold it.
            Any key will do: reports still show mpitrain's entry of the same name.
    """

    _omitted: Omitted | None = None  # from the files of weights
    _is_branching = False  # it starts from the checkpoint of another run

    def __init__(self, trainer: BaseTrainer, files: RunFolder, callbacks: Sequence[Callback]):
        self.trainer, self.world, self.files, self.callbacks = trainer, trainer.world, files, callbacks
        self.new_data = False
        self.summary: dict[str, Any] = {}
        self._our_summary: dict[str, Any] = {}  # the entries of built-in callbacks
        self._hooks = Hooks(self.world, callbacks, self.result_names)

    @property
    def step(self) -> int:
        """The number of steps that are done."""
        return self.trainer.done

    @property
    def epoch(self) -> int:
        """The epoch of the last step, from 1."""
        return -(-self.trainer.done // self.trainer.steps_an_epoch)

    @property
    def folder(self) -> Path:
        """The folder of the run."""
        return self.files.path

    @property
    def stopped(self) -> str | None:
        """The reason for which all ranks have agreed to stop; None if they have not."""
        return self._hooks.stopped and self._hooks.stopped[1]

    @property
    def result_names(self) -> list[str]:
        """The names of the results that each evaluation has, besides logged values."""
        task, held_out = self.trainer.task, self.trainer.held_out_count > 0
        names = ["loss", task.score.key, *(metric.name for metric in task.metrics)] if held_out else []
        return list(dict.fromkeys([*names, "train_loss"]))

    def log(self, **values: float) -> None:
        """Record numbers by name, for metrics.jsonl, TensorBoard, the report and other callbacks.

        The `values` of rank 0 count. For a sum or a mean over the ranks, use `run.world.allreduce` first.
        """
        self._hooks.log(values)

    def stop(self, reason: str = "a callback has stopped it") -> None:
        """End the run on all ranks, with a checkpoint and a summary that gives the `reason`. One rank's call is enough.

        No further step is taken. But if replicas have models of their own, a call from `after_step` may take some steps
        to reach all ranks.
        """
        self._hooks.stop(str(reason))
