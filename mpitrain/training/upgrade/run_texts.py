"""The text by which formats 2 to 7 know the run of a program, and how it is compared with a run of today.

    data disc (checksum 43620794)
    a network of 106 parameters (d1596797)
    AdamW(betas=(0.9, 0.999), eps=1e-08, weight_decay=0.05), lr 0.03, clip inf
    global batch 100, seed 0, fp32

The network's checksum is that of a text with all plain attributes of its layers. To get it again, we must leave out
those that the layers have gained since. Ours have gained all that `ATTRIBUTES` lacks, unless a program has set it;
those of a program's own have gained none, unless it has changed. We try these exceptions, the fewest first.
"""

import hashlib
import math
import re
from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, islice
from typing import Any, NamedTuple

from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.container import Container, descendants
from mpitrain.nn.layer import Layer, described, is_plain
from mpitrain.nn.layers.attention import Attention
from mpitrain.training.description.changes import Change
from mpitrain.training.description.options import OPTIONS
from mpitrain.training.description.run import FOLLOWING_THE_MESH, Description

ATTRIBUTES = {
    "Activation": "in_place",
    "Attention": "adapter each biased scale queries_a_key width heads causal rotary with_bias",
    "AveragePool2d": "window",
    "BatchNorm": "channels epsilon momentum",
    "Branches": "join",
    "ConvTranspose2d": "output_padding",
    "Convolution": "window inputs outputs groups bias",
    "DLRM": "tables",
    "Dropout": "p level",
    "Embedding": "count width padding",
    "GroupNorm": "groups channels eps",
    "LayerNorm": "with_bias width eps",
    "LearnedPositions": "longest width",
    "Linear": "adapter inputs outputs bias transposed activation",
    "MaxPool2d": "window",
    "MixtureOfExperts": "width hidden experts per_token balance activation",
    "Pretrained": "always_frozen notes",
    "Recurrent": "inputs hidden last",
    "Subsample": "outputs",
    "WeightNormConv1d": "channels kernel groups",
}
"""The attributes that each of our layers had in format 7, besides those of its bases. This table never changes."""

MOST_TRIES = 2000
"""How many sets of exceptions are tried."""


class Built(NamedTuple):
    """What such a text says of a run, and its description does not."""

    model: Layer
    optimiser: object
    groups: Sequence[Sequence[Any]]


def text_changes(text: str, run: Description, built: Built) -> Iterator[Change]:
    """Yield what differs between the run of a stored text and this one."""
    was, now = _statements(text), _statements(_text_of(run, built))
    if is_network_of(text, built.model):
        del was["a network"], now["a network"]
    if run.options.lr is None:  # a function, which is asked only for the step that is due
        was["lr"] = now["lr"]
    if {was.get("precision"), now["precision"]} <= set(OPTIONS["precision"].interchangeable):
        was["precision"] = now["precision"]
    for name in was | now:
        old, new = was.get(name), now.get(name)
        if old != new and not (name.startswith("setting") and None in (old, new)):
            yield Change(old or f"no {name}", new or f"no {name}", allowed=name in ("lr", "clip"))


def _text_of(run: Description, built: Built) -> str:
    options, frozen = run.options, run.learners[0].frozen
    count = sum(math.prod(parameter.shape) for parameter in built.model.parameters())
    lines = [
        f"data {options.data} (checksum 0)",
        f"a network of {count} parameters ({_digest(_as_text(built.model, ()))})",
        f"{described(built.optimiser)}, lr {options.lr or 0:g}, clip {options.clip or math.inf:g}",
        f"global batch {options.global_batch or 0}, seed {options.seed}, {options.precision}",
    ]
    lines += [f"{len(frozen)} frozen parameters ({_digest(repr(list(frozen)))})"] * bool(frozen)
    lines += [f"reproducible in {options.parts} parts"] * bool(options.parts)
    lines += [f"groups {[tuple(group) for group in built.groups]}"] * bool(built.groups)
    return "".join(f"{line}\n" for line in lines)


STATEMENTS = {
    "data": r"\A(?s:(data .*)) \(checksum \w+\)$",
    "a network": r"^(a network of .*)$",
    "optimiser": r"^(\w+)\(.*\), lr ",
    "lr": r"\), (lr \S+), clip",
    "clip": r", (clip (?!0$|inf$)\S+)$",
    "global batch": r"^(global batch \d+)",
    "seed": r"^global batch \d+, (seed \S+),",
    "precision": r"^global batch .*, (\w+)$",
    "frozen parameters": r"^(\d+ frozen parameters .*)$",
    "reproducible parts": r"^(reproducible in .*)$",
    "groups": r"^(groups .*)$",
}


def _statements(text: str) -> dict[str, str]:
    """Return the things that a text says, by name. Each setting of the optimiser is one of them."""
    found = {name: said[1] for name, pattern in STATEMENTS.items() if (said := re.search(pattern, text, re.MULTILINE))}
    settings = "".join(re.findall(r"^\w+\((.*)\), lr ", text, re.MULTILINE))
    for setting in re.split(r", (?=\w+=)", settings):
        if (name := setting.partition("=")[0]) not in FOLLOWING_THE_MESH:
            found[f"setting {name}"] = setting
    return found


def is_network_of(text: str, model: Layer) -> bool:
    """Return whether a stored text has the checksum of this network, or of it without some gained attributes."""
    layers = [layer for _, layer in descendants(model)]
    doubtful = {(type(layer), name) for layer in layers for name in _attributes(layer) if not _is_old(layer, name)}
    names = sorted({(is_ours(kind), name) for kind, name in doubtful})
    # An attribute comes to one class, or through a base to all that have it.
    sets = [{pair for pair in doubtful if (is_ours(pair[0]), pair[1]) == name} for name in names]
    sets += [{pair} for pair in sorted(doubtful, key=repr) if not is_ours(pair[0]) and {pair} not in sets]
    tries = (set().union(*some) for count in range(len(sets) + 1) for some in combinations(sets, count))
    return any(f"parameters ({_digest(_as_text(model, some))})" in text for some in islice(tries, MOST_TRIES))


def _as_text(layer: Layer, exceptions: Collection[tuple[type, str]]) -> str:
    """Return the `repr` that a layer had in format 7, with `exceptions` for some attributes of some classes."""
    if not is_ours(type(layer).__repr__):  # a program's own text may hold ours, of this layer and of those in it
        text = repr(layer)
        for _, one in descendants(layer):
            text = text.replace(described(one), _first_line(one, exceptions))
        return text
    lines = [_first_line(layer, exceptions)]
    if isinstance(layer, Container):
        lines += [
            f"{name}: {_as_text(one, exceptions)}".replace("\n", "\n    ") for name, one in layer.children().items()
        ]
        lines += [f"{user} is {owner}" for user, owner in layer.ties.items()]
    return "\n    ".join(lines)


def _first_line(layer: Layer, exceptions: Collection[tuple[type, str]]) -> str:
    """Return what `described` gave for a layer in format 7."""
    kind = type(layer)
    kept = [
        f"{name}={value!r}"
        for name, value in _attributes(layer).items()
        if _is_old(layer, name) or is_ours(kind) == ((kind, name) in exceptions)
    ]
    return f"{kind.__name__}({', '.join(kept)})"


def _attributes(layer: Layer) -> dict[str, Any]:
    found = vars(layer)
    if isinstance(layer, Attention) and (adapter := layer.parts["qkv"].adapter):  # the attention itself had it
        found = found | {"adapter": adapter}
    return {name: value for name, value in found.items() if name[0] != "_" and name != "path" and is_plain(value)}


def _is_old(layer: Layer, name: str) -> bool:
    """Return whether one of our classes has given a layer this attribute in format 7."""
    return any(name in ATTRIBUTES.get(base.__name__, "").split() for base in type(layer).__mro__ if is_ours(base))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
