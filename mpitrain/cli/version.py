"""`mpitrain version`."""

from mpitrain import __version__


def version() -> None:
    """Print the version of mpitrain. `mpitrain doctor` also shows the MPI library."""
    print(__version__)
