"""Small files that unpack to much are refused, with the reason. The rooms are made small here, so that files are."""

import bz2
import gzip
import json
import lzma
import zipfile
from pathlib import Path

import numpy as np
import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet
from refusals import refused

from mpitrain.base.files import unpack_limit as budget
from mpitrain.data import load
from mpitrain.data.parsing.text_files import unpacked_blocks
from mpitrain.errors import UsageError

MIB = 1 << 20


@pytest.fixture(autouse=True)
def small_rooms(monkeypatch, tmp_path):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))
    for name, nbytes in {"ROOM": 4 * MIB, "ROOM_ON_DISK": 64 * MIB, "STRETCH": 4 * MIB}.items():
        monkeypatch.setattr(budget, name, nbytes)


@pytest.mark.parametrize("packer", [gzip, bz2, lzma])
def test_the_limit_is_foreseen(packer, tmp_path):
    path, part = tmp_path / "a", packer.compress(b"one two\n" * (MIB // 32))
    path.write_bytes(part * 4 * 40)
    assert sum(map(len, unpacked_blocks(path))) == 40 * MIB
    path.write_bytes(part * 4 * 100)
    sizes = []
    with pytest.raises(UsageError, match="would take more than 64 MiB, expected"):
        sizes.extend(map(len, unpacked_blocks(path)))
    assert sum(sizes) < 10 * MIB


def test_a_stretch_of_zeros_in_a_usual_file_is_no_reason(tmp_path):
    noise = gzip.compress(np.random.default_rng(0).bytes(MIB // 2))
    (tmp_path / "a").write_bytes(noise + gzip.compress(bytes(12 * MIB)) + noise)
    assert sum(map(len, unpacked_blocks(tmp_path / "a"))) == 13 * MIB


ROW = b'{"x": 1, "label": "a"}'
PACKED = {
    "a.csv": (b"x,label\n1," + b"a" * 2 * MIB, "a line of "),
    "utf-16.csv": (("x,label\n1," + "a" * 2 * MIB).encode("utf-16"), "a line of "),
    "a.jsonl": ((ROW + b"\n") * 3 + b'{"x": "' + b"a" * 2 * MIB + b'"}', "a line of "),
    "list.json": (b"[" + (ROW + b",") * (MIB // 4) + ROW + b"]", "would take more than 4 MiB of memory"),
    "wrapped.json": (b'{"data": [' + (ROW + b",") * (MIB // 10) + ROW + b"]}", "would take more than 4 MiB of memory"),
}


@pytest.mark.parametrize("name", PACKED)
def test_packed_text(name, tmp_path):
    (path := tmp_path / f"{name}.gz").write_bytes(gzip.compress(PACKED[name][0]))
    assert refused(load, path).startswith(f"{path}: {PACKED[name][1]}")


def test_a_new_key_in_each_row(tmp_path):
    (path := tmp_path / "a.jsonl").write_text("\n".join(json.dumps({f"k{n}": 1, "label": n % 2}) for n in range(900)))
    assert refused(load, path).startswith(f"{path}: 900 rows with 901 different keys would take more than 4 MiB")


@pytest.mark.parametrize(
    ("texts", "said"),
    [
        (pa.array(["a" * 5 * MIB] + ["b"] * 999), "its group of rows 1 would take more than 4 MiB of memory"),
        (pa.DictionaryArray.from_arrays([0] * 1000, ["a" * (MIB // 2)]), "a row would take more than 4 MiB of memory"),
        (pa.DictionaryArray.from_arrays([0] * 1000, ["a" * (MIB // 10)]), "would take more than 64 MiB, expected"),
    ],
    ids=["a page", "a long entry", "a repeated entry"],
)
def test_parquet(texts, said, tmp_path):
    table, path = pa.table({"text": texts, "label": [0, 1] * 500}), tmp_path / "a.parquet"
    parquet.write_table(table, path, compression="zstd", store_schema=False)
    assert refused(load, path).startswith(f"{path}: {said}")


SHEET, STYLES = "xl/worksheets/sheet1.xml", "xl/styles.xml"
FAR = b'<row r="3"><c r="XFD3"><v>1</v></c></row>' + b"<row><c><v>1</v></c></row>" * 40


@pytest.mark.parametrize(
    ("part", "end", "more", "said"),
    [
        (SHEET, b"</sheetData>", b"<row>" + b"<c/>" * 100000 + b"</row>", f"its part {SHEET} would"),
        (STYLES, b"</cellXfs>", b"<xf/>" * 100000, f"its part {STYLES} would"),
        (SHEET, b"</sheetData>", FAR, "the empty cells of 33 rows and 16,384 columns would"),
        (SHEET, b"</sheetData>", b'<row r="99999999999"/>', "the empty cells of 66,560 rows and 2 columns would"),
    ],
    ids=["cells", "styles", "a far column", "a far row"],
)
def test_workbooks(part, end, more, said, tmp_path):
    book, path = openpyxl.Workbook(), tmp_path / "a.xlsx"
    for row in (("x", "label"), (1, "a")):
        book.active.append(row)
    book.save(tmp_path / "good.xlsx")
    with zipfile.ZipFile(tmp_path / "good.xlsx") as good, zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as bad:
        for name in good.namelist():
            bad.writestr(name, good.read(name).replace(end, more * (name == part) + end))
    assert refused(load, path).startswith(f"{path}: {said}")
    assert path.resolve() not in [link.resolve() for link in Path("/proc/self/fd").iterdir()]  # it is closed
