"""What callbacks set on other objects of the program: numbers of its samples, and functions of its layers."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from numbers import Number
from types import MethodType
from typing import Any

from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.adapters import DatasetSamples
from mpitrain.errors import UsageError
from mpitrain.nn.attributes import MISSING, Attributes, not_stored_by
from mpitrain.nn.layer import Layer


class SetByCallbacks:
    """Compares the program's `samples`, and its layers, before and after a hook.

    Attributes:
        numbers: The numbers that callbacks have given to attributes of the samples, by name.
    """

    def __init__(self, samples: Any):
        samples = samples.train.dataset if isinstance(samples, DatasetSamples) else samples
        self._space: dict[str, Any] = {} if is_ours(type(samples)) else getattr(samples, "__dict__", {})
        self._omitted = not_stored_by(samples)
        self._functions: list[tuple[str, Attributes, str]] = []
        self.numbers: dict[str, Any] = {}

    def watch_functions(self, layers: Mapping[str, Attributes]) -> None:
        """Refuse from now on that a hook gives another function to one of some `layers`, which are by path."""
        for path, watch in layers.items():
            names = [name for name in watch.names() if watch.space[name] is None or _is_function(watch.space[name])]
            self._functions += [(path, watch, name) for name in names]

    def stored(self) -> dict[str, Any]:
        """Return those of the `numbers` that the samples still have."""
        return {name: one for name, one in self.numbers.items() if self._space.get(name) is one}

    def restore(self, name: str, number: Any) -> None:
        """Give the samples a number that was `stored`."""
        if name not in self._omitted:
            self._space[name] = self.numbers[name] = number

    @contextmanager
    def during(self, hook: str) -> Iterator[None]:
        """Watch one call of a `hook`. What is set at the start is set at each start, and at the end nothing follows."""
        before, functions = dict(self._space), [watch.space.get(name) for _, watch, name in self._functions]
        yield
        if hook in ("on_start", "on_end"):
            return
        changed = {name: one for name, one in dict(self._space).items() if one is not before.get(name, MISSING)}
        changed = {name: one for name, one in changed.items() if name not in self._omitted}
        if all(isinstance(one, Number) for one in changed.values()):  # else a number may say which data are loaded
            self.numbers |= changed
        for (path, watch, name), earlier in zip(self._functions, functions, strict=True):
            now = watch.space.get(name)
            if now is not earlier and (_is_function(now) or _is_function(earlier)) and not _is_same(now, earlier):
                raise UsageError(
                    f"{path or 'the model'}: a callback has replaced the function self.{name}, which no checkpoint can "
                    f"store: expected a number or a text on self that chooses the function; if the program sets it "
                    f'again after a resume and a load, set not_stored = ("{name}",) in the class'
                )


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two functions are the same method, which is another object each time that it is named."""
    return isinstance(one, MethodType) and isinstance(other, MethodType) and one == other


def _is_function(value: Any) -> bool:
    return callable(value) and not isinstance(value, Layer)
