"""Errors for what would lose a gradient. Each begins with the line of the user's program."""

import sys
from types import FrameType

from mpitrain.base.process.ownership import Owner, owner_of, package_of
from mpitrain.errors import UsageError

CUT_IT = "if no gradient is wanted, use nn.stop_gradient(x)"
SPARSE = (
    "a sparse matrix passes on no gradient, expected a dense array; use matrix.toarray(), or for matrix @ x in COO "
    "form nn.segment_sum(matrix.data[:, None] * x[matrix.col], matrix.row, matrix.shape[0])"
)


def is_users(frame: FrameType) -> bool:
    """Return whether a frame runs code that is neither ours, nor that of NumPy, CuPy or Python's own library."""
    return package_of(frame) not in ("numpy", "cupy") and owner_of(frame) in (Owner.LIBRARY, Owner.USER)


def users_frame(frame: FrameType | None) -> FrameType | None:
    """Return the user's innermost frame from this one outwards; or else that of a library which has called us."""
    in_library = None
    while frame is not None:
        if is_users(frame):
            if owner_of(frame) is Owner.USER:
                return frame
            in_library = in_library or frame
        frame = frame.f_back
    return in_library


def users_line() -> str:
    """Return the file and the line that is running in the user's own code, such as `model.py:12`."""
    frame = users_frame(sys._getframe())
    return "mpitrain:0" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def refusal(text: str) -> UsageError:
    """Return an error with the user's line before the `text`."""
    return UsageError(f"{users_line()}: {text}")


def no_rule(name: str) -> UsageError:
    """Return the error for a function that the tape cannot differentiate."""
    return refusal(
        f"{name} has no gradient, expected a function that docs/reference/automatic-differentiation.md lists; "
        f"give it a rule with nn.custom_gradient; {CUT_IT}"
    )
