"""Follow a pass through layers and through a user's code, to explain a fault. It is slow, and changes no number.

Python's profile hook reports each call. So no layer needs to know of this, and a pass that is not observed pays
nothing. Two kinds of calls are `Observed`, one inside another:

    a pass of a layer    its `forward`, a half of its backward, or the `__call__` of a module
    an operation         any call from the user's code into mpitrain, such as np.sqrt(x) of a traced array

An operation's entries on the tape get pulls that report, too. So its backward is known by the line of its forward.
"""

import ast
import linecache
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import islice
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.graph import Graph, arrays_of
from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.logits import DeferredLogits
from mpitrain.ops.tape.refusals import is_users, users_frame
from mpitrain.ops.tape.rules import elementwise
from mpitrain.ops.tape.rules.indexing import Scattered
from mpitrain.ops.tape.tape import OPEN, Tape, with_pulls
from mpitrain.ops.tape.traced import Operand, Traced, flattened, is_array, is_inexact

BACKWARDS = ("backward", "prepare_backward", "backward_input", "backward_weights")

LONGEST = 40
"""Characters of an expression in a message."""


class CodeSite(NamedTuple):
    """An instruction in the user's code."""

    code: CodeType
    offset: int

    @classmethod
    def of(cls, frame: FrameType) -> "CodeSite":
        """Return the instruction that runs in the user's innermost frame, from this `frame` outwards."""
        found = users_frame(frame) or frame
        return cls(found.f_code, found.f_lasti)

    def __str__(self) -> str:
        """Return the file, the line and the expression, such as `model.py:31 (np.sqrt)`."""
        first, last, start, stop = next(islice(self.code.co_positions(), self.offset // 2, None))
        place = f"{os.path.basename(self.code.co_filename)}:{first}"
        lines = [linecache.getline(self.code.co_filename, n).encode() for n in range(first or 0, (last or 0) + 1)]
        with suppress(SyntaxError, ValueError):  # there is no source, or it has been edited
            found = ast.parse(b"(" + b"".join([*lines[:-1], lines[-1][:stop]])[start:] + b")", mode="eval").body
            text = ast.unparse(found.func if isinstance(found, ast.Call) else found)
            return f"{place} ({text if len(text) <= LONGEST else f'{text[:LONGEST]}...'})"
        return place


@dataclass(eq=False)
class Observed:
    """One call within a pass.

    Attributes:
        method: The name of the layer's method; "" for an operation, or "loss".
        layer: The innermost layer that is at work; None in the loss.
        inputs: What it takes, nested; in a backward, the gradients. They are dropped when the call has ended.
        back: Whether it computes gradients.
        site: Where the user's code has called it, if it is an operation.
        outer: The call around it.
        forward: Of a backward: the call whose gradient it computes, if that is known.
        call: The circumstances of the outermost forward that it belongs to.
        note: For the observer's own use.
        is_elementwise: Whether it is an operation such as `np.log` or `**`, which carries no number to another place.
    """

    method: str
    layer: Layer | None
    inputs: Any
    back: bool = False
    site: CodeSite | None = None
    outer: "Observed | None" = None
    forward: "Observed | None" = None
    call: Call | None = None
    note: Any = None
    is_elementwise: bool = False

    @property
    def where(self) -> str:
        """The words for it in a message, such as `the backward of blocks.3.gate`."""
        if self.layer is None:
            return "the gradient of the loss" if self.back else "the loss"
        return f"the {'backward' if self.back else 'forward'} of {self.layer.path or type(self.layer).__name__}"


def float_arrays(nested: Any) -> list[Array]:
    """Return the plain arrays of floats in inputs or results; of a split array, this rank's slab."""
    found = []
    for one in flattened(nested)[0]:
        if isinstance(one, Graph):
            found += float_arrays(arrays_of(one))
            continue
        one = one._x if isinstance(one, DeferredLogits) else one.values if isinstance(one, Scattered) else one
        while type(one) is Traced:
            one = one.value
        if is_array(one) and not isinstance(one, Operand) and is_inexact(one.dtype):
            found.append(one)
    return found


class PassObserver:
    """Receives each call in the passes that it is `observing`. A subclass defines `enter` and `leave`.

    Those two must not wait for other ranks.
    """

    def __init__(self) -> None:
        self.current: Observed | None = None
        self._frames: list[tuple[FrameType, list[tuple[Tape, int]]]] = []  # with the lengths of the tapes at entry
        self._forwards: dict[int, Observed] = {}  # the last one of each layer; of the outermost, by its context
        self._call: Call | None = None

    def enter(self, observed: Observed) -> None:
        """Look at a call that begins."""

    def leave(self, observed: Observed, results: Any) -> None:
        """Look at a call that has returned some nested `results`."""

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe this rank's passes in a `with` block. Raise `RuntimeError` if a profiler has the hook."""
        if is_profiled():
            raise RuntimeError("it cannot run under a profiler")
        token = _OBSERVER.set(self)
        _ACTIVE.add(self)
        sys.setprofile(_report)
        try:
            yield
        finally:
            _OBSERVER.reset(token)
            _ACTIVE.remove(self)
            if not _ACTIVE:
                sys.setprofile(None)

    def run(self, observed: Observed, function: Callable[[], Any]) -> Any:
        """Return what a `function` returns, and report its call as `observed`."""
        self._begin(observed)
        results = function()
        self._end(results)
        return results

    def _begin(self, observed: Observed) -> None:
        observed.outer, observed.call = self.current, self._call
        self.current = observed
        self.enter(observed)

    def _end(self, results: Any) -> None:
        observed = self.current
        assert observed is not None
        self.leave(observed, results)
        observed.inputs = None
        self.current = observed.outer

    def _called(self, frame: FrameType) -> None:
        observed = self._pass_in(frame) or self._operation_in(frame)
        if observed is not None:
            self._frames.append(
                (frame, [(tape, len(tape.entries)) for tape in OPEN.get() if type(tape.entries) is list])
            )
            self._begin(observed)

    def _pass_in(self, frame: FrameType) -> Observed | None:
        name = frame.f_code.co_name
        if name not in ("forward", "add_loss", *BACKWARDS) and not (name == "__call__" and is_users(frame)):
            return None
        layer, *given = _arguments(frame) or [None]
        if not isinstance(layer, Layer):
            return None
        if name in BACKWARDS and len(given) > 1:
            forward = self._forwards.get(id(given[0])) if self.current is None else None
            self._call = self._call if forward is None else forward.call
            return Observed(name, layer, given[1], back=True, forward=forward or self._forwards.get(id(layer)))
        if name == "forward" and self.current is None:
            self._call = next((one for one in given if isinstance(one, Call)), None)
        observed = Observed(name, layer, given[:1] if name == "forward" else given)
        self._forwards[id(layer)] = observed
        return observed

    def _operation_in(self, frame: FrameType) -> Observed | None:
        caller, outer = frame.f_back, self.current
        if outer is None or caller is None or not is_users(caller):
            return None
        if not is_ours(frame) or frame.f_locals.get("self") is self:
            return None
        site = CodeSite.of(caller)
        return Observed("", outer.layer, _arguments(frame), outer.back, site, is_elementwise=_is_elementwise(frame))

    def _returned(self, results: Any) -> None:
        observed = self.current
        assert observed is not None
        _, tapes = self._frames.pop()
        if observed.method == "forward" and isinstance(results, tuple) and len(results) == 2:
            results, context = results
            if observed.outer is None and context is not None:
                self._forwards[id(context)] = observed
        elif observed.method == "prepare_backward" and isinstance(results, tuple):
            results = results[-1]
        for tape, start in () if observed.method else tapes:
            tape.entries[start:] = [
                with_pulls(entry, partial(self._reporting, observed)) for entry in tape.entries[start:]
            ]
        self._end(results)

    def _reporting(self, forward: Observed, pull: Any) -> Any:
        return pull if isinstance(pull, _ReportingPull) else _ReportingPull(self, forward, pull)


class _ReportingPull(NamedTuple):
    observer: PassObserver
    forward: Observed
    pull: Callable[..., Any]

    def __call__(self, dy: Any, *sink: Any) -> Any:
        observed = Observed("", self.forward.layer, dy, back=True, site=self.forward.site, forward=self.forward)
        return self.observer.run(observed, lambda: self.pull(dy, *sink))


def _arguments(frame: FrameType) -> Sequence[Any]:
    """Return the arguments of a call that has just begun, in their order."""
    code, values = frame.f_code, frame.f_locals
    return [values[name] for name in code.co_varnames if name in values]


def _is_elementwise(frame: FrameType) -> bool:
    """Return whether a call that has just begun is that of an elementwise ufunc, or of its rule on the tape."""
    values = frame.f_locals
    if isinstance(method := values.get("method"), str) and method != "__call__":  # such as np.add.accumulate
        return False
    rules = [one.__module__ for one in values.values() if isinstance(one, FunctionType)]  # as of a reflected operator
    is_ufunc = any(isinstance(one, np.ufunc) and one.signature is None for one in values.values())
    return is_ufunc or elementwise.__name__ in (frame.f_globals["__name__"], *rules)


_OBSERVER: ContextVar[PassObserver | None] = ContextVar("observer", default=None)

_ACTIVE: set[PassObserver] = set()
"""Virtual ranks share one thread, and so one hook."""


def is_profiled() -> bool:
    """Return whether a profiler has the hook that an observer needs."""
    return sys.getprofile() not in (None, _report)


def _report(frame: FrameType, event: str, result: Any) -> None:
    if (observer := _OBSERVER.get()) is None:
        return
    if event == "call":
        observer._called(frame)
    elif event == "return" and observer._frames and observer._frames[-1][0] is frame:
        observer._returned(result)
