"""Files of tokens: where their tokens begin, and how wide they are. All are little-endian.

llm.c      a header of 256 int32: a magic number, which says the type; a version; the number of tokens
Megatron   only tokens. NAME.idx beside it begins with MMIDIDX, two zeros, 8 bytes of version, and the type's code
lit-gpt    a header of 24 bytes: LITPKDS, 8 bytes of version, the same code, and the number of tokens
litdata    as litgpt writes it now: a uint32 n, and n + 1 offsets. index.json has the type and the number of tokens
nanoGPT    only tokens, of 16 bits. Others write 8, 32 or 64 bits in the same way
OLMo       only tokens, too, but in files named .npy. dolma writes NAME.csv.gz beside each, which lists its documents
NumPy      a .npy file with one vector of integers
"""

import json
import mmap
import re
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import numpy as np

from mpitrain.base.files import parsing, read, size, unreadable
from mpitrain.data.loading.folders import ending
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.npy_files import open_npy
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

BITS = (8, 16, 32, 64)
LLM_C = {20240520: 2, 20240801: 4}
"""The bytes of a token by llm.c's magic number: for GPT-2, and for Llama 3."""

LLM_C_DATES = range(20240101, 20300101)
"""llm.c begins its other files with such a header, too: questions to evaluate on, checkpoints and tokenizers. The magic
number of each is a date."""

BY_CODE = {1: 1, 2: 1, 3: 2, 4: 4, 5: 8, 8: 2}
"""The bytes of a token by the code of its integer type, in the files of Megatron and lit-gpt."""

BY_FORMAT = {
    **{
        f"no_header_tensor:{code}": nbytes
        for code, nbytes in {11: 1, 13: 2, 14: 2, 15: 4, 16: 4, 17: 8, 18: 8, 20: 2}.items()
    },
    **{f"no_header_numpy:{code}": nbytes for code, nbytes in enumerate((1, 2, 4, 8) * 2)},
}
"""The bytes of a token by the `data_format` in the index of litdata."""

LOOKED_AT = 1 << 18  # bytes at the beginning of a file without a header
MOST_MAPPED = 256  # files; each keeps one open, and a process may often open only 1,024


class TokenLayout(NamedTuple):
    """The bytes of one token, the bytes before the first, and their number if the file's `writer` says it."""

    writer: str
    itemsize: int
    start: int = 0
    stated: int | None = None


def has_token_header(head: bytes) -> bool:
    """Return whether a file that begins so is a token file of llm.c or lit-gpt."""
    return int.from_bytes(head[:4], "little") in LLM_C or head.startswith(b"LITPKDS")


def token_layouts(paths: list[Path], bits: int | None, vocabulary: int, was_trained: bool) -> list[TokenLayout]:
    """Return the layout of each file. One that says nothing has tokens of so many `bits`; by default of 16.

    If a stored run `was_trained` on these files, they are read as they were then, even if that seems wrong.

    Raises:
        UsageError: A header or an index is wrong. Or the tokens evidently have another width, though neither `bits` nor
            the size of the `vocabulary` says so.
    """
    if bits not in (None, *BITS):
        raise UsageError(f"--token-bits {bits}: expected 8, 16, 32 or 64")
    chunks = {path: one for folder in {path.parent for path in paths} for path, one in _litdata(folder).items()}
    return [chunks.get(path) or _declared(path) or _bare(path, bits, vocabulary, was_trained) for path in paths]


def _count_of(path: Path, layout: TokenLayout) -> int:
    """Return the number of tokens in a file. Raise `UsageError` if it is not whole."""
    nbytes, (writer, itemsize, start, stated) = size(path, "a token file"), layout
    count = max(1, (nbytes - start) // itemsize) if stated is None else stated
    if count < 1 or nbytes != start + count * itemsize:
        raise UsageError(
            f"{path}: {nbytes:,} bytes, expected {start + count * itemsize:,} for {counted(count, 'token')} of "
            f"uint{8 * itemsize}; is it a whole token file of {writer}?"
        )
    return count


class TokenFiles:
    """The tokens of some files, one after another. Only the files that were read last stay mapped.

    Attributes:
        vocabulary: If it is set, `read` refuses tokens from this one on.
    """

    vocabulary = 0

    def __init__(self, paths: Sequence[Path], layouts: Sequence[TokenLayout]):
        self.paths, self._layouts = paths, layouts
        self.ends = list(accumulate(map(_count_of, paths, layouts)))
        self.size, self._key = self.ends[-1], object()

    def read_of(self, number: int, start: int, count: int) -> np.ndarray:
        """Return at most so many tokens of one file, as unsigned numbers."""
        path, (_, itemsize, header, _) = self.paths[number], self._layouts[number]
        try:
            mapping = _mapped(path, self._key)
        except OSError as fault:
            raise unreadable(path, fault, "a token file") from None
        piece = mapping[header + start * itemsize : header + (start + count) * itemsize]
        with suppress(OSError):  # such as for locked memory
            mapping.madvise(mmap.MADV_DONTNEED)  # else all that was ever read would count as this process's memory
        return np.frombuffer(piece, f"<u{itemsize}")

    def read(self, start: int, count: int) -> np.ndarray:
        """Return so many tokens, which may be of several files."""
        pieces = []
        while count:
            number = bisect_right(self.ends, start)
            length = min(count, self.ends[number] - start)
            pieces.append(self.read_of(number, start - (self.ends[number - 1] if number else 0), length))
            if 0 < self.vocabulary <= (most := int(pieces[-1].max())):
                raise UsageError(
                    f"{self.paths[number]}: token {most:,}, expected ids below {self.vocabulary:,}; write the file "
                    f"again, and continue the run"
                )
            start, count = start + length, count - length
        return np.concatenate(pieces)


@lru_cache(maxsize=MOST_MAPPED)
def _mapped(path: Path, reader: object) -> mmap.mmap:
    """Map a file for one `reader`. A later reader maps it anew, since it may have been replaced."""
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def lacks_npy_header(path: Path) -> bool:
    """Return whether a file is named .npy, but does not begin like one."""
    return ending(path) == ".npy" and not head_of(path, 8).startswith(np.lib.format.MAGIC_PREFIX)


def is_token_vector(path: Path) -> bool:
    """Return whether a .npy file could hold tokens: it has one vector of integers, or no header that says otherwise."""
    if lacks_npy_header(path):
        return True
    array = open_npy(path)
    return array.ndim == 1 and array.dtype.kind in "iu" and array.dtype.byteorder != ">"


def series_of(name: str | Path) -> str:
    """Return what the names of a series of shards have in common: all but their numbers, parts and endings."""
    return re.sub(r"[\W\d_]|train|val(id(ation)?)?|test", "", Path(name).stem.lower())


def _declared(path: Path) -> TokenLayout | None:
    """Return the layout that a file's header or its Megatron index gives; None if it has neither."""
    head = head_of(path, 24).ljust(24, b"\0")
    if head.startswith(np.lib.format.MAGIC_PREFIX):
        array = open_npy(path)
        if not is_token_vector(path):
            raise UsageError(
                f"{path}: an array {array.shape} of {array.dtype}, expected tokens: one vector of integers"
            )
        return TokenLayout("NumPy", array.itemsize, size(path, "a token file") - array.nbytes, array.size)
    magic, _, count = np.frombuffer(head[:12], "<i4").tolist()
    if magic in LLM_C:
        return TokenLayout("llm.c", LLM_C[magic], 1024, count)
    if head.startswith(b"LITPKDS"):
        return TokenLayout("lit-gpt", _by_code(path, head[15]), 24, int.from_bytes(head[16:], "little"))
    if (index := path.with_suffix(".idx")).is_file() and (head := head_of(index, 18)).startswith(b"MMIDIDX"):
        return TokenLayout("Megatron", _by_code(index, head.ljust(18, b"\0")[17]))
    return None


def _by_code(path: Path, code: int) -> int:
    if code not in BY_CODE:
        raise UsageError(f"{path}: tokens of the type with the code {code}, expected integers")
    return BY_CODE[code]


def _litdata(folder: Path) -> dict[Path, TokenLayout]:
    """Return the layouts of the chunks that litdata's index of a folder names; none if it has no such index."""
    if not (index := folder / "index.json").is_file() or b'"chunk' not in head_of(index):
        return {}
    expected = "expected one sequence of tokens in each item, as written with litdata's TokensLoader"
    with parsing(f"{index}: no index of tokens", expected, KeyError, TypeError):
        content = json.loads(read(index, "an index"))
        (itemsize,) = (BY_FORMAT[name] for name in content["config"]["data_format"])
        return {
            folder / one["filename"]: TokenLayout("litdata", itemsize, 4 * (one["chunk_size"] + 2), int(one["dim"]))
            for one in content["chunks"]
        }


def _bare(path: Path, bits: int | None, vocabulary: int, was_trained: bool) -> TokenLayout:
    """Return the layout of a file that has only tokens."""
    head = head_of(path, 1024 if bits else LOOKED_AT)
    magic = int.from_bytes(head[:4], "little")
    if magic in LLM_C_DATES and not any(head[6:8] + head[256:1024]) and not was_trained:  # a small version, and padding
        raise UsageError(
            f"{path}: a file of llm.c that holds no text (magic number {magic}), such as questions to evaluate on, a "
            f"checkpoint or a tokenizer, expected tokens; give only the shards, by a pattern in quotes"
        )
    if bits is None and lacks_npy_header(path):
        raise UsageError(
            f"{path}: no .npy header, expected a complete file from np.save; if it has only tokens, as OLMo and dolma "
            f"write them, give their width, such as --token-bits 16 or --token-bits 32"
        )
    found = bits or _evident_bits(head)
    fits_vocabulary = 0 < vocabulary <= 256 if found == 8 else found == 16 or vocabulary > 1 << 16
    if bits is None and not fits_vocabulary:
        if not (found == 8 and was_trained):
            raise UsageError(
                f"{path}: its tokens seem to have {found} bits, expected 16 in a file without a header; say which it "
                f"is with --token-bits {found} or --token-bits 16"
            )
        found = 16
    return TokenLayout("nanoGPT or llm.c", found // 8)


def _evident_bits(head: bytes) -> int:
    """Return the bits of the tokens that a file begins with: more than 16 if every second 16 bits are nearly 0."""
    parts = np.frombuffer(head, "<u2", len(head) // 8 * 4).reshape(-1, 4).astype(int)
    parts = parts[(parts[:, 1::2] != 0xFFFF).all(axis=1)]  # negative numbers of 32 bits, as of padding
    if len(parts) < 16:
        return 16
    low, high = parts[:, ::2].max(), parts[:, 1::2].max()
    if low <= 255 * high or high >= 16:  # no vocabulary has a million tokens
        return 8 if _are_bytes(head) else 16
    return 32 if parts[:, 2:].any() else 64


def _are_bytes(head: bytes) -> bool:
    """Return whether the bytes at even and at odd places have one distribution, which is far from a uniform one.

    The two halves of tokens of 16 bits differ at least as much from each other as from that.
    """
    pairs = np.frombuffer(head, np.uint8, len(head) // 2 * 2).reshape(-1, 2)
    pairs = pairs[pairs[:, 0] != pairs[:, 1]]  # such as padding, which says nothing of the width
    even, odd = (np.bincount(half, minlength=256) for half in pairs.T)
    return len(pairs) >= 32 and 2 * abs(even - odd).sum() < abs((even + odd) / 2 - len(pairs) / 256).sum()
