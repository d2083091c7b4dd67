"""Texts that others may read: without the user's name, without paths, and without the secrets of the environment."""

import getpass
import os
import re
import sys
from contextlib import suppress
from functools import cache

SECRET = re.compile("TOKEN|KEY|SECRET|PASSW|CREDENTIAL|JWT|LIFELINE|SURVIVE", re.IGNORECASE)
"""In the names of variables whose values are secrets."""

SHORTEST_SECRET = 6
"""Characters. Shorter values are switches, such as TOKENIZERS_PARALLELISM=false."""

PATH = re.compile(r"""(?<=')/[^']*(?=')|[^\s'"(=]*/[^\s'"(),;]+""")

NO_PATHS = ("/dev/shm", "B/s", "samples/s", "I/O", "Input/output")
"""The ends of words that have a slash, and say nothing of the user."""


@cache
def redacted(text: str) -> str:
    """Return `text` with <user>, <path> and <secret> in the place of this process's own."""
    for name, value in os.environ.items():
        if SECRET.search(name) and len(value) >= SHORTEST_SECRET:
            text = re.sub(rf"{re.escape(value)}|{re.escape(value[:SHORTEST_SECRET])}\S*", "<secret>", text)  # or cut
    for folder in sorted({sys.prefix, os.getcwd(), os.path.expanduser("~")}, key=len, reverse=True):
        text = text.replace(folder, "/folder") if " " in folder else text
    text = PATH.sub(lambda found: found[0] if _is_harmless(found[0]) else "<path>", text)
    with suppress(KeyError, OSError):  # in a container, the user may have no name
        text = re.sub(rf"(?<![A-Za-z]){re.escape(getpass.getuser())}(?![A-Za-z])", "<user>", text)
    return text


def _is_harmless(word: str) -> bool:
    return any(re.fullmatch(rf"\w*{end}[.:]?", word) for end in NO_PATHS)
