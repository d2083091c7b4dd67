"""List the records that this checkout gives to users, each with the fields to which it unpacks.

    python tests/released/records.py RELEASE/names.txt > RELEASE/records.txt

A line is `module:Name field field ...`. Records are the named tuples in the list of names, and those in `HELD`.
"""

import inspect
import re
import sys
from pathlib import Path

from python_names import FRAMEWORKS, find

HELD = (
    "mpitrain.analysis.consensus:Consensus",
    "mpitrain.collectives.algorithm:Kind",
    "mpitrain.data.samples.schema:Column",
    "mpitrain.models.published.export:Exported",
    "mpitrain.nn.layer:Cut",
    "mpitrain.parallel.strategies.strategy:Exchanged",
)
"""Records that users get as a result or an attribute of something else, without importing them."""


def listing(names):
    records = {}
    for line in (*names, *HELD):
        found = re.match(r"(mpitrain[\w.]*):(\w+)", line)
        if found and not line.startswith(FRAMEWORKS):
            thing = find(*found.groups())
            if inspect.isclass(thing) and issubclass(thing, tuple) and hasattr(thing, "_fields"):
                records.setdefault(thing, found[0])
    return sorted(" ".join([name, *record._fields]) for record, name in records.items())


if __name__ == "__main__":
    print(*listing(Path(sys.argv[1]).read_text().splitlines()), sep="\n")
