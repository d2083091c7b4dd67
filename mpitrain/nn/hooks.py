"""The one way to stand between a layer and its caller: to count, time or check its passes.

observer.py only looks on, and needs no list of layers, but costs too much for a healthy step.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from mpitrain.nn.layer import Hook, Layer


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an object an attribute of its own in a `with` block."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    own[name] = value
    try:
        yield
    finally:
        own.pop(name, None)
        own.update(before)


@contextmanager
def hooked(layers: Iterable[tuple[str, Layer]], **hooks: Callable[..., Any]) -> Iterator[None]:
    """Call `hook(path, method, *arguments)` in the place of each named method of some layers, in a `with` block.

    The layers come with their paths. One that has several is hooked once, with the last.
    """
    with ExitStack() as stack:
        for path, layer in {id(layer): (path, layer) for path, layer in layers}.values():
            for name, hook in hooks.items():
                stack.enter_context(replaced(layer, name, Hook(hook, path, getattr(layer, name))))
        yield


def is_hooked(layer: Layer) -> bool:
    """Return whether a hook stands for the forward of a layer."""
    return type(vars(layer).get("forward")) is Hook


def drop_own_forwards(layers: Iterable[Layer]) -> None:
    """Remove each `forward` that a program has set on one of these objects, so that the one of its class runs."""
    for layer in layers:
        if not is_hooked(layer):
            vars(layer).pop("forward", None)
