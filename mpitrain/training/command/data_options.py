"""The options that say how data are read. `train` and `data` take them all; `eval` and `predict` those of files."""

from dataclasses import dataclass, fields
from typing import Annotated, Any, Literal

from cyclopts import Group, Parameter

from mpitrain.data.request import Options
from mpitrain.training.command.option_types import Several, Whole

Names = Annotated[tuple[str, ...] | None, Parameter(consume_multiple=(1, None), negative="")]
"""An option that takes the names of columns or arrays."""

SPELLING = Parameter(group=Group("How a file is written (found by itself, if it is not ambiguous)", sort_key=(1,)))


@dataclass(frozen=True, kw_only=True)
class FileOptions:
    """What differs from file to file, and so is not part of a run's schema.

    Parameters
    ----------
    target
        Column of a table, or array, that is to be predicted. Several columns of numbers: a,b. For a folder with a
        folder of text files for each class: folder. For a published model that continues text: the answers.
    inputs
        Columns or arrays to learn from. Default: all other columns; the array with a usual name, such as images or x.
    separator
        What stands between the cells of a CSV file, such as ";", tab or space.
    decimal
        Decimal mark of the numbers in a table.
    encoding
        Encoding of a text file that is not UTF-8, such as cp1251 or shift_jis.
    header
        Number of the line that has the names of the columns; 0 if there is none.
    dates
        Whether the day (dmy) or the month (mdy) comes first in dates such as 01/02/2024.
    sheet
        Sheet of an xlsx file.
    """

    target: str | None = None
    inputs: Names = None
    separator: Annotated[str | None, SPELLING] = None
    decimal: Annotated[Literal[".", ","] | None, SPELLING] = None
    encoding: Annotated[str | None, SPELLING] = None
    header: Annotated[Whole | None, SPELLING] = None
    dates: Annotated[Literal["dmy", "mdy"] | None, SPELLING] = None
    sheet: Annotated[str | None, SPELLING] = None

    def for_reader(self, **more: Any) -> Options:
        """Return the options that are given here, and `more`, as a reader takes them."""
        known = {one.name for one in fields(Options)}
        given = {one.name: getattr(self, one.name) for one in fields(self) if one.name in known}
        given |= {"target": None if self.target is None else (self.target,)} | more
        return Options(**{name: value for name, value in given.items() if value is not None})


@dataclass(frozen=True, kw_only=True)
class DataOptions(FileOptions):
    """What decides the schema of a run, besides the data.

    Parameters
    ----------
    ignore
        Columns of a table that are left out.
    categories
        Columns whose cells are categories, though they look like numbers; for the target: classes.
    numbers
        Columns whose cells are numbers, though they look like classes or like the numbers of the rows.
    image_size
        Side, or height and width, to which image files are scaled. Default: their own, up to 64, or that of a published
        model.
    tokenizer
        Turn text into tokens: a tokenizer.json, or a model's name on the Hugging Face hub. Default: bytes, or the
        tokenizer of a published model.
    sequence
        Bytes or tokens in a sample of text, or samples in a sound. Default: depends on --size, or on the data.
    """

    ignore: Names = None
    categories: Names = None
    numbers: Names = None
    image_size: Annotated[tuple[int, ...] | None, Several] = None
    tokenizer: str | None = None
    sequence: Whole | None = None
