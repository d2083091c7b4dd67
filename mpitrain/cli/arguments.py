"""Arguments that several commands take: algorithms, numbers of ranks, sizes, and a file for a picture."""

import os
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from importlib.util import find_spec
from math import prod
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.base.messages.sizes import parse_size
from mpitrain.cli.parser import say
from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import Algorithm, Opaque, sides_of
from mpitrain.collectives.catalogue import CATALOGUE, collectives_of, find, full_name, listed, own_file
from mpitrain.collectives.graphs import graph_of, is_graph_file
from mpitrain.collectives.step_table import table_of
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.training.command.flags import Whole
from mpitrain.training.description.options import BANDWIDTH_HELP, LATENCY_HELP

Ranks = Annotated[Whole, Parameter(name=["-n", "--ranks"], alias="-np")]

Latency = Annotated[str | None, Parameter(help=LATENCY_HELP)]
Bandwidth = Annotated[str | None, Parameter(help=BANDWIDTH_HELP)]

SEVERAL = Parameter(consume_multiple=(1, None), negative="", show_default=" ".join)
Sizes = Annotated[tuple[str, ...], SEVERAL]

NO_COLLECTIVES = ("pipeline", "sequence", "space", "shard")

ONE_PARTNER = "one_peer_exponential"
"""The graph of `--strategy gossip`: beside other algorithms and in a picture, the word gossip stands for it."""


def algorithms(collective: str, names: str | None) -> Mapping[str, Algorithm | Opaque]:
    """Those of a collective that are named; `all`, and no name: all of the catalogue."""
    if collective not in CATALOGUE:
        raise UsageError(f"no collective {collective!r}: expected one of {', '.join(CATALOGUE)}")
    found: dict[str, Algorithm | Opaque] = {}
    for name in listed(names or "all"):
        found |= CATALOGUE[collective] if name == "all" else {full_name(name): find_typed(collective, name)}
    return found


def find_typed(collective: str, name: str) -> Algorithm | Opaque:
    """Return the algorithm of this name. If it names or is for another collective, the error says what to type."""
    if name in CATALOGUE:
        remedy = f"name it by itself, right after the command, as in mpitrain draw {name}"
        raise UsageError(f"--algorithm {name}: expected an algorithm, found a collective; {remedy}")
    if (own_file(name) or "").lower().endswith(".xml") and (of := collectives_of(name)) and collective not in of:
        remedy = f"type `{of[0]} --algorithm {name}` after the command"
        raise UsageError(f"{name} is for {of[0]}, not for {collective}: {remedy}")
    return find(collective, name)


def with_steps(found: Algorithm | Opaque, purpose: str) -> Algorithm:
    """Return an algorithm whose steps are needed for a `purpose`, such as "draw". Raise for the MPI library's."""
    if isinstance(found, Opaque):
        raise ScheduleError(f"{found}: the MPI library does not show its steps, so there is nothing to {purpose}")
    return found


def _respelled(word: str) -> str:
    """Return a collective or an algorithm in our spelling: `all-reduce`, `Ring`. Any other word is unchanged."""
    lower = word.lower().replace("-", "_")
    spellings = (lower, lower.replace("_", ""), lower.removesuffix("_allreduce"), lower.replace("broadcast", "bcast"))
    names = (one for one in spellings if one.isidentifier() and (one in CATALOGUE or collectives_of(one)))
    if os.path.exists(word) or (name := next(names, word)) == word:
        return word
    say(f"{word} means {name}")
    return name


def spelled_words(typed: Iterable[str | None], algorithm: str | None) -> tuple[list[str], list[str]]:
    """Return the names among the arguments without an option, with their collective first; and those of --algorithm."""
    words = [_respelled(name) for word in typed if word for name in listed(word)]
    named = [*map(_respelled, listed(algorithm))] if algorithm else []
    if not words and any(name in CATALOGUE for name in named):
        say(f"--algorithm {algorithm} means {' '.join(named)}, without --algorithm")
        words, named = named, []
    if words and words[0] not in CATALOGUE:
        words.sort(key=lambda word: word == "gossip" or word not in CATALOGUE)
    return words, named


def split_words(words: list[str], named: list[str], topology: str | None) -> tuple[str | None, list[str]]:
    """Return the collective, and the names of the algorithms. The collective is None if each name says its own.

    `words` are the arguments without an option, and `named` those of --algorithm.
    """
    first, *rest = words or ["gossip" if topology else "allreduce"]
    is_beside_others = first == "gossip" and any(of and "gossip" not in of for of in map(collectives_of, rest))
    if first not in (*CATALOGUE, *NO_COLLECTIVES) or is_beside_others:
        collective, names = None, [*words, *named]
    else:
        collective, names = first, [*rest, *named]
    if topology and collective == "gossip":
        return collective, [*names, *listed(topology)]
    if topology and "gossip" not in words:
        raise UsageError(f"--topology {topology}: only a gossip has one; add the word gossip, as in draw ring gossip")
    return collective, names


def by_collective(
    names: Sequence[str], topology: str | None, everywhere: bool = False, says: bool = True
) -> list[tuple[str, str]]:
    """Return the collective and the algorithm that each name means by itself, such as `tree.bcast` or `gossip`.

    A name of several collectives means the allreduce if there is one, and a note `says` so; or all, if `everywhere`.
    """
    pairs: list[tuple[str, str]] = []
    assumed: list[str] = []
    for name in names:
        stem, _, last = name.rpartition(".")
        if name == "gossip":
            pairs.append(("gossip", topology or ONE_PARTNER))
        elif last in CATALOGUE:
            pairs.append((last, stem or "all"))
        else:
            found = ["gossip"] if is_graph_file(name) else collectives_of(name)
            says = says and bool(found)  # else the error is the only line
            if "allreduce" in found and len(found) > 1 and not everywhere:
                found, assumed = ["allreduce"], [*assumed, name]
            pairs += [(collective, name) for collective in found or ["allreduce"]]
    if assumed and says:
        say(f"{' '.join(assumed)} means allreduce {' '.join(assumed)}; for another collective, name that first")
    return pairs


def asked_for(
    typed: Iterable[str | None], algorithm: str | None, topology: str | None = None, everywhere: bool = False
) -> dict[str | None, str | None]:
    """Return the collectives that a command's arguments name, each with its algorithms as --algorithm takes them.

    None stands for what they leave open. For `everywhere`, see `by_collective`.
    """
    words, named = spelled_words(typed, algorithm)
    is_mistyped = len(words) == 1 and words[0].isidentifier() and get_close_matches(words[0], CATALOGUE, 1, 0.8)
    if topology is not None and (named or (is_mistyped and words != ["gossip"])):
        other = f"--algorithm {algorithm}" if named else words[0]
        raise UsageError(f"--topology {topology}: it is the graph of a gossip, expected none with {other}")
    if topology is None and (not words or is_mistyped):
        return {words[0] if words else None: ",".join(named) or None}
    collective, names = split_words(words, named, topology)
    if topology is None and not named and all(word in CATALOGUE for word in words):
        return dict.fromkeys(words)
    if collective is not None:
        return {collective: ",".join(names) or None}
    pairs = by_collective(names, topology, everywhere)
    return {of: ",".join(name for other, name in pairs if other == of) for of, _ in pairs}


def one_collective(typed: Iterable[str | None], algorithm: str | None) -> tuple[str, str | None]:
    """Return the only collective that `asked_for` finds, by default allreduce, and its algorithms."""
    (collective, names), *others = (asked := asked_for(typed, algorithm)).items()
    if others:
        raise UsageError(f"expected algorithms of one collective, found {', '.join(map(str, asked))}; name one first")
    return collective or "allreduce", names


def own_size(algorithm: Algorithm | Opaque) -> int | None:
    """Return the only number of ranks that an algorithm is for: that of its table of steps, graph or `sides`."""
    table, sides = table_of(algorithm) or graph_of(algorithm), sides_of(algorithm)
    return table.size if table else prod(sides) if sides else None


def ranks_for(found: Iterable[Algorithm | Opaque], ranks: int | None, default: int) -> int:
    """Return the `ranks` that were given; else the first `own_size`; else `default`."""
    if ranks is not None:
        return ranks
    return next(filter(None, map(own_size, found)), default)


def check_ranks(ranks: int, most: int) -> None:
    if not 1 <= ranks <= most:
        raise UsageError(f"--ranks {ranks}: expected 1 to {most}")


def check_at_least(option: str, value: int | None, least: int = 1) -> None:
    """Raise `UsageError` if an option is given, and its value is below `least`."""
    if value is not None and value < least:
        raise UsageError(f"{option} {value}: expected {least} or more")


def nbytes_of(text: str, option: str = "--nbytes") -> int:
    """Return the bytes of the size that an option has. Raise `UsageError` if the text is no size."""
    nbytes = parse_size(text)
    if nbytes is None:
        raise UsageError(f"{option} {text}: expected a number of bytes such as 4096, 64K or 100M")
    return nbytes


def sizes_of(texts: Iterable[str]) -> list[int]:
    """Ascending, each once, from texts such as "64K,1M"."""
    return sorted({nbytes_of(text) for several in texts for text in several.split(",")})


def check_picture(path: Path, option: str = "--plot") -> None:
    """Raise `UsageError` if the picture that an option names cannot be drawn."""
    if path.suffix not in (".svg", ".png", ".pdf"):
        raise UsageError(f"{option} {path}: expected a name that ends in .svg, .png or .pdf")
    if find_spec("matplotlib") is None:
        raise UsageError(f'{option}: needs matplotlib: pip install "mpitrain[plot]"')


def ring_of_sequence(algorithm: str | None) -> list[Algorithm]:
    """Return the two collectives whose steps ring attention takes. Raise `UsageError` if another one is named."""
    if algorithm not in (None, "ring"):
        raise UsageError(f"--algorithm {algorithm}: expected ring for sequence, or none")
    return [ring.allgather, ring.reduce_scatter]
