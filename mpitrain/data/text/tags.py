"""Sentences with a class for each word, from tables with lists of words and of tags, or from conll.py.

    words            Angela   Merkel        spoke
    tokens    [CLS]  Angela   Mer    ##kel  spoke  [SEP]
    targets     -    B-PER    I-PER    -    O        -

The first token of each word has its tag. A sentence that is too long goes on in the next sample.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.fitting import fitted_classes
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.entities import marks_entities
from mpitrain.data.samples.preprocessing import LONGEST_TEXT, for_schema
from mpitrain.data.samples.report import Keys, Predictions, likeliest
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.chat_records import parsed
from mpitrain.data.text.corpus import identity_of
from mpitrain.data.text.sequences import (
    BadRow,
    Piece,
    Remark,
    Sequences,
    columns_in_options,
    identity_of_table,
    pieces_of,
    spans_of,
    split,
    write_sequences,
)
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_for
from mpitrain.data.text.whole_text import check_room_for_text, longest_text
from mpitrain.data.wording import counted, find_name, listed, shortened
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.table import Table

WORD_NAMES = ("tokens", "words", "sentence", "text")
TAG_NAMES = ("ner_tags", "tags", "labels", "ner", "upos", "pos_tags")
NO_TAG = "-100"  # of a word that does not count, as in transformers
MOST_TAGS = 5000

COMMENTS_BY_TAGS = "comments by tags"
"""The `target_spelling` of runs after 0.5.0: in CoNLL, a file's tags show which lines with # are comments."""


@dataclass(frozen=True, eq=False)
class TaggedTexts(Sequences):
    """Samples of the kind texts. Each has two sequences: the tokens, and for each its tag or `IGNORED`."""

    def _batch(self, spans: np.ndarray) -> Batch:
        tags = self._padded(spans[:, 1], IGNORED, self.length)
        return Batch(
            self._padded(spans[:, 0], self.padding, self.length), tags, self._mask(spans[:, 0]), tags != IGNORED
        )


# Tables.


def _tag_columns(table: "Table") -> list[str]:
    """Return the columns of a table that have lists of words and of tags; none if it has no such."""
    request, schema = table.request, table.request.schema
    words, tags, ignored = columns_in_options(table)
    known = [schema.column_names, schema.targets] if schema else [(), ()]
    words, tags = (
        given or [found for name in (*run, *usual) if (found := find_name(name, table.names)) and found not in ignored]
        for given, run, usual in zip((words, tags), known, (WORD_NAMES, TAG_NAMES), strict=True)
    )
    if schema is not None and words and (tags or request.purpose == "predict"):
        return [words[0], "" if request.purpose == "predict" else tags[0]]
    if schema is not None:
        raise UsageError(
            f"{table.source.path}: the columns {listed(table.names)}, expected lists of words and of their tags; "
            f"name them as in the run, or tokens and tags"
        )

    def has_lists() -> bool:
        first = next((cells for piece in pieces_of(table, [words[0], tags[0]]) for cells, _ in piece.rows()), [None])
        return all(isinstance(_unspelt(cell), list) for cell in first)

    return [words[0], tags[0]] if words and tags and request.once(has_lists) else []


def read_tag_lists(table: "Table", is_wanted: bool) -> TaggedTexts | None:
    """Read the words and the tags of a table; None if it has no lists of such."""
    if not (columns := _tag_columns(table)):
        return None
    table.request.format = f"words and tags in {table.request.format}"
    table.account(columns[:1], columns[1:], "tags are learnt from one list of words")
    return read_tagged(table.request, pieces_of(table, columns), [identity_of_table(table), columns], columns)


def _unspelt(cell: Any) -> Any:
    """Return the list that a cell spells, also without commas, as NumPy prints one."""
    if isinstance(cell, str) and re.fullmatch(r"\s*\[[\d\s]*\]\s*", cell):
        return re.findall(r"\d+", cell)
    if isinstance(cell, str) and re.fullmatch(rf"(?s)\s*\[(?:{_QUOTED}\s+)+{_QUOTED}\]\s*", cell):
        return parsed(f"[{', '.join(re.findall(_QUOTED, cell))}]")
    return parsed(cell)


_QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""


# Both.


def _words_of(text: str, ideographs: bool) -> list[str]:
    """Cut a text at spaces and around signs, and perhaps `ideographs`. Accents and vowel signs stay in their word."""
    words, is_open = list[str](), False
    for letter in text:
        is_attached = unicodedata.category(letter) in ("Mn", "Mc", "Me", "Cf") and bool(words) and words[-1] != ""
        is_alone = not re.match(r"\w", letter) or (ideographs and unicodedata.name(letter, "").startswith("CJK"))
        if is_attached or (is_open and not is_alone):
            words[-1] += letter
        else:
            words.append(letter.strip())
            is_open = not is_alone
    return list(filter(None, words))


def _words_and_tags(cells: list[Any], labelled: bool, ideographs: bool = False) -> tuple[list[str], list[str]]:
    """Return the words of a row, and their tags if it is to be `labelled`. Raise `BadRow` if they do not fit."""
    lists: list[Any] = [[] if cell in (None, "") else _unspelt(cell) for cell in cells]
    words, tags = lists
    if not labelled:
        words, tags = words if isinstance(words, list) else _words_of(str(cells[0]), ideographs), []
    for what, found in (("words", words), ("tags", tags)):
        if not isinstance(found, list) or not all(isinstance(one, str | int | float) for one in found):
            raise BadRow(f"{shortened(repr(found))} as {what}, expected a list of them; fix or remove it")
    if labelled and len(words) != len(tags):
        raise BadRow(f"{counted(len(words), 'word')} and {counted(len(tags), 'tag')}, expected a tag for each word")
    if "" in (tags := [str(tag).strip() for tag in tags]):
        raise BadRow(f"no tag for {words[tags.index('')]!r}, expected one for each word")
    return list(map(str, words)), tags


def _count_tags(piece: Piece) -> Counter[str]:
    counts = Counter[str]()
    for cells, place in piece.rows():
        try:
            counts.update(_words_and_tags(cells, True)[1])
        except BadRow as fault:
            raise UsageError(f"{place()}: {fault}") from None
    del counts[NO_TAG]
    return counts


def _classes(request: Request, counts: Counter[str]) -> tuple[list[str], dict[str, int]]:
    """Return the network's classes, and the number of each tag. Those of a published head come first, if it has any."""
    tags = sorted(counts, key=lambda tag: (tag != "O", tag.isdigit() and len(tag), tag[2:] * ("-" in tag), tag))
    if request.schema is not None:
        numbers = fitted_classes(request, tags, np.array([counts[tag] for tag in tags]))
        return list(request.schema.classes), dict(zip(tags, numbers.tolist(), strict=True))
    if not 2 <= len(tags) <= MOST_TAGS:
        raise UsageError(
            f"{request.path}: {counted(len(tags), 'different tag')} ({listed(tags, 5)}), expected 2 to {MOST_TAGS:,}"
        )
    published = request.preprocessing.labels if request.preprocessing else ()
    if set(tags) & set(published) - {"O"}:
        tags = [*published, *(tag for tag in tags if tag not in published)]
    if not marks_entities(tags):
        request.note(f"the tags ({listed(tags, 5)}) mark no entities, as B-PER does: the score is the accuracy alone")
    return tags, {tag: number for number, tag in enumerate(tags)}


def _samples(
    encode: Callable[[str], np.ndarray], words: Sequence[str], tags: Sequence[int], room: int
) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of a sentence and their targets, in parts of at most `room` tokens that end with a word."""
    ids, targets = list[int](), list[int]()
    for word, tag in zip(words, tags, strict=True):
        own = encode(word)[:room].tolist()
        if len(ids) + len(own) > room:
            yield ids, targets
            ids, targets = [], []
        ids += own
        targets += [tag, *[IGNORED] * (len(own) - 1)]
    yield ids, targets


def read_tagged(request: Request, pieces: list[Piece], source: Any, columns: Sequence[str]) -> TaggedTexts:
    """Read the words and the tags in the rows of some `pieces`. `source` stands for these in the cache."""
    preprocessing, tokenizer, labelled = request.preprocessing, tokenizer_for(request), request.purpose != "predict"
    assert preprocessing is not None and isinstance(tokenizer, ModelTokenizer)
    frame, most = tokenizer.frame(1), longest_text(request, tokenizer.longest or LONGEST_TEXT)
    check_room_for_text(most, frame)
    ideographs = not labelled and tokenizer.parts_ideographs()
    before = int(np.flatnonzero(frame.around([np.array([-1])])[0] < 0)[0])  # special tokens before the text

    @lru_cache(1 << 16)
    def encode(word: str) -> np.ndarray:
        (ids,) = tokenizer.encode([f" {word}"])  # as inside a text, for tokenizers that keep spaces
        return ids if len(ids) else np.array([tokenizer.padding if tokenizer.unknown is None else tokenizer.unknown])

    def make(draft: Draft) -> tuple[int, list[str], list[int]]:
        each = request.team.map("counting the tags", lambda at: _count_tags(pieces[at]), range(len(pieces) * labelled))
        counts = sum(map(Counter, each), Counter[str]())
        classes, numbers = _classes(request, counts) if labelled else ([], {})

        def samples_of(cells: list[Any], remark: Remark) -> Iterable[Sequence[np.ndarray]]:
            words, tags = _words_and_tags(cells, labelled, ideographs)
            if not words:
                remark("without words left out")
                return
            known = [IGNORED if tag == NO_TAG else numbers[tag] for tag in tags] or [0] * len(words)
            for part, (ids, targets) in enumerate(_samples(encode, words, known, most - frame.added)):
                if part:
                    remark(f"of more than {most:,} tokens cut into several samples")
                yield frame.around([np.array(ids)])[0], np.array([IGNORED] * before + targets)

        totals = np.bincount(np.array([numbers[tag] for tag in counts], int), list(counts.values()), len(classes))
        return write_sequences(request, draft, pieces, samples_of, "sentence"), classes, totals.astype(int).tolist()

    known = request.schema.classes if request.schema else preprocessing.labels
    identity = ["tags", source, identity_of(tokenizer), most, labelled, known, request.schema is None]
    entry = request.prepared(identity, make)
    (to_train, classes, counts), spans = entry.about, spans_of(entry.arrays["lengths"], 2)
    train, test, how = split(request, identity, spans, to_train)
    length = int(entry.arrays["lengths"].max())
    schema = request.schema or Schema(
        kind="texts",
        task="tags",
        shape=(length,),
        columns=tuple(Column(name, "text") for name in columns[:1]),
        targets=tuple(columns[1:]),
        target_spelling=COMMENTS_BY_TAGS,
        classes=tuple(classes),
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(replace(preprocessing, cut=most)),
    )

    def words() -> Iterator[tuple[int, str]]:
        for number, (cells, _) in enumerate((row for piece in pieces for row in piece.rows()), 1):
            yield from ((number, word) for word in _words_and_tags(cells, False, ideographs)[0])

    report = request.report(how, counts, Keys(("sentence", "word"), words))
    return TaggedTexts(request.name, entry.arrays["tokens"], train, test, length, tokenizer.padding, schema, report)


def predicted_tags(schema: Schema, samples: TaggedTexts, outputs: Iterable[np.ndarray]) -> Predictions:
    """Return the tag of each word, and its probability."""
    masks = (samples.test_batch(slice(at, at + 1)).target_mask for at in range(samples.test_count))
    firsts = (logits[np.flatnonzero(mask)] for logits, mask in zip(outputs, masks, strict=True))
    answers = (answer for logits in firsts for answer in likeliest(schema.classes, logits))
    return Predictions({"sentence": int, "word": str, "tag": str, "probability": float}, answers)
