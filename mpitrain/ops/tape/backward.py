"""The backward of a tape: from its end to its beginning, each entry hands its gradient on to its operands."""

import sys
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import PoolLoan
from mpitrain.base.process.capturing import CAPTURE
from mpitrain.ops.cast import add as add_into
from mpitrain.ops.tape.primitive import copied, zeros
from mpitrain.ops.tape.rules.elementwise import add, astype
from mpitrain.ops.tape.rules.indexing import Scattered
from mpitrain.ops.tape.rules.reductions import sum_to
from mpitrain.ops.tape.tape import Step, Tape
from mpitrain.ops.tape.traced import Traced, resolved


class Backward:
    """One pass back through a `tape`, which may pause at any place. It frees each entry that it has visited.

    The pulls of steps get the `sink`: for layers, that is where the gradients of their parameters go.
    """

    def __init__(self, tape: Tape, sink: Any = None):
        self._entries = tape.entries
        self._always, self._sink = tape.always, sink
        self._gradients: dict[int, Array] = {}
        self._owned: set[int] = set()  # places whose gradient nobody else has: sums may go into its memory

    def add(self, place: int, part: Array) -> None:
        """Add to the gradient of the array at a place."""
        shape, dtype = self._entries[place][:2]
        total = self._gradients.get(place)
        if type(part) is Scattered:
            if type(total) is not Traced and type(part.values) is not Traced:
                if place not in self._owned:
                    total = zeros(shape, dtype, namespace(part.values)) if total is None else copied(total)
                    self._gradients[place] = total
                    self._owned.add(place)
                part.add_to(total)
                return
            part = part.dense(shape)
        if part.dtype != dtype and part.dtype.kind == "c" and dtype.kind != "c":
            part = part.real
        if part.shape != shape:
            part = sum_to(part, shape)
        part = resolved(part if part.dtype == dtype else astype(part, dtype))
        if total is None:
            self._gradients[place] = part
        elif place in self._owned and type(part) is not Traced:
            add_into(total, part, total)
        else:
            total = self._gradients[place] = resolved(add(total, part))
            is_constant = type(total) is np.ndarray and CAPTURE.get() is not None  # which every replay needs unchanged
            if type(total) is Traced or isinstance(total, np.generic) or not total.flags.c_contiguous or is_constant:
                self._owned.discard(place)
            else:
                self._owned.add(place)

    def run_to(self, stop: int = 0) -> None:
        """Visit all entries that are left at the place `stop` and after it."""
        entries, gradients = self._entries, self._gradients
        while len(entries) > stop:
            place = len(entries) - 1
            if type(entries[place]) is Step:
                self._visit_step(place, entries.pop())
            elif len(entries[place]) > 2 and (place in gradients or place in self._always):
                self._visit(place, entries.pop())
            else:
                entries.pop()

    def _visit(self, place: int, entry: tuple[Any, ...]) -> None:
        dy = self._gradients.pop(place, None)
        if dy is None:
            dy = zeros(entry[0], entry[1], self._always[place])
        for at in range(2, len(entry), 2):
            self.add(entry[at], entry[at + 1](dy))

    def _visit_step(self, place: int, step: Step) -> None:
        found = [self._gradients.pop(place + 1 + number, None) for number in range(len(step.outputs))]
        if all(dy is None for dy in found) and place not in self._always:
            return
        found = [zeros(*output) if dy is None else dy for dy, output in zip(found, step.outputs, strict=True)]
        for source, part in zip(step.inputs, step.pull(found, self._sink), strict=False):
            if source is not None and part is not None:
                self.add(source, part)

    def is_unshared(self, place: int) -> bool:
        """Return whether the gradient at a place is a contiguous array of the host whose memory nothing else reaches.

        A rule may hand on what it got, or an array that it keeps. So the references are counted, as NumPy does to reuse
        a temporary.
        """
        array: Any = self._gradients.get(place)
        if type(array) is not np.ndarray or CAPTURE.get() is not None:
            return False
        holder = [object()]
        held_once = holder[0]  # versions of Python differ in what they count beside the holder
        if sys.getrefcount(array) != sys.getrefcount(held_once) or not array.flags.carray:
            return False
        base = array.base
        if type(base) is not np.ndarray:
            return _owns_memory(array)
        return (
            sys.getrefcount(base) == sys.getrefcount(held_once) and base.nbytes == array.nbytes and _owns_memory(base)
        )

    def take(self, place: int) -> Array | None:
        """Return the gradient of an input, once the pass is past all its uses. None if nothing depends on it."""
        return self._gradients.pop(place, None)


def _owns_memory(array: Array) -> bool:
    """Return whether an array has its memory from NumPy or from the pool, and so is no view."""
    return array.flags.owndata or type(array.base) is PoolLoan
