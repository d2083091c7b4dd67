"""A network in plain values: the path, class, shapes and declared settings of each layer.

A setting is declared if the layer's constructor has a parameter of its name. So a layer may gain other attributes, and
its stored runs still know it.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from mpitrain.base.messages.secrets import without_secrets
from mpitrain.base.process.assignments import constructor_parameters
from mpitrain.base.scalars import native
from mpitrain.nn.container import descendants, joined, leaves
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer, is_plain
from mpitrain.nn.modules.module import Module
from mpitrain.nn.selection import mixtures, unevenly_frozen
from mpitrain.nn.state_in_weights import CHANGING
from mpitrain.world import World


class Component(NamedTuple):
    """A layer or an optimiser: the name of its class, its declared settings, and the shapes of its own arrays."""

    kind: str
    settings: Mapping[str, Any] = {}
    shapes: Mapping[str, tuple[int, ...]] = {}


class Network(NamedTuple):
    """The `layers` of a network by their paths, and what the rules must know of it.

    Attributes:
        layers: Each layer, containers too. The whole network has the path "".
        experts: The most experts that a layer has; 0 without any.
        sums_statistics: Whether a batch norm sums its statistics over the ranks.
        dynamic: The class of a module that does not declare `static = True`; empty if there is none.
        ranks: The size of the largest world that a module holds for its own collectives; 0 if none holds one.
        unevenly_frozen: The path of a mixture of which only some experts are frozen; empty if there is none.
    """

    layers: Mapping[str, Component]
    experts: int = 0
    sums_statistics: bool = False
    dynamic: str = ""
    ranks: int = 0
    unevenly_frozen: str = ""


def describe_network(model: Layer, frozen: Collection[str] = ()) -> Network:
    """Return the description of a network, which need not be bound to weights."""
    layers = dict(descendants(model))
    modules = [type(layer) for layer in layers.values() if isinstance(layer, Module)]
    held = [value for layer in layers.values() if isinstance(layer, Module) for value in vars(layer).values()]
    norms: list[Any] = [layer for _, layer in leaves(model) if declaration_of(layer).role == "batch_norm"]
    return Network(
        {path: _describe_layer(layer) for path, layer in layers.items()},
        experts=max((layer.experts for layer in mixtures(model).values()), default=0),
        sums_statistics=any(norm._sums_over_ranks for norm in norms),
        dynamic=next((kind.__name__ for kind in modules if native(getattr(kind, "static", 0)) is not True), ""),
        ranks=max((value.size for value in held if isinstance(value, World)), default=0),
        unevenly_frozen=unevenly_frozen(model, frozen),
    )


def _describe_layer(layer: Any) -> Component:
    settings = settings_of(layer)
    role = "" if layer.children() else declaration_of(layer).role
    if role == "attention":
        settings.setdefault("rotary", repr(layer.rotary))
        from mpitrain.nn.layers.attention import NORMS

        if (norm := layer.parts.get(NORMS[0])) is not None:
            settings["norm"] = type(norm).__name__
            settings |= {joined("norm", name): value for name, value in settings_of(norm).items()}
    if role == "batch_norm" and layer._began_local:  # the next resume knows such a run by this gap, too
        settings.pop("local", None)
    if not layer.children():
        shapes = {one.name: one.shape for one in native((*layer.parameters(), *layer.buffers()))}
        return Component(type(layer).__name__, settings, shapes)
    ties = tuple(f"{user} is {owner}" for user, owner in getattr(layer, "ties", {}).items())
    return Component(type(layer).__name__, settings | {"layers": tuple(layer.children()), "ties": ties})


def settings_of(thing: object) -> dict[str, Any]:
    """Return the plain attributes of a layer or an optimiser that are named like parameters of its constructors.

    A program's own class may keep an argument under another name, or in parts. Then all its public attributes count.
    Texts with secrets do not.
    """
    omitted = {"path", *getattr(thing, CHANGING, ())}  # what a training changes is stored with the weights
    attributes = {name: native(value) for name, value in getattr(thing, "__dict__", {}).items() if name not in omitted}
    found = {}
    for name, is_built_in in constructor_parameters(type(thing)):  # type: ignore[arg-type]
        kept_as = next((one for one in (name, f"_{name}") if one in attributes), None)
        if kept_as is not None and (is_built_in or is_plain(attributes[kept_as])):
            found[name] = attributes[kept_as]
            continue
        if kept_as is None and name not in omitted and hasattr(type(thing), name):
            found[name] = native(getattr(type(thing), name))  # a default, which only some instances replace
        if not is_built_in:
            found |= {other: value for other, value in attributes.items() if other[0] != "_"}
    settings: dict[str, Any] = {}
    for name, value in found.items():
        if is_plain(value):  # a record, such as a convolution's window, may gain fields, too
            fields = value._asdict() if hasattr(value, "_asdict") else {"": value}
            settings |= {joined(name, field): own for field, own in fields.items()}
    return {
        name: one for name, one in settings.items() if not isinstance(one, str) or without_secrets(one, name) == one
    }
