"""The losses and metrics of tags, embeddings, preferences and transcription. They know no network."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace, to_host
from mpitrain.data.samples.batch import IGNORED
from mpitrain.data.samples.preprocessing import BLANK, SPACE
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.models.task import CLASSES, Metric, SequenceMetric, Task
from mpitrain.ops.ctc import ctc
from mpitrain.tape.functions import custom_gradient, log_softmax

# Tags.


def tagging(tags: Sequence[str]) -> Task:
    """Return the task of giving each word one of these `tags`: cross-entropy, judged by the accuracy.

    If the tags mark entities, as B-PER and I-PER do, it has the metric "f1": that of whole entities, as in CoNLL-2003.
    """
    if not any(_parts(tag)[1] for tag in tags):
        return CLASSES
    f1 = SequenceMetric("f1", partial(_count_entities, tuple(tags)), lambda total: 2 * total[0] / max(1, total[1]))
    return CLASSES.with_metrics(f1)


def entities(tags: Sequence[str]) -> set[tuple[int, int, str]]:
    """Return the start, the stop and the type of each entity in a sentence, by IOB1, IOB2, IOBES or BILOU."""
    found, start, open_type = set(), 0, ""
    for place, (mark, kind) in enumerate([*map(_parts, tags), ("O", "")]):
        if open_type and (kind != open_type or mark in "BSU"):
            found.add((start, place, open_type))
            open_type = ""
        if not open_type:
            start, open_type = place, kind
        if mark in "ELSU":
            found.add((start, place + 1, kind))
            open_type = ""
    return found


def _parts(tag: str) -> tuple[str, str]:
    """Return the mark and the type of a tag such as B-PER; for any other, O and no type."""
    return (tag[0], tag[2:]) if tag[2:] and tag[0] in "BIESLU" and tag[1] == "-" else ("O", "")


def _count_entities(tags: Sequence[str], logits: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return the number of right entities, and that of the true and the predicted ones together."""
    total = np.zeros(2)
    for best, labels in zip(logits.argmax(axis=-1), targets, strict=True):
        true, predicted = (entities([tags[number] for number in one[labels != IGNORED]]) for one in (labels, best))
        total += len(true & predicted), len(true) + len(predicted)
    return total


# Embeddings.


def embedding(texts: int = 2, scale: float = 20.0) -> Task:
    """Return the task of finding each anchor's positive among the texts of all ranks (InfoNCE; Henderson et al. 2017).

    It is sentence-transformers' `MultipleNegativesRankingLoss`. The score, "recall", is the share of anchors whose
    positive is their nearest candidate in the global batch.

    Args:
        texts: The number of samples that follow each other in a row: an anchor, its positive, and any hard negatives.
        scale: The factor of the similarities. The network gives vectors of length 1.
    """
    loss = _InfoNce(texts, scale)
    task = Task.from_function(loss, loss.recall)
    return task._replace(score=task.score._replace(text=".2%")).with_whole_batch()


@dataclass(frozen=True)
class _InfoNce:
    """The loss of `embedding`, with its arguments. Each text gets the result of its row."""

    texts: int
    scale: float

    def __call__(self, vectors: Array, _: None) -> Array:
        scores, positives = self._similarities(vectors)
        return np.repeat(-log_softmax(scores)[positives], self.texts)

    def recall(self, vectors: Array, _: None) -> Array:
        scores, positives = self._similarities(vectors)
        nearest = scores >= scores.max(axis=1, keepdims=True) - 1e-5 * self.scale  # equal vectors share the first place
        return np.repeat(nearest[positives] / np.maximum(1, nearest.sum(axis=1)), self.texts)

    def _similarities(self, vectors: Array) -> tuple[Array, Any]:
        """Return those of each anchor to all candidates, and the index of its positive."""
        texts, width = self.texts, vectors.shape[1]
        if len(vectors) % texts:
            raise UsageError(f"a batch of {len(vectors)} texts, expected a multiple of {texts}: the texts of a row")
        rows, places = vectors.reshape(-1, texts, width), np.arange(len(vectors) // texts)
        return self.scale * rows[:, 0] @ rows[:, 1:].reshape(-1, width).T, (places, places * (texts - 1))


def check_texts_in_row(task: Task, schema: Schema) -> None:
    """Raise `UsageError` if the task is an `embedding` for other rows than the data of this `schema` have."""
    loss, found = getattr(getattr(task.loss, "func", None), "function", None), len(schema.columns)
    if isinstance(loss, _InfoNce) and schema.task == "embeddings" and loss.texts != found:
        raise UsageError(
            f"the data have {found} texts in a row, expected {loss.texts} for this task; use "
            f"mpitrain.models.embedding(texts={found})",
            agreed=True,
        )


# Preferences.


def preference(beta: float = 0.1) -> Task:
    """Return the task of direct preference optimisation (Rafailov et al. 2023, equation 7).

    The network gives log(policy / reference) of the chosen and of the rejected answer. The score, "preferred", is the
    share of pairs in which the first is the larger. A tie, as before the first step, counts half.

    Args:
        beta: How closely the policy is held to the reference.
    """

    def loss(ratios: Array, _: None) -> Array:
        return np.logaddexp(0, -beta * (ratios[:, 0] - ratios[:, 1]))

    def preferred(ratios: Array, _: None) -> Array:
        return (1 + np.sign(ratios[:, 0] - ratios[:, 1])) / 2

    task = Task.from_function(loss, preferred)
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
            words = _text(letters, spelt[spelt != IGNORED]).split()
            total += edit_distance(words, transcribed(letters, own[:frames]).split()), len(words)
        return total

    wer = Metric("wer", word_errors, lambda total: total[0] / total[1], higher_is_better=False)
    return Task.from_function(loss).with_metrics(wer)


@custom_gradient
def _ctc(scores: Array, letters: Array, frames: Array, blank: int) -> tuple[Array, Callable[[Array], Any]]:
    """Return each text's loss per letter. On the tape, each of a thousand frames would keep a dozen arrays."""
    xp, letters = namespace(scores), to_host(letters)
    if letters.max() >= scores.shape[2]:
        raise UsageError(
            f"the texts have more than the network's {scores.shape[2]} letters; give it classes=samples.schema.classes"
        )
    losses, gradient = ctc(to_host(scores), letters, to_host(frames), blank)
    shares = xp.asarray(1 / np.maximum(1, (letters != IGNORED).sum(axis=1)), scores.dtype)
    return (
        xp.asarray(losses, scores.dtype) * shares,
        lambda dy: (xp.asarray(gradient) * (dy * shares)[:, None, None], None, None),
    )


def transcribed(letters: Sequence[str], logits: np.ndarray) -> str:
    """Return the text of the most likely of the `letters` in each frame of `logits` (frames, letters)."""
    return _text(letters, [best for best, _ in groupby(logits.argmax(axis=1).tolist())])


def _text(letters: Sequence[str], numbers: Any) -> str:
    return " ".join("".join(letters[one] for one in numbers if letters[one] != BLANK).replace(SPACE, " ").split())


def edit_distance(wanted: Sequence[str], found: Sequence[str]) -> int:
    """Return the fewest substitutions, insertions and deletions that turn one sequence into the other."""
    row = list(range(len(found) + 1))
    for count, word in enumerate(wanted, 1):
        above, row = row, [count]
        for place, other in enumerate(found):
            row.append(min(above[place] + (word != other), above[place + 1] + 1, row[-1] + 1))
    return row[-1]
