"""The values in a JSON text of any size, one after another, and the words for what is wrong with one."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mpitrain.base.files.unpack_limit import Budget
from mpitrain.errors import UsageError

_SPACE = re.compile(r"[ \t\r\n]*")
_DECODER = json.JSONDecoder(strict=False)  # tabs and line ends may stand in strings


def not_json(path: Path, fault: Exception, line: int = 1, column: int = 1) -> UsageError:
    """Return the refusal for an error of `json`, in a text that begins at this line and column of the file."""
    place, reason = f"line {line:,}", str(fault)[:100]
    if isinstance(fault, RecursionError):
        reason = "brackets are nested too deeply"
    elif isinstance(fault, json.JSONDecodeError):
        place = f"line {line + fault.lineno - 1:,}, column {fault.colno + (column - 1) * (fault.lineno == 1):,}"
        near = " ".join(fault.doc[max(0, fault.pos - 20) : fault.pos + 20].split())
        reason = f"{fault.msg.removesuffix(' at')}, near {near!r}"
    return UsageError(f'{path}: {place} is not JSON ({reason}), expected objects such as {{"x": 1}}; fix it')


class JsonValues:
    """Reads a text that comes in `blocks`. It holds little more than the value that it is at."""

    def __init__(self, path: Path, blocks: Iterator[str]):
        self.path, self.blocks, self.budget = path, blocks, Budget(path)
        self.text, self.at = "", 0
        self.line = self.column = 1  # where `text` begins

    def peek(self) -> str:
        """Pass over spaces, and return the next character; "" at the end."""
        while True:
            self.at = _SPACE.match(self.text, self.at).end()  # type: ignore[union-attr]
            if self.at < len(self.text) or not self._read_more():
                return self.text[self.at : self.at + 1]

    def value(self) -> tuple[Any, str]:
        """Return the value that begins here, and its text."""
        while True:
            try:
                value, end = _DECODER.raw_decode(self.text, self.at)
            except json.JSONDecodeError as fault:
                cut = fault.msg.startswith("Unterminated") or fault.pos > len(self.text) - len("-Infinity ")
                if not (cut and self._read_more()):
                    raise not_json(self.path, fault, self.line, self.column) from None
            except (ValueError, RecursionError) as fault:
                raise not_json(self.path, fault, self.line_here()) from None
            else:
                text, self.at = self.text[self.at : end], end
                return value, text

    def elements(self) -> Iterator[tuple[Any, str]]:
        """Yield the elements of the list that begins here, as `value` returns them."""
        self.at += 1
        more = self.peek() != "]"
        while more:
            yield self.value()
            if (mark := self.peek()) not in (",", "]"):
                fault = json.JSONDecodeError("Expecting ',' or ']'", self.text, self.at)
                raise not_json(self.path, fault, self.line, self.column)
            if more := mark == ",":
                self.at += 1
                self.peek()
        self.at += 1

    def line_here(self) -> int:
        """Return the number of the line that is being read."""
        return self.line + self.text.count("\n", 0, self.at)

    def _read_more(self) -> bool:
        """Drop what has been read, and make the rest three times as long. Return False at the end of the text."""
        parts = [self.text[self.at :]]
        length, memory = len(parts[0]), _memory_for(parts[0])
        for block in self.blocks:
            parts.append(block)
            length += len(block)
            if parts[0]:
                memory += _memory_for(block)
                if not self.budget.has_room(memory):
                    self.budget.check(memory, f"the value in line {self.line_here():,}")
            if length > 3 * len(parts[0]):
                break
        if length == len(parts[0]):
            return False
        line_start = self.text.rfind("\n", 0, self.at) + 1
        self.line, self.column = self.line_here(), self.at - line_start + (1 if line_start else self.column)
        self.text, self.at = "".join(parts), 0
        return True


def _memory_for(text: str) -> int:
    """Return about how many bytes a part of a JSON text and its values take in Python."""
    return len(text) * (4 if text.isascii() else 12) + 160 * text.count("{") + 64 * (text.count("[") + text.count(","))
