"""Data as an earlier release has read them."""

from mpitrain.data.catalogue import reader_of


def as_released(samples, edition):
    """Return samples that `load` has read, read again by the rules of an `edition`."""
    read, _ = reader_of(samples)
    return read(edition=edition)
