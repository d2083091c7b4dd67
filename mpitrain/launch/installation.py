"""What must be the same on all machines of a job, whoever starts it."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from zlib import crc32

PACKAGE = Path(__file__).parents[1]


def installation() -> dict[str, str]:
    """Python, mpitrain and what carries the ranks. Copies of mpitrain may differ under one version: all is compared."""
    import platform
    from importlib import metadata  # here, since most ranks only need the fingerprint

    files = sorted(PACKAGE.rglob("*.py"))
    checksum = crc32(b"".join(map(Path.read_bytes, files)))
    return {
        "Python": platform.python_version(),
        "mpitrain": f"{metadata.version('mpitrain')} ({len(files)} files, {checksum:08x})",
        **{name: metadata.version(name) for name in ("mpi4py", "numpy")},
    }


def fingerprint() -> int:
    """Return a checksum of which Python this is, where it finds packages, and which were installed there, and when.

    It takes a few operations on files, and does not see that a source was edited. Equal copies may differ in it.
    """
    found = [sys.version, sys.flags.optimize, sys.path, str(PACKAGE), (PACKAGE / "__init__.py").stat().st_mtime_ns]
    for folder in sys.path:
        with suppress(OSError):
            if packages := sorted(name for name in os.listdir(folder) if name.endswith((".dist-info", ".egg-info"))):
                found += [packages, folder == os.getcwd() or os.stat(folder).st_mtime_ns]  # runs change the former
    return crc32(ascii(found).encode())
