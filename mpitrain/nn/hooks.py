"""The one way to stand between a layer and its caller: to count, time or check its passes.

observer.py only looks on, and needs no list of layers, but costs too much for a healthy step.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Hook, Layer
from mpitrain.nn.modules.outline import Group, Inlined


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an object an attribute of its own in a `with` block."""
    own = vars(owner)
    before = {name: own[name]} if name in own else {}
    own[name] = value
    try:
        yield
    finally:
        if before:
            own.update(before)
        else:
            own.pop(name, None)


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


def check_calls(model: Layer, is_called: bool = False) -> None:
    """Raise `UsageError` for code of a program that the passes of a model would not run.

    Args:
        model: The model.
        is_called: Whether the program calls the model itself, as the step of a `StepTrainer` does.
    """
    layers = dict(descendants(model))
    for path, layer in layers.items():
        kind, where = type(layer).__name__, path or "the model"
        if "forward" in vars(layer) and not is_hooked(layer):
            raise UsageError(
                f"{where}: forward is set on the object, which copies of the layer would not follow: expected a "
                f"subclass of {kind} that overrides it"
            )
        holder = layers.get(path.rpartition(".")[0])
        is_in_code = isinstance(holder, Inlined | Group) if path else is_called
        if not (is_in_code or isinstance(layer, Inlined)) and type(layer).__call__ is not Layer.__call__:
            raise UsageError(
                f"{where}: {kind} overrides __call__, but here only its forward would run: expected that code in an "
                f"nn.Module, or the layer as an attribute of a Module that calls it"
            )


def drop_own_forwards(layers: Iterable[Layer]) -> None:
    """Remove each `forward` that a program has set on one of these objects, so that the one of its class runs."""
    for layer in layers:
        if not is_hooked(layer):
            vars(layer).pop("forward", None)
