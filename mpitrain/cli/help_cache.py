"""The page of `mpitrain --help`, kept in the user's cache. To make it, all commands must be loaded, with NumPy.

A page is shown again only on the same kind of terminal, and while no source of mpitrain or of the parser has changed.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TextIO
from zlib import crc32

from mpitrain.launch.environment import terminal_size
from mpitrain.launch.installation import PACKAGE

OF_THE_TERMINAL = ("COLUMNS", "TERM", "COLORTERM", "NO_COLOR", "FORCE_COLOR", "TTY_COMPATIBLE", "UNICODE_VERSION")
"""The variables that change how rich prints."""


@contextmanager
def remembered() -> Iterator[None]:
    """Print the stored page and exit, if it is current. Else run the block, which exits, and store what it prints."""
    folder = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    file, sources = Path(folder, "mpitrain/help", _terminal()), _sources()
    made_from = page = ""
    with suppress(OSError, ValueError):
        made_from, _, page = file.read_text("utf-8").partition("\n")
    if made_from == f"{sources} {_checksum(page)}":
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # as in `mpitrain --help | head`
        print(page, end="", flush=True)
        sys.exit(0)
    copying = _Copying(sys.stdout)
    try:
        with redirect_stdout(copying):
            yield
    except SystemExit as end:
        if end.code == 0 and file.is_absolute():
            with suppress(OSError):  # then the next page takes as long
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(f"{sources} {_checksum(copying.text)}\n{copying.text}", "utf-8")
        raise


def _terminal() -> str:
    """Return a name for this installation's pages on this kind of terminal."""
    sizes = [terminal_size(descriptor) for descriptor in range(3)]
    variables = [os.environ.get(name) for name in OF_THE_TERMINAL]
    return _checksum([PACKAGE, sys.stdout.encoding, [size and size[0] for size in sizes], variables])


def _sources() -> str:
    """Return a checksum of the sizes and times of the files that make the page."""
    files = [spec.origin for spec in map(find_spec, ("cyclopts", "rich")) if spec and spec.origin]
    for folder, inner, names in os.walk(PACKAGE):
        inner[:] = sorted(set(inner) - {"__pycache__"})
        files += [os.path.join(folder, name) for name in sorted(names) if name.endswith(".py")]
    found = [(status.st_size, status.st_mtime_ns, status.st_ctime_ns) for status in map(os.lstat, files)]
    return _checksum([sys.version, sys.flags.optimize, files, found])


def _checksum(content: object) -> str:
    return f"{crc32(ascii(content).encode()):08x}"


class _Copying:
    """A stream that keeps the `text` which it passes on."""

    def __init__(self, stream: TextIO):
        self._stream = stream
        self.text = ""

    def write(self, text: str) -> int:
        self.text += text
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
