"""Where a thread is: in which call of a World and called from where, or else at which place of the program.

Read off the thread's stack from another thread, so that calls need not note anything.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import Any, NamedTuple

from mpitrain.base.process.ownership import Owner, owner_of
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.sites import INSIDE, PACKAGE, call_site, place
from mpitrain.engines.watch.stacks import stack_of, variables_of
from mpitrain.engines.watch.tally import VIRTUAL, Name, Tally
from mpitrain.world import Operation

NO_WAIT = ("abort", "background", "compute", "explain", "move_on", "now", "observe", "probe", "sleep", "test")
"""Methods in which nobody waits for another rank."""

COLLECTIVE = ("barrier", "close", "plan", "split", "window")
"""Methods besides those of the catalogue's collectives that all ranks call."""


MPI4PY = str(PACKAGE / "programs" / "mpi" / "place.py")
"""Calls that are named as the program names them, whatever they consist of."""

ALONE = tuple(
    str(PACKAGE / "engines" / name) for name in ("virtual/run.py", "thread_work.py", "communicator/receives.py")
)
"""Files in which a thread waits in no World: what runs virtual ranks, functions in the background, mpi4py's calls."""

SPAWN = str(PACKAGE / "torch" / "spawn.py")
"""What runs a whole program for PyTorch: it is no call of a World."""

SYMBOLIC = ("missed", "solved")
"""Methods that make a formula, or a routine from one (engines/formulas.py). Within them, sizes are no numbers."""

ANYBODY = -1
"""The peer of a receive that takes anybody's message."""


class Waiting(NamedTuple):
    """A call and its place in the program.

    `peer` is the rank that a message comes from or goes to, `ANYBODY`, or None for a collective; `counted`: it is in
    the tally already, and not still being prepared. It is collective `number` of `world`, or a message after that one;
    the world is None if it has no name. `called` is what must be alike on all ranks that are in this collective, None
    if nothing.
    """

    call: str
    site: str
    peer: int | None
    counted: bool
    world: Name | None = None
    number: int = 0
    called: Signature | None = None


HIDDEN_WAITS: list[Callable[[int], Any]] = []
"""Say what a thread waits for inside another library, which its stack does not show: something with a `name`, the
`peer` if it is a message, and the `progress` and `number` of a work."""


def waiting_of(thread: int) -> Waiting | None:
    """The call of a World that a thread is in, None if in none. Virtual ranks wait for nobody but each other."""
    stack = stack_of(thread)
    found = waiting_at(stack)
    if found is not None and found.world is not None and found.world[0] == VIRTUAL:
        return None
    behind = next(filter(None, (tell(thread) for tell in HIDDEN_WAITS)), None) if found is None else None
    if behind is None:
        return found
    world = None if behind.progress is None else behind.progress.tally.name
    return Waiting(behind.name, call_site(stack), behind.peer, True, world, behind.number)


def waiting_at(stack: Sequence[FrameType]) -> Waiting | None:
    """The call of a World that a stack is in, None if in none. Its innermost frame comes first."""
    inside: list[FrameType] = []
    for frame in _without_symbols(stack):
        if frame.f_code.co_filename == SPAWN:
            break
        if frame.f_code.co_filename.startswith(INSIDE) and frame.f_code.co_name != "<module>":  # which is imported
            inside.append(frame)
        elif inside and frame.f_code.co_filename != contextlib.__file__:
            break
    if not inside or inside[-1].f_code.co_name in NO_WAIT or inside[-1].f_code.co_filename in ALONE:
        return None
    method = variables_of(inside[-1]).get("name") or inside[-1].f_code.co_name  # `communicator` has one for all
    inwards = inside[::-1]  # what the program waits for comes first; further in, other works may only be moved on
    text, peer, called = next(filter(None, map(_described, inwards)), (None, None, None))
    if text is None:
        text = "close" if method == "__exit__" else method
        called = Signature(text, {}) if text in COLLECTIVE else None
    elif inside[-1].f_code.co_filename == MPI4PY and called is not None:
        text, called = method, Signature(method, {} if method.islower() else called.arguments)
    elif method in COLLECTIVE and text != method:
        text = f"{method}, in {text}"
    counted = _counted({frame.f_code.co_name: frame for frame in inside})
    tally = _tally(inwards)
    number = getattr(_owner(inside[-1]), "number", None)  # of a work
    if number is None:
        number = tally.collectives + (not counted)
    return Waiting(text, call_site(stack[stack.index(inside[-1]) :]), peer, counted, tally.name, number, called)


def place_of(thread: int) -> str:
    """`file.py:line in function` of the innermost frame that is the program's own."""
    frames = stack_of(thread)
    if not frames:
        return "its end"
    own = next((frame for frame in frames if owner_of(frame) is Owner.USER), frames[0])
    return f"{place(own)} in {own.f_code.co_name}"


def _without_symbols(stack: Sequence[FrameType]) -> Sequence[FrameType]:
    """Return the outer frames of a stack, up to the first that computes with the symbols of a formula."""
    for depth in reversed(range(len(stack))):
        code = stack[depth].f_code
        if code.co_name in SYMBOLIC and code.co_filename.startswith(INSIDE):
            return stack[depth + 1 :]
    return stack


def _counted(frames: Mapping[str, FrameType]) -> bool:
    """Whether the call is in the tally; `frames` by their functions. One that is still compared or prepared is not,
    unless it is a plan that all ranks make together."""
    return "agree" not in frames and ("_bound" not in frames or bool(variables_of(frames["_bound"]).get("kept")))


def _tally(frames: Iterable[FrameType]) -> Tally:
    """That of the world for which these frames of the engines, the outermost first, work."""
    for frame in frames:
        progress = getattr(_owner(frame), "progress", None)
        if progress is not None and progress.tally.name is not None:
            return progress.tally
    return Tally()


def _owner(frame: FrameType) -> Any:
    return variables_of(frame).get("self")


Told = tuple[str, int | None, Signature | None]
"""A call in words, and the peer if it is a message, else what must be alike on all ranks."""

TELLERS: dict[str, Callable[[Mapping[str, Any]], Told | None]] = {}
"""Files whose frames hold the arguments of mpi4py's calls, and what reads them there."""


def _described(frame: FrameType) -> Told | None:
    """What a frame of the engines works on, if it tells; the peer if that is a message, else what is called."""
    values = variables_of(frame)
    owner = values.get("self")
    teller = TELLERS.get(frame.f_code.co_filename)
    if teller is not None and (told := teller(values)) is not None:
        return told
    message: Any = getattr(owner, "message", None)
    if hasattr(message, "peer"):
        return str(message), ANYBODY if message.peer is None else message.peer, None
    if isinstance(called := values.get("called"), Signature):
        return f"the check of {called.text}" if called.arguments else called.call, None, called
    event = getattr(owner, "event", None)
    operation = getattr(owner, "operation", None) or getattr(event, "operation", None)
    if isinstance(method := getattr(owner, "method", None), str):
        return method, None, owner.called  # type: ignore[union-attr]
    if not isinstance(operation, Operation):
        return None
    called = getattr(owner, "called", None) or Signature.of_operation(operation)
    if operation.collective == "barrier":
        return called.call, None, called
    how = f"algorithm {operation.algorithm}, engine {operation.engine}"
    if "plan" in called.arguments:
        how += f", plan {called.arguments['plan']}"
    return f"{called.call} of {operation.nbytes:,} bytes ({how})", None, called
