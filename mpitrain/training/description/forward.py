"""A model's custom forward in plain values: a hash of each function that it reaches, and a sketch of each constant.

Ranks compare these before the first step, and a checkpoint stores them. No code runs for this, so they cost the same
for a model of any size, and depend on no kernel, mesh or precision. Comments, line breaks and the names of local
variables do not count, nor does a constant that is not certain to matter (reach.py).
"""

import sys
from collections.abc import Collection, Iterator, Mapping
from enum import Enum
from hashlib import blake2b
from types import BuiltinFunctionType, FunctionType
from typing import Any

import numpy as np

from mpitrain.base.array import namespace, to_host
from mpitrain.base.process.bytecode import VERSION, plain_code
from mpitrain.collectives.algorithm import KINDS
from mpitrain.data.wording import listed
from mpitrain.nn.container import descendants
from mpitrain.nn.declaration import OF_BACKWARD, OF_STORAGE, declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import is_built_in
from mpitrain.ops.cast import is_half
from mpitrain.parallel.mesh import Mesh
from mpitrain.training.description.reach import Reach
from mpitrain.world import World

Sketch = list[Any]
"""A kind of thing, and a text that must be equal. For floats there follow a tolerance, their norm, and some sums."""

Sketches = Mapping[str, Sketch]

CODE = f"code {VERSION}"
"""The kind of a function. Another Python has other bytecode, which is not compared."""

BOUND = ("values", "gradients", "running", "path")
"""The attributes that a trainer sets."""

EXCHANGES = {*KINDS, "shift", "send", "recv", "start_send", "start_recv", *(f"start_{kind}" for kind in KINDS)}

MOST_NUMBERS = 1 << 16
"""About how many evenly spaced elements of a large array go into its sketch."""


def reach_of(model: Layer) -> Reach:
    """Return what the forward of a model's custom layers can reach."""
    custom = {path: layer for path, layer in descendants(model) if not is_built_in(layer)}
    overridden = {name for layer in custom.values() for name in declaration_of(layer).overridden}
    return Reach(custom, {"forward", "__call__"} | (overridden - OF_BACKWARD - OF_STORAGE), BOUND)


def sketch_forward(model: Layer, drawn_late: bool = False) -> dict[str, Sketch]:
    """Return the sketches of a model's custom code and constants by name; or of the arrays that its code sets itself.

    Code that communicates has constants that differ between ranks and meshes by design. So only its functions count.
    """
    reach = reach_of(model)
    communicates = any(isinstance(thing, World | Mesh) for thing in reach.found.values()) and reach.names_any(EXCHANGES)
    sketches = {}
    for name, thing in reach.found.items():
        if name not in (reach.set_late if drawn_late else reach.certain):
            continue
        if drawn_late and not isinstance(thing, np.ndarray):
            continue
        if isinstance(thing, FunctionType) and reach.is_followed(thing):
            sketches[name] = [CODE, _hashed(plain_code(thing.__code__))]
        elif not communicates and (sketch := sketch_of(thing)) is not None:
            sketches[name] = sketch
    return sketches


def sketch_starts(model: Layer, given: Collection[str]) -> dict[str, Sketch]:
    """Return the sketches of the buffers and `Weight`s that start from a program's arrays, unless they are `given`."""
    starts = {one.name: one.start for one in model.buffers() if isinstance(one.start, np.ndarray)}
    for path, layer in descendants(model):
        if declaration_of(layer).role == "weight" and (values := getattr(layer.parameters()[0].initialise, "args", ())):
            starts[path] = values[0]
    return {name: sketch for name, start in starts.items() if name not in given and (sketch := sketch_of(start))}


def sketch_of(thing: Any) -> Sketch | None:
    """Return the sketch of a number, a text, an array or a library's function. None for anything else."""
    if isinstance(thing, FunctionType | BuiltinFunctionType | np.ufunc | type(np.sum)):
        return ["function", thing.__name__]
    if isinstance(thing, str) and "/" in thing:  # a path may change from job to job
        return None
    if type(thing) in (list, tuple):
        has_hooks = any(callable(one) and not isinstance(one, Layer) for one in thing)  # which may only observe
        return None if has_hooks else ["value", f"{len(thing)} items"]
    if type(thing) is getattr(sys.modules.get("torch"), "Tensor", None):
        return (
            sketch_of(thing.detach().cpu().double().numpy())
            if thing.is_floating_point() and not thing.is_sparse
            else None
        )
    if isinstance(thing, str | int | np.integer | np.bool_ | Enum | slice | range | None):
        return ["value", _hashed(str(thing))]
    if isinstance(thing, float | complex | np.inexact):
        return ["value", *_numbers(np.asarray(thing))]
    is_array = isinstance(thing, np.ndarray) or (
        hasattr(type(thing), "__array_function__") and namespace(thing) is not np
    )
    return ["array", *_numbers(thing)] if is_array and (thing.dtype.kind in "biufc" or is_half(thing.dtype)) else None


def _numbers(array: Any) -> Sketch:
    step = array.size // MOST_NUMBERS | 1
    some = np.asarray(array).flat[::step] if isinstance(array, np.ndarray) else to_host(array.ravel()[::step].copy())
    if some.dtype.kind in "biu":
        return [_hashed((array.shape, some.astype("<i8").tobytes()))]
    wide = some.astype(complex).view(float) if some.dtype.kind == "c" else some.astype(float)
    wide = np.arcsinh(np.nan_to_num(wide).clip(min=-6e4))  # a mask may hold the lowest number of its type
    sums = [(wide * np.cos(np.arange(len(wide)) ** 2.0 * turn)).sum() for turn in (1, 2, 3)]
    return [str(array.shape), 1e-2 if is_half(some.dtype) else 1e-4, *map(float, [np.sqrt((wide**2).sum()), *sums])]


def _hashed(value: Any) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def differing(old: Sketches, new: Sketches) -> Iterator[str]:
    """Yield the names of what differs between two forwards. What only one of them has does not count."""
    for name, now in new.items():
        was = old.get(name)
        if was is None or name.endswith("'") or f"{name}'" in old or f"{name}'" in new:  # it may be another thing
            continue
        if was[0].startswith("code ") and was[0] != CODE:
            continue
        if was[:2] != now[:2] or (was[2:] and not _are_close(was[2:], now[2:])):
            yield name


def _are_close(was: list[float], now: list[float]) -> bool:
    return bool(np.abs(np.subtract(was[1:], now[1:])).max() <= max(was[0], now[0]) * max(was[1], now[1]))


def describe_edits(notes: Mapping[str, Any], learner: str, now: Sketches, continues: bool) -> str:
    """Return a sentence that names what differs from a learner's forward in the `notes` of a checkpoint, if any.

    A callback may have changed constants during the training. A model whose training `continues` may have them as they
    were at first. Any other needs those of the checkpoint; where an earlier release has not noted them, none count.
    """
    first, last = (notes.get(key, {}).get(learner) for key in ("forward", "last_forward"))
    if first is None:
        return ""
    names = list(differing(first if last is None else last, now))
    if continues and last is not None:
        names = list(differing(first, {name: now[name] for name in names}))
    elif not continues and last is None:
        names = [name for name in names if now[name][0] not in ("array", "value")]
    if not names:
        return ""
    return f"the model's forward has changed in {listed(names, 5)}: the stored weights and results are of the old one"
