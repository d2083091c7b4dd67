"""Command lines that are not ours, but can mean only one thing: `mpitrain -n 2`, `train ring`, `--algo tree`.

They become the real command line, and a note says so. Only what would be refused is changed, so no line that works gets
another meaning. Similar spelling is never enough: that gets a hint, in mistakes.py. For the values of options, see
training/description/misplaced.py.
"""

import os
import re
from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING

from mpitrain.cli.delimiter import NEEDLESS, with_delimiter
from mpitrain.cli.parser import NAMES, RANK_OPTION, command_of, parser, say
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from cyclopts import CycloptsError

OTHER_COMMANDS = {
    "resume": "--resume", "fit": "train", "launch": "run", "slurm": "submit", "test": "eval", "evaluate": "eval",
    "infer": "predict", "export": "checkpoint export", "benchmark": "bench", "synthesize": "synthesise",
    "strategies": "algorithms", "-V": "version",
}  # fmt: skip
"""Commands by their names elsewhere."""

OTHER_OPTIONS = {
    "--algorithm": ("--algo", "--allreduce", "--algorithms", "--strategy"),
    "--topology": ("--graph",),
    "--compress": ("--compression", "--compressor"),
    "--model": ("--arch", "--model-name", "--model-name-or-path"),
    "--data": ("--dataset",),
    "--target": ("--label",),
    "--epochs": ("--epoch", "--num-epochs", "--n-epochs", "--max-epochs", "--num-train-epochs"),
    "--steps": ("--num-steps", "--max-steps"),
    "--batch": ("-b", "--bs", "--batchsize", "--per-device-train-batch-size"),
    "--global-batch": ("--global-batch-size",),
    "--optimiser": ("--optim", "--opt"),
    "--lr": ("-lr",),
    "--schedule": ("--lr-schedule", "--lr-scheduler", "--scheduler"),
    "--weight-decay": ("--wd",),
    "--clip": ("--grad-clip", "--max-grad-norm"),
    "--run-dir": ("--log-dir", "--logdir"),
    "--precision bf16": ("--bf16",),
    "--precision fp16": ("--fp16",),
    "--layout onnx": ("--onnx",),
    "--nbytes": ("--size", "--bytes"),
    "--output": ("-o", "--out"),
    "--out": ("-o", "--output"),
    "--hosts": ("-H", "--host"),
    "--nodes": ("--nnodes",),
}
"""The names that other programs have for an option. They count where a command has that option, but no such name."""

ON_RANKS = (
    "train", "sweep", "compare", "eval", "predict", "generate", "exec", "doctor", "bench", "tune", "explain",
    "calibrate",
)  # fmt: skip
"""The commands that get their ranks from a launcher. To others, -n is a number to compute with."""

OF_RUN = ("-n", "-np", "--np", "--ranks", "--nproc-per-node", "--nproc_per_node")
"""The spellings of a number of ranks that `run` has itself."""


def with_command(arguments: list[str], launched: int | None) -> list[str]:
    """Return the arguments with the command that they mean. A launcher has started `launched` ranks; else that is 1."""
    first, rest = _split_leading_ranks(arguments)
    words = _with_first_word(rest, is_for_run=bool(first) and launched == 1)
    command = command_of(words)
    if command in NAMES and command not in (*ON_RANKS, "run"):
        if first:
            say(f"{' '.join(first)} belongs behind {command}")
        return [*words, *first]
    is_run = command == "run"
    if command == "generate":  # there, -n may be tokens
        others, ranks = words, list[str]()
    else:
        others, ranks = _split_ranks(words[1:] if is_run else words)
    if not (ranks := ranks or first):
        return words
    if launched != 1:
        given = " ".join(["run", *ranks] if is_run else ranks)
        if ranks[1] != str(launched):
            found = f"a launcher has already started {launched or 'the'} ranks"
            raise UsageError(f"{given}: {found}; omit it, or omit the launcher")
        say(f"{given} is not needed: the launcher has started these ranks")
        return _with_first_word(others)
    if is_run and ranks[0] in OF_RUN and not first:
        return words
    real = ["run", ranks[0] if ranks[0] in OF_RUN else "-n", ranks[1]]
    say(f"{' '.join(ranks)} means mpitrain {' '.join(real)}")
    return [*real, *others]


def _split_leading_ranks(words: list[str]) -> tuple[list[str], list[str]]:
    """Return the option for the number of ranks and its value, if the words begin with these; and the other words."""
    if not words or not (found := RANK_OPTION.fullmatch(words[0])):
        return [], words
    if value := found["joined"] or found["digits"]:
        return [found["name"], value], words[1:]
    if not words[1:]:
        raise UsageError(f"{words[0]}: expected the number of ranks behind it, as in -n 4")
    return words[:2], words[2:]


def _split_ranks(words: list[str]) -> tuple[list[str], list[str]]:
    """Return the words without the number of ranks, and its last option and value. A program keeps its own."""
    if not any(map(RANK_OPTION.fullmatch, words)):
        return words, []
    start = words if words[:1] == ["exec"] else ["run", *words]
    count = len([*takewhile("--".__ne__, with_delimiter(start))]) - (len(start) - len(words))
    ours = words[:count]
    others: list[str] = []
    ranks: list[str] = []
    while ours:
        found, ours = _split_leading_ranks(ours)
        if found:
            ranks = found
        else:
            others.append(ours.pop(0))
    return [*others, *words[count:]], ranks


def _with_first_word(words: list[str], is_for_run: bool = False) -> list[str]:
    """Return the words with a real command or option for the first one, or for the file that follows `train`.

    A program needs none if it `is_for_run`.
    """
    start = int(words[:1] == ["train"])
    word = "".join(words[start : start + 1])
    if word in NAMES or (word.startswith("-") and word not in OTHER_COMMANDS):
        return words
    if word in OTHER_COMMANDS and (not start or word == "resume"):
        real = OTHER_COMMANDS[word].split()
    elif word.endswith(".toml"):
        real = ["--config", word]
    elif not (start or is_for_run) and word.endswith(".py") and os.path.isfile(word):
        real = ["exec", word]
    elif (start or "--target" in words) and _is_data(word):
        real = ["--data", word]
    else:
        return words
    say(f"{word} means {' '.join(real)}")
    return _with_first_word([*words[:start], *real, *words[start + 1 :]])


def _is_data(path: str) -> bool:
    """Return whether a path can only be data: it is no program, no run and no pretrained model."""
    if os.path.isdir(path):
        return not any(os.path.exists(os.path.join(path, name)) for name in ("config.toml", "config.json"))
    return os.path.isfile(path) and not path.endswith((".py", ".safetensors")) and not os.access(path, os.X_OK)


def corrected(error: "CycloptsError", arguments: list[str]) -> list[str] | None:
    """Return the arguments with our spelling of the word that the parser has refused. None if that is not certain."""
    from cyclopts import MissingArgumentError, UnknownOptionError, UnusedCliTokensError

    from mpitrain.training.description.misplaced import meaning

    if isinstance(error, MissingArgumentError) and error.argument and error.argument.name == "--resume":
        from mpitrain.cli.runs import newest_run

        at = len(arguments) - arguments[::-1].index("--resume")
        return [*arguments[:at], str(newest_run()), *arguments[at:]]
    if isinstance(error, UnknownOptionError):
        word = (error.token.keyword or error.token.value).partition("=")[0]
    elif isinstance(error, UnusedCliTokensError) and error.unused_tokens:
        word = error.unused_tokens[0]
    else:
        return None
    places = [at for at, one in enumerate(arguments) if one == word or one.startswith(f"{word}=")]
    if not places or (places[1:] and not word.startswith("-")):  # one of them is the value of an option
        return None
    at = places[0]
    known = options_of_command(arguments)
    name, *value = arguments[at].split("=", 1)
    rest = [*value, *arguments[at + 1 :]]
    if "--hosts" in known and (name in NEEDLESS or (name == "--nnodes" and rest[:1] == ["1"])):
        say(f"{name} is not needed")
        return [*arguments[:at], *(rest[1:] if name == "--nnodes" else rest)]
    real = (real_name(name, known) or "").split() or (None if value else _real_words(name, at, arguments, known))
    if real is None or (value and len(real) != 1):
        return None
    if real != ["--help"]:
        say(meaning(name, " ".join(real)) if real else f"{name} is not needed")
    if value:
        real = [f"{real[0]}={value[0]}"]
    return [*arguments[:at], *real, *arguments[at + 1 :]]


def options_of_command(arguments: Sequence[str]) -> set[str]:
    """Return the names of all options that may stand in a command line."""
    command = command_of(arguments)
    apps = [parser()[command if command in NAMES else "train"]]
    if command in ("run", "submit"):
        apps.append(parser()[next((word for word in arguments[1:] if word in NAMES), "train")])
    apps = [next((app[word] for word in arguments[1:2] if word in app and word[0] != "-"), app) for app in apps]
    collections = [app.assemble_argument_collection() for app in apps if app.default_command]
    return {name for found in collections for one in found if one.parse for name in one.names}


def real_name(option: str, known: Collection[str]) -> str | None:
    """Return what an unknown option stands for among the `known` ones, such as `--precision bf16`. Else None."""
    name = option.lower().replace("_", "-") if option.startswith("--") else option
    meant = [real for real, others in OTHER_OPTIONS.items() if name in others]
    meant += ["-n"] if RANK_OPTION.fullmatch(name) and "node" not in name else []
    return next((real for real in (name, *meant) if real != option and real.split()[0] in known), None)


def _real_words(word: str, at: int, arguments: Sequence[str], known: Collection[str]) -> list[str] | None:
    """Return the options that a word stands for by itself, such as `ring` or `--gossip`. None if that is open."""
    from mpitrain.training.description.misplaced import is_comparable, options_for

    if word == "help":
        return ["--help"]
    if word == "train":
        return [] if "--strategy" in known else None
    flags = {f"--{name}": value for name, value in options_for(re.sub("^--", "", word)).items()}
    neighbours = [*arguments[max(at - 1, 0) : at], *arguments[at + 1 : at + 2]]
    is_in_list = is_comparable(word) and any(map(is_comparable, neighbours))
    is_given = not flags.keys().isdisjoint(one.partition("=")[0] for one in arguments)
    if not flags or not flags.keys() <= set(known) or is_in_list or is_given:
        return None
    if "--strategies" in known and not flags.keys().isdisjoint(("--algorithm", "--strategy", "--compress")):
        return [word.lstrip("-")]
    return [part for pair in flags.items() for part in pair]
