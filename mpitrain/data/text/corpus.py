"""Readers of text: plain files and folders, token files, and texts in a folder for each class.

Plain files are read where they are. What must be unpacked, decoded or tokenized goes to the cache. Texts in the column
of a table are read by `readers/tables/read.py`.
"""

import hashlib
import pydoc_data.topics
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import size
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.fitting import check_kind
from mpitrain.data.loading.folders import (
    ending,
    in_parts,
    is_pattern,
    matches,
    note_others,
    root_of,
    shared_folders,
    texts_come_split,
    walk,
)
from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.class_folders import ClassFolder
from mpitrain.data.parsing.text_files import (
    BLOCK,
    HEAD,
    decoded_blocks,
    head_of,
    is_plain_utf8,
    is_text,
    text_of_head,
    utf8_copy,
    utf8_text,
)
from mpitrain.data.readers.npy_files import open_npy
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.preprocessing import for_schema
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.syntax import BINARY, JSON, NUMBERS, TABLE, syntax_of
from mpitrain.data.text.token_files import TokenFiles, TokenLayout, series_of, token_layouts
from mpitrain.data.text.tokenizer import Bytes, ModelTokenizer, tokenizer_for
from mpitrain.data.text.whole_text import MaskedText, check_room_for_text, framed
from mpitrain.data.text.windows import HELD_OUT, SEQUENCE, Files, Memory, Source, Text, Tokens, checked
from mpitrain.errors import UsageError

LONGEST = {"bytes": 512, "tokens": 256}  # of a text with a label, unless --sequence asks for more
MODEL_SEQUENCE = 256  # tokens of a window for a published model, unless the text is short
SHORTEST = 8  # tokens of such a window, unless --sequence asks for fewer
FEW_FILES = 64  # fewer are tokenized in pieces
MOST_TOKENS = 1 << 20  # different ones, in a file that comes without a tokenizer
LOOKED_AT_ONCE, CHECKED_PIECES = 1 << 20, 64  # tokens of a piece; pieces that are checked against a known vocabulary
CUT = re.compile(r"\S(?= \S)|\S\n(?=\w)")
"""Ends where tokenizers begin a new token anyway, so that a text gives the same tokens in pieces as in one."""


def windows(
    request: Request,
    source: Source,
    tokenizer: Bytes,
    held: int | None = None,
    vocabulary: int = 0,
    columns: tuple[Column, ...] = (),
) -> Text:
    """Return the samples of a text, whose last `held` ids are held out; by default a tenth."""
    check_kind(request, "text")
    schema = request.schema or Schema(
        kind="text",
        columns=columns,
        shape=(_sequence(request, source.size, held),),
        vocabulary=vocabulary or tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(request.preprocessing),
        edition=request.rules.edition,
    )
    (sequence,), how = schema.shape, "the last tenth" if held is None else "as the data come"
    if request.purpose != "train":
        held, how = source.size, "all"
    make: Callable[..., Text] = Text
    step = sequence
    if request.takes == "whole text":
        assert isinstance(tokenizer, ModelTokenizer)
        check_room_for_text(sequence, tokenizer.frame(1))
        tokenizer.id_of("mask_token")
        make, step = partial(MaskedText, tokenizer=tokenizer), sequence - tokenizer.frame(1).added
    stride = step if request.options.stride is None else request.options.stride
    text = make(
        request.name,
        source,
        sequence,
        stride,
        held=held,
        schema=schema,
        report=request.report(how),
        from_path=request.rules.computes_order,
    )
    return checked(text, f"{request.path}: ")


def _sequence(request: Request, size: int, held: int | None) -> int:
    """Return the length of the windows of a text of `size` ids. For a published model, it suits a short text."""
    if request.preprocessing is None:
        return request.options.sequence or SEQUENCE
    usual = request.sequence(MODEL_SEQUENCE)
    smaller_part = size // HELD_OUT if held is None else min(held, size - held)
    if request.options.sequence or usual < smaller_part:
        return usual
    sequence = min(usual, max(SHORTEST, smaller_part - 1))
    request.note(f"the text has only {size:,} tokens, so a window has {sequence}; --sequence sets the length")
    return sequence


def identity_of(tokenizer: Bytes) -> str:
    """Return what stands for a tokenizer in the key of a cache entry."""
    return hashlib.sha256((tokenizer.definition + tokenizer.settings).encode(errors="replace")).hexdigest()


def read_topics(request: Request) -> Text:
    """Read the help on Python that every Python has, in the order of its headings. Its words change with Python."""
    check_kind(request, "text")
    topics, tokenizer = pydoc_data.topics.topics, tokenizer_for(request)
    text = "".join(topics[name] for name in sorted(topics))
    if not tokenizer.definition:
        return windows(request, Memory(text.encode()), tokenizer)
    return windows(request, Tokens(np.concatenate([tokenizer.begin, *tokenizer.encode([text])])), tokenizer)


def read_text(request: Request) -> Text:
    """Read a file, or all text files below a folder in the order of their paths, as one text."""
    check_kind(request, "text")
    if request.schema is not None and request.schema.vocabulary and not request.schema.tokenizer:
        raise UsageError(
            f"{request.path}: text, expected token files: the run was trained on such, without --tokenizer"
        )
    parts, plain = request.once(lambda: _text_files(request), "listing the text files")
    paths, tokenizer = [request.path / name for part in parts for name in part], tokenizer_for(request)
    if plain and not tokenizer.definition:
        source = Files(paths)
        return windows(request, source, tokenizer, source.size - source.ends[len(parts[0]) - 1] if parts[1:] else None)

    def make(draft: Draft) -> list[int]:
        tasks = [(number, path, None) for number, path in enumerate(paths)]
        if len(paths) < FEW_FILES and tokenizer.definition:  # each may be large, so the team shares it
            tasks = [piece for task in tasks for piece in _pieces(request, *task[:2])]
        groups = [
            tasks[start : start + 1 + len(tasks) // 1024] for start in range(0, len(tasks), 1 + len(tasks) // 1024)
        ]

        def encode(number: int) -> tuple[list[int], list[str]]:
            counts = [0, 0]
            with draft.writing():
                file = (draft.scratch / str(number)).open("wb")
            with file:
                for index, path, piece in groups[number]:
                    ids = _ids(request, tokenizer, path, piece, first=index == 0)
                    for block in ids:
                        counts[index >= len(parts[0])] += len(block)
                        with draft.writing():
                            file.write(block.tobytes())
            return counts, request.notes

        found = request.team.map("encoding the text", encode, range(len(groups)))
        for note in (note for _, notes in found for note in notes if len(request.notes) < 10):
            request.note(note)
        request.notes = request.once(lambda: request.notes)
        join_scratch(draft, "ids", tokenizer.dtype, [sum(counts) for counts, _ in found])
        return [sum(counts[1] for counts, _ in found)]

    entry = request.prepared(["text", parts, identity_of(tokenizer), request.options.encoding], make)
    return windows(request, Tokens(entry.arrays["ids"]), tokenizer, entry.about[0] if parts[1:] else None)


def join_scratch(draft: Draft, name: str, dtype: Any, counts: Sequence[int], ending: str = "") -> None:
    """Make one array of the scratch files that tasks 0, 1, ... have written, with so many elements each.

    A file's name is the number of its task, and the `ending`.
    """
    starts = np.cumsum([0, *counts]).tolist()
    draft.allocate(name, (starts[-1],), dtype)

    def copy(number: int) -> None:
        for start in range(0, counts[number], BLOCK):
            some = np.fromfile(
                draft.scratch / f"{number}{ending}", dtype, BLOCK, offset=start * np.dtype(dtype).itemsize
            )
            draft.write(name, starts[number] + start, some)

    draft.team.map("joining the pieces", copy, range(len(counts)))


def _text_files(request: Request) -> tuple[list[list[str]], bool]:
    """Return the files of each part, relative to the path, and whether their bytes are the text as they are."""
    path, as_it_was = request.path, not request.rules.skips_other_files
    names = [""]
    if path.is_dir() and as_it_was:
        names = [str(file.relative_to(path)) for file in sorted(path.rglob("*")) if file.is_file()]
    elif path.is_dir():
        found = {name: is_text(head_of(path / name), request.options.encoding) for name in walk(path)}
        names = [name for name in found if found[name]]
        note_others([name for name in found if not found[name]], "text", request.note)
        if hidden := [entry.name for entry in path.iterdir() if entry.name.startswith(".")]:
            request.note(f"hidden files and folders are passed over, such as {min(hidden)}")
    if not names:
        raise UsageError(f"{path}: no text files, expected a text file or a folder of text files")
    _check_prose(request, names)
    if as_it_was:
        return [names], True
    plain = not request.options.encoding and all(is_plain_utf8(path / name, None) for name in names)
    shared = shared_folders(names)
    splits = (
        request.purpose == "train"
        and request.rules.splits_text_by_names
        and (all(_is_part(name, shared) for name in names) or texts_come_split(names, request.note, request.rules))
    )
    return in_parts(names, request.note, request.rules) if splits else [names], plain


def _check_prose(request: Request, names: Sequence[str]) -> None:
    """Refuse files of which most are plainly no prose. Under earlier rules, note it."""
    some = [
        request.path / name for name in names[:: 1 + len(names) // 9] if not re.search(r"(?i)readme|licen[cs]e", name)
    ]
    found = [(path, syntax) for path in some if (syntax := syntax_in(request, path))]
    if 2 * len(found) <= len(some):
        return
    path, syntax = found[0]
    if not request.rules.checks_task or request.schema is not None:
        request.note(f"{path.name} holds {syntax}, and its bytes are read as text; --data PATH recognises the format")
        return
    raise not_prose(request, path, syntax)


def syntax_in(request: Request, path: Path) -> str:
    """Return what a file plainly is, in words, if it is no prose; else ""."""
    head = head_of(path, 8 * HEAD)
    if not is_text(head[:HEAD], request.options.encoding):
        return BINARY
    return syntax_of(text_of_head(head, request.options.encoding), whole=len(head) < 8 * HEAD)


def not_prose(request: Request, path: Path, syntax: str) -> UsageError:
    """Return the error for a file that is neither prose nor a table that is read."""
    remedy = {
        NUMBERS: "save tokens as uint16 in a .bin file, and a table in a .csv file",
        JSON: "let its name end in .jsonl or .json",
        TABLE: "let its name end in .csv, and name a column with --target or --inputs",
    }.get(syntax, "save it as CSV")
    return UsageError(
        f"{path}: {syntax}, expected prose, or a table in CSV, JSON, Parquet or xlsx; {remedy}. To learn its bytes as "
        f"they are: --data text --data-dir {request.path}"
    )


def _is_part(name: str, shared: int) -> bool:
    """Return whether a file is named like a part of a corpus, or only describes one. A test_x.py is neither."""
    top = name.lower().split("/")[shared]
    return bool(
        re.fullmatch(
            r"(.*[-_.])?(train|val|valid|validation|dev|test)([-_.][^a-z]*)?(txt|raw|tokens)?(\.gz)?|readme.*|licen[cs]e.*",
            top,
        )
    )


def _pieces(request: Request, number: int, path: Path) -> list[tuple[int, Path, Any]]:
    """Return the tasks that tokenize a file: pieces of its text in UTF-8, if it is large."""
    if size(path, "a text file") <= BLOCK:
        return [(number, path, None)]
    if not request.once(lambda: is_plain_utf8(path, request.options.encoding)):
        path = utf8_copy(request, path)

    def cut(start: int) -> int:
        with path.open("rb") as file:
            file.seek(start)
            near = file.read(1 << 14).decode(errors="surrogateescape")
        found = CUT.search(near) or re.search("(?=[^\udc80-\udcbf])|$", near)
        return start + len(near[: found.end() if found else 0].encode(errors="surrogateescape"))

    nbytes = size(path, "a text file")
    bounds = request.once(lambda: [0, *map(cut, range(BLOCK, nbytes, BLOCK)), nbytes])
    return [(number, path, bounds[i : i + 2]) for i in range(len(bounds) - 1)]


def _ids(request: Request, tokenizer: Bytes, path: Path, piece: list[int] | None, first: bool) -> Iterator[np.ndarray]:
    """Yield the ids of a file, or of a piece of one. With a tokenizer, its end of a document comes between files."""
    if tokenizer.definition and (piece is None or piece[0] == 0):
        yield tokenizer.begin if first else np.concatenate([tokenizer.end, tokenizer.begin])
    if piece is None:
        texts: Iterable[str] = _recut(decoded_blocks(path, request.options.encoding))
    else:
        with path.open("rb") as file:
            file.seek(piece[0])
            texts = [utf8_text(file.read(piece[1] - piece[0]), path)]
    for text in texts:
        yield from tokenizer.encode([text])


def _recut(blocks: Iterable[str]) -> Iterator[str]:
    """Yield the same text in blocks that end at a `CUT`, where there is one."""
    left = ""
    for block in blocks:
        found = CUT.search(block)
        if found is None and len(left) < 4 * BLOCK:
            left += block
            continue
        end = found.end() if found else 0
        yield left + block[:end]
        left = block[end:]
    yield left


# Token files.


def read_tokens(request: Request) -> Text:
    """Read a token file, or those of a folder or a pattern."""
    check_kind(request, "text")
    path, tokenizer = root_of(request.path), tokenizer_for(request, for_text=request.takes == "whole text")
    parts = request.once(partial(_token_files, request))
    paths, of_model = [path / name for part in parts for name in part], getattr(request.preprocessing, "vocabulary", 0)
    known = (request.schema.vocabulary or 256) if request.schema else tokenizer.vocabulary
    largest = max(known, tokenizer.vocabulary, of_model or 0)
    was_trained = request.schema is not None and request.purpose == "train"
    layouts = request.once(lambda: token_layouts(paths, request.options.token_bits, largest, was_trained))
    files = TokenFiles(paths, [TokenLayout(*one) for one in layouts])
    whose = "the run's" if request.schema else "the tokenizer's" if known else "a tokenizer's"
    if request.schema is None and of_model:
        known, whose = of_model, "the model's"
    may_grow = request.schema is None and known < tokenizer.vocabulary  # the model's table of tokens

    def highest(draft: Draft) -> list[Any]:
        def task(piece: tuple[int, int]) -> tuple[int, int]:
            return int(files.read_of(*piece, LOOKED_AT_ONCE).max()), piece[0]

        counts = np.diff([0, *files.ends]).tolist()
        pieces = [(number, start) for number, count in enumerate(counts) for start in range(0, count, LOOKED_AT_ONCE)]
        if known and not may_grow:  # a sample shows a wrong tokenizer; the others are checked as they are read
            pieces = pieces[:: -(-len(pieces) // CHECKED_PIECES)]
        return list(max(request.team.map("looking at the tokens", task, pieces)))

    most, number = request.prepared(["highest id", parts, layouts, bool(known and not may_grow)], highest).about
    known = tokenizer.vocabulary if may_grow and most >= known else known
    if layouts[number][0] == "NumPy" and most > np.iinfo(open_npy(paths[number]).dtype).max:  # read as unsigned
        raise UsageError(f"{paths[number]}: a negative number, such as of padding, expected only tokens; remove those")
    if most >= (known or MOST_TOKENS):
        raise UsageError(f"{paths[number]}: token {most:,}, expected ids below {known or MOST_TOKENS:,}, like {whose}")
    if not known:
        request.note(
            f"the vocabulary is taken to end with token {most:,}, the highest; --tokenizer gives the whole one"
        )
    held = files.size - files.ends[len(parts[0]) - 1] if parts[1:] else None
    files.vocabulary = known or most + 1
    return windows(request, files, tokenizer, held, files.vocabulary)


def _token_files(request: Request) -> list[list[str]]:
    """Return the token files of each part, relative to the path; of a pattern, to the folder in which it begins."""
    path, root = request.path, root_of(request.path)
    if not (is_pattern(path) or path.is_dir()):
        return [[""]]
    found = matches(path) if is_pattern(path) else [path]
    names = [str((one / name).relative_to(root)) for one in found for name in (walk(one) if one.is_dir() else [""])]
    if not is_pattern(path):
        names = _shards_among(request, names)
    elif any(ending(name) in (".bin", ".npy") for name in names):  # and not, say, the indexes of Megatron
        names = [name for name in names if ending(name) in (".bin", ".npy")]
    return in_parts(names, request.note, request.rules) if request.purpose == "train" else [names]


def _shards_among(request: Request, names: list[str]) -> list[str]:
    """Return the token files of a folder: those in .bin, or else in .npy. Refuse it if that is in doubt."""
    bins, arrays = ([name for name in names if ending(name) == one] for one in (".bin", ".npy"))
    shards = bins or arrays
    series = set(map(series_of, bins or arrays[:1]))
    if bins:  # other arrays may be indexes, or copies
        doubtful = [one for one in arrays if series_of(one) in series and f"{one[:-4]}.bin" not in bins]
    else:  # other arrays may be masks, or offsets
        doubtful = [one for one in arrays if series_of(one) not in series]
    if doubtful and request.schema is None:
        raise UsageError(
            f"{request.path}: {doubtful[0]} is beside {shards[0]}, expected shards of one kind; give those that hold "
            f"tokens by a pattern in quotes, such as '{request.path / '*'}{ending(shards[0])}'"
        )
    return shards


# Texts with labels.


def padded(request: Request, ids: np.ndarray, spans: Rows, tokenizer: Bytes, longest: int) -> Converted:
    """Return texts as rows of one length. `spans` (n, 2) say where each begins and ends in `ids`."""
    schema = request.schema
    length = schema.shape[0] if schema else request.options.sequence or max(1, min(longest, LONGEST[tokenizer.unit]))
    if longest > length:
        remedy = "" if schema else "; --sequence sets the length"
        request.note(f"texts are cut after {length:,} {tokenizer.unit} (the longest has {longest:,}){remedy}")
    return Converted(spans, partial(padded_rows, ids, length, tokenizer.vocabulary or 256))


def padded_rows(ids: np.ndarray, length: int, filler: int, spans: np.ndarray) -> np.ndarray:
    """Return the `ids` at `spans` (n, 2) as (n, length): each row is cut, or filled up on the right."""
    rows = np.full((len(spans), length), filler, np.int64)
    for row, (start, stop) in zip(rows, spans.astype(np.int64).tolist(), strict=True):
        row[: stop - start] = ids[start : min(stop, start + length)]
    return rows


def read_text_classes(request: Request) -> Labelled:
    """Read a folder that has a folder of text files for each class. Each file is one text."""
    check_kind(request, "texts")
    folder = ClassFolder(request, lambda name: is_text(head_of(request.path / name), request.options.encoding), "texts")
    tokenizer, step = tokenizer_for(request), 64 + folder.count // 1024

    def make(draft: Draft) -> int:
        def encode(number: int) -> list[int]:
            paths = folder.paths(slice(number * step, (number + 1) * step))
            found = tokenizer.encode(["".join(decoded_blocks(path, request.options.encoding)) for path in paths])
            with draft.writing():
                np.concatenate(found).tofile(draft.scratch / str(number))
            return [len(ids) for ids in found]

        lengths = request.team.map("encoding the texts", encode, range(-(-folder.count // step)))
        join_scratch(draft, "ids", tokenizer.dtype, [sum(some) for some in lengths])
        draft.stream("ends", "", np.int64, lambda: [np.cumsum(np.concatenate([[0], *lengths]))])
        return max(map(max, lengths))

    identity = ["texts", folder.identity, identity_of(tokenizer), request.options.encoding]
    entry = request.prepared(identity, make)
    spans = np.lib.stride_tricks.sliding_window_view(entry.arrays["ends"], 2)
    if isinstance(tokenizer, ModelTokenizer):
        (texts,) = framed(request, entry.arrays["ids"], [spans], tokenizer)
    else:
        texts = padded(request, entry.arrays["ids"], spans, tokenizer, entry.about)
    schema = Schema(
        kind="texts", classes=folder.classes, vocabulary=tokenizer.vocabulary, tokenizer=tokenizer.definition
    )
    return assemble(request, Found(schema, folder.parts(texts), identity, keys=folder.keys))
