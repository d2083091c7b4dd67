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
from mpitrain.base.process import set_to
from mpitrain.nn.declaration import Scope
from mpitrain.nn.layer import RECORDING, Layer, Paused, named
from mpitrain.nn.modules.layer_step import call_explicit
from mpitrain.nn.modules.masks import Code, keeping_notes, mask_for, note_result, with_stated_mask
from mpitrain.nn.modules.outline import Inlined, Member
from mpitrain.nn.modules.recompute import call_recomputed
from mpitrain.nn.modules.recording import Recording, check_thread, like_parameter, present_recording
from mpitrain.nn.padding import are_positions_gone, has_own_mask_after, keeps_padding_apart, needs_mask, states_its_mask
from mpitrain.ops.tape.moves import MASKS, UNKNOWN, Masks, Note, unmoved
from mpitrain.ops.tape.pooled import Pooled, bare
from mpitrain.ops.tape.primitive import fitted, tapes_in
from mpitrain.ops.tape.tape import OPEN
from mpitrain.ops.tape.traced import Operand, Traced, constant, flattened, is_array, mapped, plain, resolved


def call_layer(layer: Layer, x: Any, mask: Any) -> Any:
    """Do the work of `Layer.__call__`."""
    recording = RECORDING.get()
    if recording is None:
        return _by_itself(layer, lambda given: call_layer(layer, given, mask), x)
    return _call(recording, layer, x, False) if mask is ... else _call_with_mask(recording, layer, x, mask)


def _call_with_mask(recording: Recording, layer: Layer, x: Any, mask: Any) -> Any:
    call, mask = recording.call, plain(mask)
    x = x if mask is None else bare(x)
    if mask is None and call.mask is None and MASKS.get() is None:
        return _call(recording, layer, x, False)
    recording.call = call._replace(mask=None if mask is None else fitted(mask, recording.like))
    try:
        code = partial(_call, recording, layer, is_private=False)
        return with_stated_mask(layer, code, x, mask) if call.positions is None else code(x)
    finally:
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
    if (masks := MASKS.get()) is None:
        return _call_whole(recording, member, x, is_private)
    return _call_padded(recording, member, x, is_private, masks)


def _call_padded(recording: Recording, member: Member, x: Any, is_private: bool, masks: Masks) -> Any:
    """Call a layer that is neither a module nor a chain with the mask of its input, and note that of its result."""
    layer, call, note = member.layer, recording.call, masks.note_on(x)
    mask, token = mask_for(layer, x, masks), MASKS.set(None)
    given, x = x, bare(x)
    if mask is not masks.mask:
        recording.call = call._replace(mask=None if mask is None else fitted(mask, recording.like))
    try:
        y = _call_whole(recording, member, unmoved(x), is_private)
        if type(given) is not Pooled and not states_its_mask(layer) and _mixes_padding(recording, member, unmoved(x)):
            note = Note(UNKNOWN, keeps_end=False)
    finally:
        MASKS.reset(token)
        recording.call = call
    if type(y) is Traced and recording.field is None:
        if type(given) is Pooled and not has_own_mask_after(layer):
            return Pooled(y, given.is_stretched and y.ndim > 2)
        if y.ndim == 2 and are_positions_gone([layer]):
            return Pooled(y)
    note_result(layer, note, x, y, mask, masks)
    return y


def _mixes_padding(recording: Recording, member: Member, x: Any) -> bool:
    """Return whether a custom layer has failed its trial, which only a model that needs masks makes."""
    if recording.outline is None or recording.exchanges.talks(member) or not needs_mask(recording.outline.root):
        return False
    with Paused():
        return not keeps_padding_apart(member.layer, fitted(plain(x), recording.like), recording.call)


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
        return keeping_notes(partial(call_recomputed, recording, named(member.layer)), code, arguments)
    return code(arguments)


def _call_chain(chain: Layer, x: Any) -> Any:
    """Call the layers of a `Sequential` one by one."""
    is_private, masks = False, MASKS.get()
    at_start = own = None if masks is None or type(x) is Pooled else masks.note_on(x).mask
    for layer in chain.children().values():
        if own is at_start:
            y = _call(RECORDING.get(), layer, x, is_private)
        else:  # also modules and custom layers get the mask that an earlier layer has changed
            y = _call_with_mask(RECORDING.get(), layer, x, own)
        if type(y) is Pooled:
            at_start = own = None
        if masks is not None and own is not None and own is not UNKNOWN and (after := layer.mask_after(own)) is not own:
            own, y = after, masks.noted(unmoved(y), Note(after))
        x = y
        is_private = not layer.children() and bool(layer.parameters()) and len(OPEN.get()) < 2
    return x


def _by_itself(layer: Layer, code: Code, arguments: Any) -> Any:
    """Run the code of a layer outside any module. Plain arrays give plain results."""
    check_thread(layer)
    recording, holders = present_recording(), Member.of(layer).holders
    recording.like = like = like_parameter(holders[0]) if holders else None
    is_wrapped = any(isinstance(x, Operand) for x in flattened(arguments)[0])
    with set_to(RECORDING, recording):
        results = code(mapped(lambda x: constant(fitted(x, like)) if _is_plain(x) else x, arguments))
        return results if is_wrapped else mapped(resolved, results)


def _is_plain(x: Any) -> bool:
    return is_array(x) and not isinstance(x, Operand)
