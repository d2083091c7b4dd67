"""Where in the user's program a call was made, as `file.py:line`."""

import contextlib
import sys
from collections.abc import Iterable
from pathlib import Path
from types import FrameType

from mpitrain.collectives.source_lines import spot
from mpitrain.engines.watch.stacks import outwards

PACKAGE = Path(__file__).parents[2]
_BACKEND = ("backend", "engine", "group", "monitored_barrier", "reductions", "renewal", "shared", "spawn", "tensors")
_WORLDS = ("engines", "communicator", "programs/mpi", "programs/real_ranks.py", "world.py")
INSIDE = tuple(str(PACKAGE / part) for part in (*_WORLDS, *(f"torch/{name}" for name in _BACKEND)))
"""How the paths of a World's own code begin. torch/loop/ only uses a World: it also computes, and reads data."""

LIBRARIES: list[str] = [contextlib.__file__]
"""Where other libraries lie that call us for the user's program."""

COMMAND_LINE = str(PACKAGE / "cli")


def call_site(stack: Iterable[FrameType] | None = None) -> str:
    """The first frame of the user's program, in `stack` (by default: the caller's), the innermost first.

    Under our own command line that is none of the user's, and the first outside the World's own code says more.
    """
    first = nearest = None
    for here in outwards(sys._getframe(1)) if stack is None else stack:
        name = here.f_code.co_filename
        if nearest is None and not name.startswith((*INSIDE, *LIBRARIES)):
            nearest = here
        if name.startswith(COMMAND_LINE):
            first = nearest
            break
        if first is None and not name.startswith((str(PACKAGE), *LIBRARIES)):
            first = here
    found = first or nearest
    return "nowhere" if found is None else place(found)


def place(frame: FrameType) -> str:
    """`file.py:line`."""
    return spot(frame.f_code.co_filename, frame.f_lineno)
