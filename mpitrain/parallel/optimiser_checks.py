"""Hold an optimiser of the program to the contract of `Optimiser`, where a slip would train wrongly in silence."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from mpitrain.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.messages.log import logger
from mpitrain.ops.cast import cast
from mpitrain.ops.changes import checksum
from mpitrain.optim.optimiser import Needs, Optimiser, needs_of
from mpitrain.process.ownership import is_ours


def unserved_arguments(made: Optimiser, served: Needs, decays: str) -> list[str]:
    """Return the arguments that the built-in class of an optimiser needs, and that its maker has not asked for."""
    wanted = needs_of(next(kind for kind in (*type(made).__mro__, Optimiser) if is_ours(kind)))
    lacking = {
        "weights": wanted.weights and (decays == "weights" or wanted.norms) and not served.weights,
        "reduce": wanted.norms and not served.norms,
        "matrices": wanted.owned_matrices and not (served.owned_matrices or served.whole_matrices),
    }
    return [name for name, lacks in lacking.items() if lacks]


class CustomSteps:
    """Checks the steps of the program's optimisers, which update `parts` of `values`. A rank warns if it `is_first`."""

    def __init__(self, parts: list[Optimiser], values: Array, is_first: bool):
        self._values, self._is_first = values, is_first
        self._parts = [(part, getattr(part, "values", None), _state_attributes(part)) for part in parts]
        self._writes_copy = False

    @contextmanager
    def checked(self, copy: Array | None) -> Iterator[None]:
        """Check the step within the block. If that leaves the half `copy` alone, round the new values into it.

        Raises:
            UsageError: The optimiser has put a new array in the place of its values.
        """
        before = None if copy is None or self._writes_copy else checksum([copy])
        yield
        if copy is not None and before is not None:
            self._writes_copy = checksum([copy]) != before
            if not self._writes_copy:
                cast(self._values, copy)
        for part, values, state in self._parts:
            self._check_values(part, values)
            for name in [name for name, array in state.items() if getattr(part, name, None) is not array]:
                del state[name]
                if self._is_first:
                    logger.warning(
                        "%s.step has replaced self.%s, so checkpoints keep the old array: expected a write in place, "
                        "as in self.%s[...] = new",
                        *(type(part).__name__, name, name),
                    )

    @staticmethod
    def _check_values(part: Optimiser, values: Array | None) -> None:
        if values is None or part.values is values:
            return
        if not namespace(values).may_share_memory(part.values, values) and not (part.values == values).all():
            raise UsageError(
                f"{type(part).__name__}.step has replaced self.values, so the model does not change: expected a write "
                f"in place, as in self.values -= change"
            )


def _state_attributes(optimiser: Optimiser) -> dict[str, Array]:
    """Return the attributes that are arrays of an optimiser's state, unless it saves that in a way of its own."""
    own: Mapping[str, Any] = getattr(optimiser, "own", {})
    if type(optimiser).state is not Optimiser.state:
        return {}
    return {name: one for name, one in vars(optimiser).items() if any(one is array for array in own.values())}
