"""`State` and `Step`: what a user's PyTorch loop sees of its run."""

import atexit
import math
import os
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from functools import cache, partial
from numbers import Number
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from mpitrain.base.process.children import ParentStack
from mpitrain.base.scalars import native
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.engines import init
from mpitrain.engines.agreement import agreed
from mpitrain.engines.solo import SoloWorld
from mpitrain.engines.watch.endings import report_errors_briefly
from mpitrain.errors import UsageError
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.assembly import assemble, check_whole
from mpitrain.torch.loop.leaving import fail_at_exit, forget_leaving, is_failing, watch_exits
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.passes import TorchPasses
from mpitrain.torch.loop.run import TorchRun
from mpitrain.torch.loop.workers import shield_workers
from mpitrain.torch.outside import BEFORE_MEETING, STARTER
from mpitrain.training.description.options import Options
from mpitrain.training.description.rules import check_ranges
from mpitrain.training.description.words import graph_named
from mpitrain.world import World

USED_UP = "state.steps: this State is used up, expected one loop; give it epochs=, or make a new State"

_LATEST = weakref.WeakValueDictionary[tuple[int, str], "State"]()
"""By world and folder. A notebook makes a `State` again while the last one still has the lock."""


class Step:
    """One step of `State.steps`. To iterate over it gives this rank's microbatches, which may be none.

    After the last of them, `.grad` is the gradient of the global batch. All ranks must iterate to the end.
    `State` makes the steps of its `run`; a program does not.

    Attributes:
        number: The number of the step, from 1.
        epoch: Its epoch, from 1.
        ends_epoch: Whether it is the last step of that epoch.
    """

    def __init__(self, run: TorchRun):
        self._run = run
        self._loss: float | None = None
        self.number = run.step + 1
        self.epoch = run.step // run.steps_an_epoch + 1
        self.ends_epoch = self.number % run.steps_an_epoch == 0

    def __iter__(self) -> Iterator[Any]:
        passes = self._passes("for batch in step")
        yield from passes.microbatches(self._run.watched.advance)
        loss_sum, count, _ = passes.sums
        self._loss = loss_sum / count if count else math.nan

    def backward(self, loss: torch.Tensor, count: Any = None) -> None:
        """Add the gradient of the present microbatch. Call it once, or not at all to skip the microbatch.

        Args:
            loss: A mean over `count` terms.
            count: What the mean has divided by: a number or a tensor, such as the labels that are not ignored.
                Default: the samples of the microbatch. `mpitrain.testing.check_count` checks it.
        """
        self._passes("step.backward").backward(loss, count)

    @property
    def loss(self) -> float:
        """The mean loss of the global batch, after the microbatches. With a model on each replica, of its samples."""
        if self._loss is None:
            self._passes("step.loss")
            raise UsageError("step.loss: it is not known yet, expected it after `for batch in step`")
        return self._loss

    def _passes(self, call: str) -> TorchPasses:
        if self._run.passes is None:
            raise UsageError(f"{call}: expected a data set in state.steps; with a number, it only saves and restores")
        if self.number != self._run.step + 1:
            raise UsageError(f"{call}: step {self.number} is over, expected the present one")
        return self._run.passes


class _Steps:
    """So many steps. Only the `for` statement holds their generator, so a `break` closes it, also under tqdm."""

    def __init__(self, begin: Callable[[], Iterator[Step]], count: int):
        self._begin = begin
        self._count = count

    def __iter__(self) -> Iterator[Step]:
        return self._begin()

    def __len__(self) -> int:
        return self._count


class State:
    """Keep a PyTorch training in a folder, and continue it from there on any number of ranks. Collective.

    If the folder has a checkpoint, the objects get its state at once, and keep their new settings, such as a rate. Else
    all ranks get rank 0's modules. The global random generators are kept, too.

    Args:
        path: The folder of the run. All ranks must see it.
        start: A checkpoint of another run from which this one branches, as for `fit`.
        settings: Your hyperparameters by name, as for `fit`.
        world: The ranks that train. Default: all ranks of the job.
        save_every: Steps such as 500, or a time such as "30s", "10m" or "2h". It is also saved after each epoch.
        keep: How many checkpoints stay, the newest.
        progress: "live", "plain", "auto" or "none", as for `fit`.
        tensorboard: Write the metrics for TensorBoard, too.
        **objects: Whatever has `state_dict` and `load_state_dict`, under any names. None is passed over.

    Attributes:
        world: The ranks, for their numbers and for the sums of an evaluation.

    Raises:
        UsageError: An object cannot be stored, or the folder is in use or holds another run.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        start: str | Path | None = None,
        settings: Mapping[str, Any] | None = None,
        world: World | None = None,
        save_every: str | int = "10m",
        keep: int = 2,
        progress: str = "auto",
        tensorboard: bool = False,
        **objects: Any,
    ):
        self.world = world = world or (init.own_world or _world_of_job)()
        self._has_steps = self._has_begun = False
        self._loop: weakref.ref[Generator[Step, None, None]] | None = None
        output = Options(save_every=str(save_every), keep=keep, progress=progress, tensorboard=tensorboard)
        shield_workers()
        key = id(world), os.path.abspath(os.path.expanduser(path))
        if (earlier := _LATEST.pop(key, None)) is not None:
            earlier._close()
        with randomness.put_back():
            agreed(world, lambda: check_ranges(output))
            kept = agreed(world, lambda: Objects({name: one for name, one in objects.items() if one is not None}))
            self._run = TorchRun(world, Path(path), kept, output, None if start is None else Path(start), settings)
        _LATEST[key] = self

    @property
    def step(self) -> int:
        """The number of steps that are done. Before the loop, that of the checkpoint."""
        return self._run.step

    def steps(
        self,
        dataset: Any,
        *,
        global_batch: int | None = None,
        epochs: int = 1,
        collate: Callable[[Any], Any] | None = None,
        drop_last: bool = False,
        microbatches: int = 1,
        workers: int = 0,
        seed: int | None = None,
        reproducible: bool = False,
        reproducible_parts: int | None = None,
        threads: int | None = None,
        algorithm: str = "auto",
        strategy: str = "sync",
        topology: GraphLike | None = None,
        compress: str | None = None,
        sync_steps: int = 0,
    ) -> Iterable[Step]:
        """Return the steps that are left; the run is saved between them. Call it once. Collective.

        A signal (Ctrl-C, SIGTERM, SIGUSR1) saves the run after the present step, and ends the program.

        Args:
            dataset: Anything with `len` and indexing, the same on all ranks. Or the number of steps and nothing else,
                for a program that has its own loader and its own exchange.
            global_batch: The samples of a step, on all ranks together.
            epochs: Passes over the data set, each in a new random order.
            collate: Makes a batch of a list of samples. Default: PyTorch's.
            drop_last: Omit the last batch of an epoch if it is smaller.
            microbatches: Into how many parts each rank cuts its samples.
            workers: Processes of a `DataLoader` that read ahead, for each rank.
            seed: Of the order, and of all that is drawn in a microbatch. Default: the stored run's, else
                `torch.initial_seed()` of rank 0.
            reproducible: Compute the same bits on any number of ranks.
            reproducible_parts: The microbatches of such a step, and so the most ranks. Default: 8.
            threads: PyTorch's threads in the loop. If it is reproducible, by default those of the stored run, else 1.
            algorithm: As --algorithm, such as "ring" or "my_ring.py".
            strategy: As --strategy, such as "diloco(every=50)" or "my_strategy.py"; but no asynchronous one.
            topology: The strategy's graph, as for `Trainer`: a name, a file, a graph of networkx or a matrix.
            compress: As --compress, such as "powersgd(rank=2)".
            sync_steps: So many first steps sum the plain gradients of all ranks. `strategy` and `compress` begin then.

        Raises:
            UsageError: An argument is wrong, or differs from another rank's or the stored run's. In the loop, if a
                resume would lack something that takes part in the training.
            Diverged: In the loop, if a parameter is no longer finite.
        """
        run = self._run
        if self._has_steps or not run.close.alive:
            raise UsageError(USED_UP)
        with randomness.put_back(run.objects.device):
            graph = agreed(run.world, lambda: graph_named(topology))
        options = Options(
            global_batch=global_batch,
            epochs=epochs,
            microbatches=microbatches,
            reproducible=bool(reproducible),
            reproducible_parts=reproducible_parts,
            algorithm=algorithm,
            strategy=strategy,
            topology=None if graph is None else graph.name,
            compress=compress,
        )
        others = native((collate, drop_last, workers, seed, threads, sync_steps))
        with randomness.put_back(run.objects.device):
            if isinstance(dataset, Number):
                check_whole("steps", dataset, 1)
                if any(others) or options != Options(epochs=1, microbatches=1, reproducible=False):
                    raise UsageError(f"state.steps({dataset}): it only saves, expected no options; or give a data set")
                passes, last = None, int(str(dataset))
                run.take_options({"global_batch": None}, {"steps": last})
            else:
                passes = assemble(run, dataset, options, graph, *others)
                last = passes.batches.last
        self._has_steps = True
        return _Steps(partial(self._begin, last, passes), max(0, last - run.step))

    def _begin(self, last: int, passes: TorchPasses | None) -> Iterator[Step]:
        if self._has_begun or not self._run.close.alive:
            raise UsageError(USED_UP)
        loop = self._steps(last, passes)
        self._loop = weakref.ref(loop)
        atexit.register(_close_loop, weakref.ref(self))  # if a variable still has it
        return loop

    def _steps(self, last: int, passes: TorchPasses | None) -> Generator[Step, None, None]:
        self._has_begun = True
        run, process, is_left = self._run, os.getpid(), False
        watch_exits()
        with ParentStack() as at_the_end:
            for _ in at_the_end.enter_context(closing(run.steps(last, passes))):
                try:
                    yield Step(run)
                except GeneratorExit:
                    if self._loop is None or os.getpid() != process or not run.can_end_here or is_failing():
                        raise
                    fail_at_exit(run.files.path, self.world.rank == 0)  # Python only prints an error from here on
                    is_left = True
        if is_left:
            forget_leaving(run.files.path)

    def mean_model(self) -> AbstractContextManager[None]:
        """Give the modules the mean of all replicas for a `with` block, as to evaluate it. Collective.

        Parameters and running statistics become those that the run would store. Afterwards each replica has its own
        again, so the training is the same. Where all replicas have one model, it does nothing.

        Raises:
            UsageError: It is entered within `for batch in step`.
        """
        return self._run.mean_model()

    def log(self, **values: Any) -> None:
        """Add numbers to the metrics of the present step; those of rank 0 count.

        Args:
            **values: Numbers or tensors. Names such as `test_loss` and `test_accuracy` are shown as held-out results.
        """
        run = self._run
        run.metrics.log(values)
        if self._has_begun and not run.close.alive:
            run.metrics.add_end(run.step, run.epoch)

    def stop(self, reason: str = "the program has called stop()") -> None:
        """End the run after the present step, with a checkpoint and a summary. One rank's call is enough.

        With a model on each replica, the call may take some steps to reach all ranks, unless the step ends an epoch.

        Args:
            reason: For the summary.
        """
        self._run.wish = str(reason) or "no reason"

    def _close(self) -> None:
        _close_loop(weakref.ref(self))
        self._run.close()


def _close_loop(reference: weakref.ref[State]) -> None:
    """Close the generator of a loop that the program has left some time ago, so that its step is not saved."""
    if (state := reference()) is not None and state._loop is not None and (loop := state._loop()) is not None:
        state._loop = None
        loop.close()


@cache
def _world_of_job() -> World:
    """Return all ranks, in a world whose messages never meet those of torch.distributed. Collective."""
    size = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", "1"))
    world: World | None = SoloWorld()
    if STARTER is None:
        from mpitrain.torch.engine import WORLD

        for prepare in BEFORE_MEETING:
            prepare()
        world = WORLD if WORLD.size == 1 else WORLD.split(0, WORLD.rank)
    report_errors_briefly()
    if world is None or size > world.size:
        raise UsageError(
            f"State: {STARTER or 'the program'} has started {size} processes, which MPI cannot connect; expected "
            f"mpitrain run -n {size} exec --torch script.py"
        )
    return world
