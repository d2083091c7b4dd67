"""Tell prose from files that are plainly something else: a model would learn their syntax without any error."""

import json
import re

_NUMBER = r"[-+]?(\d+[.,]?\d*|\.\d+)(e[-+]?\d+)?"
_LIBSVM = re.compile(rf"{_NUMBER}(,\d+)*(\s+qid:\d+)?(\s+\d+:{_NUMBER})*\s*(#.*)?", re.IGNORECASE)
FEWEST, LOOKED_AT = 3, 100  # lines

LIBSVM, ARFF, JSON = "a table in the format of libsvm", "a table in the format ARFF", "JSON"
RECORDS, MARKUP = "records as fastText or Python writes them", "a table in XML or HTML"
NUMBERS, TABLE, BINARY = "numbers, such as the ids of tokens", "a table", "binary data, such as a token file"


def syntax_of(head: str, whole: bool) -> str:
    """Return what a file that begins with `head` plainly is, in words; "" if it may be prose or code.

    `whole` says that the file has nothing more.
    """
    lines = head.removeprefix("\ufeff").splitlines()
    lines = [line.strip() for line in (lines if whole or len(lines) < 2 else lines[:-1]) if line.strip()]
    rows = [line for line in lines if not line.startswith(("#", "%"))][:LOOKED_AT]
    if not rows:
        return ""
    if re.match(r"(?i)@relation\s", rows[0]):
        return ARFF
    if len(rows) >= FEWEST and all(map(_is_json, rows)):
        return JSON
    if re.match(r'\[?\s*\{\s*"[^"\n]*"\s*:', "\n".join(rows[:3])):
        return JSON
    if all(re.match(r"__label__|\{'[^']*': ", row) for row in rows):
        return RECORDS
    markup = "".join(rows)
    if re.match(r"<(\?xml|table)\b", markup) and 3 * len(re.sub(r"<[^>]*>", "", markup)) < len(markup):
        return MARKUP
    if any(re.search(r"\s\d+:", row) for row in rows) and all(_is_libsvm(row, len(rows) == 1) for row in rows):
        return LIBSVM
    words = re.findall(r"[^\s,;\[\]]+", " ".join(rows)[:8192])
    if len(words) >= 20 and sum(bool(re.fullmatch(_NUMBER, word, re.IGNORECASE)) for word in words) >= 0.95 * len(
        words
    ):
        return NUMBERS
    return TABLE if len(rows) >= 10 and any(_have_columns(rows, separator) for separator in "\t,;|") else ""


def _is_json(line: str) -> bool:
    try:
        return line[0] in "[{" and bool(json.loads(line, strict=False))
    except (ValueError, RecursionError):
        return False


def _is_libsvm(line: str, cut: bool) -> bool:
    return _LIBSVM.fullmatch(line.rpartition(" ")[0] if cut else line) is not None


def _have_columns(lines: list[str], separator: str) -> bool:
    """Return whether all lines have equally many cells, and are not sentences with a comma and a space."""
    bare = [re.sub(r'"[^"]*"', "", line) for line in lines]
    counts = {line.count(separator) for line in bare}
    spaced = separator in ",;" and any(
        f"{separator} " in line or line.endswith(separator) for line in bare[:1] + bare[-1:]
    )
    return len(counts) == 1 and counts != {0} and not spaced and len(set(lines)) > 1
