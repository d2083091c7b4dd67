"""A word in the wrong place or in another spelling, as in `--algorithm gossip`: which option takes it.

One lookup over the values of all options serves the command line, TOML files, `Trainer` and PyTorch loops. A word with
one meaning is put in its place; for any other, the error says what to write.
"""

import os
import re
import shlex
from collections.abc import Collection, Mapping
from typing import Any, Literal

from mpitrain.base.messages.spelling import flag
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, full_name, listed, own_file
from mpitrain.data.catalogue import NAMES
from mpitrain.errors import UsageError
from mpitrain.models import MODELS
from mpitrain.parallel.strategies.catalogue import COMPRESSORS, STRATEGIES
from mpitrain.training.description.options import OPTIONS, Options

FrontEnd = Literal["command", "compare", "program", "torch"]
"""Where a word was typed. The command `compare` takes strategies and algorithms in one option."""

VALUES: Mapping[str, Collection[str]] = {
    "algorithm": (*CATALOGUE["allreduce"], LIBRARY),
    "strategy": STRATEGIES,
    "compress": COMPRESSORS,
    "model": MODELS,
    "data": NAMES,
    **{name: declared.choices for name, declared in OPTIONS.items() if declared.choices and name != "batch_norm"},
}
"""The words that each option takes. By themselves, sync and local are strategies, not kinds of batch normalisation."""

OTHER_NAMES = {
    "allreduce": "sync", "ddp": "sync", "dataparallel": "sync", "ringallreduce": "ring", "treeallreduce": "tree",
    "localsgd": "local", "fedavg": "local", "choco": "dpsgd", "chocosgd": "dpsgd", "parameterserver": "server",
    "fsdp": "parameters", "zero1": "optimiser", "zero2": "gradients", "zero3": "parameters", "optimizer": "optimiser",
    "bfloat16": "bf16", "float16": "fp16", "float32": "fp32", "float64": "fp64",
}  # fmt: skip
"""Our words for those of papers and other programs, which are written here in lower case and without - or _."""

COMPRESSING = ("choco", "chocosgd")
"""CHOCO-SGD is dpsgd with a compressor. Unless one is given, it sends the largest numbers, as in its paper."""

METHODS = ("algorithm", "strategy", "compress", "optimiser", "shard")
"""The options whose words people call an algorithm or a strategy."""

KINDS_OF_VALUES = {
    "algorithm": "one allreduce",
    "strategy": "one strategy",
    "compress": "a compressor",
    "model": f"auto, {', '.join(MODELS)}, or a pretrained model",
}
"""What a message calls the values of the options that also take files."""

DEFAULTS = ("auto", "none")
"""Words that many options take, so that they point to none."""

GPU_LIBRARIES = ("nccl", "cupy")
"""No option takes these: the device cuda brings them."""

COMPARING = {
    "command": "use mpitrain run -n 8 compare --strategies {}, which trains with each in turn",
    "compare": "use --strategies {}",
}
"""The remedy for a list of algorithms and strategies."""

EXCHANGING = ("algorithm", "strategy", "compress")
"""The options with words that `State.steps` takes, and that --strategies of `compare` stands for."""


def _plain(word: str) -> str:
    """Return a word in lower case, and without parameters, - or _."""
    return re.sub("[-_]", "", word.partition("(")[0].lower())


def options_taking(word: str) -> dict[str, str]:
    """Return the options that take a word in any spelling, each with ours: `FedAvg(every=4)` is local(every=4)."""
    name = _plain(full_name(OTHER_NAMES.get(_plain(word), _plain(word))))
    parameters = "".join(word.partition("(")[1:])
    found = {option: one for option, values in VALUES.items() for one in values if _plain(one) == name}
    return {option: one + parameters for option, one in found.items() if one not in DEFAULTS}


def options_for(word: str, among: Collection[str] = (*METHODS, "model", "data", "device")) -> dict[str, str]:
    """Return the options and values that a word stands for, if only one option takes it, and that is `among` these."""
    found = options_taking(word)
    if len(found) != 1 or not found.keys() <= set(among):
        return {}
    return found | ({"compress": "topk"} if _plain(word) in COMPRESSING else {})


def meaning(word: str, real: str) -> str:
    """Return the note that a `word` is taken as the `real` words."""
    return f"{word} means {real}"


def put_in_place(
    values: Mapping[str, Any], front_end: FrontEnd, origins: Mapping[str, int] = {}
) -> tuple[dict[str, str], list[str]]:
    """Return the options that change if each word with one meaning goes where it belongs, and a note for each word.

    A word stays where it is if its option has been given another value. `origins` ranks the sources of the values: one
    with a lower number, such as the command line, beats one with a higher number, such as a file.
    """
    changes: dict[str, str] = {}
    notes = []
    for option, word in values.items():
        if option not in VALUES or not isinstance(word, str) or _is_as_it_should_be(option, word):
            continue
        meant = options_for(word, METHODS) if option in ("algorithm", "strategy") else {}
        if not (meant := meant or {name: one for name, one in options_taking(word).items() if name == option}):
            continue
        home = next(iter(meant))
        if front_end == "torch" and home not in EXCHANGING:
            continue
        if len(meant) > 1 and values.get("compress") == "none":
            continue
        if len(meant) > 1 and values.get("compress") is not None:
            del meant["compress"]
        if home != option:
            given, lead = values.get(home), origins.get(home, 0) - origins.get(option, 0)
            if lead == 0 and given not in (None, getattr(Options, home), meant[home]):
                continue
            changes.setdefault(option, getattr(Options, option))
            if lead < 0 and given is not None:
                continue
        changes |= meant
        real = " ".join(spell_option(name, one, front_end) for name, one in meant.items())
        notes.append(meaning(spell_option(option, word, front_end), real))
    return changes, notes


def _is_as_it_should_be(option: str, word: str) -> bool:
    """Return whether an option takes a word in just this spelling, or as the path of a model or data."""
    name = (full_name(word) if option == "algorithm" else word).partition("(")[0]
    return name in (*VALUES[option], *DEFAULTS) or (option in ("model", "data") and os.path.exists(word))


def is_comparable(word: str) -> bool:
    """Return whether `compare` takes a word: an allreduce, a strategy, or a file that may have either."""
    return bool(own_file(word)) or not {"algorithm", "strategy"}.isdisjoint(options_taking(word))


def remedy_for(text: str, front_end: FrontEnd) -> str:
    """Return how to write a word, or a list of algorithms and strategies: "use --strategy gossip"; "" if unknown."""
    words = listed(text)
    if len(words) > 1:
        line = COMPARING.get(front_end, "") if all(map(is_comparable, words)) else ""
        return line.format(shlex.quote(text))
    if text.lower() in GPU_LIBRARIES:
        line = spell_option("device", "cuda", front_end)
        return line and f"use {line}, which computes with CuPy and sends by NCCL"
    if "compress" in (meant := options_for(text)) and len(meant) > 1:
        return f"use a compressor with it, such as {spell_option('compress', meant['compress'], front_end)}"
    found = options_taking(text) or options_taking(f"sgp(graph={text})" if text in CATALOGUE["gossip"] else "")
    lines = [spell_option(option, word, front_end) for option, word in found.items()]  # sgp takes every graph
    return f"use {' or '.join(lines)}" if lines and all(lines) else ""  # else the meant one may be missing


def spell_option(option: str, value: object, front_end: FrontEnd) -> str:
    """Return an option with a value as it is written in a front end; "" if there is no way to give it there."""
    if front_end == "program":
        if option == "engine":
            return f"the world of mpitrain.init({value!r})"
        return f"{option}={value!r}" if OPTIONS[option].keyword else ""
    if front_end == "torch":
        return f"{option}={value!r}" if option in EXCHANGING else ""
    if front_end == "compare" and option in EXCHANGING:
        return f"--strategies {shlex.quote(f'sync+{value}' if option == 'compress' else str(value))}"
    return f"{flag(option)} {shlex.quote(str(value))}"


def check_placed(values: Mapping[str, object], front_end: FrontEnd) -> None:
    """Raise `UsageError` for the first value, given by its option's name, that is known to belong elsewhere."""
    for option, value in values.items():
        if isinstance(value, str) and not may_take(option, value) and (remedy := remedy_for(value, front_end)):
            typed = f"{option}={value!r}" if front_end in ("program", "torch") else f"{flag(option)} {value}"
            expected = KINDS_OF_VALUES.get(option) or f"one of {', '.join(VALUES[option])}"
            raise UsageError(f"{typed}: expected {expected}; {remedy}")


def may_take(option: str, text: str) -> bool:
    """Return whether a text is a single word of this option, or a file, whose name may have a comma."""
    if len(listed(text)) > 1:
        return os.path.exists(own_file(text) or "")
    return _is_as_it_should_be(option, text) or own_file(text) is not None
