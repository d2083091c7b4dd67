"""A table in one file or several, with what is known of its columns. Columns are found by name.

A large table is parsed only once, so its columns are first judged by a sample. Whatever then contradicts the sample, or
is left open by it, is settled by all cells of that column, and the reader starts again: see `Misjudged`.
"""

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import compress
from typing import Any, NamedTuple

from mpitrain.base.files import size
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import as_coded
from mpitrain.data.readers.tables.columns import MOSTLY, NO_NAME, Profile, profile_of, profile_of_cells
from mpitrain.data.readers.tables.dates import EXCEL, SHORT_YEAR
from mpitrain.data.readers.tables.opening import open_files
from mpitrain.data.readers.tables.partitions import columns_in_logs, with_partitions
from mpitrain.data.readers.tables.prepare import Conversion, Prepared, Reading, identity_of_files, prepare
from mpitrain.data.readers.tables.rows import Finding, find_summaries, number_columns, sums_of_file
from mpitrain.data.readers.tables.source import Batch, TableFile
from mpitrain.data.readers.tables.spelling import certain_mark, own_mark, spelling_of
from mpitrain.data.readers.tables.survey import survey
from mpitrain.data.readers.tables.unused import note_unused, refuse_verdicts
from mpitrain.data.readers.tables.wrappers import Codes, LeftOut, WithoutCodes, WithoutRows, WithPoints
from mpitrain.data.samples.report import Keys
from mpitrain.data.samples.table_keys import Column, ColumnKind, Roles
from mpitrain.data.wording import Places, counted, few, find_name, listed, resolved
from mpitrain.errors import UsageError

OWN_CODE = re.compile(r"(\w.*)=(.+)")  # a value of --missing that names its column
SAMPLED = 8  # files of a folder
BY_CHANCE = 0.02  # so many files of a folder end in a row that only looks like a total
KEPT = 1 << 23  # bytes of small files that stay parsed after they were searched for totals

USUAL = ("label", "labels", "target", "class", "y")
"""A column of such a name is the target if --target names none."""


class Misjudged(Exception):
    """The table knows some columns better than when they were chosen. Choose them again."""


class Judgement(NamedTuple):
    """All that is learnt from the samples of a table. It is kept in the cache, so that a later job reads no sample."""

    profiles: Sequence[Sequence[Any]]
    large: bool  # the table has more rows than the samples
    left_out: Sequence[Sequence[Any]] = ()  # for each file, its `LeftOut`
    commas: Sequence[Sequence[int]] = ()  # for each file, the places of the columns that get decimal points


class Table:
    """The files of a request. `names` are those of the first. Make it on the whole team."""

    def __init__(self, request: Request):
        self.request, self.files = request, open_files(request)
        self._places: dict[int, Places] = {}  # by the identity of a list of names
        self._unlabelled: list[TableFile] = []
        self.source = self.files[0][0]
        self._opened = self._without_codes()
        self._logged = request.once(
            lambda: columns_in_logs([file for file, _ in self._opened]) if request.path.is_dir() else []
        )
        run_columns = request.schema.columns if request.schema else ()
        self._as_text = [column.name for column in run_columns if column.kind != "number"]
        files = identity_of_files(request, self.readings([]))
        what = ["judgement", files, request.options.chosen(), request.kinds == ("text",), self._as_text]
        what.append(request.purpose == "predict")
        self._follow(Judgement(*request.prepared(what, lambda _: self._judge()).about))
        self.source, self.names = self.files[0][0], self.files[0][0].names
        request.format = self.source.format + (f", {len(self.files):,} files" if len(self.files) > 1 else "")
        others = dict.fromkeys(name for source, _ in self.files[1:] for name in source.names)
        self.in_later_files = [name for name in others if not (self.has(name) or self.is_index(name))]
        if self.in_later_files:
            count, first = counted(len(self.in_later_files), "column"), self.source.path.name
            request.note(f"{count} not used, since not in {first}: {listed(self.in_later_files)}")
        request.roles = Roles(self.names)

    def account(
        self,
        inputs: Sequence[str],
        targets: Sequence[str],
        why: str | Mapping[str, str] = "",
        is_plain_text: bool = False,
    ) -> None:
        """Give each column its role. `why` says of each other column why it is not used.

        If it is one reason for all of them, the user hears of those that hold anything, and what they may mean.
        Raise `UsageError` for one that may mark rows as wrong, unless the table `is_plain_text` with any labels.
        """
        request = self.request
        roles = request.roles = Roles([*self.names, *self.in_later_files])
        roles.give("input", (self.names[self.place(self.source, name)] for name in inputs if name))
        roles.give("target", (self.names[self.place(self.source, name)] for name in targets if name))
        roles.give("unused", self.in_later_files, f"not in {self.source.path.name}")
        roles.give("unused", filter(self.is_index, roles.open), "it only numbers the rows")
        if request.schema is None:
            roles.give("unused", self.resolved("--ignore", request.options.ignore), "--ignore names it")
        if not isinstance(why, str):
            for name, own in why.items():
                roles.give("unused", [name], own)
        elif why:
            unused = {name: self._content(name) for name in roles.open}
            are_examples = request.takes in ("next token", "whole text") and len(targets) < 2 and not is_plain_text
            if are_examples and request.schema is None and request.rules.refuses_doubts:
                refuse_verdicts(request, unused, are_pairs=len(inputs) > 1 and not targets)
            note_unused(request, unused, () if targets else inputs, why)
            roles.give("unused", roles.open, why)

    def _content(self, name: str) -> Profile | None:
        """Return what is known of a column; None if it holds lists or objects."""
        return None if self.place(self.source, name) in self.source.nested else self.profile(name)

    def _without_codes(self) -> list[tuple[TableFile, int]]:
        """Return the files, with empty cells in the place of what --missing and the run name."""
        request, stored = self.request, self.request.schema.missing if self.request.schema else ()
        new = [code for code in request.options.missing if code not in stored]
        if new and request.schema is not None and request.purpose == "train":
            raise UsageError(f"--missing {new[0]}: expected none for the data that the run was trained on; omit it")
        if not (given := [*stored, *new]):
            return self.files
        request.variant = [request.variant, "missing", given]
        pairs = [(found[1], found[2]) if (found := OWN_CODE.fullmatch(text)) else ("", text) for text in given]
        self.resolved("--missing", [name for name, _ in pairs[len(stored) :] if name])
        pairs = [(one, code) for name, code in pairs for one in self.source.vectors.get(name, [name])]
        codes_of, run = cache(Codes.of), request.schema if request.purpose == "predict" else None
        copied = {*run.identifiers} - {column.name for column in run.columns} if run else set()
        request.variant.append(sorted(copied))

        def wrapped(source: TableFile) -> TableFile:
            named = [(self._find_place(source, name) if name else -1, code) for name, code in pairs]
            each = (tuple(code for at, code in named if at in (place, -1)) for place in range(len(source.names)))
            ids = {self._find_place(source, name) for name in copied}
            return WithoutCodes(source, {at: codes_of(own) for at, own in enumerate(each) if own and at not in ids})

        return [(wrapped(source), held) for source, held in self.files]

    def _judge(self) -> Judgement:
        """Find the totals and the decimal marks, and profile all columns by the samples of some files."""
        request, last = self.request, len(self.files) - 1
        chosen = sorted({step * last // (SAMPLED - 1) for step in range(SAMPLED)})

        def samples() -> list[tuple[TableFile, list[Batch]]]:
            return [(self.files[at][0], list(self.files[at][0].sample())) for at in chosen]

        def first_look() -> tuple[list[Profile], bool, list[Finding]]:
            seen = samples()
            profiles, large = self._profiles(seen)
            for note in (note for _, batches in seen for batch in batches for note in batch.notes):
                request.note(note)
            return profiles, large, [self._find(*sample, profiles) for sample in seen]

        profiles, large, findings = request.once(first_look)
        self._follow(judged := Judgement(profiles, large))
        unseen = len(chosen) <= last and bool(self.source.separator)  # people add totals to CSV files and workbooks
        if unseen or any(any(finding[1:]) for finding in findings):
            self._follow(judged := judged._replace(left_out=self._summaries()))
        self._follow(judged := judged._replace(commas=self._commas(chosen)))
        if any(one[0] is not other[0] for one, other in zip(self._opened, self.files, strict=True)):
            profiles, large = request.once(lambda: self._profiles(samples()))
        return judged._replace(profiles=profiles, large=large)

    def _follow(self, judged: Judgement) -> None:
        """Take the profiles of a judgement, and read the files as it says, with the columns that folders name."""
        self.profiles = [Profile(*profile) for profile in judged.profiles]
        self._unsure = set(
            range(len(self.profiles)) if judged.large and self.request.rules.judges_whole_columns else ()
        )
        self._certain_mark = certain_mark(self.profiles)
        self.files = list(self._opened)
        for at, left_out in enumerate(LeftOut(*one) for one in judged.left_out):
            if left_out.rows or left_out.last:
                self.files[at] = WithoutRows(self.files[at][0], left_out), self.files[at][1]
        for at, places in enumerate(judged.commas):
            if places:
                self.files[at] = WithPoints(self.files[at][0], places), self.files[at][1]
        if self.request.path.is_dir():
            self.files = with_partitions(self.request.path, self.files, self._logged)
        self._places.clear()

    def _commas(self, chosen: Sequence[int]) -> list[list[int]]:
        """Return for each file the places of its columns with decimal commas, if other files have points in them."""
        request = self.request
        columns = zip(self.source.names, self.profiles, strict=True)
        names = [name for name, one in columns if not (one.whole or name in self._as_text)]

        def marks(source: TableFile) -> list[str]:
            places = [self._find_place(source, name) for name in names]
            sample = list(source.sample())
            source.forget_sample()
            return [own_mark(request, source, sample, place) for place in places]

        if len(self.files) < 2 or not self.source.separator or request.options.decimal or not names:
            return []
        seen = request.team.map("looking at the decimal marks", marks, [self.files[at][0] for at in chosen])
        names = [name for name, *own in zip(names, *seen, strict=True) if {".", ","} <= {*own} and "?" not in own]
        if not names:
            return []
        request.note(f"{listed(names)}: some files have decimal commas, and others points; each is read by its own")
        each = request.team.map("looking at the decimal marks", marks, [source for source, _ in self.files])
        return [
            [self.place(source, name) for name, mark in zip(names, own, strict=True) if mark[:1] == ","]
            for (source, _), own in zip(self.files, each, strict=True)
        ]

    def _profiles(self, samples: Sequence[tuple[TableFile, Sequence[Batch]]]) -> tuple[list[Profile], bool]:
        """Return the profiles of the first file's columns, and whether the table has more rows than these samples."""
        first, rules = samples[0][0], self.request.rules
        if not any(batch.rows for _, batches in samples for batch in batches):
            raise UsageError(
                f"{first.path}: no rows{' below the header' * first.has_header}, expected one for each sample"
            )
        profiles = []
        for name in first.names:
            places = [self._find_place(source, name) for source, _ in samples]
            parts = [
                [batch.cells[place] for batch in batches if place is not None and place in batch.cells]
                for place, (_, batches) in zip(places, samples, strict=True)
            ]
            profile = profile_of_cells(name, [some for part in parts for some in part], rules)
            if len(samples) > 1 and profile.whole and profile_of_cells(name, parts[0], rules).counts_rows:
                profile = profile._replace(counts_rows=True)  # each file may number its rows from 0
            profiles.append(profile)
        more = (source.has_more_than(sum(batch.rows for batch in batches)) for source, batches in samples)
        return profiles, len(samples) < len(self.files) or any(more)

    def _own(self, source: TableFile, profiles: Sequence[Profile]) -> dict[int, Profile]:
        """Return the profiles of the columns that a file has, by their places in it."""
        places = (self._find_place(source, name) for name in self.source.names)
        return {place: profile for place, profile in zip(places, profiles, strict=True) if place is not None}

    def _find(
        self, source: TableFile, sample: Sequence[Batch], profiles: Sequence[Profile], sums: Any = None
    ) -> Finding:
        return find_summaries(self.request, source, sample, self._own(source, profiles), sums)

    def _summaries(self) -> list[LeftOut]:
        """Return the rows of totals and means in each file."""
        request, sources = self.request, [source for source, _ in self._opened]
        keep = request.once(lambda: sum(size(source.path, "a table") for source in sources) <= KEPT)

        def look(source: TableFile, sums: Any = None) -> Finding:
            sample = list(source.sample())
            if not keep:
                source.forget_sample()
            return self._find(source, sample, self.profiles, sums)

        findings = [Finding(*found) for found in request.team.map("looking for totals", look, sources)]
        for at, source in enumerate(sources):
            if findings[at].needs_sums:
                sums = sums_of_file(request, source, number_columns(request, source, self._own(source, self.profiles)))
                findings[at] = Finding(*request.once(partial(look, source, sums)))
        doubts = [finding.doubt for finding in findings if finding.doubt]
        if request.rules.refuses_doubts and len(doubts) > BY_CHANCE * len(findings):
            raise UsageError(doubts[0])
        notes = [note for finding in findings for note in finding.notes]
        for note in notes[:3] + [f"the like holds for {counted(len(notes) - 3, 'more file')}"] * (len(notes) > 3):
            request.note(note)
        return [finding.left_out for finding in findings]

    def make_sure(self, names: Iterable[str]) -> None:
        """Judge these columns by all their cells. Raise `Misjudged` if any was known only from a sample."""
        places = sorted(self._unsure & {self.place(self.source, name) for name in names})
        if not places:
            return
        found = survey(self.request, self.readings([Column(self.names[place], "text") for place in places]))
        self._learn(dict(zip(places, found, strict=True)))

    def _learn(self, profiles: Mapping[int, Profile]) -> None:
        """Take these profiles, which are of all cells. Raise `Misjudged` if there are any."""
        for place, profile in profiles.items():
            self.profiles[place] = profile
        self._unsure -= profiles.keys()
        self._certain_mark = certain_mark(self.profiles)
        if profiles:
            raise Misjudged

    def prepare(self, columns: Sequence[Column], conversion: Conversion) -> Prepared:
        """Return these columns as numbers in the cache, and note the words that count as missing.

        Raise `Misjudged` if the cells are not what the sample has shown, else `UsageError` if one does not fit.
        """
        request = self.request
        prepared = prepare(request, self.readings(columns), conversion)
        unforeseen = [
            column.name
            for column, words in zip(columns, prepared.words, strict=True)
            if words and (self.profile(column.name).pure or sum(words.values()) > (1 - MOSTLY) * len(prepared.cells))
        ]
        unforeseen += [name for name in (columns[at].name for at in prepared.fractions) if self.profile(name).whole]
        self.make_sure([*(columns[at].name for at, _ in prepared.faults), *unforeseen])
        if prepared.faults:
            raise UsageError(prepared.faults[0][1])
        worded = [(column, words) for column, words in zip(columns, prepared.words, strict=True) if words]
        for note in [*prepared.notes, *few((_of_words(*pair) for pair in worded), "have words among their numbers")]:
            request.note(note)
        return prepared

    def check_categories(self, columns: Sequence[Column], prepared: Prepared) -> None:
        """Judge the columns of categories by the counts of all their cells. Raise `Misjudged` if any is another.

        So it does for a column that seemed to number the rows, and has too few numbers for that.
        """
        few_numbers = (one.counts_rows and one.high - one.low < 0.9 * len(prepared.cells) for one in self.profiles)
        if len(self.files) == 1:
            self.make_sure(name for name in compress(self.names, few_numbers) if not self.is_index(name))
        changed = {}
        for column, counts in zip(columns, prepared.categories, strict=True):
            place = self.place(self.source, column.name) if counts else -1
            if place in self._unsure and len(counts) > self.profiles[place].distinct:
                before = self.profiles[place]
                after = profile_of(column.name, Counter(counts), self.request.rules)
                if any(getattr(before, one) != getattr(after, one) for one in ("kind", "classes", "all_different")):
                    changed[place] = after._replace(rows=len(prepared.cells))
        self._learn(changed)

    def drop_unlabelled(self, targets: Sequence[str]) -> None:
        """Leave out the files to hold out if they lack the targets, like the test.csv of a competition."""
        held = self._unlabelled or [source for source, held in self.files if held]
        if held and not any(find_name(name, source.names) for source in held for name in targets):
            self._unlabelled = held  # the reader may start again, and must hear it again
            self.request.note(
                f"{held[0].path.name} has no {targets[0]}, and is not used: give it to `mpitrain predict`"
            )
            self.files = [(source, held) for source, held in self.files if not held]

    def check_plain(self, left_out: Sequence[str] = ()) -> None:
        """Raise `UsageError` if all that could be learnt from is in lists or objects."""
        nested = [self.names[place] for place in self.source.nested]
        plain = [
            name for name, one in zip(self.names, self.profiles, strict=True) if one.filled and not one.counts_rows
        ]
        if nested and len(set(plain) - set(left_out)) == 0:
            raise UsageError(
                f"{self.source.path}: lists or objects in {listed(nested)}, which are not read, expected rows of "
                f"numbers, dates or text; chats need a pretrained --model that continues text, and images must be "
                f"files in a folder for each class"
            )

    def resolved(self, option: str, given: Sequence[str]) -> list[str]:
        """Return the columns that an option names; for a vector, its elements. Raise `UsageError` for any other."""
        if not given:
            return []
        where = f"the columns of {self.source.path}{'' if self.source.has_header else ', which has no header'}"
        if self.source.separator and self.source.has_header and any(name.isdigit() for name in given):
            where += " (with --header 0 they are 1, 2, ...)"
        vectors, later = self.source.vectors, self.in_later_files if option == "--ignore" else ()
        found = resolved(option, given, [*filter(None, self.source.names), *vectors, *later], where)
        return [element for name in found for element in vectors.get(name, [name])]

    def profile(self, name: str) -> Profile:
        """Return what is known of a column."""
        return self.profiles[self.place(self.source, name)]

    def is_index(self, name: str) -> bool:
        """Return whether a column is the one in which pandas or R number the rows."""
        return NO_NAME.fullmatch(name) is not None

    def has(self, name: str) -> bool:
        """Return whether the first file has a column of this name."""
        return self._find_place(self.source, name) is not None

    def rename(self, names: Sequence[str]) -> None:
        """Give the columns of the first file other names."""
        self.names[:] = names
        self._places.clear()

    def _find_place(self, source: TableFile, name: str) -> int | None:
        if id(source.names) not in self._places:
            self._places[id(source.names)] = Places(source.names)
        place = self._places[id(source.names)].find(name)
        if place is not None and (found := source.names[place]) != name:
            header = self.request.schema.header if self.request.schema else self.source.names
            return None if name in header and found in header else place  # they are two columns, such as n and N
        return place

    def place(self, source: TableFile, name: str) -> int:
        """Return the place of a column in a file. Raise `UsageError` if it has none of that name."""
        found = self._find_place(source, name)
        if found is None:
            like = "the run was trained with it" if source is self.source else f"{self.source.path.name} has it"
            there = (
                f"the columns {listed(source.names, 30)}"
                if source.has_header
                else f"no header and {len(source.names)} columns"
            )
            raise UsageError(f"{source.path}: no column {name}, expected it since {like}; the file has {there}")
        return found

    def column(self, name: str, kind: ColumnKind, was: str = "") -> Column:
        """Return how a column is to be read as this kind. `was` is its spelling in the run."""
        place = self.place(self.source, name)
        if place in self.source.nested:
            self.check_plain([*self.resolved("--target", self.request.options.target), *USUAL])
            raise UsageError(
                f"{self.source.path}: column {name} holds {self.source.nested[place]}, expected numbers, dates or "
                f"text; leave it out with --ignore {shlex.quote(name)}"
            )
        for source, _ in self.files:
            if source.uncomputed and self._find_place(source, name) in source.uncomputed:
                raise UsageError(
                    f"{source.path}: column {name} has formulas that were never computed, expected their values; open "
                    f"the file in a spreadsheet program, and save it again"
                )
        profile = self.profiles[place]
        if kind in ("category", "text"):
            return Column(self.names[place], kind, values=tuple(profile.values) if kind == "category" else ())
        if was.startswith(EXCEL):  # the run had Excel's numbers, and these may be dates as text
            was, is_serial = "", profile.kind == "number"
        else:
            is_serial = self.names[place] in self.resolved("--serial-dates", self.request.options.serial_dates)
        if is_serial and profile.kind == "number" and (kind == "date" or self.request.schema is None):
            return Column(self.names[place], "date", EXCEL + self._spelling(name, "number", ""))
        spelling = self._spelling(name, kind, was)
        if kind == "date" and self.request.schema is None and SHORT_YEAR.fullmatch(profile.example.strip()):
            self.request.note(
                f"column {name}: a year of two digits, as in {profile.example!r}, is read as one of 1969 to 2068; if "
                f"some are earlier, write all four digits"
            )
        return Column(self.names[place], kind, spelling, profile.unit)

    def _spelling(self, name: str, kind: ColumnKind, was: str) -> str:
        try:
            return spelling_of(self.request, self.source, name, self.profile(name), kind, self._certain_mark, was)
        except UsageError:
            self.make_sure(name for name, one in zip(self.names, self.profiles, strict=True) if len(one.spellings) > 1)
            raise

    def readings(self, columns: Sequence[Column]) -> list[Reading]:
        """Return where these columns are in each file."""

        def of_file(source: TableFile) -> dict[int, Column]:
            own = {self.place(source, column.name): column for column in columns}
            typed = [at for at in source.with_points if at in own and own[at].spelling == ","]
            return own | {at: own[at]._replace(spelling=".") for at in typed}

        return [Reading(source, of_file(source), bool(held)) for source, held in self.files]

    def keys(self, names: Sequence[str]) -> Keys | None:
        """Return those of these columns that all files have, for the output of `predict`; None if there are none."""
        names = [name for name in names if all(self._find_place(one, name) is not None for one, _ in self.files)]

        def rows() -> Iterator[Sequence[str]]:
            for source, columns, _ in self.readings([Column(name, "category") for name in names]):
                for batch in (batch for task in range(source.tasks) for batch in source.batches(task, columns)):
                    coded = [as_coded(batch.cells[place]) for place in columns]
                    yield from zip(*([one.values[code] for code in one.codes.tolist()] for one in coded), strict=True)

        return Keys(tuple(names), rows) if names else None


def _of_words(column: Column, words: Mapping[str, int]) -> str:
    """Return the note on the words in a column of numbers or dates."""
    shown = listed((repr(word) for word, _ in Counter(words).most_common()), 3)
    return (
        f"column {column.name}: {counted(sum(words.values()), 'cell')} with a word, not a {column.kind}, taken as "
        f"missing: {shown}; --categories {column.name} reads all cells as categories"
    )
