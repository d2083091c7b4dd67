"""Keep tokens and passwords out of what a run stores about its program."""

import os
import re
from typing import Any

HIDDEN = "<secret>"

PASSWORD = r"pass(?:word|wd|phrase)|secret|credential"

NAME = re.compile(
    rf"(?i:{PASSWORD}|authorization|cookie|webhook)"
    r"|(?i:token|(?:api|access|private|\b|_)(?:key|auth|jwt|pwd|pass))s?(?![A-Za-z_])|[a-z]Keys?(?![A-Za-z_])"
)
"""Found in the name of a secret: `hf_token`, `apiKey` and `db.password`, but not `tokenizer` or `key_heads`."""

ASSIGNMENT = re.compile(r"""([\w.-]{1,60})(["']?\s*[=:]\s*|(?<=[a-z])\s+)("[^"]*"|'[^']*'|(?:Bearer )?[^\s,;&)}\]]+)""")
"""A name and its value within a text: of a command line, the query of a URL, or an object's `repr`."""

SHORTEST = 8
"""Characters of a text that may hold a secret. Shorter values in the environment are switches."""


def is_secret(name: str, value: Any) -> bool:
    """Return whether a name says that its value is a secret. `max_tokens=64` and `use_token=True` are none."""
    if value is None or isinstance(value, bool | float):
        return False
    return bool(
        re.search(PASSWORD, name, re.IGNORECASE) if isinstance(value, int) else value != "" and NAME.search(name)
    )


def without_secrets(value: Any, name: str = "") -> Any:
    """Return a plain value of this `name`, or a list of such, with `HIDDEN` in the place of each secret."""
    if is_secret(name, value):
        return HIDDEN
    if isinstance(value, list):
        flags = [one if isinstance(one, str) and re.fullmatch(r"--[\w-]+", one) else "" for one in ("", *value)]
        return [without_secrets(one, flag) for flag, one in zip(flags, value, strict=False)]
    return _cleaned(value) if isinstance(value, str) and len(value) >= SHORTEST else value


def _cleaned(text: str) -> str:
    for name, value in os.environ.items():
        if len(value) >= SHORTEST and value in text and NAME.search(name) and not value.startswith("/"):
            text = text.replace(value, HIDDEN)
    text = re.sub(r"(?<=://)[^/\s]+(?=@)", HIDDEN, text)  # the login in a URL
    text = re.sub(r"[A-Za-z0-9]{24,}", lambda word: HIDDEN if _is_random(word[0]) else word[0], text)
    at = 0
    while found := ASSIGNMENT.search(text, at):
        name, sign, value = found.groups()
        at = found.start(3)
        if (sign.strip() or name.startswith("--")) and is_secret(name, int(value) if value.isdecimal() else value):
            text, at = text[:at] + HIDDEN + text[found.end() :], at + len(HIDDEN)
    return text


def _is_random(word: str) -> bool:
    """Return whether a word mixes small and capital letters as no name does."""
    capitals, small = sum(map(str.isupper, word)), sum(map(str.islower, word))
    return 0 < 0.4 * max(capitals, small) < min(capitals, small)
