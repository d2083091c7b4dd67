"""Parameters chosen by patterns of their names, to freeze them or to give them settings; and those of experts.

    encoder          the layer of that path, with all parameters in it
    *.bias           shell wildcards: * is any text, ? one character, [12] one of these
    !head            takes parameters out again; as the first pattern: all but these. Later patterns win

A tied parameter is chosen by any of its names.
"""

from collections.abc import Collection, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined, leaves, owners_of
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer


def select(model: Layer, patterns: str | Sequence[str], option: str, start: Collection[str] = ()) -> frozenset[str]:
    """Return the names of the parameters that the patterns choose, after those of the `start`.

    Raise `UsageError`, which names the `option`, for a pattern that matches nothing.
    """
    names = {parameter.name: parameter.name for parameter in model.parameters()} | owners_of(model)
    chosen = set(start)
    for number, given in enumerate([patterns] if isinstance(patterns, str) else patterns):
        pattern = given.removeprefix("!")
        found = {
            owner for name, owner in names.items() if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
        }
        if not found:
            tops = list(dict.fromkeys(name.partition(".")[0] for name in names))
            near = get_close_matches(pattern.rstrip(".*"), [*tops, *names], 1)
            remedy = f"did you mean {near[0]}?" if near else f"the model has {', '.join(tops) or 'none'}"
            raise UsageError(
                f"{option} {given}: matches no parameter, expected a name or a pattern; {remedy}", agreed=True
            )
        if number == 0 and pattern != given:
            chosen = set(names.values())  # "!head" alone means all but the head
        chosen = chosen | found if pattern == given else chosen - found
    return frozenset(chosen)


def frozen_parameters(model: Layer, freeze: Sequence[str]) -> frozenset[str]:
    """Return the names of the parameters that the network or its parts declare as frozen, after a trainer's `freeze`.

    Raise `UsageError` if nothing is left to learn.
    """
    parts = [(path, part) for path, part in descendants(model) if part.always_frozen or part.constant_layers]
    if not (parts or freeze):
        return frozenset()
    owners = owners_of(model)
    declared = [
        joined(path, name) for path, part in parts if path for name in select(part, part.always_frozen, "freeze")
    ]
    frozen = select(model, [*model.always_frozen, *freeze], "freeze", {owners.get(name, name) for name in declared})
    for layer in (joined(path, name) for path, part in parts for name in part.constant_layers):
        constant = select(model, layer, "freeze")
        if shared := sorted(name for name in constant - frozen if not name.startswith(f"{layer}.")):
            raise UsageError(
                f"freeze: {shared[0]} would learn, expected it frozen, since the {layer} shares it; train it without "
                f"LoRA, or omit that exception",
                agreed=True,
            )
        frozen |= constant
    if len(frozen) == len(model.parameters()):
        last = model.parameters()[-1].name.partition(".")[0]
        raise UsageError(
            f"freeze: all parameters are frozen, expected some that learn; add an exception, such as '!{last}'",
            agreed=True,
        )
    return frozen


def mixtures(model: Layer) -> dict[str, Any]:
    """Return the network's mixtures of experts by path."""
    return {path: layer for path, layer in leaves(model) if declaration_of(layer).role == "experts"}


def experts_in(model: Layer) -> set[str]:
    """Return the names of the parameters of all experts that ranks can share."""
    return {name for path, layer in mixtures(model).items() for row in _names_by_expert(path, layer) for name in row}


def unevenly_frozen(model: Layer, frozen: Collection[str]) -> str:
    """Return the path of a mixture whose experts are frozen differently, or "". Some ranks would skip its backward."""
    for path, layer in mixtures(model).items():
        if len({tuple(name in frozen for name in row) for row in _names_by_expert(path, layer)}) > 1:
            return path or "the model"
    return ""


def _names_by_expert(path: str, layer: Any) -> list[list[str]]:
    """Return the names of the parameters of each expert. A subclass that stays whole has none."""
    if declaration_of(layer).cut != "experts":
        return []
    return [[joined(path, one.name) for one in layer.parameters_of(number)] for number in range(layer.experts)]
