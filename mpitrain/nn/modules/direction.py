"""Finds the recurrent layers of a module whose input is certainly reversed, so that they get the mask reversed, too.

A traced array may have a `direction` along the padding mask: FORWARD or BACKWARD. The module's input has one, if only
built-in layers come before it. `x[:, ::-1]` turns it (tape/rules/indexing.py), and built-in layers pass it on. Any
other operation may move positions, so its result has none; recurrent_padding.py warns of those.
"""

from collections.abc import Callable
from typing import Any

from mpitrain.nn.container import descendants
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.recurrent_padding import MASK_IS_STATED
from mpitrain.tape.traced import BACKWARD, FORWARD, Traced, flattened

Code = Callable[[Any], Any]


def direction_of(x: Any) -> int:
    """Return the direction of an array along the batch's mask; 0 if it is unknown, or if another mask is stated."""
    return x.direction if type(x) is Traced and hasattr(x, "direction") and not MASK_IS_STATED.get() else 0


def from_forward_input(code: Code, mask: Any) -> Code:
    """Return a module's `code` so that its input gets a direction, if only one has the positions of the `mask`."""

    def marked(arguments: Any) -> Any:
        sequences = [x for x in flattened(arguments)[0] if type(x) is Traced and x.shape[:2] == mask.shape[:2]]
        if len(sequences) == 1:
            sequences[0].direction = FORWARD
        return code(arguments)

    return marked


def needs_reversed_mask(layer: Any, x: Any) -> bool:
    """Return whether a layer is an LSTM or a GRU with the built-in forward and today's rule, and `x` is reversed."""
    return direction_of(x) == BACKWARD and declaration_of(layer).operator in ("LSTM", "GRU") and not layer._old_rule


def pass_direction(layer: Layer, x: Any, y: Any) -> None:
    """Give the result `y` of a built-in layer the direction of its input `x`, if it has the same positions."""
    is_sequence = direction_of(x) and type(y) is Traced and len(y.shape) == 3 and y.shape[:2] == x.shape[:2]
    if is_sequence and all(is_built_in(one) for _, one in descendants(layer)):
        y.direction = x.direction


def keeping_directions(call: Callable[[Code, Any], Any], code: Code, arguments: Any) -> Any:
    """Return `call(code, arguments)` of a recomputed block, whose arguments and results become new traced arrays."""
    of_arguments, of_results = _directions(arguments), list[int]()

    def marked(given: Any) -> Any:
        results = code(_with_directions(given, of_arguments))
        of_results[:] = _directions(results)
        return results

    return _with_directions(call(marked, arguments), of_results)


def _directions(arrays: Any) -> list[int]:
    return [direction_of(x) for x in flattened(arrays)[0]]


def _with_directions(arrays: Any, directions: list[int]) -> Any:
    for x, direction in zip(flattened(arrays)[0], directions, strict=True):
        if direction:
            x.direction = direction
    return arrays
