"""Which MPI library mpi4py loads, and what Open MPI's wheel must be told. Needs nothing but Python."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from mpitrain.errors import UsageError

ASK = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
print("<<", MPI.Get_library_version(), ">>")  # apart from warnings
"""

NAMES = {
    "Open MPI": "Open MPI", "CRAY MPICH": "Cray MPICH", "Intel(R) MPI": "Intel MPI", "MVAPICH": "MVAPICH",
    "MPICH": "MPICH",
}  # fmt: skip
"""By what their descriptions contain; the first that fits counts."""

GET_MPI = 'pip install "mpitrain[openmpi]" (or "mpitrain[mpich]"); on a cluster load its MPI module instead'


class NoMpi(UsageError):
    """MPI cannot join this process to the others. A command that needs only one rank goes on."""


class MissingLibrary(NoMpi, ImportError, RuntimeError):
    """mpi4py cannot load an MPI library. Without one, a rank cannot learn whether the others have the same fault.

    Programs may catch it as the error that mpi4py itself raises, which depends on how that was installed.
    """

    def __init__(self, fault: str):
        why = "; ".join(fault.splitlines()[:2])
        super().__init__(f"mpi4py cannot load an MPI library on {os.uname().nodename} ({why}): {GET_MPI}", agreed=True)


def description() -> str:
    """Return what the library says of itself, or "" if there is none. It is loaded in another process, not started."""
    code, text = answer(sys.executable, "-c", ASK)
    return "" if code else text.partition("<<")[2].partition(">>")[0].replace("\0", "").strip()


def name_of(described: str) -> str:
    """Return a library's usual name, from the text of MPI_Get_library_version."""
    first = described.partition("\n")[0]
    return next((name for mark, name in NAMES.items() if mark in first), first.split(" Version")[0].strip())


def family_of(described: str) -> str:
    """Return whose launchers fit a library: "openmpi", "mpich", or "" if it is unknown."""
    name = name_of(described)
    return "openmpi" if name == "Open MPI" else "mpich" if name in NAMES.values() else ""


def version_in(text: str) -> tuple[int, ...]:
    """Return the first number such as 4.1.4 in a text; () if there is none."""
    found = re.search(r"\d+(\.\d+)+", text)
    return tuple(map(int, found[0].split("."))) if found else ()


def answer(*command: str) -> tuple[int, str]:
    """Return a command's exit code, its output and then its errors. `UsageError` if it cannot run, or hangs."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=60,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"`{shlex.join(command)}` gave no answer: {error}") from error
    return done.returncode, done.stdout + done.stderr


def loaded_file() -> Path | None:
    """Return the file of the MPI library in this process, if it has loaded one."""
    found = re.search(r" (/.*/lib(?:mpi|mpich|mpi_(?:cray|gnu|intel)\w*)\.so\S*)", Path("/proc/self/maps").read_text())
    return Path(found[1]) if found else None


def settings_of_wheel(file: Path | None, environment: Mapping[str, str], one_host: bool) -> dict[str, str]:
    """Return the variables that keep Open MPI's wheel from looking for networks, if the library `file` is that wheel's.

    Without them it prints an error at each window, and sleeps a second at its start. A variable replaces what a file of
    settings says, and so would switch on what that has switched off. Hence a site's Open MPI gets none, and the wheel
    only those that nobody has set.
    """
    if file is None or not any(file.parent.glob("python*/site-packages/openmpi-*.dist-info")):
        return {}
    paths = [file.parent.parent / "etc/openmpi-mca-params.conf"]
    paths += [Path(environment.get("HOME", "/"), ".openmpi/mca-params.conf")]
    if "OMPI_MCA_mca_base_param_files" in environment:
        paths = [*map(Path, re.split("[,:]", environment["OMPI_MCA_mca_base_param_files"]))]
    chosen = set(environment)
    for path in paths:
        with suppress(OSError):
            chosen |= {f"OMPI_MCA_{line.partition('=')[0].strip()}" for line in path.read_text("latin-1").splitlines()}
    wanted = {"OMPI_MCA_osc": "^ucx"} | ({"OMPI_MCA_btl": "^ofi"} if one_host else {})
    return {name: value for name, value in wanted.items() if name not in chosen}
