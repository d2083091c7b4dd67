"""A network from a TOML file, or by the name of one that comes with mpitrain (`presets/`).

topology = "nodes"                              # flat, nodes, torus, fat_tree, dragonfly or graph
ranks_per_node = 4
near = { alpha = "0.5 us", beta = "50 GB/s" }   # within a node
far = { alpha = "2 us", beta = "25 Gb/s" }      # between nodes
gamma = "20 GB/s"                               # reduced
speed = "50 Gflop/s"                            # of a rank
eager = "64 KiB"                                # longer messages wait for their receiver

[[straggler]]
ranks = [3]
slowdown = 1.5

[[fault]]
crash = 7
at = "2 ms"
"""

import codecs
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any

from mpitrain.base.files import parsing, read_json, toml
from mpitrain.errors import UsageError
from mpitrain.interconnect.faults import ANY, Fault, Straggler
from mpitrain.interconnect.graph import Cable
from mpitrain.interconnect.network import Network
from mpitrain.interconnect.units import MOST, bandwidth, flops, latency, nbytes, seconds, seconds_a_byte

Parser = Callable[[str, Any], Any]

SPOKEN: Mapping[str, tuple[str, Parser]] = {"latency": ("alpha", latency), "bandwidth": ("beta", bandwidth)}
"""The keys that may stand for alpha and beta, always with a unit."""

GAMMA = "20 GB/s"
"""How fast a rank sums, unless a file says so: as in the preset flat."""


def read(given: str | Path, option: str = "--network") -> Network:
    """Read a `Network` from a file or a preset, and return it.

    Args:
        given: a TOML file, a file of `mpitrain calibrate`, the name of a preset such as "cluster", or
            "flat(latency=5ms, bandwidth=100Mb/s)".
        option: the option that error messages name.

    Raises:
        UsageError: the file cannot be read, or describes no interconnect.
    """
    if costs := _costs_in(str(given)):
        try:
            wire = _parsed("", costs, {}, WIRE)
        except UsageError as error:
            raise UsageError(f"{option} {given}: {error}") from None
        flat = read("flat")
        usual = flat.route(0, 1)
        return Network.flat(wire.get("alpha", usual.alpha), wire.get("beta", usual.beta), flat.gamma, name=str(given))
    path = Path(os.path.expanduser(given))
    preset = files("mpitrain.interconnect") / "presets" / f"{given}.toml"
    if not path.suffix and not os.path.exists(path):
        if str(given) not in presets():
            raise UsageError(f"{option} {given}: expected a TOML file, or one of {', '.join(presets())}")
        content = preset.read_bytes()
    else:
        try:
            content = path.read_bytes()
        except OSError as error:
            raise UsageError(f"{option} {given}: {error.strerror}; expected a TOML file") from None
    content = content.removeprefix(codecs.BOM_UTF8)
    if content.lstrip().startswith(b"{") or path.suffix == ".json":
        with parsing(
            f"{option} {given}: no calibration", "expected one, or an interconnect in TOML", LookupError, TypeError
        ):
            table = dict(read_json(content)["places"][-1]["flat"])  # that of the last `mpitrain calibrate`
    else:
        table = toml(content, f"{option} {given}: not TOML", "expected an interconnect in TOML")
    try:
        network = _network(table)
    except (UsageError, ValueError) as error:
        raise UsageError(f"{option} {given}: {error}") from None
    return replace(network, name=network.name or path.stem)


def network_name(network: str | None, latency: str | None, bandwidth: str | None) -> str | None:
    """Return what `read` takes for the options --network, --latency and --bandwidth. `UsageError` if one is wrong."""
    typed = {key: text for key, text in (("latency", latency), ("bandwidth", bandwidth)) if text is not None}
    for key, text in typed.items():
        SPOKEN[key][1](f"--{key}", text)
        if network not in (None, "flat") and not _costs_in(str(network)):
            raise UsageError(
                f"--{key} and --network {network}: expected one or the other, since --{key} describes a flat "
                f"interconnect; use --network flat, or write {key} into the interconnect's file"
            )
    if not typed:
        return network
    costs = _costs_in(network or "") | typed  # a run that continues has stored some
    return f"flat({', '.join(f'{key}={text.strip()}' for key, text in costs.items())})"


def _costs_in(name: str) -> dict[str, str]:
    """Return the values in a name such as "flat(latency=5ms)"; none for any other name."""
    found = re.fullmatch(r"flat\((.+)\)", name, re.DOTALL)
    pairs = [part.partition("=") for part in found[1].split(",")] if found else []
    return {key.strip(): text for key, _, text in pairs}


def presets() -> list[str]:
    """The names of those that come with mpitrain."""
    folder = files("mpitrain.interconnect") / "presets"
    return sorted(entry.name.removesuffix(".toml") for entry in folder.iterdir() if entry.name.endswith(".toml"))


def _network(table: dict[str, Any]) -> Network:
    """`UsageError` or `ValueError` for what is wrong with it."""
    topology = table.pop("topology", "flat")
    if topology not in list(TOPOLOGIES):  # which needs no hash: it may be a table
        raise UsageError(f"topology = {topology!r}: expected one of {', '.join(TOPOLOGIES)}")
    make, needed, optional = TOPOLOGIES[topology]
    values = _parsed("", {"gamma": GAMMA} | table, needed | {"gamma": seconds_a_byte}, optional | OTHERS)
    return make(**{SEVERAL.get(name, name): value for name, value in values.items()})


def _parsed(
    where: str, table: Mapping[str, Any], needed: Mapping[str, Parser], optional: Mapping[str, Parser]
) -> dict[str, Any]:
    """The values of a table that has all that is needed and nothing that is unknown."""
    known = {**needed, **optional}
    table = dict(table)
    for name, (key, parser) in SPOKEN.items():
        if name in table and key in known:
            if key in table:
                raise UsageError(f"{where}{name} and {key} are the same: expected one of them")
            table[key] = parser(where + name, table.pop(name))
    for name in table:
        if name not in known:
            raise UsageError(f"{where}{name} is unknown: expected one of {', '.join(known)}")
    for name in needed:
        if name not in table:
            raise UsageError(f"{where}{name} is missing")
    return {name: known[name](where + name, value) for name, value in table.items()}


def _checking(expected: str, fits: Callable[[Any], object]) -> Parser:
    """Return a parser that takes a value as it is if it `fits`, and else says what is `expected`."""

    def parse(name: str, value: Any) -> Any:
        if not fits(value):
            raise UsageError(f"{name} = {value!r}: expected {expected}")
        return value

    return parse


_whole = _checking("a whole number", lambda value: type(value) is int and abs(value) <= MOST)
_number = _checking("a number", lambda value: type(value) in (int, float) and abs(value) < MOST)
_text = _checking("text", lambda value: isinstance(value, str))
_truth = _checking("true or false", lambda value: isinstance(value, bool))
_vertex = _checking("a rank, or the name of a switch", lambda value: type(value) in (int, str))
_switch = _checking(
    'a name in printable characters, such as "leaf 1"',
    lambda value: isinstance(value, str) and value.isprintable() and value.strip(),
)


def _several(parser: Parser) -> Parser:
    def parse_all(name: str, value: Any) -> tuple[Any, ...]:
        if not isinstance(value, list):
            raise UsageError(f"{name} = {value!r}: expected a list")
        return tuple(parser(name, item) for item in value)

    return parse_all


def _wire(name: str, value: Any) -> tuple[float, float]:
    if not isinstance(value, dict):
        raise UsageError(f'{name} = {value!r}: expected a table such as {{ alpha = "2 us", beta = "25 Gb/s" }}')
    wire = _parsed(f"{name}.", value, WIRE, {})
    return wire["alpha"], wire["beta"]


def _speeds(name: str, value: Any) -> dict[int, float]:
    if not isinstance(value, dict) or not all(re.fullmatch(r"\d{1,9}", rank) for rank in value):
        raise UsageError(f"{name} = {value!r}: expected a factor for some ranks, such as {{ 3 = 0.5 }}")
    return {int(rank): _number(f"{name}.{rank}", factor) for rank, factor in value.items()}


def _stragglers(name: str, value: Any) -> tuple[Straggler, ...]:
    return tuple(
        Straggler(**_parsed(f"{name}.", table, {"slowdown": _number}, STRAGGLER)) for table in _tables(name, value)
    )


def _faults(name: str, value: Any) -> tuple[Fault, ...]:
    return tuple(_fault(f"{name}.", table) for table in _tables(name, value))


def _fault(where: str, table: Mapping[str, Any]) -> Fault:
    kinds = [kind for kind in FAULTS if kind in table]
    if len(kinds) != 1:
        raise UsageError(f"{where[:-1]}: expected one of {', '.join(FAULTS)}, found {', '.join(kinds) or 'none'}")
    kind = kinds[0]
    if kind == "lose":
        found = _parsed(where, table, {kind: _number}, {"at": _time, "lasting": seconds})
    else:
        found = _parsed(where, table, {kind: _place, "at": _time}, {"lasting": seconds, "factor": _number})
    return Fault(kind, found.pop(kind), **found)  # type: ignore[arg-type]


def _cables(name: str, value: Any) -> tuple[Cable, ...]:
    return tuple(_cable(f"{name} {number}: ", table) for number, table in enumerate(_tables(name, value), 1))


def _cable(where: str, table: Mapping[str, Any]) -> Cable:
    found = _parsed(where, table, {}, CABLE)
    between = found.pop("between", ())
    one_way = [found.pop(end) for end in ("from", "to") if end in found]
    if sorted((len(between), len(one_way))) != [0, 2]:
        raise UsageError(f'{where}expected its two ends, as between = [0, "switch"], or one way as from = 0 and to = 1')
    source, target = between or one_way
    return Cable(source, target, one_way=bool(one_way), **found)


def _place(name: str, value: Any) -> Any:
    """A rank, any, a pair of ranks, or the name of a link."""
    if type(value) is int or value == ANY:
        return value
    if isinstance(value, list) and len(value) >= 2 and all(type(part) in (int, str) for part in value):
        return tuple(value)
    raise UsageError(f'{name} = {value!r}: expected a rank, "any", two ranks, or the name of a link')


def _time(name: str, value: Any) -> Any:
    """Seconds, or a range of them."""
    return _several(seconds)(name, value) if isinstance(value, list) and len(value) == 2 else seconds(name, value)


def _tables(name: str, value: Any) -> Sequence[Mapping[str, Any]]:
    if not isinstance(value, list) or not all(isinstance(table, dict) for table in value):
        raise UsageError(f"{name}: expected [[{name}]] and its values below")
    return value


FAULTS = ("crash", "freeze", "slow", "cut", "lose")

WIRE: Mapping[str, Parser] = {"alpha": seconds, "beta": seconds_a_byte}

CABLE: Mapping[str, Parser] = {"between": _several(_vertex), "from": _vertex, "to": _vertex, **WIRE, "broken": _truth}

STRAGGLER: Mapping[str, Parser] = {"kind": _text, "ranks": _several(_whole), "every": seconds, "lasting": seconds}

TOPOLOGIES: Mapping[str, tuple[Callable[..., Network], dict[str, Parser], dict[str, Parser]]] = {
    "flat": (Network.flat, {**WIRE}, {}),
    "nodes": (
        Network.nodes,
        {"ranks_per_node": _whole, "near": _wire, "far": _wire},
        {"port": seconds_a_byte, "rails": _whole},
    ),
    "torus": (Network.torus, {"shape": _several(_whole), **WIRE}, {"hop": seconds, "link": _cables}),
    "fat_tree": (
        Network.fat_tree,
        {"radix": _several(_whole), **WIRE},
        {"oversubscription": _several(_number), "hop": seconds},
    ),
    "dragonfly": (Network.dragonfly, {"shape": _several(_whole), **WIRE}, {"far": _wire, "link": _cables}),
    "graph": (
        Network.graph,
        {"ranks": _whole, "link": _cables},
        {"switches": _several(_switch), **WIRE, "ranks_per_node": _whole},
    ),
}
"""How each is made, from what it needs and what it may be told."""

OTHERS: dict[str, Parser] = {
    "name": _text,
    "ports": _text,
    "speed": flops,
    "speeds": _speeds,
    "eager": nbytes,
    "rendezvous": seconds,
    "straggler": _stragglers,
    "fault": _faults,
    "gossip_wait": seconds,
}

SEVERAL = {"straggler": "stragglers", "fault": "faults", "link": "links"}
"""What is one table in the file is a list in Python."""
