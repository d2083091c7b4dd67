"""Which padding a recurrent layer skips, and warnings where the mask may not be that of its input.

Built-in layers keep the order of positions. Custom code may reverse it, or bring another sequence, and nothing shows
that. So behind custom code, a mask is certain only if a module has stated it by `mask=`, or if modules/direction.py
has reversed it. Doubts are no errors, since most such models are right.
"""

import warnings
from contextvars import ContextVar
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Call, Layer, named
from mpitrain.nn.marks import READS_PADDING, UNKNOWN_RULE
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.positions import DEVICE_PADDINGS

MASK_IS_STATED = ContextVar("mask_is_stated", default=False)

OTHER_POSITIONS = (
    "cannot skip the padding before real positions: expected an input with the positions of the mask; pad at the end, "
    "or call it in a module with the mask of its input, or with mask=None"
)
REVERSED = (
    "gets the batch's padding mask after your code has reversed a sequence, expected the mask of its input; if that is "
    "reversed, call it with mask=None if self.mask is None else self.mask[:, ::-1], and otherwise with mask=self.mask"
)
AFTER_CUSTOM_CODE = (
    "skips the padding before real positions by the batch's mask, which is wrong if your code has reordered them; call "
    "it in a module with mask=self.mask if it has not, else with the mask of its input"
)
OF_UNKNOWN_RELEASE = (
    "skips the padding before real positions, which is wrong if mpitrain 0.5.0 or earlier has trained it; its export "
    "or pickle does not say that, so take the weights from their run, or export them again"
)


def mark_after_custom_code(model: Layer) -> None:
    """Mark the recurrent layers and modules of a model that stand inside or behind another custom layer or module.

    The marks are those of the model that was laid out or has predicted last. A trainer restores its own.
    """
    if vars(model).get("_is_stage"):  # its layers keep the marks of the whole model
        return
    is_behind = False
    for _, layer in descendants(model):
        is_behind |= hasattr(type(layer), "_keeping") and not is_built_in(layer)
        if hasattr(type(layer), "_follows_custom_code"):
            vars(layer)["_follows_custom_code"] = is_behind
        is_behind |= not is_built_in(layer)


def is_reversed(x: Any) -> bool:
    """Return whether a plain array is a view such as `x[:, ::-1]`."""
    strides: tuple[int, ...] = getattr(x, "strides", ())
    return len(strides) > 1 and strides[1] < 0


def moves_padding(x: Any, mask: Array) -> bool:
    """Return whether `x` is reversed, in a batch that may have padding."""
    return is_reversed(x) and not (namespace(mask) is np and mask.all())


def warn_of_reversal(layer: Layer) -> None:
    """Warn if a layer, which gets the batch's mask after a reversal, is or contains one that skips padding."""
    if any(hasattr(one, "_keeping") and READS_PADDING not in one._marks for _, one in descendants(layer)):
        warnings.warn(f"{named(layer)} {REVERSED}", stacklevel=1)


def skipped_positions(layer: Any, x: Array, call: Call) -> Array | None:
    """Return (batch, length): True at the padding before a real position. None if there is known to be none.

    Of a mask on a device, a training uses what the host knows, and does not wait for the device to learn more.
    """
    xp = namespace(x)
    real = xp.asarray(call.mask) != 0
    if real.ndim == 3 and real.shape[2] == 1:
        real = real[:, :, 0]
    if real.ndim != 2:
        return None
    skipped = ~real & (xp.cumsum(real, axis=1) < real.sum(axis=1, keepdims=True))
    fits = real.shape == x.shape[:2]
    is_doubtful = layer._follows_custom_code and not (MASK_IS_STATED.get() or call.recomputing)
    has_holes = known.has_holes if (known := DEVICE_PADDINGS.get(id(call.mask))) else None
    if has_holes is None and (xp is np or ((is_doubtful or not fits) and not call.training)):
        has_holes = bool(skipped.any())
    if has_holes and (is_doubtful or not fits):
        warnings.warn(f"{named(layer)} {AFTER_CUSTOM_CODE if fits else OTHER_POSITIONS}", stacklevel=1)
    if has_holes and fits and UNKNOWN_RULE in layer._marks:
        warnings.warn(f"{named(layer)} {OF_UNKNOWN_RELEASE}", stacklevel=1)
    return skipped if fits and has_holes is not False else None
