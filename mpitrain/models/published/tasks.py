"""What a pretrained model can learn: the model's record of each task. `mpitrain.data.tasks` has that of its data.

Other code asks a record, and never compares a task's name. A record knows no family: it names a head, which families
build. The score by which its runs are compared is that of its `objective`; see `JudgingMetric`.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from mpitrain.data.samples.preprocessing import Takes
from mpitrain.data.samples.protocols import SampleKind
from mpitrain.data.samples.schema import Schema
from mpitrain.models.objectives import embedding, preference, tagging, transcription
from mpitrain.models.published import task_files
from mpitrain.models.published.family import Head
from mpitrain.models.task import CLASSES, NEXT_TOKEN, Task

if TYPE_CHECKING:
    from mpitrain.models.published.model import Pretrained


class ModelTask(NamedTuple):
    """What a pretrained model needs for a task.

    Attributes:
        name: As `pretrained(task=)` and a schema have it.
        head: The head that a family must have for it.
        objective: Makes the loss and the metrics, from the names of the outputs and the samples in a row of the data.
        named_layer: The layer that has an output for each class, if the outputs have names.
        extends_labels: The data's labels begin with those of the published head, which grows by the others.
        is_kept: `pretrained` chooses it by itself for a model that was published for it.
        has_reference: The network is compared with a frozen copy of the published one.
        rates: The default learning rates without and with LoRA, in place of the family's.
        rows_in_batch: The default global batch in rows of the data, in place of the family's.
        texts_at_once: The number of texts that the network computes for one sample.
        predicted_at_once: The most samples that `predict` takes together; 0 for no limit.
        trims_padding: `predict` may cut a batch to its longest sample.
        peft: PEFT's `task_type`, for a model of text.
        outputs_setting: The setting of transformers that gives the number of outputs.
        export_files: Returns the files that describe the inputs of an export, given those of the model.
        export_settings: Returns the settings that an export's config.json gets for the head.
    """

    name: str
    head: Head
    objective: Callable[[Sequence[str], int], Task]
    named_layer: str = ""
    extends_labels: bool = False
    is_kept: bool = False
    has_reference: bool = False
    rates: tuple[float, ...] = ()
    rows_in_batch: int = 0
    texts_at_once: int = 1
    predicted_at_once: int = 0
    trims_padding: bool = False
    peft: str | None = None
    outputs_setting: str = "num_labels"
    export_files: Callable[[task_files.Files, "Pretrained", Schema | None], task_files.Files] = task_files.plain_files
    export_settings: Callable[["Pretrained", Schema | None], dict[str, Any]] = task_files.label_settings


_TASKS = (
    ModelTask(
        "classes",
        Head.CLASSES,
        lambda names, texts: CLASSES,
        named_layer="head",
        is_kept=True,
        peft="SEQ_CLS",
        export_settings=task_files.class_settings,
    ),
    ModelTask("next token", Head.NEXT_TOKEN, lambda names, texts: NEXT_TOKEN, peft="CAUSAL_LM"),
    ModelTask("masked words", Head.MASKED_WORDS, lambda names, texts: NEXT_TOKEN),
    ModelTask(
        "tags",
        Head.TAGS,
        lambda names, texts: tagging(names),
        named_layer="tags",
        extends_labels=True,
        trims_padding=True,
        peft="TOKEN_CLS",
        export_files=task_files.tag_files,
    ),
    ModelTask(
        "embeddings",
        Head.VECTORS,
        lambda names, texts: embedding(texts),
        rows_in_batch=32,  # each row gives the others their negatives
        trims_padding=True,
        peft="FEATURE_EXTRACTION",
        export_files=task_files.vector_files,
    ),
    ModelTask(
        "preferences",
        Head.NEXT_TOKEN,
        lambda names, texts: preference(),
        has_reference=True,
        rates=(1e-6, 1e-5),
        texts_at_once=2,
        predicted_at_once=1,  # the activations of long texts stay small
        peft="CAUSAL_LM",
    ),
    ModelTask(
        "transcription",
        Head.LETTERS,
        lambda names, texts: transcription(names),
        named_layer="letters",
        extends_labels=True,
        is_kept=True,
        predicted_at_once=1,  # a sound has no padding
        outputs_setting="vocab_size",
        export_files=task_files.letter_files,
        export_settings=task_files.letter_settings,
    ),
)
TASKS = {task.name: task for task in _TASKS}


def task_with(head: Head) -> ModelTask:
    """Return the task that a model with this head has learnt."""
    return next(task for task in _TASKS if task.head is head)


def task_of(kind: SampleKind, takes: Takes, schema: Schema | None = None) -> ModelTask:
    """Return the task that samples of this `kind` and `schema` give a model which `takes` such inputs."""
    if schema is not None and schema.task:
        return TASKS[schema.task]
    return task_with(
        Head.CLASSES if kind != "text" else Head.MASKED_WORDS if takes == "whole text" else Head.NEXT_TOKEN
    )
