"""`--graphs` on CPUs: a microbatch's forward, loss and backward are recorded once for each shape, and then replayed.

    microbatches of one shape    plain ... capture, check, replay, replay ... check, replay ...

A check runs the replay and the plain pass, and compares their bits. Each rank decides all this alone: whatever it does,
the strategy hears the same things in the same order. In a capture and a check it hears them after the pass.

Unasked, only built-in layers and losses are replayed. They read nothing but their attributes, which are watched.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import format_size
from mpitrain.base.native import bfloat16_tiles
from mpitrain.base.process.capturing import with_effects
from mpitrain.errors import UsageError
from mpitrain.nn.captured import for_capture, is_transparent
from mpitrain.nn.layer import Call, Finished
from mpitrain.nn.logits import DeferredLogits
from mpitrain.nn.replay.capture import Capture
from mpitrain.nn.replay.guards import Settings
from mpitrain.nn.replay.record import SHARED_BYTES, Record
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.pipeline import LossSums, Microbatch
from mpitrain.training.replica import Replica, layers_in
from mpitrain.training.trainer.records import CHECK_EVERY, Guard, has_users_code, next_check
from mpitrain.world import World

KEPT = 8
"""Records at most. Usual are those of the first and of later microbatches, in an epoch's last step and in others."""

PLAIN_FIRST = 8
"""Plain passes of a shape before it is recorded unasked. A capture takes about as long as these."""

MOST_FLOPS = 2e8
"""The most operations in a microbatch's forward, for each layer, up to which Python's time is worth a replay."""

SPARE_BYTES = 1 << 19
"""What the constants of all records may take beside a fiftieth of the memory of a pass."""


@dataclass
class Kept:
    """A `record`, the step in which it was last `used`, and that from which its next check is `due`.

    If it has been replayed on request since its last check, `unchecked` has that microbatch, and how to check it.
    """

    record: Record
    used: int
    due: int
    unchecked: tuple[Microbatch, Callable[..., Any]] | None = None


Form = tuple[tuple[int, ...], np.dtype, tuple[int, ...]]


def forms_of(arrays: Sequence[np.ndarray]) -> list[Form]:
    """Return what must be the same of the arrays that one record takes."""
    return [(one.shape, one.dtype, one.strides) for one in arrays]


class Reports:
    """What a pass tells the trainer. A record calls these methods, and they go to the `microbatch` that runs now."""

    microbatch: Microbatch

    def __init__(self) -> None:
        self.losses = LossSums()
        self.forward_done: Callable[[Any, Any], None] | None = None  # is set for the last microbatch
        self._held: list[partial[None]] | None = None

    def loss(self, output: Any) -> Any:
        """Compute a loss that brings its own gradient, report it, and return that gradient."""
        if isinstance(output, DeferredLogits):
            output.accumulate = self.microbatch.accumulate
        scored = self.microbatch.loss(output)
        self.scored(scored.loss_sum, scored.score_sum)
        return scored.gradient

    def scored(self, loss_sum: Any, score_sum: Any) -> None:
        """Report that the forward is done, with these sums."""
        if self._held is not None:
            self._held.append(partial(self.scored, loss_sum, score_sum))
            return
        self.microbatch.passed(0, False)
        self.losses.add(self.microbatch, loss_sum, score_sum)
        if self.forward_done is not None:
            self.forward_done(*self.losses.sums)

    def report_unit(self, unit: str) -> None:
        """Report that the backward is past a unit."""
        if self._held is not None:
            self._held.append(partial(self.report_unit, unit))
        elif self.microbatch.finished is not None:
            self.microbatch.finished(unit)

    def for_units(self) -> Finished | None:
        """Return what the backward is to call after each unit. Only a capture or a check needs the way through here."""
        return self.microbatch.finished if self._held is None else partial(with_effects, self.report_unit)

    @contextmanager
    def held(self) -> Iterator[list[partial[None]]]:
        """Collect the reports of the `with` block in a list, instead of making them."""
        self._held = []
        try:
            yield self._held
        finally:
            self._held = None


class Replay:
    """Runs the microbatches of a `replica` that has the whole model, from records where it can.

    Unless it `is_asked` for, it records only small passes without code of the user's, and never refuses one.

    Attributes:
        records: By the shapes and constants of their microbatches.
        replayed: The number of microbatches that have run from a record.
        is_on: False once it has found that no record would be right.
        guard: Watches what the records depend on.
    """

    def __init__(self, replica: Replica, gradients: np.ndarray, rank: int, is_asked: bool):
        self._replica = replica
        self._gradients = gradients
        self._rank = rank
        self._is_asked = is_asked
        self.replayed = 0
        self.is_on = True
        self.guard = Guard(replica, gradients)
        self.reports = Reports()
        self.forget()

    def forget(self) -> None:
        """Drop all records, and free their memory."""
        self.records: dict[Any, Kept] = {}
        self._seen = Counter[Any]()
        self._arena: np.ndarray | None = None
        self.guard.settings = None
        self._latest: tuple[Kept, list[Form], float] | None = None

    def take_latest(self) -> tuple[Kept, list[Form], float] | None:
        """Return the record that was last replayed since the previous call, its arrays' forms, and its loss's scale."""
        latest = self._latest
        self._latest = None
        return latest

    def run_one(
        self, kept: Kept, microbatch: Microbatch, inputs: list[Any], forward_done: Callable[[Any, Any], None] | None
    ) -> tuple[Any, Any]:
        """Replay a record whose `inputs` end with the step and the samples. Return the sums of loss and score."""
        reports = self.reports
        reports.microbatch = microbatch
        reports.forward_done = forward_done
        reports.losses.sums = 0.0, 0.0
        kept.used = inputs[-2]
        self.replayed += 1
        kept.record.replay(inputs)
        return reports.losses.sums

    def run_all(
        self, microbatches: Sequence[Microbatch], forward_done: Callable[[Any, Any], None], step: int, scale: float
    ) -> tuple[Any, Any]:
        """Do what `PipelineStage.run` does, in a `step` whose loss has this `scale`."""
        reports = self.reports
        reports.losses = LossSums()
        reports.forward_done = None
        changed = self.guard.changed()
        for microbatch in microbatches:
            reports.microbatch = microbatch
            if microbatch is microbatches[-1]:
                reports.forward_done = forward_done
            self._replay_or_run(microbatch, step, scale, changed)
            if changed:
                self.forget()
                if self.guard.keeps_changing() and self.is_on:
                    self._stop(f"{changed} keeps changing", step)
                changed = ""
        del reports.microbatch  # with its batch
        reports.forward_done = None
        return reports.losses.sums

    def check_soon(self) -> None:
        """Compare each record with a plain pass when it runs next."""
        for kept in self.records.values():
            kept.due = 0

    def check_last(self) -> None:
        """Check the latest replay of each record, unless a check has followed it. The training stays as it is."""
        if not self.guard.can_check:
            return
        for kept in list(self.records.values()):
            if kept.unchecked is not None:
                self.reports.microbatch, check = kept.unchecked
                kept.unchecked = None
                check(kept.used, "", in_step=False)
                del self.reports.microbatch

    def _replay_or_run(self, microbatch: Microbatch, step: int, scale: float, changed: str) -> None:
        x = microbatch.inputs()
        call = microbatch.call
        is_taped = self._replica.objective.is_taped
        arrays = [x] if type(x) is np.ndarray else flattened(x)[0]
        targets = None
        is_masked = call.mask is not None
        if is_taped:
            _, targets, _, counted = microbatch.batch()
            is_masked |= counted is not None
            arrays.append(targets)
        if is_masked or not (self.is_on and microbatch.samples):
            return self._run_pass(x, targets, call)
        forms = forms_of(arrays)
        kind = (microbatch.accumulate, call.sample_weight, is_taped and scale, *forms)
        if (kept := self.records.get(kind)) is None or (changed and not self._is_asked):
            if changed or not self._is_worth_recording(kind, microbatch.samples, step):
                return self._run_pass(x, targets, call)
            return self._capture(kind, step, x, targets, call)
        inputs = [*arrays, step, call.samples]
        kept.used = step
        kept.unchecked = None
        check = partial(self._check, kept.record, inputs, partial(self._run_pass, x, targets, call))
        if changed or step >= kept.due:
            kept.due = next_check(step)
            for report in check(step, changed):
                report()
            return None
        self.replayed += 1
        self._latest = kept, forms, scale
        self.guard.renewals = 0
        if self._is_asked:
            kept.unchecked = microbatch, check
        return kept.record.replay(inputs)

    def _run_pass(self, x: Any, targets: Any, call: Call) -> None:
        """Run the forward, the loss and the backward of the present microbatch, in a capture or plainly."""
        reports = self.reports
        microbatch = self.reports.microbatch
        model = for_capture(self._replica.partition.stage.parts[0])
        kept = list(model.forward(x, call))  # in a list, so that the layers alone hold these, and can free them early
        if targets is None:
            kept[0] = with_effects(reports.loss, kept[0])
        else:
            *sums, kept[0] = microbatch.loss(kept[0], microbatch.batch()._replace(targets=targets))
            with_effects(reports.scored, *sums)
        model.backward(kept.pop(), kept.pop(), microbatch.accumulate, reports.for_units(), False)

    def _is_worth_recording(self, kind: Any, samples: int, step: int) -> bool:
        """Count a microbatch without a record, and return whether to record it. If so, an old record may be dropped."""
        if len(self._seen) > KEPT * KEPT:
            self._seen.clear()
        self._seen[kind] += 1
        if self._seen[kind] <= (1 if self._is_asked else PLAIN_FIRST):
            return False
        del self._seen[kind]
        if not self._is_asked:
            layers = list(layers_in(self._replica.partition.stage.parts[0]))
            self.is_on = is_transparent(layers[0]) and not has_users_code(self._replica)
            gain = bfloat16_tiles().gain if self._replica.values.dtype.name == "bfloat16" else 1
            if not self.is_on or self._replica.flops(0, back=False) * samples > gain * MOST_FLOPS * len(layers):
                return False
        if len(self.records) >= KEPT:
            oldest = min(self.records, key=lambda one: self.records[one].used)
            if step - self.records[oldest].used < CHECK_EVERY:
                return False
            del self.records[oldest]
        return True

    def _capture(self, kind: Any, step: int, x: Any, targets: Any, call: Call) -> None:
        """Run a pass on proxies, and keep its record."""
        if self._arena is None:
            self._arena = np.empty(SHARED_BYTES, np.uint8)
        capture = Capture()
        settings = self.guard.present()
        x, targets = mapped(lambda one: one if one is None else capture.given(one), (x, targets))
        call = call._replace(step=capture.given(step), samples=capture.given(call.samples))
        calls = _calls_of_worlds(settings)
        with self.reports.held() as reports, capture.opened():
            self._run_pass(x, targets, call)
        if capture.fault:
            self.refuse(f"{capture.fault}: expected the same operations in every pass, such as np.where for a choice")
        elif calls != _calls_of_worlds(settings):
            self.refuse("graphs: the model or the loss calls a world, expected no exchange in a pass")
        elif changed := settings.changed():
            self.refuse(f"graphs: each pass changes {changed}, expected no side effects: replays and checks alter them")
        else:
            if self._is_asked:
                settings.allow_appending()
            self._keep(kind, Record(capture, self._arena), settings, step)
        capture.close()
        for report in reports:
            report()

    def _keep(self, kind: Any, new: Record, settings: Settings, step: int) -> None:
        """Keep a record, unless all together would keep too many constants that the code has built, such as masks."""
        records = [*(one.record for one in self.records.values()), new]
        built = {key: size for one in records for key, size in one.constants.items() if key not in settings.reached}
        if sum(built.values()) <= SPARE_BYTES + max(one.peak_bytes for one in records) / 50:
            self.records[kind] = Kept(new, used=step, due=step)
            self.guard.settings = settings
        elif self.records:
            self._seen[kind] = -CHECK_EVERY
        else:
            size = format_size(sum(built.values()))
            self._stop(
                f"a record would keep {size} of arrays that are better built in __init__, in the model's type", step
            )

    def _stop(self, reason: str = "", step: int = 0) -> None:
        """Stop replaying. If replays were asked for, warn with the `reason`, if one is given."""
        self.is_on = False
        self.forget()
        if reason and self._is_asked and self._rank == 0:
            logger.warning("graphs: %s, so from step %d on the passes are not replayed", reason, step + 1)

    def refuse(self, reason: str) -> None:
        """Stop replaying. If that was asked for, raise `UsageError` with the `reason` instead."""
        if self._is_asked:
            raise UsageError(f"{reason}; or omit graphs")
        self._stop()

    def _check(
        self,
        record: Record,
        inputs: list[Any],
        plain: Callable[[], None],
        step: int,
        changed: str,
        in_step: bool = True,
    ) -> list[partial[None]]:
        """Compare a replay with the plain pass, and return the reports of that. Stop if they differ."""
        microbatch = self.reports.microbatch
        given = [*inputs, microbatch.batch().targets, self._gradients if in_step and microbatch.accumulate else None]
        overwritten = [one for one in given if isinstance(one, np.ndarray) and _is_writeable(one)]

        def run(work: Callable[[], None]) -> tuple[Any, ...]:
            reports.clear()
            work()
            loss_sum, score_sum = next(one.args for one in reports if one.func == self.reports.scored)
            return loss_sum, self._replica.terms.summands, float(score_sum)

        ways = partial(run, partial(record.replay, inputs)), partial(run, plain)
        with self.reports.held() as reports:
            if self.guard.agrees(*ways, overwritten, in_step):
                return reports
        if changed or not self.replayed:
            self._stop(f"{changed or 'something that the pass reads'} has changed", step)
        else:
            self._stop()
            self.guard.found_stale(step)
        return reports


def _calls_of_worlds(settings: Settings) -> list[tuple[int, int]]:
    """Return how many collectives and messages each world has begun that the code with these settings can reach."""
    progresses = (getattr(one, "progress", None) for one in settings.reached.values() if isinstance(one, World))
    return [(one.tally.collectives, one.tally.begun) for one in progresses if one is not None]


def _is_writeable(array: np.ndarray) -> bool:
    return (array.flags.forc or 0 not in array.strides) and array.flags.writeable  # a broadcast one would warn
