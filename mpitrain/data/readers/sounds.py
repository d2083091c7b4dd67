"""Sounds in a folder for each class, decoded into the cache as series (length, channels) of -1 to 1.

    sounds/yes/0001.wav  sounds/yes/0002.flac  sounds/no/0001.wav ...

Python's `wave` reads WAV files of whole numbers; soundfile reads all others, and soxr changes rates. All sounds get the
rate and the channels that most have. Those that are shorter than the longest end in NaN, which the network sees as 0.
For a published model they get its rate and one channel. `piped_sounds.py` finds the length where a header lacks it.
"""

import re
import wave
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from mpitrain.base.files import check_folder, first_bytes, parsing, unreadable
from mpitrain.base.files.unpack_limit import Budget, check_room
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.fitting import check_kind
from mpitrain.data.loading.folders import ending
from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.class_folders import ClassFolder
from mpitrain.data.readers.piped_sounds import with_length
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

ENDINGS = frozenset((".wav", ".wave", ".flac", ".ogg", ".oga", ".opus", ".mp3", ".aif", ".aiff", ".au"))
EXPECTED = "expected WAV, FLAC or the like; replace or remove it"
BROKEN = wave.Error, RuntimeError
"""What `wave` raises beside `FAULTS`: the second for a part that would end beyond the file."""

OUTLIER = 4
"""A sound is cut if it is more than so many times as long as nine in ten are."""

LONGEST = 1 << 16  # samples, unless --sequence asks for more
RATES = range(100, 1_000_001)  # Hz, that can be converted
FILES_A_TASK = 64
UNKNOWN = (1 << 63) - 1  # libsndfile's length of FLAC that was written into a pipe


class Sound(NamedTuple):
    """What a file's header says. `width` is the bytes of a number if `wave` reads the file, else 0."""

    channels: int
    rate: int
    width: int
    length: int
    piped: bool = False  # the header has another length than the sound
    cut: bool = False  # and it is believed, as in earlier releases


def read_sounds(request: Request) -> Labelled:
    """Read a folder of sounds; to predict, also one sound."""
    check_kind(request, "series")
    if not request.rules.takes_one_file:
        check_folder(request.path, "folders of WAV files")
    folder = ClassFolder(request, lambda name: ending(name) in ENDINGS or _is_wav(request.path / name), "sounds")

    def survey(draft: Draft) -> None:
        def rows(part: slice) -> np.ndarray:
            return np.array([header_of(path, request.rules.reads_past_sound_headers) for path in folder.paths(part)])

        draft.fill(
            "headers", "looking at the sounds", (folder.count, len(Sound._fields)), np.int64, rows, 4 * FILES_A_TASK
        )

    headers = request.prepared(["sound survey", folder.identity], survey).arrays["headers"]
    length, channels, rate = _common(request, folder, headers)
    check_room(request.path, 4 * length * channels)
    check_room(request.path, 4 * folder.count * length * channels, on_disk=True)

    def decode(draft: Draft) -> None:
        def rows(part: slice) -> np.ndarray:
            found = np.full((part.stop - part.start, length, channels), np.nan, np.float32)
            for row, path, header in zip(found, folder.paths(part), headers[part].tolist(), strict=True):
                sound = converted(path, Sound(*header), length, channels, rate)
                row[: len(sound)] = sound
            return found

        step = max(1, min(FILES_A_TASK, (1 << 20) // (length * channels)))
        draft.fill("sounds", "decoding sounds", (folder.count, length, channels), np.float32, rows, step)

    identity = ["sounds", folder.identity, length, channels, rate]
    sounds = request.prepared(identity, decode).arrays["sounds"]
    schema = Schema(kind="series", classes=folder.classes, rate=rate)
    return assemble(request, Found(schema, folder.parts(sounds), identity, keys=folder.keys))


def _is_wav(path: Path) -> bool:
    head = first_bytes(path)
    return head[:4] + head[8:12] == b"RIFFWAVE"


def _common(request: Request, folder: ClassFolder, headers: np.ndarray) -> tuple[int, int, int]:
    """Return the length, the channels and the rate that all sounds get, and note those that are changed for it."""
    schema, (all_channels, rates, _, lengths, _, cut) = request.schema, headers.T

    def most_common(numbers: np.ndarray) -> int:
        values, counts = np.unique(numbers, return_counts=True)
        return int(values[counts.argmax()])

    def note(changed: np.ndarray, what: str) -> None:
        if changed.any():
            names = (next(folder.names(slice(i, i + 1))) or folder.path.name for i in np.flatnonzero(changed)[:3])
            more = " and others" * int(changed.sum() > 3)
            request.note(f"{counted(int(changed.sum()), 'sound')} {what}: {listed(names)}{more}")

    rate = (schema and schema.rate) or most_common(rates)
    channels = schema.shape[1] if schema else most_common(all_channels)
    if request.preprocessing is not None:
        rate, channels = request.preprocessing.rate, 1
    lengths = np.ceil(lengths * (rate / rates))
    if schema is not None:
        length = schema.shape[0]
    elif request.rules.cuts_sounds == "never":
        length = int(lengths.max())
    else:
        usual = int(lengths[lengths <= OUTLIER * np.quantile(lengths, 0.9, method="lower")].max())
        length = request.options.sequence or (usual if request.rules.cuts_sounds == "outliers" else min(usual, LONGEST))
    note(cut != 0, "read only as far as a wrong header says, as in earlier releases")
    note(rates != rate, f"converted from another rate to {rate:,} Hz")
    note(all_channels != channels, f"converted to {counted(channels, 'channel')}")
    remedy = "" if schema else "; --sequence sets the length"
    note(lengths > length, f"cut after {length:,} samples ({length / rate:.3g} s{remedy})")
    return length, channels, rate


def header_of(path: Path, reads_to_the_end: bool) -> Sound:
    """Return what a file's header says; with its real length if that is 0 or too long, or if it `reads_to_the_end`."""
    try:
        with path.open("rb") as file:
            mended = with_length(file)
            header = _parsed_header(path, mended)._replace(piped=True) if mended else _parsed_header(path, file)
            if mended and not reads_to_the_end:
                with suppress(UsageError):
                    file.seek(0)
                    released = _parsed_header(path, file)
                    header = released._replace(cut=released.length < header.length) if released.length else header
    except OSError as fault:
        raise unreadable(path, fault, "a sound") from None
    if not (0 < header.length < 1 << 48 and header.width <= 4 and header.rate > 0):
        raise UsageError(
            f"{path}: {header.length} samples at {header.rate} Hz, expected some of 8 to 32 bits; remove it"
        )
    return header


def _parsed_header(path: Path, file: BinaryIO) -> Sound:
    try:
        with wave.open(file) as sound:
            begin = file.tell()  # of the sound itself
            header = Sound(sound.getnchannels(), sound.getframerate(), sound.getsampwidth(), sound.getnframes())
    except (wave.Error, RuntimeError, EOFError, ValueError):
        return _other_header(path, file)
    nbytes, expected = file.seek(0, 2) - begin, header.length * header.channels * header.width
    if nbytes < expected:
        raise _truncated(path, nbytes, expected)
    return header


def _truncated(path: Path, nbytes: int, expected: int) -> UsageError:
    return UsageError(
        f"{path}: truncated, {nbytes} bytes of sound, expected {expected} as in the header; fetch it again"
    )


def _other_header(path: Path, file: BinaryIO) -> Sound:
    soundfile = library("soundfile", f"{path}: no WAV file of whole numbers, so it")
    with parsing(f"{path}: no sound", EXPECTED, soundfile.SoundFileError, TypeError), _opened(soundfile, file) as sound:
        cut = re.search(r"^data : (\d+) \(should be (\d+)\)", sound.extra_info, re.MULTILINE)  # it only logs this
        if cut and int(cut[2]) < int(cut[1]) < (1 << 31) - 1:  # larger sizes stand for "unknown"
            raise _truncated(path, int(cut[2]), int(cut[1]))
        length = sound.frames
        if length == UNKNOWN:
            length, budget = 0, Budget(path)
            while len(block := sound.read(LONGEST, "float32")):
                budget.spend(block.nbytes)
                length += len(block)
        return Sound(sound.channels, sound.samplerate, 0, length)


def _opened(soundfile: Any, file: BinaryIO) -> Any:
    """Open a sound to read it from its start. soundfile seeks after each read, which fails if the length is unknown."""
    file.seek(0)
    sound = soundfile.SoundFile(file)
    if sound.frames == UNKNOWN:
        sound.seekable = lambda: False
    return sound


def converted(path: Path, header: Sound, length: int, channels: int, rate: int) -> np.ndarray:
    """Return at most `length` samples of a sound as float32, with these channels and this rate."""
    if header.rate != rate and not (header.rate in RATES and rate in RATES):
        raise UsageError(f"{path}: {header.rate} Hz, expected {rate} Hz, or {RATES[0]} to {RATES[-1]:,} to convert it")
    margin = 0 if header.rate == rate else 256  # what the filter looks ahead
    sound = _read(path, header, min(header.length, -(-(length + margin) * header.rate // rate)))
    if np.isinf(sound).any():
        raise UsageError(f"{path}: infinite numbers, expected a sound; replace or remove it")
    if header.channels != channels:
        sound = np.repeat(sound.mean(axis=1, keepdims=True), channels, axis=1)
    if header.rate != rate:
        soxr = library("soxr", f"{path}: to convert {header.rate} Hz to {rate} Hz")
        sound = soxr.resample(sound, header.rate, rate)
    return sound[:length]


def _read(path: Path, header: Sound, length: int) -> np.ndarray:
    if length * header.channels > 2 * LONGEST:
        check_room(path, 4 * length * header.channels)
    with path.open("rb") as stored:
        file = (header.piped and with_length(stored)) or stored
        if header.width:
            with parsing(f"{path}: no whole sound", EXPECTED, *BROKEN), wave.open(file) as sound:
                return _decoded(sound.readframes(length), header.width).reshape(length, header.channels)
        soundfile = library("soundfile", str(path))
        with parsing(f"{path}: no whole sound", EXPECTED, soundfile.SoundFileError), _opened(soundfile, file) as other:
            return np.asarray(other.read(length, "float32", always_2d=True))


def _decoded(content: bytes, width: int) -> np.ndarray:
    if width == 1:
        return (np.frombuffer(content, np.uint8).astype(np.float32) - 128) / 128
    if width == 3:  # into the upper bytes of four
        wide = np.zeros((len(content) // 3, 4), np.uint8)
        wide[:, 1:] = np.frombuffer(content, np.uint8).reshape(-1, 3)
        content, width = wide.tobytes(), 4
    return np.frombuffer(content, f"<i{width}").astype(np.float32) / (1 << (8 * width - 1))
