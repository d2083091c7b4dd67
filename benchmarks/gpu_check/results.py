"""What the check finds: lines of a table, from the process of each part as JSON, in the end in the guide to GPUs."""

import json
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from clone import ROOT

OK, FAILED, SKIPPED = "ok", "FAILED", "skipped"
GRACE = 4  # seconds for a process to end what it has started


class Row(NamedTuple):
    """What was looked at, what came out, and whether that is right (`skipped`: it could not be looked at, and why)."""

    part: str
    what: str
    result: str
    verdict: str = OK

    def line(self) -> str:
        """As JSON."""
        return json.dumps(self)


def fault(error: Exception) -> str:
    """An error in a line."""
    return f"{type(error).__name__}: {(str(error).strip().splitlines() or [''])[0][:160]}"


def rows_of(
    part: str, what: str, command: Sequence[str], seconds: float, environment: Mapping[str, str] = os.environ
) -> Iterator[Row]:
    """The rows that a process prints, and one more, for `what` is left, if it does not come to its end."""
    process = subprocess.Popen(
        command, env=environment, text=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        out, error = process.communicate(timeout=seconds)
        ended = f"exit code {process.returncode}"
    except subprocess.TimeoutExpired:
        process.terminate()
        try:
            out, error = process.communicate(timeout=GRACE)
        except subprocess.TimeoutExpired:
            process.kill()
            out, error = process.communicate()
        ended = f"stopped after {seconds} s"
    for line in out.splitlines():
        if line.startswith('["'):  # libraries say other things
            yield Row(*json.loads(line))
    if process.returncode:
        last = (error.strip().splitlines() or [""])[-1][:160]
        yield Row(part, what, f"{ended}: {last}", FAILED)


def table(rows: list[Row]) -> str:
    """In Markdown, with columns that line up."""
    cells = [("part", "what", "result", ""), *rows]
    widths = [max(len(row[column]) for row in cells) for column in range(4)]
    lines = [" | ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)) for row in cells]
    lines.insert(1, " | ".join("-" * width for width in widths))
    return "".join(f"| {line} |\n" for line in lines)


BEGIN, END = "<!-- gpu-check: begin -->", "<!-- gpu-check: end -->"

LEGEND = """Parity is the largest difference to NumPy on the same numbers, relative to the largest number.
Bandwidth counts the bytes that must be moved; a copy on the device reads and writes. Ranks that share a GPU show what
is right, not what is fast.
"""


def write(path: Path, rows: list[Row]) -> None:
    """Replace the marked block of a page by these rows. A page without one, or a new page, gets it at its end."""
    machine = "".join(f"- {row.what}: {row.result}\n" for row in rows if row.part == "machine")
    failed = [row for row in rows if row.verdict == FAILED]
    verdict = f"{len(failed)} of {len(rows)} rows failed." if failed else "Nothing failed."
    date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    rest = table([row for row in rows if row.part != "machine"])
    block = f"{date}, commit {_commit()}. {verdict}\n\n{machine}\n{LEGEND}\n{rest}"
    before, _, old = (path.read_text(encoding="utf-8") if path.exists() else "").partition(BEGIN)
    after = old.partition(END)[2] or "\n"
    path.write_text(f"{before}{BEGIN}\n\n{block}\n{END}{after}", encoding="utf-8")


def _commit() -> str:
    command = ["git", "-C", str(ROOT), "describe", "--always", "--dirty"]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=10).stdout.strip() or "unknown"
    except OSError:
        return "unknown"
