"""Finds the recurrent layers of a module whose input is certainly reversed, so that they get the mask reversed, too.

A traced array may have a `direction` along the padding mask: FORWARD or BACKWARD. The module's input has one, if only
built-in layers come before it; so has an input whose mask is stated. `x[:, ::-1]` turns it
(ops/tape/rules/indexing.py), and built-in layers pass it on. Any other operation may move positions, so its result has
none; recurrent_padding.py warns of those.
"""

from collections.abc import Callable
from typing import Any

from mpitrain.nn.container import descendants
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.recurrent_padding import is_reversed
from mpitrain.ops.tape.traced import BACKWARD, FORWARD, Traced, flattened

Code = Callable[[Any], Any]


def direction_of(x: Any) -> int:
    """Return the direction of an array along the present mask; 0 if it is unknown."""
    return x.direction if type(x) is Traced and hasattr(x, "direction") else 0


def from_forward_input(code: Code, mask: Any) -> Code:
    """Return a module's `code` so that its input gets a direction, if only one has the positions of the `mask`."""

    def marked(arguments: Any) -> Any:
        if (sequence := _sequence_among(arguments, mask)) is not None:
            sequence.direction = FORWARD
        return code(arguments)

    return marked


def along_stated_mask(code: Code, arguments: Any, mask: Any) -> Any:
    """Return `code(arguments)`, within which directions are along a `mask` that a module has stated for its arguments.

    If only one of the mask and the input is reversed, the mask may be meant for a layer inside. Then none is known.
    """
    sequence, before = _sequence_among(arguments, mask), _directions(arguments)
    outer = direction_of(sequence)
    _with_directions(arguments, [0] * len(before))
    if sequence is not None and (outer == BACKWARD) == is_reversed(mask):
        sequence.direction = FORWARD
    results = code(arguments)
    of_results = [outer * inner for inner in _directions(results)]
    _with_directions(arguments, before)
    return _with_directions(results, of_results)


def _sequence_among(arguments: Any, mask: Any) -> Traced | None:
    """Return the one argument that has the positions of the mask; None if there are several, or none."""
    found = [x for x in flattened(arguments)[0] if type(x) is Traced and x.shape[:2] == mask.shape[:2]]
    if len(found) > 1:  # a row of features may be as long by chance
        found = [x for x in found if len(x.shape) > 2 or x.dtype.kind != "f"]
    return found[0] if len(found) == 1 else None


def needs_reversed_mask(layer: Layer, x: Any) -> bool:
    """Return whether `x` is reversed, and the layers that would read its mask are LSTMs or GRUs with today's rule."""
    if direction_of(x) != BACKWARD or (layer.children() and not _is_all_built_in(layer)):
        return False
    readers = _readers_of_mask(layer)
    return bool(readers) and all(_is_recurrent(one) and one._marks <= {"counts_padding"} for one in readers)


def pass_direction(layer: Layer, x: Any, y: Any, has_own_mask: bool) -> None:
    """Give the result `y` of a built-in layer the direction of its input `x`, if it has the same positions.

    A layer that has read another mask than that of `x` gives none, so that the recurrent layers behind it warn.
    """
    is_sequence = direction_of(x) and type(y) is Traced and len(y.shape) == 3 and y.shape[:2] == x.shape[:2]
    if is_sequence and _is_all_built_in(layer) and (has_own_mask or not _readers_of_mask(layer)):
        y.direction = x.direction


def _readers_of_mask(layer: Layer) -> list[Any]:
    declared = ((one, declaration_of(one)) for _, one in descendants(layer))
    return [one for one, own in declared if _is_recurrent(one) or (own.reads_mask and own.joins != "branches")]


def _is_recurrent(layer: Layer) -> bool:
    return declaration_of(layer).operator in ("LSTM", "GRU")


def _is_all_built_in(layer: Layer) -> bool:
    return all(is_built_in(one) for _, one in descendants(layer))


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
        if type(x) is Traced:
            x.direction = direction
    return arrays
