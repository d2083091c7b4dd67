"""A word in the wrong place, as in `--algorithm gossip`: which option takes it, and what to write instead.

One lookup over the values of all options serves the command line, `Trainer` and PyTorch loops. It only words an error.
"""

import os
import shlex
from collections.abc import Collection, Mapping
from typing import Literal

from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, full_name, listed, own_file
from mpitrain.data.catalogue import NAMES
from mpitrain.errors import UsageError
from mpitrain.models import MODELS
from mpitrain.parallel.compressors import COMPRESSORS
from mpitrain.parallel.strategies.catalogue import STRATEGIES, full_strategy_name
from mpitrain.training.description.fields import flag
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.description.run import Caller

Typist = Caller | Literal["compare"]
"""Where a word was typed. The command `compare` takes strategies and algorithms in one option."""

VALUES: Mapping[str, Collection[str]] = {
    "algorithm": (*CATALOGUE["allreduce"], LIBRARY),
    "strategy": STRATEGIES,
    "compress": COMPRESSORS,
    "model": MODELS,
    "data": NAMES,
    **{name: declared.choices for name, declared in OPTIONS.items() if declared.choices},
}
"""The words that each option takes."""

KINDS_OF_VALUES = {
    "algorithm": "one allreduce",
    "strategy": "one strategy",
    "compress": "a compressor",
    "model": "a model",
}
"""What a message calls the values of the options that also take files."""

DEFAULTS = ("auto", "none")
"""Words that many options take, so that they point to none."""

GPU_LIBRARIES = ("nccl", "cupy")
"""No option takes these: the device cuda brings them."""

IN_A_PROGRAM = {
    "algorithm": "strategy=functools.partial(mpitrain.parallel.DataParallel, algorithm={!r})",
    "bucket_bytes": "strategy=functools.partial(mpitrain.parallel.DataParallel, bucket_bytes={!r})",
    "compress": "strategy=mpitrain.parallel.strategy_named('sync', compress={!r})",
    "device": "device=mpitrain.device.find({!r}, world.node_rank) with the world of reach_devices (docs/gpu.md)",
    "engine": "the world of mpitrain.init({!r})",
    **{name: f"{name}={{!r}}" for name in ("pipeline", "precision", "shard", "strategy", "weights")},
}
"""How a program gives these options to a `Trainer`."""

IN_A_TORCH_LOOP = ("algorithm", "strategy", "compress")
"""The options with words that `State.steps` takes."""


def options_taking(word: str) -> list[str]:
    """Return the names of the options that take a word, which may have parameters, as in `local(every=4)`."""
    name = full_strategy_name(full_name(word)).partition("(")[0]
    return [option for option, values in VALUES.items() if name in values and name not in DEFAULTS]


def is_comparable(word: str) -> bool:
    """Return whether `compare` takes a word: an allreduce, a strategy, or a file that may have either."""
    return bool(own_file(word)) or not {"algorithm", "strategy"}.isdisjoint(options_taking(word))


def remedy_for(text: str, typist: Typist) -> str:
    """Return how to write a word, or a list of algorithms and strategies: "use --strategy gossip"; "" if unknown."""
    words = listed(text)
    is_compared = all(map(is_comparable, words))
    if is_compared and typist == "compare":
        return f"use --strategies {shlex.quote(text)}"
    if is_compared and len(words) > 1 and typist == "command":
        return f"use mpitrain compare --strategies {shlex.quote(text)}, which trains with each in turn"
    if len(words) > 1:
        return ""
    if text.lower() in GPU_LIBRARIES:
        line = written("device", "cuda", typist)
        return line and f"use {line}, which computes with CuPy and sends by NCCL"
    word = text if options_taking(text) else text.lower()
    if word in CATALOGUE["gossip"] and not options_taking(word):
        word = f"sgp(graph={word})"  # unlike dpsgd, it takes every graph
    lines = " or ".join(filter(None, (written(option, word, typist) for option in options_taking(word))))
    return lines and f"use {lines}"


def written(option: str, value: object, typist: Typist) -> str:
    """Return an option with a value as the typist must write it; "" if there is no way to give it there."""
    if typist == "program":
        return IN_A_PROGRAM.get(option, "").format(value)
    if typist == "torch":
        return f"{option}={value!r}" if option in IN_A_TORCH_LOOP else ""
    return f"{flag(option)} {shlex.quote(str(value))}"


def check_placed(values: Mapping[str, object], typist: Typist) -> None:
    """Raise `UsageError` for the first value, given by its option's name, that is known to belong elsewhere."""
    for option, value in values.items():
        if isinstance(value, str) and not _may_take(option, value) and (remedy := remedy_for(value, typist)):
            typed = f"{option}={value!r}" if typist in ("program", "torch") else f"{flag(option)} {value}"
            expected = KINDS_OF_VALUES.get(option) or f"one of {', '.join(VALUES[option])}"
            raise UsageError(f"{typed}: expected {expected}; {remedy}")


def _may_take(option: str, text: str) -> bool:
    """Return whether a text is a single word of this option, or a file, whose name may have a comma."""
    if len(listed(text)) > 1:
        return os.path.exists(own_file(text) or "")
    return option in options_taking(text) or own_file(text) is not None
