"""Samples that consist of a few sequences of ids each, such as the tokens of a sentence and their tags.

The cache has all sequences in a row, and their lengths. A task's reader says how a piece of its files becomes samples,
and how samples become a batch.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.holdout import Chosen, Subset, by_class
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.protocols import Rows, RowSamples, SampleKind, in_files
from mpitrain.data.samples.report import Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.text.corpus import join_scratch, padded_rows
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.table import Table

MOST_REMARKS = 10  # different ones

Row = tuple[list[Any], Callable[[], str]]
"""Some cells of one row, and a function that says where that is."""

Remark = Callable[[str], None]
"""Says something of a row, in words that follow "3 rows"."""


class Piece(NamedTuple):
    """A share of the files, which one member of a team reads. Its rows may be `held` out."""

    rows: Callable[[], Iterable[Row]]
    held: bool


def pieces_of(table: "Table", names: Sequence[str]) -> list[Piece]:
    """Return the pieces of a table, whose rows have the cells of these columns."""

    def rows(source: Any, task: int) -> Iterator[Row]:
        own = [name and source.names[table.place(source, name)] for name in names]
        for record, place in source.records(task, list(dict.fromkeys(filter(None, own)))):
            yield [record.get(name) for name in own], partial(lambda place: f"{source.path}: {place()}", place)

    return [Piece(partial(rows, one, task), bool(held)) for one, held in table.files for task in range(one.tasks)]


def columns_in_options(table: "Table") -> tuple[list[str], list[str], list[str]]:
    """Return the columns of a table that --inputs, --target and --ignore name."""
    options = table.request.options
    return (
        table.resolved("--inputs", options.inputs),
        table.resolved("--target", options.target),
        table.resolved("--ignore", options.ignore),
    )


def identity_of_table(table: "Table") -> list[Any]:
    """Return what stands for the way in which a table is read, in the key of a cache entry."""
    options = table.request.options
    files = [[str(one.path.relative_to(table.request.path)), one.format, one.names, held] for one, held in table.files]
    return [files, options.encoding, options.header, options.separator, options.sheet, options.keep_rows]


def write_sequences(
    request: Request,
    draft: Draft,
    pieces: Sequence[Piece],
    samples_of: Callable[[list[Any], Remark], Iterable[Sequence[np.ndarray]]],
    thing: str = "row",
) -> int:
    """Write the samples of all rows, and note the remarks. Return how many samples are from files to train on.

    `samples_of` gets the cells of a row. If it raises `BadRow`, the message gets the row's place.
    """

    def encode(number: int) -> tuple[int, int, int, dict[str, int], dict[str, str]]:
        ids = sequences = samples = 0
        remarks, first = Counter[str](), dict[str, str]()
        with draft.writing():
            tokens, lengths = ((draft.scratch / f"{number}{ending}").open("wb") for ending in ("", ".lengths"))
        with tokens, lengths:
            for cells, place in pieces[number].rows():
                said = dict[str, None]()
                try:
                    found = list(samples_of(cells, said.setdefault))
                except BadRow as fault:
                    raise UsageError(f"{place()}: {fault}") from None
                for sample in found:
                    with draft.writing():
                        tokens.write(np.concatenate(sample).astype(np.int32).tobytes())
                        lengths.write(np.array([len(one) for one in sample], np.int64).tobytes())
                    ids += sum(map(len, sample))
                    sequences += len(sample)
                samples += len(found)
                first |= {remark: place() for remark in said if remark not in first and len(first) < MOST_REMARKS}
                remarks.update(said.keys() & first.keys())
        return ids, sequences, samples, remarks, first

    ids, sequences, samples, remarks, firsts = (
        zip(*request.team.map("encoding the texts", encode, range(len(pieces))), strict=True) if pieces else [()] * 5
    )
    notes = [
        f"{counted(sum(one.get(remark, 0) for one in remarks), thing)} {remark}; the first is "
        + next(one[remark] for one in firsts if remark in one)
        for remark in dict.fromkeys(remark for one in firsts for remark in one)
    ]
    if not sum(samples):
        raise UsageError(f"{request.path}: no samples, expected some" + "".join(f"; {note}" for note in notes[:1]))
    for note in notes[:MOST_REMARKS]:
        request.note(note)
    join_scratch(draft, "tokens", np.int32, ids)
    join_scratch(draft, "lengths", np.int64, sequences, ".lengths")
    return sum(count for count, piece in zip(samples, pieces, strict=True) if not piece.held)


class BadRow(Exception):
    """A row cannot be read. The message says what it has, and what was expected."""


def spans_of(lengths: np.ndarray, width: int) -> np.ndarray:
    """Return where each sequence begins and ends, as (samples, width, 2), given all `lengths` in a row."""
    ends = np.cumsum(lengths)
    return np.stack([ends - lengths, ends], axis=1).reshape(-1, width, 2)


def split(request: Request, identity: Sequence[Any], spans: np.ndarray, train: int) -> tuple[Rows, Rows, str]:
    """Return the samples to train on, those held out, and the rule in words. The first `train` are from such files."""
    count = len(spans)
    if request.purpose != "train":
        return spans, spans, "all"
    if 0 < train < count:
        return spans[:train], spans[train:], "as the data come"
    if count < 2:
        raise UsageError(f"{request.path}: 1 sample, expected at least 2, since some are held out")
    labels = np.broadcast_to(np.uint8(0), (count,))
    chosen = Chosen.of(request, ["split", identity], count, lambda: by_class(labels, [count]))
    return Subset(spans, chosen, False), Subset(spans, chosen, True), "a tenth, by a hash"


@dataclass(frozen=True, eq=False)
class Sequences(RowSamples):
    """Samples of ids, padded on the right. The rows of `train` and `test` say where each sequence is in `tokens`."""

    name: str
    tokens: np.ndarray
    train: Rows
    test: Rows
    length: int  # of a sequence, with its padding
    padding: int
    schema: Schema
    report: Report

    trimmable: ClassVar[bool] = True  # a batch may lose the padding that all its samples have

    @property
    def kind(self) -> SampleKind:
        """The kind of the samples."""
        return self.schema.kind

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of tokens in a sequence, with its padding."""
        return (self.length,)

    @property
    def classes(self) -> int | None:
        """The number of different targets."""
        return len(self.schema.classes) or (self.schema.vocabulary if self.kind == "text" else None)

    @property
    def predictions(self) -> int:
        """The targets of a sample, of which only some count."""
        return self.length

    @property
    def streamed(self) -> bool:
        """Whether the tokens are read from a file when a batch asks."""
        return in_files(self.tokens)

    def _padded(self, spans: np.ndarray, padding: int, length: int) -> np.ndarray:
        """Return the sequences at `spans` (n, 2) as (n, length)."""
        return padded_rows(self.tokens, length, padding, spans)

    def _mask(self, spans: np.ndarray) -> np.ndarray:
        """Return True at the real positions of the sequences at `spans` (n, 2)."""
        return np.arange(self.length) < spans[:, 1:] - spans[:, :1]
