"""Sounds that were written into a pipe, so that their header could not be given their length.

    WAV, RF64   have 0, or about 2 or 4 GiB, as their size; or that of the first block, if Python's `wave` wrote them
    MP3         lacks the frame "Xing" that counts the others; a decoder guesses from the first frame's bit rate

`with_length` shows such a file with a header that is right. The file stays as it is.
"""

import io
import mmap
import os
import re
import struct
from typing import Any, BinaryIO

HEAD = 1 << 16  # bytes in which the sound of a WAV file begins
AFTER_THE_SOUND = re.compile(rb"\0?(LIST|ID3|id3 |TAG|APETAGEX|RIFF|JUNK)|\0+\Z")
KILOBITS = (
    (0, 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160, 0),
    (0, 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 0),
)
"""The bit rates of layer III, of MPEG 2 and of MPEG 1 (ISO 13818-3 and 11172-3)."""


class _NewHead(io.RawIOBase):
    """A file with `head` in the place of its first `replaced` bytes."""

    def __init__(self, file: BinaryIO, head: bytes, replaced: int):
        self.file, self.head, self.shift = file, head, replaced - len(head)
        self.position, self.size = 0, file.seek(0, 2) - self.shift

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self.position = min(max(0, offset + (0, self.position, self.size)[whence]), self.size)
        return self.position

    def readinto(self, buffer: Any) -> int:
        some = self.head[self.position : self.position + len(buffer)]
        if not some:
            self.file.seek(self.position + self.shift)
            some = self.file.read(len(buffer))
        buffer[: len(some)] = some
        self.position += len(some)
        return len(some)


def with_length(file: BinaryIO) -> BinaryIO | None:
    """Return a file that was just opened with its length in the header; None if the header needs no change."""
    size, head = os.fstat(file.fileno()).st_size, file.read(44)
    if head[36:] == b"data" + (size - 44).to_bytes(8, "little", signed=True)[:4]:  # most WAV files
        found = None
    elif head[:4] in (b"RIFF", b"RF64") and head[8:12] == b"WAVE":
        found = _wav_head(file, bytearray(head + file.read(HEAD)), size)
    else:
        found = _mp3_head(file, head) if head.startswith((b"ID3", b"\xff")) and size > 12 else None
    file.seek(0)
    return None if found is None else io.BufferedReader(_NewHead(file, *found))


def _wav_head(file: BinaryIO, head: bytearray, size: int) -> tuple[bytes, int] | None:
    at = 12
    while at + 8 <= len(head) and head[at : at + 4] != b"data":
        at += 8 + (int.from_bytes(head[at + 4 : at + 8], "little") + 1) // 2 * 2
    begin, is_long = at + 8, head[:4] + head[12:16] == b"RF64ds64"
    if begin > len(head) or (is_long and begin < 44):
        return None
    form, whole_at, sound_at = ("<Q", 20, 28) if is_long else ("<I", 4, at + 4)
    (whole,), (said,) = struct.unpack_from(form, head, whole_at), struct.unpack_from(form, head, sound_at)
    there = size - begin
    if said > there:
        unknown = said >= 1 << 62 or any(abs(said - mark) <= 1 << 16 for mark in (1 << 31, 1 << 32))
    else:
        file.seek(begin + said)
        goes_on = said + 1 < there and not AFTER_THE_SOUND.match(file.read(HEAD))
        unknown = goes_on and (said == 0 or whole + 8 == begin + said)
    if not unknown or (size >= 1 << 32 and not is_long):
        return None
    struct.pack_into(form, head, whole_at, size - 8)
    struct.pack_into(form, head, sound_at, there)
    return bytes(head[:begin]), begin


def _mp3_head(file: BinaryIO, head: bytes) -> tuple[bytes, int] | None:
    """Return a frame Xing for a sound whose bit rate varies, and the bytes of the tag that it replaces."""
    begin = 10 + sum(byte << 7 * (3 - at) for at, byte in enumerate(head[6:10])) if head.startswith(b"ID3") else 0
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        first = content[begin : begin + 4]
        if re.search(b"Xing|Info|VBRI", content[begin : begin + 44]):
            return None
        at, count, sizes = begin, 0, dict[bytes, int]()
        while size := sizes.get(header := content[at : at + 3]) or sizes.setdefault(header, _frame_size(header)):
            at, count = at + size, count + 1
    if len({header[2] >> 4 for header, size in sizes.items() if size}) < 2:
        return None
    header = bytes((0xFF, first[1] | 1, 0xE0 | first[2] & 0x0C, first[3]))  # no checksum, the highest bit rate
    is_mono, is_mpeg_1 = first[3] >> 6 == 3, first[1] >> 3 & 3 == 3
    side_information = bytes((17, 9, 32, 17)[2 * is_mpeg_1 + is_mono])
    frame = header + side_information + b"Xing" + struct.pack(">II", 1, count)
    return frame.ljust(_frame_size(header[:3]), b"\0"), begin


def _frame_size(header: bytes) -> int:
    """Return the bytes of the frame of layer III that begins with these three; 0 if none does."""
    if len(header) < 3 or header[0] != 0xFF or header[1] & 0xE6 != 0xE2:
        return 0
    version = header[1] >> 3 & 3
    rate = (44100, 48000, 32000, 0)[header[2] >> 2 & 3] * (1, 0, 2, 4)[version] // 4
    bits = 1000 * KILOBITS[version == 3][header[2] >> 4]
    return (144 if version == 3 else 72) * bits // rate + (header[2] >> 1 & 1) if rate and bits else 0
