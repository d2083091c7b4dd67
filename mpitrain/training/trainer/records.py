"""What a CPU's replays (replay.py) and a GPU's graphs (cuda_graph.py) share: when a recorded pass may be trusted.

guard     before a step: no attribute of a layer or of the loss has changed, or else all records are made anew
check     now and then: the record and a plain pass give the same, or else the run ends
"""

import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.nn.captured import has_own_method
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.program_state import state_put_back
from mpitrain.nn.replay.guards import Settings
from mpitrain.ops.cast import is_half
from mpitrain.ops.norm import sum_of_squares
from mpitrain.training.description.rules import GRAPHS, broken
from mpitrain.training.description.run import Description
from mpitrain.training.replica import Replica, layers_in
from mpitrain.training.replica.terms import Summands

CHECK_EVERY = 200
"""Steps between two checks of a record. One that has not run for so long gives way to a new one."""

MOST_RENEWALS = 5
"""How often in a row the records may be dropped for a changed setting before any has been replayed."""

TOLERANCE = 1e-5
HALF_TOLERANCE = 2e-3
"""By how much of its size a graph's loss or gradient may differ from a plain pass: some kernels add in any order."""

Pass = Callable[[], tuple[Any, ...]]
"""Runs a pass. Returns the sum of its loss, the summands of its terms, and any further numbers to compare."""

STALE = (
    "graphs: after step {step} the recorded pass differs from a plain one, so earlier steps may have used an old "
    "value: expected code that reads only its inputs, weights and attributes, nothing else that changes, such as "
    "another module's variable or a clock; keep such a value in an attribute or a frozen nn.Weight, or use graphs=False"
)


class Guard:
    """Watches what the records of a `replica` depend on, and compares them with plain passes into its `gradients`.

    Attributes:
        settings: Those of the layers and the loss when their code last ran; None if there is no record.
        renewals: How often in a row the records were dropped before any had run.
        fault: The error for the run, once a record that has run differs from a plain pass. Else empty.
    """

    def __init__(self, replica: Replica, gradients: Array):
        self._replica = replica
        self._gradients = gradients
        self.settings: Settings | None = None
        self.renewals = 0
        self.fault = ""

    def present(self) -> Settings:
        """Return the settings as they are now."""
        return Settings(roots_of(self._replica))

    def changed(self) -> str:
        """Return the name of a setting that has changed since the records were made; "" if there is none."""
        return self.settings.changed() if self.settings else ""

    def keeps_changing(self) -> bool:
        """Count that the records are dropped for a changed setting. Return True once, if that happens in each step."""
        self.settings = None
        self.renewals += 1
        return self.renewals == MOST_RENEWALS

    def agrees(self, recorded: Pass, plain: Pass, overwritten: Sequence[Array] = (), in_step: bool = False) -> bool:
        """Run a recorded pass, undo it, and run the plain one. Return whether loss, gradients and statistics agree.

        On a CPU they must have the same bits, on a device nearly the same norms.

        Args:
            recorded: Repeats the record.
            plain: Runs the code from which it was made.
            overwritten: Further arrays that the passes both read and write.
            in_step: Whether the plain pass is that of the present step. Else it is undone, too, with all that it has
                done to the gradients and to the program's state.
        """
        replica = self._replica
        arrays = [*overwritten, replica.buffers] if in_step else [*overwritten, replica.buffers, self._gradients]
        outcomes = []
        for run in recorded, plain:
            with ExitStack() as undo:
                if run is recorded or not in_step:
                    undo.callback(setattr, replica.terms, "summands", list(replica.terms.summands))
                    for array in arrays:
                        undo.callback(array.__setitem__, ..., array.copy())
                if not in_step:
                    undo.enter_context(state_put_back(*(root for _, root in roots_of(replica))))
                outcomes.append(self._numbers_of(*run()))
        tolerance = HALF_TOLERANCE if is_half(self._gradients.dtype) else TOLERANCE
        return np.allclose(outcomes[0], outcomes[1], 0 if replica.device.on_host else tolerance, 0, equal_nan=True)

    def _numbers_of(self, loss_sum: Any, summands: Summands, *others: float) -> list[float]:
        """Return the loss of a pass with all its terms, the `others`, and fingerprints of gradients and statistics."""
        vectors = [one for one in (self._gradients, self._replica.buffers) if one.size]
        return [float(loss_sum) + sum(float(term) for _, term in summands), *others, *map(_fingerprint, vectors)]

    @property
    def can_check(self) -> bool:
        """Whether a plain pass should now give what the records give."""
        return self.settings is not None and not self.settings.changed()

    def found_stale(self, step: int) -> None:
        """Take note that a record has differed from a plain pass in a `step`, from 0."""
        self.fault = STALE.format(step=step + 1)


def next_check(step: int) -> int:
    """Return the first step after this one in which records are checked. It is the same on all ranks."""
    return step - step % CHECK_EVERY + CHECK_EVERY


def allows_graphs(run: Description) -> bool:
    """Return whether no rule stands against `--graphs` in this run."""
    asking = replace(run, options=replace(run.options, graphs=True))
    return not any(GRAPHS.option in (rule.head.option, rule.other.option) for rule in broken(asking))


def has_users_code(replica: Replica) -> bool:
    """Return whether a pass may call anything that is not a part of mpitrain."""
    layers = layers_in(replica.partition.stage.parts[0])
    return not replica.objective.is_built_in or any(not is_built_in(one) or has_own_method(one) for one in layers)


def roots_of(replica: Replica) -> list[tuple[str, Any]]:
    """Return the layers and the functions on whose settings a record depends, each with a name."""
    layers = layers_in(replica.partition.stage.parts[0])
    function = replica.objective.function
    loss = vars(function).items() if replica.objective.is_taped else [("function", function)]
    return [*((one.path or type(one).__name__, one) for one in layers), *((f"the loss's {n}", one) for n, one in loss)]


def _fingerprint(vector: Array) -> float:
    """Return a checksum of a vector on the host, or the norm of one on a device."""
    is_on_host = namespace(vector) is np
    return zlib.crc32(vector.view(np.uint8).data) if is_on_host else float(sum_of_squares(vector)[0]) ** 0.5
