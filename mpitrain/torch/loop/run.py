"""What happens between the steps of a user's PyTorch loop: metrics, comparisons, checkpoints, and the end."""

import atexit
import hashlib
import json
import math
import weakref
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from mpitrain.base.messages.log import logger, notes_hidden
from mpitrain.engines.agreement import agreed, first_rank, first_text, from_rank_0
from mpitrain.engines.cores import blas_threads, limit_blas_threads
from mpitrain.engines.watch.loops import WatchedLoop
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.lifeline import tell
from mpitrain.torch.loop import randomness
from mpitrain.torch.loop.arithmetic import Arithmetic
from mpitrain.torch.loop.checks import StateChecks
from mpitrain.torch.loop.contents import is_loader
from mpitrain.torch.loop.fingerprint import Fingerprint, Sketches, differ
from mpitrain.torch.loop.first_values import follow_rank_0
from mpitrain.torch.loop.frozen import FrozenWeights
from mpitrain.torch.loop.leaving import fail_at_exit, forget_leaving
from mpitrain.torch.loop.loading import StoredObjects
from mpitrain.torch.loop.metrics import LoopMetrics
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.omissions import Omissions
from mpitrain.torch.loop.passes import TorchPasses
from mpitrain.torch.loop.sections import SavedSections, share_of
from mpitrain.torch.loop.settings import RunSettings
from mpitrain.torch.loop.splits import Columns, is_other_split
from mpitrain.torch.loop.values import Section, local_part
from mpitrain.training.description.changes import CALLERS, Change
from mpitrain.training.description.options import Options, every
from mpitrain.training.loop.life import RunLife, record_calls
from mpitrain.training.loop.signals import Asked, Questions, Signals, begin_training, listening_to
from mpitrain.training.loop.start import UNNAMED_NETWORK, open_folder, stored_summary
from mpitrain.training.store.checkpoint import Origin, newest_in, read
from mpitrain.training.store.folder_lock import tell_of_folder
from mpitrain.training.store.run_folder import RunFolder, write_whole
from mpitrain.training.store.torch_state import TorchWeights
from mpitrain.world import World


class TorchRun:
    """The run of some `objects` in the folder `path`, whose state it loads. Collective to make.

    Attributes:
        step: The number of steps that are done.
        notes: The plain values that the stored run has saved.
        stored_options: The arguments that `state.steps` had there.
        wish: Why this rank wants to stop, if it does.
    """

    def __init__(self, world: World, path: Path, objects: Objects, output: Options, start: Path | None, settings: Any):
        self.world = world
        self.objects = objects
        self._output = output
        self._is_virtual = world.engine == "virtual"
        self._tell_ranks_needed(1)
        begin_training(world)
        self._folder = folder = open_folder(world, partial(RunFolder.at, path), start)
        folder.network = UNNAMED_NETWORK if self._is_virtual else None
        self._signals = Signals()
        folder.note_opened(world, self._signals)
        self._result: dict[str, Any] = {}
        self.files = folder.files
        self.close = weakref.finalize(self, folder.files.close)
        self._saved: SavedSections | None = None
        self._changes: list[str] = []
        forget_leaving(self.files.path)
        with ExitStack() as if_refused:
            if_refused.callback(self.close)
            self._load()
            self._changes += folder.take_settings(world, settings)
            if_refused.pop_all()
        self._settings.leave()
        self.step = 0 if self._saved is None else self._saved.origin.step
        self.notes: Mapping[str, Any] = {} if self._saved is None else self._stored.notes
        self.stored_options: Mapping[str, Any] = (
            {} if self._saved is None else {"sync_steps": None} | self._saved.origin.description["options"]
        )
        self.metrics = LoopMetrics(world, self.files, self.notes)
        self._data = Fingerprint()
        self._sketches: Sketches = {}
        self._columns: Columns = []
        self.wish = ""
        self.passes: TorchPasses | None = None
        self._loaded: dict[str, int] = {} if self._saved is None else objects.hashes()
        self._per_rank: list[str] = []

    def _load(self) -> None:
        self._settings = RunSettings(self.objects, self.files.path, resumes=self._folder.saved is not None)
        if self.world.size > 1:
            follow_rank_0(self.world, self.objects, self._settings.made)
        if (saved := self._folder.saved) is not None:
            if (caller := saved.origin.description.get("caller", "program")) != "torch":
                self._allow([Change(f"a model of mpitrain, by {CALLERS[caller]}", CALLERS["torch"])])
            self._saved = SavedSections(self.world, saved, self.files.path)
            self._stored = StoredObjects(self.objects, self._saved)
            self._changes = self._stored.resume(self._folder)
            self._allow(agreed(self.world, lambda: self._settings.apply(saved.origin.description)))

    def _allow(self, changes: list[Change]) -> None:
        self._changes += agreed(self.world, lambda: self._folder.allowed(changes))

    def _tell_ranks_needed(self, multiple: int) -> None:
        if current_attempt() is not None and self.world.rank == 0 and not self._is_virtual:
            tell(f"fit {multiple}")

    def warn(self, *lines: str) -> None:
        """Print warnings on rank 0."""
        for line in lines if self.world.rank == 0 else ():
            logger.warning("%s", line)

    def take_options(self, fixed: Mapping[str, Any], free: Mapping[str, Any]) -> None:
        """Note the arguments of the loop. All ranks must have the same, and a resume the `fixed` ones. Collective."""
        self._options = own = {**fixed, **free}
        first = from_rank_0(self.world, lambda: own)
        lines = (f"{key}={one!r} on rank {self.world.rank}" for key, one in own.items() if first.get(key) != one)
        if line := first_text(self.world, next(lines, "")):
            raise UsageError(f"state.steps: found {line}, expected the same as on rank 0", agreed=True)
        pairs = [(key, self.stored_options.get(key, one), one) for key, one in fixed.items()]
        self._allow([Change(f"{key}={was!r}", f"{key}={now!r}") for key, was, now in pairs if was != now])

    def take_data(self, hashes: Fingerprint, sketches: Sketches, columns: Columns) -> None:
        """Note what the data set is known by. Raise `UsageError` if the stored run had another split. Collective."""
        self._data, self._sketches, self._columns, saved = hashes, sketches, columns, self._saved
        if saved is None:
            return
        old, old_columns = self.notes.get("samples", {}), self.notes.get("columns", [])
        is_known = (old or old_columns) and not self._folder.is_branching
        if is_known and is_other_split(old, old_columns, sketches, columns):
            raise UsageError(
                f"{saved.folder} has trained on other samples, which may now be held out; expected the same data set: "
                f"seed what splits or makes it, and change it only within the loop. To train on with other data, "
                f"write State(NEW_FOLDER, start={str(saved.folder)!r}, ...)",
                agreed=True,
            )
        is_new = any(differ(one, sketches.get(field, one)) for field, one in old.items())
        if (
            first_rank(self.world, is_new or bool(not old and hashes.whole and saved.origin.data not in ("", *hashes)))
            is not None
        ):
            self._changes.append("the data have changed since")

    @property
    def epoch(self) -> int:
        """The epoch of the last step, from 1."""
        return -(-self.step // self.steps_an_epoch)

    @property
    def _model_name(self) -> str:
        return ", ".join(type(one).__name__ for one in self.objects.modules.values())

    @property
    def has_steps_left(self) -> bool:
        """Whether the run has neither taken its last step, nor been stopped."""
        return self.step < self._last and not self._stopped

    # The loop

    def steps(self, last: int, passes: TorchPasses | None) -> Generator[None, None, None]:
        """Yield once for each step that is left. Without `passes` it only saves. Collective."""
        self._last = last
        self.passes = passes
        self.steps_an_epoch = last if passes is None else passes.batches.steps_an_epoch
        self._averages = passes is not None and not passes.has_one_model
        self._stopped = self.notes["stopped"] if self.notes.get("last") == last else ""
        self._generators = randomness.states(self.objects.device)
        signals = self._signals
        with ExitStack() as at_the_end:
            at_the_end.callback(self.close)
            at_the_end.callback(self._settings.leave, is_beyond=self.step > last)
            at_the_end.enter_context(listening_to(self.world, signals))
            self._resume()
            self._check_ended()
            if self.has_steps_left or stored_summary(self.world, self.files) is None:
                self._begin(signals, at_the_end)
                with self._life.running(), closing(self.metrics), signals.seen_to():
                    yield from self._steps(signals)
                self._finish()
            else:
                self._note_ended_before()
            if self._averages:
                newest = SavedSections(self.world, newest_in(self.files.path, self.world), self.files.path)
                StoredObjects(self.objects, newest).load(self.objects.modules, joined=True)
            if passes is not None:
                passes.exchange.close()
            randomness.restore(self._generators, self.objects.device)
            self._folder.end_after_signal(self.world, signals, self.step, self._result)

    def _resume(self) -> None:
        """Load what the program could still have changed between `State` and its loop. Collective."""
        world, saved, switches = self.world, self._saved, self.objects.switches()
        self.objects.sections(self.objects.modules)  # after an evaluation, FSDP2 shards its parameters again by this
        self._at_start = {path: getattr(*switch) for path, switch in switches.items()}
        self._arithmetic = str(Arithmetic.here(self._options["threads"])) if self._options.get("reproducible") else ""
        if saved is None:
            return
        changed = (name for name, one in self.objects.hashes().items() if self._loaded.get(name) != one)
        if name := first_text(world, next(changed, "")):
            raise UsageError(
                f"{saved.folder}: {name} has changed since State has loaded step {self.step}, expected the stored "
                f"weights in the loop; load or initialise weights before State",
                agreed=True,
            )
        for path in self.notes["switched"].keys() & switches.keys():
            owner, flag = switches[path]
            setattr(owner, flag, self.notes["switched"][path])
        self._generators = saved.generators(self._generators, self.objects.device)
        reordered = first_text(world, self._stored.follow_memory_format())
        if self.passes is not None:
            self.passes.load(saved, reordered, partial(self._stored.load, self.objects.modules, joined=True))
        self._allow(agreed(world, partial(self._settings.finish, self.notes.get("factors"))))
        was, now = saved.origin.instruction_set, self._arithmetic
        if self.has_steps_left and (verb := Arithmetic.parse(now).differs_from(Arithmetic.parse(was))):
            self.warn(f"{saved.folder}: computed by {was}, and continues by {now}: its bits {verb} differ")

    def _check_ended(self) -> None:
        """Raise `UsageError` if a stored result would pass for that of other settings or data. Collective."""
        if self._saved is None or self.has_steps_left:
            return
        changes = from_rank_0(self.world, lambda: self._changes)
        if changes and not self._folder.has_ended_in_job(self.world, self._last):  # else a later stage has made them
            raise UsageError(
                f"{self.files.path} has ended at step {self.step}, and {' and '.join(changes)}: expected the same run; "
                f"choose another folder, or train for longer",
                agreed=True,
            )

    def _note_ended_before(self) -> None:
        how = f"was stopped at step {self.step}: {self._stopped}" if self._stopped else f"has ended at step {self.step}"
        self.warn(f"{self.files.path} {how}, and its state is loaded; to go on, give it more steps or epochs")

    def _begin(self, signals: Signals, at_the_end: ExitStack) -> None:
        world, output, passes = self.world, self._output, self.passes

        def prepare() -> None:
            self._folder.experiment.model = self._model_name
            kinds = {name: type(one).__name__ for name, one in self.objects.optimisers.items()}
            begun = {} if self._folder.is_branching else self._folder.experiment.options
            rate = begun.get("lr", self.objects.rate())  # at a resume, a scheduler has changed it
            self._folder.experiment.options = {"ranks": world.size, "lr": rate, **kinds, **self._options}
            with notes_hidden() if output.progress == "none" else nullcontext():
                self._folder.prepare(self.step, self._last, self._changes)
            if output.tensorboard:
                self.files.show_in_tensorboard()

        self._has_updated = False
        self._omissions = Omissions(self.objects, sees_losses=passes is not None)
        at_the_end.enter_context(register_optimizer_step_pre_hook(self._note_optimiser_step))
        agreed(world, lambda: prepare() if world.rank == 0 else None)
        if self._options.get("threads"):
            at_the_end.callback(torch.set_num_threads, torch.get_num_threads())
        if self._arithmetic:
            limit_blas_threads(1)  # for a data set that computes with NumPy
        if passes is not None:
            at_the_end.callback(passes.batches.close)
        record_calls(world, self._folder)
        self.metrics.begin(self.step, self._last, self.steps_an_epoch, output.progress, passes)
        at_the_end.callback(self.metrics.close)
        self._questions = Questions(world, self.metrics.replica_steps.cargo)
        self._life = RunLife(self, self._folder, signals, every(output.save_every), output.keep, self.steps_an_epoch)
        self._frozen = FrozenWeights(world, self.objects, self._folder, set(self.notes.get("frozen", ())))
        self._checks = StateChecks(self._life, self.objects, None if passes is None else passes.has_one_model)
        self.watched = at_the_end.enter_context(WatchedLoop("" if self._is_virtual else str(self.files.path)))

    def _steps(self, signals: Signals) -> Generator[None, None, None]:
        life, is_reproducible, threads = self._life, bool(self._arithmetic), self._options.get("threads")
        life.start()
        while self.has_steps_left:
            begun, lr, self._has_updated = self.world.now(), self.objects.rate(), False
            if self.passes is not None:
                self.passes.begin_step(self.step)
            if threads and threads != torch.get_num_threads():
                torch.set_num_threads(threads)
            if is_reproducible:  # else an evaluation, which the ranks share, would change what the next step draws
                randomness.seed(self._options["seed"], "step", self.step)
            elif self._generators:
                randomness.restore(self._generators, self.objects.device)
                self._generators = {}
            try:
                yield
            except GeneratorExit:
                self._note_left()
                raise
            if self._is_virtual:  # they share the generators
                self._generators = self._generators or randomness.states(self.objects.device)
            if self._after_step(begun, lr):
                break
        self._questions.close()
        if self.has_steps_left or first_rank(self.world, signals.ending != 0) is not None:
            answer = life.save_for_signal()
            self.metrics.close()
            if self.world.rank == 0:
                signals.answer(answer)
            self.files.is_interrupted = True
            self._folder.note_left(self.world, signals, self.step, None)
            signals.leave(self.world)
        self.metrics.resolve()
        life.save_last()

    def _after_step(self, begun: float, lr: float | None) -> bool:
        """Count a step, and save if that is due. Return whether a rank has asked to end. Collective."""
        world, life, passes = self.world, self._life, self.passes
        self.watched.advance()
        if passes is not None:
            passes.end_step()
        self._omissions.check_schedulers()
        self.step += 1
        lr = lr if passes is None or passes.lr is None else passes.lr
        ends_epoch = self.step % self.steps_an_epoch == 0
        asked, arrived = life.ask(), world.now()
        life.note_step_time(arrived - begun)
        asked = asked._replace(to_end=1) if self.wish else asked
        if self._averages:
            asked = self._questions.ask(asked, arrived - begun)
        elif world.size > 1:
            asked = Asked(*world.allreduce(np.array(asked)).tolist())
        if asked.to_end or ends_epoch:
            self._stopped = first_text(world, self.wish)
        self.metrics.add_step(self.step, begun, arrived, passes, lr)
        if self.step == life.first + 1:
            life.check_room(self.confirmed_state()[1])  # what cannot be stored is refused now
        elif passes is not None and passes.has_one_model and not math.isfinite(passes.sums[0]):
            self._checks.check_numbers(self.step)
        if life.hear(asked) or (ends_epoch and life.saves_epochs):
            life.save()
        life.see_to_snapshot(asked, bool(asked.to_end))
        return bool(asked.to_end)

    def _note_optimiser_step(self, optimiser: Any, arguments: Any, keywords: Any) -> None:
        """Look at any optimiser of this process that is about to step. It may be another virtual rank's."""
        is_kept = self.objects.has_optimiser(optimiser)
        self._omissions.check(optimiser, self.step)
        self._settings.check_rates(optimiser)
        if self.passes is not None:
            self.passes.has_stranger = self.passes.has_stranger or self._omissions.is_stranger(optimiser)
            if is_kept:
                self.passes.note_optimiser_step(optimiser, any(map(callable, [*arguments, *keywords.values()])))
        self._has_updated |= is_kept

    def mean_model(self) -> AbstractContextManager[None]:
        """Return the context of `State.mean_model`. Before and after the loop, the modules need none."""
        if self.passes is None or not self.close.alive:
            return nullcontext()
        return self.passes.mean_model(self._has_updated)

    @property
    def can_end_here(self) -> bool:
        """Whether no step is to follow, and the present one has updated the model: `break` is then as `continue`."""
        passes, number = self.passes, self.step + 1
        is_heard = not self._averages or number % self.steps_an_epoch == 0
        has_passed = passes is None or passes.is_whole
        is_done = has_passed and (self._has_updated or (passes is not None and not self.objects.optimisers))
        return is_done and (number == self._last or (bool(self.wish) and is_heard))

    def _note_left(self) -> None:
        """Take note that the program has left the loop within a step. Other ranks may not have, so none is awaited."""
        line = f"has left the loop in step {self.step + 1}, which is not saved"
        self.watched.abandon(f"{line}, and other ranks wait in it; to end a run early, call state.stop()")
        self.files.is_interrupted = True  # perhaps by an error of the machine, which a generator does not see
        randomness.restore(self._generators, self.objects.device)
        self._folder.note_given_up(
            self.world, self.step, self.files.path if self.passes is None else self.passes.sums[0]
        )
        fail_at_exit(self.files.path, self.world.rank == 0)
        if self.world.size == 1:
            self._life.writer.finish()
        if self.world.rank == 0:
            atexit.register(tell_of_folder, "closed", self.files.path)
            self.metrics.close()
            steps = self.files.saved_steps
            kept = f"the last checkpoint is of step {steps[0]}" if steps else "there is no checkpoint"
            self.warn(f"{self.files.path}: the program {line}; {kept}; state.stop() ends a run and saves it")

    def _finish(self) -> None:
        """Write the weights and the summary. Collective."""
        files, options = self.files, self._options
        summary = self._result = self.metrics.summary(self.passes) | {
            "model": self._model_name,
            "parameters": sum(one.numel() for one in self.objects.parameters().values()),
            "global_batch": options.get("global_batch"),
            "reproducible_parts": options.get("reproducible_parts"),
            "instruction_set": self._arithmetic,
            "network": None,
            "total_seconds": self.world.now() - self._folder.began,
            "resumed_at": self._life.first,
        }

        def write() -> None:
            files.end_backlog()
            weights = TorchWeights(read(files.saved[self.step]))
            self.warn(
                *(f"{files.weights} lacks {name}, which only the checkpoints can hold" for name in weights.omitted)
            )
            write_whole(files.weights, weights.content())
            with files.weights.open("rb") as file:
                summary["parameters_sha256"] = digest = hashlib.file_digest(file, "sha256").hexdigest()
            self._life.write_summary(summary | ({"stopped": self._stopped} if self._stopped else {}), {})
            if self._output.progress != "none":
                logger.info(
                    "%s has ended at step %d; SHA-256 of its weights: %s...", files.path, self.step, digest[:16]
                )

        agreed(self.world, lambda: write() if self.world.rank == 0 else None)

    # The state

    def state_bytes(self) -> int:
        """Return about the bytes of the state, if the optimiser has two numbers for each that learns."""
        return sum(
            local_part(one).nbytes * (3 if one.requires_grad else 1) for one in self.objects.parameters().values()
        )

    def confirmed_state(self, compares_cores: bool = True) -> tuple[Origin, dict[str, Any]]:
        """Compare the replicas; return the origin of the state, and this rank's share of it. Collective."""
        world, objects, passes = self.world, self.objects, self.passes
        self._generators = self._generators or randomness.states(objects.device)  # before any `state_dict` can draw
        self._checks.check_numbers(self.step)
        sections, groups = agreed(world, lambda: (objects.sections(objects.by_name), objects.groups()))
        agreed(world, objects.check_names)
        for name, one in () if self._arithmetic else self._generators.items():  # reproducible steps seed them
            sections[f"generator.{name}"] = Section(f"generator.{name}", one)
        if passes is not None:
            agreed(world, passes.check_parameters)
            sections |= passes.sections()
        if (files := self._frozen.take_from(sections)) is not None:
            self._life.writer.list_frozen(files)
        apart = self._checks.compare(self.step, sections)
        joinable = {*objects.trained(), *objects.modules} if self._averages or self._checks.compares else ()
        per_rank = [
            name
            for name, one in objects.by_name.items()
            if is_loader(one) or (f"state.{name}" in apart and name not in joinable)
        ]
        for name in (name for name in per_rank if name not in self._per_rank):
            self._per_rank.append(name)
            self._tell_ranks_needed(world.size)
            if not is_loader(objects.by_name[name]) and name not in objects.modules:
                self.warn(f"{name} differs between the ranks, so a resume needs {world.size} ranks; update it on all")
        flags = {path: getattr(*switch) for path, switch in objects.switches().items()}
        notes = self.metrics.state() | {
            "last": self._last,
            "stopped": self._stopped,
            "modules": list(objects.modules),
            "groups": groups,
            "frozen": self._frozen.keys,
            "samples": self._sketches,
            "columns": self._columns,
            "factors": self._settings.factors(),
            "per_rank": per_rank,
            "averages": self._averages,
            "made_by": None if passes is None else passes.maker,
            "exchanged": [] if passes is None else list(passes.exchange.parameters),
            "switched": {path: flag for path, flag in flags.items() if flag != self._at_start.get(path)},
        }
        state = share_of(world, sections, apart)
        if world.rank == 0:
            state["run"] = np.frombuffer(json.dumps(notes).encode(), np.uint8)
        description = {
            "caller": "torch",
            "options": self._options,
            "objects": objects.lasting_description(),
            "settings": self._settings.stored,
        }
        origin = Origin(
            self.step, world.size, blas_threads(), description, None, self._data.whole, "", self._arithmetic
        )
        return origin, state
