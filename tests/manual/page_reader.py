"""Take the steps of a page in a folder, as its reader would, and compare the output with what the page shows."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from pathlib import Path

from deadlines import LIMIT, wait_until
from page_inputs import INPUTS
from page_steps import ROOT

SAME = re.compile(r"(python -m )?mpitrain (draw|exec --virtual|export-schedule|mesh|price|prove|scale) ")
"""Commands that print the same on every machine."""

COMMAND = r"mpitrain (run ((-n|--hosts) \S+ |--survive )*)?"
SHORTER = {
    r"--help|mpitrain (run ((-n|--hosts) \S+ |--survive )*)?(-m |[\w/]+\.py)": "",
    r"mpitrain submit": "--dry-run",
    COMMAND + "gallery": "-n 3",
    COMMAND + "bench step": "--steps 1",
    COMMAND + "bench memory": "",
    COMMAND + "bench": "--rounds 2",
    COMMAND + "calibrate": "--nbytes 1K,64K --rounds 3",
    COMMAND + "tune(?! --export)": "--nbytes 1K --rounds 2",
    COMMAND + "generate": "--nbytes 10",
    COMMAND + "(train|compare|sweep|(?!--survive|--hosts|-n )--?[a-z]|$)": "--steps 2",
    "": "",
}
"""What follows a command without shown output, so that it takes seconds: the first that fits."""

NOTEBOOK = """
import sys
for __file__ in map(str.strip, sys.stdin):
    with open(__file__, encoding="utf-8") as _cell:
        _code = compile(_cell.read(), __file__, "exec")
    exec(_code)
    sys.stdout.flush()
    open(__file__ + ".done", "w").close()
"""
"""Runs the blocks of Python, whose files it is sent, in one namespace."""


def shortened(command):
    more = next(more for words, more in SHORTER.items() if re.search(words, command))
    if not more or more.split()[0] in command.split():
        return command
    first, bar, rest = command.partition(" | ")
    return f"{first} {more}{bar}{rest}"


def shows(shown, printed):
    """Return whether a text is as a page shows it. `...` stands for anything."""
    return OutputChecker().check_output(shown, printed, ELLIPSIS | NORMALIZE_WHITESPACE)


def without_numbers(text):
    """Blank what depends on the machine: numbers, units of time, and the widths of tables."""
    return re.sub(r"([─━])+", r"\1", re.sub(r"\d([\d,]*\d)?(\.\d+)?(e[+-]\d+)?( [mu]?s\b)?", "0", text))


def environment():
    return os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "COLUMNS": "100",
        "BROWSER": "true",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }


def shell(command, folder, may_fail=False, **variables):
    """Run a command, and return its output with its errors."""
    done = subprocess.run(
        command, shell=True, cwd=folder, env=environment() | variables, text=True, errors="replace",
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=3 * LIMIT,
    )  # fmt: skip
    assert may_fail or (done.returncode == 0 and "Traceback" not in done.stdout), f"{command}\n{done.stdout}"
    return done.stdout


def put_on_path(folder, **scripts):
    """Write shell scripts by their names into a folder. Return a PATH on which they come first."""
    for name, line in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)
    return f"{folder}:{environment()['PATH']}"


def provide(step, folder):
    """Write the inputs that a step names, and the file that it saves."""
    if not (folder / "examples").exists():
        (folder / "examples").symlink_to(ROOT / "examples")
    for name, write in INPUTS.items():
        if name in step.text and not (folder / name).exists():
            write(folder / name)
    if step.file:
        (folder / step.file).parent.mkdir(parents=True, exist_ok=True)
        (folder / step.file).write_text(step.text, "utf-8")


def follow(steps, folder, python=(sys.executable,), **variables):
    """Take the steps in the folder, with these further variables of the environment. Return all that they print."""
    printed, notebook, log = "", None, folder / "page.log"
    with ExitStack() as stack:
        for number, step in enumerate(steps):
            provide(step, folder)
            if step.kind == "command":
                printed += run_command(step, folder, variables)
            elif step.kind == "python":
                notebook = notebook or stack.enter_context(start_notebook(python, log, variables))
                stack.callback(notebook.kill)
                printed += run_block(notebook, step, folder / f"page_{number}.py", log)
    return printed


def run_command(step, folder, variables):
    """Run a command, and return its output.

    If the page shows output, the command runs as it stands, may fail, and must begin so. Any other is shortened.
    """
    if not step.output:
        return shell(shortened(step.text), folder, **variables)
    output = shell(step.text, folder, may_fail=True, **variables)
    blank = str if SAME.match(step.text) else without_numbers
    assert shows(f"{blank(step.output).rstrip()}...", blank(output)), f"{step.text}\n{output}"
    return output


def start_notebook(python, log, variables):
    (program := log.with_suffix(".py")).write_text(NOTEBOOK)
    with log.open("a") as output:
        return subprocess.Popen(
            [*python, program], cwd=log.parent, env=environment() | variables, text=True,
            stdin=subprocess.PIPE, stdout=output, stderr=output,
        )  # fmt: skip


def run_block(notebook, step, path, log):
    """Run a block of Python, and return its output, which must have each line that the block's comments show."""
    before, done = len(log.read_text("utf-8")), Path(f"{path}.done")
    path.write_text(step.text, "utf-8")
    print(path, file=notebook.stdin, flush=True)
    wait_until(lambda: done.exists() or notebook.poll() is not None)
    output = log.read_text("utf-8")[before:]
    assert done.exists(), f"{step.text}\n{output}"
    for shown in step.output.splitlines():
        assert any(shows(shown, line) for line in output.splitlines()), f"{shown}\n{output}"
    return output
