"""What happens when a module's code, or a program, calls a layer.

    a module                 its code runs on the present tape
    a `Sequential`           its layers are called one by one
    inside a nested `grad`   its definition runs, which the outer tape can see through (nn/declaration.py)
    any other layer          one step of the tape (layer_step.py)

Each of these may be a block that is recomputed (recompute.py). Outside any module a layer runs as in an evaluation.
"""

from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.nn.declaration import Scope
from mpitrain.nn.layer import RECORDING, Layer, named
from mpitrain.nn.modules.direction import (
    Code,
    along_stated_mask,
    direction_of,
    keeping_directions,
    needs_reversed_mask,
    pass_direction,
)
from mpitrain.nn.modules.layer_step import call_explicit
from mpitrain.nn.modules.outline import Inlined, Member
from mpitrain.nn.modules.recompute import call_recomputed
from mpitrain.nn.modules.recording import Recording, check_thread, like_parameter, present_recording
from mpitrain.nn.recurrent_padding import MASK_IS_STATED, moves_padding, warn_of_reversal
from mpitrain.ops.tape.primitive import fitted, tapes_in
from mpitrain.ops.tape.tape import OPEN
from mpitrain.ops.tape.traced import BACKWARD, Operand, constant, flattened, is_array, mapped, plain, resolved


def call_layer(layer: Layer, x: Any, mask: Any) -> Any:
    """Do the work of `Layer.__call__`."""
    recording = RECORDING.get()
    if recording is None:
        return _by_itself(layer, lambda given: call_layer(layer, given, mask), x)
    if mask is ...:
        if recording.call.mask is not None and not MASK_IS_STATED.get():
            recording.has_reversed |= moves_padding(plain(x), recording.call.mask)
        return _call(recording, layer, x, False)
    return _call_with_mask(recording, layer, x, mask)


def _call_with_mask(recording: Recording, layer: Layer, x: Any, mask: Any) -> Any:
    call = recording.call
    recording.call = call._replace(mask=None if mask is None else fitted(plain(mask), recording.like))
    stated = MASK_IS_STATED.set(True)
    try:
        code = partial(_call, recording, layer, is_private=False)
        return code(x) if mask is None else along_stated_mask(code, x, plain(mask))
    finally:
        MASK_IS_STATED.reset(stated)
        recording.call = call


def call_module(module: Layer, code: Code, arguments: Any) -> Any:
    """Return `code(arguments)`, where the code is that of a module."""
    recording = RECORDING.get()
    if recording is None:
        return _by_itself(module, code, arguments)
    if recording.outline is None or (member := recording.outline.members.get(id(module))) is None:
        conditions, recording.conditions = recording.conditions, recording.conditions._replace(lend=None)
        try:
            return code(arguments)
        finally:
            recording.conditions = conditions
    if (watch := recording.conditions.watch) is not None:
        code = partial(watch, member.layer.path, recording.tape, code)
    return _call_block(recording, member, code, arguments)


def _call(recording: Recording, layer: Layer, x: Any, is_private: bool) -> Any:
    member = recording.member(layer)
    layer = member.layer
    if isinstance(layer, Inlined):
        return layer._apply(x)
    if member.is_chain:
        return _call_block(recording, member, partial(_call_chain, layer), x)
    if (mask := recording.call.mask) is None and not MASK_IS_STATED.get():
        return _call_whole(recording, member, x, is_private)
    has_own_mask = mask is None or direction_of(x) != BACKWARD
    if not has_own_mask and needs_reversed_mask(layer, x):
        return _call_with_mask(recording, layer, x, np.flip(constant(mask), 1))
    if mask is not None and recording.has_reversed and not MASK_IS_STATED.get():
        warn_of_reversal(layer)
    y = _call_whole(recording, member, x, is_private)
    pass_direction(layer, x, y, has_own_mask)
    return y


def _call_whole(recording: Recording, member: Member, x: Any, is_private: bool) -> Any:
    """Call a layer that is neither a module nor a chain."""
    layer = member.layer
    if len(OPEN.get()) > 1 and member.definition is not None:
        is_nested = any(tape is not recording.tape for tape in tapes_in([resolved(one) for one in flattened(x)[0]]))
        takes_indices = recording.conditions.adapt is None and namespace(recording.like) is np
        if is_nested and (y := member.definition(x, Scope(recording.call, Layer.__call__, takes_indices))) is not None:
            return y
    if (adapt := recording.conditions.adapt) is not None:
        member = member._replace(layer=adapt(layer))
    if layer.path in recording.conditions.recomputed:
        return _call_block(recording, member, lambda given: call_explicit(RECORDING.get(), member, given, False), x)
    return call_explicit(recording, member, x, is_private)


def _call_block(recording: Recording, member: Member, code: Code, arguments: Any) -> Any:
    """Return `code(arguments)`. If the block is to be recomputed, keep only its arguments."""
    if member.is_own and member.layer.path in recording.conditions.recomputed and OPEN.get() == (recording.tape,):
        return keeping_directions(partial(call_recomputed, recording, named(member.layer)), code, arguments)
    return code(arguments)


def _call_chain(chain: Layer, x: Any) -> Any:
    """Call the layers of a `Sequential` one by one."""
    is_private = False
    for layer in chain.children().values():
        x = _call(RECORDING.get(), layer, x, is_private)
        is_private = not layer.children() and bool(layer.parameters()) and len(OPEN.get()) < 2
    return x


def _by_itself(layer: Layer, code: Code, arguments: Any) -> Any:
    """Run the code of a layer outside any module. Plain arrays give plain results."""
    check_thread(layer)
    recording, holders = present_recording(), Member.of(layer).holders
    recording.like = like = like_parameter(holders[0]) if holders else None
    is_wrapped = any(isinstance(x, Operand) for x in flattened(arguments)[0])
    token = RECORDING.set(recording)
    try:
        results = code(mapped(lambda x: constant(fitted(x, like)) if _is_plain(x) else x, arguments))
        return results if is_wrapped else mapped(resolved, results)
    finally:
        RECORDING.reset(token)


def _is_plain(x: Any) -> bool:
    return is_array(x) and not isinstance(x, Operand)
