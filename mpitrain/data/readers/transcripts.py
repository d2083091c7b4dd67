"""Sounds with what is said in them: a table has the path of each file, and its text.

    file_name,text
    clips/0001.wav,"Good morning, Anna"      ->   G O O D | M O R N I N G | A N N A

Texts are spelt in the letters of the model. A batch reads its sounds from their files, and pads them to the longest of
all, so that a model which hears padding gives the same on any number of ranks.
"""

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np

from mpitrain.base.files.unpack_limit import check_room
from mpitrain.data.loading.folders import ending, note_others, part_named, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.sounds import ENDINGS, FILES_A_TASK, Sound, converted, header_of
from mpitrain.data.samples.batch import IGNORED, Batch, packed_targets
from mpitrain.data.samples.labelled import padded_sounds
from mpitrain.data.samples.letters import Speller, is_sign, transcribed
from mpitrain.data.samples.preprocessing import BLANK, SPACE, UNKNOWN, for_schema
from mpitrain.data.samples.protocols import Rows, RowSamples, SampleKind
from mpitrain.data.samples.report import Keys, Predictions, Report
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.sequences import split
from mpitrain.data.wording import counted, find_name, listed, shortened
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.table import Table

FILE_NAMES = (
    "file_name",
    "file name",
    "file",
    "path",
    "filename",
    "audio",
    "audio_filepath",
    "audio_path",
    "wav_filename",
    "wav",
)
TEXT_NAMES = ("text", "transcription", "transcript", "sentence", "normalized_text")
BELOW = ("", "clips", "wavs")  # where the sounds are, beside the table
BY_TOKENS = "tokens"  # the spelling of texts in a schema; without it, each code point is a letter
LONGEST = 30  # seconds, unless --sequence asks for another length


class Clip(NamedTuple):
    """A sound: its `name` as it was given, its file, its text, and whether it is from a part that is `held` out."""

    name: str
    path: str
    text: Sequence[str] = ""  # as it is written; later its letters
    held: bool = False


@dataclass(frozen=True, eq=False)
class Transcripts(RowSamples):
    """Samples of the kind series. The targets are "letters", filled up with `IGNORED`, and the number of "frames".

    `train` and `test` have places among the `clips`. With a `length` of 0, a batch is as long as its longest sound.
    """

    name: str
    clips: Sequence[Clip]
    headers: Sequence[Sound]
    train: Rows
    test: Rows
    length: int
    letters: int  # of the longest text
    schema: Schema
    report: Report

    kind: ClassVar[SampleKind] = "series"
    predictions: ClassVar[int] = 1
    streamed: ClassVar[bool] = True

    @property
    def shape(self) -> tuple[int, int]:
        """The length of a sound with its padding, and its one channel."""
        return self.length or self.schema.shape[0], 1

    @property
    def classes(self) -> int:
        """The number of different letters, with the blank."""
        return len(self.schema.classes)

    def _batch(self, places: np.ndarray) -> Batch:
        preprocessing, numbers = self.schema.preprocessing, {one: at for at, one in enumerate(self.schema.classes)}
        assert preprocessing is not None
        lengths = np.array([_length(self.headers[place], preprocessing.rate) for place in places], np.int64)
        length = max(self.length or int(lengths.max(initial=0)), preprocessing.frame[0])
        rows = np.full((len(places), length, 1), np.nan, np.float32)
        letters = np.full((len(places), self.letters), IGNORED, np.int64)
        for row, spelt, place in zip(rows, letters, places, strict=True):
            clip = self.clips[place]
            sound = converted(Path(clip.path), self.headers[place], length, 1, preprocessing.rate)
            row[: len(sound)] = sound
            spelt[: len(clip.text)] = [numbers.get(letter, numbers.get(UNKNOWN, 0)) for letter in clip.text]
        sounds, mask = padded_sounds(rows, preprocessing, self.name)
        frames = preprocessing.frames(np.full(len(places), length) if mask is None else mask.sum(axis=1))
        return Batch(sounds, packed_targets({"letters": letters, "frames": frames}, sounds, self.name), mask)


def _length(header: Sound, rate: int) -> int:
    return -(-header.length * rate // header.rate)


def recognise_transcripts(request: Request, is_wanted: bool) -> str:
    """Return "table" if the path is a folder of sounds with their texts, unless its folders are classes."""
    if request.purpose == "predict" or not _has_transcripts(request.path):
        return ""
    if is_wanted or request.options.target or not _has_sounds_in_classes(request):
        return "table"
    request.note("each folder of sounds is a class; to train transcription, give the table of their texts as --data")
    return ""


def _has_sounds_in_classes(request: Request) -> bool:
    """Return whether the sounds below the path are in two or more folders, besides those of parts such as train."""
    classes = set()
    for name in (name for name in walk(request.path) if ending(name) in ENDINGS):
        classes.add(tuple(folder for folder in name.split("/")[:-1] if not part_named(folder, request.rules)))
        if len(classes) > 1:
            return True
    return False


def _has_transcripts(folder: Path) -> bool:
    """Return whether a folder of sounds has their texts in a table named metadata, perhaps one for each part."""
    tables = (path for pattern in ("metadata.*", "*/metadata.*") for path in folder.glob(pattern) if path.is_file())
    words = rf"(?i)\b({'|'.join(TEXT_NAMES)})\b"
    return any(re.search(words, head_of(path).partition(b"\n")[0].decode("ascii", "ignore")) for path in tables)


def _transcript_columns(table: "Table") -> list[str]:
    """Return the columns of a table that have the paths of sounds and their texts. To predict, it is one column."""
    request, schema = table.request, table.request.schema
    given = table.resolved("--inputs", request.options.inputs), table.resolved("--target", request.options.target)
    known = [schema.column_names, schema.targets] if schema else [(), ()]
    files, texts = (
        chosen or [found for name in (*run, *usual) if (found := find_name(name, table.names))]
        for chosen, run, usual in zip(given, known, (FILE_NAMES, TEXT_NAMES), strict=True)
    )
    if files and (texts or request.purpose == "predict"):
        return [files[0], *texts[: request.purpose != "predict"]]
    raise UsageError(
        f"{table.source.path}: the columns {listed(table.names)}, expected one with the paths of sounds and one with "
        f"their texts; name them file and text" + ", or give --inputs and --target" * (schema is None)
    )


def read_transcripts(table: "Table", is_wanted: bool) -> Transcripts | None:
    """Read the sounds and the texts that a table names; None if it has no header."""
    if not table.source.has_header:
        return None
    request, columns = table.request, _transcript_columns(table)
    table.account(columns[:1], columns[1:], "transcription learns one text for each sound")
    request.format = f"sounds with their texts in {request.format}"
    request.notes[:] = [note for note in request.notes if "passed over" not in note]  # these are the sounds

    def clips(number: int) -> list[Clip]:
        (source, held), found = table.files[number], []
        own = [source.names[table.place(source, name)] for name in columns]
        for record, place in (row for task in range(source.tasks) for row in source.records(task, own)):
            name, text = record[own[0]], record[own[1]] if own[1:] else ""
            name = name.get("path") if isinstance(name, dict) else name
            paths = [source.path.parent / below / str(name).strip().replace("\\", "/") for below in BELOW]
            if not (path := next((one for one in paths if name and os.path.isfile(one)), None)):
                raise UsageError(
                    f"{source.path}: {place()}: no file {shortened(repr(name))}, expected the path of a sound in "
                    f"{own[0]}, from the table's folder"
                )
            found.append(Clip(str(name), str(path.absolute()), "" if text is None else str(text), bool(held)))
        return found

    each = request.team.map("looking for the sounds", clips, range(len(table.files)))
    return _read(request, [Clip(*clip) for some in each for clip in some], columns)


def read_speech(request: Request) -> Transcripts:
    """Read a sound, or a folder of sounds, whose texts are wanted."""
    if request.purpose != "predict":
        raise UsageError(f"{request.path}: sounds alone, expected a table with their paths and texts, as in the run")

    def names() -> list[str]:
        every = list(walk(request.path))
        note_others([name for name in every if ending(name) not in ENDINGS], "sounds", request.note)
        return [name for name in every if ending(name) in ENDINGS]

    found = request.once(names) if request.path.is_dir() else [""]
    return _read(request, [Clip(name or request.path.name, str(request.path / name)) for name in found], [])


def _spelt(request: Request, texts: Sequence[str], known: Sequence[str]) -> tuple[list[list[str]], tuple[str, ...]]:
    """Return the texts as the network spells them, and its letters: the `known` ones, and in a new run any others."""
    speller = Speller(known, request.schema is None or request.schema.target_spelling == BY_TOKENS)
    spell = cache(speller.letters)
    spelt = [[letter for word in text.split() for letter in (*spell(word), " ")] for text in texts]
    counts = Counter(chain.from_iterable(spelt))
    others = sorted(counts.keys() - {" ", *known} | {SPACE})
    marks = [one for one in others if is_sign(one) and (known or one != "'")]
    gaps = {" ", *(mark for mark in marks if unicodedata.category(mark) == "Pd" or mark in f"/{SPACE}")}
    if seen := [mark for mark in marks if mark in counts]:
        request.note(f"signs that are not spoken are left out of the texts: {shortened(' '.join(seen))}")
    for letters in spelt:
        spoken = (letter for letter in letters if letter in gaps or letter not in marks)
        words = [[SPACE, *word] for is_gap, word in groupby(spoken, gaps.__contains__) if not is_gap]
        letters[:] = list(chain.from_iterable(words))[1:]
    new = [letter for letter in others if letter not in marks]
    if new and known:
        count = sum(counts[letter] for letter in new)
        what = "count as errors" if request.schema else "are added to its head"
        request.note(f"letters that the model lacks {what} ({counted(count, 'time')}): {shortened(' '.join(new))}")
    return spelt, tuple(known) if request.schema else (*(known or (BLANK, UNKNOWN, SPACE)), *new)


def _read(request: Request, clips: list[Clip], columns: Sequence[str]) -> Transcripts:
    preprocessing, run = request.preprocessing, request.schema
    assert preprocessing is not None
    rate = preprocessing.rate

    def survey(start: int) -> list[Any]:
        return [header_of(Path(clip.path), True) for clip in clips[start : start + FILES_A_TASK]]

    found = request.team.map("looking at the sounds", survey, range(0, len(clips), FILES_A_TASK))
    headers = [Sound(*header) for some in found for header in some]
    texts, letters = _spelt(request, [str(clip.text) for clip in clips], run.classes if run else preprocessing.labels)
    clips = [clip._replace(text=text) for clip, text in zip(clips, texts, strict=True)]
    lengths, kept = np.array([_length(header, rate) for header in headers], np.int64), np.ones(len(clips), bool)

    def note(which: Any, what: str, leave_out: bool = False) -> None:
        if len(places := np.flatnonzero(kept & which)):
            request.note(f"{counted(len(places), 'sound')} {what}: {listed((clips[at].name for at in places), 3)}")
            kept[places] = not leave_out

    note([header.rate != rate for header in headers], f"converted from another rate to {rate:,} Hz")
    note([header.channels != 1 for header in headers], "converted to 1 channel")
    if request.purpose != "predict":
        most = request.options.sequence or LONGEST * rate
        note(lengths > most, f"of more than {most:,} samples ({most / rate:.3g} s; --sequence) left out", True)
        note([not text for text in texts], "without a text left out", True)
        needed = [len(text) + sum(map(str.__eq__, text, text[1:])) for text in texts]  # a blank parts equal letters
        note(preprocessing.frames(lengths) < needed, "too short for their texts left out", True)
    if not kept.any():
        raise UsageError(
            f"{request.path}: no sounds, expected some" + "".join(f"; {one}" for one in request.notes[-1:])
        )
    places, length = np.flatnonzero(kept), int(lengths[kept].max())
    check_room(request.path, 4 * length)
    train, test, how = split(request, ["transcripts", len(places)], places, sum(not clips[at].held for at in places))
    schema = run or Schema(
        kind="series",
        task="transcription",
        shape=(length, 1),
        columns=(Column(columns[0], "text"),),
        targets=(columns[1],),
        target_spelling=BY_TOKENS,
        classes=letters,
        rate=rate,
        preprocessing=for_schema(preprocessing),
    )
    length = 0 if request.purpose == "predict" else max(length, schema.shape[0])
    report = request.report(how, keys=Keys(("file",), lambda: ([clip.name] for clip in clips)))
    longest = max(1, *(len(texts[at]) for at in places))
    return Transcripts(request.name, clips, headers, train, test, length, longest, schema, report)


def predicted_texts(schema: Schema, samples: Transcripts, outputs: Iterable[np.ndarray]) -> Predictions:
    """Return the text of each sound."""
    return Predictions({"file": str, "text": str}, ([transcribed(schema.classes, logits)] for logits in outputs))
