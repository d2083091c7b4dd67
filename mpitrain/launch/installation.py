"""What must be the same on all machines of a job, whoever starts it."""

import platform
from importlib import metadata
from pathlib import Path
from zlib import crc32

PACKAGE = Path(__file__).parents[1]


def installation() -> dict[str, str]:
    """Python, mpitrain and what carries the ranks. Copies of mpitrain may differ under one version: all is compared."""
    checksum, files = 0, sorted(PACKAGE.rglob("*.py"))
    for file in files:
        checksum = crc32(file.read_bytes(), checksum)
    return {
        "Python": platform.python_version(),
        "mpitrain": f"{metadata.version('mpitrain')} ({len(files)} files, {checksum:08x})",
        **{name: metadata.version(name) for name in ("mpi4py", "numpy")},
    }
