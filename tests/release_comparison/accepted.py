"""The differences that are meant."""

from fnmatch import fnmatchcase

ACCEPTED = {}


def reason_for(program, observation, old, new):
    """Return why an observation may differ between two versions; None if it may not."""
    return None
