"""The data's record of each task that the kind of samples does not tell. models/published/tasks.py has the model's.

Other code asks a record, and never compares a task's name. Functions are named as "module:function" within this
package, so that a reader is imported only when it is needed.
"""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, NamedTuple


class DataTask(NamedTuple):
    """How the data of a task are recognised, read and shown.

    Attributes:
        name: As a schema has it.
        takes: What a pretrained model must read for it.
        needs: Its data in words, for errors.
        learnt: What is learnt from them, in words; empty if that is the classes.
        from_table: Takes a table, and whether a run or a network asks for this task. Returns the samples, or None if
            the table is for another task. It gives each column a role.
        recognise: Takes a request, and the same. Returns the format of a path that is for this task; else "".
        other_formats: For a run of this task, the format of a path that is no table, by its usual format.
        predictions: Takes the schema, the samples and the outputs of each, and returns their `Predictions`. Empty for
            a row of numbers for each sample.
        labelled: What has one target, if not the sample.
        in_rows: The cells of a row are samples that belong together.
    """

    name: str
    takes: str
    needs: str
    learnt: str
    from_table: str
    recognise: str = ""
    other_formats: Mapping[str, str] = {}
    predictions: str = ""
    labelled: str = ""
    in_rows: bool = False


_TASKS = (
    DataTask(
        "transcription",
        "sound",
        needs="a table with the paths of sounds and their texts",
        learnt="what is said",
        from_table="readers.transcripts:read_transcripts",
        recognise="readers.transcripts:recognise_transcripts",
        other_formats={"sounds": "speech"},
        predictions="readers.transcripts:predicted_texts",
    ),
    DataTask(
        "tags",
        "whole text",
        needs="CoNLL, or a table with lists of words and of tags",
        learnt="",
        from_table="text.tags:read_tag_lists",
        recognise="text.conll:recognise_conll",
        other_formats={"text classes": "conll"},
        predictions="text.tags:predicted_tags",
        labelled="word",
    ),
    DataTask(
        "embeddings",
        "whole text",
        needs="a table with pairs of texts",
        learnt="similar vectors for the first two texts of a row",
        from_table="readers.tables.texts:read_for_embeddings",
        other_formats={"text classes": "lines"},
        in_rows=True,
    ),
    DataTask(
        "preferences",
        "next token",
        needs="a table with the columns prompt, chosen and rejected",
        learnt="which of the two answers is better",
        from_table="text.preferences:read_preferences",
    ),
)
DATA_TASKS = {task.name: task for task in _TASKS}
"""In the order in which they are tried."""


def function_named(name: str) -> Callable[..., Any]:
    """Return the function that "module:function" names in this package."""
    module, _, function = name.partition(":")
    found: Callable[..., Any] = getattr(import_module(f"mpitrain.data.{module}"), function)
    return found
