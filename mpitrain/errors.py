"""The errors that are no bug: what the user can mend, and a training run that went wrong by its numbers."""

from typing import TYPE_CHECKING

from mpitrain.escaping import visible
from mpitrain.old_names import add_old_names

if TYPE_CHECKING:
    from mpitrain.collectives.steps import Chunks


class UsageError(Exception):
    """A bad argument, file or configuration: what, where, what was expected and how to mend it, in one line.

    The command line prints the line without a traceback and exits with code 2. `agreed`: every rank raises it, so that
    rank 0 alone need speak; else the rank that raises it must end the job.

    The text may quote names and files of strangers: what would break the line, or steer a terminal, is escaped, and
    what is too long to read is cut in the middle.

        >>> mpitrain.init("solo", tuning="no.json")
        Traceback (most recent call last):
        ...
        mpitrain.errors.UsageError: --tuning no.json: cannot be read: No such file or directory; ...
    """

    LONGEST = 1000  # characters

    def __init__(self, text: str, agreed: bool = False):
        text = visible(text)
        if len(text) > self.LONGEST:
            text = f"{text[: self.LONGEST // 2]} ... {text[-self.LONGEST // 3 :]}"
        super().__init__(text)
        self.agreed = agreed


class ScheduleError(Exception):
    """A schedule is wrong, or an algorithm does not apply. `rank`, `step` (from 0) and `chunks` say where, if known.

    >>> mpitrain.init("solo").allreduce(np.ones(3), algorithm="rings")
    Traceback (most recent call last):
    ...
    mpitrain.errors.ScheduleError: no algorithm 'rings' for allreduce: expected ring, swing or ...
    """

    def __init__(self, text: str, *, rank: int | None = None, step: int | None = None, chunks: "Chunks | None" = None):
        super().__init__(text)
        self.rank, self.step, self.chunks = rank, step, chunks


class Diverged(Exception):
    """The loss or a gradient is no number any more. One line, exit code 1. `agreed`: every rank raises it."""

    def __init__(self, text: str, agreed: bool = True):
        super().__init__(text)
        self.agreed = agreed


class CollectiveMismatch(Exception):
    """The ranks are about to make different collective calls. Raised on every rank, before any data is touched.

    The text is alike on all ranks. `first`: no lower rank raises it, so that this one may speak for all.

        world.allreduce(np.ones(3 if world.rank else 4))  # rank 0 differs from the others in count
    """

    def __init__(self, text: str, first: bool = True):
        super().__init__(text)
        self.first = first


class CollectiveFailed(Exception):
    """Another rank raised an error in the midst of this collective, and says why. There is no result."""


class RankFailed(Exception):
    """Another rank is gone for good, and what this one waited for will never come."""

    def __init__(self, rank: int, when: object, waited_for: str):
        super().__init__(f"rank {rank} crashed at {float(when):g} s: {waited_for} will never end")  # type: ignore[arg-type]
        self.rank = rank


class Deadlock(Exception):
    """All ranks that are left wait for each other, or for what never comes. The text says which for what, and where."""


add_old_names(__name__)
