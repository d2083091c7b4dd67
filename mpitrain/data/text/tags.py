"""Sentences with a class for each word, from CoNLL files or from tables with lists of words and of tags.

    words            Angela   Merkel        spoke
    tokens    [CLS]  Angela   Mer    ##kel  spoke  [SEP]
    targets     -    B-PER    I-PER    -    O        -

The first token of each word has its tag. A sentence that is too long goes on in the next sample.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import dropwhile, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.fitting import fitted_classes
from mpitrain.data.loading.folders import ending, in_parts, note_others, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.text_files import head_of, lines_of, wide_encoding
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.preprocessing import LONGEST_TEXT, for_schema
from mpitrain.data.samples.report import Keys
from mpitrain.data.samples.schema import Column, Schema
from mpitrain.data.text.chat_records import parsed
from mpitrain.data.text.corpus import identity_of
from mpitrain.data.text.sequences import (
    BadRow,
    Piece,
    Remark,
    Row,
    Sequences,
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

START = "-DOCSTART-"
ENDINGS = frozenset((".conll", ".conllu", ".iob", ".iob2", ".bio"))
WORD_NAMES = ("tokens", "words", "sentence", "text")
TAG_NAMES = ("ner_tags", "tags", "labels", "ner", "upos", "pos_tags")
ENTITY_TAG = re.compile(r"[BIESLU]-\S+")
HEADER = re.compile(r"(?i)(.* )?(word|token|form|text)s? (.* )?((ner|pos|bio)_?)?(tag|label|ner|pos|bio)s?( .*)?")
WORD = re.compile(r"\w+|[^\w\s]")  # of a text that is not cut into words yet
OTHER_TAG = re.compile(r"[^a-z\d]+")  # O, or a part of speech
NO_TAG = "-100"  # of a word that does not count, as in transformers
MOST_TAGS = 5000


@dataclass(frozen=True, eq=False)
class TaggedTexts(Sequences):
    """Samples of the kind texts. Each has two sequences: the tokens, and for each its tag or `IGNORED`."""

    def _batch(self, spans: np.ndarray) -> Batch:
        tags = self._padded(spans[:, 1], IGNORED, self.length)
        return Batch(
            self._padded(spans[:, 0], self.padding, self.length), tags, self._mask(spans[:, 0]), tags != IGNORED
        )


# CoNLL files.


def is_conll(path: Path) -> bool:
    """Return whether a file has a word and its tag in each line: by its ending, or by tags such as O and B-PER."""
    if ending(path) in ENDINGS:
        return True
    head = head_of(path)
    lines = head.decode(wide_encoding(head) or "utf-8", "replace").splitlines()
    rows = [_fields(line) for line in lines[:-1] or lines if line.strip() and not line.startswith(("#", START))]
    tags = [row[-1] for row in rows if 1 < len(row) < 8 and _marks_entities(row[-1])]
    return len(tags) > 0.8 * len(rows)


def _fields(line: str) -> list[str]:
    line = line.strip(" \t\ufeff")
    return [field.strip(" ") for field in re.split(r"\t+" if "\t" in line else " +", line)]


def _is_comment(line: str) -> bool:
    return line.startswith(START) or (line.startswith("# ") and (" = " in line or line.startswith("# new")))


def _marks_entities(tag: str) -> bool:
    return tag == "O" or bool(ENTITY_TAG.fullmatch(tag))


def _without_heading(rows: list[tuple[int, list[str]]]) -> list[tuple[int, list[str]]]:
    """Return a sentence without the comments before it. A line with the word # and a tag is no comment."""

    def is_heading(pair: tuple[int, list[str]]) -> bool:
        first, *rest = row = pair[1]
        has_tag = bool(rest) and bool(ENTITY_TAG.fullmatch(rest[-1]) or OTHER_TAG.fullmatch(rest[-1]))
        return first.split(" ")[0] == "#" and not (first == "#" and has_tag and len(row) == len(rows[-1][1]))

    return list(dropwhile(is_heading, rows))


def _columns(rows: list[list[str]]) -> tuple[int, int, int]:
    """Return the number of columns, and which have the word and the tag, from the rows of a sentence."""
    width = Counter(map(len, rows)).most_common(1)[0][0]
    numbers = [row[0] for row in rows]
    if width <= 2 or not any(numbers == [str(first + n) for n in range(len(rows))] for first in (0, 1)):
        return width, 0, width - 1
    if width == 10:  # CoNLL-U
        return width, 1, 3
    marking = [at for at in range(2, width) if all(_marks_entities(row[at]) for row in rows if len(row) == width)]
    return width, 1, 2 if 2 in marking or not marking else marking[-1]


def _sentences(request: Request, path: Path) -> Iterator[Row]:
    """Yield the words and the tags of each sentence of a CoNLL file. Its first sentence shows its columns."""
    lines = ((number, line) for number, line in enumerate(lines_of(request, path), 1) if not _is_comment(line))
    width = word = tag = 0
    for is_empty, some in groupby(lines, lambda pair: not pair[1].strip()):
        rows = [] if is_empty else _without_heading([(number, _fields(line)) for number, line in some])
        rows = [(at, row) for at, row in rows if not (len(row) == 10 and re.fullmatch(r"\d+[-.]\d+", row[0]))]
        if rows and not width and HEADER.fullmatch(" ".join(rows[0][1])):
            del rows[0]
        if rows and not width:
            width, word, tag = _columns([row for _, row in rows])
            if word and width not in (3, 10):
                request.note(f"of the {width} columns, column 2 has the words, and column {tag + 1} the tags")
        for number, row in rows:
            if len(row) != width or (width < 2 and request.purpose != "predict"):
                raise UsageError(
                    f"{path}: line {number:,}: {counted(len(row), 'column')}, expected {max(2, width)}, with a word "
                    f"and its tag; an empty line ends a sentence"
                )
        if rows:
            cells = [[row[column] for _, row in rows] for column in (word, tag)]
            yield cells, partial("{}: line {:,}".format, path, rows[0][0])


def _plain_sentences(request: Request, path: Path) -> Iterator[Row]:
    """Yield each line of a text as a sentence without tags."""
    for number, line in enumerate(lines_of(request, path), 1):
        if line.strip():
            yield [line, None], partial("{}: line {:,}".format, path, number)


def read_conll(request: Request) -> TaggedTexts:
    """Read a CoNLL file, or a folder of such; to predict, also text with a sentence in each line."""

    def files() -> list[list[str]]:
        if not request.path.is_dir():
            return [[""]]
        every = list(walk(request.path))
        names = [name for name in every if is_conll(request.path / name)] or every
        note_others(sorted(set(every) - set(names)), "CoNLL", request.note)
        return in_parts(names, request.note, request.rules) if request.purpose == "train" else [names]

    def rows(path: Path) -> Iterator[Row]:
        is_plain = request.purpose == "predict" and not is_conll(path)
        return (_plain_sentences if is_plain else _sentences)(request, path)

    parts = request.once(files)
    pieces = [Piece(partial(rows, request.path / name), held > 0) for held, part in enumerate(parts) for name in part]
    return _read(request, pieces, [parts, request.options.encoding], ())


# Tables.


def tag_columns(table: "Table") -> list[str]:
    """Return the columns of a table that have lists of words and of tags; none if it has no such."""
    request, schema = table.request, table.request.schema
    if schema is not None and schema.task != "tags":
        return []
    words = table.resolved("--inputs", request.options.inputs)
    tags = table.resolved("--target", request.options.target)
    ignored = table.resolved("--ignore", request.options.ignore)
    known = [[column.name for column in schema.columns], schema.targets] if schema else [(), ()]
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


def read_tag_lists(table: "Table", columns: list[str]) -> TaggedTexts:
    """Read the words and the tags in these two columns of a table."""
    request = table.request
    request.format = f"words and tags in {request.format}"
    if unused := [name for name in table.names if name not in columns and not table.is_index(name)]:
        request.note(
            f"the sentences are in {listed(filter(None, columns))}; not used: {listed(unused)}"
            + "; --inputs and --target choose other columns" * (request.schema is None)
        )
    return _read(request, pieces_of(table, columns), [identity_of_table(table), columns], columns)


def _unspelt(cell: Any) -> Any:
    """Return the list that a cell spells, also without commas, as NumPy prints one."""
    if isinstance(cell, str) and re.fullmatch(r"\s*\[[\d\s]*\]\s*", cell):
        return re.findall(r"\d+", cell)
    if isinstance(cell, str) and re.fullmatch(rf"(?s)\s*\[(?:{_QUOTED}\s+)+{_QUOTED}\]\s*", cell):
        return parsed(f"[{', '.join(re.findall(_QUOTED, cell))}]")
    return parsed(cell)


_QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""


# Both.


def _words_and_tags(cells: list[Any], labelled: bool) -> tuple[list[str], list[str]]:
    """Return the words of a row, and their tags if it is to be `labelled`. Raise `BadRow` if they do not fit."""
    lists: list[Any] = [[] if cell in (None, "") else _unspelt(cell) for cell in cells]
    words, tags = lists
    if not labelled:
        words, tags = words if isinstance(words, list) else WORD.findall(str(cells[0])), []
    for what, found in (("words", words), ("tags", tags)):
        if not isinstance(found, list) or not all(isinstance(one, str | int | float) for one in found):
            raise BadRow(f"{shortened(repr(found))} as {what}, expected a list of them; mend or remove it")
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
    if not any(map(ENTITY_TAG.fullmatch, tags)):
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


def _read(request: Request, pieces: list[Piece], source: Any, columns: Sequence[str]) -> TaggedTexts:
    preprocessing, tokenizer, labelled = request.preprocessing, tokenizer_for(request), request.purpose != "predict"
    assert preprocessing is not None and isinstance(tokenizer, ModelTokenizer)
    frame, most = tokenizer.frame(1), longest_text(request, tokenizer.longest or LONGEST_TEXT)
    check_room_for_text(most, frame)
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
            words, tags = _words_and_tags(cells, labelled)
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
        classes=tuple(classes),
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(replace(preprocessing, cut=most)),
    )

    def words() -> Iterator[tuple[int, str]]:
        for number, (cells, _) in enumerate((row for piece in pieces for row in piece.rows()), 1):
            yield from ((number, word) for word in _words_and_tags(cells, False)[0])

    report = request.report(how, counts, Keys(("sentence", "word"), words))
    return TaggedTexts(request.name, entry.arrays["tokens"], train, test, length, tokenizer.padding, schema, report)
