"""The hosts of a job without a batch system: the list of --hosts, or a launcher's host file."""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError


class Host(NamedTuple):
    name: str
    ranks: int


def hosts_of(text: str, option: str = "--hosts") -> tuple[Host, ...]:
    """Read the value of an `option`, such as `a:8,b:8`. Without a number a host gets one rank."""
    found = []
    for part in text.split(","):
        name, colon, ranks = part.partition(":")
        if not re.fullmatch(r"[\w.@-]+", name) or (colon and not re.fullmatch(r"[1-9]\d{0,5}", ranks)):
            raise UsageError(f"{option} {text}: expected hosts with their numbers of ranks, such as a:8,b:8")
        found.append(Host(name, int(ranks or 1)))
    return tuple(found)


HOST_SETTING = r"(?:\w+_)?(?:default_hostfile|default_dash_host|rankfile|rank_file_path|rankfile_path)"
"""The names of Open MPI's settings that list hosts."""


def has_host_file(environment: Mapping[str, str], launcher: str) -> bool:
    """Return whether the launcher at this path may take hosts from its settings, as Kubeflow's MPIJob has it."""
    variable = rf"(OMPI|PRTE)_MCA_{HOST_SETTING}|(I_MPI_)?HYDRA_HOST_FILE|PALS_HOST(FILE|LIST)"
    if any(value and re.fullmatch(variable, name) for name, value in environment.items()):
        return True
    home = Path(environment.get("HOME", "/"))
    settings = [home / ".openmpi/mca-params.conf", home / ".prte/mca-params.conf"]
    settings += map(Path, re.split("[,:]", environment.get("OMPI_MCA_mca_base_param_files", "")))
    lists: list[Path] = []
    prefix = Path(os.path.realpath(launcher)).parent.parent
    for folder in [Path("/etc/openmpi"), Path("/etc/prte")] if prefix == Path("/usr") else [prefix / "etc"]:
        settings += folder.glob("*-mca-params.conf")
        lists += folder.glob("*-default-hostfile")
    in_settings = any(_has_line(path, rf"{HOST_SETTING}\s*=") for path in settings)
    return in_settings or any(_has_line(path, r"[^#\s]") for path in lists)


def _has_line(path: Path, start: str) -> bool:
    """Return whether a file can be read, and one of its lines starts with this pattern."""
    with suppress(OSError):
        return bool(re.search(rf"^[ \t]*{start}", path.read_text("latin-1"), re.MULTILINE))
    return False


def ranks_of(hosts: Iterable[Host]) -> int:
    """Return the ranks of all these hosts."""
    return sum(host.ranks for host in hosts)
