"""How the entries of a program's callbacks share summary.json with ours.

Programs find their entries under the keys that they chose, whatever we have or add later. One more entry lists those
keys, and holds ours of the same names:

    {"steps": "many", "failures": 3, ..., "mpitrain.callbacks": {"keys": ["steps", "failures"], "ours": {"steps": 40}}}
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mpitrain.base.files import read_json
from mpitrain.training.upgrade.migrations import migrate_summary

ADDED = "mpitrain.callbacks"


def merge_summaries(ours: Mapping[str, Any], added: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of summary.json: our entries, and those that callbacks have `added`."""
    keys = [key for key, value in added.items() if key not in ours or value != ours[key]]
    note = {"keys": keys, "ours": {key: ours[key] for key in keys if key in ours}}
    return {**ours, **added, ADDED: note} if keys else {**ours, **added}


def without_added(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return our entries of a summary. Further results that callbacks have added, such as `test_auc`, stay."""
    note = summary.get(ADDED, {"keys": (), "ours": {}})

    def is_result(key: str) -> bool:
        return str(key).startswith(("test_", "train_")) and isinstance(summary[key], int | float)

    kept = {key: value for key, value in summary.items() if key not in note["keys"] or is_result(key)}
    return kept | dict(note["ours"])


def summary_json(summary: Mapping[str, Any]) -> list[bytes]:
    """Return the bytes of summary.json."""
    return [json.dumps(summary, indent=2, allow_nan=False).encode(), b"\n"]


def read_summary(path: Path) -> dict[str, Any]:
    """Read our entries of a summary.json of any format. Damage raises `ValueError`, `KeyError` or `TypeError`."""
    return migrate_summary(without_added(dict(read_json(path.read_text()))))
