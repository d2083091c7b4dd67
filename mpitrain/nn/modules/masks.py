"""Gives each layer that a module calls the padding mask of its input, or refuses it. ops/tape/moves.py follows them.

Layers with the mark `counts_padding` get what they were trained with: the batch's mask, which recurrent ones reverse.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process import set_to
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, has_custom_code
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Call, Layer, named
from mpitrain.nn.marks import BEHIND_CUSTOM_CODE, COUNTS_PADDING
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.padding import (
    BEHIND,
    DEFINE_MASK_AFTER,
    POOLED,
    has_holes,
    is_all_ours,
    known_on_host,
    needs_mask,
    note_pooling,
    on_host,
    states_its_mask,
    tamed,
)
from mpitrain.ops.tape.moves import MASKS, UNKNOWN, Masks, Note, unmoved
from mpitrain.ops.tape.pooled import Pooled, bare
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.traced import Traced, alias, flattened, mapped

Code = Callable[[Any], Any]


def forward_with_masks(module: Inlined, x: Any, call: Call, run: Callable[[Code, Any], Any]) -> Any:
    """Return `run(code, x)` for the forward of an outermost module, and follow the mask of the `call` in its code.

    Raises:
        UsageError: The layers behind the module need a mask, and its code has moved the positions of its result.
    """
    if call.mask is None and MASKS.get() is None:
        return run(module._apply, x)
    mask, behind, is_gone = call.mask, BEHIND.get() or (), POOLED.get()
    known = None if mask is None else known_on_host(mask)
    is_padded = mask is not None and call.positions is None and (known is None or not known.all())
    masks = Masks(mask) if is_padded else None

    def code(arguments: Any) -> Any:
        if masks is None:
            return module._apply(arguments)
        if type(arguments) is Traced and is_gone:
            arguments = Pooled(arguments)
        else:
            _note_inputs(masks, arguments)
        results = module._apply(arguments)
        sequences = (y for y in flattened(results, False)[0] if np.ndim(y) > 2 and y.shape[:2] == masks.shape)
        is_moved = any(type(y) is Pooled or masks.is_moved(masks.note_on(y)) for y in sequences)
        is_moved &= masks.is_read or not is_gone  # behind a pooling, only the mask can tell the batch's length
        if is_moved and not states_its_mask(module) and needs_mask(*behind):
            raise UsageError(
                f"{named(module)} may move the positions of a padded sequence, expected the mask of its result for "
                f"{named(next(filter(needs_mask, behind)))}; {DEFINE_MASK_AFTER}, "
                f"`return None` if its result has none of them"
            )
        note_pooling(module, type(results) is Pooled and results.ndim == 2)
        return bare(results)

    x = x if mask is None or is_gone else tamed(module, x, mask)
    with set_to(MASKS, masks), set_to(BEHIND, (module, *behind)), set_to(POOLED, False):
        return run(code, x)


def _note_inputs(masks: Masks, arguments: Any) -> None:
    """Give notes to the inputs that have the positions of the mask. Images beside other inputs may have no padding."""
    arrays = [x for x in flattened(arguments)[0] if type(x) is Traced and x.dtype != bool]
    found = [x for x in arrays if x.shape[:2] == masks.shape]
    if len(found) > 1:  # a row of features may be as long by chance
        found = [x for x in found if x.ndim > 2 or x.dtype.kind != "f"]
    if any(0 < x.ndim <= 3 for x in found) and (images := [x for x in arrays if x.ndim > 3]):
        masks.of_images = UNKNOWN if any(x.shape[:2] == masks.shape for x in images) else None
    for x in found:
        if x.ndim <= 3 or masks.of_images is masks.mask:
            masks.noted(x, Note(masks.mask, direction=int(len(found) == 1)))


def mask_for(layer: Layer, x: Any, masks: Masks) -> Array | None:
    """Return the mask for a layer that gets `x` and no mask=. Raise `UsageError` if it needs an unknown one."""
    if type(x) is Pooled:
        return _mask_for_pooled(layer, x, masks)
    note = masks.note_on(x)
    if not needs_mask(layer):
        return masks.mask[:, ::-1] if _has_trained_reversed(layer, note, masks) else masks.mask  # type: ignore[index]
    if not hasattr(x, "shape") or (x.ndim < 3 and not layer.children()):
        return masks.mask
    if note.mask is not UNKNOWN:
        return note.mask
    if note.padded is not None and (after := layer.mask_after(note.padded)) is not None and masks.is_of_batch(after):
        return note.padded  # the layer takes away what np.pad has added, as a causal convolution does
    if (x.ndim < 3 and x.dtype.kind not in "iu") or on_host(masks.mask).all():
        return None
    readers = [one for _, one in descendants(layer) if getattr(one, "_needs_mask", False)]
    if x.shape[:2] != masks.shape and all(declaration_of(one).role == "flatten" for one in readers):
        return None
    is_causal = all(map(_is_causal, readers))
    if is_causal and note.keeps_end and not has_holes(on_host(masks.mask)):
        return None  # padding at the end has no effect on the positions before it
    if x.shape[:2] != masks.shape:
        raise refusal(
            f"{named(layer)} gets an input of shape {x.shape}, expected the positions of the padding mask, "
            f"{masks.shape}; call it with the mask of that input, as in layer(x, mask=own), or with mask=None; behind "
            f"a layer that changes the length, own = that_layer.mask_after(self.mask)"
        )
    raise refusal(
        f"{named(layer)} gets a sequence whose padding your code may have moved, expected its mask; call it with "
        f"mask=self.mask if the positions are those of the batch, with mask=None if self.mask is None else "
        f"self.mask[:, ::-1] if they are reversed, or with another mask of that input"
    )


def _mask_for_pooled(layer: Layer, x: Pooled, masks: Masks) -> Array | None:
    """Return the mask for a layer whose input has lost the positions. Raise `UsageError` if they may be back."""
    if not needs_mask(layer):
        return masks.mask if x.is_stretched or not is_all_ours(layer) else None
    if not x.is_stretched or masks.mask is None:
        return None
    readers = [one for _, one in descendants(layer) if getattr(one, "_needs_mask", False)]
    real = on_host(masks.mask)
    if real.all() or (all(map(_is_causal, readers)) and not has_holes(real)):
        return None
    raise refusal(
        f"{named(layer)} gets a sequence of shape {x.shape} that your code has made from a result without positions, "
        f"expected its mask; call it with mask=None if its length is its own, or with mask=self.mask if it has the "
        f"positions of the batch"
    )


def _is_causal(layer: Any) -> bool:
    """Return whether a layer is a recurrent one that returns all states, or adds learned positions."""
    declared = declaration_of(layer)
    return (declared.operator in ("LSTM", "GRU") and not layer.last) or declared.counts_positions


def _has_trained_reversed(layer: Layer, note: Note, masks: Masks) -> bool:
    """Return whether 0.7.0 has trained a layer that it would give the reversed mask for an input with this `note`."""
    if note.direction != -1 or masks.mask is None or (layer.children() and has_custom_code(layer)):
        return False
    readers = _old_readers(layer)
    allowed = {COUNTS_PADDING, BEHIND_CUSTOM_CODE} if masks.is_stated else {COUNTS_PADDING}
    return bool(readers) and all(declaration_of(one).operator and one._marks <= allowed for one in readers)


def _old_readers(layer: Layer) -> list[Any]:
    """Return the layers in a layer that have read the mask in 0.7.0."""
    declared = ((one, declaration_of(one)) for _, one in descendants(layer))
    return [one for one, own in declared if own.operator in ("LSTM", "GRU") or (own.reads_mask and not own.joins)]


def note_result(layer: Layer, note: Note, x: Any, y: Any, mask: Array | None, masks: Masks) -> None:
    """Give a note to the result `y` of a layer that has run with a `mask` on `x`, which had this `note`."""
    if type(y) is not Traced or type(x) is not Traced or y.ndim < 3 or x.ndim < 2:
        return
    own = mask if mask is not None and mask.shape[:2] == x.shape[:2] else None
    if own is not None and (after := layer.mask_after(own)) is not own:
        if after is None or after.shape[:2] == y.shape[:2]:
            masks.noted(y, Note(after, note.keeps_end))
    elif y.shape[:2] == x.shape[:2]:
        has_direction = note.direction and not has_custom_code(layer) and y.ndim == 3
        if has_direction and note.direction == -1 and mask is masks.mask:
            has_direction = not _old_readers(layer)
        masks.noted(y, note._replace(direction=note.direction if has_direction else 0))


def with_stated_mask(layer: Layer, code: Code, x: Any, mask: Array | None) -> Any:
    """Return `code(x)`, which calls a layer for which a module has stated a `mask`. Within it, that is the batch's."""
    outer, masks = MASKS.get(), Masks(mask, is_stated=True)
    given, arguments = x, unmoved(x)
    note = Note(UNKNOWN) if outer is None else outer.note_on(given)
    before = [(one, getattr(one, "note", None)) for one in flattened(arguments)[0] if type(one) is Traced]
    if mask is not None:
        _note_inputs(masks, arguments)
        if (note.direction == -1) != (mask.ndim > 1 and mask.strides[1] < 0):  # it may be meant for a layer inside
            masks.noted(arguments, masks.note_on(arguments)._replace(direction=0))
        if any(one._runs_on_tape for _, one in descendants(layer)) and _is_mirrored(note.mask, mask):
            arguments = masks.noted(alias(arguments), Note(note.mask, keeps_end=False))
    with set_to(MASKS, masks):
        y = code(arguments)
    inner = masks.note_on(y)
    for one, was in before:
        one.note = was
    if outer is None or type(y) is not Traced or type(given) is not Traced or y.ndim < 3:
        return y
    y, direction = unmoved(y), note.direction * inner.direction
    if masks.is_moved(inner):
        return outer.noted(y, inner._replace(keeps_end=inner.keeps_end and note.keeps_end, direction=direction))
    if y.shape[:2] != given.shape[:2]:
        return y
    is_told = note.mask is UNKNOWN and mask is not None
    return outer.noted(y, note._replace(mask=mask if is_told else note.mask, direction=direction))


def _is_mirrored(own: Any, stated: Array) -> bool:
    """Return whether a `stated` mask is the reverse of the input's `own`, and so is for code that reverses it."""
    if own is None or own is UNKNOWN or own is stated:
        return False
    known, given = on_host(own), on_host(stated)
    return np.array_equal(known[:, ::-1], given) and not np.array_equal(known, given)


def keeping_notes(call: Callable[[Code, Any], Any], code: Code, arguments: Any) -> Any:
    """Return `call(code, arguments)` of a recomputed block, whose arguments and results become new traced arrays."""
    if (masks := MASKS.get()) is None:
        return call(code, arguments)
    at_start, of_arguments = masks.branch(), [masks.note_on(x) for x in flattened(arguments)[0]]
    of_results = list[Note]()

    def block(given: Any) -> Any:
        own = at_start.branch()
        with set_to(MASKS, own):
            results = code(_with_notes(own, given, of_arguments))
        of_results[:] = [own.note_on(y) for y in flattened(results)[0]]
        masks.lost |= own.lost
        masks.is_read |= own.is_read
        masks.keeps_end &= own.keeps_end
        return results

    return _with_notes(masks, call(block, mapped(unmoved, arguments)), of_results)


def _with_notes(masks: Masks, arrays: Any, notes: list[Note]) -> Any:
    for x, note in zip(flattened(arrays)[0], notes, strict=True):
        if type(x) is Traced and x.dtype != bool and (x.ndim > 2 or note.mask is not UNKNOWN):
            masks.noted(x, note)
    return arrays
