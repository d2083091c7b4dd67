"""Where our options end in a command line that starts a program. All that follows is the program's, even -n."""

import re
from itertools import pairwise
from pathlib import Path

from mpitrain.cli.parser import NAMES

NEEDLESS = ("--standalone", "--oversubscribe", "--allow-run-as-root")
"""Options of other launchers that ask for what `run` does by itself."""

FLAGS_OF_RUN = ("--survive", "--dry-run", "--exclusive", "--no-exclusive", "--preflight", "--no-preflight", *NEEDLESS)
"""Options without a value, of `run` and `submit`."""

FLAGS_OF_EXEC = ("--label", "--report", "--timed", "--torch", "--help", "-h")


def with_delimiter(arguments: list[str]) -> list[str]:
    """Return the arguments with `--` before the program that their command starts, if it starts one."""
    if arguments[:1] == ["exec"]:
        place = 1
        while place < len(arguments) and arguments[place].startswith("-") and arguments[place] not in ("-m", "--"):
            place += 1 if "=" in arguments[place] or arguments[place] in FLAGS_OF_EXEC else 2
        return arguments if arguments[place : place + 1] == ["--"] else [*arguments[:place], "--", *arguments[place:]]
    if arguments[:1] not in (["run"], ["submit"]):
        return arguments
    for place, (before, word) in enumerate(pairwise(arguments), 1):  # options of a training may stand among ours
        is_value = before[:1] == "-" and "=" not in before and before not in FLAGS_OF_RUN and not before[2:].isdigit()
        if word == "--" or (not is_value and word != "exec" and word in NAMES):
            break
        if not is_value and (word == "exec" or is_python(word) or is_program(word)):
            return [*arguments[:place], "--", *arguments[place:]]
    return arguments


def is_python(word: str) -> bool:
    """Return whether a word is the command of a Python interpreter."""
    return bool(re.fullmatch(r"python[\d.]*", Path(word).name))


def is_program(word: str) -> bool:
    """Return whether a word begins a program: a file of Python, or -m."""
    return word == "-m" or (word.endswith(".py") and not word.startswith("-"))
