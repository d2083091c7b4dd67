"""Damaged files for every reader: python tests/fuzz/fuzz.py --mutations 10000

Each reader gets a good file, changed by a few random edits. Either it is still a valid file, or one line says what is
wrong with which. A traceback, or more memory than MEMORY, is a bug; the command that repeats it is printed.
"""

import argparse
import bz2
import contextlib
import gzip
import io
import json
import logging
import lzma
import os
import re
import resource
import shutil
import struct
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
import wave
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

import array_samples
import h5py
import numpy as np
import openpyxl
import pyarrow as pa
import soundfile
import zarr
from matplotlib.figure import Figure
from model_inputs import chat, sentences, write_json, write_lines, write_text_model
from pyarrow import parquet
from safetensors.numpy import save_file

from mpitrain.cli import main
from mpitrain.collectives import circulant
from mpitrain.collectives.formats.msccl_export import to_msccl
from mpitrain.collectives.load import algorithms_in
from mpitrain.data import load, preprocessing_of
from mpitrain.data.readers.tables import delimited, lines
from mpitrain.data.samples.preprocessing import Takes
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.tools.measure.costs.file import read_calibrations
from mpitrain.tuning import Candidate, JobShape, Measured
from mpitrain.tuning.measured import PlaceTable, as_text, read_tables

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from msccl_programs import random_file
from own_files import HEADER, plants, write_photos, write_table, write_tokenizer
from own_files import as_text as as_csv

MEMORY = 1 << 30  # bytes, beside what the program takes before it reads anything
NUMBERS = (
    b"0", b"-1", b"-0.5", b"1e999", b"nan", b"inf", b"65536", b"9" * 20, b"9" * 400, b"9" * 5000, b"0x" + b"f" * 5000,
)  # fmt: skip
PIECES = (
    b"[" * 50000, b"{" * 3000, b"(" * 300, b'"', b"'", b"\n", b"\0", b"\xff", b"\x1b[2J", b"\\ud800", b"true", b"null",
    b"[]", b"{}", b",", b":", b"..", b" ",
)  # fmt: skip
EXTREMES = (b"\0", b"\xff", b"\x7f" + b"\xff" * 7, b"\xff" * 7 + b"\x7f", b"\x80" + b"\0" * 7, b"\0" * 7 + b"\x80")


packed = partial(gzip.compress, mtime=0)


def mutated(content: bytes, random: Random) -> bytes:
    """The same with one to three edits; of a packed file, half of the time, in what is packed."""
    if content.startswith(b"\x1f\x8b") and random.random() < 0.5:
        return packed(mutated(gzip.decompress(content), random))
    if content.startswith(b"PK") and random.random() < 0.5:
        return _mutated_archive(content, random)
    for _ in range(random.randint(1, 3)):
        content = random.choice(EDITS)(content, random)
    return content


def _mutated_archive(content: bytes, random: Random) -> bytes:
    changed = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(content)) as archive, zipfile.ZipFile(changed, "w") as other:
        members = archive.infolist()
        struck = random.choice(members)
        for member in members:
            part = archive.read(member)
            other.writestr(member, mutated(part, random) if member is struck else part)
    return changed.getvalue()


def _place(content: bytes, random: Random) -> int:
    """Any; half of the time in the beginning, where formats have their headers."""
    return random.randrange(min(len(content), random.choice((400, len(content)))) + 1)


def _overwrite(content: bytes, random: Random) -> bytes:
    at = _place(content, random)
    piece = random.choice((random.randbytes(random.choice((1, 2, 4))), random.choice(EXTREMES)))
    return content[:at] + piece + content[at + len(piece) :]


def _remove(content: bytes, random: Random) -> bytes:
    at = _place(content, random)
    return content[:at] + content[at + random.choice((1, 10, 1000, len(content))) :]


def _repeat(content: bytes, random: Random) -> bytes:
    at = _place(content, random)
    piece = content[at : at + random.choice((1, 10, 100))]
    return content[:at] + piece * random.choice((2, 100, 3000)) + content[at:]


def _insert(content: bytes, random: Random) -> bytes:
    at = _place(content, random)
    return content[:at] + random.choice(PIECES) + content[at:]


def _renumber(content: bytes, random: Random) -> bytes:
    """Another number in the place of one in the text."""
    numbers = list(re.finditer(rb"\d+(\.\d+)?", content[:20000]))
    if not numbers:
        return content
    start, end = random.choice(numbers).span()
    return content[:start] + random.choice(NUMBERS) + content[end:]


EDITS = (_overwrite, _remove, _repeat, _insert, _renumber, _renumber)


class Reader(NamedTuple):
    """Writes good files into a folder; those to damage; and reads them all. What it reads it also uses a little."""

    write: Callable[[Path], object]
    damaged: str  # a pattern of names
    read: Callable[[Path], object]


def _used(name: str, path: Path) -> None:
    """Some batches: much is read only then."""
    data = load(name, path, sequence=4)
    for batch, count in ((data.batch, data.count), (data.test_batch, data.test_count)):
        batch(np.arange(min(count, 3)))


def _own(path: Path, **options: object) -> None:
    """Read a path, and the same through its schema, each with some batches."""
    data = load(path, **{"sequence": 4} | options)
    again = load(path, schema=data.schema)
    for batch, count in ((data.batch, data.count), (again.test_batch, again.test_count)):
        batch(np.arange(0, count, 1 + count // 5))


TABLE = [["", "day", *HEADER], *([row[0], f"{13 + row[0] % 9}/01/2024", *row] for row in plants(30))]
RECORDS = [dict(zip(TABLE[0][1:], row[1:], strict=True)) for row in TABLE[1:]]


def _wide_and_packed(path: Path) -> None:
    path.write_bytes(packed(write_table(path, TABLE).read_text().encode("utf-16")))


def _workbook(path: Path) -> None:
    book = openpyxl.Workbook()
    for row in TABLE:
        book.active.append(row)
    book.save(path)


def _in_pieces(path: Path, target: str = "species") -> None:
    """Read a small CSV file as a large one is: in pieces."""
    with mock.patch.object(lines, "PIECE", 300), mock.patch.object(delimited, "WHOLE", 0):
        _own(path, target=target)


COLUMNS = {name: [record[name] for record in RECORDS] for name in RECORDS[0]}
JSON_SHAPES = {
    "a list": RECORDS,
    "under a key": {"version": 2, "result": {"records": RECORDS}},
    "lists": COLUMNS,
    "columns": {name: dict(enumerate(cells)) for name, cells in COLUMNS.items()},
    "index": {f"plant {number}": record for number, record in enumerate(RECORDS)},
    "split": {"columns": TABLE[0], "index": list(range(1, len(TABLE))), "data": TABLE[1:]},
    "values": TABLE,
}

REPORT = [
    ["Plants of 2024"],
    ["day", "price", "mass", "height", "species"],
    *(
        [
            f"{1 + n % 28} March 2024",
            f"${1000 + 37 * n:,}",
            f"{n % 7}.5 kg",
            "unknown" if n == 9 else n % 11,
            "ab"[n % 2],
        ]
        for n in range(30)
    ),
]
COUNTS = [["name", "x", "y", "label"], *([f"n{n % 4}", n * 7 % 30, n % 11, "ab"[n % 2]] for n in range(30))]
WITH_TOTALS = [
    *COUNTS[:16],
    COUNTS[0],
    *COUNTS[16:],
    ["Summa", *(sum(row[at] for row in COUNTS[1:]) for at in (1, 2)), ""],
    [],
    ["Source: made up"],
]
ARFF = "% made up\n@relation a\n@attribute x numeric\n@attribute class {a,b}\n@data\n" + "1.5,a\n?,b\n3,b\n" * 9
LIBSVM = "+1 1:0.5 3:2 # one\n-1 qid:2 2:1e-3\n" * 15


def _text(name: str, text: str, pack: Callable[[bytes], bytes] = bytes, **options: object) -> Reader:
    """The reader of one file with this text."""
    return _file(name, lambda path: path.write_bytes(pack(text.encode())), **options)


def _parquet_of_many_types(path: Path) -> None:
    numbers = np.arange(30)
    columns = {
        "id": pa.ExtensionArray.from_storage(pa.uuid(), pa.array([bytes([n]) * 16 for n in range(30)], pa.binary(16))),
        "time": pa.array(numbers.astype(np.int32) % 3).cast(pa.time32("ms")),
        "half": numbers.astype(np.float16) / 4,
        "nothing": pa.nulls(30),
        "lists": [[{"word": "a" * n}] for n in range(30)],
        "long": ["word " * 40000, "other"] * 15,
        "label": numbers % 2,
    }
    parquet.write_table(pa.table(columns), path, compression="zstd")


def _arrow(new_writer: Callable, path: Path) -> None:
    table = pa.table(
        {"vector": [[n / 7, n % 5] for n in range(30)], "word": ["a", "bc", "d"] * 10, "label": [0, 1] * 15}
    )
    with new_writer(path, table.schema) as writer:
        writer.write_table(table, max_chunksize=20)


def _spark(folder: Path) -> None:
    for name in ("year=1/part-0.csv", "year=2/part-0.csv", "_temporary/0/part-0.csv"):
        (folder / name).parent.mkdir(parents=True)
        write_table(folder / name, COUNTS)
    for name in ("_SUCCESS", "year=2/part-1.csv", "year=2/.part-1.csv.crc"):
        (folder / name).touch()


def _workbook_with_line_ends(path: Path) -> None:
    book = openpyxl.Workbook()
    for row in WITH_TOTALS:
        book.active.append([cell.replace("n", "n\n") if isinstance(cell, str) else cell for cell in row])
    book.active["XFD1"].font = book.active["A2000"].font = openpyxl.styles.Font(bold=True)
    book.save(path)


def _hdf5(path: Path) -> None:
    with h5py.File(path, "w") as file:
        file.create_dataset("images", data=_arrays()["images"], chunks=(5, 5, 4), compression="gzip")
        file["labels"] = _arrays()["labels"]


def _zarr(path: Path) -> None:
    group = zarr.open_group(path, mode="w")
    for name, array in _arrays().items():
        group.create_array(name, shape=array.shape, dtype=array.dtype, chunks=(5, *array.shape[1:]))[:] = array


def _other_sounds(folder: Path) -> None:
    for number in range(10):
        path = folder / ("high" if number % 2 else "low") / f"{number}.{'wav' if number < 5 else 'flac'}"
        path.parent.mkdir(exist_ok=True)
        soundfile.write(
            path, np.sin(np.arange(50)), 16000 if number == 3 else 8000, "FLOAT" if number < 5 else "PCM_16"
        )


def _tokens(folder: Path) -> None:
    for name in ("train", "val"):
        header = np.array([20240520, 1, 40, *[0] * 253], "<i4")
        (folder / f"{name}.bin").write_bytes(header.tobytes() + np.arange(40, dtype="<u2").tobytes())


def _tokenized(folder: Path) -> None:
    (folder / "a.txt").write_text("one two three " * 30)
    write_tokenizer(folder / "tokenizer.json", "one two three")


def _ucr(folder: Path) -> None:
    for part in ("TRAIN", "TEST"):
        (folder / f"Waves_{part}.tsv").write_text("1\t0.5\t2\tNaN\n-1\t3\t4\t5\n" * 3)


def _texts(folder: Path) -> None:
    for number in range(10):
        (folder / "ab"[number % 2]).mkdir(exist_ok=True)
        (folder / "ab"[number % 2] / f"{number}.txt").write_text("good film " * number)


def _chats(folder: Path) -> None:
    write_text_model(folder / "model")
    chats = [{"messages": chat(*sentences(4, seed))} for seed in range(4)]
    write_lines(folder / "a.jsonl", [*chats, {"instruction": "why", "input": "a film", "output": "yes"}])


def _reviews(folder: Path) -> None:
    write_text_model(folder / "model", "whole text", do_lower_case=True, mask_token={"content": "[MASK]"})
    write_lines(folder / "a.jsonl", [{"text": text, "label": at % 2} for at, text in enumerate(sentences(12))])


def _processor(folder: Path) -> None:
    settings = {"size": {"shortest_edge": 8}, "crop_pct": 0.875, "resample": 3, "image_std": [0.2, 0.3, 0.4]}
    write_json(folder / "model" / "preprocessor_config.json", settings)
    np.savez(folder / "a.npz", images=np.zeros((12, 5, 7), np.uint8), labels=np.arange(12) % 2)


def _for_model(name: str, takes: Takes) -> Callable[[Path], None]:
    """Return what reads the file of this name for the published model beside it."""
    return lambda folder: _own(folder / name, preprocessing=preprocessing_of(folder / "model", takes), sequence=32)


def _file(name: str, write: Callable[[Path], object], **options: object) -> Reader:
    """The reader of one file of this name."""
    return Reader(lambda folder: write(folder / name), "**/*", lambda folder: _own(folder / name, **options))


def _arrays() -> dict[str, np.ndarray]:
    images = np.arange(12 * 5 * 4, dtype=np.uint8).reshape(12, 5, 4)
    return {"images": images, "labels": np.arange(12) % 3}


def _idx(folder: Path, pack: Callable[[bytes], bytes]) -> None:
    for part in ("train", "t10k"):
        for kind, array in _arrays().items():
            sides = struct.pack(f">{array.ndim}I", *array.shape)
            content = bytes([0, 0, 8, array.ndim]) + sides + array.astype(np.uint8).tobytes()
            (folder / f"{part}-{kind}-idx{array.ndim}-ubyte").write_bytes(pack(content))


def _cifar(folder: Path) -> None:
    for name in ("train.bin", "test.bin"):
        (folder / name).write_bytes(bytes(3 * (2 + 3072)))


def _npy(folder: Path) -> None:
    for name, array in _arrays().items():
        np.save(folder / f"{name}.npy", array)


def _wav(folder: Path) -> None:
    for number in range(10):
        path = folder / ("high" if number % 2 else "low") / f"{number}.wav"
        path.parent.mkdir(exist_ok=True)
        with wave.open(str(path), "wb") as sound:
            sound.setparams((2, 2, 8000, 0, "NONE", ""))
            sound.writeframes(bytes(range(40 + 4 * number)))


SERIES = (
    "# made up\n@timeStamps false\n@univariate false\n@dimensions 2\n@classLabel true up down\n@data\n"
    + "1,2.5,?,4:5,6,7,8:up\n-1:1e-3:down\n" * 5
)


def _series(folder: Path, pack: Callable[[bytes], bytes]) -> None:
    for part in ("TRAIN", "TEST"):
        (folder / f"Waves_{part}.ts").write_bytes(pack(SERIES.encode()))


def _ratings(path: Path, pack: Callable[[bytes], bytes]) -> None:
    rows = (f'{number % 7},"b-{number % 5}",{number % 5 + 1},{number / 8}\n' for number in range(150))
    path.write_bytes(pack(("user,item,rating,age\n" + "".join(rows)).encode()))


def _command(*arguments: object) -> None:
    """A command in this process. What it refuses is `UsageError` again; a run that diverges has been read."""
    told = io.StringIO()
    with contextlib.redirect_stderr(told), contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO())):
        try:
            main(list(map(str, arguments)))
        except SystemExit as end:
            code = end.code
    if code == 2:
        line = re.fullmatch("mpitrain: (.*)\n", told.getvalue())
        assert line is not None, f"not one line: {told.getvalue()}"
        raise UsageError(line[1])


def _run(folder: Path, *options: str) -> None:
    """A run of two steps, in `run`, with nothing of time and place in it: one seed is always one file."""
    _command("--steps", "2", "--progress", "plain", "--run-dir", folder / "runs", *options)
    run = next((folder / "runs").iterdir()).rename(folder / "run")
    for path, changing, fixed in (
        (run / "config.toml", f"{Path.cwd()}/", ""),
        (run / "metrics.jsonl", r'(_second|seconds)": [^,}]+', r'\1": 0.5'),
    ):
        path.write_text(re.sub(changing, fixed, path.read_text()))


def _mlp(folder: Path) -> None:
    (folder / "data").mkdir()
    _npy(folder / "data")
    _run(folder, "--data", "arrays", "--data-dir", str(folder / "data"), "--hidden", "2", "--global-batch", "3")


def _gpt(folder: Path) -> None:
    _run(folder, "--model", "gpt", "--sequence", "4", "--global-batch", "2")


CALLS = """
import mpitrain, numpy as np
with mpitrain.init("mpi") as world:
    for count in (3, 5):
        world.allreduce(np.ones(count))
    world.start_send(np.ones(3), 0)
    world.recv(np.ones(3), 0)
"""


def _calls(folder: Path) -> None:
    """What a process has recorded."""
    subprocess.run([sys.executable, "-c", CALLS], env=os.environ | {"MPITRAIN_RECORD": str(folder)}, check=True)


PLACE = JobShape("Some MPI 1", ranks=2, nodes=1, ranks_per_node=2, crowded=False)


def _tuning(path: Path) -> None:
    measured = Measured(
        (1024, 4096), {Candidate("mpi", "library"): (1e-6, 2e-6), Candidate("mpi", "ring"): (2e-6, 3e-6)}
    )
    path.write_text(as_text((PlaceTable(PLACE, {"allreduce": measured}, {"reduce": measured}),)))


NETWORK = """
topology = "nodes"
ranks_per_node = 4
near = { alpha = "0.5 us", beta = "50 GB/s" }
far = { alpha = 2e-6, beta = "25 Gb/s" }
gamma = "20 GB/s"
speeds = { 3 = 0.5 }
eager = "64 KiB"
[[straggler]]
ranks = [3]
slowdown = 1.5
[[fault]]
crash = 2
at = ["1 ms", "2 ms"]
"""


def _priced(path: Path) -> None:
    _command("price", "allreduce", "--algorithm", "ring", "--ranks", "5", "--nbytes", "1K", "--network", path)


def _schedule(text: Callable[[], str]) -> Reader:
    def proved(folder: Path) -> None:
        algorithms_in.cache_clear()
        _command("prove", "--algorithm", folder / "a.xml")

    return Reader(lambda folder: (folder / "a.xml").write_text(text()), "*", proved)


FIRST = Path(__file__).resolve().parents[1] / "released/d70d923"
"""Files of format 1."""


def _first_run(folder: Path) -> None:
    shutil.copytree(FIRST / "runs/interrupted", folder / "run")


def _first_calibration(folder: Path) -> None:
    shutil.copy(FIRST / "calibration.json", folder / "stranger.json")


READERS = {
    "idx": Reader(lambda folder: _idx(folder, bytes), "*", lambda folder: _used("idx", folder)),
    "idx, gzipped": Reader(lambda folder: _idx(folder, packed), "*", lambda folder: _used("idx", folder)),
    "cifar": Reader(_cifar, "*", lambda folder: _used("cifar100", folder)),
    "npy": Reader(_npy, "*", lambda folder: _used("arrays", folder)),
    "npz": Reader(
        lambda folder: np.savez(folder / "a.npz", **_arrays()), "*", lambda folder: _used("arrays", folder / "a.npz")
    ),
    "npz, compressed": Reader(
        lambda folder: np.savez_compressed(folder / "a.npz", **_arrays()),
        "*",
        lambda folder: _used("arrays", folder / "a.npz"),
    ),
    "safetensors": Reader(
        lambda folder: save_file(_arrays(), folder / "stranger"),
        "*",
        lambda folder: _used("safetensors", folder / "stranger"),
    ),
    "wav": Reader(_wav, "*/*", lambda folder: _used("wav", folder)),
    "text": Reader(
        lambda folder: (folder / "stranger").write_bytes(b"hello" * 40), "*", lambda folder: _used("text", folder)
    ),
    "series": Reader(lambda folder: _series(folder, bytes), "*", lambda folder: _used("series", folder)),
    "series, gzipped": Reader(lambda folder: _series(folder, packed), "*", lambda folder: _used("series", folder)),
    "ratings": Reader(
        lambda folder: _ratings(folder / "stranger", bytes), "*", lambda folder: _used("ratings", folder / "stranger")
    ),
    "ratings, gzipped": Reader(
        lambda folder: _ratings(folder / "stranger", packed), "*", lambda folder: _used("ratings", folder / "stranger")
    ),
    "csv": _file("a.csv", lambda path: write_table(path, TABLE, separator=";", decimal=","), target="species"),
    "csv, in pieces": Reader(
        lambda folder: write_table(folder / "a.csv", TABLE), "*", lambda folder: _in_pieces(folder / "a.csv")
    ),
    "csv, utf-16": _file("a.csv", _wide_and_packed, target="height"),
    "parquet": _file(
        "a.parquet", lambda path: parquet.write_table(pa.Table.from_pylist(RECORDS), path), target="species"
    ),
    "xlsx": _file("a.xlsx", _workbook, target="species"),
    "json lines": _file(
        "a.jsonl",
        lambda path: path.write_text("\n".join(map(json.dumps, RECORDS))),
        target="species",
        inputs="soil",
        kinds=("texts",),
    ),
    **{
        f"json, {shape}": _text("a.json", json.dumps(value, indent=1), target="species")
        for shape, value in JSON_SHAPES.items()
    },
    "json, indented objects": _text(
        "a.jsonl.gz", "".join(json.dumps(one, indent=1) for one in RECORDS), packed, target="species"
    ),
    "csv with totals": _text("a.csv", as_csv(WITH_TOTALS), target="label"),
    "csv with totals, in pieces": Reader(
        lambda folder: write_table(folder / "a.csv", WITH_TOTALS),
        "*",
        lambda folder: _in_pieces(folder / "a.csv", "label"),
    ),
    "csv with units and dates": _text("a.csv", as_csv(REPORT), target="species"),
    "csv, bz2": _text("a.csv.bz2", as_csv(COUNTS).replace("n1", "„groß“"), bz2.compress, target="label"),
    "csv, zstd": _text("a.csv.zst", as_csv(COUNTS), partial(pa.compress, codec="zstd", asbytes=True), target="label"),
    "csv with comments": _text(
        "a.dat", "# " + as_csv(COUNTS, " ").replace("\nn3", '\n# a "remark\nn3'), target="label"
    ),
    "arrow file": _file("a.arrow", partial(_arrow, pa.ipc.new_file), target="label"),
    "arrow stream": _file("a.arrow", partial(_arrow, pa.ipc.new_stream), target="label"),
    "csv, xz": _text("a.csv.xz", as_csv(COUNTS), lzma.compress, target="label"),
    "arff": _text("a.arff", ARFF),
    "libsvm": _text("a.txt", LIBSVM),
    "parquet, many types": _file("a.parquet", _parquet_of_many_types, ignore="lists", target="label"),
    "spark": Reader(_spark, "**/*.csv", partial(_own, target="label")),
    "xlsx with line ends": _file("a.xlsx", _workbook_with_line_ends, target="label"),
    "movielens": _file(
        "ratings.dat", lambda path: path.write_text("".join(f"{n % 7}::{n % 9}::{n % 5 + 1}::{n}\n" for n in range(60)))
    ),
    "ucr": Reader(_ucr, "*", _own),
    "hdf5": _file("a.h5", _hdf5),
    "zarr": _file("a.zarr", _zarr),
    "npz, strings": _file(
        "a.npz", lambda path: np.savez(path, X=np.asfortranarray(_arrays()["images"]), y=np.array(list("abc" * 4)))
    ),
    "images": Reader(lambda folder: write_photos(folder, 10), "*/*", _own),
    "sounds": Reader(_other_sounds, "*/*", lambda folder: _own(folder, sequence=None)),
    "text, gzipped": _file("a.txt.gz", lambda path: path.write_bytes(packed("Zürich ".encode() * 40))),
    "texts": Reader(_texts, "*/*", lambda folder: _own(folder, target="folder")),
    "tokens": Reader(_tokens, "*", _own),
    "tokenizer": Reader(
        _tokenized, "*.json", lambda folder: _own(folder / "a.txt", tokenizer=str(folder / "tokenizer.json"))
    ),
    "chats": Reader(_chats, "a.jsonl", _for_model("a.jsonl", "next token")),
    "a model's chat template": Reader(_chats, "model/*", _for_model("a.jsonl", "next token")),
    "a model's tokenizer": Reader(_reviews, "model/*", _for_model("a.jsonl", "whole text")),
    "a model's image processor": Reader(_processor, "model/*", _for_model("a.npz", "images")),
    "tuning": Reader(lambda folder: _tuning(folder / "stranger"), "*", lambda folder: read_tables(folder / "stranger")),
    "network": Reader(
        lambda folder: (folder / "stranger").write_text(NETWORK), "*", lambda folder: _priced(folder / "stranger")
    ),
    "msccl": _schedule(lambda: random_file("allreduce", 3, 0)[0]),
    "msccl, with a root": _schedule(lambda: random_file("gather", 3, 0)[0]),
    "msccl, exported": _schedule(lambda: to_msccl(circulant.reduce_scatter.schedule(5)).text),
    "resume": Reader(_mlp, "run/**/*.*[lt]*", lambda folder: _command("--resume", folder / "run", "--steps", "3")),
    "resume, format 1": Reader(_first_run, "run/**/*.*", lambda folder: _command("--resume", folder / "run")),
    "calibration": Reader(
        _first_calibration, "*", lambda folder: read_calibrations(folder / "stranger.json", "--predict")
    ),
    "calibration as a network": Reader(_first_calibration, "*", lambda folder: _priced(folder / "stranger.json")),
    "autopsy": Reader(_calls, "*", lambda folder: _command("autopsy", folder)),
    "runs": Reader(_mlp, "run/*.*", lambda folder: _command("runs", folder)),
    "report": Reader(_mlp, "run/*.*", lambda folder: _command("report", folder / "run")),
    "generate": Reader(_gpt, "run/config.toml", lambda folder: _command("generate", folder / "run", "--nbytes", "2")),
}
READERS |= {
    name: Reader(write, damaged, lambda folder, path=path: _own(folder / path, sequence=None))
    for name, (write, damaged, path) in array_samples.SAMPLES.items()
}


def _wrong(read: Callable[[Path], object], folder: Path, damaged: Path) -> str:
    """What is wrong with how the files are read; nothing if it is all right."""
    try:
        read(folder)
    except UsageError as error:
        text = str(error)
        whole = (f"{folder}: ", ".zarr: ", "the run was saved", "the model's")  # data and runs that are a folder
        named = any(name in text for name in (damaged.name, str(damaged.parent), *whole, "--data-dir", "--ranks"))
        return "" if named else f"it does not name {damaged}: {text}"
    except Exception:
        return traceback.format_exc()
    return ""


def fuzz(name: str, seeds: range) -> int:
    """How many of a reader's damaged files it does not take well; each is shown with the command that repeats it."""
    reader, faults = READERS[name], 0
    good, folder = Path("good"), Path("damaged")
    with tempfile.TemporaryDirectory(prefix="fuzz-") as room, contextlib.chdir(room):
        good.mkdir()
        reader.write(good)
        for seed in seeds:
            random = Random(f"{name} {seed}")
            shutil.copytree(good, folder)
            damaged = random.choice(sorted(path for path in folder.glob(reader.damaged) if path.is_file()))
            damaged.write_bytes(mutated(damaged.read_bytes(), random))
            if wrong := _wrong(reader.read, folder, damaged):
                faults += 1
                print(f"{wrong}\nfuzz: failed: {__file__} --reader '{name}' --seed {seed} --mutations 1", flush=True)
            shutil.rmtree(folder)
            shutil.rmtree("runs", ignore_errors=True)  # the cache
    return faults


def limit_memory() -> None:
    """From here on this process may take MEMORY more than it has."""
    pages = int(Path("/proc/self/statm").read_text().split()[0])
    most = pages * resource.getpagesize() + MEMORY
    resource.setrlimit(resource.RLIMIT_AS, (most, resource.getrlimit(resource.RLIMIT_AS)[1]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mutations", type=int, default=200, help="of each reader's files")
    parser.add_argument("--seed", type=int, default=0, help="of the first")
    parser.add_argument("--reader", action="append", choices=READERS, help="default: all")
    asked = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable()
    Figure.savefig = lambda *arguments, **options: None  # which would take most of the time
    limit_blas_threads(1)
    failed = 0
    for name in asked.reader or READERS:
        limit_memory()  # anew: libraries reserve addresses that they never use
        began = time.perf_counter()
        faults = fuzz(name, range(asked.seed, asked.seed + asked.mutations))
        failed += faults
        print(f"{name:<24} {asked.mutations} files, {faults} faults, {time.perf_counter() - began:.1f} s", flush=True)
    sys.exit(failed > 0)
