"""Files with a word and its tag in each line, and an empty line after each sentence: CoNLL and its relatives.

    1   Mira    PROPN   B-PER        the words are in the first column that neither numbers nor repeats itself
    2   sleeps  VERB    O            the tags are in the last one; in CoNLL-U, in the fourth

The first sentences show which column has what. The schema stores their numbers, and later reads follow these.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import dropwhile, groupby, islice
from pathlib import Path
from typing import NamedTuple

from mpitrain.data.loading.folders import ending, in_parts, note_others, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of, lines_of, text_of_head
from mpitrain.data.samples.entities import ENTITY_TAG
from mpitrain.data.samples.table_keys import Roles
from mpitrain.data.text.sequences import Piece, Row
from mpitrain.data.text.tags import COMMENTS_BY_TAGS, TaggedTexts, read_tagged
from mpitrain.data.wording import counted, resolved, shortened
from mpitrain.errors import UsageError

START = "-DOCSTART-"
ENDINGS = frozenset((".conll", ".conllu", ".iob", ".iob2", ".bio", ".bmes"))
HEADER = re.compile(r"(?i)(.* )?(word|token|form|text)s? (.* )?((ner|pos|bio)_?)?(tag|label|ner|pos|bio)s?( .*)?")
OTHER_TAG = re.compile(r"[^a-z\d]+")  # O, or a part of speech
LOOKED_AT = 200  # sentences
MOST_NOTES = 10

Sentence = list[tuple[int, list[str]]]
"""The number and the fields of each line."""


class TagColumns(NamedTuple):
    """The number of columns of a file, and the places of its words and of its tags."""

    width: int
    word: int
    tag: int


def recognise_conll(request: Request, is_wanted: bool) -> str:
    """Return "conll" if the path is such a file, or a folder whose first files include one."""
    path, options = request.path, request.options
    files = [path / name for name in islice(walk(path), 8)] if path.is_dir() else [path]
    as_table = options.inputs or not all(name.isdigit() for name in options.target)
    return "conll" if not as_table and any(file.is_file() and is_conll(file) for file in files) else ""


def is_conll(path: Path) -> bool:
    """Return whether a file has a word and its tag in each line: by its ending, or by tags such as O and B-PER."""
    if ending(path) in ENDINGS:
        return True
    lines = text_of_head(head_of(path), None).splitlines()
    rows = [_fields(line) for line in lines[:-1] or lines if line.strip() and not line.startswith(("#", START))]
    tags = [row[-1] for row in rows if 1 < len(row) < 8 and _marks_entities(row[-1])]
    return len(tags) > 0.8 * len(rows)


def read_conll(request: Request) -> TaggedTexts:
    """Read a CoNLL file, or a folder of such; to predict, also text with a sentence in each line."""

    def files() -> list[list[str]]:
        if not request.path.is_dir():
            return [[""]]
        every = list(walk(request.path))
        names = [name for name in every if is_conll(request.path / name)] or every
        note_others(sorted(set(every) - set(names)), "CoNLL", request.note)
        return in_parts(names, request.note, request.rules) if request.purpose == "train" else [names]

    def survey(name: str) -> tuple[list[int] | None, list[str]]:
        is_plain = request.purpose == "predict" and not is_conll(request.path / name)
        return _comments(request, request.path / name, columns) if by_tags and not is_plain else (None, [])

    def rows(name: str) -> Iterator[Row]:
        path = request.path / name
        if request.purpose == "predict" and not is_conll(path):
            return _plain_sentences(request, path)
        return _tagged_sentences(request, path, columns, comments[name])

    def decide() -> tuple[TagColumns, list[list[str]]] | None:
        seen = _first_sentences(request, request.path / next(name for part in parts for name in part))
        return (_columns_of(request, seen), [row for sentence in seen for row in sentence]) if seen else None

    parts, columns = request.once(files), _stored_columns(request)
    if request.schema is None and any(parts) and (decided := request.once(decide)):
        columns = TagColumns(*decided[0])
        _give_roles(request, columns, decided[1])
    by_tags = request.schema is None or request.schema.target_spelling == COMMENTS_BY_TAGS
    source, every = [parts, request.options.encoding, columns, by_tags], [name for part in parts for name in part]
    what = ["comments", source, request.purpose]
    found = request.prepared(what, lambda draft: draft.team.map("finding comments", survey, every)).about
    comments = {name: numbers for name, (numbers, _) in zip(every, found, strict=True)}
    for note in islice((note for _, notes in found for note in notes), MOST_NOTES):
        request.note(note)
    pieces = [Piece(partial(rows, name), held > 0) for held, part in enumerate(parts) for name in part]
    names = [str(place + 1) for place in columns[1:]] if columns else []
    return read_tagged(request, pieces, source, names)


def _stored_columns(request: Request) -> TagColumns | None:
    """Return the columns that the run has read; None if it was trained on a table, or has stored none."""
    roles = request.schema.roles if request.schema else ()
    if not roles or [role.column for role in roles] != [str(number + 1) for number in range(len(roles))]:
        return None
    uses = [role.use for role in roles]
    return TagColumns(len(roles), uses.index("input"), uses.index("target"))


def _give_roles(request: Request, columns: TagColumns, rows: list[list[str]]) -> None:
    names = [str(place + 1) for place in range(columns.width)]
    roles = request.roles = Roles(names)
    roles.give("input", [names[columns.word]])
    roles.give("target", [names[columns.tag]])
    roles.give("unused", resolved("--ignore", request.options.ignore, names, "the columns"), "--ignore names it")
    for name in roles.open:
        cells = [row[int(name) - 1] for row in rows]
        roles.give("unused", [name], f"neither the words nor the tags, such as {shortened(cells[0], 20)!r}")
        if _has_entities(cells) and not request.options.target:
            request.note(
                f"column {name} marks entities, too, and is not used: the tags are those of column "
                f"{names[columns.tag]}; --target {name} trains on it, and --ignore {name} confirms"
            )


def _first_sentences(request: Request, path: Path) -> list[list[list[str]]]:
    """Return the rows of the first sentences that have the usual number of columns, without possible comments."""
    found = [[row for _, row in lines] for lines in islice(_sentences(request, path, all_comments=True), LOOKED_AT)]
    widths = Counter(len(row) for sentence in found for row in sentence).most_common(1)
    return [rows for sentence in found if (rows := [row for row in sentence if len(row) == widths[0][0]])]


def _columns_of(request: Request, sentences: list[list[list[str]]]) -> TagColumns:
    """Return the columns of these sentences: the usual ones, unless their content or an option says otherwise."""
    width, word, tag = _usual_columns(sentences[0])
    cells = [[row[place] for sentence in sentences for row in sentence] for place in range(width)]
    names = [str(place + 1) for place in range(width)]
    target, ignored = (
        [int(name) - 1 for name in resolved(option, given, names, f"the columns of {request.path}")]
        for option, given in (("--target", request.options.target), ("--ignore", request.options.ignore))
    )
    is_key = partial(_is_key, sentences)
    left = [place for place in range(width) if place not in ignored]
    if target:
        tag = target[0]
    elif tag in ignored or (is_key(tag) and not _marks_entities(cells[tag][0])):
        tag = next(
            (at for at in reversed(left) if _has_entities(cells[at])), left[-1] if tag in ignored and left else tag
        )
    left = [place for place in left if place != tag]
    if word not in left or is_key(word):
        word = next((place for place in left if not is_key(place)), word if word in left or not left else left[0])
    if width > 1 and (target[1:] or word == tag or {word, tag} & {*ignored}):
        raise UsageError(f"{request.path}: expected one column of tags, and one of words; change --target or --ignore")
    return TagColumns(width, word, tag)


def _is_key(sentences: list[list[list[str]]], place: int) -> bool:
    """Return whether a column numbers the words, names each of them, or names their sentence."""
    cells = [(at, row[place]) for sentence in sentences for at, row in enumerate(sentence)]
    long = [sentence for sentence in sentences if len(sentence) > 1]
    is_constant = bool(long) and all(len({row[place] for row in sentence}) == 1 for sentence in long)
    is_unique = len({cell for _, cell in cells}) == len(cells) >= 20
    is_place = len(long) > 2 and len(set(cells)) == max(map(len, sentences))
    form = r".*\d.*" if is_unique or is_place else r"\d+([-.:_]\d+)*"
    return is_constant or all(re.fullmatch(form, cell) for _, cell in cells)


def _usual_columns(rows: list[list[str]]) -> TagColumns:
    """Return the columns that the rows of one sentence suggest by their shape."""
    width = Counter(map(len, rows)).most_common(1)[0][0]
    numbers = [row[0] for row in rows]
    if width <= 2 or not any(numbers == [str(first + n) for n in range(len(rows))] for first in (0, 1)):
        return TagColumns(width, 0, width - 1)
    if width == 10:  # CoNLL-U
        return TagColumns(width, 1, 3)
    marking = [at for at in range(2, width) if all(_marks_entities(row[at]) for row in rows if len(row) == width)]
    return TagColumns(width, 1, 2 if 2 in marking or not marking else marking[-1])


def _own_columns(request: Request, path: Path, columns: TagColumns | None) -> TagColumns | None:
    """Return these `columns` if the file has them, else those that it shows."""
    as_begun = request.schema is not None and request.schema.options is None  # a run of 0.4.0
    seen = [] if as_begun else _first_sentences(request, path)
    if seen and (columns is None or len(seen[0][0]) != columns.width or _is_key(seen, columns.word)):
        own = _columns_of(request, seen)
        columns = columns if columns and own[:2] == columns[:2] else own
    return columns


def _comments(request: Request, path: Path, columns: TagColumns | None) -> tuple[list[int] | None, list[str]]:
    """Return the line numbers of a file's comments, and notes on doubtful lines. None unless the words stand first."""
    if (columns := _own_columns(request, path, columns)) is None or columns.word:
        return None, []
    tags, marked = Counter[str](), list[tuple[int, list[str], bool]]()
    is_leading = True
    for number, line in enumerate(lines_of(request, path), 1):
        if _is_comment(line):
            continue
        if (row := _fields(line))[0].startswith("#"):
            marked.append((number, row, is_leading))
        elif not line.strip():
            is_leading = True
        elif len(row) == columns.width and (tags or not HEADER.fullmatch(" ".join(row))):
            tags[row[columns.tag]] += 1
            is_leading = False
    comments, doubts = list[int](), dict[bool, list[str]]()
    for number, row, is_leading in marked:
        is_comment, is_certain = _judge(row, is_leading, columns, tags.keys())
        comments += [number] * is_comment
        if not is_certain:
            doubts.setdefault(is_comment, []).append(f"line {number:,}: {shortened(' '.join(row), 40)!r}")
    where = "" if path == request.path else f"{path.name}: "
    notes = [
        f"{where}{counted(len(lines), 'line')} with # could be comments or words; taken as "
        f"{'comments' if is_comment else 'words'}, such as {lines[0]}; write a comment as '# name = value', or number "
        f"the words in a first column"
        for is_comment, lines in doubts.items()
    ]
    first = next(iter(tags), "O")
    if tags[first] == 1 and not (ENTITY_TAG.fullmatch(first) or OTHER_TAG.fullmatch(first)):
        notes.append(f"{where}only the first word has the tag {shortened(first, 40)!r}; if that is a title, remove it")
    return comments, notes


def _judge(row: list[str], is_leading: bool, columns: TagColumns, tags: Collection[str]) -> tuple[bool, bool]:
    """Return whether a line with # is a comment, and whether that is certain, given the `tags` of the other words."""
    is_setting = bool(re.match(r"#+ ?[\w.-]+ ?=", " ".join(row[: columns.tag or None])))
    if len(row) != columns.width:  # inside a sentence it is refused
        return is_leading or is_setting, is_setting or not re.fullmatch(r"#\w+", " ".join(row))
    tag, is_heading = row[columns.tag], is_leading and not row[0].strip("#")
    if is_setting or (is_leading and row[0].startswith("# ")):
        return is_leading or tag not in tags, tag not in tags
    if is_heading and tag.isdigit():  # perhaps the number of the sentence
        return True, _has_entities(list(tags))
    if is_heading and tag in tags and not (ENTITY_TAG.fullmatch(tag) or OTHER_TAG.fullmatch(tag)):  # or its language
        return True, False
    if tag in tags or tag in ("O", row[0]):
        return False, not (is_heading and tag in ".!?")  # a comment may repeat the sentence
    if ENTITY_TAG.fullmatch(tag):
        return False, not is_heading
    if _has_entities(list(tags)):
        return is_heading or row[0] in ("#", "#end") or (is_leading and not tag.isupper()), is_heading
    return is_heading and not re.fullmatch(r"[A-Z]*\W*", tag), False


def _tagged_sentences(
    request: Request, path: Path, columns: TagColumns | None, comments: list[int] | None
) -> Iterator[Row]:
    """Yield the words and the tags of each sentence, without the lines whose numbers are in `comments`."""
    columns, skipped = _own_columns(request, path, columns), None if comments is None else set(comments)
    for rows in _sentences(request, path, columns is not None and columns.word > 0, skipped):
        width, word, tag = columns = columns or _usual_columns([row for _, row in rows])
        for number, row in rows:
            if len(row) != width or (width < 2 and request.purpose != "predict"):
                raise UsageError(
                    f"{path}: line {number:,}: {counted(len(row), 'column')}, expected {max(2, width)}, with a word "
                    f"and its tag; an empty line ends a sentence"
                )
        cells = [[row[column] for _, row in rows] for column in (word, tag)]
        yield cells, partial("{}: line {:,}".format, path, rows[0][0])


def _sentences(
    request: Request, path: Path, all_comments: bool, comments: set[int] | None = None
) -> Iterator[Sentence]:
    """Yield the lines of each sentence. With `all_comments`, no word stands first, so # is a comment or an id.

    `comments` are the numbers of the lines to omit. If it is None, the form of each line decides.
    """
    lines = (
        (number, line)
        for number, line in enumerate(lines_of(request, path), 1)
        if not (_is_comment(line) or (all_comments and re.match(r"\ufeff?#(?!\d+\t.*\t)", line)))
    )
    is_first = True
    for is_empty, some in groupby(lines, lambda pair: not pair[1].strip()):
        rows = [] if is_empty else [(number, _fields(line)) for number, line in some]
        rows = _without_heading(rows) if comments is None else [pair for pair in rows if pair[0] not in comments]
        rows = [(at, row) for at, row in rows if not (len(row) == 10 and re.fullmatch(r"\d+[-.]\d+", row[0]))]
        if rows and is_first and HEADER.fullmatch(" ".join(rows[0][1])):
            del rows[0]
        if rows:
            is_first = False
            yield rows


def _plain_sentences(request: Request, path: Path) -> Iterator[Row]:
    """Yield each line of a text as a sentence without tags."""
    for number, line in enumerate(lines_of(request, path), 1):
        if line.strip():
            yield [line, None], partial("{}: line {:,}".format, path, number)


def _has_entities(cells: Sequence[str]) -> bool:
    return all(map(_marks_entities, cells)) and set(cells) != {"O"}


def _fields(line: str) -> list[str]:
    line = line.strip(" \t\ufeff")
    return [field.strip(" ") for field in re.split(r"\t+" if "\t" in line else " +", line)]


def _is_comment(line: str) -> bool:
    return line.startswith(START) or (line.startswith("# ") and (" = " in line or line.startswith("# new")))


def _marks_entities(tag: str) -> bool:
    return tag == "O" or bool(ENTITY_TAG.fullmatch(tag))


def _without_heading(rows: list[tuple[int, list[str]]]) -> list[tuple[int, list[str]]]:
    """Return a sentence without the comments before it. A line with the word # and a tag is no comment."""

    def is_heading(pair: tuple[int, list[str]]) -> bool:
        first, *rest = row = pair[1]
        has_tag = bool(rest) and bool(ENTITY_TAG.fullmatch(rest[-1]) or OTHER_TAG.fullmatch(rest[-1]))
        return first.split(" ")[0] == "#" and not (first == "#" and has_tag and len(row) == len(rows[-1][1]))

    return list(dropwhile(is_heading, rows))
