"""The losses and metrics of tags, embeddings, preferences and transcription. They know no network."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.scalars import native_arguments
from mpitrain.data.samples.batch import IGNORED, SAME_TEXT
from mpitrain.data.samples.entities import entities, marks_entities
from mpitrain.data.samples.letters import text_of_letters, transcribed
from mpitrain.data.samples.preprocessing import BLANK
from mpitrain.errors import UsageError
from mpitrain.models.task import CLASSES, JudgingMetric, Task
from mpitrain.ops.ctc import ctc
from mpitrain.ops.tape.functions import custom_gradient, log_softmax

# Tags.


def tagging(tags: Sequence[str]) -> Task:
    """Return the task of giving each word one of these `tags`: cross-entropy, judged by the accuracy.

    If the tags mark entities, as B-PER and I-PER do, it has the metric "f1": that of whole entities, as in CoNLL-2003.
    """
    if not marks_entities(tags):
        return CLASSES
    count = partial(_count_entities, tuple(tags))
    f1 = JudgingMetric("f1", count, lambda total: 2 * total[0] / max(1, total[1]), higher_is_better=True, whole=True)
    return CLASSES.with_metrics(f1)


def _count_entities(tags: Sequence[str], logits: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return the number of right entities, and that of the true and the predicted ones together."""
    total = np.zeros(2)
    for best, labels in zip(logits.argmax(axis=-1), targets, strict=True):
        true, predicted = (entities([tags[number] for number in one[labels != IGNORED]]) for one in (labels, best))
        total += len(true & predicted), len(true) + len(predicted)
    return total


# Embeddings.


@native_arguments
def embedding(texts: int = 2, scale: float = 20.0) -> Task:
    """Return the task of finding each anchor's positive among the texts of all ranks (InfoNCE; Henderson et al. 2017).

    It is sentence-transformers' `MultipleNegativesRankingLoss`. The score, "recall", is the share of anchors whose
    positive is their nearest candidate in the global batch, or has the same text as that.

    Args:
        texts: The number of samples that follow each other in a row: an anchor, its positive, and any hard negatives.
        scale: The factor of the similarities. The model gives vectors of length 1.
    """
    loss = _InfoNce(texts, scale)
    task = Task.from_function(loss, loss.recall, higher_is_better=True)
    in_rows = replace(task.objective, sees_whole_batch=True, samples_in_row=texts)
    return task._replace(loss=in_rows, score=task.score._replace(text=".2%"))


@dataclass(frozen=True)
class _InfoNce:
    """The loss of `embedding`, with its arguments. Each text gets the result of its row."""

    texts: int
    scale: float

    def __call__(self, vectors: Array, _: Any) -> Array:
        scores, positives = self._similarities(vectors)
        return np.repeat(-log_softmax(scores)[positives], self.texts)

    def recall(self, vectors: Array, targets: Any) -> Array:
        scores, positives = self._similarities(vectors)
        nearest = scores >= scores.max(axis=1, keepdims=True) - 1e-5 * self.scale  # equal vectors share the first place
        hits = nearest[positives]
        if isinstance(targets, dict) and SAME_TEXT in targets:
            texts = targets[SAME_TEXT].reshape(-1, self.texts)
            hits = (nearest & (texts[:, 1:2] == texts[:, 1:].reshape(-1))).sum(axis=1)
        return np.repeat(hits / np.maximum(1, nearest.sum(axis=1)), self.texts)

    def _similarities(self, vectors: Array) -> tuple[Array, Any]:
        """Return those of each anchor to all candidates, and the index of its positive."""
        texts, width = self.texts, vectors.shape[1]
        if len(vectors) % texts:
            raise UsageError(f"a batch of {len(vectors)} texts, expected a multiple of {texts}: the texts of a row")
        rows, places = vectors.reshape(-1, texts, width), np.arange(len(vectors) // texts)
        return self.scale * rows[:, 0] @ rows[:, 1:].reshape(-1, width).T, (places, places * (texts - 1))


# Preferences.


@native_arguments
def preference(beta: float = 0.1) -> Task:
    """Return the task of direct preference optimisation (Rafailov et al. 2023, equation 7).

    The model gives log(policy / reference) of the chosen and of the rejected answer. The score, "preferred", is the
    share of pairs in which the first is the larger. A tie, as before the first step, counts half.

    Args:
        beta: How closely the policy is held to the reference.
    """

    def loss(ratios: Array, _: None) -> Array:
        return np.logaddexp(0, -beta * (ratios[:, 0] - ratios[:, 1]))

    def preferred(ratios: Array, _: None) -> Array:
        return (1 + np.sign(ratios[:, 0] - ratios[:, 1])) / 2

    task = Task.from_function(loss, preferred, higher_is_better=True)
    return task._replace(score=task.score._replace(label="share in the right order", text=".2%"))


# Transcription.


def transcription(letters: Sequence[str]) -> Task:
    """Return the task of spelling what is said: the CTC loss of each text over its length, with the metric "wer".

    Args:
        letters: What each output stands for. "<pad>" is the blank, and "|" the space between words.
    """
    if BLANK not in letters:
        raise UsageError(f"transcription: no letter {BLANK}, expected it as the blank; take the classes of the samples")

    def loss(logits: Array, targets: dict[str, Array]) -> Array:
        return _ctc(log_softmax(logits), targets["letters"], targets["frames"], blank=letters.index(BLANK))

    def word_errors(logits: np.ndarray, targets: Any) -> np.ndarray:
        total = np.zeros(2)
        for own, spelt, frames in zip(logits, targets["letters"], targets["frames"], strict=True):
            words = text_of_letters(letters, spelt[spelt != IGNORED]).split()
            total += edit_distance(words, transcribed(letters, own[:frames]).split()), len(words)
        return total

    wer = JudgingMetric("wer", word_errors, lambda total: total[0] / total[1], higher_is_better=False)
    return Task.from_function(loss).with_metrics(wer)


@custom_gradient
def _ctc(scores: Array, letters: Array, frames: Array, blank: int) -> tuple[Array, Callable[[Array], Any]]:
    """Return each text's loss per letter. On the tape, each of a thousand frames would keep a dozen arrays."""
    xp, letters = namespace(scores), to_host(letters)
    if letters.max() >= scores.shape[2]:
        raise UsageError(
            f"the texts have more than the model's {scores.shape[2]} letters; give it classes=samples.schema.classes"
        )
    losses, gradient = ctc(to_host(scores), letters, to_host(frames), blank)
    shares = xp.asarray(1 / np.maximum(1, (letters != IGNORED).sum(axis=1)), scores.dtype)
    return (
        xp.asarray(losses, scores.dtype) * shares,
        lambda dy: (xp.asarray(gradient) * (dy * shares)[:, None, None], None, None),
    )


def edit_distance(wanted: Sequence[str], found: Sequence[str]) -> int:
    """Return the fewest substitutions, insertions and deletions that turn one sequence into the other."""
    row = list(range(len(found) + 1))
    for count, word in enumerate(wanted, 1):
        above, row = row, [count]
        for place, other in enumerate(found):
            row.append(min(above[place] + (word != other), above[place + 1] + 1, row[-1] + 1))
    return row[-1]
