"""Decorators by which a class still takes the arguments and the overrides of earlier releases."""

from collections.abc import Callable
from contextvars import ContextVar
from copy import copy
from functools import partial, wraps
from importlib import import_module
from inspect import signature
from typing import Any, TypeVar, cast

from mpitrain.compat.names import warn_of_old, with_old_keywords
from mpitrain.process.ownership import is_ours

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type)


def old_keywords(**renamed: str) -> Callable[[F], F]:
    """Let a method take keywords by their old names, with a warning: `@old_keywords(old="new")`."""

    def decorate(method: F) -> F:
        return cast(F, with_old_keywords(method, method.__qualname__, renamed))

    return decorate


def takes_old_rules(schema: C) -> C:
    """Let `Schema` take `old_rules` in the place of `edition`."""
    kind: Any = schema
    today = kind.__init__

    @wraps(today)
    def make(self: Any, **keywords: Any) -> None:
        if "old_rules" in keywords:
            warn_of_old("Schema(old_rules=)", "Schema(edition=)")
            keywords["edition"] = 1 if keywords.pop("old_rules") else 2
        today(self, **keywords)

    vars(make)["old_keywords"] = {"old_rules": "edition"}
    kind.__init__ = make
    return schema


def takes_one_kind(model: C) -> C:
    """Let `Model` take one `kind` in the place of its `kinds`."""
    kind: Any = model
    today = kind.__new__

    @wraps(today)
    def make(cls: type, build: Any, kinds: Any, *others: Any, **keywords: Any) -> Any:
        return today(cls, build, (kinds,) if isinstance(kinds, str) else kinds, *others, **keywords)

    kind.__new__ = with_old_keywords(make, "Model", {"kind": "kinds"})
    return model


def build_from_samples(build: Callable[..., Any], form: Any, recipe: Any) -> Any:
    """Call the `build` of a built-in model, whose first argument once was the samples themselves."""
    kind = import_module("mpitrain.data").Form
    if not isinstance(form, kind):
        warn_of_old("Model.build(samples, recipe)", "Model.build(Form.of(samples), recipe)")
        form = kind.of(form)
    return build(form, recipe)


def takes_group(slot: C) -> C:
    """Let `Slot` take the name of a `group` in the place of its `cut`."""
    kind: Any = slot
    today = kind.__new__

    @wraps(today)
    def make(cls: type, name: str, offset: int, shape: Any, unit: str, cut: Any = None) -> Any:
        return today(cls, name, offset, shape, unit, None if isinstance(cut, str) else cut)

    kind.__new__ = with_old_keywords(make, "Slot", {"group": "cut"})
    return slot


def takes_initialisers(layout: C) -> C:
    """Let `Layout` take `initialisers` in the place of its `parameters`."""
    kind: Any = layout
    today = kind.__init__

    @wraps(today)
    def make(self: Any, slots: Any, parameters: Any, *others: Any, **keywords: Any) -> None:
        if any(map(callable, parameters.values())):
            parameter = import_module("mpitrain.nn").Parameter
            parameters = {one.name: parameter(one.name, one.shape, parameters[one.name]) for one in slots}
        today(self, slots, parameters, *others, **keywords)

    kind.__init__ = with_old_keywords(make, "Layout", {"initialisers": "parameters"})
    return layout


_VARIANT: ContextVar[Any] = ContextVar("variant", default=None)
"""What an `attend` without that parameter was not given, while it runs."""


def adapt_overrides_without_variant(subclass: type) -> None:
    """Let a `subclass` of `Attention` override `attend` and `attend_backward` without the parameter `variant`."""
    for name, count in (("attend", 5), ("attend_backward", 7)):  # their parameters today, with self
        own = getattr(subclass, name)  # it may come from a mixin
        if not hasattr(own, "takes_variant") and _lacks_variant(own, count):
            setattr(subclass, name, _without_variant(own))


def _lacks_variant(method: Callable[..., Any], count: int) -> bool:
    """Return whether a method has the parameters of 0.3.0, perhaps with optional ones, and not today's `count`."""
    parameters = signature(method).parameters.values()
    required = sum(one.default is one.empty and one.kind is not one.VAR_KEYWORD for one in parameters)
    return required < count and not any(one.name == "variant" or one.kind is one.VAR_POSITIONAL for one in parameters)


def with_default_variant(method: F) -> F:
    """Let programs call a method of `Attention` without its parameter `variant`, as up to 0.3.0."""
    names = method.__code__.co_varnames[1 : method.__code__.co_argcount]
    old_order = [name for name in names if name != "variant"]

    @wraps(method)
    def call(layer: Any, *arguments: Any, **keywords: Any) -> Any:
        if "variant" in keywords or len(arguments) + len(keywords) != len(old_order):
            return method(layer, *arguments, **keywords)
        variant = _VARIANT.get() or import_module("mpitrain.ops.attention").Variant(layer.window, layer.cap)
        return method(layer, **dict(zip(old_order, arguments, strict=False)), **keywords, variant=variant)

    vars(call)["old_order"] = ["self", *old_order]
    return cast(F, call)


def _without_variant(override: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(override)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if not isinstance(arguments[4:] and arguments[4], import_module("mpitrain.ops.attention").Variant):
            return override(*arguments, **keywords)  # the program itself calls it
        token = _VARIANT.set(arguments[4])
        try:
            return override(*arguments[:4], *arguments[5:])
        finally:
            _VARIANT.reset(token)

    vars(call)["takes_variant"] = True
    return call


def without_own_halves(backward: F) -> F:
    """Return the `backward` of a layer whose whole backward once did not call its halves.

    A subclass of that time overrides all three to change the gradients. Its halves must not act a second time.
    """

    @wraps(backward)
    def whole(layer: Any, *arguments: Any, **keywords: Any) -> Any:
        if type(layer).backward is not whole:
            ours = next(kind for kind in type(layer).__mro__ if is_ours(kind))
            layer = copy(layer)
            for half in ("backward_input", "backward_weights"):
                setattr(layer, half, partial(getattr(ours, half), layer))
        return backward(layer, *arguments, **keywords)

    return cast(F, whole)
