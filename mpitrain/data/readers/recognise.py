"""Which reader a path is for: by the first bytes of a file, by the files in a folder, and by what is asked for."""

import re
from collections import Counter
from itertools import islice
from pathlib import Path

from mpitrain.data.loading.cache import files_of
from mpitrain.data.loading.folders import (
    HDF5_ENDINGS,
    ending,
    is_pattern,
    is_zarr,
    matches,
    part_named,
    stores_in,
    walk,
)
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.datasets import NETCDF3
from mpitrain.data.parsing.text_files import UNMARKED, head_of, is_text, text_of_head
from mpitrain.data.readers import image_files, sounds
from mpitrain.data.readers.tables import opening
from mpitrain.data.readers.tables.cells import number
from mpitrain.data.readers.tables.layout import SEPARATORS, SPACES
from mpitrain.data.tasks import function_named
from mpitrain.data.text.corpus import not_prose, syntax_in
from mpitrain.data.text.syntax import ARFF, JSON, LIBSVM, MARKUP, TABLE
from mpitrain.data.text.token_files import has_token_header, is_token_vector, lacks_npy_header, series_of
from mpitrain.errors import UsageError

MAGIC = {
    b"\x93NUMPY": "npy",
    b"\x89HDF\r\n\x1a\n": "hdf5",
    **dict.fromkeys(NETCDF3, "netcdf3"),
    **dict.fromkeys((b"PAR1", opening.ARROW_MAGIC[0]), "table"),
    b"\x89PNG": "pictures",
    b"\xff\xd8\xff": "pictures",
    b"fLaC": "sounds",
}
"""How the files of each reader begin."""

BY_ENDING = {
    **dict.fromkeys(opening.ENDINGS, "table"),
    **dict.fromkeys(image_files.ENDINGS, "pictures"),
    **dict.fromkeys(sounds.ENDINGS, "sounds"),
    **dict.fromkeys(HDF5_ENDINGS, "hdf5"),
    ".zarr": "zarr",
    ".npy": "npy",
    ".npz": "npz",
    ".safetensors": "safetensors",
    ".bin": "tokens",
}

KINDS_OF_FILES = {
    "pictures": ("pictures",),
    "tokens": ("tokens", "npy"),
    **dict.fromkeys(("conll", "lines", "text", "text classes"), ("table", "text")),
    **dict.fromkeys(("idx", "ts"), ("text",)),
    **dict.fromkeys(("cifar10", "cifar100"), ("tokens", "text")),
    "sounds": ("sounds", "text"),
    "speech": ("sounds", "table", "text"),
}
"""Which files of a folder a reader may take, as `BY_ENDING` names them; "text" stands for all other endings."""

OTHERS = {
    b"GRIB": "GRIB, expected NetCDF; pip install cfgrib, and convert it by xarray.open_dataset(FILE).to_netcdf(NEW)",
    b"\xd0\xcf\x11\xe0": "an old Excel file, or one with a password, expected xlsx or CSV; save it as such",
    b"MATLAB 5.0": "a MATLAB file before version 7.3, expected HDF5; save it with -v7.3",
    b"SQLite format": "an SQLite database, expected a table in Parquet or CSV; export one",
    **dict.fromkeys(
        (b"\x80\2", b"\x80\3", b"\x80\4", b"\x80\5"),
        "a pickle, which is never read, since it can run code; save the data with np.savez, or as Parquet or CSV",
    ),
}
"""How files begin that are not read, and what to say of them."""

NAMED = {
    "FITS": (rb"SIMPLE  = {20}T", ".fits .fit"),
    "ORC": (rb"ORC", ".orc"),
    "Avro": (rb"Obj\x01", ".avro"),
    "Feather of version 1": (rb"FEA1", ""),
    "DuckDB": (rb".{8}DUCK", ".duckdb"),
    "OpenDocument": (rb"PK\x03\x04.{26}mimetypeapplication/vnd.oasis", ".ods"),
    "R's data": (rb"(RD[XAB]\d\n)?X\n\0\0\0", ".rds .rdata .rda"),
    "Stata": (rb"<stata_dta>", ".dta"),
    "SPSS": (rb"\$FL[23]", ".sav .zsav"),
    "SAS": (rb"HEADER RECORD\*{7}LIB", ".sas7bdat .xpt"),
    "ROOT": (rb"root\0", ".root"),
    "HDF4": (rb"\x0e\x03\x13\x01", ""),
    "TFRecord": (rb"(?!)", ".tfrecord .tfrecords"),
    "NIfTI": (rb".{344}n[+i]1\0", ".nii"),
    "DICOM": (rb".{128}DICM", ".dcm"),
    "PDF": (rb"%PDF-", ".pdf"),
    "LZ4": (rb'\x04"M\x18', ".lz4"),
    "7z": (rb"7z\xbc\xaf", ".7z"),
    "RAR": (rb"Rar!\x1a", ".rar"),
}
"""More formats that are not read: how a file of each begins, and its endings."""

LOOKED_AT = 3000  # files of a folder


def recognise(request: Request) -> str:
    """Return the name of the reader for the request's path. Raise `UsageError` if there is none."""
    if request.is_prepared(opening.cache_key(request)):
        return "table"
    if _has_bare_shards(request):
        return "tokens"
    if is_pattern(request.path):
        return _of_pattern(request)
    for task, is_wanted in request.possible_tasks():
        if task.recognise and (found := function_named(task.recognise)(request, is_wanted)):
            return str(found)
    path, run = request.path, request.schema and request.schema.task_record
    found = _of_folder(request) if path.is_dir() else _of_file(request, path)
    if found == "npy" and _are_shards(request, [path / name for name in islice(files_of(path), LOOKED_AT)]):
        found = "tokens"
    if run and found != "table" and not (found := run.other_formats.get(found, "")):
        raise UsageError(f"{path}: expected {run.needs}, as in the run")
    return str(found)


def files_read(source: Path, reader: str = "") -> list[Path]:
    """Return the files of a path, folder or pattern, without those that this `reader` is known to pass over."""
    if reader in ("files", "forecast"):
        return [file for store in stores_in(source) for file in files_read(store)]
    names = list(files_of(source))
    if reader == "table" and source.is_dir():
        shown = [name for name in names if not Path(name).name.startswith(".")]
        unmarked = [name for name in shown if not Path(name).name.startswith("_")]  # by Spark
        endings = opening.usual_ending(shown), opening.usual_ending(unmarked)
        names = [name for name in shown if ending(name) in endings or name in opening.MOVIELENS]
    elif reader in KINDS_OF_FILES and source.is_dir():
        names = [name for name in names if BY_ENDING.get(ending(name), "text") in KINDS_OF_FILES[reader]]
    return [source / name for name in names]


def _of_pattern(request: Request) -> str:
    found = matches(request.path)
    stores = stores_in(request.path)
    if not found:
        raise UsageError(f"{request.path}: no such file or folder, and none matches it as a pattern; check the path")
    first = stores[0] if stores else next((one / name for one in found for name in walk(one)), found[0])
    reader = "files" if first.is_dir() else _of_file(request, first)
    if reader == "tokens" or (reader == "npy" and _are_shards(request, [first])):
        return "tokens"
    if reader not in ("table", "files", "hdf5", "netcdf3", "npz"):
        raise UsageError(
            f"{request.path}: it matches {first}, expected tables, tokens, NetCDF, HDF5 or Zarr; for other files, "
            f"give their folder"
        )
    return "table" if reader == "table" else "files"


def _has_bare_shards(request: Request) -> bool:
    """Return whether .npy files lack a header, and are tokens by --token-bits or by dolma's list of documents."""
    paths = (request.path / name for name in islice(files_of(request.path), LOOKED_AT))
    first = next((path for path in paths if ending(path) == ".npy" and not path.name.startswith(".")), None)
    if first is None or not (request.options.token_bits or first.with_suffix(".csv.gz").exists()):
        return False
    return first.is_file() and lacks_npy_header(first)


def _are_shards(request: Request, paths: list[Path]) -> bool:
    """Return whether .npy files hold tokens: a text is asked for, or they are integers without a target."""
    if request.options.target or request.options.inputs or (request.kinds and "text" not in request.kinds):
        return False
    paths = [path for path in paths if ending(path) == ".npy" and not path.name.startswith(".")] or paths
    if request.kinds == ("text",) or request.options.tokenizer:
        return True
    return len(set(map(series_of, paths))) == 1 and all(map(is_token_vector, paths[:1] + paths[-1:]))  # not x and y


def _refuse_by_name(path: Path, head: bytes) -> None:
    """Raise `UsageError` for a file of a format that is known, but not read."""
    is_binary = not is_text(head, None)
    if is_binary and (other := next((text for magic, text in OTHERS.items() if head.startswith(magic)), None)):
        raise UsageError(f"{path}: {other}")
    for name, (magic, endings) in NAMED.items():
        is_named = is_binary and ending(path) in endings.split()
        if is_named or (re.match(magic, head, re.DOTALL) and (is_binary or name == "FITS")):
            raise UsageError(
                f"{path}: the format {name}, which is not read, expected a table, arrays, images or text; save the "
                f"data as CSV, Parquet, .npz or NetCDF"
            )


def _of_file(request: Request, path: Path) -> str:
    if not path.is_file():
        raise UsageError(
            f"{path}: a pipe or a device, expected a file, which all ranks can read; save its content as one"
        )
    head, by_ending = head_of(path), BY_ENDING.get(ending(path))
    if not head:
        raise UsageError(f"{path}: empty, expected data")
    if found := next((reader for magic, reader in MAGIC.items() if head.startswith(magic)), None):
        return found
    if by_ending not in ("tokens", "safetensors"):  # which may begin with any bytes
        _refuse_by_name(path, head)
    if head.startswith(b"PK\3\4"):
        name = head[30 : 30 + int.from_bytes(head[26:28], "little")]
        if name.endswith(b".npy") or by_ending == "npz":
            return "npz"
        if by_ending == "table" or name.startswith((b"[Content_Types]", b"xl/", b"docProps", b"_rels")):
            return "table"
        raise UsageError(f"{path}: a zip archive, expected a .npz or xlsx file; unpack it, and give the folder")
    if has_token_header(head):
        return "tokens"
    if head[:4] + head[8:12] == b"RIFFWAVE":
        return "sounds"
    if not is_text(head, request.options.encoding):
        if by_ending is None and head.startswith(opening.ARROW_MAGIC):
            return "table"
        if head[257:262] == b"ustar":
            raise UsageError(f"{path}: a tar archive, expected data; unpack it, and give the folder")
        if by_ending is None and head[8:10] != b'{"':
            raise UsageError(
                f"{path}: an unknown format, expected a table, arrays, text or tokens; "
                f"docs/guides/train-on-your-own-data.md lists them, and {UNMARKED}"
            )
        return by_ending or "safetensors"
    text = text_of_head(head, request.options.encoding)
    if ending(path) == ".ts" and re.search(
        r"(?im)^\s*@(problemname|data|classlabel)", text + "\n@data" * text.startswith(("#", "%"))
    ):
        return "ts"
    if by_ending in ("safetensors", "tokens", "pictures"):  # which may look like text
        return by_ending
    syntax = syntax_in(request, path) if request.rules.checks_task and by_ending != "table" else ""
    if (
        syntax == LIBSVM
        or (syntax == MARKUP and request.options.target)
        or (syntax == ARFF and request.options.header is None)
    ):
        raise not_prose(request, path, syntax)
    if _is_table(request, text, by_ending == "table" or syntax in (JSON, TABLE)):
        return "table"
    return "text classes" if request.kinds == ("texts",) else "text"


def _is_table(request: Request, text: str, plainly: bool) -> bool:
    """Return whether a text file that begins with `text` is a table."""
    options = request.options
    if options.target or options.inputs or options.separator or plainly or text.startswith('{"'):
        return True
    if request.kinds:
        return not set(request.kinds) <= {"text", "texts"}
    return _has_columns(text)


def _has_columns(text: str) -> bool:
    """Return whether nearly all lines of a text have equally many cells, with a number among them."""
    lines = [line for line in text.splitlines()[:-1] if line.strip()[:1] not in ("", "#")]
    lines = lines or text.splitlines() or [""]
    for separator in (*SEPARATORS, SPACES):
        rows = [line.split(None if separator == SPACES else separator) for line in lines]
        width, count = Counter(map(len, rows)).most_common(1)[0]
        numeric = sum(any(number(cell) is not None for cell in row) for row in rows)
        if width > 1 and min(count, numeric) >= max(1, 0.9 * len(rows) - 1):
            return True
    return False


def _of_folder(request: Request) -> str:
    path = request.path
    top = {entry.name for entry in islice(path.iterdir(), 10 * LOOKED_AT)}
    if is_zarr(path):
        return "zarr"
    if any(re.fullmatch(r"train-images.idx3-ubyte(\.gz)?", name) for name in top):
        return "idx"
    if "data_batch_1.bin" in top:
        return "cifar10"
    if {"train.bin", "test.bin"} <= top and all(
        (path / name).stat().st_size % 3074 == 0 for name in ("train.bin", "test.bin")
    ):
        return "cifar100"
    if top & {*opening.MOVIELENS, "_delta_log"}:
        return "table"
    if any(re.fullmatch(r".*_TRAIN\.ts(\.gz)?", name) for name in top):
        return "ts"
    if any(re.fullmatch(r".*_TRAIN(\.\w+)*", name) for name in top):
        return "table"
    names = list(islice(walk(path, is_leaf=is_zarr), LOOKED_AT))
    if names and all((path / name).is_dir() for name in names[:1] + names[-1:]):
        return "files"
    if not names:
        raise UsageError(f"{path}: no files, expected data")
    if request.rules.skips_spark_files and any(name.rpartition("/")[2].startswith("part-") for name in names):
        names = [name for name in names if not name.rpartition("/")[2].startswith("_")]  # such as _SUCCESS
    data = [name for name in names if not opening.ABOUT_DATA.fullmatch(name)]
    votes = Counter(
        BY_ENDING.get(ending(name), "text") for name in data or names if ending(name) not in BESIDE or len(data) < 2
    )
    found = max(
        votes or ["table" if any(ending(name) == ".json" for name in names) else "text"],
        key=lambda reader: (_suits(request, reader), votes[reader], reader != "text"),
    )
    if found == "text" and (request.kinds == ("texts",) or request.options.target == ("folder",)):
        return "text classes"
    if found == "text" and request.kinds == ("texts", "text") and request.takes and _in_classes(request, data or names):
        request.note("each folder of texts is a class; to train on masked words, put all files into one folder")
        return "text classes"
    if found == "text" and _are_tables(request, [name for name in data if ending(name) not in BESIDE] or names):
        return "table"
    if found == "text" and request.options.target:
        if head_of(path / (data or names)[0]).startswith(
            tuple(key for key in MAGIC if MAGIC[key] in ("hdf5", "netcdf3"))
        ):
            raise UsageError(
                f"{path}: NetCDF or HDF5 files without such an ending, expected .nc or .h5 in a folder; give them as a "
                f"pattern in quotes: '{path / '*'}'"
            )
        raise UsageError(
            f"{path}: a folder of text files, expected tables for --target; give one file, "
            f"such as {path / (data or names)[0]}, or --target folder if each folder is a class"
        )
    if found in ("npz", "hdf5", "zarr", "safetensors"):
        example = next(name for name in names if BY_ENDING.get(ending(name)) == found)
        if found != "safetensors":
            if found == "hdf5":
                _of_file(request, path / example)  # says so if it is an old MATLAB file
            return "files"
        raise UsageError(f"{path}: a folder of files with arrays, expected one such file, such as {path / example}")
    return found


def _are_tables(request: Request, names: list[str]) -> bool:
    """Return whether files with endings such as .txt are tables. Refuse those of a format that is not read."""
    heads = {request.path / name: head_of(request.path / name) for name in names[:: 1 + len(names) // 9]}
    texts = {
        path: text_of_head(head, request.options.encoding)
        for path, head in heads.items()
        if is_text(head, request.options.encoding)
    }
    if len(texts) in (0, len(heads)):
        _refuse_by_name(*next(iter(heads.items())))
    asked = request.options.target or request.options.inputs or set(request.kinds) - {"text", "texts"}
    tables = [syntax_in(request, path) == TABLE or bool(asked and _has_columns(text)) for path, text in texts.items()]
    return request.rules.checks_task and request.kinds != ("text",) and 2 * sum(tables) > len(heads)


def _in_classes(request: Request, names: list[str]) -> bool:
    """Return whether a file in the middle is below a folder that has others beside it, and is no part such as train."""
    for folder in Path(names[len(names) // 2]).parents[:-1]:
        beside = (entry for entry in (request.path / folder).parent.iterdir() if not entry.name.startswith((".", "__")))
        if not part_named(folder.name, request.rules) and any(
            entry.name != folder.name and entry.is_dir() for entry in beside
        ):
            return True
    return False


BESIDE = (".json", ".xml")
"""The endings of files that more often describe data than hold them."""

KINDS = {"pictures": {"images"}, "sounds": {"series"}, "text": {"text", "texts"}, "tokens": {"text"}}


def _suits(request: Request, reader: str) -> bool:
    """Return whether a reader gives what the model or the run takes. Any does if nothing is asked for."""
    return not request.kinds or reader not in KINDS or bool(KINDS[reader] & set(request.kinds))
