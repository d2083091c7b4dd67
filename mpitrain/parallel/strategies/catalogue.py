"""Every strategy by its name, as --strategy takes it: local, local(every=4), or a class in a file of your own."""

import inspect
import math
import os
import re
import runpy
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from mpitrain.base.messages.spelling import spelled
from mpitrain.base.process.assignments import parameters_of
from mpitrain.base.process.lazy_names import LazyTable
from mpitrain.base.process.ownership import is_ours
from mpitrain.collectives.catalogue import listed
from mpitrain.collectives.graphs import is_graph_file
from mpitrain.collectives.source_lines import in_words, line_raised
from mpitrain.errors import UsageError
from mpitrain.parallel.strategies.strategy import Strategy

if TYPE_CHECKING:
    from mpitrain.parallel.compressors import Compressor

STRATEGIES = LazyTable[type[Strategy]](
    sync="parallel.strategies.data_parallel:DataParallel",
    local="parallel.strategies.local:LocalSGD",
    diloco="parallel.strategies.diloco:DiLoCo",
    gossip="parallel.strategies.gossip:CorrectedGossip",
    dpsgd="parallel.strategies.dpsgd:DPSGD",
    sgp="parallel.strategies.sgp:SGP",
    tracking="parallel.strategies.tracking:GradientTracking",
    d2="parallel.strategies.d2:ExactDiffusion",
    quasi_global="parallel.strategies.quasi_global:QuasiGlobalMomentum",
    relaysum="parallel.strategies.relaysum:RelaySum",
    adpsgd="parallel.strategies.adpsgd:ADPSGD",
    server="parallel.strategies.server:ParameterServer",
    median="parallel.strategies.robust:Median",
    trimmed_mean="parallel.strategies.robust:TrimmedMean",
)

COMPRESSED = LazyTable[type[Strategy]](
    sync="parallel.strategies.compressed:CompressedGradients",
    local="parallel.strategies.local:LocalSGD",
    diloco="parallel.strategies.diloco:DiLoCo",
    gossip="parallel.strategies.choco:ChocoSGD",
    dpsgd="parallel.strategies.choco:ChocoSGD",
)
"""What they are with --compress; others cannot."""

WITH_TOPK = LazyTable[type[Strategy]](diloco="parallel.strategies.sparse_loco:SparseLoCo")
"""The strategies that have a rule of their own with --compress topk."""

COMPRESSORS = LazyTable[type["Compressor"]](
    bf16="parallel.compressors:Half",
    fp16="parallel.compressors:Float16",
    topk="parallel.compressors:TopK",
    qsgd="parallel.compressors:QSGD",
    sign="parallel.compressors:Sign",
    powersgd="parallel.compressors:PowerSGD",
)
"""The compressors by their names in --compress."""

NOT_THEIRS = ("seed", "algorithm", "bucket_bytes")
"""Options that the run has, and gives to its strategy."""

TRUTHS = {"true": True, "false": False, "1": True, "0": False}


def strategy_named(text: str, compress: str | None = None) -> partial[Strategy]:
    """Look up a strategy by the text that --strategy takes.

    Args:
        text: A name such as `local`, a name with parameters such as `local(every=4)`, or a file such as `my.py` or
            `my.py:Mine`.
        compress: A compressor, as --compress takes it, or None.

    Returns:
        The strategy's class with these parameters filled in, for the `strategy` argument of `Trainer`.

    Raises:
        UsageError: If a name, a parameter or the file is wrong, or the strategy cannot compress.
    """
    name, given = _parts("strategy", text)
    kinds: Mapping[str, type[Strategy]] = STRATEGIES
    compressor = None if compress is None else compressor_named(compress)
    if ".py" in name:
        kinds = {name: _own(name)}
        if compressor is not None and "compress" not in inspect.signature(kinds[name]).parameters:
            raise UsageError(
                f"{spelled('compress', compress)}: expected none with {name}, which does not take `compress`"
            )
    elif compressor is not None:
        if name in STRATEGIES and name not in COMPRESSED:
            raise UsageError(
                f"{spelled('compress', compress)}: expected none with {spelled('strategy', name)}; "
                f"{_several(COMPRESSED)} can"
            )
        from mpitrain.parallel.compressors import TopK

        kinds = WITH_TOPK if name in WITH_TOPK and compressor.func is TopK else COMPRESSED
        if name == "sync" and compressor.func.of_updates:  # type: ignore[attr-defined]
            name = "local"
            given |= {"every": "1"}
    kind = _kind("strategy", name, kinds)
    options = _options("strategy", text, kind, given)
    return partial(kind, **options, **({} if compressor is None else {"compress": compressor}))


def takes_topology(text: str) -> bool:
    """Return whether the text of a strategy leaves its graph to --topology. Another word, such as `ring`, does not."""
    name, given = _parts("strategy", text)
    with suppress(UsageError):
        return "graph" not in given and "graph" in parameters_of(strategy_named(name))
    return False


def without_graph_file(text: str) -> tuple[str, str | None]:
    """Take `graph=edges.txt` out of a strategy's text, and return both. As --topology, its run keeps a copy of it."""
    name, given = _parts("strategy", text)
    if name not in STRATEGIES or not is_graph_file(given.get("graph", "")):
        return text, None
    file = given.pop("graph")
    return f"{name}({', '.join(map('='.join, given.items()))})" if given else name, file


def compressor_named(text: str) -> "partial[Compressor]":
    """Look up a compressor by the text that --compress takes. Raise `UsageError` if the text is wrong."""
    name, given = _parts("compress", text)
    kind = _kind("compress", name, COMPRESSORS)
    return partial(kind, **_options("compress", text, kind, given))


def _parts(option: str, text: str) -> tuple[str, dict[str, str]]:
    """From `dpsgd(graph=ring, average=10)`."""
    written = re.fullmatch(r"([^()]+)(?:\((.*)\))?", text.strip())
    pairs = [part.partition("=") for part in listed(written[2])] if written and written[2] else []
    if written is None or not all(name and number for name, _, number in pairs):
        raise UsageError(f"{spelled(option, text)}: expected a name, or a name and parameters such as local(every=8)")
    return written[1], {name.strip(): value.strip() for name, _, value in pairs}


def _kind(option: str, name: str, kinds: Mapping[str, Any]) -> Any:
    if name not in kinds:
        raise UsageError(f"{spelled(option, name)}: expected {_several(kinds)}")
    return kinds[name]


def _several(names: Mapping[str, Any]) -> str:
    *first, last = names
    return f"{', '.join(first)} or {last}" if first else last


def _options(option: str, text: str, maker: Callable[..., Any], given: Mapping[str, str]) -> dict[str, Any]:
    """Each of the type that its default has."""
    known: dict[str, Any] = {
        name: parameter.default for name, parameter in inspect.signature(maker).parameters.items()
        if isinstance(parameter.default, int | float | str) and name not in NOT_THEIRS
    }  # fmt: skip
    found: dict[str, Any] = {}
    for name, value in given.items():
        if name not in known:
            has = f"it has {', '.join(known)}" if known else "it has no parameters"
            raise UsageError(f"{spelled(option, text)}: unknown parameter {name!r}: {has}")
        default: Any = known[name]
        kind = type(default)
        try:
            number = found[name] = TRUTHS[value.lower()] if kind is bool else kind(value)
        except (ValueError, KeyError):
            expected = "true or false" if kind is bool else f"a number such as {default}"
            raise UsageError(f"{spelled(option, text)}: {name}={value}: expected {expected}") from None
        if kind is str or not is_ours(inspect.getattr_static(maker, "__init__")):  # only our defaults show a range
            continue
        least = 1 if kind is int and default else 0
        most = 1 if kind is float and default < 1 else math.inf
        if not least <= number <= most:
            expected = f"{least} or more" if math.isinf(most) else f"{least} to {most}"
            raise UsageError(f"{spelled(option, text)}: {name}={value}: expected {expected}")
    return found


def _own(name: str) -> type[Strategy]:
    """The strategy in a file, such as my.py, or my.py:Mine if it has several."""
    path, _, wanted = os.path.expanduser(name).partition(":")
    try:
        content = runpy.run_path(path, run_name="own_strategy")
    except OSError as error:
        raise UsageError(f"{spelled('strategy', path)}: cannot be read: {error.strerror}") from None
    except Exception as error:
        where = line_raised(error.__traceback__, path) or path
        raise UsageError(f"{spelled('strategy', where)}: {in_words(error)}") from error
    found = {
        key: kind for key, kind in content.items()
        if isinstance(kind, type) and issubclass(kind, Strategy) and kind.__module__ == "own_strategy"
    }  # fmt: skip
    if wanted and wanted in found:
        return _made_as_ours(path, found[wanted])
    if len(found) != 1 or wanted:
        names = _several({f"{path}:{key}": 0 for key in found}) if found else "a subclass of mpitrain.parallel.Strategy"
        raise UsageError(f"{spelled('strategy', name)}: expected {names}")
    return _made_as_ours(path, next(iter(found.values())))


def _made_as_ours(path: str, kind: type[Strategy]) -> type[Strategy]:
    """`UsageError` if the trainer cannot make one."""
    try:
        inspect.signature(kind).bind("world", "layout", "updating", seed=0, dtype="float32")
    except TypeError as error:
        raise UsageError(
            f"{spelled('strategy', path)}: {kind.__name__}.__init__: {error}: expected the arguments (world, layout, "
            f"updating, *, seed, dtype); parameters of its own have names and defaults, as in examples/own_strategy.py"
        ) from None
    return kind
