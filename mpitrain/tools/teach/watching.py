"""Call a student's function, in the student's process, and watch it: where it returns, and which arrays it keeps."""

import gc
import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from types import FrameType, FunctionType, ModuleType, NoneType
from typing import Any

import numpy as np

from mpitrain.base.array import base_of
from mpitrain.errors import ScheduleError

LAYER_SECONDS = 0.002
"""The virtual time that the backward of a layer takes."""

WORKER_SECONDS = 10
"""A virtual time within which every worker of a parameter server has its next gradient."""

BYTES_PER_SECOND = 1_000_000
"""The rate of the network on which costs are measured."""

CONTAINERS = ("builtins", "collections", "functools", "itertools", "types")
"""The modules whose objects are searched for arrays. Others, such as a communicator, lead to all ranks."""

NOT_SEARCHED = (int, float, str, NoneType, ModuleType, FrameType)


def frames_in(path: str, frame: FrameType | None) -> list[FrameType]:
    """Return the frames of a stack that run the file `path`, the innermost first."""
    return [own for own, _ in walk_stack(frame) if own.f_code.co_filename == path] if frame else []


class CallWatch:
    """What one rank's calls in the file `path` show.

    `lines` has the place of each result, as `file.py:line`. `kept` is the most bytes that its variables have held at
    one time; `largest` then was the name of the largest. `kept_if_copied` is the same if slices were copies.
    `variables` has the most bytes of each, and the place where it last grew.
    """

    def __init__(self, path: str):
        self._path, self._name = path, Path(path).name
        self.lines: list[str] = []
        self.kept = self.kept_if_copied = 0
        self.largest = ""
        self.variables: dict[str, tuple[int, str]] = {}
        self._given: Mapping[int, np.ndarray] | None = None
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
    def memory(self, function: Callable[..., Any], arguments: Any) -> Iterator[None]:
        """Count the arrays of the student's variables after each line, but no arguments, and no earlier globals."""
        names = getattr(function, "__globals__", {})
        given = _arrays_in([arguments, _globals(names)], names.get("__name__", ""))
        self._given = {id(base): base for base in map(base_of, given)}
        yield
        self._given = None

    def trace(self, frame: FrameType, event: str, _: Any) -> Any:
        """Look at the variables, as a function of `sys.settrace`."""
        if self._given is None:
            return None
        held: dict[int, np.ndarray] = {}
        sizes: dict[str, int] = {}
        module = frame.f_globals["__name__"]
        scopes = [(own, own.f_locals) for own in frames_in(self._path, frame)]
        for own, variables in [*scopes, (frame, _globals(frame.f_globals))]:
            for name, value in variables.items():
                arrays = {id(one): one for one in _arrays_in(value, module) if id(base_of(one)) not in self._given}
                held |= arrays
                if arrays and name.isidentifier():
                    sizes[name] = max(sizes.get(name, 0), _bytes_kept(arrays.values()))
                    if sizes[name] > self.variables.get(name, (-1,))[0]:
                        self.variables[name] = sizes[name], f"{self._name}:{self._last_lines.get(own, own.f_lineno)}"
        self._last_lines[frame] = frame.f_lineno
        kept = _bytes_kept(held.values())
        if sizes and kept > self.kept:
            self.kept, self.largest = kept, max(sizes, key=sizes.__getitem__)
        self.kept_if_copied = max(self.kept_if_copied, min(kept, sum(array.nbytes for array in held.values())))
        return self.trace


def _globals(names: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in names.items() if not name.startswith("__")}


def _arrays_in(value: Any, module: str) -> list[np.ndarray]:
    """Return the arrays that a value keeps alive: in containers and requests, in objects and closures of `module`."""
    found, seen, left = [], set(), [value]
    while left:
        item = left.pop()
        if isinstance(item, np.ndarray):
            found.append(item)
        elif id(item) not in seen and not isinstance(item, NOT_SEARCHED):
            seen.add(id(item))
            if isinstance(item, FunctionType):
                if item.__module__ == module:
                    left += [item.__closure__, item.__defaults__, item.__kwdefaults__, vars(item)]
            elif isinstance(item, type):
                if item.__module__ == module:
                    left += _globals(vars(item)).values()
            elif type(item).__module__ in (module, *CONTAINERS):
                left += gc.get_referents(item)
            elif pending := getattr(item, "pending", None):  # a request that nobody has waited for yet
                left += getattr(pending, "buffers", ())
    return found


def _bytes_kept(arrays: Iterable[np.ndarray]) -> int:
    """Return the memory of some arrays. A view keeps all of its base."""
    return sum({id(base): base.nbytes for base in map(base_of, arrays)}.values())


# How exercises call their functions.


def during_backward(
    watch: CallWatch, function: Callable[..., Any], comm: Any, gradients: Sequence[np.ndarray], each: int
) -> Any:
    """Give the function its gradients one by one, as a backward computes them."""

    def backward() -> Iterator[np.ndarray]:
        for gradient in gradients:
            time.sleep(LAYER_SECONDS)
            yield gradient

    return watch.call(function, comm, backward(), each)


def with_workers(watch: CallWatch, function: Callable[..., Any], comm: Any, w: np.ndarray, *others: Any) -> Any:
    """Call the function on rank 0, as a parameter server. The other ranks are its workers, and return 0."""
    if comm.rank == 0:
        result = watch.call(function, comm, w, *others)
        time.sleep(WORKER_SECONDS)
        if comm.iprobe():
            raise ScheduleError(f"{watch.lines[0]}: the server returns, but a worker has more gradients")
        return result
    target, durations = others
    for seconds in durations:
        time.sleep(seconds)
        comm.send((comm.rank, w - target), dest=0)
        w = comm.recv(source=0)
        if not isinstance(w, np.ndarray) or w.shape != target.shape:
            raise ScheduleError(f"worker {comm.rank} has received a {type(w).__name__} that is not the array w")
    return 0


@dataclass
class Value:
    """What the operations of lesson 11 take."""

    array: np.ndarray
    gradient: np.ndarray


def on_tape(
    watch: CallWatch, function: Callable[..., Any], comm: Any, dy: np.ndarray, *arrays: np.ndarray
) -> list[Any]:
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
    "plain": CallWatch.call,
    "during_backward": during_backward,
    "on_tape": on_tape,
    "with_workers": with_workers,
}
