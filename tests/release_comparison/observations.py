"""Run a program on a side, and return what it has observed. The results of a commit are kept below build/."""

import hashlib
import json
import platform
import re
import shutil
import sys
from functools import cache
from importlib.metadata import distributions
from pathlib import Path
from typing import NamedTuple

from sides import BUILD, ON_EACH_SIDE, locked

RECORDS = ("exit_code.txt", "observations.jsonl", "output.txt")


class Observations(NamedTuple):
    """What one run of a program has left. `values` has a list for each name that it has observed."""

    exit_code: int
    values: dict
    output: str
    folder: Path

    @property
    def error(self):
        """Return the last line of the output that is not a part of a traceback."""
        lines = [line for line in self.output.splitlines() if line and not line.startswith((" ", "on virtual rank"))]
        return lines[-1] if lines else "no output"


@cache
def environment():
    """Return a text that changes with Python, an installed package, the processor, or the place of the checkout."""
    packages = sorted({f"{one.name}=={one.version}" for one in distributions() if one.name != "mpitrain"})
    cpu = re.search(r"^(flags|Features).*", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    return str([sys.version, packages, platform.machine(), cpu and cpu[0], BUILD])


def with_imported_code(text):
    """Return a program's text with that of all files in on_each_side/ which it imports, directly or not."""
    modules = {path.stem: path.read_text(encoding="utf-8") for path in sorted(ON_EACH_SIDE.glob("*.py"))}
    texts = [text, modules.pop("server"), modules.pop("sitecustomize")]
    for known in texts:  # the list grows
        imports = " ".join(re.findall(r"^(?:import|from) .*", known, re.MULTILINE))
        texts += [modules.pop(name) for name in re.findall(r"\w+", imports) if name in modules]
    return "".join(texts)


def observations_of(name, text, side, stored=None):
    """Run a program in an empty folder, or in a copy of the folder `stored`, and return its observations."""
    phase = "stored" if stored else "fresh"
    if side.commit:
        key = hashlib.sha256(f"{environment()}{with_imported_code(text)}{stored}".encode()).hexdigest()[:12]
        folder = side.source.with_name("results") / f"{name}-{phase}-{key}"
    else:
        folder = BUILD / "tree" / f"{name}-{phase}"
    with locked(folder):
        if not (side.commit and has_succeeded(folder)):
            shutil.rmtree(folder, ignore_errors=True)
            if stored:
                shutil.copytree(stored, folder, ignore=shutil.ignore_patterns(*RECORDS))
            folder.mkdir(exist_ok=True)
            (folder / "program.py").write_text(text, encoding="utf-8")
            (folder / "observations.jsonl").touch()
            (folder / "exit_code.txt").write_text(str(side.run(folder, phase)))
        return read(folder)


def has_succeeded(folder):
    """Return whether a program has ended well in this folder. A failure is not kept: a full disk may have caused it."""
    record = folder / "exit_code.txt"
    return record.exists() and record.read_text() == "0"


def read(folder):
    """Return the observations that a program has left in its folder."""
    exit_code, lines, output = ((folder / name).read_text("utf-8", errors="replace") for name in RECORDS)
    values = {}
    for name, value in map(json.loads, lines.splitlines()):
        values.setdefault(name, []).append(value)
    return Observations(int(exit_code), values, output, folder)
