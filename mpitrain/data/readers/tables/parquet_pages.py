"""The sizes of the pages in a Parquet file. pyarrow unpacks a page at once, and does not say how large one is.

A page begins with a struct in Thrift's compact protocol, whose fields 2 and 3 are its unpacked and its stored size.
Formats: PageHeader in Apache Parquet's parquet.thrift, and thrift-compact-protocol.md of Apache Thrift.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

TRUE, FALSE, I16, I32, I64, BINARY, STRUCT = 1, 2, 4, 5, 6, 8, 12
"""The types of fields that the header of a page has."""


def page_sizes(path: Path, chunk: Any) -> Iterator[int]:
    """Yield the unpacked bytes of each page of a column in a group of rows, its dictionary first.

    Raise `ValueError` or `EOFError` for a broken one.
    """
    start = chunk.dictionary_page_offset or chunk.data_page_offset
    with path.open("rb") as file:
        file.seek(start)
        while file.tell() < start + chunk.total_compressed_size:
            header = _struct(file)
            if min(header.get(2, -1), header.get(3, -1)) < 0:
                raise ValueError("a page has no size")
            yield header[2]
            file.seek(header[3], 1)


def _struct(file: IO[bytes]) -> dict[int, int]:
    """Read a struct, and return its whole numbers by the numbers of their fields."""
    numbers, field = {}, 0
    while head := _byte(file):
        step, kind = divmod(head, 16)
        field = field + step if step else _signed(file)
        if kind in (I16, I32, I64):
            numbers[field] = _signed(file)
        elif kind == BINARY:
            file.seek(_unsigned(file), 1)
        elif kind == STRUCT:
            _struct(file)
        elif kind not in (TRUE, FALSE):
            raise ValueError(f"a page has a field of type {kind}")
    return numbers


def _byte(file: IO[bytes]) -> int:
    if not (content := file.read(1)):
        raise EOFError
    return content[0]


def _unsigned(file: IO[bytes]) -> int:
    number = 0
    for shift in range(0, 63, 7):
        byte = _byte(file)
        number |= (byte & 127) << shift
        if byte < 128:
            return number
    raise ValueError("a page has too long a number")


def _signed(file: IO[bytes]) -> int:
    number = _unsigned(file)
    return (number >> 1) ^ -(number & 1)
