"""The plain values of a joined run: its rules, a member's report of a round, and the ledger of a result.

A *site* is a data set. Several members may have the same one.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from mpitrain.training.upgrade.joined import without_paces

VALUES = "values/"
"""The prefix of the trainable parameters among the arrays of a result."""

MUCH_LARGER = 2
"""While a site is away that has so many times the samples of those that are there, these train only their share."""


class Rules(NamedTuple):
    """What all members of a run agree on, besides its description.

    A round has at most `every` steps of a member. `epochs` are passes over the data of all; `schedule_steps`, unless it
    is 0, replaces them. The schedule counts steps of `batch` samples. `frozen` is a checksum of the frozen weights.
    With `sites_by_inputs`, data sets are known by `site_of`; in earlier runs, by their `fingerprint`.
    The best weights are those with the highest `sign` times the held-out `metric`. If the run `adapts`, diloco's
    `adapted_settings` replace `outer_lr` and `momentum`.
    """

    every: int
    outer_lr: float
    momentum: float
    epochs: int
    schedule_steps: int
    batch: int
    by_samples: bool = True
    frozen: str = ""
    sites_by_inputs: bool = False
    metric: str = "loss"
    sign: int = -1
    adapts: bool = False

    @property
    def length_option(self) -> str:
        """The name of the field that has the length of the run."""
        return "schedule_steps" if self.schedule_steps else "epochs"


@dataclass(frozen=True)
class Report:
    """What a member says with its change.

    Attributes:
        data: A checksum of its data.
        size: Their number of training samples.
        batch: Its global batch.
        seed: The seed of its order of samples.
        steps: The steps that have made the change.
        samples: Their samples.
        wants: The number of batches that it asks for, from the common order of its data.
        means: The means of its steps, such as the loss, by their names in the metrics.
        rates: The schedule's rate in its latest step, and the highest one so far.
        has_learnt: Whether the loss of its last steps is at most that of its first one.
        held_out: The number of samples on which it has evaluated the last result.
        scores: What that gave, by name.
        ranks: Its ranks.
        leaves: Whether this is its last round.
        length: The epochs, or the steps of the schedule, that it was given.
        keep: The number of results that it wants to be kept.
        split: Checksums of its samples, unless the run has those of its site; see batches/held_out.py.
    """

    data: str
    size: int
    batch: int
    seed: str = "0"
    steps: int = 0
    samples: int = 0
    wants: int = 0
    means: Mapping[str, float] = field(default_factory=dict)
    rates: tuple[float, float] = 0.0, 0.0
    has_learnt: bool = False
    held_out: int = 0
    scores: Mapping[str, float] = field(default_factory=dict)
    ranks: int = 1
    leaves: bool = False
    length: int = 0
    keep: int = 0
    split: Mapping[str, Any] = field(default_factory=dict)

    @property
    def order(self) -> str:
        """The name of the order of batches that this member shares with others."""
        return f"{self.data} {self.batch} {self.seed}"


@dataclass(frozen=True)
class Ledger:
    """What a result says besides its weights.

    Attributes:
        run: A random name of the run.
        rules: Its rules.
        sizes: The training samples of each data set that has taken part, by its checksum.
        samples: The `effective_samples` of all rounds.
        seconds: The time of all rounds.
        rounds: The number of rounds in which members have trained.
        replicas: As how many equal members those of the latest round count.
        peak_lr: The schedule's highest rate so far.
        sharing: The samples of the latest round, over those of its busiest member.
        cursors: For each `Report.order`, the first batch that no member has got.
        tickets: The first and the end of the batches that a member gets now. It has all whose changes have counted.
        alone: The samples that small sites have added since a much larger one was last there.
        lacks_large_site: Whether these are their whole share of the run, so that only that site can bring it further.
        members: The steps so far of each member that is to come to the next round.
        usual: The largest typical change of any round so far; see `closing.too_large`.
        left_out: Why the change of a member has not counted.
        evaluates: If members evaluate this result, the kind of its line in the metrics; else "".
        has_ended: Whether it is the last one.
        trained: The training loss summed over the samples since the last evaluation, those samples, and their seconds.
        scores: The latest evaluation, pooled over the data sets; with the number of samples as "held_out".
        best: The metric, value, loss, step and epoch of the best weights, and the scores of each of their "sites".
        scored_by: All sites that have ever scored a result.
        keep: The number of results that stay: the most that any member has asked for.
        oldest: The oldest round that may still have files.
        offset: The bytes of the metrics before the `lines` of this round.
    """

    run: str
    rules: Rules
    sizes: Mapping[str, int]
    samples: int = 0
    seconds: float = 0.0
    rounds: int = 0
    replicas: float = 1.0
    peak_lr: float = 0.0
    sharing: float = 1.0
    cursors: Mapping[str, int] = field(default_factory=dict)
    tickets: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    alone: int = 0
    lacks_large_site: bool = False
    members: Mapping[str, int] = field(default_factory=dict)
    usual: float = 0.0
    left_out: Mapping[str, str] = field(default_factory=dict)
    evaluates: str = ""
    has_ended: bool = False
    trained: tuple[float, int, float] = 0.0, 0, 0.0
    scores: Mapping[str, float] = field(default_factory=dict)
    best: Mapping[str, Any] = field(default_factory=dict)
    scored_by: Sequence[str] = ()
    keep: int = 0
    oldest: int = 0
    offset: int = 0
    lines: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> "Ledger":
        """Return the ledger of which `stored` has made these plain values."""
        return cls(**{**without_paces(stored), "rules": Rules(**stored["rules"])})

    def stored(self) -> dict[str, Any]:
        """Return the ledger in plain values."""
        return {**vars(self), "rules": self.rules._asdict()}

    def lengthened(self, length: int) -> "Ledger":
        """Return the ledger of a run of so many epochs, or steps of the schedule, if that is longer than this one."""
        if length <= getattr(self.rules, self.rules.length_option):
            return self
        longer: dict[str, Any] = {self.rules.length_option: length}
        return replace(self, rules=self.rules._replace(**longer), has_ended=False)

    @property
    def pool(self) -> int:
        """The samples of an epoch: those of all data sets."""
        return sum(self.sizes.values())

    @property
    def total(self) -> int:
        """The samples after which the run ends."""
        return self.rules.schedule_steps * self.rules.batch or self.rules.epochs * self.pool

    @property
    def steps(self) -> int:
        """The length of the schedule."""
        return self.rules.schedule_steps or self.rules.epochs * math.ceil(self.pool / self.rules.batch)

    def step_at(self, samples: int) -> int:
        """Return the step of the schedule that follows so many `samples`, from 0."""
        if self.rules.schedule_steps:
            return min(self.steps, samples // self.rules.batch)
        epochs, rest = divmod(samples, self.pool)
        return min(self.steps, epochs * math.ceil(self.pool / self.rules.batch) + rest // self.rules.batch)

    @property
    def step(self) -> int:
        """The steps of the schedule that are done."""
        return self.step_at(self.samples)

    def epoch(self, has_ended: bool = False) -> int:
        """Return the epoch of the latest step, from 1; or the one that `has_ended` in the latest round."""
        epochs = min(self.samples, self.total) / self.pool
        return max(1, math.floor(epochs) if has_ended and self.samples < self.total else math.ceil(epochs))

    def line(self, kind: str, **values: Any) -> str:
        """Return a line of the metrics at this point of the run."""
        return json.dumps({"kind": kind, "step": self.step, "epoch": self.epoch(kind == "epoch"), **values}) + "\n"
