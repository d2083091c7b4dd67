"""What a table is: ratings, the data of a published model's task, texts, UCR's series, or rows of features."""

import re

import numpy as np

from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.fitting import check_kind
from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.features import read_features
from mpitrain.data.readers.tables.prepare import Conversion
from mpitrain.data.readers.tables.rating_columns import looks_like_ratings
from mpitrain.data.readers.tables.ratings import read_ratings
from mpitrain.data.readers.tables.table import Misjudged, Table
from mpitrain.data.readers.tables.targets import (
    parts_of,
)
from mpitrain.data.readers.tables.texts import read_texts
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.protocols import DescribedSamples
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.tasks import function_named
from mpitrain.data.text.chats import chat_columns, read_chats
from mpitrain.errors import UsageError

UCR = re.compile(r".*_(TRAIN|TEST)(\.\w+)*")


def read_table(request: Request) -> DescribedSamples:
    """Read a table, or a folder of tables with the same columns."""
    if request.takes == "images":
        check_kind(request, "features")
    table, notes = Table(request), list(request.notes)
    while True:  # each round knows more columns by all their cells
        try:
            return _read(table)
        except Misjudged:
            request.notes[:] = notes


def _read(table: Table) -> DescribedSamples:
    request, kinds = table.request, table.request.kinds
    for task, is_wanted in request.possible_tasks():
        if (samples := function_named(task.from_table)(table, is_wanted)) is not None:
            return samples
    if not table.source.has_header and (kinds == ("series",) or (not kinds and UCR.fullmatch(table.source.path.name))):
        return _read_series(table)
    if kinds == ("table",) or (not kinds and looks_like_ratings(table)):
        return read_ratings(table)
    if request.takes == "next token" and (columns := chat_columns(table)) is not None:
        return read_chats(table, columns)
    if (samples := read_texts(table)) is not None:
        return samples
    check_kind(request, "features")
    return read_features(table)


def _read_series(table: Table) -> Labelled:
    """Return the series of a file of the UCR archive: each row has a class, and then the values."""
    request, schema = table.request, table.request.schema
    request.format = f"UCR series in {request.format.removeprefix('UCR series in ')}"
    unlabelled = request.purpose == "predict" and schema is not None and len(table.names) == schema.shape[0]
    columns = [table.column(name, "number") for name in table.names[0 if unlabelled else 1 :]]
    if not columns:
        raise UsageError(f"{table.source.path}: one column, expected a class and the values of a series in each row")
    has_classes = bool(schema.classes) if schema else table.profiles[0].whole or table.profiles[0].kind == "category"
    targets = [Column(table.names[0], "category" if has_classes else "number", ".")] * (request.purpose != "predict")
    table.account([column.name for column in columns], [] if unlabelled else table.names[:1])
    prepared = table.prepare([*columns, *targets], Conversion(len(targets)))
    parts, classes = parts_of(prepared, targets, lambda cells: cells[:, : len(columns), np.newaxis])
    return assemble(request, Found(Schema(kind="series", classes=classes), parts, prepared.identity))
