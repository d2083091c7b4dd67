"""Keep tokens and passwords out of what a run stores about its program."""

import os
import re
from typing import Any

HIDDEN = "<secret>"

PASSWORD = re.compile(r"pass(word|wd|phrase)|secret(?! (dim|size|length))|credential")
CERTAIN = re.compile(r"authorization|cookie|webhook|(api|access|private) ?key|\b(auth|jwt|pwd?)\b|(?<!ward )\bpass$")
"""Found in the words of a name whose text is a secret, such as `apiKey` or `db.pass`."""

TOKEN = re.compile(r"[\w.:/+=%-]{8,}", re.ASCII)
"""A value that is a secret under a name such as `hf_token`; `</s>` is none."""

WORDS = re.compile(r"(?:(?:[A-Z]?[a-z]{1,15}|[A-Z]{1,5})?\d{0,3}(?:[ _./-]|$))*+")
"""A value that is no secret under a name such as `target_key`."""

ASSIGNMENT = re.compile(
    r"""([\w.-]{1,60})(["']?\s*[=:]\s*|(?<=[a-z])\s+)("[^"]*"|'[^']*'|(?:Bearer |Basic )?[^\s,;&)}\]]+)"""
)
"""A name and its value within a text: of a command line, the query of a URL, or an object's `repr`."""

SHORTEST = 8
"""Characters of a text that may hold a secret. Shorter values in the environment are switches."""


def is_secret(name: str, value: Any) -> bool:
    """Return whether a value is a secret by its name. `max_tokens=64` and `target_key="label"` are none."""
    if value is None or isinstance(value, bool | float) or value == "":
        return False
    words = " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)).lower()
    if PASSWORD.search(words) or (CERTAIN.search(words) and not isinstance(value, int)):
        return True
    text = value.strip("\"'") if isinstance(value, str) else ""
    is_token = bool(re.search(r"(tokens?|\bsig|signature)\b", words) and TOKEN.fullmatch(text))
    return is_token or bool(re.search(r"\bkeys?\b", words) and len(text) >= SHORTEST and not WORDS.fullmatch(text))


def without_secrets(value: Any, name: str = "") -> Any:
    """Return a plain value of this `name`, or a list of such, with `HIDDEN` in the place of each secret."""
    if is_secret(name, value):
        return HIDDEN
    if isinstance(value, list):
        flags = [one if isinstance(one, str) and re.fullmatch(r"--[\w-]+", one) else name for one in ("", *value)]
        return [without_secrets(one, flag) for flag, one in zip(flags, value, strict=False)]
    return _cleaned(value) if isinstance(value, str) and len(value) >= SHORTEST else value


def _cleaned(text: str) -> str:
    for name, value in os.environ.items():
        if len(value) >= SHORTEST and value in text and is_secret(name, value) and not value.startswith("/"):
            text = text.replace(value, HIDDEN)
    text = re.sub(r"(?<=://)([^/\s]+|[^/\s:]+:(?!\d+/)[^\s@]+)(?=@)", HIDDEN, text)  # the login in a URL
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
