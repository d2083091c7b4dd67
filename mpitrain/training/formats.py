"""The formats in which runs are stored, and the migrations from each one to the next.

A checkpoint's manifest carries the number of the format:

    2    release 0.2.0; its manifests have no number
    3    the same, with "format" in the manifest

Migrations work in memory: to open a run never changes its files. Each format has stored samples in tests/released/.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from mpitrain.errors import UsageError

Manifest = dict[str, Any]

FORMAT = 3
"""The format that this version writes, and the newest that it reads."""

UNNUMBERED = 2
"""The format of a manifest that names none."""


def _add_number(manifest: Manifest) -> Manifest:
    return manifest | {"format": 3}


MIGRATIONS: Mapping[int, Callable[[Manifest], Manifest]] = {2: _add_number}
"""For each older format, the function that turns its manifest into one of the next format."""


def refuse_newer(manifest: object, path: Path) -> None:
    """Raise `UsageError` if `manifest`, the JSON in the file `path`, names a newer format than this version reads.

    Only the number is looked at: a newer format may have changed everything else, the checksum too.
    """
    found = manifest.get("format") if isinstance(manifest, dict) else None
    if isinstance(found, int) and found > FORMAT:
        raise UsageError(
            f"{path}: format {found}, expected {FORMAT} or older: a newer mpitrain has stored this run; upgrade "
            f"mpitrain to use it"
        )


def migrate(manifest: Manifest) -> Manifest:
    """Return a manifest in today's format. Raise `KeyError` for a format that has no migration."""
    while (found := manifest.get("format", UNNUMBERED)) != FORMAT:
        manifest = MIGRATIONS[found](manifest)
    return manifest
