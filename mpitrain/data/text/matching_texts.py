"""Texts that belong together, for embeddings: an anchor, its positive, and perhaps hard negatives.

    row        anchor  positive  negative | anchor  positive  negative | ...
    sample       0        1         2         3        4         5

Each text is a sample, so the network sees plain texts, on any mesh. The texts of a row stay neighbours in every batch,
and the loss, which sees the whole batch, finds them by their places.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import lines_of
from mpitrain.data.samples.batch import SAME_TEXT, Batch, packed_targets
from mpitrain.data.samples.preprocessing import LONGEST_TEXT, for_schema
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import epoch_order
from mpitrain.data.samples.table_keys import Column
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
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.table import Table

FIRST_OF_LIST = "first of a list"
"""The spelling of a column in which a cell may hold or spell a list of texts."""


@dataclass(frozen=True, eq=False)
class MatchingTexts(Sequences):
    """Samples of the kind texts, whose targets only tell which are equal. The texts of a row, one for each of the
    schema's columns, follow each other."""

    @property
    def predictions(self) -> int:
        """One vector for each text."""
        return 1

    def order_of_epoch(self, global_batch: int, seed: int, epoch: int) -> np.ndarray:
        """Return the samples of an epoch: the rows are shuffled. Raise `UsageError` if a batch would cut one."""
        width = len(self.schema.columns)
        if global_batch % width:  # the table of rules says so earlier, unless the loss is a program's own
            raise UsageError(f"a global batch of {global_batch} texts: expected a multiple of {width}", agreed=True)
        return (epoch_order(self.count // width, seed, epoch)[:, np.newaxis] * width + np.arange(width)).ravel()

    def _batch(self, spans: np.ndarray) -> Batch:
        ids = self._padded(spans, self.padding, self.length)
        texts = np.array([zlib.crc32(row.data) for row in ids], np.uint32)
        return Batch(ids, packed_targets({SAME_TEXT: texts}, ids, self.name), self._mask(spans))


def read_matching_texts(table: "Table", names: list[str]) -> MatchingTexts:
    """Read these columns of a table: the anchors, the positives, and any negatives. To predict, it is one column."""
    request = table.request
    request.format = f"{'texts that belong together' if names[1:] else 'texts'} in {request.format}"
    if request.schema is None:
        negatives = f", and not to {listed(names[2:])}" * bool(names[2:])
        request.note(f"embeddings: {names[0]} is to be close to {names[1]}{negatives}; --inputs chooses other columns")
    table.account(names, [], "embeddings learn from texts that belong together")
    return _read(request, pieces_of(table, names), [identity_of_table(table), names], names)


def read_lines(request: Request) -> MatchingTexts:
    """Read each line of a file as a text whose vector is wanted."""
    if request.purpose != "predict" or request.path.is_dir():
        expected = "a file with a text in each line, or " * (request.purpose == "predict")
        raise UsageError(f"{request.path}: plain text, expected {expected}a table of texts as in the run")

    def rows() -> Iterator[Row]:
        for number, line in enumerate(lines_of(request, request.path), 1):
            yield [line], partial("{}: line {:,}".format, request.path, number)

    return _read(request, [Piece(rows, False)], ["lines", request.options.encoding], ["text"])


def _read(request: Request, pieces: list[Piece], source: Any, names: Sequence[str]) -> MatchingTexts:
    preprocessing, tokenizer, keeps_all = request.preprocessing, tokenizer_for(request), request.purpose == "predict"
    assert preprocessing is not None and isinstance(tokenizer, ModelTokenizer)
    frame, most = tokenizer.frame(1), longest_text(request, preprocessing.cut or tokenizer.longest or LONGEST_TEXT)
    check_room_for_text(most, frame)
    spelling = request.schema.columns[0].spelling if request.schema else FIRST_OF_LIST

    def samples_of(cells: list[Any], remark: Remark) -> Iterable[Sequence[np.ndarray]]:
        for at, name in enumerate(names):
            if spelling == FIRST_OF_LIST and isinstance(found := parsed(cells[at]), list) and _are_texts(found):
                cells[at] = found[0] if found else ""
                if found[1:]:
                    remark(f"with a list in {name}, of which only the first text is used; give each its own row")
            if isinstance(cells[at], list | dict):
                raise BadRow(f"a list or an object in {name}, expected one text; give each its own column or row")
        texts = ["" if cell is None or cell != cell else str(cell).replace("\r\n", "\n").strip() for cell in cells]
        if not all(texts):
            remark("with an empty text" + " left out" * (not keeps_all))
        if all(texts) or keeps_all:
            encoded = tokenizer.encode(texts)
            if max(map(len, encoded)) + frame.added > most:
                remark(f"with a text that is cut to {most:,} tokens")
            yield [frame.around([ids[: most - frame.added]])[0] for ids in encoded]

    identity = ["matching texts", source, identity_of(tokenizer), most, keeps_all, spelling]
    entry = request.prepared(identity, lambda draft: write_sequences(request, draft, pieces, samples_of))
    *parts, how = split(request, identity, spans_of(entry.arrays["lengths"], len(names)), entry.about)
    train, test = (np.asarray(part[:]).reshape(-1, 2) for part in parts)
    length = int(entry.arrays["lengths"].max())
    schema = request.schema or Schema(
        kind="texts",
        task="embeddings",
        shape=(length,),
        columns=tuple(Column(name, "text", spelling) for name in names),
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(replace(preprocessing, cut=most)),
    )
    tokens, report = entry.arrays["tokens"], request.report(how)
    return MatchingTexts(request.name, tokens, train, test, length, tokenizer.padding, schema, report)


def _are_texts(items: list[Any]) -> bool:
    return all(isinstance(item, str) for item in items)
