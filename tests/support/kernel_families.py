"""The families of our CUDA kernels. A family is the kernels of one ENTRY, for all types and widths."""

import re
from functools import cache
from pathlib import Path

ANY = "[a-z0-9_]+"


@cache
def families():
    """Return a pattern for the names of each family; that of lamb_moments_ before that of lamb_."""
    sources = "".join(path.read_text() for path in (Path(__file__).parents[2] / "kernels").glob("*.cu"))
    patterns = {re.sub(r"#*[A-Z]+#*", ANY, name) for name in re.findall(r"ENTRY\(([\w#]+)", sources)}
    return sorted(patterns, key=lambda pattern: (-len(pattern.replace(ANY, "")), pattern))


def family_of(kernel):
    """Return the pattern that a kernel's name matches, or None if it is not ours."""
    return next((pattern for pattern in families() if re.fullmatch(pattern, kernel)), None)
