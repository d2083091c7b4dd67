"""A task is two records, and a loss is one object: no other code asks for a task's name or for a loss's kind."""

import ast
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import mpitrain
from mpitrain.data.tasks import DATA_TASKS, function_named
from mpitrain.models import CLASSES, NUMBERS, Task, embedding
from mpitrain.models.objectives import tagging, transcription
from mpitrain.models.published.tasks import TASKS
from mpitrain.nn import softmax_cross_entropy

SOURCE = Path(mpitrain.__file__).parent
RECORDS = {"data/tasks.py", "models/published/tasks.py"}
NAMES = {*DATA_TASKS, "masked words"}
"""Without "classes" and "next token", which also name a kind of targets and of inputs."""


def compared_names(source):
    """Return the names of tasks that some code compares with, looks up or matches."""
    found = []
    for node in ast.walk(ast.parse(source)) if any(f'"{name}"' in source for name in NAMES) else ():
        if isinstance(node, ast.Compare):
            found += [one for side in (node.left, *node.comparators) for one in getattr(side, "elts", [side])]
        elif isinstance(node, ast.MatchValue):
            found.append(node.value)
        elif isinstance(node, ast.Dict) and len(NAMES & {getattr(key, "value", None) for key in node.keys}) > 1:
            found += node.keys  # a single one is the name of a layer
        elif isinstance(node, ast.Subscript):
            found.append(node.slice)
    return {one.value for one in found if isinstance(one, ast.Constant)} & NAMES


@pytest.mark.thorough
def test_only_the_records_know_tasks_by_their_names():
    found = {str(path.relative_to(SOURCE)): compared_names(path.read_text()) for path in SOURCE.rglob("*.py")}
    assert {name: some for name, some in found.items() if some and name not in RECORDS} == {}


@pytest.mark.parametrize(
    "code", ['task == "tags"', 'task in ("tags", other)', '{"tags": 1, "embeddings": 2}', 'TASKS["tags"]']
)
def test_a_comparison_is_noticed(code):
    assert "tags" in compared_names(code)


@pytest.mark.parametrize("task", DATA_TASKS.values(), ids=DATA_TASKS)
def test_the_record_of_the_data_names_functions_and_has_one_for_the_model(task):
    assert task.name in TASKS
    assert all(callable(function_named(name)) for name in (task.from_table, task.recognise, task.predictions) if name)


@pytest.mark.parametrize(
    ("task", "key", "higher_is_better"),
    [
        (CLASSES, "accuracy", True),
        (NUMBERS, "rmse", False),
        (CLASSES.with_class_weights([1, 2]), "balanced_accuracy", True),
        (tagging(["O", "B-X"]), "f1", True),
        (tagging(["NOUN", "VERB"]), "accuracy", True),
        (embedding(), "recall", True),
        (transcription(["<pad>", "a"]), "wer", False),
    ],
)
def test_a_task_names_the_result_by_which_it_is_judged(task, key, higher_is_better):
    assert (task.judged_by.key, task.judged_by.higher_is_better) == (key, higher_is_better)


def test_the_traits_of_a_loss_outlast_each_wrapping():
    weighted = Task(partial(softmax_cross_entropy, ignore=1)).with_class_weights([3, 1]).with_whole_batch()
    loss = weighted.objective
    assert (loss.takes_labels, loss.sees_whole_batch, loss.ignored, loss.is_taped) == (True, True, 1, False)
    assert weighted.loss(np.zeros((2, 2)), np.array([0, 1]), 1.0).loss_sum == pytest.approx(3 * np.log(2))
    own = Task.from_function(lambda outputs, targets: outputs.sum(axis=1)).with_whole_batch().objective
    assert (own.is_taped, own.sees_whole_batch, own.is_built_in) == (True, True, False)
