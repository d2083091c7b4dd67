"""Activation checkpointing: less memory, for the price of a second forward pass."""

from collections import deque
from collections.abc import Callable
from functools import partial
from operator import is_
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process.capturing import CAPTURE
from mpitrain.errors import UsageError
from mpitrain.nn.container import Sequential, Wrapper, with_layers
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.modules.outline import Inlined, blocks_of, divided_modules, with_conditions
from mpitrain.nn.modules.recording import Recording
from mpitrain.ops.tape.primitive import record_step, snapshot
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.tape import Tape
from mpitrain.ops.tape.traced import Operand, Overwritten, Traced, constant, flattened, is_array, plain, resolved

RETURN_IT = "expected all that it makes among its results; return those arrays, or train without recompute"


class Recomputed(Wrapper):
    """Keeps its input alone, and computes the rest once more for the backward (Chen et al. 2016, section 4)."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, _ = self.layer.forward(x, call._replace(forgetting=True))
        return y, (x, call._replace(recomputing=True))

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        _, again = self.layer.forward(*context)
        return self.layer.backward(again, dy, *how, **options)


def call_recomputed(recording: Recording, name: str, code: Callable[[Any], Any], arguments: Any) -> Any:
    """Return `code(arguments)` of the block `name`, as one step of a module's tape that keeps only the arguments."""
    tape, call = recording.tape, recording.call
    assert tape is not None
    given, nested = flattened(arguments)
    inputs = [resolved(x) for x in given]
    values = [snapshot(x) if is_array(x) and not isinstance(x, Operand) else plain(x) for x in given]
    watched = [type(x) is Traced for x in inputs]
    conditions = recording.conditions._replace(recomputed=frozenset())
    again = recording.going_on(call._replace(recomputing=True), conditions._replace(lockstep=None, log=None), Tape())
    first = recording.going_on(call._replace(forgetting=True), conditions, forgetful := Tape())
    first.orders = recording.orders
    forgetful.entries = deque(maxlen=0)  # type: ignore[assignment]
    tape.recording, tape.waiting = False, True  # what is not an argument must not be used
    try:
        results, nested_results = first.run(partial(_leaving_lists, code), values, nested, watched)
    finally:
        tape.recording, tape.waiting = True, False
    recording.counts = first.counts
    for x, is_changed in zip(given, first.changed, strict=True):
        if is_changed and type(x) is not Traced:
            raise refusal(f"recompute: this block writes into a plain array that it is given, {RETURN_IT}")
        if is_changed:
            x.tape = Overwritten(x.tape, x)
    expected = _some_numbers(results)
    place, has_gradient = len(tape.entries), [at is not None for at in first.outputs]

    def pull(gradients: list[Array], sink: Any) -> list[Array | None]:
        if _some_numbers(again.run(code, values, nested, watched)[0]) != expected:
            raise UsageError(
                f"recompute: {name} gives other results when it runs again, expected the same: draw its random "
                f"numbers from self.random, and give it what changes between its calls as an argument"
            )
        backward = again.begin_backward(sink, [gradients.pop(0) if has else None for has in has_gradient])
        backward.run_to()
        forgetful.waiting = False
        return again.end_backward(backward)

    tape.always[place] = None  # for the terms that it adds to the loss, and for its exchanges
    recording.uses += [(place, holders) for _, holders in first.uses]
    recording.exchanges.places += [place] * bool(first.exchanges.places)
    tape.collectives += [place] * bool(forgetful.collectives)
    traced = record_step(tape, inputs, [y for y, has in zip(results, has_gradient, strict=True) if has], pull)
    return nested_results(
        traced.pop(0) if has else constant(y) if is_array(y) else y
        for y, has in zip(results, has_gradient, strict=True)
    )


def _some_numbers(results: list[Any]) -> list[bytes]:
    """Return some elements of each result on the host, by which to know it again. A device would have to wait."""
    if CAPTURE.get() is not None:  # the plain passes before and after it compare them
        return []
    return [y.flat[:: y.size // 61 | 1].tobytes() for y in results if isinstance(y, np.ndarray)]


def _leaving_lists(code: Callable[[Any], Any], arguments: Any) -> Any:
    """Return `code(arguments)`. Its lists and dicts are copies, so raise `UsageError` if it has changed one."""
    before, results = flattened(arguments)[0], code(arguments)
    after = flattened(arguments)[0]
    if len(after) != len(before) or not all(map(is_, before, after)):
        raise refusal(f"recompute: this block changes a list or a dict that it is given, {RETURN_IT}")
    return results


def recomputed_blocks(network: Layer) -> list[str]:
    """Return the paths of the blocks that are worth recomputing: those that have layers of their own."""
    layers = network.children() if isinstance(network, Sequential) else {}
    found = {name: [name] for name, layer in layers.items() if layer.children()}
    for name, module in divided_modules(network).items():
        found[name] = [path for path, block in blocks_of(module, name) if block.children()] or found.get(name, [])
    return [path for paths in found.values() for path in paths]


def recomputed(network: Layer) -> Layer:
    """Return the same network, in which each of the `recomputed_blocks` keeps only its input."""
    paths = frozenset(recomputed_blocks(network))
    if isinstance(network, Inlined):
        return with_conditions(network, recomputed=paths)
    if not isinstance(network, Sequential):
        return network
    layers = {name: Recomputed(layer) if name in paths else layer for name, layer in network.layers.items()}
    for name, layer in network.layers.items():
        if isinstance(layer, Inlined):  # it recomputes itself or its blocks; in a wrapper no strategy would see those
            layers[name] = with_conditions(layer, recomputed=paths)
    return with_layers(network, layers)
