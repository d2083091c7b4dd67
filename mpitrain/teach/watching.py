"""Call a student's function, in the student's process, and watch it: where it returns, and which arrays it keeps."""

import sys
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np

from mpitrain.errors import ScheduleError

LAYER_SECONDS = 0.002
"""The virtual time that the backward of a layer takes."""

BYTES_PER_SECOND = 1_000_000
"""The rate of the network on which costs are measured."""


def frames_in(path: str, frame: FrameType | None) -> list[FrameType]:
    """Return the frames of a stack that run the file `path`, the innermost first."""
    found = []
    while frame is not None:
        if frame.f_code.co_filename == path:
            found.append(frame)
        frame = frame.f_back
    return found


class Watch:
    """What one rank's calls in the file `path` show.

    `lines` has the place of each result, as `file.py:line`. `kept` is the most bytes that its variables have held at
    one time; `largest` then was the name of the largest, and the place where that last grew.
    """

    def __init__(self, path: str):
        self._path, self._name = path, Path(path).name
        self.lines: list[str] = []
        self.kept, self.largest = 0, ("", "")
        self._given: Mapping[int, np.ndarray] | None = None
        self._sizes: dict[str, int] = {}
        self._grown: dict[str, int] = {}
        self._last_lines: dict[FrameType, int] = {}

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return the function's result, and note its line: a frame that has ended still knows its last one."""
        frames: list[FrameType] = []

        def catch(frame: FrameType, event: str, _: Any) -> None:
            if event == "call" and frame.f_code.co_filename == self._path:
                frames.append(frame)
                sys.setprofile(None)

        sys.setprofile(catch)
        try:
            result = function(*arguments)
        finally:
            sys.setprofile(None)
        self.lines.append(f"{self._name}:{frames[0].f_lineno}" if frames else self._name)
        return result

    def items(self, generator: Generator[Any, None, None], most: int) -> list[Any]:
        """Return what a generator yields. `lines` then has the line of each, and after them that of its `def`."""
        items, self.lines = [], []
        for item in islice(generator, most):
            inner: Any = generator
            while getattr(getattr(inner.gi_yieldfrom, "gi_code", None), "co_filename", None) == self._path:
                inner = inner.gi_yieldfrom
            items.append(item)
            self.lines.append(f"{self._name}:{inner.gi_frame.f_lineno}")
        self.lines.append(f"{self._name}:{generator.gi_code.co_firstlineno}")  # type: ignore[attr-defined]
        return items

    @contextmanager
    def memory(self, given: Any) -> Iterator[None]:
        """Count the arrays of the student's variables after each line, but not those that were `given`."""
        self._given = _arrays_in(given)
        yield
        self._given = None

    def trace(self, frame: FrameType, event: str, _: Any) -> Any:
        """Look at the variables, as a function of `sys.settrace`."""
        if self._given is None:
            return None
        held: dict[int, np.ndarray] = {}
        sizes: dict[str, int] = {}
        for own in frames_in(self._path, frame):
            for name, value in own.f_locals.items():
                arrays = {key: array for key, array in _arrays_in(value).items() if key not in self._given}
                held |= arrays
                sizes[name] = max(sizes.get(name, 0), sum(array.nbytes for array in arrays.values()))
                if sizes[name] > self._sizes.get(name, 0):
                    self._sizes[name], self._grown[name] = sizes[name], self._last_lines.get(own, own.f_lineno)
        self._last_lines[frame] = frame.f_lineno
        if (kept := sum(array.nbytes for array in held.values())) > self.kept:
            name = max(filter(str.isidentifier, sizes), key=sizes.__getitem__)
            self.kept, self.largest = kept, (name, f"{self._name}:{self._grown[name]}")
        return self.trace


def _arrays_in(value: Any, depth: int = 4) -> dict[int, np.ndarray]:
    """Return the arrays that a value keeps alive, by their ids. A view keeps all of its base."""
    if isinstance(value, np.ndarray):
        while isinstance(value.base, np.ndarray):
            value = value.base
        return {id(value): value}
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return {key: array for item in items if depth for key, array in _arrays_in(item, depth - 1).items()}


# How exercises call their functions.


def during_backward(
    watch: Watch, function: Callable[..., Any], comm: Any, gradients: Sequence[np.ndarray], each: int
) -> Any:
    """Give the function its gradients one by one, as a backward computes them."""

    def backward() -> Iterator[np.ndarray]:
        for gradient in gradients:
            time.sleep(LAYER_SECONDS)
            yield gradient

    return watch.call(function, comm, backward(), each)


@dataclass
class Value:
    """What the operations of lesson 11 take."""

    array: np.ndarray
    gradient: np.ndarray


def on_tape(watch: Watch, function: Callable[..., Any], comm: Any, dy: np.ndarray, *arrays: np.ndarray) -> list[Any]:
    """Call an operation, and run its tape back from the gradient `dy`. Return its result and all inputs' gradients.

    Those begin at 1, as if another use of the inputs had added to them.
    """
    tape: list[Any] = []
    inputs = [Value(array, np.ones_like(array)) for array in arrays]
    y = watch.call(function, comm, tape, *inputs)
    (returned,) = watch.lines
    if not (hasattr(y, "array") and hasattr(y, "gradient")):
        found = "nothing" if y is None else "an array" if isinstance(y, np.ndarray) else f"a {type(y).__name__}"
        raise ScheduleError(f"{returned}: it returns {found}, expected a Value")
    if strange := [entry for entry in tape if not callable(entry)]:
        raise ScheduleError(f"{returned}: the tape holds {type(strange[0]).__name__}, expected functions only")
    if np.shape(y.gradient) == dy.shape:
        y.gradient = y.gradient + dy
        for backward in reversed(tape):
            watch.call(backward)
    watch.lines = [returned, watch.lines[-1] if len(tape) == 1 else returned]
    return [y.array, *(value.gradient for value in inputs)]


CALLERS: Mapping[str, Callable[..., Any]] = {
    "plain": Watch.call,
    "during_backward": during_backward,
    "on_tape": on_tape,
}
