"""Tell whether two data sets have the same samples, also if augmentation makes these look different.

Equal labels prove nothing: each balanced split has the same. So a data set is also known by the columns that it holds
before any augmentation, if their rows differ from each other: indices, paths, or the inputs themselves.
"""

import os
from collections.abc import Iterator, Sized
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, Subset

from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.fingerprint import FIELDS, INDICES, Sketches, differ, sketch_of, sketches_of, spread_over

NEIGHBOURS, DISTINCT = 16, 0.9
"""A column is read in runs of so many rows. It tells samples apart if this share of them is distinct."""

Columns = list[list[float]]
"""A sketch of each column that tells samples apart."""


def is_other_split(old: Sketches, old_columns: Columns, new: Sketches, new_columns: Columns) -> bool:
    """Return whether a data set may have other samples, or another order. Sketches lack the fields that are random."""
    changed = {field: differ(old[field], new[field]) for field in old.keys() & new.keys()}
    if changed.pop(INDICES, False):
        return True
    if len(changed) == FIELDS and not any(changed.values()):
        return False
    telling = [is_changed for field, is_changed in changed.items() if len(set(new[field])) > 1]
    is_lost = (all(differ(one, other) for other in new_columns) for one in old_columns)
    return not old_columns or any(is_lost) or (bool(telling) and all(telling))


def columns_of(dataset: Any) -> Columns:
    """Return the columns of a data set and of those within it; none unless they account for all its samples."""
    columns, is_known = _search(dataset, ())
    return columns if is_known else []


def _search(dataset: Any, outer: tuple[int, ...]) -> tuple[Columns, bool]:
    count, outer = max(1, len(dataset)), (*outer, id(dataset))
    columns, lengths, inner = Columns(), [], []

    def is_column(one: Any) -> bool:
        is_array = isinstance(one, torch.Tensor | np.ndarray) and one.ndim > 0 and not getattr(one, "is_nested", False)
        is_table = hasattr(type(one), "iloc") or hasattr(type(one), "train_test_split")  # of pandas; of Hugging Face
        return (is_array or isinstance(one, list | tuple) or (is_table and isinstance(one, Sized))) and len(
            one
        ) >= count

    for _, one in contents(dataset if is_column(dataset) else getattr(dataset, "__dict__", {}), stop=is_column):
        with suppress(TypeError, ValueError, RuntimeError, LookupError, OSError, ImportError):  # it tells nothing
            if is_column(one):
                found = list(_sketches(one))
                lengths += [len(one)] if found else []
                columns += found
            elif isinstance(one, Dataset) and isinstance(one, Sized) and id(one) not in outer:
                found, is_known = _search(one, outer)
                inner += [len(one)] if is_known else []
                columns += found
    if isinstance(dataset, Subset):  # whose indices may be a range, or repeat
        return [*columns, [float(count), 0.0]], True
    return columns, count in (*lengths, *inner, sum(inner))


def _sketches(column: Any) -> Iterator[list[float]]:
    """Yield a sketch of each field of a column's rows that tells them apart, and that is not just their number."""
    at = sorted({(first + more) % len(column) for first in spread_over(len(column)) for more in range(NEIGHBOURS)})
    if hasattr(column, "iloc"):
        rows = column.iloc[at].to_numpy().tolist()
    else:
        column = column.with_format(None) if hasattr(column, "with_format") else column  # without its transform
        rows = [column[index] for index in at]
    positions = sketches_of(map(_exact, at))["0"]
    for numbers in sketches_of(map(_exact, rows)).values():
        if len(set(numbers)) > DISTINCT * len(at) and numbers != positions:
            yield sketch_of(np.array(numbers))


def _exact(row: Any) -> Any:
    """Return a row with texts for its integers, which are not rounded. A path may lie in another folder in each job."""
    if isinstance(row, list | tuple) and len(row) > FIELDS and isinstance(row[0], int | float):
        return repr(row)  # as tokens
    if isinstance(row, list | tuple | dict):
        return list(map(_exact, row.values() if isinstance(row, dict) else row))
    row = row.item() if isinstance(row, torch.Tensor | np.generic) and not row.ndim else row
    return "/".join(str(row).split("/")[-2:]) if isinstance(row, int | str | os.PathLike) else row
