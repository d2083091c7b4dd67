"""Sum a JSON report of coverage.py by folder, for `make coverage`: python coverage_by_folder.py REPORT.json"""

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path

COLUMNS = {"lines": ("covered_lines", "num_statements"), "branches": ("covered_branches", "num_branches")}


def table(report):
    """Yield a line for each folder, which counts the folders in it, too."""
    totals = defaultdict(Counter)
    for file, found in report["files"].items():
        for folder in Path(file).parents[:-1]:
            totals[folder].update({key: found["summary"][key] for keys in COLUMNS.values() for key in keys})
    yield f"{'folder':40}" + "".join(f"{title:>20}" for title in COLUMNS)
    for folder, counts in sorted(totals.items()):
        yield f"{folder!s:40}" + "".join(share(counts[part], counts[whole]) for part, whole in COLUMNS.values())


def share(part, whole):
    return f"{part / whole if whole else 1:9.1%} of {whole:7,}"


if __name__ == "__main__":
    print(*table(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))), sep="\n")
