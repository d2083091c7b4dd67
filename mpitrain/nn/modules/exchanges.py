"""The layers of one forward of a module that wait for other ranks: to exchange data, or for their parameters."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from mpitrain.nn.layer import Call
from mpitrain.nn.modules.outline import Conditions, Member, Outline

ALONE = nullcontext()
"""What is entered for a layer that waits for nobody."""


class Exchanges:
    """Says which layers communicate under a `call`, gathers their parameters, and has the ranks compare their calls.

    Attributes:
        lockstep: The ranks that compare their calls. None if no layer of the `outline` communicates.
        places: The places on the tape at which layers communicate.
    """

    def __init__(self, outline: Outline | None, call: Call, conditions: Conditions):
        self._call, self._gather = call, conditions.gather
        self.lockstep = conditions.lockstep
        if self.lockstep is not None:
            roots = [] if outline is None else [one.whole for one in (outline, *outline.beside(conditions.beside))]
            if not any(map(self.talks, roots)):
                self.lockstep = None
        self.places: list[int] = []

    def talks(self, member: Member) -> bool:
        """Return whether a layer waits for other ranks, be it only for its parameters."""
        return self.has_exchanges(member) or self.is_sharded(member)

    def has_exchanges(self, member: Member) -> bool:
        """Return whether the passes of a layer exchange data."""
        return member.is_cut or (bool(member.talkers) and any(one.communicates(self._call) for one in member.talkers))

    def is_sharded(self, member: Member) -> bool:
        """Return whether the parameters of a layer must be gathered."""
        return self._gather is not None and member.is_own and member.layer.is_trainable()

    def entered(self, member: Member, onwards: int, compare: bool = True) -> AbstractContextManager[Any]:
        """Hold the parameters of a layer while this lasts. Collective if the layer communicates.

        Args:
            member: The layer.
            onwards: -1 in the forward, 1 in the backward.
            compare: First check that all ranks have come to this layer. A backward repeats what was checked.
        """
        is_sharded = self.is_sharded(member)
        if compare and self.lockstep is not None and (is_sharded or self.has_exchanges(member)):
            self.lockstep.expect(member.layer.path)
        return self._gather(member.layer.path, onwards) if self._gather is not None and is_sharded else ALONE
