"""A model's custom forward in plain values: a hash of each function that it reaches, and a sketch of each constant.

Ranks compare these before the first step, and a checkpoint stores them. No code runs for this, so they cost the same
for a model of any size, and depend on no kernel, mesh or precision. Comments, line breaks and the names of local
variables do not count.
"""

import dis
import sys
from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping
from enum import Enum
from hashlib import blake2b
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any

import numpy as np

from mpitrain.array import namespace, to_host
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

CODE = f"code {sys.implementation.cache_tag} {sys.flags.optimize}"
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
    reports = reach.names_any(("print", "debug", "info"))
    sketches = {}
    for name, thing in reach.found.items():
        if (name in reach.changed) != drawn_late or (drawn_late and not isinstance(thing, np.ndarray)):
            continue
        if reports and name.lower().endswith("rank"):  # as in `if rank == 0: print(...)`
            continue
        if isinstance(thing, FunctionType) and reach.is_followed(thing.__globals__.get("__name__")):
            sketches[name] = [CODE, _hashed(_plain_code(thing.__code__))]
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
        return ["value", f"{len(thing)} items"]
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


def _plain_code(code: CodeType) -> list[tuple[str, Any]]:
    """Return the instructions of a function without what depends on its layout, or on the file around it."""
    steps = [one for one in dis.get_instructions(code) if one.opname not in ("NOP", "EXTENDED_ARG", "PUSH_NULL")]
    offsets = [step.offset for step in steps]

    def argument(step: dis.Instruction) -> Any:
        if step.opcode in dis.hasconst:
            value = code.co_consts[step.arg or 0]
            if isinstance(value, CodeType):
                return _plain_code(value)
            return sorted(map(repr, value)) if isinstance(value, frozenset) else value
        if step.opcode in dis.hasjrel:
            return bisect_left(offsets, step.argval)
        return step.argval if step.opcode in dis.hasname else step.arg

    return [(step.opname.replace("LOAD_METHOD", "LOAD_ATTR"), argument(step)) for step in steps]


def differing(old: Sketches, new: Sketches) -> Iterator[str]:
    """Yield the names of what differs between two forwards. A constant that only one of them has does not count."""
    is_same_python = all(kind == CODE for kind, *_ in old.values() if kind.startswith("code "))
    for name in {**new, **old}:
        was, now = old.get(name), new.get(name)
        if any(one and one[0].startswith("code ") for one in (was, now)):
            if is_same_python and was != now:
                yield name
        elif was and now and (was[:2] != now[:2] or (was[2:] and not _are_close(was[2:], now[2:]))):
            yield name


def _are_close(was: list[float], now: list[float]) -> bool:
    return bool(np.abs(np.subtract(was[1:], now[1:])).max() <= max(was[0], now[0]) * max(was[1], now[1]))


def describe_edits(notes: Mapping[str, Any], learner: str, now: Sketches) -> str:
    """Return a sentence that names what differs from a learner's forward in the `notes` of a checkpoint, if any."""
    stored = notes.get("forward", {}).get(learner)
    names = list(differing(stored, now)) if stored is not None else []
    if not names:
        return ""
    return f"the model's forward has changed in {listed(names, 5)}: the stored weights and results are of the old one"
