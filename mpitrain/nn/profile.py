"""Time the layers of a model in its passes, and count their operations and the memory that they keep.

A layer's time is its own: without that of the layers in it, and without the exchanges that its backward starts. The
code of a module has a row, too. In the backward it is known by the entries that it has put on the tape.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from mpitrain.base.process import set_to
from mpitrain.nn.container import Wrapper
from mpitrain.nn.cost import owned, pass_flops
from mpitrain.nn.hooks import hooked, is_hooked, replaced
from mpitrain.nn.layer import Call, Layer, all_layers
from mpitrain.nn.modules.layer_step import shapes_for_flops
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.notes import notes_on
from mpitrain.ops.tape.counting import LISTENER
from mpitrain.ops.tape.tape import Tape, with_pulls

LOSS, EXCHANGE, COUNTING = "(loss)", "(exchanges in the backward)", "(counting)"
"""Rows that are no layers. The last is the profile's own work."""

BACKWARDS = ("backward", "backward_input", "backward_weights")


@dataclass
class LayerTimes:
    """The sums of one layer over all passes; but of the bytes that it has `kept`, the most of one microbatch."""

    kind: str = ""
    forward: float = 0.0  # seconds
    backward: float = 0.0
    flops: float = 0.0
    kept: int = 0


class LayerProfile:
    """The `rows` of the `parts` of a model, by path. `wait` returns once the device has done all its work."""

    def __init__(self, parts: Sequence[Layer], wait: Callable[[], None]):
        self._wait = wait
        self._layers = list({id(one): one for part in parts for one in all_layers(part)}.values())
        self.rows = defaultdict[str, LayerTimes](LayerTimes)
        for layer in (one for one in self._layers if not isinstance(one, Wrapper)):
            self.rows[layer.path].kind = type(layer).__name__
        bound = [getattr(values := vars(one).get("values"), "_values", values) for one in self._layers]
        self._weights = owned([bound, [one.running for one in self._layers]]).keys()
        self._inner: list[float] = []  # for each call that runs, the seconds of the calls in it
        self._seen: set[int] = set()  # the owners of the memory that this microbatch keeps
        self._kept = defaultdict[str, int](int)
        self._backward_flops: dict[int, dict[str, float]] = {}

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Measure the passes in a `with` block."""
        with ExitStack() as stack:
            for layer in self._layers:
                self._measure(stack, layer)
            yield

    def _measure(self, stack: ExitStack, layer: Layer) -> Layer:
        """Replace the methods of a layer until the `stack` ends, and return it."""
        if is_hooked(layer):
            return layer
        if isinstance(layer, Inlined):
            adapt = layer._conditions.adapt
            measured = adapt and (lambda one: self._measure(stack, adapt(one)))
            stack.enter_context(
                replaced(layer, "_conditions", layer._conditions._replace(watch=self._code, adapt=measured))
            )
        hooks = {name: partial(self._backward, layer, name) for name in BACKWARDS}
        stack.enter_context(hooked([(layer.path, layer)], forward=partial(self._forward, layer), **hooks))
        return layer

    def timed(self, path: str, back: bool, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call a function, and add its own time to a row's forward, or to its backward if it goes `back`."""
        self._wait()
        self._inner.append(0.0)
        began = time.perf_counter()
        try:
            return function(*arguments, **options)
        finally:
            self._wait()
            seconds, row = time.perf_counter() - began, self.rows[path]
            own = seconds - self._inner.pop()
            row.backward += own * back
            row.forward += own * (not back)
            if self._inner:
                self._inner[-1] += seconds

    def _forward(self, layer: Layer, path: str, forward: Callable[..., Any], x: Any, call: Call) -> tuple[Any, Any]:
        if not self._inner:
            self._seen, self._kept = set(self._weights), defaultdict(int)
        y, context = self.timed(path, False, forward, x, call)
        self.timed(COUNTING, False, self._count, layer, x, y, None if call.forgetting else context)
        return y, context

    def _count(self, layer: Layer, x: Any, y: Any, context: Any) -> None:
        if not isinstance(layer, Wrapper | Inlined) and not layer.children():
            flops, *halves = pass_flops(layer, *shapes_for_flops(x, y), notes_on(layer).frozen)
            self.rows[layer.path].flops += flops
            self._backward_flops[id(layer)] = dict(zip(("backward_input", "backward_weights"), halves, strict=True))
        self._note_kept(layer.path, context)

    def _note_kept(self, path: str, holder: Any) -> None:
        new = {owner: size for owner, size in owned(holder).items() if owner not in self._seen}
        self._seen |= new.keys()
        self._kept[path] += sum(new.values())
        self.rows[path].kept = max(self.rows[path].kept, self._kept[path])

    def _backward(
        self, layer: Layer, name: str, path: str, method: Callable[..., Any], *arguments: Any, **options: Any
    ) -> Any:
        if name == "backward" and len(arguments) > 3 and arguments[3] is not None:  # `finished`
            arguments = (*arguments[:3], partial(self.timed, EXCHANGE, True, arguments[3]), *arguments[4:])
        self.rows[path].flops += self._backward_flops.get(id(layer), {}).get(name, 0.0)
        return self.timed(path, True, method, *arguments, **options)

    def _code(self, path: str, tape: Tape | None, code: Callable[[Any], Any], x: Any) -> Any:
        """Run the code of a module, as `Conditions.watch`."""
        flops: list[float] = []
        start = 0 if tape is None else len(tape.entries)
        with set_to(LISTENER, flops.append):
            y = self.timed(path, False, code, x)
        self.rows[path].flops += sum(flops)
        if tape is not None and type(tape.entries) is list:
            self.rows[path].flops += 2 * sum(flops)
            self.timed(COUNTING, False, self._time_pulls, path, tape, start)
        return y

    def _time_pulls(self, path: str, tape: Tape, start: int) -> None:
        def timed(pull: Any) -> Any:
            return pull if getattr(pull, "func", None) == self.timed else partial(self.timed, path, True, pull)

        self._note_kept(path, tape.entries[start:])
        tape.entries[start:] = [with_pulls(entry, timed) for entry in tape.entries[start:]]
