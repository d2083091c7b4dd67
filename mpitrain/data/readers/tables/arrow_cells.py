"""Turn an array of pyarrow, of any plain type, into cells.

The buffers are taken as they are: `to_numpy` would import pandas, which takes longer than parsing a large file.
"""

import json
import uuid
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from mpitrain.data.loading.extras import library
from mpitrain.data.parsing.cf_conventions import NAT
from mpitrain.data.readers.tables.cells import Cells, Coded


def values_of(array: Any, dtype: type, missing: float) -> np.ndarray:
    """Return an array of this type as one of NumPy, with `missing` for its nulls."""
    valid, content = array.buffers()
    values: np.ndarray = np.frombuffer(content or b"", dtype)[array.offset :][: len(array)]
    if not array.null_count:
        return values
    there = np.unpackbits(np.frombuffer(valid, np.uint8), bitorder="little")[array.offset :][: len(array)]
    return np.where(there, values, missing)


def coded_of(array: Any) -> Coded:
    """Return a dictionary of different strings as cells."""
    texts = array.dictionary.to_pylist()
    return Coded(values_of(array.indices, np.int32, len(texts)), texts + [""] * bool(array.null_count))


def floats_of(array: Any) -> np.ndarray:
    """Return an array of numbers as float64, with NaN for its nulls."""
    return values_of(array if array.type == pa.float64() else array.cast(pa.float64(), safe=False), np.float64, np.nan)


def periods_of(array: Any, field: Any, path: Path) -> np.ndarray | None:
    """Return the moments at which pandas' periods begin, such as months; None for a field of anything else."""
    about = field.metadata or {}  # pyarrow knows the type only once pandas has told it
    if getattr(field.type, "extension_name", "") == "pandas.period":
        frequency, array = field.type.freq, array.storage
    elif about.get(b"ARROW:extension:name") == b"pandas.period":
        frequency = json.loads(about[b"ARROW:extension:metadata"])["freq"]
    else:
        return None
    pandas = library("pandas", f"{path}: column {field.name} holds periods, and so")
    periods = pandas.PeriodIndex.from_ordinals(values_of(array.cast(pa.int64()), np.int64, NAT), freq=frequency)
    return np.asarray(periods.start_time, "datetime64[us]")


def cells_of(array: Any, bad_bytes: str) -> Cells:
    """Return the cells of an array. `bad_bytes` is the error handler for binary cells that are not UTF-8."""
    types = pa.types
    if types.is_dictionary(array.type):
        array = array.dictionary_decode()
    if name := getattr(array.type, "extension_name", ""):
        if name == "arrow.uuid":
            return Coded.of([str(uuid.UUID(bytes=value)) if value else "" for value in array.storage.to_pylist()])
        return cells_of(array.storage.cast(pa.bool_()) if name == "arrow.bool8" else array.storage, bad_bytes)
    kind = array.type
    if types.is_timestamp(kind) or types.is_date(kind):
        moments = array.cast(pa.timestamp("us", getattr(kind, "tz", None)), safe=False)
        return values_of(moments, np.int64, NAT).view("datetime64[us]")
    if types.is_decimal(kind):
        return floats_of(array.cast(pa.string()))
    if types.is_integer(kind) or types.is_floating(kind) or types.is_duration(kind):
        numbers = floats_of(array.cast(pa.int64()) if types.is_duration(kind) else array)
        if types.is_floating(kind) or not (abs(numbers) >= 2**53).any():  # else they are long ids
            return numbers
    if types.is_boolean(kind) or types.is_null(kind):
        return Coded.of(["" if value is None else str(value) for value in array.to_pylist()])
    if "binary" in str(kind):
        return Coded.of([(value or b"").decode(errors=bad_bytes) for value in array.to_pylist()])
    return coded_of(array.cast(pa.large_string()).dictionary_encode())
