"""List what the command line of this checkout accepts, one fact a line.

python tests/released/command_lines.py > RELEASE/commands.txt

draw                      a command
draw #1 = --collective    its first argument without a name
draw --html VALUE         an option that takes a value; VALUE ... if it takes several
train --model = cnn       one of its choices
train --lr optional       it may be omitted
strategy local(every=)    a name that options take, and a parameter of it
"""

import inspect
import re
from functools import reduce
from operator import getitem
from types import SimpleNamespace
from typing import get_args

from mpitrain.cli import COMMANDS, app
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.interconnect.read import presets
from mpitrain.parallel.compressors import COMPRESSORS
from mpitrain.parallel.strategies.catalogue import NOT_THEIRS, STRATEGIES
from mpitrain.programs.pytest_plugin import pytest_addoption

BOTH_WAYS = {"predict #2 = --inputs"}
"""What the parser cannot show: the command itself takes this option for that argument, as its tests check."""


def options_of(command):
    """Yield the facts about a command's arguments and options."""
    for argument in reduce(getitem, command.split(), app).assemble_argument_collection(parse_docstring=False):
        if not argument.parse or argument.names == ("*",):
            continue
        count, several = argument.token_count()
        for name in argument.names:
            yield f"{command} {name}{' VALUE' * count}"
            if count and bool in get_args(argument.hint):  # the parser counts a value for `bool | None`, but needs none
                yield f"{command} {name}"
            if several:
                yield f"{command} {name} VALUE ..."
            if name == argument.names[0]:
                yield from (f"{command} {name} = {choice}" for choice in argument.get_choices() or ())
                if argument.index is not None:
                    yield f"{command} #{argument.index + 1} = {name}"
            if not argument.required:
                yield f"{command} {name} optional"


def with_parameters(kind, table):
    """Yield each name of a table, and the parameters that may be written behind it."""
    for name, thing in table.items():
        yield f"{kind} {name}"
        for parameter in inspect.signature(thing).parameters.values():
            if isinstance(parameter.default, int | float | str) and parameter.name not in NOT_THEIRS:
                yield f"{kind} {name}({parameter.name}=)"


def listing():
    lines = []
    for command in (name for names in COMMANDS.values() for name in names):
        for words in (command, *(f"{command} {name}" for name in app[command] if not name.startswith("-"))):
            lines += [words, *options_of(words)]
    for collective, algorithms in CATALOGUE.items():
        for name, algorithm in algorithms.items():
            lines.append(f"algorithm {collective} {name}")
            lines += [f"algorithm {collective} {name}({parameter}=)" for parameter, _ in algorithm.parameters]
    lines += with_parameters("strategy", STRATEGIES)
    lines += with_parameters("compressor", COMPRESSORS)
    lines += [f"network {name}" for name in presets()]
    group = SimpleNamespace(addoption=lambda name, **_: lines.append(f"pytest {name} VALUE"))
    pytest_addoption(SimpleNamespace(getgroup=lambda *_: group))
    return lines


def missing(released, today):
    """Return the lines of a release that do not hold today. An option that has no choices any more takes all."""
    limited = {line.partition(" = ")[0] for line in today if " = " in line}

    def is_free(line):
        choice = re.fullmatch(r"([\w ]+ -\S+) = .*", line)
        return choice and choice[1] not in limited and f"{choice[1]} VALUE" in today

    return [line for line in released if line not in today and line not in BOTH_WAYS and not is_free(line)]


if __name__ == "__main__":
    print(*listing(), sep="\n")
