"""Users' text stays text: the one place where it is escaped for terminals, job scripts and spreadsheets.

Names of runs, students and networks, and what students' programs print, may hold anything. The command line's output
passes `EscapingStream`, and tables pass console.py. Pages escape by `html.escape`, or set text nodes.
"""

import csv
import io
import json
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""What steers a terminal or turns the direction of writing, and bytes of file names that are not UTF-8."""

NO_FORMULA = re.compile(r"[+-](\d[\d.,]*|[.,]\d+)([eE][+-]?\d+)? ?%?|[-+=@/ ]+", re.ASCII)
"""What begins like a formula, but is a number with a sign, or only signs."""


def for_terminal(text: str) -> str:
    r"""Return `text` with its control characters written as in \x1b; newlines and tabs stay."""
    return CONTROLS.sub(lambda found: _escaped(found[0]), text)


def _escaped(character: str) -> str:
    """Return an escape that JSON and TOML read, too, for the characters that their writers leave as they are."""
    return character.encode("unicode_escape").decode() if character < " " else f"\\u{ord(character):04x}"


def one_line(text: str) -> str:
    """Return `text` as `for_terminal` does, with newlines and tabs escaped, too: for a name in a row."""
    return for_terminal(text).replace("\n", "\\n").replace("\t", "\\t")


def visible(text: str) -> str:
    """Return `text` with all that cannot be seen escaped, such as a byte order mark: for the line of an error."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def for_sbatch(text: str) -> str:
    """Return `text` quoted for a line #SBATCH. `ValueError` for control characters: no quotes can hold a newline."""
    if one_line(text) != text:
        raise ValueError("expected one line without control characters")
    return shlex.quote(text.replace("\\", "\\\\"))  # unlike a shell, sbatch takes a backslash as an escape in quotes


def csv_text(rows: Iterable[Sequence[Any]], separator: str = ",") -> str:
    """Return the rows as CSV. A text that a spreadsheet would run as a formula gets an apostrophe in front."""

    def cell(value: Any) -> Any:
        if not isinstance(value, str):
            return value
        formula = value.lstrip().startswith(("=", "+", "-", "@")) and not NO_FORMULA.fullmatch(value.strip(" "))
        return "'" * formula + for_terminal(value)

    file = io.StringIO()
    csv.writer(file, delimiter=separator).writerows([cell(value) for value in row] for row in rows)
    return file.getvalue()


class EscapingStream:
    """Writes text to `stream` as `for_terminal` has it."""

    def __init__(self, stream: TextIO):
        self.rich_proxied_file = stream  # by this name rich finds the stream for its colours

    def write(self, text: str) -> int:
        try:
            self.rich_proxied_file.write(for_terminal(text))
        except UnicodeEncodeError:  # as in the locale C; with these escapes a line of JSON keeps its meaning
            self.rich_proxied_file.write(re.sub("[^\0-~]+", lambda some: json.dumps(some[0])[1:-1], for_terminal(text)))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.rich_proxied_file, name)


@contextmanager
def escaped_output() -> Iterator[None]:
    """Let all that is printed meanwhile pass an `EscapingStream`."""
    out, errors = (stream and EscapingStream(stream) for stream in (sys.stdout, sys.stderr))
    with redirect_stdout(out), redirect_stderr(errors):
        yield
