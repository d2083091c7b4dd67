"""Hold an optimiser of the program to the contract of `Optimiser`, where a slip would train wrongly in silence."""

from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.base.messages.log import logger
from mpitrain.base.process.ownership import is_ours
from mpitrain.errors import UsageError
from mpitrain.ops.cast import cast
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.traced import is_array
from mpitrain.optim.optimiser import Needs, Optimiser, needs_of


def unserved_arguments(made: Optimiser, served: Needs, decays: str) -> list[str]:
    """Return the arguments that a built-in optimiser needs, and its subclass, wrapper or maker has not asked for."""
    lacking = set()
    for one in (made, *(inner for inner in getattr(made, "__dict__", {}).values() if isinstance(inner, Optimiser))):
        wanted = needs_of(next(kind for kind in (*type(one).__mro__, Optimiser) if is_ours(kind)))
        if wanted.weights and (decays == "weights" or wanted.norms) and not served.weights:
            lacking.add("weights")
        if wanted.norms and not served.norms:
            lacking.add("reduce")
        if wanted.owned_matrices and not (served.owned_matrices or served.whole_matrices):
            lacking.add("matrices")
    return sorted(lacking, reverse=True)


class CustomSteps:
    """Takes the steps of the program's optimisers, which update `parts` of `values`. A rank warns if it `is_first`.

    Attributes:
        is_resumed: A state has been loaded since the last step.
    """

    def __init__(self, parts: list[Optimiser], values: Array, is_first: bool):
        self._values, self._is_first = values, is_first
        self._parts = [(part, getattr(part, "values", None)) for part in parts]
        self.is_resumed = False

    def step(self, optimiser: Optimiser, gradients: Array, lr: float, scale: float | Array, copy: Array | None) -> None:
        """Let the `optimiser` of all parts step down gradients of full precision, and round its result into `copy`.

        Raises:
            UsageError: A part has put a new array in the place of its values.
        """
        is_checked = self.is_resumed and self._is_first
        before = self._unsaved() if is_checked else {}
        self.is_resumed = False
        optimiser.step(gradients.astype(self._values.dtype, copy=False), lr, scale, copy)
        if copy is not None:  # a subclass may go on after its base class has written that
            cast(self._values, copy)
        for part, values in self._parts:
            _check_values(part, values)
        if is_checked and (lost := sorted({name for (_, name), _ in before.items() ^ self._unsaved().items()})):
            logger.warning(
                "%s.step changes %s, which no checkpoint has, so that has begun anew: expected arrays that are given "
                "to super().__init__, also for a counter, and changed in place; if it is no state, let its name "
                "begin with _",
                *(type(self._parts[0][0]).__name__, ", ".join(f"self.{name}" for name in lost)),
            )

    def _unsaved(self) -> dict[tuple[int, str], Any]:
        """Return the numbers, or their checksums, that the parts have in public attributes and do not save."""
        found: dict[tuple[int, str], Any] = {}
        for number, (part, values) in enumerate(self._parts):
            if type(part).state is Optimiser.state and hasattr(part, "own"):
                saved = {id(array) for array in (values, *part.own.values())}
                for name, one in vars(part).items():
                    arrays = one.state().values() if isinstance(one, Optimiser) else [one] * is_array(one)
                    if name[0] != "_" and (unsaved := [array.copy() for array in arrays if id(array) not in saved]):
                        found[number, name] = checksum(unsaved)
                    elif name[0] != "_" and isinstance(one, int | float):
                        found[number, name] = one
        return found


def _check_values(part: Optimiser, values: Array | None) -> None:
    if values is None or part.values is values:
        return
    if not namespace(values).may_share_memory(part.values, values) and not (part.values == values).all():
        raise UsageError(
            f"{type(part).__name__}.step has replaced self.values, so the model does not change: expected a write "
            f"in place, as in self.values -= change"
        )
