"""Converts the ledgers and the reports of a joined run of format 19."""

from collections.abc import Mapping
from typing import Any


def without_paces(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ledger or a member's report without the times by which members once guessed how long to wait."""
    return {name: value for name, value in stored.items() if name not in ("expected", "pace")}
