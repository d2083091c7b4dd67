"""The fields of metrics.jsonl, in one table: the manual shows it, and callbacks may not log these names."""

from typing import NamedTuple

KINDS = {
    "step": "after each step",
    "epoch": "at the end of each epoch, with the results of the evaluation if one is due then",
    "evaluation": "after an evaluation within an epoch, as with `--eval-every`",
    "end": "at the end of a run, if callbacks have logged values since the last line",
    "failure": "under `run --survive`, for each failure of a rank or a host, at the step from which the run goes on",
    "host": "under `run --survive`, if a host answers again or is taken back, or a spare does not answer",
    "member": "with `--join`, if a job comes, goes or is left out; there, a line of the kind `step` is of a round",
}
"""When a line of each kind is written."""

EVENTS = ("failure", "host", "member")
"""The kinds of lines that stay when a run goes back to an earlier step."""

TEXTS = ("kind", "event")
"""The fields that are not numbers."""

SCORE, METRIC, TERM = "SCORE", "METRIC", "TERM"
"""At the end of a field's name: the key of the task's score, the name of each of its metrics, and that of each term."""


class Field(NamedTuple):
    """A value in the lines of some `kinds`."""

    name: str
    kinds: tuple[str, ...]
    meaning: str


ALL, STEP, EPOCH, EVALUATED = tuple(KINDS), ("step",), ("epoch",), ("epoch", "evaluation")

FIELDS = (
    Field("kind", ALL, "The kind of the line. It comes first. Only this field and `event` are text."),
    Field("step", ALL, "The number of steps that are done."),
    Field("epoch", ALL, "The epoch of that step, from 1."),
    Field("loss", STEP, "The mean loss over the targets of the global batch; missing if all are ignored."),
    Field(SCORE, STEP, "The score on that batch."),
    Field(
        TERM,
        STEP,
        "Each term that a module has added to that loss, by `add_loss`; or each result of a step of your own.",
    ),
    Field("lr", STEP, "The learning rate of the step."),
    Field("gradient_norm", STEP, "The norm of the gradient before clipping; unless you log a value of this name."),
    Field("samples", STEP, "The number of samples in the global batch."),
    Field("seconds", STEP, "The time of the step on rank 0. Where replicas have models of their own: their mean."),
    Field("exchange_seconds", STEP, "The part of that time which the exchange of gradients took."),
    Field("train_loss", EPOCH, "The mean loss over the targets of all steps of the epoch."),
    Field(f"train_{SCORE}", EPOCH, "The score on those targets."),
    Field(
        f"train_{TERM}", EPOCH, "Each term's part of `train_loss`; or each result's mean over the steps that have it."
    ),
    Field("test_loss", EVALUATED, "The mean loss on the held-out (validation) samples, if there are any."),
    Field(f"test_{SCORE}", EVALUATED, "The score on them."),
    Field(f"test_{METRIC}", EVALUATED, "Each further metric of the task on them; or each result of your `evaluate`."),
    Field(f"test_{TERM}", EVALUATED, "Each term's part of `test_loss`."),
    Field("samples_per_second", EPOCH, "The samples of the epoch, divided by the time of its steps."),
    Field("computing_seconds", EPOCH, "The time that a rank computed in the epoch: the mean over ranks."),
    Field("data_seconds", EPOCH, "The part of that time in which it waited for its data; unless you log this name."),
    Field("communicating_seconds", EPOCH, "The same for communication, with waiting if that has no field."),
    Field("waiting_seconds", EPOCH, "The same for waiting. Only where all ranks are synchronous data parallel ones."),
    Field("slowest_rank", EPOCH, "The rank that waited least, so that the others waited for it."),
    Field("seconds", EVALUATED, "The time of all steps so far, without evaluations and checkpoints."),
    Field(
        "sent_bytes", EVALUATED, "What the strategy has sent in them: the mean over ranks; unless you log this name."
    ),
    Field(
        "apart",
        EVALUATED,
        "Where replicas have models of their own, the consensus distance: the largest distance of one from their mean, "
        "relative to the mean's length.",
    ),
    Field("own_score", EVALUATED, "The mean of those models' held-out scores; unless you log a value of this name."),
    Field("worst_own_score", EVALUATED, "The worst of these scores; unless you log a value of this name."),
    Field("event", EVENTS, "What has happened, as on the screen."),
    Field("time", EVENTS, "When, in seconds since 1970."),
    Field("lost_seconds", EVENTS[:2], "The time of the steps that are taken again, and of the restart."),
)

YIELDING = ("gradient_norm", "data_seconds", "own_score", "worst_own_score", "sent_bytes")
"""Fields that programs often log themselves. Then theirs count."""

_NAMES = {field.name for field in FIELDS if field.kinds[0] not in EVENTS} - {SCORE, TERM, *YIELDING}
_PREFIXES = tuple(name.removesuffix(SCORE) for name in _NAMES if name.endswith(SCORE))


def is_built_in(name: str) -> bool:
    """Return whether a run itself may write a value of this name into its metrics, whatever its task."""
    return name in _NAMES or name.startswith(_PREFIXES)
